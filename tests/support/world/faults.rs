//! Fault injection for paths, disks, kernels, clocks, processes and whole hosts, at random times
//! and for random durations.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::events::HostId;
use super::kernel::Kernel;
use super::paths::{INTERFACE_MTU, Quality, Traffic, pairs};
use super::workload::Operation;
use super::{Host, World};

/// A fault with a duration.
#[derive(Clone, Debug)]
pub(super) enum Fault {
    /// Blocks some kinds of traffic from the first to the second host of each pair.
    Blocked(Vec<(HostId, HostId)>, &'static [Traffic]),
    /// Degrades the path from one host to another.
    Bad((HostId, HostId), Quality),
    DiskFull(HostId),
    DiskSlow(HostId, Duration),
    KernelSlow(HostId, Duration),
    /// Suspends the router's process.
    Stopped(HostId),
    NoPower(HostId),
}

/// The active faults, and the parameters for generating more.
#[derive(Debug, Default)]
pub(super) struct Faults {
    /// When the last fault ends.
    pub(super) until: Duration,
    /// The longest time between two faults.
    pub(super) pause: Duration,
    /// Whether hosts may fail permanently or leave the cluster.
    pub(super) peers_go: bool,
    /// Whether a link between two sites stays lossy when the faults have ended.
    pub(super) has_lossy_link: bool,
    under_way: BTreeMap<u64, Fault>,
    count: u64,
    /// A host that has failed permanently and awaits replacement.
    dead: Option<HostId>,
    /// The number of replacements so far.
    pub(super) replaced: u64,
}

type Draw = fn(&mut World, HostId, HostId) -> Option<Fault>;

/// The kinds of fault, with their weights and descriptions. Each function receives two random
/// hosts, and returns a lasting fault, or `None` if it acted at once.
const KINDS: &[(u32, &str, Draw)] = &[
    (6, "nothing passes between them", |_, one, two| {
        blocked(&[(one, two), (two, one)], Traffic::ALL)
    }),
    (6, "nothing passes to the other", |_, one, two| {
        blocked(&[(one, two)], Traffic::ALL)
    }),
    (4, "no UDP passes between them", |_, one, two| {
        blocked(&[(one, two), (two, one)], Traffic::UDP)
    }),
    (4, "no VXLAN passes to the other", |_, one, two| {
        blocked(&[(one, two)], &[Traffic::Vxlan])
    }),
    (4, "no sleeve passes to the other", |_, one, two| {
        blocked(&[(one, two)], &[Traffic::Sleeve])
    }),
    (2, "nothing passes natively to the other", |_, one, two| {
        blocked(&[(one, two)], &[Traffic::Native])
    }),
    (4, "partition", |world, _, _| {
        let side: Vec<bool> = world.hosts.iter().map(|_| world.rng.random()).collect();
        let apart = pairs(side.len()).filter(|(from, to)| side[*from] != side[*to]);
        blocked(&apart.collect::<Vec<_>>(), Traffic::ALL)
    }),
    (
        2,
        "many paths are blocked one after the other",
        |world, _, _| world.block_many(),
    ),
    (6, "the path to the other is bad", |world, one, two| {
        let (lost, doubled) = (
            world.rng.random_range(1..300),
            world.rng.random_range(0..100),
        );
        let jitter = Duration::from_millis(3);
        Some(Fault::Bad(
            (one, two),
            Quality {
                jitter,
                lost,
                doubled,
                ..Quality::GOOD
            },
        ))
    }),
    (4, "the path to the other is uneven", |world, one, two| {
        let jitter = world.random_time(800);
        Some(Fault::Bad(
            (one, two),
            Quality {
                jitter,
                ..Quality::GOOD
            },
        ))
    }),
    (
        3,
        "the path to the other takes only small packets",
        |world, one, two| {
            let mtu = world.rng.random_range(600..INTERFACE_MTU);
            Some(Fault::Bad(
                (one, two),
                Quality {
                    mtu,
                    ..Quality::GOOD
                },
            ))
        },
    ),
    (5, "the router is killed", |world, one, _| {
        world.at_once(|world| world.stop(one, true))
    }),
    (6, "the router will be killed", |world, one, _| {
        world.hosts[one].dies_after = Some(world.rng.random_range(1..200));
        None
    }),
    (4, "the router is restarted", |world, one, _| {
        let Host { router, disk, .. } = &mut world.hosts[one];
        disk.directory = router.as_ref()?.node.directory();
        world.at_once(|world| world.stop(one, true))
    }),
    (4, "the router is stopped", |_, one, _| {
        Some(Fault::Stopped(one))
    }),
    (3, "power failure", |_, one, _| Some(Fault::NoPower(one))),
    (1, "the host dies for good", |world, one, _| {
        world.at_once(|world| world.die(one))
    }),
    (1, "the host leaves the cluster", |world, one, _| {
        world
            .can_lose(one)
            .then(|| world.run_operation(Operation::Reset(one)));
        None
    }),
    (2, "the clock jumps", |world, one, _| {
        let by = world.random_time(20_000);
        world.host(one).jump(by);
        world.at_once(|world| world.settle(one))
    }),
    (2, "the records of the peers are lost", |world, one, _| {
        world.hosts[one].disk.directory.clear();
        None
    }),
    (3, "the disk is full", |_, one, _| {
        Some(Fault::DiskFull(one))
    }),
    (4, "the disk is slow", |world, one, _| {
        Some(Fault::DiskSlow(one, world.random_time(2_000)))
    }),
    (3, "the kernel is slow", |world, one, _| {
        Some(Fault::KernelSlow(one, world.random_time(3_000)))
    }),
    (12, "a container starts", |world, one, _| {
        world.at_once(|world| world.run_operation(Operation::Create(one)))
    }),
    (8, "a container ends", |world, _, _| {
        let container = *world.talkers().choose(&mut world.rng)?;
        let namespace_first = world.rng.random_ratio(2, 3);
        world.at_once(|world| {
            world.run_operation(Operation::Finish {
                container,
                namespace_first,
            })
        })
    }),
];

fn blocked(paths: &[(HostId, HostId)], traffic: &'static [Traffic]) -> Option<Fault> {
    Some(Fault::Blocked(paths.to_vec(), traffic))
}

impl World {
    /// Injects a random fault and schedules the next.
    pub(super) fn draw_fault(&mut self) {
        if self.now() >= self.faults.until {
            return;
        }
        let hosts = self.hosts.len();
        let one = self.rng.random_range(0..hosts);
        let two = (one + self.rng.random_range(1..hosts)) % hosts;
        let longest = if self.rng.random_ratio(1, 6) {
            25_000
        } else {
            5_000
        };
        let lasts = self.random_time(longest);
        if let Ok((_, name, draw)) = KINDS.choose_weighted(&mut self.rng, |(weight, ..)| *weight) {
            self.note(format!("host{one} and host{two}: {name}, {lasts:?}"));
            if let Some(fault) = draw(self, one, two) {
                self.begin_fault(fault, lasts);
            }
        }
        let pause = self
            .rng
            .random_range(Duration::from_millis(1)..self.faults.pause);
        self.network.after(pause, Self::draw_fault);
    }

