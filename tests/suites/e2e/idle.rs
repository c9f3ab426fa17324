//! CPU and memory use of an idle router. The limits are for the release binary; a debug build has
//! its own.

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::{deadline, ensure_in_time, host, scenario};

#[test]
fn an_idle_router_in_a_mesh_of_three_uses_under_half_a_percent_of_a_core_and_24_mb() -> Result<()> {
    const WATCHED: Duration = Duration::from_secs(8);
    let debug = host::binary()?
        .components()
        .any(|part| part.as_os_str() == "debug");
    let (largest_share, largest_resident) = if debug {
        (0.03, 12_000_000)
    } else {
        (0.005, 24_000_000)
    };
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        host::cluster(&mut hosts, &[])?;
        let mut c1 = fabric.container("c1")?;
        hosts[0].attach(&mut c1)?;
        // Joining uses CPU. Ten seconds later, all routers are idle.
        deadline::pause(Duration::from_secs(11));
        let before = hosts
            .iter()
            .map(|host| host.running()?.cpu_time())
            .collect::<Result<Vec<_>>>()?;
        let begin = deadline::now();
        deadline::pause(WATCHED);
        for (host, before) in hosts.iter().zip(before) {
            let used = host.running()?.cpu_time()?.saturating_sub(before);
            let share = used.as_secs_f64() / begin.elapsed().as_secs_f64();
            // Most of a debug build's memory is its unoptimised code, as far as the kernel maps it.
            let resident = if debug {
                host.running()?.anonymous_bytes()?
            } else {
                host.running()?.resident_bytes()?
            };
            ensure_in_time!(
                share < largest_share,
                "{}: {:.2} % of a core",
                host.name(),
                share * 100.0
            );
            ensure!(
                resident < largest_resident,
                "{}: {resident} bytes resident",
                host.name()
            );
        }
        Ok(())
    })
}
