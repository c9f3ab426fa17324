//! Provokes duplicate addresses, and checks how they are settled.
//!
//! A host is partitioned and removed while its containers run, and the others fill the range. The
//! seed chooses the hosts, whether the victim also loses its state, and whether its clock is wrong.

use std::net::IpAddr;
use std::time::Duration;

use rand::RngExt as _;
use weft_api::{Request, Status};

use super::World;
use super::events::HostId;
use super::fleet::machines;
use super::paths::{Traffic, pairs};
use super::workload::Operation;
use crate::Founding;

const RANGE: &str = "10.32.0.0/28";
/// Each host's bridge takes one of these.
const USABLE: usize = 14;
const STEP: Duration = Duration::from_millis(100);
/// The timeout for any step that has no limit of its own.
const TIMEOUT: Duration = Duration::from_secs(120);
/// How soon after contact a duplicate must be settled.
const SETTLED_WITHIN: Duration = Duration::from_secs(5);

/// Runs the scenario of one seed.
///
/// # Errors
/// When a duplicate is settled late or for the younger lease, is not reported, or outlasts its
/// winner.
pub fn removed_while_running(seed: u64) -> Result<(), String> {
    let mut world = machines(3 + usize::from(seed.is_multiple_of(2)), RANGE);
    world.rng = rand::SeedableRng::seed_from_u64(seed);
    let count = world.hosts.len();
    let victim = world.rng.random_range(0..count);
    let (remover, witness) = ((victim + 1) % count, (victim + 2) % count);
    let (loses_state, is_ahead) = (world.rng.random(), world.rng.random_ratio(1, 3));
    world.hosts[victim].clock_error = if is_ahead {
        Duration::from_hours(1)
    } else {
        Duration::ZERO
    };
    for host in 0..count {
        world.hosts[host].launch.founding = Founding::draw(seed);
        world.hosts[host].launch.peers = (0..count).filter(|other| *other != host).collect();
        world.power_on(host);
    }
    world.create(&[witness, victim, victim])?;
    world.run_for(SETTLED_WITHIN)?;

    let apart: Vec<_> = pairs(count)
        .filter(|(from, to)| [*from, *to].contains(&victim))
        .collect();
    apart
        .iter()
        .for_each(|path| world.network.paths.block(*path, Traffic::ALL));
    world.run_for(Duration::from_secs(30))?;
    world.rules.excused = vec![victim];
    let name = world.hosts[victim].name.to_string();
    world.run_operation(Operation::SendRequest(
        remover,
        Request::PeerRemove {
            name,
            force: true,
            may_return: false,
        },
    ));
    world.create(&vec![remover; USABLE - count - 3])?;
    if !world.duplicates().is_empty() {
        return Err(
            "an address of the removed host was reused although others were free".to_owned(),
        );
    }
    // One of these takes the address of the victim's bridge, and gives it back.
    let first = world.containers.len();
    world.create(&[remover; 3])?;
    let twins = world.duplicates().concat();
    let container = (first..first + 3)
        .find(|one| !twins.contains(one))
        .ok_or("three duplicates")?;
    world.run_operation(Operation::Finish {
        container,
        namespace_first: false,
    });
    world.run_for(STEP)?;
    if loses_state {
        world.stop(victim, true);
        world.hosts[victim].lose_state();
    }
    // The containers are numbered by age. A clock that is ahead makes the victim's look younger.
    let rivals = world.duplicates().into_iter().map(|[older, younger]| {
        if is_ahead {
            [younger, older]
        } else {
            [older, younger]
        }
    });
    let rivals: Vec<[usize; 2]> = rivals.collect();
    if rivals.len() != 2 {
        return Err(format!(
            "a full range should have two duplicates, not {rivals:?}"
        ));
    }

    for (from, to) in apart {
        world.network.paths.unblock((from, to), Traffic::ALL);
        world.network.retransmit(from, to);
    }
    world.wait_for("contact", TIMEOUT, |world| {
        world
            .status(victim)
            .is_some_and(|status| status.peers.iter().any(|peer| peer.reachable))
    })?;
    let is_reported = |world: &mut World, current: usize| {
        let count = |status: Status| {
            status
                .ipam
                .duplicates
                .iter()
                .filter(|one| !one.ended)
                .count()
        };
        [victim, remover]
            .into_iter()
            .all(|host| world.status(host).map(count) == Some(current))
    };
    world.wait_for(
        "the duplicates are settled and reported",
        SETTLED_WITHIN,
        |world| {
            let is_settled = |[winner, loser]: &[usize; 2]| {
                world.is_connected(*winner) && !world.is_connected(*loser)
            };
            rivals.iter().all(is_settled) && is_reported(world, rivals.len())
        },
    )?;
    rivals
        .iter()
        .try_for_each(|[winner, _]| world.expect_answer(*winner))?;

    // The winner's containers outlive its router, so the losers must stay disconnected.
    let keeper = world.containers[rivals[0][0]].host;
    world.hosts[keeper].stopped_until = world.now() + Duration::from_secs(40);
    world.run_for(Duration::from_secs(40))?;
    if !world.duplicates().is_empty() {
        return Err("a loser was reconnected while the winner's router was silent".to_owned());
    }

    for [winner, _] in &rivals {
        world.run_operation(Operation::Finish {
            container: *winner,
            namespace_first: false,
        });
    }
    world.wait_for("the losers are reconnected", TIMEOUT, |world| {
        rivals.iter().all(|[_, loser]| world.is_connected(*loser)) && is_reported(world, 0)
    })?;
    world.recover(TIMEOUT).map(drop)
}

