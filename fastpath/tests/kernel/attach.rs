//! Tests attaching, adopting and detaching container links on a real kernel.
//!
//! ```text
//! c1: eth0 10.32.0.1/12 <-> wv... -- weft (bridge) -- wv... <-> eth0 10.32.0.2/12 :c2
//!                                host:  weft-sl <-> weft-io
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use futures_util::TryStreamExt;
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use rtnetlink::LinkVeth;
use weft_fastpath::link::Flag;
use weft_fastpath::{Converged, Plan};

use crate::mesh::stranger;
use crate::packet::{Tap, arp};
use crate::world::{
    Namespace, POLLS, assert_in_time, attach, default_via, desired_state, desired_with, detach,
    fastpath, host, host_veth, link, port,
};

const SHORT: Duration = Duration::from_millis(300);

fn udp(container: &Namespace, address: &str) -> UdpSocket {
    container.run(|| {
        let socket =
            UdpSocket::bind((address, 7000)).unwrap_or_else(|error| panic!("{address}: {error}"));
        socket.set_read_timeout(Some(SHORT)).expect("a timeout");
        socket
    })
}

/// Whether a datagram gets from one socket to the other.
fn reaches(from: &UdpSocket, to: &UdpSocket, address: &str) -> bool {
    let mut buffer = [0; 16];
    from.send_to(b"hello", (address, 7000)).is_ok()
        && to.recv(&mut buffer).is_ok_and(|n| &buffer[..n] == b"hello")
}

#[test]
fn two_containers_of_one_bridge_talk_and_one_in_conflict_does_not() {
    let host = host(&desired_state());
    let (one, two) = (Namespace::new(), Namespace::new());
    attach(&host, &one, &link("c1", 1)).unwrap();
    attach(&host, &two, &link("c2", 2)).unwrap();
    let (a, b) = (udp(&one, "10.32.0.1"), udp(&two, "10.32.0.2"));
    assert!(reaches(&a, &b, "10.32.0.2"));
    assert!(reaches(&b, &a, "10.32.0.1"));

    host.block_on(|| async { fastpath().set_port_up("c2", "eth0", false).await })
        .unwrap();
    assert!(!reaches(&a, &b, "10.32.0.2"));
    let mut desired = desired_with(&["c1", "c2"]);
    desired.ports.get_mut(&port("c2")).unwrap().up = false;
    host.block_on(|| async {
        assert_eq!(
            fastpath().plan(&desired).await.unwrap(),
            Plan::default(),
            "conflict is what is wanted"
        );
        fastpath().set_port_up("c2", "eth0", true).await.unwrap();
    });
    // The port enters the forwarding state asynchronously after it is set up.
    assert!((0..10).any(|_| reaches(&a, &b, "10.32.0.2")));
}

#[test]
fn the_container_gets_its_routes_and_ignores_router_advertisements() {
    let host = host(&desired_state());
    let container = Namespace::new();
    attach(&host, &container, &link("c1", 1)).unwrap();
    assert!(host.has(&host_veth("c1")));
    assert_eq!(container.interfaces().len(), 2);
    container.run(|| {
        let routes = std::fs::read_to_string("/proc/thread-self/net/route").unwrap();
        let mut found: Vec<(String, String)> = routes
            .lines()
            .skip(1)
            .map(|line| line.split_whitespace().collect::<Vec<_>>())
            .map(|fields| (format!("{} {}", fields[0], fields[1]), fields[7].to_owned()))
            .collect();
        found.sort();
        let expect = [
            ("eth0 00000000", "00000000"),
            ("eth0 000000E0", "000000F0"),
            ("eth0 0000200A", "0000F0FF"),
            ("eth0 FFFFFFFF", "FFFFFFFF"),
        ];
        assert_eq!(
            found,
            expect.map(|(to, mask)| (to.to_owned(), mask.to_owned()))
        );
        let setting =
            |name: &str| std::fs::read_to_string(format!("/proc/sys/net/{name}")).unwrap();
        assert_eq!(setting("ipv6/conf/eth0/accept_ra").trim(), "0");
        let six = std::fs::read_to_string("/proc/thread-self/net/if_inet6").unwrap();
        assert!(
            six.lines()
                .filter(|line| line.ends_with("eth0"))
                .all(|line| line.starts_with("fe80")),
            "{six}"
        );
        UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("lo is up");
    });
}

