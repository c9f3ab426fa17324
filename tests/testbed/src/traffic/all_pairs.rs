//! One check of all protocols between all containers.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::{Echo, pattern, ping, tcp_round_trip, udp_round_trip, wait_reaches};
use crate::container::Container;

/// Checks traffic between all pairs of containers, with every kind of protocol.
///
/// # Errors
/// Names the first pair and protocol that fail.
pub fn check_all_pairs(containers: &[Container]) -> Result<()> {
    let _echoes = containers
        .iter()
        .map(|one| Echo::start(one.netns()))
        .collect::<Result<Vec<_>>>()?;
    for from in containers {
        for to in containers
            .iter()
            .filter(|to| to.address() != from.address())
        {
            let direction = || format!("{} → {}", from.name(), to.name());
            wait_reaches(from.netns(), to.address(), Duration::from_secs(5))
                .with_context(direction)?;
            let pings = ping(from.netns(), to.address(), 3, 56)?;
            ensure!(pings.received == 3, "{}: {pings:?}", direction());
            let large = ping(from.netns(), to.address(), 2, 10_000)?;
            ensure!(
                large.received == 2,
                "{}: 10,000-byte pings: {large:?}",
                direction()
            );
            ensure!(
                udp_round_trip(from.netns(), to.address(), &pattern(1200))?,
                "{}: no UDP",
                direction()
            );
            ensure!(
                udp_round_trip(from.netns(), to.address(), &pattern(9000))?,
                "{}: no large UDP",
                direction()
            );
            let sent = pattern(200_000);
            ensure!(
                tcp_round_trip(from.netns(), to.address(), &sent)? == sent,
                "{}: TCP garbled",
                direction()
            );
        }
    }
    Ok(())
}
