//! Tests VXLAN on a real kernel: containers on several hosts reach each other without a router,
//! external changes are reverted, and a VXLAN device that cannot be created blocks nothing else.

use std::net::UdpSocket;
use std::time::Duration;

use rtnetlink::{LinkBridgePort, LinkUnspec, LinkVxlan};
use weft_fastpath::link::Flag;
use weft_fastpath::{Converged, Entry, Plan, Underlay};

use crate::filter::run;
use crate::mesh::{Mesh, PORT, VNI, address, mesh, stranger, wants};
use crate::packet::{Tap, arp_request};
use crate::world::{Namespace, attach, desired_state, fastpath, host, link};

const SHORT: Duration = Duration::from_millis(500);

/// A container `number` with the address 10.32.0.`number` on each host.
pub(crate) fn containers(mesh: &Mesh) -> Vec<Namespace> {
    let make = |(at, host): (usize, &Namespace)| {
        let container = Namespace::new();
        attach(
            host,
            &container,
            &link(&format!("c{at}"), u8::try_from(at + 1).unwrap()),
        )
        .unwrap();
        container
    };
    mesh.hosts.iter().enumerate().map(make).collect()
}

pub(crate) fn udp(container: &Namespace, number: usize) -> UdpSocket {
    container.run(|| {
        let socket = UdpSocket::bind((format!("10.32.0.{number}"), 7000)).unwrap();
        socket.set_read_timeout(Some(SHORT)).unwrap();
        socket
    })
}

#[test]
fn containers_of_all_hosts_reach_each_other_over_either_underlay() {
    for (count, underlay) in [(2, Underlay::V4), (3, Underlay::V4), (3, Underlay::V6)] {
        let mesh = mesh(count, underlay);
        let containers = containers(&mesh);
        let sockets: Vec<UdpSocket> = containers
            .iter()
            .enumerate()
            .map(|(at, container)| udp(container, at + 1))
            .collect();
        let mut buffer = vec![0; 2000];
        for (from, sender) in sockets.iter().enumerate() {
            for (to, receiver) in sockets.iter().enumerate().filter(|(to, _)| *to != from) {
                // A packet of exactly the bridge's MTU.
                let datagram = vec![u8::try_from(from).unwrap(); 1450 - 28];
                sender
                    .send_to(&datagram, (format!("10.32.0.{}", to + 1), 7000))
                    .unwrap();
                let length = receiver
                    .recv(&mut buffer)
                    .unwrap_or_else(|error| panic!("{underlay:?} {error}"));
                assert_eq!(
                    buffer[..length],
                    datagram,
                    "{from} to {to} over {underlay:?}"
                );
            }
        }
        for (at, host) in mesh.hosts.iter().enumerate() {
            let desired = wants(at + 1, underlay, 1..=count);
            host.block_on(|| async {
                assert_eq!(fastpath().plan(&desired).await.unwrap(), Plan::default())
            });
        }
    }
}

#[test]
fn what_is_flooded_reaches_each_container_exactly_once() {
    let mesh = mesh(3, Underlay::V4);
    let containers = containers(&mesh);
    let mut taps: Vec<Tap> = containers
        .iter()
        .map(|container| Tap::open(container, "eth0", Duration::from_millis(300)))
        .collect();
    let broadcast = arp_request([2, 0, 0, 0, 0, 1], [10, 32, 0, 200], [10, 32, 0, 201]);
    let mut unknown = broadcast.clone();
    unknown[..6].copy_from_slice(&[2, 0, 0, 0, 0, 99]);
    let mut multicast = broadcast.clone();
    multicast[..6].copy_from_slice(&[0x33, 0x33, 0, 0, 0, 77]);
    for frame in [broadcast, unknown, multicast] {
        for _ in 0..3 {
            assert_eq!(taps[0].send(&frame).unwrap(), frame.len());
        }
        let counts: Vec<usize> = taps
            .iter_mut()
            .map(|tap| {
                let mut count = 0;
                while let Some(seen) = tap.next() {
                    count += usize::from(seen == frame);
                }
                count
            })
            .collect();
        // The sender gets its own flooded frames back, because its port is in hairpin mode.
        assert_eq!(counts, [3, 3, 3]);
    }
}

#[test]
fn a_restarted_router_adopts_the_device_and_its_entries() {
    let mesh = mesh(2, Underlay::V4);
    let host = &mesh.hosts[0];
    let before = (host.index("weft-vx"), host.index("weft"));
    host.block_on(|| async {
        assert_eq!(
            fastpath()
                .converge(&wants(1, Underlay::V4, 1..=2))
                .await
                .unwrap(),
            Converged::default()
        );
    });
    assert_eq!((host.index("weft-vx"), host.index("weft")), before);
}

