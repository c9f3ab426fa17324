//! A multicast stream reaches a host in another site only while that host has a receiver.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use socket2::SockRef;
use weft_tests::host::{attach_each, settle};
use weft_tests::sniff::Sniffer;
use weft_tests::traffic::{Copies, multicast};
use weft_tests::wan::{Wan, two_sites};
use weft_tests::{Container, Fabric, Host, deadline, ensure_in_time, kernel, scenario};

use super::{SECOND, SECRET, sites, soon};

const PORT: u16 = 5004;
const MARKER: &[u8] = b"a frame of the stream";
const GROUP: &str = "239.1.2.3";
const GROUP6: &str = "ff05::1:2:3";
/// A group that is joined while the router is down.
const LATE: &str = "239.4.5.6";
/// A group that is never joined.
const OTHER: &str = "238.1.2.3";

/// One host in each site, with one container each. The one in the east sends.
struct Pair {
    hosts: [Host; 2],
    containers: Vec<Container>,
    _wan: Wan,
}

impl Pair {
    fn new(fabric: &Fabric) -> Result<Self> {
        let mut hosts = [
            fabric.host_on("east1", &[0])?,
            fabric.host_on("west1", &[1])?,
        ];
        let wan = Wan::new(fabric, &hosts)?;
        hosts.iter_mut().for_each(|host| host.set_secret(SECRET));
        hosts[0].launch(&[
            "--site",
            "east",
            "--gateway",
            "--ipv6-prefix",
            "fd00:32::/96",
        ])?;
        launch_west(&mut hosts)?;
        let containers = attach_each(fabric, &hosts)?;
        soon(&containers[0], &containers[1])?;
        let pair = Self {
            hosts,
            containers,
            _wan: wan,
        };
        pair.wait_crosses(OTHER, false)?;
        Ok(pair)
    }

    fn wait_crosses(&self, group: &str, wanted: bool) -> Result<Duration> {
        Path {
            from: &self.containers[0],
            host: &self.hosts[1],
            to: &self.containers[1],
        }
        .wait_crosses(group, wanted)
    }
}

/// A sender, and a host in another site with one of its containers.
struct Path<'a> {
    from: &'a Container,
    host: &'a Host,
    to: &'a Container,
}

impl Path<'_> {
    /// Whether a datagram to the group reaches the host.
    fn crosses(&self, group: &str) -> Result<bool> {
        let group: IpAddr = group.parse()?;
        let sniffer = Sniffer::start(self.host.netns(), MARKER)?;
        self.from.netns().run(|| {
            let socket = UdpSocket::bind(if group.is_ipv4() {
                "0.0.0.0:0"
            } else {
                "[::]:0"
            })?;
            Ok(socket.send_to(MARKER, (group, PORT))?)
        })?;
        // The round trip gives the datagram time to arrive.
        soon(self.from, self.to)?;
        Ok(sniffer.finish()?.marked > 0)
    }

    fn wait_crosses(&self, group: &str, wanted: bool) -> Result<Duration> {
        let what = format!(
            "{group} {}",
            if wanted {
                "crosses"
            } else {
                "stays in its site"
            }
        );
        deadline::until_true(&what, 20 * SECOND, || {
            Ok(self.crosses(group)? == wanted && self.crosses(group)? == wanted)
        })
    }
}

fn launch_west(hosts: &mut [Host; 2]) -> Result<()> {
    let east = format!("quic://{}", hosts[0].address());
    hosts[1].launch(&[
        "--site",
        "west",
        "--gateway",
        "--ipv6-prefix",
        "fd00:32::/96",
        &east,
    ])?;
    settle(hosts)
}

/// Joins a group until the socket is dropped.
fn join(container: &Container, group: &str) -> Result<UdpSocket> {
    let group: IpAddr = group.parse()?;
    container.netns().run(|| {
        let socket = UdpSocket::bind(if group.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        })?;
        match group {
            IpAddr::V4(group) => socket.join_multicast_v4(&group, &container.address())?,
            IpAddr::V6(group) => socket.join_multicast_v6(&group, 0)?,
        }
        Ok(socket)
    })
}

fn set(container: &Container, sysctl: &str, value: &str) -> Result<()> {
    container
        .netns()
        .run(|| Ok(std::fs::write(format!("/proc/sys/net/{sysctl}"), value)?))
}

/// Joins both groups, restarts the receiver's router, and leaves them.
fn join_restart_and_leave(pair: &mut Pair) -> Result<()> {
    let mut members = Vec::new();
    for group in [GROUP, GROUP6] {
        pair.wait_crosses(group, false)?;
        members.push(join(&pair.containers[1], group)?);
        let waited = pair.wait_crosses(group, true)?;
        ensure_in_time!(waited < SECOND, "{group} arrived after {waited:?}");
    }
    pair.hosts[1].kill()?;
    members.push(join(&pair.containers[1], LATE)?);
    launch_west(&mut pair.hosts)?;
    // These two show that the new router's groups are in force.
    pair.wait_crosses(LATE, true)?;
    pair.wait_crosses(OTHER, false)?;
    for group in [GROUP, GROUP6] {
        pair.wait_crosses(group, true)?;
    }
    drop(members);
    [GROUP, GROUP6]
        .into_iter()
        .try_for_each(|group| pair.wait_crosses(group, false).map(drop))
}

