//! Measures whether traffic between two hosts scales across CPUs, on a machine that has few.
//!
//! Each data plane thread is limited to a fifth of a CPU, as if it had a slow core to itself. This
//! needs cgroup v1.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::clock::{heading, row};
use crate::samples::Pairs;
use crate::stage::Stage;
use crate::system::encrypted;
use crate::{say, traffic};

const CONTROLLER: &str = "/sys/fs/cgroup/cpu";
/// A fifth of the default CFS period, in µs.
const QUOTA: &str = "20000";
const STREAMS: u32 = 8;
const TIME: Duration = Duration::from_secs(2);

/// Compares routers with four threads and routers with one.
pub(crate) fn compare(rounds: usize) -> Result<()> {
    if let Err(error) = fs::create_dir(groups()) {
        say(&format!(
            "\nThreads are not measured, which needs root and cgroup v1: {CONTROLLER}: {error}"
        ));
        return Ok(());
    }
    let measured = measure(rounds);
    remove_groups();
    heading("8 streams, a fifth of a CPU each, Gbit/s");
    row("4 threads", "1 thread", &measured?);
    Ok(())
}

fn measure(rounds: usize) -> Result<Pairs> {
    // Other work on this machine must not take the threads' share away.
    fs::write(groups().join("cpu.shares"), "65536")?;
    let stages = [slow_routers(4)?, slow_routers(1)?];
    let mut pairs = Pairs::default();
    for _ in 0..rounds {
        pairs.take(|side| traffic::streams(&stages[side], STREAMS, TIME))?;
    }
    Ok(pairs)
}

fn slow_routers(threads: usize) -> Result<Stage> {
    let mut stage = Stage::new()?;
    for host in &mut stage.hosts {
        // The quota would not apply to `SCHED_RR`.
        host.set_under(&[
            "setpriv",
            "--bounding-set=-sys_nice",
            "--inh-caps=-sys_nice",
        ]);
    }
    encrypted(&mut stage, &["--threads", &threads.to_string()])?;
    for host in &stage.hosts {
        let mut limited = 0;
        for thread in fs::read_dir(format!("/proc/{}/task", host.running()?.pid()))? {
            let thread = thread?;
            if fs::read_to_string(thread.path().join("comm"))
                .is_ok_and(|name| name.trim() == "weft-data")
            {
                let group = groups().join(thread.file_name());
                fs::create_dir(&group)?;
                fs::write(group.join("cpu.cfs_quota_us"), QUOTA)?;
                fs::write(group.join("tasks"), thread.file_name().as_encoded_bytes())?;
                limited += 1;
            }
        }
        ensure!(
            limited == threads,
            "the router has {limited} threads for frames, and not {threads}"
        );
    }
    Ok(stage)
}

fn groups() -> PathBuf {
    Path::new(CONTROLLER).join(format!("weft-bench-{}", std::process::id()))
}

/// Removes the benchmark's cgroups, after moving any remaining threads to the root.
pub(crate) fn remove_groups() {
    for group in fs::read_dir(groups()).into_iter().flatten().flatten() {
        for thread in fs::read_to_string(group.path().join("tasks"))
            .unwrap_or_default()
            .lines()
        {
            let _ = fs::write(Path::new(CONTROLLER).join("tasks"), thread);
        }
        let _ = fs::remove_dir(group.path());
    }
    let _ = fs::remove_dir(groups());
}
