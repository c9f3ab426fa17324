//! Datapath selection for each peer, and the reason that status gives for it.
//!
//! ```text
//!   c1            c2            c3
//!    │ weft        │ weft        │ weft      fastpath: the kernel's VXLAN, UDP 6784
//!   host1 ─────── host2 ─────── host3       sleeve: the router, UDP 6783
//! ```

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::host::{
    DATAPATH_LIMIT, attach_each, cluster, connection, mesh, settle, wait_all_on,
};
use weft_tests::kernel::drop_arriving;
use weft_tests::traffic::{TcpFlow, check_all_pairs, wait_reaches};
use weft_tests::{Container, Fabric, Host, Netns, deadline, scenario};

const SECRET: &str = "a secret of some length";
const UNDERLAY: &str = "10.99.0.0/24";

fn soon(from: &Container, to: &Container) -> Result<()> {
    wait_reaches(from.netns(), to.address(), Duration::from_secs(5)).map(drop)
}

/// Checks that all peers are on fastpath, and report the reason.
fn all_on_fastpath(hosts: &[Host], why: &str) -> Result<()> {
    wait_all_on(hosts, "fastpath")?;
    for host in hosts {
        for peer in hosts.iter().filter(|peer| peer.name() != host.name()) {
            let connection = host.wait_reason(peer, "fastpath", why, DATAPATH_LIMIT)?;
            ensure!(
                connection["encrypted"] == false,
                "frames on fastpath are unencrypted: {connection:#}"
            );
            let mtu = connection["mtu"].as_u64();
            ensure!(
                mtu.is_some_and(|mtu| (1000..=1500).contains(&mtu)),
                "{connection:#}"
            );
        }
    }
    Ok(())
}

#[test]
fn two_hosts_without_a_secret_are_served_by_the_kernel() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        mesh(&mut hosts, &[])?;
        all_on_fastpath(&hosts, "no secret")?;
        check_all_pairs(&attach_each(fabric, &hosts)?)
    })
}

#[test]
fn three_hosts_with_a_secret_that_all_trust_the_underlay_are_served_by_the_kernel() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        cluster(&mut hosts, &["--trusted-subnets", UNDERLAY])?;
        all_on_fastpath(&hosts, "trusted at both ends")?;
        check_all_pairs(&attach_each(fabric, &hosts)?)
    })
}

pub(super) fn lossy_fastpath(fabric: &Fabric) -> Result<()> {
    let mut hosts = fabric.hosts(3)?;
    mesh(&mut hosts, &[])?;
    let containers = attach_each(fabric, &hosts)?;
    wait_all_on(&hosts, "fastpath")?;
    soon(&containers[0], &containers[1])?;

    fabric.lose(20)?;
    let traffic = TcpFlow::start(&containers[0], &containers[1], Duration::from_millis(10))?;
    deadline::throughout("all are on fastpath", Duration::from_secs(10), || {
        let status = hosts[0].status()?;
        let is_fast = |peer: &Host| {
            connection(&status, peer.name()).is_some_and(|one| one["datapath"] == "fastpath")
        };
        Ok(hosts[1..].iter().all(is_fast))
    })?;
    traffic.finish().map(drop)
}

