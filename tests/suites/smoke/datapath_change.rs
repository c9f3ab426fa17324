//! Datapath failover under traffic: from VXLAN to sleeve and back, and through a relay when all UDP
//! is blocked.
//!
//! ```text
//!   c1            c2            c3
//!    │ weft        │ weft        │ weft
//!   host1 ──╳──── host2 ─────── host3       UDP is dropped between host1 and host2 only
//!      └───────────────────────────┘
//! ```

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use weft_tests::host::{attach_each, mesh, peer, wait_all_on};
use weft_tests::traffic::{Copies, PacketLog, Pinger, Stream, TcpFlow, broadcast, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, ensure_in_time, scenario};

const VXLAN: u16 = 6784;
const BEAT: Duration = Duration::from_millis(10);
/// The time limit for failover to sleeve when VXLAN is blocked.
const TAKEOVER: Duration = Duration::from_secs(1);
/// The time limit for failover to another path when all UDP is blocked.
const DETOUR: Duration = Duration::from_millis(1500);
/// The time limit for failback to the preferred datapath or path.
const RETURN: Duration = Duration::from_secs(15);
/// A TCP stream resumes at its next retransmission: the third within a second, the fourth after
/// 1.4 s (RFC 6298, with Linux's minimum RTO of 200 ms).
const TCP_TAKEOVER: Duration = Duration::from_secs(2);
/// Where containers listen for broadcasts.
const PORT: u16 = 4_711;

/// A mesh on one datapath, with a container on each of the first three hosts.
struct Stage {
    hosts: Vec<Host>,
    containers: Vec<Container>,
}

fn stage(
    fabric: &Fabric,
    routers: usize,
    secret: Option<&str>,
    arguments: &[&str],
) -> Result<Stage> {
    let mut hosts = fabric.hosts(routers)?;
    if let Some(secret) = secret {
        hosts.iter_mut().for_each(|host| host.set_secret(secret));
    }
    mesh(&mut hosts, arguments)?;
    let containers = attach_each(fabric, &hosts[..3])?;
    let fast = secret.is_none() || arguments.contains(&"--trusted-subnets");
    wait_all_on(&hosts[..3], if fast { "fastpath" } else { "sleeve" })?;
    for (from, to) in [(0, 1), (0, 2), (1, 2)] {
        wait_reaches(
            containers[from].netns(),
            containers[to].address(),
            Duration::from_secs(5),
        )?;
    }
    Ok(Stage { hosts, containers })
}

/// The traffic that runs while datapaths change.
struct Traffic {
    ping: Pinger,
    inward: Stream,
    outward: Stream,
    tcp: TcpFlow,
    others: Vec<Pinger>,
}

impl Traffic {
    fn start(stage: &Stage) -> Result<Self> {
        let [one, two, three] = &stage.containers[..] else {
            anyhow::bail!("three containers")
        };
        let traffic = Self {
            ping: Pinger::start(one.netns(), two.address(), BEAT)?,
            inward: Stream::start(two, one, BEAT)?,
            outward: Stream::start(one, two, BEAT)?,
            tcp: TcpFlow::start(one, two, BEAT)?,
            others: vec![
                Pinger::start(one.netns(), three.address(), BEAT)?,
                Pinger::start(three.netns(), two.address(), BEAT)?,
            ],
        };
        deadline::pause(Duration::from_secs(1));
        Ok(traffic)
    }

    /// Checks that traffic between the first two hosts stalled for at most `takeover` after the
    /// fault began, and that nothing was lost or duplicated after it ended. Other traffic must be
    /// unaffected.
    fn verify(self, takeover: Duration, blocked: Instant, unblocked: Instant) -> Result<()> {
        let trails = [
            ("ping", self.ping.finish()?),
            ("UDP in", self.inward.finish()?),
            ("UDP out", self.outward.finish()?),
        ];
        let others: Vec<PacketLog> = self
            .others
            .into_iter()
            .map(Pinger::finish)
            .collect::<Result<_>>()?;
        let tcp = self.tcp.finish()?;
        let end = deadline::now();
        for (what, trail) in &trails {
            let (away, back) = (
                trail.between(blocked, unblocked),
                trail.between(unblocked, end),
            );
            println!("{what}: away {away}; back {back}");
            ensure!(trail.sent() > 300, "{what}: hardly any traffic: {trail}");
            ensure!(away.doubled() == 0, "{what}, when the fault came: {away}");
            ensure!(away.arrives_at_the_end(), "it never arrived again: {away}");
            ensure_in_time!(
                away.longest_gap() < takeover,
                "{what}, when the fault came: {away}"
            );
            ensure!(
                back.lost() == 0 && back.doubled() == 0,
                "{what}, when the fault had gone: {back}"
            );
        }
        let gap = tcp.longest_gap(blocked, unblocked);
        println!(
            "TCP: away {gap:.0?}, back {:.0?}",
            tcp.longest_gap(unblocked, end)
        );
        ensure_in_time!(
            gap < TCP_TAKEOVER.max(takeover * 2),
            "TCP stood still for {gap:?}"
        );
        for other in &others {
            ensure!(
                other.lost() == 0 && other.doubled() == 0,
                "between others: {other}"
            );
        }
        Ok(())
    }
}