    fn random_time(&mut self, most_milliseconds: u64) -> Duration {
        Duration::from_millis(self.rng.random_range(1..most_milliseconds))
    }

    fn at_once(&mut self, act: impl FnOnce(&mut Self)) -> Option<Fault> {
        act(self);
        None
    }

    /// Blocks a random set of paths one after the other, and opens them in another order.
    fn block_many(&mut self) -> Option<Fault> {
        let (share, gap) = (self.rng.random_range(1..8), self.random_time(200));
        let chosen = pairs(self.hosts.len()).filter(|_| self.rng.random_ratio(share, 8));
        for (at, path) in (0..).zip(chosen.collect::<Vec<_>>()) {
            let lasts = self.random_time(10_000);
            let fault = Fault::Blocked(vec![path], Traffic::ALL);
            self.network
                .after(gap * at, move |world| world.begin_fault(fault, lasts));
        }
        None
    }

    pub(super) fn begin_fault(&mut self, fault: Fault, lasts: Duration) {
        if self.now() >= self.faults.until {
            return;
        }
        match &fault {
            Fault::Blocked(paths, traffic) => paths
                .iter()
                .for_each(|path| self.network.paths.block(*path, traffic)),
            Fault::Bad(path, quality) => self.network.paths.set_quality(*path, *quality),
            Fault::DiskFull(host) => self.hosts[*host].disk.full = true,
            Fault::DiskSlow(host, delay) => self.hosts[*host].disk.delay = *delay,
            Fault::KernelSlow(host, delay) => self.hosts[*host].kernel_delay = *delay,
            Fault::Stopped(host) => {
                let until = (self.now() + lasts).min(self.faults.until);
                self.hosts[*host].stopped_until = self.hosts[*host].stopped_until.max(until);
            }
            Fault::NoPower(host) if !self.hosts[*host].has_power => return,
            Fault::NoPower(host) => self.power_off(*host),
        }
        self.faults.count += 1;
        self.faults.under_way.insert(self.faults.count, fault);
        let number = self.faults.count;
        self.network
            .after(lasts, move |world| world.end_fault(number));
    }