pub(super) fn gigabytes_by_fastpath(fabric: &Fabric) -> Result<()> {
    const TIME: Duration = Duration::from_secs(2);
    let mut hosts = fabric.hosts(2)?;
    mesh(&mut hosts, &[])?;
    wait_all_on(&hosts, "fastpath")?;
    let containers = attach_each(fabric, &hosts)?;
    soon(&containers[0], &containers[1])?;
    let used = || -> Result<Vec<Duration>> {
        hosts
            .iter()
            .map(|host| host.running()?.cpu_time())
            .collect()
    };
    let rise = |from: Vec<Duration>, to: Vec<Duration>| -> Vec<Duration> {
        from.into_iter()
            .zip(to)
            .map(|(from, to)| to.saturating_sub(from))
            .collect()
    };
    let begin = used()?;
    deadline::pause(TIME);
    let idle = rise(begin, used()?);
    // A busy machine needs several rounds for enough bytes.
    let (begin, start, mut bytes) = (used()?, deadline::now(), 0);
    deadline::until_true("100 MiB have passed", 30 * TIME, || {
        let flow =
            TcpFlow::start(&containers[0], &containers[1], Duration::ZERO).expect("TCP connects");
        deadline::pause(TIME);
        bytes += flow.finish().expect("every byte arrives").bytes;
        Ok(bytes > 100 << 20)
    })?;
    let (busy, rounds) = (rise(begin, used()?), start.elapsed().div_duration_f64(TIME));
    // If one frame in a hundred went through a router, it would cost more than this.
    let allowed = Duration::from_millis(100);
    for (idle, busy) in idle.iter().zip(&busy) {
        ensure!(
            *busy <= idle.mul_f64(rounds) + allowed,
            "{idle:?} idle, {busy:?} with {bytes} bytes"
        );
    }
    Ok(())
}

#[test]
fn one_side_without_fastpath_leaves_both_on_sleeve_and_both_say_which_side() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let addresses: Vec<String> = hosts
            .iter()
            .map(|host| host.address().to_string())
            .collect();
        hosts[0].launch(&["--no-fastpath", &addresses[1]])?;
        hosts[1].launch(&[&addresses[0]])?;
        settle(&mut hosts)?;
        hosts[0].wait_reason(
            &hosts[1],
            "sleeve",
            "disabled here (--no-fastpath)",
            DATAPATH_LIMIT,
        )?;
        hosts[1].wait_reason(
            &hosts[0],
            "sleeve",
            "disabled at the peer (--no-fastpath)",
            DATAPATH_LIMIT,
        )?;
        check_all_pairs(&attach_each(fabric, &hosts)?)
    })
}

#[test]
fn trust_on_one_side_only_leaves_both_on_sleeve_encrypted() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        hosts.iter_mut().for_each(|host| host.set_secret(SECRET));
        let addresses: Vec<String> = hosts
            .iter()
            .map(|host| host.address().to_string())
            .collect();
        hosts[0].launch(&["--trusted-subnets", UNDERLAY, &addresses[1]])?;
        hosts[1].launch(&[&addresses[0]])?;
        settle(&mut hosts)?;
        hosts[0].wait_reason(
            &hosts[1],
            "sleeve",
            "not trusted at the peer",
            DATAPATH_LIMIT,
        )?;
        hosts[1].wait_reason(
            &hosts[0],
            "sleeve",
            "secret set and link not trusted",
            DATAPATH_LIMIT,
        )?;
        for (host, peer) in [(&hosts[0], "host2"), (&hosts[1], "host1")] {
            let status = host.status()?;
            let connection = connection(&status, peer).context("no connection")?;
            ensure!(connection["encrypted"] == true, "{connection:#}");
        }
        check_all_pairs(&attach_each(fabric, &hosts)?)
    })
}

#[test]
fn a_blocked_vxlan_port_leaves_both_on_sleeve_and_the_reason_names_the_port() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        for host in &hosts {
            drop_arriving(host.netns(), "udp dport 6784")?;
        }
        mesh(&mut hosts, &[])?;
        for (host, peer) in [(&hosts[0], &hosts[1]), (&hosts[1], &hosts[0])] {
            host.wait_reason(peer, "sleeve", "UDP 6784 blocked", DATAPATH_LIMIT)?;
        }
        check_all_pairs(&attach_each(fabric, &hosts)?)
    })
}

#[test]
fn a_vxlan_port_blocked_at_one_host_only_is_named_where_it_is() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        drop_arriving(hosts[1].netns(), "udp dport 6784")?;
        mesh(&mut hosts, &[])?;
        hosts[0].wait_reason(
            &hosts[1],
            "sleeve",
            "UDP 6784 blocked there",
            DATAPATH_LIMIT,
        )?;
        hosts[1].wait_reason(&hosts[0], "sleeve", "UDP 6784 blocked here", DATAPATH_LIMIT)?;
        check_all_pairs(&attach_each(fabric, &hosts)?)
    })
}