/// Blocks VXLAN under traffic, waits for sleeve, unblocks it, waits for fastpath, and checks the
/// effect on the traffic.
fn there_and_back(
    secret: Option<&str>,
    block: impl Fn(&Fabric, &[Host]) -> Result<()>,
) -> Result<()> {
    scenario(|fabric| {
        let arguments: &[&str] = if secret.is_some() {
            &["--trusted-subnets", "10.99.0.0/24"]
        } else {
            &[]
        };
        let stage = stage(fabric, 3, secret, arguments)?;
        let (one, two) = (&stage.hosts[0], &stage.hosts[1]);
        let traffic = Traffic::start(&stage)?;

        let blocked = deadline::now();
        block(fabric, &stage.hosts)?;
        for (host, peer) in [(one, two), (two, one)] {
            host.wait_datapath(peer, "sleeve", Duration::from_secs(5))?;
        }
        // Wait for late packets.
        deadline::pause(Duration::from_secs(1));

        let unblocked = deadline::now();
        fabric.heal()?;
        for (host, peer) in [(one, two), (two, one)] {
            host.wait_datapath(peer, "fastpath", RETURN)?;
        }
        deadline::pause(Duration::from_secs(1));
        traffic.verify(TAKEOVER, blocked, unblocked)
    })
}

#[test]
fn vxlan_blocked_in_both_directions_is_replaced_within_a_second_and_used_again_without_a_loss()
-> Result<()> {
    there_and_back(None, |fabric, hosts| {
        fabric.block_udp_one_way(&hosts[0], &hosts[1], VXLAN)?;
        fabric.block_udp_one_way(&hosts[1], &hosts[0], VXLAN)
    })
}

#[test]
fn vxlan_blocked_in_one_direction_only_is_replaced_within_a_second_and_used_again_without_a_loss()
-> Result<()> {
    there_and_back(None, |fabric, hosts| {
        fabric.block_udp_one_way(&hosts[1], &hosts[0], VXLAN)
    })
}

#[test]
fn vxlan_blocked_in_one_direction_is_replaced_on_a_trusted_link_with_a_secret_too() -> Result<()> {
    there_and_back(Some("a secret of some length"), |fabric, hosts| {
        fabric.block_udp_one_way(&hosts[0], &hosts[1], VXLAN)
    })
}

/// How many routers there are where all UDP is blocked between two: three, or what `WEFT_ROUTERS`
/// says.
fn routers() -> Result<usize> {
    std::env::var("WEFT_ROUTERS").map_or(Ok(3), |text| text.parse().context("WEFT_ROUTERS"))
}

/// Broadcasts every 100 ms until the others have received a frame, and checks that none receives a
/// duplicate.
fn heard_once(from: &Container, ears: &[Copies], word: &str) -> Result<()> {
    let mut said: Vec<Vec<u8>> = Vec::new();
    deadline::until_true(
        "a broadcast reaches every container",
        Duration::from_secs(5),
        || {
            said.push(format!("{word} {}", said.len()).into_bytes());
            let payload = said.last().context("it was pushed")?;
            broadcast(from, PORT, payload)?;
            deadline::pause(Duration::from_millis(100));
            // On a busy machine, a frame takes longer than the pause.
            Ok(said
                .iter()
                .any(|payload| ears.iter().all(|ear| ear.of(payload) > 0)))
        },
    )?;
    deadline::pause(Duration::from_millis(200));
    let most = said
        .iter()
        .flat_map(|payload| ears.iter().map(|ear| ear.of(payload)))
        .max();
    ensure!(most == Some(1), "{most:?} copies of one broadcast");
    Ok(())
}

/// Blocks UDP between two hosts that the others can reach. Traffic is relayed, and goes direct
/// again after the block.
fn around(secret: Option<&str>, datapath: &str) -> Result<()> {
    let routers = routers()?;
    scenario(|fabric| {
        let stage = stage(fabric, routers, secret, &[])?;
        let [one, two, ..] = &stage.hosts[..] else {
            anyhow::bail!("three hosts")
        };
        let [c1, c2, c3] = &stage.containers[..] else {
            anyhow::bail!("three containers")
        };
        let ears = [
            Copies::start(c2, PORT, None)?,
            Copies::start(c3, PORT, None)?,
        ];
        let traffic = Traffic::start(&stage)?;

        let blocked = deadline::now();
        fabric.block_all_udp(one, two)?;
        for (host, other) in [(one, two), (two, one)] {
            host.wait_status(
                "the path leads through a relay",
                Duration::from_secs(5),
                |status| {
                    peer(status, other.name())
                        .is_some_and(|peer| peer["hops"] == 2 && peer["datapath"] == "sleeve")
                },
            )?;
        }
        heard_once(c1, &ears, "blocked")?;
        deadline::pause(Duration::from_secs(1));

        let unblocked = deadline::now();
        fabric.heal()?;
        for (host, other) in [(one, two), (two, one)] {
            host.wait_status("all is direct again", RETURN, |status| {
                peer(status, other.name())
                    .is_some_and(|peer| peer["hops"] == 1 && peer["datapath"] == datapath)
            })?;
        }
        heard_once(c1, &ears, "healed")?;
        deadline::pause(Duration::from_secs(1));
        traffic.verify(DETOUR, blocked, unblocked)
    })
}

#[test]
fn where_no_udp_passes_between_two_hosts_on_fastpath_a_third_relays_within_one_and_a_half_seconds()
-> Result<()> {
    around(None, "fastpath")
}

#[test]
fn where_no_udp_passes_between_two_hosts_on_sleeve_a_third_relays_within_one_and_a_half_seconds()
-> Result<()> {
    around(Some("a secret of some length"), "sleeve")
}
