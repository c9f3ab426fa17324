//! Tests what is read from the host: netlink notifications, routes, the underlay MTU and kernel
//! support.
//!
//! ```text
//! host: u0 (MTU 1400, 192.0.2.1/24, default via 192.0.2.254) <-> u1, and `weft`
//! ```

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use rtnetlink::{LinkUnspec, LinkVeth, RouteMessageBuilder};
use tokio::time::timeout;
use weft_fastpath::{Desired, Fastpath, KernelNotification, Monitor};

use crate::filter::run;
use crate::world::{
    Namespace, attach, desired_state, desired_with, detach, fastpath, host, host_veth, link,
};

const SOON: Duration = Duration::from_secs(20);
const QUIET: Duration = Duration::from_millis(500);

fn stranger() -> rtnetlink::Handle {
    let (connection, handle, _) = rtnetlink::new_connection().unwrap();
    tokio::spawn(connection);
    handle
}

async fn underlay(handle: &rtnetlink::Handle) {
    handle
        .link()
        .add(LinkVeth::new("u0", "u1").mtu(1400).up().build())
        .execute()
        .await
        .unwrap();
    handle
        .link()
        .change(LinkUnspec::new_with_name("u1").up().build())
        .execute()
        .await
        .unwrap();
    let index = nix::net::if_::if_nametoindex("u0").unwrap();
    let address = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    handle
        .address()
        .add_ip(index, address, 24)
        .execute()
        .await
        .unwrap();
    let default = RouteMessageBuilder::<Ipv4Addr>::new_static()
        .gateway(Ipv4Addr::new(192, 0, 2, 254))
        .build();
    handle.route().add(default).execute().await.unwrap();
    let private = RouteMessageBuilder::<Ipv4Addr>::new_static()
        .destination_prefix(Ipv4Addr::new(10, 40, 0, 0), 16)
        .gateway(Ipv4Addr::new(192, 0, 2, 253))
        .build();
    handle.route().add(private).execute().await.unwrap();
}

/// Waits until the notifications from the setup have ended. The last one arrives after two seconds,
/// when the bridge's IPv6 address is no longer tentative.
async fn settle(monitor: &mut Monitor) {
    let tentative = || {
        let six = std::fs::read_to_string("/proc/thread-self/net/if_inet6").unwrap_or_default();
        six.lines()
            .any(|line| line.split_whitespace().nth(4) != Some("80"))
    };
    for _ in 0..100 {
        let quiet = timeout(QUIET, monitor.changed()).await.is_err();
        if quiet && !tentative() {
            return;
        }
    }
    panic!("never quiet, though nothing happens");
}

#[test]
fn a_burst_of_changes_is_reported_once() {
    let host = host(&desired_state());
    host.block_on(|| async {
        let mut monitor = Monitor::of_links().unwrap();
        settle(&mut monitor).await;

        let links = stranger().link();
        for at in 0..50 {
            let pair = LinkVeth::new(format!("a{at}"), format!("b{at}")).build();
            links.add(pair).execute().await.unwrap();
        }
        timeout(SOON, monitor.changed())
            .await
            .expect("a notification")
            .unwrap();
        assert!(
            timeout(QUIET, monitor.changed()).await.is_err(),
            "reported once"
        );

        links
            .del_ifindex(nix::net::if_::if_nametoindex("weft").unwrap())
            .execute()
            .await
            .unwrap();
        // Cancelling while notifications are coalesced does not lose them.
        assert!(
            timeout(Duration::from_millis(20), monitor.changed())
                .await
                .is_err()
        );
        timeout(SOON, monitor.changed())
            .await
            .expect("the notification is not lost")
            .unwrap();
        assert!(
            !fastpath()
                .plan(&desired_state())
                .await
                .unwrap()
                .lines()
                .is_empty()
        );
    });
}

/// Whether the pending notifications make the reconciler compare all interfaces.
async fn needs_all(monitor: &mut Monitor, fastpath: &mut Fastpath, desired: &Desired) -> bool {
    let mut needs_all = false;
    for notification in monitor.pending().unwrap() {
        needs_all |= notification == KernelNotification::Links;
        if let KernelNotification::Link(index) = notification {
            needs_all |= !fastpath.is_as_expected(index, desired, true).await.unwrap();
        }
    }
    needs_all
}

#[test]
fn only_a_plain_attach_or_detach_spares_the_comparison_of_all_interfaces() {
    let host = host(&desired_state());
    let (plain, routed) = (Namespace::new(), Namespace::new());
    routed.run(|| {
        run("ip", "link add other type bridge");
        run("ip", "address add 192.0.2.1/24 dev other");
    });
    let mut desired = desired_with(&["c1", "c2", "c3"]);
    let mut second = link("c3", 3);
    second.ifname = "eth1".to_owned();
    let id = weft_fastpath::PortId::new("c3", "eth1").unwrap();
    let (_, port) = desired.ports.pop_last().unwrap();
    desired.ports.insert(id, port);

    host.block_on(|| async {
        let mut monitor = Monitor::of_links().unwrap();
        settle(&mut monitor).await;
        let mut fastpath = fastpath();
        for (link, namespace, is_plain) in [
            (link("c1", 1), &plain, true),
            (link("c2", 2), &routed, false),
            (second, &plain, false),
        ] {
            fastpath.discovery.scan(true, None).await.unwrap();
            let (netns, netlink) = (namespace.descriptor(), namespace.netlink());
            weft_fastpath::attach(&mut fastpath, &link, netns, netlink)
                .await
                .unwrap();
            let is_full = needs_all(&mut monitor, &mut fastpath, &desired).await;
            assert_eq!(is_full, !is_plain, "{}", link.id);
            if is_plain {
                run("ip", &format!("link set {} mtu 1300", host_veth("c1")));
                assert!(needs_all(&mut monitor, &mut fastpath, &desired).await);
                detach(&mut fastpath, "c1").await;
                assert!(!needs_all(&mut monitor, &mut fastpath, &desired).await);

                let netlink = namespace.netlink();
                weft_fastpath::attach(&mut fastpath, &link, netns, netlink)
                    .await
                    .unwrap();
                assert!(!needs_all(&mut monitor, &mut fastpath, &desired).await);
            }
        }
    });
}