    pub(super) fn end_fault(&mut self, number: u64) {
        match self.faults.under_way.remove(&number) {
            Some(Fault::Blocked(paths, traffic)) => {
                for (from, to) in paths {
                    self.network.paths.unblock((from, to), traffic);
                    self.network.retransmit(from, to);
                }
            }
            Some(Fault::Bad(path, _)) => self
                .network
                .paths
                .set_quality(path, self.network.paths.usual(path)),
            Some(Fault::DiskFull(host)) => self.hosts[host].disk.full = false,
            Some(Fault::DiskSlow(host, _)) => self.hosts[host].disk.delay = Duration::ZERO,
            Some(Fault::KernelSlow(host, _)) => self.hosts[host].kernel_delay = Duration::ZERO,
            Some(Fault::NoPower(host)) => self.power_on(host),
            Some(Fault::Stopped(_)) | None => {}
        }
    }

    /// Ends all faults. Another machine takes the place of a dead one.
    pub(super) fn end_all_faults(&mut self) {
        self.note("all faults end".to_owned());
        for number in self.faults.under_way.keys().copied().collect::<Vec<_>>() {
            self.end_fault(number);
        }
        self.hosts
            .iter_mut()
            .for_each(|host| host.dies_after = None);
        if let Some(host) = self.faults.dead {
            self.replace(host);
        }
    }

    /// Cuts a host's power: its connections go silent and all kernel state is lost.
    pub(super) fn power_off(&mut self, host: HostId) {
        self.hosts[host].has_power = false;
        self.stop(host, false);
        let name = self.hosts[host].name;
        self.hosts[host].kernel = Kernel::new(name);
        self.end_containers(host);
    }

    fn end_containers(&mut self, host: HostId) {
        for container in self
            .containers
            .iter_mut()
            .filter(|container| container.host == host)
        {
            (container.is_alive, container.address) = (false, None);
        }
        self.check_links(host);
    }

    pub(super) fn power_on(&mut self, host: HostId) {
        self.hosts[host].has_power = true;
        (0..self.hosts.len())
            .filter(|other| *other != host)
            .for_each(|other| self.network.retransmit(other, host));
        self.start(host);
    }

    /// Whether the cluster can afford to lose a peer. Until the ring is bootstrapped, every peer
    /// has a vote.
    fn can_lose(&self, host: HostId) -> bool {
        let has_ring = |host: &Host| {
            let state = host.router.as_ref().map(|router| router.node.state());
            state.is_some_and(|state| state.ipam.is_some_and(|ipam| ipam.cluster.is_some()))
        };
        self.faults.peers_go
            && self.sites.can_spare(host)
            && self.hosts.len() > 2
            && self.faults.dead.is_none()
            && self.hosts.iter().all(has_ring)
    }

    /// Fails a host permanently.
    fn die(&mut self, host: HostId) {
        if self.can_lose(host) {
            self.power_off(host);
            self.faults.dead = Some(host);
        }
    }

    /// Removes a dead peer and replaces its machine. Like an administrator, this waits until all
    /// other hosts are healthy: removing a peer during a partition would reclaim ranges that it had
    /// given to the other side.
    pub(super) fn replace(&mut self, host: HostId) {
        if self.wrong(Some(host)).is_some() {
            return self
                .network
                .after(Duration::from_secs(1), move |world| world.replace(host));
        }
        self.faults.dead = None;
        let name = self.hosts[host].name.to_string();
        self.reinstall(host);
        self.run_operation(Operation::RemovePeer {
            by: (host + 1) % self.hosts.len(),
            name,
        });
        self.power_on(host);
    }

    /// Restarts a router that has left the cluster with a new identity.
    pub(super) fn leave(&mut self, host: HostId) {
        self.note(format!("host{host} has left the cluster"));
        self.calls.retain(|_, (asked, operation)| {
            *asked != host || !matches!(operation, Operation::Reset(_))
        });
        let hears = |other: HostId| {
            other != host
                && self.hosts[other].router.is_some()
                && self.network.paths.passes(host, other, Traffic::Tcp)
        };
        // No peer gets its tombstone, so the administrator has to remove it.
        if !(0..self.hosts.len()).any(hears) {
            let name = self.hosts[host].name.to_string();
            self.repeat(Operation::RemovePeer {
                by: (host + 1) % self.hosts.len(),
                name,
            });
        }
        self.stop(host, true);
        self.reinstall(host);
        self.end_containers(host);
    }

    fn reinstall(&mut self, host: HostId) {
        self.rules.removed(self.hosts[host].name);
        self.faults.replaced += 1;
        let replaced = self.faults.replaced;
        // The others have forgotten the old peer, and with it the address.
        self.hosts[host].launch.peers = (0..self.hosts.len())
            .filter(|other| *other != host)
            .collect();
        self.hosts[host].reinstall(format!("host{host}.{replaced}"), key(host, replaced));
        self.invite(host);
    }
}

/// The secret key of a host's router, which differs for each replacement.
pub(super) fn key(host: HostId, replaced: u64) -> [u8; 32] {
    let mut key = [0x5a; 32];
    key[..8].copy_from_slice(&(host as u64 + 1).to_be_bytes());
    key[8..16].copy_from_slice(&replaced.to_be_bytes());
    key
}
