//! A host of a cluster with policies restarts, and then boots, while no peer answers.

use std::time::Duration;

use weft_gossip::EntryBatch;
use weft_router::store::State;

use super::availability::BOUND;
use super::events::HostId;
use super::fleet::machines;
use super::paths::{Traffic, pairs};
use super::recovery::ANSWER_TIMEOUT;
use super::{Host, World};

const HOSTS: usize = 3;
const ALONE: HostId = 1;
/// Longer than the pause before a router starts again, and the bound after it.
const RESTART: Duration = Duration::from_secs(6).saturating_add(BOUND);

/// A defect of the host that is alone. Each must violate one rule of availability.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sabotage {
    /// Its kernel ignores all permits after the restart.
    ClosedAfterRestart,
    /// Its kernel ignores all permits after the boot.
    ClosedAfterBoot,
    /// Its router boots without the policies that it had saved.
    ForgetsPolicies,
}

/// Runs the scenario.
///
/// # Errors
/// When a container of the host is closed, is not attached, or gets no answer from its neighbour.
pub fn booted_alone(sabotage: Option<Sabotage>) -> Result<(), String> {
    let mut world = machines(HOSTS, "10.32.0.0/16");
    for host in 0..HOSTS {
        world.hosts[host].launch.peers = (0..HOSTS).filter(|other| *other != host).collect();
        world.power_on(host);
    }
    world.create(&[0, ALONE, ALONE, ALONE])?;
    world.apply_policy(0, &[0, 3].into());
    world.run_for(RESTART)?;
    if !world.hosts[ALONE].kernel.enforcement.has_tables() {
        return Err("the policy has not arrived".to_owned());
    }
    for path in pairs(HOSTS).filter(|(from, to)| [*from, *to].contains(&ALONE)) {
        world.network.paths.block(path, Traffic::ALL);
    }

    world.stop(ALONE, true);
    world.hosts[ALONE].kernel.ignores_permits = sabotage == Some(Sabotage::ClosedAfterRestart);
    world.run_for(RESTART)?;
    world.expect_neighbours_talk(1, 2)?;

    // This attach waits while the kernel still has the rules of the previous run.
    world.stop(ALONE, true);
    world.start(ALONE);
    world.create(&[ALONE])?;
    world.expect_neighbours_talk(1, 4)?;

    world.power_off(ALONE);
    world.hosts[ALONE].kernel.ignores_permits = sabotage == Some(Sabotage::ClosedAfterBoot);
    if sabotage == Some(Sabotage::ForgetsPolicies) {
        forget_policies(&mut world.hosts[ALONE])?;
    }
    world.power_on(ALONE);
    world.create(&[ALONE, ALONE])?;
    world.expect_neighbours_talk(5, 6)
}

fn forget_policies(host: &mut Host) -> Result<(), String> {
    let state =
        State::decode(host.disk.state().unwrap_or_default()).map_err(|error| error.to_string())?;
    host.disk.overwrite(
        State {
            cluster_entries: EntryBatch::lost(),
            ..state
        }
        .encode(),
    );
    Ok(())
}

impl World {
    fn expect_neighbours_talk(&mut self, from: usize, to: usize) -> Result<(), String> {
        let began = self.now();
        self.say(from, Some(to), 60);
        self.run_for(ANSWER_TIMEOUT)?;
        let is_answered = self.traffic.unanswered(began..self.now()).is_empty();
        if is_answered {
            Ok(())
        } else {
            Err(format!("c{from} gets no answer from c{to}"))
        }
    }
}
