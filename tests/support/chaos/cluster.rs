//! The machines of a run, and what runs on them.
//!
//! ```text
//!  east:  host0 (gateway)  ◄── QUIC through NAT ──  west:  host1 (gateway)
//!         host2, host4, host6                              host3, host5
//! ```
//!
//! Without sites, all are on one segment. The first five start together, and the others may join
//! later.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use weft_api::{Client, Request, Response, Status};

use super::clients::Tenants;
use super::ledger::Ledger;
use crate::{Fabric, Founding, Host, Wan, cni, deadline};

pub(super) const MACHINES: usize = 7;
pub(super) const FIRST_MEMBERS: usize = 5;
/// The machine that founds the cluster, unless an election does. It is no gateway, so the schedule
/// may take it away.
const FOUNDER: usize = 2;
/// The range is small, so that it is nearly full and its blocks keep moving between the routers.
pub(super) const RANGE: &str = "10.32.0.0/27";
/// The time for all routers to find each other. A peer that has long been unreachable is dialled
/// once a minute.
const CONTACT: Duration = Duration::from_secs(60);
/// Runs a router with the boot ID in the file `$0`.
const WITH_BOOT_ID: &str = r#"mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@""#;

/// How a cluster is set up.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// Whether the machines are in two sites, one of them behind NAT.
    pub has_sites: bool,
    /// Whether frames take sleeve within a site too.
    pub is_encrypted: bool,
    /// How the cluster begins.
    pub founding: Founding,
}

impl Setup {
    pub(super) fn site(self, machine: usize) -> u8 {
        u8::from(self.has_sites && machine % 2 == 1)
    }

    pub(super) fn is_gateway(self, machine: usize) -> bool {
        self.has_sites && machine < 2
    }
}

/// One machine. A client holds its read lock for a whole operation, so a fault that takes the write
/// lock finds no container half started.
#[derive(Debug)]
pub(super) struct Machine {
    pub(super) number: usize,
    pub(super) host: Host,
    /// False before it has joined, and after it has died.
    pub(super) is_member: bool,
    /// Whether a fault needs the machine for itself, so that the clients leave it alone.
    pub(super) is_reserved: bool,
    /// How long its last router took from the launch to the first answer.
    pub(super) start_took: Duration,
    /// The peer name of its last router.
    pub(super) peer: String,
    /// When a router last started and found the kernel objects of an earlier one.
    pub(super) restarted: Option<Duration>,
    tenants: Mutex<Tenants>,
    backup: Mutex<Option<Files>>,
}

/// The contents of a directory.
pub(super) type Files = BTreeMap<OsString, Vec<u8>>;

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Machine {
    pub(super) fn tenants(&self) -> MutexGuard<'_, Tenants> {
        lock(&self.tenants)
    }

    /// An earlier copy of the state directory.
    pub(super) fn backup(&self) -> MutexGuard<'_, Option<Files>> {
        lock(&self.backup)
    }

    /// Whether the clients may use this machine.
    pub(super) fn has_clients(&self) -> bool {
        self.is_member && !self.is_reserved
    }

    /// Launches a router, and returns at once.
    pub(super) fn spawn(&mut self, arguments: &[String]) -> Result<()> {
        self.host
            .launch(&arguments.iter().map(String::as_str).collect::<Vec<_>>())
    }

    pub(super) fn call(&self, request: &Request) -> Result<Response> {
        Client::new(self.host.socket())
            .call(request)
            .with_context(|| self.host.name().to_owned())
    }

    pub(super) fn status(&self) -> Result<Status> {
        let Response::Status(status) = self.call(&Request::Status)? else {
            bail!("this is not a status")
        };
        Ok(*status)
    }
}

/// A cluster of real routers, with the record of what they have promised.
#[derive(Debug)]
pub struct Cluster<'a> {
    pub(super) fabric: &'a Fabric,
    pub(super) setup: Setup,
    pub(super) wan: Option<Wan>,
    machines: Vec<RwLock<Machine>>,
    /// The ID of the cluster, which every later launch is given, as `weft join` would configure it.
    pub(super) id: Option<String>,
    /// The peers that are gone for good, and that the administrator may have to remove.
    lost: Mutex<BTreeSet<String>>,
    ledger: Mutex<Ledger>,
}