#[test]
fn attaching_again_changes_nothing_and_a_changed_address_is_changed() {
    let host = host(&desired_state());
    let container = Namespace::new();
    let first = attach(&host, &container, &link("c1", 1)).unwrap();
    let inside = container.index("eth0");
    let second = attach(&host, &container, &link("c1", 1)).unwrap();
    assert_eq!((second, container.index("eth0")), (first, inside));

    let third = attach(&host, &container, &link("c1", 9)).unwrap();
    assert_eq!((third, container.index("eth0")), (first, inside));
    container.run(|| {
        UdpSocket::bind(("10.32.0.9", 0)).expect("the new address is there");
        UdpSocket::bind(("10.32.0.1", 0)).expect_err("the old one is not");
    });
}

#[test]
fn a_container_sends_from_its_address_whatever_the_prefix_length() {
    let host = host(&desired_state());
    let container = Namespace::new();
    for length in [12, 31, 32] {
        let mut link = link("c1", 1);
        link.addresses = vec![format!("10.32.0.1/{length}").parse().unwrap()];
        attach(&host, &container, &link).unwrap();
        let source = container.run(|| {
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            socket.connect("10.32.0.2:7000").unwrap();
            socket.local_addr().unwrap().ip()
        });
        assert_eq!(source, Ipv4Addr::new(10, 32, 0, 1), "/{length}");
    }
}

#[test]
fn a_default_route_of_another_interface_stays() {
    let host = host(&desired_state());
    let container = Namespace::new();
    let mut first = link("c1", 1);
    first.default_routes = default_via("10.32.0.254");
    attach(&host, &container, &first).unwrap();
    let mut second = link("c1", 2);
    second.ifname = "eth1".to_owned();
    attach(&host, &container, &second).unwrap();
    container.run(|| {
        let routes = std::fs::read_to_string("/proc/thread-self/net/route").unwrap();
        let defaults: Vec<&str> = routes
            .lines()
            .filter(|line| line.split_whitespace().nth(1) == Some("00000000"))
            .collect();
        assert_eq!(defaults.len(), 1, "{routes}");
        assert!(
            defaults[0].starts_with("eth0\t00000000\tFE00200A"),
            "{routes}"
        );
    });
}

#[test]
fn a_new_container_under_an_old_id_takes_its_place() {
    let host = host(&desired_state());
    let (old, new) = (Namespace::new(), Namespace::new());
    let before = attach(&host, &old, &link("c1", 1)).unwrap();
    let after = attach(&host, &new, &link("c1", 1)).unwrap();
    assert_ne!(before, after);
    assert!(new.has("eth0") && !old.has("eth0"));
}

#[test]
fn a_restarted_router_finds_its_links_and_touches_nothing() {
    let desired = desired_with(&["c1", "c2"]);
    let host = host(&desired);
    let (one, two) = (Namespace::new(), Namespace::new());
    let ifindex = attach(&host, &one, &link("c1", 1)).unwrap();
    attach(&host, &two, &link("c2", 2)).unwrap();
    host.block_on(|| async {
        let report = fastpath().converge(&desired).await.unwrap();
        assert_eq!(report, Converged::default());
        let attached = fastpath().attached_links().await.unwrap();
        let ports: Vec<_> = attached.iter().map(|link| link.port.clone()).collect();
        assert_eq!(ports, [port("c1"), port("c2")]);
        assert_eq!(attached.first().unwrap().ifindex, ifindex);
        assert!(
            attached
                .iter()
                .all(|link| link.joined && link.up && link.carrier)
        );
    });

    drop(two);
    host.wait_without(&host_veth("c2"));
    host.block_on(|| async {
        let report = fastpath().converge(&desired).await.unwrap();
        assert_eq!(report.changes, Plan::default());
        let attached = fastpath().attached_links().await.unwrap();
        assert_eq!(
            attached
                .into_iter()
                .map(|link| link.port)
                .collect::<Vec<_>>(),
            [port("c1")]
        );
    });
}

#[test]
fn detach_removes_both_ends_and_is_idempotent() {
    let host = host(&desired_state());
    let container = Namespace::new();
    attach(&host, &container, &link("c1", 1)).unwrap();
    host.block_on(|| async {
        let mut fastpath = fastpath();
        detach(&mut fastpath, "c1").await;
        detach(&mut fastpath, "c1").await;
        detach(&mut fastpath, "never").await;
        assert!(fastpath.attached_links().await.unwrap().is_empty());
        assert_eq!(
            fastpath.plan(&desired_state()).await.unwrap(),
            Plan::default()
        );
        let error = fastpath.set_port_up("c1", "eth0", true).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "container link eth0 of c1: it does not exist"
        );
    });
    assert!(!container.has("eth0"));
}

