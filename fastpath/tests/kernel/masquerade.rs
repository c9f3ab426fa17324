//! Tests that containers reach external networks with the host's address, and each other with their
//! own.
//!
//! ```text
//!  c1 10.32.0.1 -- weft 10.32.0.254 (host) u0 192.0.2.1/24 ------ p0 192.0.2.2/24 (world)
//!  c2 10.32.0.2 --/                                               no route back
//! ```

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::Duration;

use weft_fastpath::{HostRules, Masquerade};

use crate::filter::{ip, run};
use crate::firewall::{plan_removal, write_policy};
use crate::world::{Namespace, attach, default_via, desired_with, fastpath, host, link};

const SOON: Duration = Duration::from_secs(20);
const NEVER: Duration = Duration::from_millis(200);
const GATEWAY: &str = "10.32.0.254";

pub(crate) struct World {
    pub(crate) host: Namespace,
    pub(crate) world: Namespace,
    pub(crate) one: Namespace,
    pub(crate) two: Namespace,
}

impl World {
    pub(crate) fn new() -> Self {
        let mut desired = desired_with(&["c1", "c2"]);
        desired
            .addresses
            .insert(format!("{GATEWAY}/12").parse().unwrap());
        let (host, world) = (host(&desired), Namespace::new());
        let (one, two) = (Namespace::new(), Namespace::new());
        for (id, last, container) in [("c1", 1, &one), ("c2", 2, &two)] {
            let mut link = link(id, last);
            link.default_routes = default_via(GATEWAY);
            attach(&host, container, &link).unwrap();
        }
        let namespace = format!(
            "/proc/{}/fd/{}",
            std::process::id(),
            world.descriptor().as_raw_fd()
        );
        host.run(|| {
            run(
                "ip",
                &format!("link add u0 type veth peer name p0 netns {namespace}"),
            );
            run("ip", "link set u0 up");
            run("ip", "address add 192.0.2.1/24 dev u0");
        });
        world.run(|| {
            run("ip", "link set p0 up");
            run("ip", "address add 192.0.2.2/24 dev p0");
        });
        Self {
            host,
            world,
            one,
            two,
        }
    }
}

pub(crate) fn policy() -> HostRules {
    HostRules {
        masquerade: Some(Masquerade::new("10.32.0.0/12".parse().unwrap())),
        ..HostRules::default()
    }
}

/// Converges like a freshly started router, and expects no failures.
pub(crate) fn converge(host: &Namespace, policy: &HostRules) -> Vec<String> {
    host.block_on(|| async { write_policy(&mut fastpath(), policy).await })
}

/// Sends a datagram. Returns its source as the receiver sees it and whether the reply arrives, or
/// `None` if it is lost.
pub(crate) fn asks(
    from: &Namespace,
    to: &Namespace,
    address: &str,
    wait: Duration,
) -> Option<(SocketAddr, bool)> {
    let receiver = to.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    let port = receiver.local_addr().unwrap().port();
    receiver.set_read_timeout(Some(wait)).unwrap();
    let sender = from.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    sender.set_read_timeout(Some(wait)).unwrap();
    sender.send_to(b"who am I?", (ip(address), port)).unwrap();
    let asker = match receiver.recv_from(&mut [0; 100]) {
        Ok((_, asker)) => asker,
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
            return None;
        }
        Err(error) => panic!("{error}"),
    };
    let answered = receiver.send_to(b"you", asker).is_ok() && sender.recv(&mut [0; 100]).is_ok();
    Some((asker, answered))
}

const CREATED: [&str; 1] = ["create the rules for packets: the table is missing"];
const DELETED: [&str; 1] = ["delete the rules for packets"];

#[test]
fn external_traffic_is_masqueraded_and_replies_return() {
    let world = World::new();
    assert_eq!(converge(&world.host, &policy()), CREATED);
    assert_eq!(
        converge(&world.host, &policy()),
        Vec::<String>::new(),
        "a restart finds it right"
    );
    assert_eq!(
        asks(&world.one, &world.world, "192.0.2.2", NEVER),
        None,
        "the host does not forward yet"
    );
    world.host.run(crate::firewall::switch_forwarding_on);

    let (asker, answered) = asks(&world.one, &world.world, "192.0.2.2", SOON).expect("it arrives");
    assert_eq!((asker.ip(), answered), (ip("192.0.2.1"), true));
    let (asker, answered) = asks(&world.one, &world.two, "10.32.0.2", SOON).expect("it arrives");
    assert_eq!((asker.ip(), answered), (ip("10.32.0.1"), true), "bridged");
    let (asker, _) = asks(&world.one, &world.host, GATEWAY, SOON).expect("it arrives");
    assert_eq!(asker.ip(), ip("10.32.0.1"), "to the host itself");

    // The control: without the rule, the external host sees the container's address.
    assert_eq!(converge(&world.host, &HostRules::default()), DELETED);
    let (asker, answered) = asks(&world.two, &world.world, "192.0.2.2", NEVER).expect("it arrives");
    assert_eq!((asker.ip(), answered), (ip("10.32.0.2"), false));
}

