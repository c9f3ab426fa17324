//! Keeps our tc filters on the bridge and its ports: those of the [latch](crate::Latch), those that
//! complete checksums, and those of the flow cache.
//!
//! **Fragments.** A sender with `CAP_NET_RAW` chooses where its offloaded checksum is written. The
//! kernel writes it when it fragments a reassembled packet again, after the policies, so it could
//! change a port. A container's fragments therefore take a detour through an `ifb` device without
//! offloads, which completes them first.
//!
//! **Whole packets** get their checksum from a NIC, after the egress policies. So under one of
//! those, all frames that come from no IP socket take the detour (`classifier`).
//!
//! **A port drops frames while the kernel adds a qdisc to it.** So a new port gets an empty one
//! before it carries traffic, unless it is a pod's, and a first policy adds only filters.
//!
//! **The `bandwidth` plugin** runs after ours, and fails if the port has a qdisc. So a port that a
//! CNI runtime has attached gets its filters only after [`CHAIN_TIME`], and `new_ports` takes its
//! fragments meanwhile. If the plugin adds an `ingress` qdisc, that ends the wait, and is replaced
//! with a `clsact` that redirects as it did.

mod flow_cache;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use netlink_packet_route::link::{InfoKind, LinkAttribute};
use rtnetlink::{LinkMessageBuilder, LinkUnspec};
use weft_nftables::{Connection, Session};
use weft_problem::{Code, Problem};

use super::classifier;
use crate::error::Error;
use crate::firewall::latch::{Latch, new_ports, programs};
use crate::io::netlink::{Kernel, ask};
use crate::io::tc::{self, Device, Hook, Program, Qdisc};
use crate::io::{removal, sys};
use crate::link::desired::Desired;
use crate::link::io::offload;
use crate::names::BridgeName;
use crate::pipeline::{FILTER_PRIORITY, route_marks_of};
use crate::tracked::{Step, Tracked};
use crate::uplink::UplinkPort;
use flow_cache::CacheFilters;

/// How long the plugins after ours may take to set a port up.
const CHAIN_TIME: Duration = Duration::from_secs(4);
/// How the `bandwidth` plugin begins the names of its `ifb` devices, and its filter's priority.
const SHAPER_PREFIX: &str = "bwp";
const SHAPER_PRIORITY: u16 = 1;
/// The queue of our `ifb` device, in frames. The default of 32 is less than one large datagram.
const QUEUE_LENGTH: u32 = 4096;

/// Which of our filters an interface has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// None of them.
    Foreign,
    /// Both filters of the latch.
    Bridge,
    /// The latch's filter for outgoing frames. Under policies, a container's port also drops
    /// link-local frames, and sends fragments to the interface with this index.
    Port(Option<u32>),
    /// The same under an egress policy, for all frames from no IP socket.
    Sender(u32),
    /// The latch's filter for the confined sources on another program's bridge, by their hash.
    OtherBridge(u64),
}

/// Reads and writes the tc filters of one bridge.
pub struct Filters {
    bridge: BridgeName,
    pub(crate) kernel: Kernel,
    /// What this process has written, and [`Self::observe`] has not missed since, by ifindex.
    written: BTreeMap<u32, Role>,
    /// The latch that [`Self::add_missing`] has last gone through; `None` if that is due again.
    latch: Option<Latch>,
    /// The index of the `ifb` device, while it is needed.
    detour: Option<u32>,
    /// The program of each [`Role::OtherBridge`].
    confining: BTreeMap<u64, Vec<libc::sock_filter>>,
    /// When each port that a CNI runtime has just attached may get its filters.
    waiting: BTreeMap<String, Instant>,
    /// The nftables table for those ports.
    new_ports: Connection,
    cache: CacheFilters,
}

impl Filters {
    /// The priorities of our filters.
    pub const PRIORITIES: [u16; 2] = [FILTER_PRIORITY, flow_cache::PRIORITY];

    /// Has this process give every port the flow cache's programs for its ingress and its egress.
    /// Without this call, it removes them.
    pub fn use_flow_cache(programs: [OwnedFd; 2]) {
        _ = flow_cache::PROGRAMS.set(programs);
    }

    pub(crate) fn new(bridge: BridgeName, kernel: Kernel, session: &Session) -> Self {
        Self {
            new_ports: session.connect(new_ports::table_id(&bridge)),
            cache: CacheFilters::new(route_marks_of(&bridge)),
            bridge,
            kernel,
            written: BTreeMap::new(),
            latch: None,
            detour: None,
            confining: BTreeMap::new(),
            waiting: BTreeMap::new(),
        }
    }