#[test]
fn a_socket_overrun_is_reported_as_a_change() {
    let host = host(&desired_state());
    host.block_on(|| async {
        let mut monitor = Monitor::of_links().unwrap();
        settle(&mut monitor).await;
        let links = stranger().link();
        for at in 0..2000 {
            let mtu = LinkUnspec::new_with_name("weft").mtu(1400 + at % 2);
            links.change(mtu.build()).execute().await.unwrap();
        }
        let notifications = timeout(SOON, monitor.changed())
            .await
            .expect("a notification")
            .unwrap();
        assert!(notifications.contains(&KernelNotification::Lost));
        assert!(
            timeout(QUIET, monitor.changed()).await.is_err(),
            "all of it at once"
        );
    });
}

#[test]
fn overlapping_routes_are_listed_without_default_and_without_ours() {
    let mut desired = desired_state();
    desired.addresses.insert("10.32.0.1/12".parse().unwrap());
    let host = host(&desired);
    host.block_on(|| async {
        underlay(&stranger()).await;
        for (to, second) in [("10.32.0.100", "10.32.0.3"), ("10.32.0.101", "192.0.2.9")] {
            let hops = format!("nexthop via 10.32.0.2 nexthop via {second}");
            run("ip", &format!("route add {to} {hops}"));
        }
        let needs = weft_fastpath::Needs::before_launch(
            weft_problem::Host::default(),
            desired.bridge.clone(),
            ["10.32.0.0/12".parse().unwrap()].into(),
        );
        let found = fastpath()
            .prerequisites
            .overlapping_routes(&needs)
            .await
            .unwrap();
        let found: Vec<_> = found
            .iter()
            .map(|one| (one.problem.code, one.problem.subject.as_str()))
            .collect();
        let foreign = ["10.32.0.101/32", "10.40.0.0/16"];
        assert_eq!(
            found,
            foreign.map(|to| (weft_problem::Code::RouteOverlap, to))
        );
    });
}

#[test]
fn the_container_mtu_is_the_smallest_path_mtu_minus_the_overhead() {
    let host = Namespace::new();
    host.block_on(|| async {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        assert_eq!(
            fastpath().inspector().container_mtu(&[]).await.unwrap(),
            1450,
            "nothing is known"
        );
        assert_eq!(
            fastpath()
                .inspector()
                .container_mtu(&[ip("192.0.2.9")])
                .await
                .unwrap(),
            1450,
            "no route"
        );

        underlay(&stranger()).await;
        assert_eq!(
            fastpath().inspector().container_mtu(&[]).await.unwrap(),
            1350,
            "the default route's"
        );
        assert_eq!(
            fastpath()
                .inspector()
                .container_mtu(&[ip("192.0.2.9"), ip("2001:db8::1")])
                .await
                .unwrap(),
            1350
        );
        assert_eq!(
            fastpath()
                .inspector()
                .container_mtu(&[ip("192.0.2.1")])
                .await
                .unwrap(),
            1350,
            "an address of this host"
        );

        let narrow = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(Ipv4Addr::new(192, 0, 2, 7), 32)
            .output_interface(nix::net::if_::if_nametoindex("u0").unwrap());
        let mut narrow = narrow.build();
        let limit = netlink_packet_route::route::RouteMetric::Mtu(1300);
        narrow
            .attributes
            .push(netlink_packet_route::route::RouteAttribute::Metrics(vec![
                limit,
            ]));
        stranger().route().add(narrow).execute().await.unwrap();
        assert_eq!(
            fastpath()
                .inspector()
                .container_mtu(&[ip("192.0.2.9"), ip("192.0.2.7")])
                .await
                .unwrap(),
            1250
        );
    });
}

#[test]
fn the_inspector_reports_kernel_support_and_leftovers() {
    let desired = desired_with(&["c1"]);
    let host = host(&desired);
    let (one, two) = (Namespace::new(), Namespace::new());
    attach(&host, &one, &link("c1", 1)).unwrap();
    attach(&host, &two, &link("c2", 2)).unwrap();
    let before = host.interfaces();
    host.block_on(|| async {
        let support = fastpath()
            .inspector()
            .support(Some(&desired))
            .await
            .unwrap();
        assert!(
            support
                .missing
                .iter()
                .all(|option| option.feature.is_some()),
            "{support:?}"
        );
        assert_eq!(support.leftovers, [host_veth("c2")]);
        assert_eq!(
            fastpath()
                .inspector()
                .support(None)
                .await
                .unwrap()
                .leftovers
                .len(),
            5
        );
    });
    assert_eq!(host.interfaces(), before, "asking makes nothing");
}