#[test]
fn what_the_host_sends_to_a_service_has_its_address_on_the_bridge_and_others_keep_theirs() {
    let world = World::new();
    world.host.run(|| {
        crate::firewall::switch_forwarding_on();
        std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1").unwrap();
        run("ip", "route add default via 192.0.2.2");
        for hook in ["OUTPUT", "PREROUTING"] {
            run(
                "iptables",
                &format!("-t nat -A {hook} -d 10.96.0.10 -j DNAT --to-destination 10.32.0.2"),
            );
        }
    });
    world
        .world
        .run(|| run("ip", "route add 10.96.0.10 via 192.0.2.1"));
    let asker = |from| asks(from, &world.two, "10.96.0.10", SOON).expect("it arrives");
    assert_eq!(
        asker(&world.host).0.ip(),
        ip("192.0.2.1"),
        "the address of another interface"
    );
    converge(&world.host, &policy());
    let (host, answered) = asker(&world.host);
    assert_eq!((host.ip(), answered), (ip(GATEWAY), true));
    assert_eq!(
        asker(&world.world).0.ip(),
        ip(GATEWAY),
        "as if the container were on another host"
    );
    let mut here = policy();
    here.masquerade
        .as_mut()
        .unwrap()
        .here
        .insert(ip("10.32.0.2"));
    converge(&world.host, &here);
    let (outside, answered) = asker(&world.world);
    assert_eq!((outside.ip(), answered), (ip("192.0.2.2"), true));
}

#[test]
fn within_the_range_and_to_other_networks_on_the_bridge_addresses_are_kept() {
    let world = World::new();
    converge(&world.host, &policy());
    world.host.run(|| {
        crate::firewall::switch_forwarding_on();
        // A part of the range behind another interface, and a network outside of the range on the
        // bridge.
        run("ip", "route add 10.40.0.0/16 via 192.0.2.2");
        run("ip", "address add 172.30.0.1/24 dev weft");
    });
    world.world.run(|| {
        run("ip", "address add 10.40.0.9/32 dev p0");
        run("ip", "route add 10.32.0.0/16 via 192.0.2.1");
    });
    world
        .one
        .run(|| run("ip", &format!("route add 10.40.0.9 via {GATEWAY}")));
    world
        .two
        .run(|| run("ip", "address add 172.30.0.2/24 dev eth0"));
    let (asker, _) = asks(&world.one, &world.world, "10.40.0.9", SOON).expect("it arrives");
    assert_eq!(asker.ip(), ip("10.32.0.1"));
    let (asker, _) = asks(&world.one, &world.two, "172.30.0.2", SOON).expect("it arrives");
    assert_eq!(asker.ip(), ip("10.32.0.1"));
}

#[test]
fn nft_lists_the_masquerade_and_external_changes_are_reverted() {
    let host = host(&desired_with(&[]));
    converge(&host, &policy());
    let shown = host.run(|| run("nft", "list table inet weft_latch-weft"));
    for line in [
        "type nat hook postrouting priority srcnat; policy accept;",
        "ip saddr 10.32.0.0/12 ip daddr != 10.32.0.0/12 ip daddr != 224.0.0.0/4 oifname != \
         \"weft\" masquerade fully-random comment \"containers to external networks\"",
        "tcp sport >= 1024 masquerade to :32768-60999 fully-random",
        "ip saddr != 10.32.0.0/12 ip daddr 10.32.0.0/12 oifname \"weft\" fib saddr type local \
         masquerade fully-random comment \"this host to containers\"",
    ] {
        assert!(shown.contains(line), "{shown}");
    }
    for (command, expected) in [
        ("flush ruleset", &CREATED[..]),
        (
            "flush chain inet weft_latch-weft masquerade/postrouting",
            &["rules for packets: rewrite masquerade/postrouting"],
        ),
        (
            "insert rule inet weft_latch-weft masquerade/postrouting masquerade",
            &["rules for packets: rewrite masquerade/postrouting"],
        ),
    ] {
        host.run(|| run("nft", command));
        assert_eq!(converge(&host, &policy()), expected, "{command}");
    }
    host.block_on(|| async {
        let mut fastpath = fastpath();
        assert_eq!(plan_removal(&fastpath), DELETED);
        let done = fastpath.teardown().await;
        assert!(
            done.removed
                .contains(&"nftables table inet weft_latch-weft".to_owned()),
            "{done:?}"
        );
        assert!(
            write_policy(&mut fastpath, &HostRules::default())
                .await
                .is_empty()
        );
    });
    assert_eq!(host.run(|| run("nft", "list ruleset")), "");
}
