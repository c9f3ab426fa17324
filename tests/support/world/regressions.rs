//! Scripted scenarios for bugs that random seeds have found. A seed would not do: it draws another
//! world as soon as the generator changes.

use std::time::Duration;

use super::World;
use super::events::HostId;
use super::figures::{healthy, healthy_in};
use super::paths::Traffic;
use super::recovery::ANSWER_TIMEOUT;
use super::scenario::{AVOIDANCE, RECOVERY};
use super::sites::Sites;

/// Two hosts have no direct path. One relay works at a time, and each gets its turn twice, so the
/// search must return to relays that have failed before.
///
/// # Errors
/// When the containers of the two hosts stay apart.
pub fn relays_fail_in_turn() -> Result<(), String> {
    const RELAYS: [HostId; 4] = [2, 3, 4, 5];
    let mut world = healthy(6, true, None);
    world.start_container(0)?;
    world.start_container(1)?;
    world.recover(RECOVERY)?;
    world.block((0, 1), Traffic::UDP);
    RELAYS
        .into_iter()
        .for_each(|relay| world.block((relay, 1), Traffic::UDP));
    for relay in [RELAYS, RELAYS].concat() {
        world.unblock((relay, 1), Traffic::UDP);
        world
            .recover(RECOVERY)
            .map_err(|error| format!("through host{relay}: {error}"))?;
        world.block((relay, 1), Traffic::UDP);
        world.run_for(Duration::from_secs(10))?;
    }
    Ok(())
}

/// Two sites are apart until the probes through relays have backed off. Hosts without containers
/// must find each other again too.
///
/// # Errors
/// When a router goes on reporting a peer as unreachable.
pub fn sites_apart_for_minutes() -> Result<(), String> {
    let mut world = healthy_in(Sites::routed(&[(2, 1), (2, 1)]), 4, true, None);
    world.recover_until(RECOVERY, World::unreached)?;
    world.block((0, 2), Traffic::ALL);
    world.run_for(Duration::from_secs(180))?;
    if world.unreached().is_none() {
        return Err("the sites were never apart".to_owned());
    }
    world.unblock((0, 2), Traffic::ALL);
    world.recover_until(RECOVERY, World::unreached)?;
    world.check_datapaths()
}

/// A gateway's own link is lossy. The link of its neighbour comes up only after it has searched for
/// a detour.
///
/// # Errors
/// When the gateway stays on its own link.
pub fn detour_appears_late() -> Result<(), String> {
    let mut world = healthy_in(Sites::routed(&[(2, 2), (1, 1)]), 3, true, None);
    let (near, far) = (world.start_container(1)?, world.start_container(2)?);
    world.recover(RECOVERY)?;
    world.block((0, 2), Traffic::ALL);
    world.network.paths.set_loss((1, 2), 250);
    world.network.paths.set_loss((2, 1), 250);
    if world.lost_requests(near, far, Duration::from_secs(60))? == 0 {
        return Err("the link is not lossy".to_owned());
    }
    world.unblock((0, 2), Traffic::ALL);
    world.lost_requests(near, far, RECOVERY + AVOIDANCE)?;
    match world.lost_requests(near, far, Duration::from_secs(20))? {
        0 => Ok(()),
        lost => Err(format!(
            "{lost} requests were lost; {}",
            world.describe(near, far)
        )),
    }
}

impl World {
    fn block(&mut self, (one, two): (HostId, HostId), traffic: &[Traffic]) {
        self.network.paths.block((one, two), traffic);
        self.network.paths.block((two, one), traffic);
    }

    fn unblock(&mut self, (one, two): (HostId, HostId), traffic: &[Traffic]) {
        self.network.paths.unblock((one, two), traffic);
        self.network.paths.unblock((two, one), traffic);
    }

    /// Sends ten requests a second from one container to another, and counts those without an
    /// answer.
    fn lost_requests(&mut self, from: usize, to: usize, time: Duration) -> Result<usize, String> {
        let period = self.now()..self.now() + time;
        while self.now() < period.end {
            self.say(from, Some(to), 60);
            self.run_for(Duration::from_millis(100))?;
        }
        self.run_for(ANSWER_TIMEOUT)?;
        Ok(self.traffic.unanswered(period).len())
    }
}
