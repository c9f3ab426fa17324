//! Scripted scenarios for bugs that random seeds have found. A seed would not do: it draws another
//! world as soon as the generator changes.

use std::time::Duration;

use super::World;
use super::events::HostId;
use super::figures::{healthy, healthy_in};
use super::line::Line;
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

/// The last of some idle sites has a line of `kbits` kbit/s with a `queue`, and an `outage`.
///
/// # Errors
/// When, 30 s later, the site loses requests or the routers take a quarter of its line.
pub fn thin_line_returns(
    sites: usize,
    kbits: u16,
    queue: Duration,
    outage: Duration,
) -> Result<(), String> {
    let mut world = healthy_in(Sites::routed(&vec![(1, 1); sites]), sites, true, None);
    let thin = sites - 1;
    let near = world.start_container(thin)?;
    let far = world.start_container(0)?;
    world.recover(RECOVERY)?;
    world.run_for(Duration::from_secs(15))?;
    world.network.line = Some(Line::new(thin, u32::from(kbits) * 1000, queue));
    (0..thin).for_each(|other| world.block((other, thin), Traffic::ALL));
    world.run_for(outage)?;
    (0..thin).for_each(|other| world.unblock((other, thin), Traffic::ALL));
    world.run_for(Duration::from_secs(30))?;

    let load = world.load_of_line(10)?;
    let lost = world.lost_requests(near, far, Duration::from_secs(5))?;
    if lost > 0 || load > usize::from(kbits) / 4 {
        return Err(format!(
            "the routers send {load} kbit/s, and {lost} requests were lost; {}",
            world.describe(near, far)
        ));
    }
    world.unreached().map_or(Ok(()), Err)
}

/// A gateway has left its lossy link, which is therefore idle.
///
/// # Errors
/// When traffic returns to that link, or measuring it is costly.
pub fn lossy_link_stays_unused() -> Result<(), String> {
    let mut world = healthy_in(Sites::routed(&[(2, 2), (1, 1)]), 3, true, None);
    let near = world.start_container(1)?;
    let far = world.start_container(2)?;
    world.recover(RECOVERY)?;
    world.network.paths.set_loss((1, 2), 150);
    world.network.paths.set_loss((2, 1), 150);
    world.lost_requests(near, far, Duration::from_secs(10))?;
    for round in 0..15 {
        if world.lost_requests(near, far, Duration::from_secs(20))? > 0 {
            return Err(format!("round {round}: {}", world.describe(near, far)));
        }
    }
    world.network.line = Some(Line::new(2, u32::MAX, Duration::MAX));
    match world.load_of_line(60)? {
        0..=2 => Ok(()),
        load => Err(format!("the routers send {load} kbit/s")),
    }
}

impl World {
    /// Lets time pass, and returns the mean load of the line's two directions in kbit/s.
    fn load_of_line(&mut self, seconds: u8) -> Result<usize, String> {
        let offered = |world: &Self| world.network.line.as_ref().map_or(0, |line| line.offered);
        let before = offered(self);
        self.run_for(Duration::from_secs(seconds.into()))?;
        Ok((offered(self) - before) * 8 / 2 / 1000 / usize::from(seconds))
    }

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