#[test]
fn many_links_go_at_once_and_no_others_with_them() {
    let host = host(&desired_state());
    let containers = [Namespace::new(), Namespace::new(), Namespace::new()];
    for (last, container) in (1..).zip(&containers) {
        attach(&host, container, &link(&format!("c{last}"), last)).unwrap();
    }
    host.block_on(|| async {
        let stranger = stranger();
        stranger
            .link()
            .add(LinkVeth::new("stranger", "other").build())
            .execute()
            .await
            .unwrap();
        let mut fastpath = fastpath();
        let ports = BTreeSet::from(["never", "c1", "c2"].map(port));
        assert_eq!(fastpath.detach_all(&ports).await, BTreeMap::new());
        let attached = fastpath.attached_links().await.unwrap();
        assert_eq!(
            attached
                .iter()
                .map(|link| link.port.clone())
                .collect::<Vec<_>>(),
            [port("c3")]
        );
        assert_eq!(
            fastpath.detach_all(&ports).await,
            BTreeMap::new(),
            "they are gone already"
        );
    });
    let gone = containers
        .each_ref()
        .map(|container| !container.has("eth0"));
    assert_eq!(gone, [true, true, false]);
    assert!(host.has("stranger") && !host.has(&host_veth("c1")));
}

#[test]
fn a_foreign_link_in_the_removal_group_is_not_deleted() {
    let host = host(&desired_state());
    let (one, two) = (Namespace::new(), Namespace::new());
    attach(&host, &one, &link("c1", 1)).unwrap();
    attach(&host, &two, &link("c2", 2)).unwrap();
    // Another program already uses the link group that this removal will pick.
    let group = 1 << 31 | host.index(&host_veth("c1"));
    host.block_on(|| async {
        let taken = LinkVeth::new("stranger", "other").link_group(group).build();
        stranger().link().add(taken).execute().await.unwrap();
        assert_eq!(
            fastpath()
                .detach_all(&BTreeSet::from(["c1", "c2"].map(port)))
                .await,
            BTreeMap::new()
        );
    });
    assert!(host.has("stranger"));
    assert!(!one.has("eth0") && !two.has("eth0"));
}

#[test]
fn a_container_link_has_one_queue() {
    let host = host(&desired_state());
    let container = Namespace::new();
    let made = attach(&host, &container, &link("c1", 1)).unwrap();
    host.block_on(|| async {
        let ends = stranger()
            .link()
            .dump()
            .match_ifindex(made)
            .execute()
            .try_next()
            .await
            .unwrap();
        let queues = |link: LinkMessage| {
            let mut kinds = link.attributes.into_iter();
            kinds.find_map(|kind| {
                if let LinkAttribute::NumTxQueues(number) = kind {
                    Some(number)
                } else {
                    None
                }
            })
        };
        assert_eq!(
            ends.and_then(queues),
            Some(1),
            "each further one costs a grace period twice"
        );
    });
}

#[test]
fn a_container_announces_itself_at_once_and_again_after_a_second() {
    let host = host(&desired_state());
    let container = Namespace::new();
    let mut tap = Tap::open(&host, "weft-io", Duration::from_millis(100));
    let netlink = container.netlink();
    let heard = |tap: &mut Tap| {
        let mut count = 0;
        while let Some(frame) = tap.next() {
            let own = [10, 32, 0, 1];
            let gratuitous = arp(frame).is_some_and(|arp| arp.sender == own && arp.target == own);
            count += u32::from(gratuitous && frame.starts_with(&[0xff; 6]));
        }
        count
    };
    host.block_on(|| async {
        weft_fastpath::attach(
            &mut fastpath(),
            &link("c1", 1),
            container.descriptor(),
            netlink,
        )
        .await
        .unwrap();
        // The task that repeats it shares this thread, and runs only while the test awaits.
        assert!(
            (0..POLLS).any(|_| heard(&mut tap) >= 1),
            "not announced at attach"
        );
        let begin = tokio::time::Instant::now();
        for _ in 0..POLLS {
            tokio::time::sleep(Duration::from_millis(100)).await;
            if heard(&mut tap) >= 1 {
                return assert_in_time(begin.elapsed(), Duration::from_millis(1600));
            }
        }
        panic!("the gratuitous ARP was not repeated");
    });
}

