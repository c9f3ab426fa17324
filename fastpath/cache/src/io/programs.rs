//! Loads the eBPF object, and reads and writes its maps.

use std::error::Error;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex};

use aya::maps::{Array, Map, MapData, MapError, PerCpuArray, RingBuf};
use aya::programs::tc::{SchedClassifierLink, TcAttach};
use aya::programs::{LinkOrder, NetworkInterface, ProgramError, SchedClassifier, TcAttachType};
use aya::util::KernelVersion;
use aya::{Ebpf, TestRun as _, TestRunOptions};
use caps::{CapSet, Capability};
use rand::TryRng as _;
use rand::rngs::SysRng;

use super::{lock, sys};
use crate::entry::{Counters, LEASE, Request, Settings};

const PROBE: &str = "probe";

/// Why there is no cache. All traffic then takes the ordinary path.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// The operator has turned it off.
    #[error("the setting flow-cache is false")]
    Disabled,
    /// The kernel has rejected the programs, and is older than all that they are tested on.
    #[error("it needs Linux 6.1 or later")]
    OldKernel,
    /// The programs rely on not being preempted.
    #[error("it does not run on a real-time kernel")]
    Realtime,
    /// The process lacks the capability, or has it only in a user namespace.
    #[error("it needs CAP_BPF, outside any user namespace")]
    NotPermitted,
    /// Something else has failed.
    #[error("its programs cannot be loaded: {0}")]
    Failed(String),
}

impl Unavailable {
    pub(super) fn failed(error: impl Error + 'static) -> Self {
        let first: &(dyn Error + 'static) = &error;
        let cause = std::iter::successors(Some(first), |error| (*error).source()).last();
        let cause = cause.unwrap_or(first);
        let errno = cause.downcast_ref().and_then(std::io::Error::raw_os_error);
        if errno == Some(libc::EPERM) {
            return Self::NotPermitted;
        }
        if KernelVersion::current().is_ok_and(|found| found < KernelVersion::new(6, 1, 0)) {
            return Self::OldKernel;
        }
        // The verifier's log is part of the error, and too long for a status.
        tracing::debug!(%error, "failed to load the flow cache");
        Self::Failed(cause.to_string())
    }
}

/// One of the programs that run on packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Program {
    /// For frames that enter the bridge by a port.
    PortIn,
    /// For frames that leave it.
    PortOut,
    /// For frames that a NIC receives.
    NicIn,
    /// For frames that it sends.
    NicOut,
}

impl Program {
    /// All of them.
    pub const ALL: [Self; 4] = [Self::PortIn, Self::PortOut, Self::NicIn, Self::NicOut];

    fn name(self) -> &'static str {
        match self {
            Self::PortIn => "port_in",
            Self::PortOut => "port_out",
            Self::NicIn => "nic_in",
            Self::NicOut => "nic_out",
        }
    }
}

/// A reason why no packet may hit.
#[derive(Clone, Copy)]
pub(super) enum Pause {
    /// The bridge is captured, or the interfaces cannot be read.
    Interfaces = 1,
    /// Another firewall must see every packet.
    Firewall = 2,
}

/// The loaded programs, and their maps.
pub struct Programs {
    object: Ebpf,
    requests: RingBuf<MapData>,
    grants: Array<MapData, u64>,
    pub(super) maps: Arc<Maps>,
    can_decapsulate: bool,
}

/// The maps that several threads use.
pub(super) struct Maps {
    settings: Mutex<(Settings, Array<MapData, Settings>)>,
    counters: PerCpuArray<MapData, Counters>,
}

impl Programs {
    /// Loads the programs, and attaches none. Before Linux 6.17, the verifier accepts them only
    /// from a thread that also has `CAP_PERFMON`, or with `mitigations=off`.
    ///
    /// # Errors
    /// Says what this host or this thread lacks.
    pub fn load() -> Result<Self, Unavailable> {
        let build = std::fs::read_to_string("/proc/sys/kernel/version").unwrap_or_default();
        if build.contains("PREEMPT_RT") {
            return Err(Unavailable::Realtime);
        }
        // Where the capability is missing, a seccomp filter may kill a process that calls `bpf`.
        if !caps::has_cap(None, CapSet::Effective, Capability::CAP_BPF).unwrap_or(false) {
            return Err(Unavailable::NotPermitted);
        }

        let bytes = aya::include_bytes_aligned!("../../programs.o");
        let mut object = Ebpf::load(bytes).map_err(Unavailable::failed)?;
        // The router waits for this, and the verifier takes some 10 ms for each program.
        std::thread::scope(|scope| {
            let threads = Vec::from_iter(object.programs_mut().map(|(_, program)| {
                let load = move || <&mut SchedClassifier>::try_from(program)?.load();
                std::thread::Builder::new().spawn_scoped(scope, load)
            }));
            threads.into_iter().try_for_each(|thread| {
                let loaded = thread.map_err(Unavailable::failed)?.join();
                let loaded = loaded.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                loaded.map_err(Unavailable::failed)
            })
        })?;
        let settings = Settings {
            seed: SysRng.try_next_u64().map_err(Unavailable::failed)?,
            ..Settings::default()
        };
        let maps = Maps {
            settings: Mutex::new((settings, take_map(&mut object, "SETTINGS")?)),
            counters: take_map(&mut object, "COUNTERS")?,
        };
        maps.change(|_| {});
        maps.prolong();
        Ok(Self {
            requests: take_map(&mut object, "REQUESTS")?,
            grants: take_map(&mut object, "GRANTS")?,
            maps: Arc::new(maps),
            can_decapsulate: can_decapsulate(classifier(&mut object, PROBE)),
            object,
        })
    }

