//! A fuzzer that plays a tenant with rights in one namespace, against two real routers.
//!
//! ```text
//!   the tenant's pods ─┬─ host1 ═══ encrypted ═══ host2 ─┬─ the tenant's pods
//!         a bystander ─┘                                 └─ a bystander
//! ```
//!
//! A round sends a few requests (`requests.rs`) to a new cluster (`cluster.rs`), all derived from
//! one seed. It fails if a router exits, uses too much memory or stops responding (`watch.rs`), or
//! if the bystanders lose connectivity.
//!
//! `WEFT_SEED` is the first seed. Without `WEFT_SECONDS`, only that round is played.

mod cluster;
mod requests;
mod watch;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::{Fabric, deadline, ensure_in_time, scenario};

use cluster::Cluster;
use requests::Tenant;
use watch::Worst;

/// The limits for a router.
const MEMORY: u64 = 128_000_000;
const SILENCE: Duration = Duration::from_secs(1);
/// How many requests a round has, in a short run and in a long one.
const FEW: usize = 12;
const MANY: usize = 60;

fn round(fabric: &Fabric, seed: u64, is_long: bool, worst: &mut Worst) -> Result<()> {
    let (mut cluster, mut tenant) = (Cluster::new(fabric)?, Tenant::new(seed));
    let mut excesses = Vec::new();
    for number in 0..if is_long { MANY } else { FEW } {
        let request = tenant.request(number);
        let what = format!("request {number}, {request}");
        let seen = cluster.serve(request).context(what.clone())?;
        *worst = worst.max(seen);
        // Beside other tests, a router also waits for kernel locks that they hold.
        let silence = if is_long { seen.silent } else { seen.busy };
        ensure!(seen.memory <= MEMORY, "{what}: {seen}");
        if silence > SILENCE {
            excesses.push(format!("{what}: {seen}"));
        }
    }
    ensure_in_time!(excesses.is_empty(), "{}", excesses.join("\n"));
    Ok(())
}

#[test]
fn no_request_of_a_tenant_crashes_bloats_or_stalls_a_router() -> Result<()> {
    let number = |name: &str| {
        std::env::var(name)
            .ok()
            .and_then(|value| value.parse::<u64>().ok())
    };
    let duration = number("WEFT_SECONDS").map(Duration::from_secs);
    let (begin, mut worst, mut failed) = (deadline::now(), Worst::default(), Vec::new());
    for seed in number("WEFT_SEED").unwrap_or(1).. {
        if let Err(error) = scenario(|fabric| round(fabric, seed, duration.is_some(), &mut worst)) {
            println!("seed {seed} FAILED: {error:#}");
            failed.push(seed);
        }
        println!(
            "seed {seed}, {:.0?}; worst so far: {worst}",
            begin.elapsed()
        );
        if begin.elapsed() >= duration.unwrap_or_default() {
            break;
        }
    }
    ensure!(
        failed.is_empty(),
        "seeds {failed:?} failed; `make fuzz-tenant SECONDS=0 SEED=N` plays one again"
    );
    Ok(())
}
