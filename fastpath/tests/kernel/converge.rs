//! Tests the convergence of the bridge and its sleeve port.
//!
//! ```text
//! host: weft (bridge) -- weft-sl <-> weft-io
//! ```

use ipnet::IpNet;
use netlink_packet_route::link::{InfoData, InfoVeth};
use rtnetlink::{LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVeth};
use weft_fastpath::link::{Flag, Owner};
use weft_fastpath::names::GROUP;
use weft_fastpath::{Change, Converged, Error, Plan, Sleeve};

use crate::world::{
    MTU, Namespace, attach, desired_state, desired_with, fastpath, host, host_veth, link,
};

/// Opens a netlink connection that plays another program on the host.
fn stranger() -> rtnetlink::Handle {
    let (connection, handle, _) = rtnetlink::new_connection().unwrap();
    tokio::spawn(connection);
    handle
}

#[test]
fn an_empty_host_converges_and_a_second_pass_changes_nothing() {
    let host = Namespace::new();
    host.block_on(|| async {
        let mut fastpath = fastpath();
        let planned = fastpath.plan(&desired_state()).await.unwrap();
        let report = fastpath.converge(&desired_state()).await.unwrap();
        assert_eq!(report.changes, planned, "it does what it said");
        assert_eq!(report.unmet, []);
        assert_eq!(
            fastpath.plan(&desired_state()).await.unwrap(),
            Plan::default()
        );
        assert_eq!(
            fastpath.converge(&desired_state()).await.unwrap(),
            Converged::default()
        );

        let actual = fastpath.observe().await.unwrap();
        let port = &actual.links["weft-sl"];
        assert!(port.flags[&Flag::Isolated]);
        assert!(!port.flags[&Flag::Offloads]);
        assert_eq!(port.bridge.as_deref(), Some("weft"));
        let bridge = &actual.links["weft"];
        assert_eq!((bridge.mac, bridge.mtu), (Some(desired_state().mac), MTU));
    });
}

#[test]
fn external_changes_are_reverted_with_a_minimal_plan() {
    let host = host(&desired_state());
    host.block_on(|| async {
        let links = stranger().link();
        let name = LinkUnspec::new_with_name;
        for message in [
            name("weft")
                .mtu(1300)
                .address(vec![2, 0, 0, 0, 0, 9])
                .build(),
            name("weft-sl").nocontroller().build(),
            name("weft-io").down().arp(true).alias("mine").build(),
            LinkMessageBuilder::<LinkBridge>::new("weft")
                .mcast_snooping(true)
                .no_linklocal_learn(false)
                .group_fwd_mask(Default::default())
                .build(),
        ] {
            links.change(message).execute().await.unwrap();
        }
        // A foreign alias makes the interface foreign despite its name, so it is reported and not
        // adopted.
        let error = fastpath().converge(&desired_state()).await.unwrap_err();
        assert!(matches!(error, Error::Conflict { .. }), "{error}");
        links
            .change(name("weft-io").alias("").build())
            .execute()
            .await
            .unwrap();

        let report = fastpath().converge(&desired_state()).await.unwrap();
        let mut lines: Vec<String> = report.changes.lines();
        lines.sort();
        assert_eq!(
            lines,
            [
                "weft-io: NOARP and rp_filter on",
                "weft-io: set alias weft/weft/capture",
                "weft-io: up",
                "weft-sl: isolation on",
                "weft-sl: join bridge weft",
                "weft-sl: learning off",
                "weft-sl: proxy ARP on",
                "weft: MAC 02:00:00:00:00:09 -> 0e:11:22:33:44:55",
                "weft: MTU 1300 -> 1450",
                "weft: learning from link-local frames off",
                "weft: multicast snooping off",
                "weft: unfiltered LLDP off",
            ]
        );
        assert_eq!(
            fastpath().plan(&desired_state()).await.unwrap(),
            Plan::default()
        );
    });
}