    /// Whether the kernel lets a program remove VXLAN's headers without a trace. If not, the VXLAN
    /// device must do it, and the frame hits on that port.
    pub fn can_decapsulate(&self) -> bool {
        self.can_decapsulate
    }

    /// Returns a program, which `BPF_PROG_TEST_RUN` can run on a frame.
    pub fn get(&mut self, program: Program) -> &mut SchedClassifier {
        classifier(&mut self.object, program.name())
    }

    /// Returns new descriptors of [`Program::PortIn`] and [`Program::PortOut`].
    pub(super) fn for_ports(&mut self) -> Result<[OwnedFd; 2], ProgramError> {
        let mut descriptor = |program| -> Result<_, ProgramError> {
            Ok(self.get(program).fd()?.as_fd().try_clone_to_owned()?)
        };
        Ok([descriptor(Program::PortIn)?, descriptor(Program::PortOut)?])
    }

    /// Attaches a program to the NIC with this index, behind those of other owners. Dropping the
    /// link detaches it. Kernels before Linux 6.6 refuse, because they lack tcx.
    pub(super) fn attach(
        &mut self,
        program: Program,
        index: u32,
    ) -> Result<SchedClassifierLink, ProgramError> {
        let attach_type = match program {
            Program::PortIn | Program::NicIn => TcAttachType::Ingress,
            Program::PortOut | Program::NicOut => TcAttachType::Egress,
        };
        let order = LinkOrder::last();
        let program = self.get(program);
        let interface = NetworkInterface::Index(index);
        let link = program.attach(interface, TcAttach::Tcx { attach_type, order })?;
        program.take_link(link)
    }

    /// Changes the settings, and ends all entries.
    pub fn change(&self, change: impl FnOnce(&mut Settings)) {
        self.maps.change(change);
    }

    /// Returns the descriptor that is readable while there are requests.
    pub(super) fn requests(&self) -> BorrowedFd<'_> {
        self.requests.as_fd()
    }

    /// Takes the oldest request.
    pub fn next_request(&mut self) -> Option<Request> {
        sys::request(&self.requests.next()?)
    }

    /// Admits the flow of a request.
    pub fn grant(&mut self, request: &Request) {
        if let Err(error) = self.grants.set(request.slot, &request.ticket, 0) {
            tracing::debug!(%error, "failed to admit a flow to the cache");
        }
    }
}

impl Maps {
    /// Changes the settings, and ends all entries.
    pub(super) fn change(&self, change: impl FnOnce(&mut Settings)) {
        self.write(|settings| {
            change(settings);
            settings.generation = settings.generation.wrapping_add(1);
        });
    }

    /// Lets the programs work for one more [`LEASE`].
    pub(super) fn prolong(&self) {
        self.write(|settings| settings.until = sys::monotonic_time() + LEASE);
    }

    /// Begins or ends a pause.
    pub(super) fn pause(&self, reason: Pause, is_paused: bool) {
        let bit = reason as u32;
        let was_paused = lock(&self.settings).0.paused & bit != 0;
        if is_paused != was_paused {
            self.change(|settings| settings.paused ^= bit);
        }
    }

    /// Has the ports drop the TCP packets with these [ports](Settings::held) that do not hit.
    pub(super) fn hold(&self, ports: [u32; 2]) -> Held<'_> {
        self.write(|settings| {
            settings.held = ports;
            // The process may have been frozen since the last tick.
            settings.until = sys::monotonic_time() + LEASE;
        });
        Held(self)
    }

    fn write(&self, change: impl FnOnce(&mut Settings)) {
        let (settings, map) = &mut *lock(&self.settings);
        change(settings);
        if let Err(error) = map.set(0, settings, 0) {
            tracing::warn!(%error, "failed to write the flow cache's settings, which expire soon");
        }
    }

    pub(super) fn counters(&self) -> Counters {
        let mut sum = Counters::default();
        let of_cpus = self.counters.get(&0, 0);
        for one in of_cpus.iter().flat_map(|all| all.iter()) {
            sum.hits += one.hits;
            sum.misses += one.misses;
            for (sum, one) in [(&mut sum.sent, one.sent), (&mut sum.received, one.received)] {
                sum.frames += one.frames;
                sum.bytes += one.bytes;
            }
        }
        sum
    }
}

/// Lets a connection's packets pass again when it is dropped.
pub(super) struct Held<'a>(&'a Maps);

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.write(|settings| settings.held = [0; 2]);
    }
}

fn classifier<'a>(object: &'a mut Ebpf, name: &str) -> &'a mut SchedClassifier {
    let program = object.program_mut(name).and_then(|one| one.try_into().ok());
    program.expect("programs.o has this classifier")
}

fn take_map<M: TryFrom<Map, Error = MapError>>(
    object: &mut Ebpf,
    name: &str,
) -> Result<M, Unavailable> {
    let map = object.take_map(name).expect("programs.o has this map");
    map.try_into().map_err(Unavailable::failed)
}

fn can_decapsulate(probe: &SchedClassifier) -> bool {
    // An IPv4 frame that is long enough to have another one inside.
    let mut frame = [0; 128];
    frame[12..15].copy_from_slice(&[0x08, 0x00, 0x45]);
    let run = probe.test_run(TestRunOptions {
        data_in: Some(&frame),
        ..TestRunOptions::default()
    });
    run.is_ok_and(|run| run.return_value == 1)
}
