//! A host restarts from older state, as from a VM snapshot. Its peers remember later incarnations
//! of its router.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::host::{attach_each, cluster};
use weft_tests::traffic::wait_reaches;
use weft_tests::{Fabric, scenario};

/// Half the time after which a peer starts its own handshake, which would mask the fault.
const LIMIT: Duration = Duration::from_secs(15);

/// The first `count` of three hosts are copied, restarted, and then started from their copies.
fn restore(fabric: &Fabric, count: usize, restarts: usize) -> Result<()> {
    let mut hosts = fabric.hosts(3)?;
    cluster(&mut hosts, &[])?;
    let containers = attach_each(fabric, &hosts)?;
    let witness = hosts[2].address().to_string();
    for round in 0..=restarts {
        for host in &mut hosts[..count] {
            host.kill()?;
            let (state, copy) = (host.state_dir(), host.state_dir().with_extension("copy"));
            if round == 0 {
                ensure!(
                    Command::new("cp")
                        .arg("-a")
                        .args([state, copy])
                        .status()?
                        .success()
                );
            } else if round == restarts {
                std::fs::remove_dir_all(&state)?;
                std::fs::rename(copy, state)?;
            }
            host.launch(&[&witness])?;
            host.wait_ready()?;
        }
        for (from, to) in [(0, 1), (0, 2), (1, 2)] {
            wait_reaches(containers[from].netns(), containers[to].address(), LIMIT)?;
        }
    }
    let mut late = fabric.container("late")?;
    hosts[0].attach(&mut late)?;
    wait_reaches(containers[2].netns(), late.address(), LIMIT).map(drop)
}

#[test]
fn encrypted_frames_pass_soon_after_a_start_from_an_old_copy() -> Result<()> {
    scenario(|fabric| restore(fabric, 1, 3))
}

#[test]
fn encrypted_frames_pass_when_the_copy_repeats_the_last_incarnation() -> Result<()> {
    scenario(|fabric| restore(fabric, 1, 1))
}

#[test]
fn encrypted_frames_pass_when_two_hosts_are_restored_together() -> Result<()> {
    scenario(|fabric| restore(fabric, 2, 2))
}