#[test]
fn multicast_arrives_once_in_both_sites() -> Result<()> {
    scenario(|fabric| {
        let (hosts, wan) = two_sites(fabric, sites(2))?;
        wan.set_distance(Duration::from_millis(20), 0);
        let containers = attach_each(fabric, &hosts)?;
        for to in &containers[1..] {
            soon(&containers[0], to)?;
        }
        // A new router asks for all groups at first. Until that ends, an arrival does not show that
        // a join is known.
        for (host, to) in hosts.iter().zip(&containers).skip(2) {
            Path {
                from: &containers[0],
                host,
                to,
            }
            .wait_crosses(OTHER, false)?;
        }
        let group = GROUP.parse()?;
        let listeners = containers[1..]
            .iter()
            .map(|one| Copies::start(one, PORT, Some(group)))
            .collect::<Result<Vec<_>>>()?;
        deadline::until_true("the joins are known", 10 * SECOND, || {
            multicast(&containers[0], group, PORT, b"first")?;
            Ok(listeners.iter().all(|one| one.of(b"first") > 0))
        })?;
        let messages: Vec<Vec<u8>> = (0..50u8).map(|number| vec![number; 100]).collect();
        for message in &messages {
            multicast(&containers[0], group, PORT, message)?;
            deadline::pause(Duration::from_millis(10));
        }
        deadline::until_true("every message is there", 5 * SECOND, || {
            Ok(listeners
                .iter()
                .all(|one| messages.iter().all(|message| one.of(message) > 0)))
        })?;
        ensure!(
            listeners
                .iter()
                .all(|one| messages.iter().all(|message| one.of(message) == 1)),
            "some came twice"
        );
        Ok(())
    })
}

#[test]
fn a_stream_crosses_from_the_join_to_the_leave_also_after_a_restart() -> Result<()> {
    scenario(|fabric| {
        let mut pair = Pair::new(fabric)?;
        pair.wait_crosses("224.0.0.251", true)?;
        join_restart_and_leave(&mut pair)
    })
}

#[test]
fn members_with_igmpv2_and_mldv1_are_followed_and_do_not_hear_each_other() -> Result<()> {
    const REPORT: [u8; 8] = [0x16, 0, 0xf1, 0xec, 239, 9, 9, 9];
    scenario(|fabric| {
        let mut pair = Pair::new(fabric)?;
        for container in &pair.containers {
            set(container, "ipv4/conf/eth0/force_igmp_version", "2")?;
            set(container, "ipv6/conf/eth0/force_mld_version", "1")?;
        }
        let at_host = Sniffer::start(pair.hosts[1].netns(), &REPORT)?;
        let at_container = Sniffer::start(pair.containers[1].netns(), &REPORT)?;
        let _member = join(&pair.containers[0], "239.9.9.9")?;
        join_restart_and_leave(&mut pair)?;
        ensure!(
            at_host.finish()?.marked > 0,
            "the report is needed by the switches of bridged LANs"
        );
        ensure!(
            at_container.finish()?.marked == 0,
            "the report would suppress the container's own"
        );
        Ok(())
    })
}

#[test]
fn the_host_and_a_source_specific_member_with_isolated_egress_get_their_streams() -> Result<()> {
    scenario(|fabric| {
        let pair = Pair::new(fabric)?;
        let west = &pair.hosts[1];
        let address = weft_tests::host::first_address(&west.expect(&["expose"])?)?;
        kernel::drop_arriving(west.netns(), "ip protocol igmp")?;
        let of_host = west.netns().run(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        of_host.join_multicast_v4(&GROUP.parse()?, &address)?;
        pair.wait_crosses(GROUP, true)?;

        let policy = serde_json::json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"name": "quiet"},
            "spec": {"podSelector": {"matchLabels": {"name": "quiet"}}, "policyTypes": ["Egress"]},
        });
        let file = fabric.home().join("policy.json");
        std::fs::write(&file, policy.to_string())?;
        west.expect(&["policy", "apply", &file.display().to_string()])?;
        let mut quiet = fabric.container("quiet")?;
        west.attach_with(&mut quiet, &["--name", "quiet"])?;
        let group = Ipv4Addr::new(232, 1, 1, 1);
        let sources = [pair.containers[0].address(), address];
        let socket = quiet.netns().run(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        for source in &sources {
            SockRef::from(&socket).join_ssm_v4(source, &group, &quiet.address())?;
        }
        let _six = join(&quiet, GROUP6)?;
        pair.wait_crosses("232.1.1.1", true)?;
        pair.wait_crosses(GROUP6, true)?;

        SockRef::from(&socket).leave_ssm_v4(&sources[1], &group, &quiet.address())?;
        drop(of_host);
        pair.wait_crosses(GROUP, false)?;
        pair.wait_crosses("232.1.1.1", true)?;
        west.expect(&["detach", quiet.netns().name()])?;
        pair.wait_crosses("232.1.1.1", false).map(drop)
    })
}

#[test]
fn a_container_that_may_bridge_or_has_too_many_groups_gets_everything() -> Result<()> {
    scenario(|fabric| {
        let pair = Pair::new(fabric)?;
        let mut bridge = fabric.container("bridge")?;
        pair.hosts[1].attach_with(&mut bridge, &["--no-spoof-check"])?;
        pair.wait_crosses(OTHER, true)?;
        pair.hosts[1].expect(&["detach", bridge.netns().name()])?;
        pair.wait_crosses(OTHER, false)?;

        let greedy = &pair.containers[1];
        let mut sockets = Vec::new();
        // A socket may join 20 groups.
        for high in 0..60 {
            let socket = greedy.netns().run(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
            for low in 0..20 {
                socket.join_multicast_v4(&Ipv4Addr::new(239, 7, high, low), &greedy.address())?;
            }
            sockets.push(socket);
        }
        pair.wait_crosses(OTHER, true)?;
        drop(sockets);
        pair.wait_crosses(OTHER, false).map(drop)
    })
}