#[test]
fn external_changes_to_the_device_and_its_fdb_are_reverted() {
    let mesh = mesh(2, Underlay::V4);
    let desired = wants(1, Underlay::V4, 1..=2);
    mesh.hosts[0].block_on(|| async {
        let stranger = stranger();
        let index = nix::net::if_::if_nametoindex("weft-vx").unwrap();
        let change = |message| stranger.link().change(message).execute();
        change(
            LinkBridgePort::new(index)
                .isolated(false)
                .learning(true)
                .mcast_flood(false)
                .build(),
        )
        .await
        .unwrap();
        change(
            LinkUnspec::new_with_name("weft-vx")
                .mtu(1300)
                .address(vec![2, 0, 0, 0, 0, 9])
                .build(),
        )
        .await
        .unwrap();
        change(
            LinkVxlan::new("weft-vx", VNI)
                .local([192, 0, 2, 1].into())
                .learning(true)
                .ttl(3)
                .build(),
        )
        .await
        .unwrap();
        run(
            "bridge",
            "fdb add 02:00:00:00:00:07 dev weft-vx dst 192.0.2.9 self permanent",
        );
        run("bridge", "fdb del 06:77:ab:cd:00:02 dev weft-vx self");
        run("bridge", "fdb del 0a:58:0a:20:00:02 dev weft-vx master");
        run("ip", "neigh del 10.32.0.2 dev weft");
        run(
            "ip",
            "neigh add 10.32.0.9 lladdr 02:00:00:00:00:09 dev weft nud permanent",
        );
        let report = fastpath().converge(&desired).await.unwrap();
        let mut lines: Vec<String> = report.changes.lines();
        lines.sort();
        assert_eq!(
            lines,
            [
                "ARP: 10.32.0.2 has 0a:58:0a:20:00:02",
                "VXLAN: 06:77:ab:cd:00:02 is behind 192.0.2.2:6784",
                "bridge: 0a:58:0a:20:00:02 is behind VXLAN",
                "remove: VXLAN: 02:00:00:00:00:07 is behind 192.0.2.9:6784",
                "weft-vx: MAC 02:00:00:00:00:09 -> 06:77:ab:cd:00:01",
                "weft-vx: MTU 1300 -> 1450",
                "weft-vx: VNI 65239 on UDP port 6784, sending from ports 512 to 1023 and address \
                 192.0.2.1, TTL 3, DF, learning, no UDP checksums -> VNI 65239 on UDP port 6784, \
                 sending from ports 512 to 1023 and any address, TTL 64, DF, not learning, no UDP \
                 checksums",
                "weft-vx: flooding on",
                "weft-vx: isolation on",
                "weft-vx: learning off",
            ]
        );
        assert_eq!(fastpath().plan(&desired).await.unwrap(), Plan::default());
        assert!(
            run("ip", "neigh show dev weft").contains("10.32.0.9"),
            "a foreign entry stays"
        );

        stranger.link().del_ifindex(index).execute().await.unwrap();
        fastpath().converge(&desired).await.unwrap();
        assert_eq!(fastpath().plan(&desired).await.unwrap(), Plan::default());
        stranger
            .link()
            .del_ifindex(nix::net::if_::if_nametoindex("weft").unwrap())
            .execute()
            .await
            .unwrap();
        fastpath().converge(&desired).await.unwrap();
        assert_eq!(fastpath().plan(&desired).await.unwrap(), Plan::default());
    });
    let containers = containers(&mesh);
    let (one, two) = (udp(&containers[0], 1), udp(&containers[1], 2));
    one.send_to(b"hello", "10.32.0.2:7000").unwrap();
    assert_eq!(two.recv(&mut [0; 16]).unwrap(), 5);
}