impl<'a> Cluster<'a> {
    /// Founds a cluster, and waits until all of its routers reach each other.
    ///
    /// # Errors
    /// When it does not come up.
    pub fn start(fabric: &'a Fabric, setup: Setup) -> Result<Self> {
        cni::plugins(fabric)?;
        let hosts = (0..MACHINES)
            .map(|number| fabric.host_on(&format!("host{number}"), &[setup.site(number)]));
        let hosts = hosts.collect::<Result<Vec<Host>>>()?;
        let wan = setup
            .has_sites
            .then(|| Wan::new(fabric, &hosts))
            .transpose()?;
        wan.iter()
            .for_each(|wan| wan.set_distance(Duration::from_millis(10), 0));
        let machines = hosts.into_iter().enumerate().map(|(number, mut host)| {
            host.set_secret("chaos");
            let (tenants, backup) = Default::default();
            RwLock::new(Machine {
                number,
                host,
                is_member: number < FIRST_MEMBERS,
                is_reserved: false,
                start_took: Duration::ZERO,
                peer: String::new(),
                restarted: None,
                tenants,
                backup,
            })
        });
        let (lost, ledger) = (Mutex::default(), Mutex::new(Ledger::new()));
        let id = setup.founding.cluster_id().map(|id| id.to_string());
        let mut cluster = Self {
            fabric,
            setup,
            wan,
            machines: machines.collect(),
            id,
            lost,
            ledger,
        };
        (0..MACHINES).try_for_each(|machine| cluster.boot(&mut cluster.exclusive(machine)))?;
        (0..FIRST_MEMBERS).try_for_each(|machine| cluster.launch(machine))?;
        cluster.on(FOUNDER, |host| setup.founding.found_on(host))?;
        cluster.wait_for_contact()?;
        for machine in cluster.members() {
            machine.host.expect(&["prime", "--timeout", "40s"])?;
        }
        let id = cluster.machine(0).status()?.cluster_id;
        cluster.id = Some(id.context("the cluster has no ID")?);
        Ok(cluster)
    }

    /// Runs `act` on the host of a machine.
    pub fn on<T>(&self, machine: usize, act: impl FnOnce(&Host) -> T) -> T {
        act(&self.machine(machine).host)
    }

    pub(super) fn machine(&self, machine: usize) -> RwLockReadGuard<'_, Machine> {
        self.machines[machine]
            .read()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn exclusive(&self, machine: usize) -> RwLockWriteGuard<'_, Machine> {
        self.machines[machine]
            .write()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn members(&self) -> impl Iterator<Item = RwLockReadGuard<'_, Machine>> {
        (0..MACHINES)
            .map(|machine| self.machine(machine))
            .filter(|machine| machine.is_member)
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        lock(&self.ledger)
    }

    pub(super) fn lost(&self) -> MutexGuard<'_, BTreeSet<String>> {
        lock(&self.lost)
    }

    /// Gives a machine a new boot ID.
    pub(super) fn boot(&self, machine: &mut Machine) -> Result<()> {
        let file = self
            .fabric
            .home()
            .join(format!("boot_id{}", machine.number));
        std::fs::write(&file, std::fs::read("/proc/sys/kernel/random/uuid")?)?;
        let file = file.to_string_lossy();
        machine.host.set_under(&[
            "unshare",
            "--mount",
            "--propagation",
            "slave",
            "sh",
            "-c",
            WITH_BOOT_ID,
            &file,
        ]);
        Ok(())
    }

    /// The arguments of a router in the cluster `id`, with the members of its site as peers.
    pub(super) fn arguments(&self, number: usize, id: Option<&str>) -> Vec<String> {
        let site = self.setup.site(number);
        let mut words = vec![
            format!("--range={RANGE}"),
            format!("--site={}", ["east", "west"][usize::from(site)]),
        ];
        words.extend(id.map(|id| format!("--cluster-id={id}")));
        words.extend(
            (!self.setup.is_encrypted).then(|| "--trusted-subnets=10.99.0.0/16".to_owned()),
        );
        if self.setup.is_gateway(number) {
            words.push("--gateway".to_owned());
            words.extend((site != 0).then(|| format!("quic://{}", self.machine(0).host.address())));
        }
        let peers = self
            .members()
            .filter(|peer| peer.number != number && self.setup.site(peer.number) == site);
        words.extend(peers.map(|peer| peer.host.address().to_string()));
        words
    }

    /// Launches a router, and waits until it answers.
    pub(super) fn launch(&self, number: usize) -> Result<()> {
        let words = self.arguments(number, self.id.as_deref());
        let mut machine = self.exclusive(number);
        let has_bridge = machine.host.netns().ip("link show dev weft").is_ok();
        machine.spawn(&words)?;
        machine.is_member = true;
        drop(machine);
        let answers = || self.machine(number).status().map(Some);
        let (status, took) = deadline::until(
            &format!("host{number} answers"),
            Duration::from_secs(15),
            answers,
        )?;
        let mut machine = self.exclusive(number);
        machine.peer = status.peer.name;
        machine.restarted = has_bridge.then(|| self.ledger().now());
        machine.start_took = took;
        Ok(())
    }

    /// Waits until every member reaches every other.
    pub(super) fn wait_for_contact(&self) -> Result<()> {
        let all_reach_all = || {
            let all = self
                .members()
                .map(|machine| machine.status())
                .collect::<Result<Vec<_>>>()?;
            for (from, to) in all
                .iter()
                .flat_map(|from| all.iter().map(move |to| (from, &to.peer)))
            {
                if from.peer != *to
                    && !from
                        .peers
                        .iter()
                        .any(|peer| peer.name == to.name && peer.reachable)
                {
                    bail!(
                        "{} does not reach {}: {:?}",
                        from.peer.nickname,
                        to.nickname,
                        from.connections
                    );
                }
            }
            Ok(true)
        };
        deadline::until_true("all routers reach each other", CONTACT, all_reach_all).map(drop)
    }
}
