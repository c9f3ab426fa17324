//! Two sites joined by gateways over QUIC, through NAT and a firewall with one open port.
//!
//! ```text
//!   c1 c2 c3                       c4 c5 c6
//!   east1 east2 east3 ── NAT ── west1 west2 west3       the first two of each are gateways
//! ```

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::host::{attach_each, connection, relays};
use weft_tests::scenario;
use weft_tests::sniff::Sniffer;
use weft_tests::traffic::{Echo, pattern, ping, tcp_round_trip, udp_round_trip, wait_reaches};
use weft_tests::wan::{Sites, two_sites};

const OPEN_PORT: u16 = 6783;
const SITES: Sites<'_> = Sites {
    hosts: 3,
    gateways: 2,
    udp: &[OPEN_PORT],
    distance: Duration::ZERO,
};

#[test]
fn with_one_port_open_all_containers_reach_each_other_and_nothing_is_readable() -> Result<()> {
    const MARKER: &[u8] = b"these words must not be seen between the sites";
    scenario(|fabric| {
        let (hosts, _wan) = two_sites(fabric, SITES)?;
        let containers = attach_each(fabric, &hosts)?;
        let _echoes = containers
            .iter()
            .map(|one| Echo::start(one.netns()))
            .collect::<Result<Vec<_>>>()?;
        let sniffer = Sniffer::start(fabric.netns(), MARKER)?;
        for from in &containers {
            for to in containers
                .iter()
                .filter(|to| to.address() != from.address())
            {
                wait_reaches(from.netns(), to.address(), Duration::from_secs(10))
                    .with_context(|| format!("{} → {}", from.name(), to.name()))?;
                ensure!(
                    udp_round_trip(from.netns(), to.address(), MARKER)?,
                    "no UDP"
                );
            }
        }
        let sent = pattern(200_000);
        ensure!(
            tcp_round_trip(containers[2].netns(), containers[5].address(), &sent)? == sent,
            "TCP garbled"
        );
        let large = ping(containers[2].netns(), containers[5].address(), 2, 10_000)?;
        ensure!(large.received == 2, "10,000-byte pings: {large:?}");
        let seen = sniffer.finish()?;
        ensure!(
            seen.marked == 0 && seen.udp.contains_key(&OPEN_PORT),
            "{seen:?}"
        );
        for (from, to) in [(&hosts[2], &hosts[5]), (&hosts[5], &hosts[2])] {
            let path = relays(from, to)?;
            ensure!(
                path.len() == 2
                    && path[0][..4] == from.name()[..4]
                    && path[1][..4] == to.name()[..4],
                "{path:?}"
            );
        }
        let status = hosts[3].status()?;
        let link = connection(&status, "east1").context("west1 has no session with east1")?;
        ensure!(
            link["transport"] == "quic" && link["encrypted"] == true,
            "{link:#}"
        );
        Ok(())
    })
}