#[test]
fn a_new_port_or_vni_recreates_the_device_and_disabling_vxlan_deletes_it() {
    let host = host(&wants(1, Underlay::V6, 1..=3));
    assert!(host.has("weft-vx") && host.has("weft-v6"));
    host.block_on(|| async {
        let mut desired = wants(1, Underlay::V4, 1..=3);
        fastpath().converge(&desired).await.unwrap();
        assert!(
            nix::net::if_::if_nametoindex("weft-v6").is_err(),
            "no peer uses IPv6"
        );
        desired.vxlan.as_mut().unwrap().port = 8472;
        let old = nix::net::if_::if_nametoindex("weft-vx").unwrap();
        fastpath().converge(&desired).await.unwrap();
        desired.vxlan.as_mut().unwrap().vni = 42;
        fastpath().converge(&desired).await.unwrap();
        assert_ne!(nix::net::if_::if_nametoindex("weft-vx").unwrap(), old);
        let actual = fastpath().observe().await.unwrap();
        let to = (address(Underlay::V4, 2), PORT).into();
        assert!(
            actual.fdb.contains(&Entry::Flood { to }),
            "their port, not ours"
        );

        desired.vxlan.as_mut().unwrap().local = Some(address(Underlay::V4, 1));
        assert_eq!(
            fastpath()
                .converge(&desired)
                .await
                .unwrap()
                .changes
                .lines()
                .len(),
            1,
            "without a new device"
        );
        fastpath().converge(&desired_state()).await.unwrap();
        assert_eq!(
            fastpath().plan(&desired_state()).await.unwrap(),
            Plan::default()
        );
    });
    assert!(!host.has("weft-vx") && host.has("weft-sl"));
}

#[test]
fn a_udp_port_in_use_blocks_only_vxlan_until_it_is_free() {
    let host = Namespace::new();
    let desired = wants(1, Underlay::V4, 1..=3);
    let taken = host.run(|| UdpSocket::bind(("0.0.0.0", PORT)).unwrap());
    host.block_on(|| async {
        for _ in 0..2 {
            let report = fastpath().converge(&desired).await.unwrap();
            assert_eq!(
                report.no_vxlan[&Underlay::V4].to_string(),
                "cannot set up weft-vx: its UDP port is in use on this host"
            );
        }
        let actual = fastpath().observe().await.unwrap();
        assert!(
            actual.links["weft-sl"].flags[&Flag::Up],
            "the sleeve port is up"
        );
        let left: Vec<String> = fastpath().plan(&desired).await.unwrap().lines();
        assert!(left.contains(&"weft-vx: up".to_owned()), "{left:?}");
        drop(taken);
        // A child that another test is spawning holds a copy of the socket until its `exec`.
        for _ in 0..crate::world::POLLS {
            let sockets = std::fs::read_to_string("/proc/thread-self/net/udp").unwrap();
            if !sockets.contains(&format!(":{PORT:04X} ")) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let report = fastpath().converge(&desired).await.unwrap();
        assert_eq!(
            (report.no_vxlan, report.unmet, report.entries_error),
            Default::default()
        );
        assert_eq!(fastpath().plan(&desired).await.unwrap(), Plan::default());
    });
}

#[test]
fn a_foreign_device_with_the_name_or_the_network_leaves_vxlan_out_and_is_not_touched() {
    for (theirs, words) in [
        (
            "weft-vx",
            "interface weft-vx exists and is not ours (a VXLAN device with VNI 65239 on UDP port \
             6784",
        ),
        (
            "theirs",
            "the network exists and is not ours (another VXLAN device with VNI 65239 on UDP port \
             6784)",
        ),
    ] {
        let host = Namespace::new();
        let desired = wants(1, Underlay::V4, 1..=3);
        host.block_on(|| async {
            stranger()
                .link()
                .add(LinkVxlan::new(theirs, VNI).port(PORT).build())
                .execute()
                .await
                .unwrap();
            let before = fastpath().observe().await.unwrap().links[theirs].clone();
            for _ in 0..2 {
                let report = fastpath().converge(&desired).await.unwrap();
                let error = report.no_vxlan[&Underlay::V4].to_string();
                assert!(error.starts_with(words), "{error}");
            }
            let actual = fastpath().observe().await.unwrap();
            assert_eq!(actual.links[theirs], before);
            assert!(
                actual.links["weft-sl"].flags[&Flag::Up],
                "the sleeve port is up"
            );
            assert!(actual.fdb.hosts.is_empty());
            stranger()
                .link()
                .del_ifindex(nix::net::if_::if_nametoindex(theirs).unwrap())
                .execute()
                .await
                .unwrap();
            assert!(
                fastpath()
                    .converge(&desired)
                    .await
                    .unwrap()
                    .no_vxlan
                    .is_empty()
            );
        });
    }
}

#[test]
fn reset_removes_the_devices() {
    let host = host(&wants(1, Underlay::V6, 1..=3));
    host.block_on(|| async {
        let done = fastpath().teardown().await;
        assert_eq!((done.errors.len(), done.removed.len()), (0, 5), "{done:?}");
    });
    assert_eq!(host.interfaces().len(), 1);
}