#[test]
fn a_repeated_attach_that_changes_no_address_is_not_announced() {
    let host = host(&desired_state());
    let container = Namespace::new();
    // The runtime of an attach ends with it, so the announcement is not repeated.
    attach(&host, &container, &link("c1", 1)).unwrap();
    let mut tap = Tap::open(&host, "weft-io", Duration::from_millis(100));
    attach(&host, &container, &link("c1", 1)).unwrap();
    while let Some(frame) = tap.next() {
        assert!(arp(frame).is_none());
    }
}

#[test]
fn the_port_is_a_hairpin_and_not_isolated() {
    let host = host(&desired_state());
    let container = Namespace::new();
    attach(&host, &container, &link("c1", 1)).unwrap();
    host.block_on(|| async {
        let flags = fastpath().observe().await.unwrap().links[&host_veth("c1")]
            .flags
            .clone();
        assert_eq!(
            (flags[&Flag::Hairpin], flags[&Flag::Isolated]),
            (true, false)
        );
    });
}

#[test]
fn an_attachment_does_not_keep_its_container_alive() {
    let host = host(&desired_state());
    let container = Namespace::new();
    let netlink = container.netlink();
    host.block_on(|| async {
        let mut fastpath = fastpath();
        weft_fastpath::attach(
            &mut fastpath,
            &link("c1", 1),
            container.descriptor(),
            netlink,
        )
        .await
        .unwrap();
        drop(container);
        for _ in 0..POLLS {
            if fastpath.attached_links().await.unwrap().is_empty() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        panic!("something of ours still holds the namespace");
    });
}

#[test]
fn concurrent_dumps_all_succeed() {
    let host = host(&desired_state());
    host.block_on(|| async {
        let (connection, handle, _) = rtnetlink::new_connection().unwrap();
        tokio::spawn(connection);
        // Enough links that a dump needs several reads. With many more, decoding the other dumps on
        // a busy machine would use up the timeout of the last one.
        for at in 0..20 {
            handle
                .link()
                .add(LinkVeth::new(format!("a{at}"), format!("b{at}")).build())
                .execute()
                .await
                .unwrap();
        }
        let fastpath = fastpath();
        let looks = std::iter::repeat_with(|| fastpath.observe()).take(4);
        for look in futures_util::future::join_all(looks).await {
            assert_eq!(look.unwrap().links.len(), 44);
        }
    });
}

/// As in an unprivileged pod, where `/proc/sys` is read-only and only netlink works.
#[test]
fn read_only_sysctls_are_reported_and_the_rest_converges() {
    let (host, container) = (Namespace::new(), Namespace::new());
    let netlink = container.netlink();
    host.run(|| {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let bind = |flags| {
            mount(
                Some("/proc/sys"),
                "/proc/sys",
                None::<&str>,
                flags,
                None::<&str>,
            )
            .unwrap()
        };
        mount(
            None::<&str>,
            "/",
            None::<&str>,
            MsFlags::MS_REC | MsFlags::MS_PRIVATE,
            None::<&str>,
        )
        .unwrap();
        // A user namespace may neither uncover what is mounted below, nor lift a restriction.
        let restrictions = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        bind(MsFlags::MS_BIND | MsFlags::MS_REC);
        bind(MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY | restrictions);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let report = fastpath().converge(&desired_state()).await.unwrap();
            let unmet: Vec<String> = report.unmet.iter().map(ToString::to_string).collect();
            assert_eq!(
                unmet,
                ["weft", "weft-io"].map(|link| {
                    format!(
                        "cannot set IPv6 router advertisements of {link}: the file system \
                         is read-only"
                    )
                })
            );
            weft_fastpath::attach(
                &mut fastpath(),
                &link("c1", 1),
                container.descriptor(),
                netlink,
            )
            .await
            .unwrap();
            assert_eq!(
                fastpath()
                    .plan(&desired_state())
                    .await
                    .unwrap()
                    .lines()
                    .len(),
                2,
                "it is still wanted"
            );
        });
    });
    container.run(|| UdpSocket::bind(("10.32.0.1", 0)).expect("attached all the same"));
}
