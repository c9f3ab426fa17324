//! Real routers under random faults, in the manner of Jepsen.
//!
//! Clients keep a small range nearly full of containers, pods and bridge addresses, and record what
//! they were promised. Meanwhile a schedule of faults runs. When it has ended, an operator follows
//! the routers' remedies. The cluster must then be healthy, and have kept every promise.
//!
//! ```text
//!  schedule.rs ──► faults.rs ──► cluster.rs ◄── clients.rs ──► ledger.rs
//!                  starts.rs          └──────► checks.rs ◄─────────┘
//!                  witnesses.rs              operator.rs, causes.rs
//! ```
//!
//! The seed determines the cluster, the schedule and each client's random numbers, but not how the
//! threads interleave.

mod causes;
mod checks;
mod clients;
mod cluster;
mod faults;
mod ledger;
mod operator;
mod schedule;
mod starts;
mod witnesses;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::{Fabric, Founding};
pub use checks::Check;
pub use clients::Interface;
pub use cluster::{Cluster, Setup};
use schedule::Schedule;

/// The number of clients that start and end containers.
const CLIENTS: u64 = 3;

/// Runs the faults of one seed for `length`, and then all checks. Returns a summary.
///
/// # Errors
/// When a check fails. The message has the seed, the schedule and the history of the run.
pub fn run(fabric: &Fabric, seed: u64, length: Duration) -> Result<String> {
    let setup = Setup {
        has_sites: seed & 1 != 0,
        is_encrypted: seed & 2 != 0,
        founding: Founding::draw(seed),
    };
    let schedule = Schedule::draw(seed, setup, length);
    let plan = format!("seed {seed} for {length:?}, {setup:?}");
    let cluster = Cluster::start(fabric, setup).with_context(|| plan.clone())?;
    let result = cluster
        .guard()
        .and_then(|()| disturb(&cluster, &schedule, seed))
        .and_then(|()| cluster.verify(schedule.faults()));
    let ledger = cluster.ledger();
    result.with_context(|| {
        format!(
            "the history:\n{}\nthe schedule:\n{schedule}\n{plan}",
            ledger.history()
        )
    })?;
    let mut lines = vec![format!(
        "{plan}: {}, {}",
        schedule.summary(),
        ledger.summary()
    )];
    lines.extend(causes::trace(&ledger, setup)?);
    Ok(lines.join("\n  "))
}

/// Runs the clients for as long as the schedule takes.
fn disturb(cluster: &Cluster<'_>, schedule: &Schedule, seed: u64) -> Result<()> {
    let is_over = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let client = |number: u64| {
            let mut rng = StdRng::seed_from_u64(seed.rotate_left(8) ^ number);
            while !is_over.load(Ordering::Relaxed) {
                if number == CLIENTS {
                    cluster.administer(&mut rng)
                } else {
                    cluster.work(&mut rng)?
                }
            }
            Ok(())
        };
        let threads: Vec<_> = (0..=CLIENTS)
            .map(|number| scope.spawn(move || client(number)))
            .collect();
        let mut result = cluster.run_schedule(schedule);
        is_over.store(true, Ordering::Relaxed);
        for thread in threads {
            result = result.and(
                thread
                    .join()
                    .unwrap_or_else(|_| Err(anyhow!("a client has panicked"))),
            );
        }
        result
    })
}