/// A host takes over the address of a container that has ended on a peer. It then restarts, and
/// boots, cut off from that peer and with a directory file that still lists the peer's lease.
///
/// # Errors
/// When the host sees a duplicate, or cannot use all its addresses.
pub fn restarted_with_stale_records() -> Result<(), String> {
    const FORMER: HostId = 0;
    const RESTARTED: HostId = 1;
    let count = 3;
    let mut world = machines(count, RANGE);
    for host in 0..count {
        world.hosts[host].launch.peers = (0..count).filter(|other| *other != host).collect();
        world.power_on(host);
    }
    world.create(&[FORMER])?;
    world.run_for(SETTLED_WITHIN)?;
    let stale = world.hosts[RESTARTED]
        .router
        .as_ref()
        .ok_or("the router has ended")?
        .node
        .directory();
    world.run_operation(Operation::Finish {
        container: 0,
        namespace_first: false,
    });
    world.create(&vec![RESTARTED; USABLE - count])?;
    for path in pairs(count).filter(|(from, to)| [*from, *to].contains(&FORMER)) {
        world.network.paths.block(path, Traffic::ALL);
    }

    world.stop(RESTARTED, true);
    world.hosts[RESTARTED].disk.directory.clone_from(&stale);
    world.start(RESTARTED);
    world.run_for(SETTLED_WITHIN)?;
    let duplicates = world
        .status(RESTARTED)
        .ok_or("the router has ended")?
        .ipam
        .duplicates;
    if !duplicates.is_empty() {
        return Err(format!(
            "a lease that has ended is taken for a duplicate: {duplicates:?}"
        ));
    }

    world.power_off(RESTARTED);
    world.hosts[RESTARTED].disk.directory = stale;
    for path in pairs(count) {
        world.network.paths.block(path, Traffic::ALL);
    }
    world.power_on(RESTARTED);
    world.create(&vec![RESTARTED; USABLE - count])
}

/// An admin and one member are no majority against each other. The admin is rolled back to before
/// it granted addresses.
///
/// # Errors
/// When the two do not agree on the owners again.
pub fn rolled_back_beside_one_member() -> Result<(), String> {
    const ADMIN: HostId = 0;
    const MEMBER: HostId = 1;
    let mut world = machines(2, RANGE);
    world.power_on(ADMIN);
    world.create(&[ADMIN])?;
    let backup = world.hosts[ADMIN]
        .disk
        .state()
        .ok_or("nothing was saved")?
        .to_vec();
    let launch = &mut world.hosts[MEMBER].launch;
    launch.peers = vec![ADMIN];
    launch.features.has_members = true;
    launch.features.is_member = true;
    world.power_on(MEMBER);
    world.invite(MEMBER);
    world.create(&[MEMBER])?;
    world.recover(TIMEOUT)?;

    world.rules.excused = vec![ADMIN];
    world.stop(ADMIN, true);
    world.hosts[ADMIN].lose_state();
    world.hosts[ADMIN].disk.overwrite(backup);
    world.recover(TIMEOUT)?;
    world.check_members()
}

impl World {
    /// Starts one container on each of these hosts, one after the other.
    pub(super) fn create(&mut self, hosts: &[HostId]) -> Result<(), String> {
        hosts.iter().try_for_each(|host| {
            self.run_operation(Operation::Create(*host));
            self.wait_for("an address", TIMEOUT, |world| {
                world.containers.last().is_some_and(super::Container::talks)
            })
        })
    }

    fn wait_for(
        &mut self,
        what: &str,
        limit: Duration,
        done: impl Fn(&mut Self) -> bool,
    ) -> Result<(), String> {
        let end = self.now() + limit;
        while !done(self) {
            if self.now() >= end {
                return Err(format!("{what}: not within {limit:?}"));
            }
            self.run_for(STEP)?;
        }
        Ok(())
    }

    fn status(&mut self, host: HostId) -> Option<Status> {
        let host = self.host(host);
        Some(host.router.as_ref()?.node.status(host.time()))
    }

    fn connected(&self) -> impl Iterator<Item = (usize, IpAddr)> {
        self.hosts.iter().flat_map(|host| host.kernel.connected())
    }

    fn is_connected(&self, container: usize) -> bool {
        self.connected()
            .any(|(connected, _)| connected == container)
    }

    /// The pairs of connected containers that have the same address, the older first.
    fn duplicates(&self) -> Vec<[usize; 2]> {
        let twins = |(older, address)| {
            let younger = self
                .connected()
                .filter(move |(other, theirs)| older < *other && address == *theirs);
            younger.map(move |(younger, _)| [older, younger])
        };
        self.connected().flat_map(twins).collect()
    }

    /// Checks that the first container, whose address is no duplicate, gets an answer from `to` and
    /// from no other.
    fn expect_answer(&mut self, to: usize) -> Result<(), String> {
        self.wait_for("an answer from the winner", SETTLED_WITHIN, |world| {
            let began = world.now();
            world.say(0, Some(to), 60);
            let result = world.run_for(STEP);
            world.check(result);
            world.traffic.unanswered(began..world.now()).is_empty()
        })
    }
}
