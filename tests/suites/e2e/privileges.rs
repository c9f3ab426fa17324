//! The router runs with the capabilities that it needs, and no others, and leaves no core dump.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use weft_tests::host::{attach_each, mesh};
use weft_tests::scenario;
use weft_tests::traffic::wait_reaches;

/// The numbers of the capabilities, from `linux/capability.h`.
const DAC_OVERRIDE: u64 = 1 << 1;
const NETWORK: u64 = 1 << 10 | 1 << 12 | 1 << 13;
const SYS_NICE: u64 = 1 << 23;
const NAMESPACES: u64 = 1 << 19 | 1 << 21;

/// Returns the distinct values of a hexadecimal field in the status files of a process's threads.
fn of_all_threads(pid: u32, field: &str) -> Result<BTreeSet<u64>> {
    let mut values = BTreeSet::new();
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let status = std::fs::read_to_string(thread?.path().join("status")).unwrap_or_default();
        // The thread that enters a container may still be ending.
        let is_lasting = !status.contains("weft-inside");
        for value in status
            .lines()
            .filter_map(|line| line.strip_prefix(field))
            .filter(|_| is_lasting)
        {
            values.insert(u64::from_str_radix(value.trim(), 16)?);
        }
    }
    Ok(values)
}

#[test]
fn a_router_that_root_starts_drops_its_other_capabilities() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        mesh(&mut hosts, &[])?;
        let containers = attach_each(fabric, &hosts)?;
        wait_reaches(
            containers[0].netns(),
            containers[1].address(),
            Duration::from_secs(20),
        )?;
        let pid = hosts[0].process()?.pid();
        for (field, expected) in [
            ("CapEff:", NETWORK | SYS_NICE),
            ("CapBnd:", NETWORK | SYS_NICE),
            ("CapPrm:", NETWORK | SYS_NICE | NAMESPACES),
            ("NoNewPrivs:", 1),
        ] {
            // In a user namespace, the root directory belongs to another user.
            let found: Vec<u64> = of_all_threads(pid, field)?
                .iter()
                .map(|set| set & !DAC_OVERRIDE)
                .collect();
            ensure!(found == [expected], "{field} {found:x?}");
        }
        Ok(())
    })
}

#[test]
fn a_router_that_aborts_leaves_no_core_dump() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let directory = fabric.home().join("crashes");
        std::fs::create_dir(&directory)?;
        let with_dumps = r#"cd "$0" && ulimit -S -c "$(ulimit -H -c)" && exec "$@""#;
        host.set_under(&["sh", "-c", with_dumps, &directory.to_string_lossy()]);
        host.set_secret("kept off the disk");
        host.launch(&[])?;
        host.wait_ready()?;

        // This machine may send dumps to a handler, which the test cannot see.
        let router = host.process()?;
        let filter = std::fs::read_to_string(format!("/proc/{}/coredump_filter", router.pid()))?;
        ensure!(u64::from_str_radix(filter.trim(), 16)? == 0, "{filter}");

        router.signal(Signal::SIGABRT)?;
        router.wait(Duration::from_secs(60))?;
        ensure!(std::fs::read_dir(&directory)?.count() == 0, "it has dumped");
        Ok(())
    })
}