    /// Whether the filters must be compared with the kernel, although no interface has changed.
    pub fn is_due(&self, latch: &Latch) -> bool {
        self.latch.as_ref() != Some(latch)
    }

    /// Reads the filters of one interface, or of all. If they differ from what was written, the
    /// next comparison is due, and restores them.
    pub async fn observe(&mut self, only: Option<u32>) {
        let indexes = only.map_or(0..=u32::MAX, |index| index..=index);
        for index in self
            .cache
            .ports()
            .into_iter()
            .filter(|at| indexes.contains(at))
        {
            let name = format!("interface {index}");
            let steps = self.cache.difference(&self.device(&name, index)).await;
            if steps.is_ok_and(|steps| !steps.is_empty()) {
                self.cache.forget(index);
                self.latch = None;
            }
        }
        let written = self.written.range(indexes).map(|(at, role)| (*at, *role));
        for (index, role) in Vec::from_iter(written.filter(|(_, role)| *role != Role::Foreign)) {
            let name = format!("interface {index}");
            let device = self.device(&name, index);
            let Ok(steps) = self.difference(&device, role).await else {
                continue;
            };
            let [_, fragments, link_local] = self.slots(role);
            let is_missing = Step::Add(tc::Listed::from(fragments));
            // The filter for link-local frames runs first only if it is added last.
            if steps.contains(&is_missing) && device.remove(link_local).await.is_err() {
                continue;
            }
            if !steps.is_empty() {
                self.written.remove(&index);
                self.latch = None;
            }
        }
    }