#[test]
fn a_deleted_bridge_is_recreated_and_keeps_its_existing_ports() {
    let desired = desired_with(&["c1"]);
    let host = host(&desired);
    let container = Namespace::new();
    attach(&host, &container, &link("c1", 1)).unwrap();
    let before = (host.index(&host_veth("c1")), host.index("weft-sl"));
    host.block_on(|| async {
        stranger()
            .link()
            .del_ifindex(nix::net::if_::if_nametoindex("weft").unwrap())
            .execute()
            .await
            .unwrap();
        fastpath().converge(&desired).await.unwrap();
        assert_eq!(fastpath().plan(&desired).await.unwrap(), Plan::default());
        let attached = fastpath().attached_links().await.unwrap();
        assert_eq!(attached.len(), 1);
        assert!(
            attached
                .iter()
                .all(|link| link.joined && link.up && link.carrier),
            "{attached:?}"
        );
    });
    assert_eq!(
        (host.index(&host_veth("c1")), host.index("weft-sl")),
        before
    );
}

#[test]
fn a_foreign_interface_with_a_wanted_name_is_refused_and_nothing_is_touched() {
    for foreign in ["weft", "weft-io", "weft-sl"] {
        let host = Namespace::new();
        host.block_on(|| async {
            stranger()
                .link()
                .add(LinkMessageBuilder::<LinkBridge>::new(foreign).build())
                .execute()
                .await
                .unwrap();
            let before = fastpath().observe().await.unwrap();
            let error = fastpath().converge(&desired_state()).await.unwrap_err();
            assert_eq!(
                error.to_string(),
                format!(
                    "interface {foreign} exists and is not ours (a bridge); remove it or choose \
                     another name"
                )
            );
            assert_eq!(fastpath().observe().await.unwrap(), before);
            let torn = fastpath().teardown().await;
            assert_eq!((torn.removed.len(), torn.errors.len()), (0, 0));
            assert_eq!(fastpath().observe().await.unwrap(), before);
        });
    }
}

#[test]
fn offloads_are_switched_both_ways_on_the_port_only() {
    let host = host(&desired_state());
    host.block_on(|| async {
        for offloads in [true, false] {
            let mut desired = desired_state();
            desired.sleeve = Some(Sleeve { offloads });
            let report = fastpath().converge(&desired).await.unwrap();
            let switch = Change::Set {
                link: "weft-sl".into(),
                flag: Flag::Offloads,
                on: offloads,
            };
            assert_eq!(
                report.changes,
                Plan {
                    links: vec![switch],
                    ..Plan::default()
                }
            );
            assert_eq!(fastpath().plan(&desired).await.unwrap(), Plan::default());
        }
    });
}

#[test]
fn the_hosts_own_addresses_come_and_go_and_others_stay() {
    let net = |text: &str| text.parse::<IpNet>().unwrap();
    let host = host(&desired_state());
    host.block_on(|| async {
        let index = nix::net::if_::if_nametoindex("weft").unwrap();
        let theirs = net("10.40.0.9/16");
        stranger()
            .address()
            .add_ip(index, theirs.addr(), theirs.prefix_len())
            .execute()
            .await
            .unwrap();

        let mut desired = desired_state();
        desired
            .addresses
            .extend([net("10.32.0.1/12"), net("10.32.0.2/12"), net("fd00::1/64")]);
        let changes = fastpath().converge(&desired).await.unwrap().changes;
        assert_eq!(
            changes.lines().len(),
            4,
            "the three, and a link-local one for IPv6: {changes:?}"
        );
        assert_eq!(fastpath().plan(&desired).await.unwrap(), Plan::default());

        // The first address of a subnet is the primary, and the kernel may delete the secondary
        // with it.
        desired.addresses.remove(&net("10.32.0.1/12"));
        fastpath().converge(&desired).await.unwrap();
        let mut addresses = desired.addresses.clone();
        addresses.extend([net("192.0.0.8/32"), net("fe80::c11:22ff:fe33:4455/64")]);
        assert_eq!(
            fastpath().observe().await.unwrap().links["weft"].addresses,
            addresses
        );

        fastpath().converge(&desired_state()).await.unwrap();
        let error = stranger()
            .address()
            .add_ip(index, theirs.addr(), theirs.prefix_len())
            .execute()
            .await;
        assert!(error.is_err(), "the foreign address still exists");
    });
}