#[test]
fn an_underlay_that_takes_no_packets_of_full_size_leaves_both_on_sleeve_and_says_so() -> Result<()>
{
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        fabric.limit_packet(1300)?;
        mesh(&mut hosts, &[])?;
        for (host, peer) in [(&hosts[0], &hosts[1]), (&hosts[1], &hosts[0])] {
            let connection = host.wait_reason(peer, "sleeve", "VXLAN needs", DATAPATH_LIMIT)?;
            let reason = connection["reason"].as_str().unwrap_or_default();
            ensure!(reason.contains("path"), "{connection:#}");
        }
        check_all_pairs(&attach_each(fabric, &hosts)?)
    })
}

#[test]
fn without_any_path_there_is_no_datapath_until_one_returns() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        mesh(&mut hosts, &[])?;
        wait_all_on(&hosts, "fastpath")?;
        let containers = attach_each(fabric, &hosts)?;
        soon(&containers[0], &containers[1])?;
        fabric.block_udp(&[6783, 6784])?;
        for (host, peer) in [(&hosts[0], "host2"), (&hosts[1], "host1")] {
            host.wait_status("no datapath, with a reason", DATAPATH_LIMIT, |status| {
                connection(status, peer).is_some_and(|connection| {
                    let reason = connection["reason"].as_str().unwrap_or_default();
                    connection["datapath"].is_null()
                        && reason.contains("heartbeat")
                        && reason.contains("UDP 6784 blocked")
                })
            })?;
        }
        fabric.heal()?;
        all_on_fastpath(&hosts, "no secret")?;
        soon(&containers[0], &containers[1])
    })
}

#[test]
fn hosts_with_an_address_and_ports_of_their_choice_are_served_by_the_kernel_there() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let addresses: Vec<String> = hosts
            .iter()
            .map(|host| host.address().to_string())
            .collect();
        for (host, (own, other)) in hosts.iter_mut().zip([(0, 1), (1, 0)]) {
            let peer = format!("{}:7000", addresses[other]);
            host.launch(&["--listen", &addresses[own], "--port", "7000", &peer])?;
        }
        settle(&mut hosts)?;
        all_on_fastpath(&hosts, "no secret")?;
        let containers = attach_each(fabric, &hosts)?;
        check_all_pairs(&containers)?;
        fabric.block_udp_one_way(&hosts[0], &hosts[1], 7001)?;
        hosts[0].wait_reason(
            &hosts[1],
            "sleeve",
            "UDP 7001 blocked there",
            DATAPATH_LIMIT,
        )?;
        hosts[1].wait_reason(&hosts[0], "sleeve", "UDP 7001 blocked here", DATAPATH_LIMIT)?;
        soon(&containers[0], &containers[1])
    })
}

/// Gives every host an IPv6 address and forms the mesh over it.
fn mesh_over_ipv6(hosts: &mut [Host]) -> Result<()> {
    let address = |number: usize| format!("fd99::{}", number + 1);
    let numbers = 0..hosts.len();
    for (number, host) in hosts.iter().enumerate() {
        host.netns()
            .ip(&format!("addr add {}/64 dev eth0 nodad", address(number)))?;
    }
    for (number, host) in hosts.iter_mut().enumerate() {
        let peers = numbers.clone().filter(|other| *other != number);
        let peers: Vec<String> = peers
            .map(|other| format!("[{}]:6783", address(other)))
            .collect();
        host.launch(&peers.iter().map(String::as_str).collect::<Vec<_>>())?;
    }
    settle(hosts)
}

#[test]
fn hosts_that_meet_over_ipv6_are_served_by_the_kernel_too() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        mesh_over_ipv6(&mut hosts)?;
        all_on_fastpath(&hosts, "no secret")?;
        let links = weft_tests::kernel::links(hosts[0].netns())?;
        ensure!(links.contains_key("weft-v6"), "{links:?}");
        check_all_pairs(&attach_each(fabric, &hosts)?)
    })
}