    /// Describes the filters that the router would change.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn plan(&self, links: &Desired) -> Result<Vec<String>, Error> {
        let mut lines = Vec::new();
        let detour = self.bridge.detour();
        if self.detour.is_some() && self.index(&detour).is_none() {
            lines.push(format!("create the interface {detour}"));
        }
        let wanted = self.latch.iter().flat_map(|one| self.wanted(one, links));
        for (name, role) in wanted.filter(|(name, _)| !self.waiting.contains_key(name)) {
            if let Some(index) = self.index(&name) {
                let steps = self.difference(&self.device(&name, index), role).await?;
                lines.extend(steps.iter().map(|step| format!("{step} on {name}")));
            }
        }
        let cached = BTreeSet::from_iter(self.cache.ports());
        for (index, name) in self.ports(links) {
            if cached.contains(&index) {
                let steps = self.cache.difference(&self.device(&name, index)).await?;
                lines.extend(steps.iter().map(|step| format!("{step} on {name}")));
            }
        }
        Ok(lines)
    }

    async fn difference(
        &self,
        device: &Device<'_>,
        role: Role,
    ) -> Result<Vec<Step<tc::Listed>>, Error> {
        let slots = self.slots(role);
        let mut observed = device.filters(FILTER_PRIORITY).await?;
        observed.retain(|one| slots.iter().any(|slot| slot.handle == one.handle));
        let used = slots.into_iter().filter(|slot| !slot.is_empty());
        Ok(Tracked::from_iter(used.map(tc::Listed::from)).difference(observed))
    }

    /// Leaves a new port to the rest of its CNI chain for a while.
    pub fn wait_for_chain(&mut self, host_veth: String, now: Instant) {
        self.waiting.insert(host_veth, now + CHAIN_TIME);
        if self.detour.is_some() && self.write_new_ports().is_err() {
            self.latch = None;
        }
    }

    /// Adds the filters of the ports whose CNI chain has had its time. A failure, as at a port with
    /// another program's qdisc, is left to the next comparison.
    pub async fn end_waits(&mut self, now: Instant) {
        let ended = Vec::from_iter(self.waiting.extract_if(.., |_, until| *until <= now));
        if ended.is_empty() || !(self.covers_ports() || CacheFilters::is_on()) {
            return;
        }
        for (host_veth, _) in ended {
            self.add_container(&host_veth).await;
        }
        if self.latch.is_some() && self.write_new_ports().is_err() {
            self.latch = None;
        }
    }

    fn covers_ports(&self) -> bool {
        self.latch.as_ref().is_some_and(|latch| latch.covers_ports)
    }

    fn write_new_ports(&mut self) -> Result<(), Error> {
        let ports = self.waiting.keys();
        let ports = ports.filter(|name| self.index(name).is_some());
        let latch = self.latch.as_ref();
        let is_sender = |name| latch.is_some_and(|latch| latch.senders.contains(name));
        let ports = Vec::from_iter(ports.map(|name| (name, is_sender(name))));
        // A deleted port takes its chain with it.
        self.new_ports.forget();
        self.new_ports
            .converge(|found| new_ports::plan(&ports, self.detour, found))?;
        Ok(())
    }

    /// Gives a container that has just been attached its qdisc, and the filters if its neighbours
    /// have them. A failure is left to the next comparison.
    pub async fn add_container(&mut self, host_veth: &str) {
        let has_clsact = match self.latch.as_ref().filter(|latch| latch.covers_ports) {
            Some(latch) => {
                let role = self.container_role(latch, host_veth);
                let result = self.add(host_veth, role, None).await;
                result.inspect_err(|_| self.latch = None).is_ok()
            }
            None => self.prepare(host_veth).await,
        };
        if let Some(index) = self.index(host_veth)
            && has_clsact
            && CacheFilters::is_on()
        {
            self.settle_cache(host_veth, index, Some(Qdisc::Clsact))
                .await;
        }
    }

    /// Writes or removes the flow cache's filters, on the ports that this process has yet to do.
    async fn settle_ports(&mut self, links: &Desired) -> Result<(), Error> {
        let mut ports = self.ports(links);
        self.cache.retain(&ports.keys().copied().collect());
        ports.retain(|index, name| {
            !self.cache.is_settled(*index) && !self.waiting.contains_key(name)
        });
        if !ports.is_empty() {
            let qdiscs = tc::qdiscs(&self.kernel).await?;
            for (index, name) in ports {
                self.settle_cache(&name, index, qdiscs.get(&index).copied())
                    .await;
            }
        }
        Ok(())
    }

    async fn settle_cache(&mut self, name: &str, index: u32, qdisc: Option<Qdisc>) {
        let device = Device {
            kernel: &self.kernel,
            name,
            index,
        };
        self.cache.settle(&device, qdisc).await;
    }

    /// Returns the names of the bridge's uplinks and containers' ports that exist, by ifindex.
    fn ports(&self, links: &Desired) -> BTreeMap<u32, String> {
        let uplinks = UplinkPort::ALL.map(|port| self.bridge.uplink(port));
        let containers = links.ports.keys().map(|port| self.bridge.host_veth(port));
        let names = uplinks.into_iter().chain(containers);
        names
            .filter_map(|name| Some((self.index(&name)?, name)))
            .collect()
    }

    /// Gives a port an empty qdisc, and returns whether it has. A failure matters only once the
    /// port needs the latch's filters, and is reported then.
    async fn prepare(&mut self, name: &str) -> bool {
        let Some(index) = self.index(name) else {
            return false;
        };
        let is_added = self.device(name, index).add_clsact().await.is_ok();
        if is_added {
            self.written.insert(index, Role::Foreign);
        }
        is_added
    }

    /// Removes the filters that `latch` does not have. Call it before its tables stop marking
    /// their frames.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn remove_obsolete(&mut self, latch: &Latch, links: &Desired) -> Result<(), Error> {
        self.latch = None;
        let names = self.wanted(latch, links).into_keys();
        let kept = names.filter_map(|name| self.index(&name)).collect();
        self.retain(&kept).await
    }

    /// Adds the missing filters, continuing after errors. Call it after [`Self::remove_obsolete`],
    /// once the latch's tables mark the frames.
    pub async fn add_missing(&mut self, latch: &Latch, links: &Desired) -> Vec<Error> {
        self.latch = Some(latch.clone());
        let sources = latch.confined.values();
        let confining = sources.map(|all| (hash(all), programs::arriving_from(all)));
        self.confining = confining.collect();
        let mut errors = Vec::new();
        self.detour = None;
        if latch.completes_checksums {
            match self.keep_detour().await {
                Ok(index) => self.detour = Some(index),
                Err(error) => errors.push(error),
            }
        }
        let qdiscs = match tc::qdiscs(&self.kernel).await {
            Ok(qdiscs) => qdiscs,
            Err(error) => return vec![error],
        };
        for (name, role) in self.wanted(latch, links) {
            let qdisc = self.index(&name).and_then(|index| qdiscs.get(&index));
            if !self.waiting.contains_key(&name) {
                errors.extend(self.add(&name, role, qdisc.copied()).await.err());
            } else if qdisc.is_some() && self.add(&name, role, qdisc.copied()).await.is_ok() {
                self.waiting.remove(&name);
            }
        }
        for uplink in UplinkPort::ALL.map(|port| self.bridge.uplink(port)) {
            let has_qdisc = |index| qdiscs.contains_key(&index);
            if !latch.covers_ports && !self.index(&uplink).is_some_and(has_qdisc) {
                self.prepare(&uplink).await;
            }
        }
        errors.extend(self.settle_ports(links).await.err());
        errors.extend(self.write_new_ports().err());
        if !latch.completes_checksums && errors.is_empty() {
            errors.extend(self.remove_detour().await.err());
        }
        errors
    }

    /// Removes all our filters, and the `ifb` device.
    pub(crate) async fn teardown(&mut self) -> Result<(), Error> {
        self.new_ports.remove()?;
        self.retain(&BTreeSet::new()).await?;
        for index in tc::qdiscs(&self.kernel).await?.into_keys() {
            let name = format!("interface {index}");
            self.cache.remove(&self.device(&name, index)).await?;
        }
        self.remove_detour().await
    }

    fn wanted(&self, latch: &Latch, links: &Desired) -> BTreeMap<String, Role> {
        let mut wanted = BTreeMap::from([(self.bridge.to_string(), Role::Bridge)]);
        for (bridge, sources) in &latch.confined {
            wanted.insert(bridge.clone(), Role::OtherBridge(hash(sources)));
        }
        if latch.covers_ports {
            let uplinks = UplinkPort::ALL.map(|port| self.bridge.uplink(port));
            wanted.extend(uplinks.map(|name| (name, Role::Port(None))));
            let containers = links.ports.keys().map(|port| self.bridge.host_veth(port));
            let containers = containers.chain(latch.others.iter().cloned());
            for name in containers {
                let role = self.container_role(latch, &name);
                wanted.insert(name, role);
            }
        }
        wanted
    }

    fn container_role(&self, latch: &Latch, name: &str) -> Role {
        match self.detour {
            Some(detour) if latch.senders.contains(name) => Role::Sender(detour),
            detour => Role::Port(detour),
        }
    }

    /// Removes our filters from all but these interfaces, also those that an earlier run has added.
    async fn retain(&mut self, kept: &BTreeSet<u32>) -> Result<(), Error> {
        let qdiscs = tc::qdiscs(&self.kernel).await?;
        self.written.retain(|index, _| qdiscs.contains_key(index));
        for index in qdiscs.into_keys().filter(|index| !kept.contains(index)) {
            if self.written.get(&index) != Some(&Role::Foreign) {
                let name = format!("interface {index}");
                self.write(&self.device(&name, index), Role::Foreign)
                    .await?;
                self.written.insert(index, Role::Foreign);
            }
        }
        Ok(())
    }

    /// Gives an interface the filters of its role, if it exists.
    async fn add(&mut self, name: &str, role: Role, qdisc: Option<Qdisc>) -> Result<(), Error> {
        let Some(index) = self.index(name) else {
            return Ok(());
        };
        if self.written.get(&index) == Some(&role) {
            return Ok(());
        }
        let device = self.device(name, index);
        let result = async {
            match qdisc {
                None => device.add_clsact().await?,
                Some(Qdisc::Ingress) => self.take_over_shaping(&device).await?,
                Some(Qdisc::Clsact) => {}
            }
            self.write(&device, role).await
        };
        match result.await {
            Ok(()) => _ = self.written.insert(index, role),
            Err(error) if error.is(&[libc::ENODEV]) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn write(&self, device: &Device<'_>, role: Role) -> Result<(), Error> {
        for filter in self.slots(role) {
            if filter.is_empty() {
                device.remove(filter).await?;
            } else {
                device.write(filter).await?;
            }
        }
        Ok(())
    }

    /// Returns the three filters that an interface can have; without a program if its role has no
    /// use for one. Of two with one hook, that which is added later runs first.
    fn slots(&self, role: Role) -> [tc::Filter<'_>; 3] {
        let none: &[libc::sock_filter] = &[];
        let (leaving, arriving, redirect) = match role {
            Role::Foreign => (none, none, None),
            Role::Bridge => (programs::LEAVING_BRIDGE, programs::ARRIVING, None),
            Role::OtherBridge(hash) => {
                let program = self.confining.get(&hash);
                (none, program.map_or(none, Vec::as_slice), None)
            }
            Role::Port(None) => (programs::LEAVING, none, None),
            Role::Port(detour) => (programs::LEAVING, programs::LINK_LOCAL, detour),
            Role::Sender(detour) => (programs::LEAVING, programs::LINK_LOCAL, Some(detour)),
        };
        let mut arriving = self.filter(Hook::Ingress, arriving);
        let mut fragments = tc::Filter {
            handle: arriving.handle + 1,
            program: Program::Classic(redirect.map_or(none, |_| programs::FRAGMENTS)),
            redirect,
            ..arriving
        };
        match (role, classifier::loaded()) {
            (Role::Bridge, Some(loaded)) => arriving.program = loaded.arriving(),
            (Role::Sender(_), Some(loaded)) => fragments.program = loaded.raw_frames(),
            _ => {}
        }
        [self.filter(Hook::Egress, leaving), fragments, arriving]
    }

    /// Replaces the `ingress` qdisc of the `bandwidth` plugin. All frames then go to its `ifb`
    /// device and none to ours, so that device must complete their checksums.
    async fn take_over_shaping(&self, device: &Device<'_>) -> Result<(), Error> {
        let foreign = || Error::refused(device.name, "it has another program's ingress qdisc");
        let Some(&[shaper]) = device.redirections().await?.as_deref() else {
            return Err(foreign());
        };
        let name = sys::name(self.kernel.socket()?, shaper).ok();
        let name = name.filter(|name| name.starts_with(SHAPER_PREFIX));
        self.complete_checksums(&name.ok_or_else(foreign)?)?;

        device.remove_qdisc().await?;
        device.add_clsact().await?;
        let filter = tc::Filter {
            priority: SHAPER_PRIORITY,
            redirect: Some(shaper),
            ..self.filter(Hook::Ingress, programs::EVERYTHING)
        };
        device.write(filter).await
    }

    /// Sets the `ifb` device up, and returns its index. It is not in our link group, because after
    /// a rollback, `weft doctor` would advise deleting it, which drops all fragments.
    async fn keep_detour(&self) -> Result<u32, Error> {
        let name = self.bridge.detour();
        let links = self.kernel.handle.link();
        let message = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(InfoKind::Ifb)
            .name(name.clone())
            .append_attribute(LinkAttribute::TxQueueLen(QUEUE_LENGTH))
            .up()
            .build();
        let request = match self.index(&name) {
            Some(_) => ask(&name, "set up", links.change(message).execute()).await,
            None => ask(&name, "create", links.add(message).execute()).await,
        };
        request?;
        self.complete_checksums(&name)?;
        let index = sys::index(self.kernel.socket()?, &name);
        index.map_err(|error| Error::kernel(name, "look up", &error))
    }

    async fn remove_detour(&self) -> Result<(), Error> {
        let name = self.bridge.detour();
        match self.index(&name) {
            Some(_) => removal::one(&self.kernel, &name).await,
            None => Ok(()),
        }
    }

    /// Turns the offloads of an `ifb` device off.
    fn complete_checksums(&self, name: &str) -> Result<(), Error> {
        let socket = self.kernel.socket()?;
        if offload::read(socket, name) == Some(false) {
            return Ok(());
        }
        let result = offload::write(socket, name, false);
        result.map_err(|error| Error::kernel(name, "turn off the offloads of", &error))
    }

    fn filter<'a>(&self, hook: Hook, program: &'a [libc::sock_filter]) -> tc::Filter<'a> {
        tc::Filter {
            hook,
            priority: FILTER_PRIORITY,
            // This tells our filters from those of another bridge's router.
            handle: route_marks_of(&self.bridge),
            program: Program::Classic(program),
            redirect: None,
        }
    }

    fn device<'a>(&'a self, name: &'a str, index: u32) -> Device<'a> {
        Device {
            kernel: &self.kernel,
            name,
            index,
        }
    }

    fn index(&self, name: &str) -> Option<u32> {
        sys::index(self.kernel.socket().ok()?, name).ok()
    }

    /// Returns the warning for an error that a retry does not cure: the kernel lacks a module, or
    /// another program is in the way.
    pub fn warning(error: &Error) -> Option<Problem> {
        let is_lasting = matches!(error, Error::Refused { .. })
            || error.is(&[libc::ENOENT, libc::EOPNOTSUPP, libc::EINVAL, libc::EPERM]);
        let message = format!(
            "{error}: a reload of the firewall may lift Weft's rules, and a container with \
             NET_RAW may pass a policy"
        );
        let remedy = "Weft needs the kernel modules sch_ingress, cls_bpf, act_mirred and ifb, and \
                      the clsact qdisc of its interfaces; until then, flush only your own \
                      nftables tables, and drop NET_RAW from containers";
        is_lasting.then(|| Problem::warning(Code::KernelFailed, error.object(), message, remedy))
    }
}

fn hash(sources: &BTreeSet<IpAddr>) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(sources)
}