#[test]
fn a_smaller_foreign_port_does_not_pull_the_bridge_down_for_long() {
    let host = host(&desired_state());
    host.block_on(|| async {
        let links = stranger().link();
        let bridge = nix::net::if_::if_nametoindex("weft").unwrap();
        links
            .add(LinkVeth::new("a", "b").mtu(1280).controller(bridge).build())
            .execute()
            .await
            .unwrap();
        let report = fastpath().converge(&desired_state()).await.unwrap();
        assert!(report.changes.lines().len() <= 1, "{report:?}");
        let actual = fastpath().observe().await.unwrap();
        assert_eq!(actual.links["weft"].mtu, MTU);
        assert_eq!(
            actual.links["a"].bridge.as_deref(),
            Some("weft"),
            "their port stays"
        );
    });
}

#[test]
fn an_interface_without_an_alias_is_adopted_after_a_crash() {
    let host = Namespace::new();
    host.block_on(|| async {
        let peer = LinkUnspec::new_with_name("weft-sl")
            .link_group(GROUP)
            .build();
        let pair = LinkVeth::new("weft-io", "unused")
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]));
        stranger()
            .link()
            .add(pair.link_group(GROUP).build())
            .execute()
            .await
            .unwrap();
        let before = nix::net::if_::if_nametoindex("weft-sl").unwrap();
        assert_eq!(
            fastpath().observe().await.unwrap().links["weft-sl"].owner,
            Owner::Unmarked
        );

        fastpath().converge(&desired_state()).await.unwrap();
        assert_eq!(
            fastpath().plan(&desired_state()).await.unwrap(),
            Plan::default()
        );
        assert_eq!(nix::net::if_::if_nametoindex("weft-sl").unwrap(), before);
    });
}

#[test]
fn a_container_link_without_an_alias_is_removed_if_it_is_a_port_of_our_bridge() {
    let host = host(&desired_state());
    host.block_on(|| async {
        let weft = nix::net::if_::if_nametoindex("weft").unwrap();
        for (name, other) in [("wv1", "in1"), ("wv2", "in2"), ("theirs", "in3")] {
            let mut pair = LinkVeth::new(name, other);
            if name != "theirs" {
                pair = pair.link_group(GROUP);
            }
            if name != "wv2" {
                pair = pair.controller(weft);
            }
            stranger().link().add(pair.build()).execute().await.unwrap();
        }
        fastpath().converge(&desired_state()).await.unwrap();
        assert_eq!(
            fastpath().plan(&desired_state()).await.unwrap(),
            Plan::default()
        );
    });
    assert!(
        !host.has("wv1") && !host.has("in1"),
        "a router crashed before it could write the alias"
    );
    assert!(
        host.has("wv2"),
        "the router of another bridge may just be making it"
    );
    assert!(host.has("theirs"));
}

#[test]
fn a_sleeve_that_is_not_wanted_is_removed() {
    let host = host(&desired_state());
    host.block_on(|| async {
        let mut desired = desired_state();
        desired.sleeve = None;
        fastpath().converge(&desired).await.unwrap();
        assert_eq!(fastpath().plan(&desired).await.unwrap(), Plan::default());
    });
    assert!(host.has("weft") && !host.has("weft-sl") && !host.has("weft-io"));
}

#[test]
fn reset_leaves_no_interface_of_ours_and_all_of_others() {
    let host = host(&desired_state());
    let container = Namespace::new();
    attach(&host, &container, &link("c1", 1)).unwrap();
    host.block_on(|| async {
        stranger()
            .link()
            .add(LinkVeth::new("theirs", "other").build())
            .execute()
            .await
            .unwrap();
        let done = fastpath().teardown().await;
        assert_eq!(done.errors, []);
        assert_eq!(done.removed.len(), 4, "{done:?}");
        assert_eq!(fastpath().teardown().await.removed, Vec::<String>::new());
    });
    let mut left = host.interfaces();
    left.sort();
    assert_eq!(left, ["lo", "other", "theirs"]);
    assert!(!container.has("eth0"));
}