/// Each FDB entry has the peer's UDP port, whichever port the local device listens on.
#[test]
fn hosts_with_different_vxlan_ports_reach_each_other_all_the_same() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let addresses: Vec<String> = hosts
            .iter()
            .map(|host| host.address().to_string())
            .collect();
        hosts[0].launch(&["--vxlan-port", "8472", &addresses[1]])?;
        hosts[1].launch(&[&addresses[0]])?;
        settle(&mut hosts)?;
        // Long enough for datapath selection to settle before the containers are attached.
        deadline::pause(Duration::from_secs(2));
        check_all_pairs(&attach_each(fabric, &hosts)?)?;
        for (host, peer) in [(&hosts[0], "host2"), (&hosts[1], "host1")] {
            let status = host.status()?;
            let connection = connection(&status, peer).context("no connection")?;
            let reason = connection["reason"].as_str().unwrap_or_default();
            ensure!(
                connection["datapath"] == "fastpath" || reason.contains("port"),
                "{connection:#}"
            );
        }
        Ok(())
    })
}

/// Forms a mesh of two hosts while `taken` occupies a VXLAN resource on the first. Checks that both
/// report it, that containers communicate, and that the foreign resource is unchanged. Then
/// releases the resource.
fn left_out<T>(
    words: &str,
    take: impl Fn(&Netns) -> Result<T>,
    give: impl Fn(&Netns, T) -> Result<()>,
) -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let taken = take(hosts[0].netns())?;
        let foreign = |host: &Netns| host.ip("-d -o link show type vxlan");
        let before = foreign(hosts[0].netns())?;
        mesh(&mut hosts, &[])?;
        hosts[0].wait_reason(&hosts[1], "sleeve", words, DATAPATH_LIMIT)?;
        hosts[0].wait_reason(&hosts[1], "sleeve", "unavailable here", DATAPATH_LIMIT)?;
        hosts[1].wait_reason(&hosts[0], "sleeve", words, DATAPATH_LIMIT)?;
        hosts[1].wait_reason(
            &hosts[0],
            "sleeve",
            "unavailable at the peer",
            DATAPATH_LIMIT,
        )?;
        let (mut c1, mut c2) = (fabric.container("c1")?, fabric.container("c2")?);
        hosts[0].attach(&mut c1)?;
        hosts[1].attach(&mut c2)?;
        wait_reaches(c1.netns(), c2.address(), Duration::from_secs(5))?;
        ensure!(
            weft_tests::problems::wait_problem(&hosts[0], weft_tests::problems::Code::VxlanFailed)?
                .is_error()
        );
        // Our own device may exist but be down. Foreign devices must not have changed.
        let now = foreign(hosts[0].netns())?;
        let lines = |text: &str| {
            text.lines()
                .filter(|line| !line.contains("weft/weft/"))
                .map(str::to_owned)
                .collect::<Vec<_>>()
        };
        ensure!(
            lines(&now) == lines(&before),
            "what is foreign was touched:\n{before}\n{now}"
        );

        give(hosts[0].netns(), taken)?;
        wait_all_on(&hosts, "fastpath")?;
        wait_reaches(c1.netns(), c2.address(), Duration::from_secs(5)).map(drop)
    })
}

#[test]
fn a_foreign_vxlan_device_with_our_network_leaves_fastpath_out() -> Result<()> {
    let take = |host: &Netns| {
        host.ip("link add foreign type vxlan id 6784 dstport 6784")
            .and_then(|_| host.ip("link set foreign up"))
    };
    left_out("another VXLAN device", take, |host, _| {
        host.ip("link del foreign").map(drop)
    })
}

#[test]
fn a_foreign_device_with_our_name_leaves_fastpath_out() -> Result<()> {
    let take = |host: &Netns| host.ip("link add weft-vx type vxlan id 77 dstport 4789");
    left_out("weft-vx", take, |host, _| {
        host.ip("link del weft-vx").map(drop)
    })
}

#[test]
fn a_port_in_use_by_another_process_leaves_fastpath_out() -> Result<()> {
    let take = |host: &Netns| host.run(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 6784))?));
    left_out("UDP port is in use", take, |_, socket| {
        drop(socket);
        Ok(())
    })
}
