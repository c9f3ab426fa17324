//! An operator who draws the tasks of `docs/hosts.md`, and pastes the remedies that Weft prints.
//!
//! Five machines share a LAN with a visitor. Three or more of them form the cluster, which has one
//! reusable token and a VIP. Each task must keep three laws:
//!
//! 1. Beyond a failover's pause, it takes no traffic, VIP or token from hosts that it does not
//!    name.
//! 2. When every host says "healthy", all of that works.
//! 3. Remedies end in health within three steps.

mod fleet;
mod laws;
mod remedies;
mod tasks;

use anyhow::{Context as _, Result};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use weft_tests::{Fabric, scenario};

use fleet::Fleet;
use laws::Watch;
use tasks::Task;

/// Performs `count` tasks. Returns a summary.
pub(crate) fn run(fabric: &Fabric, seed: u64, count: u64) -> Result<String> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut fleet = Fleet::start(fabric)?;
    let mut done = Vec::new();
    for _ in 0..count {
        let task = Task::draw(&fleet, &mut random)?;
        let steps = perform(&mut fleet, task).with_context(|| {
            format!("seed {seed}: {task:?} after {done:?}\n{}", fleet.history())
        })?;
        done.push((task, steps));
    }
    Ok(format!(
        "operator, seed {seed}, with the number of remedies: {done:?}"
    ))
}

/// Performs one task under the laws. Returns the number of remedies that it has needed.
fn perform(fleet: &mut Fleet, task: Task) -> Result<usize> {
    let watch = Watch::start(fleet, task.host())?;
    let refusal = task.perform(fleet)?;
    let steps = remedies::heal(fleet, task.host(), refusal).context("law 3")?;
    fleet.attach_apps()?;
    laws::check_all_works(fleet).context("law 2")?;
    watch.finish().context("law 1")?;
    fleet.wipe_strangers()?;
    Ok(steps)
}

#[test]
fn a_promoted_member_returns_after_it_has_lost_its_identity() -> Result<()> {
    scenario(|fabric| {
        let mut fleet = Fleet::start(fabric)?;
        perform(&mut fleet, Task::Promote(1))?;
        perform(&mut fleet, Task::LoseFile(1, "/var/lib/weft/identity")).map(drop)
    })
}

#[test]
fn every_law_detects_its_sabotage() -> Result<()> {
    fn breaks<T>(result: Result<T>, words: &str) -> Result<()> {
        let error = format!(
            "{:#}",
            result
                .err()
                .with_context(|| format!("no law says {words:?}"))?
        );
        anyhow::ensure!(error.contains(words), "{error}");
        Ok(())
    }
    scenario(|fabric| {
        let mut fleet = Fleet::start(fabric)?;
        let watch = Watch::start(&mut fleet, None)?;
        fabric.block_udp(&[6783])?;
        weft_tests::deadline::pause(laws::PAUSE);
        breaks(watch.finish(), "paused")?;
        fabric.heal()?;

        fleet.weft(0, &format!("token revoke {}", fleet.token_id))?;
        breaks(laws::check_all_works(&fleet), "token")?;

        // No remedy frees a VIP that another machine has.
        fleet
            .visitor
            .netns()
            .ip(&format!("address add {}/32 dev eth0", fleet::VIP))?;
        weft_tests::problems::wait_problem(
            fleet.servers[0].machine.host(),
            weft_api::Code::VipInUse,
        )?;
        breaks(
            remedies::heal_within(&fleet, None, None, laws::PAUSE / 5),
            "no remedy",
        )
    })
}
