//! Reads the golden file of every kind of entry.

use std::net::IpAddr;
use std::time::Duration;

use weft_api::{DeniedConnection, PodName};
use weft_fastpath::MacAddr;
use weft_fastpath::nat::Protocol;
use weft_gossip::golden::Golden;
use weft_gossip::schema::{self, Message as _, Schema as _};
use weft_gossip::{ClusterId, Incarnation, PeerName};
use weft_ipam::address::Span;
use weft_ipam::arbiter::{Lessee, Timestamp};
use weft_ipam::published::{Ballot, Decree, Goal, Vote};
use weft_ipam::ring::{Assignment, Epoch};
use weft_sleeve::suite::Suites;

use super::*;
use crate::containers::attachments::Pod;
use crate::containers::entries::Naming;
use crate::peers::datapath::{Fastpath, Plaintext};
use crate::policy::host_ports::Publisher;
use crate::vip::binding::FixedHost;
use crate::vip::election::CandidateState;
use crate::vip::ports::{Place, Ports};

const MACHINE_NAME: &str = include_str!("../../../../tests/golden/0.3/entries/machine-name.txt");
const ROUTER: &str = include_str!("../../../../tests/golden/0.1/entries/router.txt");
const REGISTRATION: &str = include_str!("../../../../tests/golden/0.1/entries/registration.txt");
const HOST_PORTS: &str = include_str!("../../../../tests/golden/0.1/entries/host-ports.txt");
const MTU: &str = include_str!("../../../../tests/golden/0.1/entries/mtu.txt");
const ROUTES: &str = include_str!("../../../../tests/golden/0.1/entries/routes.txt");
const LINKS: &str = include_str!("../../../../tests/golden/0.1/entries/links.txt");
const ROUTE_CHOICE: &str = include_str!("../../../../tests/golden/0.1/entries/route-choice.txt");
const MULTICAST: &str = include_str!("../../../../tests/golden/0.1/entries/multicast.txt");
const SNAT: &str = include_str!("../../../../tests/golden/0.1/entries/snat.txt");
const PORTS: &str = include_str!("../../../../tests/golden/0.3/entries/ports.txt");
const HOST_EGRESS: &str = include_str!("../../../../tests/golden/0.3/entries/host-egress.txt");
const LISTING: &str = include_str!("../../../../tests/golden/0.4/entries/listing.txt");
/// Every golden file with entries.
const FILES: &[&str] = &[
    LISTING,
    MACHINE_NAME,
    HOST_EGRESS,
    PORTS,
    ROUTER,
    HOST_PORTS,
    REGISTRATION,
    MTU,
    ROUTES,
    LINKS,
    ROUTE_CHOICE,
    MULTICAST,
    SNAT,
    include_str!("../../../../tests/golden/0.4/entries/host-networks.txt"),
    include_str!("../../../../tests/golden/0.1/entries/mesh.txt"),
    include_str!("../../../../tests/golden/0.1/entries/no-tunnel.txt"),
];

const PEER: PeerName = PeerName::from_u64(0x0102_0304_0506_0708);
const MAC: MacAddr = MacAddr::new([0x0a, 0x58, 10, 32, 0, 2]);
const NOON: Timestamp = Timestamp(1_767_268_800_000);

fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

fn offer() -> Offer {
    Offer {
        sleeve: Some(6783),
        fastpath: Fastpath::Port(6784),
        vni: 7,
        plaintext: Plaintext::Everywhere,
        native: Some(MAC),
        suites: Suites::accepted(true),
        sleeve_versions: 2..=3,
    }
}

fn peers(golden: &mut Golden) {
    golden.entry(
        "software",
        &(),
        &Software {
            version: "0.1.0".into(),
        },
    );
    let problems = HostProblems {
        errors: vec!["firewall-drops".into()],
        warnings: vec!["sysctl".into()],
    };
    golden.entry("host-problems", &(), &problems);
    golden.entry("offer", &(), &offer());
    let plaintext = Plaintext::Within(vec![parse("192.0.2.0/24"), parse("2001:db8::/32")]);
    golden.entry(
        "offer-without-fastpath",
        &(),
        &Offer {
            fastpath: Fastpath::SwitchedOff,
            plaintext,
            ..offer()
        },
    );
    let fastpath = Fastpath::Impossible("no VXLAN".into());
    golden.entry(
        "offer-without-vxlan",
        &(),
        &Offer {
            sleeve: None,
            fastpath,
            native: None,
            ..offer()
        },
    );
    let addresses = [parse("10.32.0.2"), parse("fd00::2")].into();
    golden.entry(
        "endpoint",
        &MAC,
        &Endpoint {
            addresses,
            moves: 3,
            attached: true,
            ..Endpoint::default()
        },
    );
    golden.entry(
        "endpoint-pinned",
        &MAC,
        &Endpoint {
            is_pinned: true,
            ..Endpoint::default()
        },
    );
    golden.entry(
        "link-quality",
        &PEER,
        &LinkQuality {
            round_trip: 300,
            loss: 5,
            is_full: false,
        },
    );
    golden.entry("relayed-peer", &PEER, &RelayedPeer);
    golden.entry("vxlan-source", &PEER, &VxlanSource(parse("192.0.2.9")));
    golden.entry("remove-after", &(), &RemoveAfter(Duration::from_secs(600)));
    let vote = RemovalVote {
        is_proposal: true,
        incarnation: Some(Incarnation(4)),
        silence: Duration::from_secs(9),
    };
    golden.entry("removal-vote", &PEER, &vote);
}

fn ipam(golden: &mut Golden) {
    let cluster_id = ClusterId::from_bytes([0xc1; 16]);
    let ballot = |round| Ballot {
        round,
        proposer: PEER,
    };
    let vote = Vote {
        promised: Some(ballot(3)),
        accepted: Some((
            ballot(2),
            Decree {
                cluster_id,
                members: vec![PEER],
            },
        )),
    };
    let summary = AllocatorSummary {
        range: parse("10.32.0.0/12"),
        cluster: Some(cluster_id),
        free: 1000,
        vote: Some(vote),
        awaited: vec!["host2".into()],
    };
    golden.entry("allocator-summary", &(), &summary);
    let assignment = Assignment {
        owner: PEER,
        epoch: Epoch {
            fence: 1,
            grant: 2,
            bid: 3,
        },
    };
    let span = Span::new(0x0a20_0000, 0x0a20_00ff).unwrap();
    golden.entry("segment", &span.first(), &Segment { span, assignment });
    golden.entry(
        "query-within",
        &9,
        &Query {
            goal: Goal::Within(parse("10.32.0.0/24")),
            asked: [PEER].into(),
        },
    );
    golden.entry(
        "query-exactly",
        &9,
        &Query {
            goal: Goal::Exactly(0x0a20_0002),
            asked: [].into(),
        },
    );
    golden.entry("denial", &(PEER, 9), &Denial);
    for (name, lessee, has_yielded) in [
        ("lease-container", Lessee::Container, true),
        ("lease-bridge", Lessee::Bridge, false),
        (
            "lease-external",
            Lessee::External(Some("vm1".into())),
            false,
        ),
    ] {
        golden.entry(
            name,
            &parse("10.32.0.2"),
            &Lease {
                since: NOON,
                lessee,
                has_yielded,
            },
        );
    }
}

fn containers(golden: &mut Golden) {
    let labels = [("app".into(), "web".into())].into();
    let pod = Pod {
        runtime: weft_api::Runtime::Cni,
        network: "weft".into(),
        name: Some(PodName {
            namespace: "shop".into(),
            name: "web-0".into(),
        }),
        mtu: Some(1400),
        hairpin: true,
        ports: vec![parse("192.0.2.1:8080:80/tcp"), parse("5353:53/udp")],
    };
    let naming = Naming {
        at: NOON,
        addresses: vec![parse("10.32.0.2/12")],
        spoof_check: true,
        pod: Some(pod),
    };
    let names = ["web.shop".into(), "www.shop".into()].into();
    golden.entry(
        "container",
        &MAC,
        &Container {
            names,
            id: Some("c1".into()),
            labels,
            image_labels: [].into(),
            naming: Some(naming),
        },
    );
    golden.entry(
        "not-serving",
        &MAC,
        &Registered {
            cannot_serve: true,
            ..Registered::default()
        },
    );
    golden.entry(
        "reservation",
        &parse("10.32.0.2"),
        &Reservation {
            cluster: "k1".into(),
            name: "shop/db-0".into(),
        },
    );
}

fn policies(golden: &mut Golden) {
    golden.entry("policy", &"shop/db".to_owned(), &AppliedPolicy("{}".into()));
    let state = PolicyState {
        known: Some(1),
        enforced: Some(2),
        has_unreadable: false,
    };
    golden.entry("policy-state", &(), &state);
    golden.entry(
        "policy-state-unreadable",
        &(),
        &PolicyState {
            has_unreadable: true,
            ..state
        },
    );
    let denied = DeniedConnection {
        time: "2026-01-01T12:00:00Z".into(),
        from: "web".into(),
        to: "db".into(),
        port: "53/udp".into(),
        from_port: 40_000,
        policy: "shop/deny".into(),
        direction: "ingress".into(),
        host: "host1".into(),
    };
    golden.entry("denied", &300, &Denied(denied));
}

fn vips(golden: &mut Golden) {
    let vip: IpAddr = parse("192.0.2.50");
    for (name, at, protocol) in [
        ("published-tcp", "192.0.2.50:80", Protocol::Tcp),
        ("published-udp", "[2001:db8::50]:53", Protocol::Udp),
        ("published-sctp", "192.0.2.50:9", Protocol::Sctp),
    ] {
        golden.entry(
            name,
            &(parse(at), protocol),
            &Published {
                name: "web".into(),
                port: 8080,
                is_local: false,
                peer: None,
            },
        );
    }
    golden.entry("egress", &("web".to_owned(), false), &Egress(vip));
    golden.entry(
        "egress-users",
        &vip,
        &EgressUsers([parse("10.32.0.2")].into()),
    );
    golden.entry("inquiry", &parse("2001:db8::50"), &Inquiry);
    for (name, state) in [
        (
            "candidate-ineligible",
            CandidateState::Ineligible("no carrier".into()),
        ),
        ("candidate-probing", CandidateState::Probing),
        ("candidate-silent", CandidateState::Silent),
        (
            "candidate-in-use",
            CandidateState::InUse(MacAddr::new([2, 0, 0, 0, 0, 7])),
        ),
        ("candidate-owner", CandidateState::Owner(3)),
    ] {
        golden.entry(
            name,
            &vip,
            &Candidate {
                mac: MAC,
                state,
                has_container: true,
                lacks_rules: false,
                snat_address: None,
            },
        );
    }
}

#[test]
fn the_entries_of_version_0_1_keep_their_meaning() {
    let mut golden = Golden::parse(ROUTER);
    for samples in [peers, ipam, containers, policies, vips] {
        samples(&mut golden);
    }
    golden.finish();
}

#[test]
fn a_registration_keeps_its_meaning() {
    use weft_api::Health::{Paused, Ready, Starting, Stopping, Unhealthy};

    let mut golden = Golden::parse(REGISTRATION);
    for health in [Ready, Starting, Unhealthy, Paused, Stopping] {
        let registration = weft_api::Registration {
            aliases: vec!["a.b".into()],
            network: Some("n".into()),
            health,
            ..Default::default()
        };
        golden.entry(
            health.as_str(),
            &MAC,
            &Registered {
                registration,
                cannot_serve: false,
            },
        );
    }
    golden.finish();
}

#[test]
fn the_names_that_stay_inside_a_network_keep_their_meaning() {
    let mut golden = Golden::parse(include_str!(
        "../../../../tests/golden/0.1/entries/network-only.txt"
    ));
    let registration = weft_api::Registration {
        network_only: vec!["db".into()],
        ..Default::default()
    };
    golden.entry(
        "network-only",
        &MAC,
        &Registered {
            registration,
            cannot_serve: false,
        },
    );
    golden.finish();
}

#[test]
fn a_containers_networks_and_the_labels_of_its_image_keep_their_meaning() {
    let mut golden = Golden::parse(include_str!(
        "../../../../tests/golden/0.2/entries/networks.txt"
    ));
    let registration = weft_api::Registration {
        network: Some("b".into()),
        is_private: true,
        networks: vec!["b".into(), "a".into()],
        also_shared: true,
        container: Some("c1".into()),
        ..Default::default()
    };
    let registered = Registered {
        registration,
        cannot_serve: false,
    };
    golden.entry("networks", &MAC, &registered);
    let container = Container {
        names: [].into(),
        id: None,
        labels: [("a".into(), "1".into()), ("b".into(), "2".into())].into(),
        image_labels: ["b".into()].into(),
        naming: None,
    };
    golden.entry("image-labels", &MAC, &container);
    golden.finish();
}

#[test]
fn a_policy_state_with_the_reserved_field_is_readable() {
    let mut golden = Golden::parse(include_str!(
        "../../../../tests/golden/0.2/entries/knows-networks.txt"
    ));
    golden.entry("knows-networks", &(), &PolicyState::default());
    golden.finish();
}

#[test]
fn a_local_port_keeps_its_meaning() {
    let mut golden = Golden::parse(include_str!(
        "../../../../tests/golden/0.1/entries/local-port.txt"
    ));
    let to = Published {
        name: "web".into(),
        port: 8080,
        is_local: true,
        peer: None,
    };
    golden.entry(
        "published-local",
        &(parse("192.0.2.50:80"), Protocol::Tcp),
        &to,
    );
    golden.finish();
}

#[test]
fn ranges_and_the_ports_of_a_host_keep_their_meaning() {
    let mut golden = Golden::parse(PORTS);
    let to = PublishedPorts(Published {
        name: "web".into(),
        port: 80,
        is_local: false,
        peer: None,
    });
    let of_host = Ports {
        at: Place::Host("vps".into()),
        protocol: Protocol::Udp,
        first: 25,
        last: 30,
    };
    let of_vip = Ports {
        at: Place::Vip(parse("192.0.2.50")),
        ..of_host
    };
    golden.entry("ports-of-host", &of_host, &to);
    golden.entry("ports-of-vip", &of_vip, &to);
    golden.entry("port-inquiry", &(7, of_host), &PortInquiry);
    let forwarder = Forwarder {
        obstacle: Some("a".into()),
        snat_addresses: [parse("10.32.0.9")].into(),
        answers: [(7, "b".into())].into(),
    };
    golden.entry("forwarder", &(), &forwarder);
    golden.finish();
}

#[test]
fn entries_that_are_bound_to_a_peer_keep_their_meaning() {
    let mut golden = Golden::parse(include_str!(
        "../../../../tests/golden/0.4/entries/bound.txt"
    ));
    let peer = Some(PeerName::from_u64(0x0102_0304_0506_0708));
    let ports = Ports {
        at: Place::Host("vps".into()),
        protocol: Protocol::Udp,
        first: 25,
        last: 30,
    };
    let to = PublishedPorts(Published {
        name: "web".into(),
        port: 80,
        is_local: false,
        peer,
    });
    golden.entry("bound-ports", &ports, &to);
    let nickname = "vps".into();
    let egress = HostEgress(FixedHost { nickname, peer });
    golden.entry("bound-egress", &"web".into(), &egress);
    golden.finish();
}

#[test]
fn the_networks_of_a_host_keep_their_meaning() {
    let mut golden = Golden::parse(include_str!(
        "../../../../tests/golden/0.4/entries/host-networks.txt"
    ));
    let networks = HostNetworks {
        local: [parse("192.0.2.1/32")].into(),
        links: [parse("10.0.0.0/24")].into(),
    };
    golden.entry("host-networks", &(), &networks);
    golden.finish();
}

#[test]
fn egress_through_a_host_keeps_its_meaning() {
    let mut golden = Golden::parse(HOST_EGRESS);
    golden.entry(
        "host-egress",
        &"web".into(),
        &HostEgress(FixedHost::called("vps")),
    );
    let users = HostEgressUsers {
        addresses: [parse("10.32.0.2"), parse("10.32.0.3")].into(),
        returning: [parse("10.32.0.2")].into(),
        networks: [parse("172.18.0.0/16")].into(),
    };
    golden.entry("host-egress-users", &"vps".into(), &users);
    golden.finish();
}

#[test]
fn the_snat_address_of_a_candidate_keeps_its_meaning() {
    let mut golden = Golden::parse(SNAT);
    golden.entry(
        "candidate-with-snat-address",
        &parse::<IpAddr>("192.0.2.50"),
        &Candidate {
            mac: MAC,
            state: CandidateState::Silent,
            has_container: false,
            lacks_rules: false,
            snat_address: Some(parse("10.32.0.9")),
        },
    );
    golden.finish();
}

#[test]
fn the_mtu_entry_keeps_its_meaning() {
    let mut golden = Golden::parse(MTU);
    golden.entry(
        "container-mtu",
        &(),
        &ContainerMtu {
            bytes: 1450,
            is_agreed: true,
            is_pinned: true,
        },
    );
    golden.finish();
}

#[test]
fn the_entries_of_subnet_routes_keep_their_meaning() {
    let mut golden = Golden::parse(ROUTES);
    golden.entry(
        "routed-subnet",
        &(parse("192.0.2.0"), 24),
        &RoutedSubnet {
            reach: weft_fastpath::Reach::CutOff,
        },
    );
    golden.entry(
        "route-approval",
        &(PEER, (parse("2001:db8::"), 64)),
        &RouteApproval,
    );
    golden.finish();
    let mut golden = Golden::parse(ROUTE_CHOICE);
    let id = (parse("192.0.2.0"), 24);
    golden.entry(
        "by-default-route",
        &id,
        &RoutedSubnet {
            reach: weft_fastpath::Reach::DefaultRoute,
        },
    );
    golden.entry("route-withdrawal", &(PEER, id), &RouteWithdrawal);
    golden.finish();
}

#[test]
fn every_kind_has_a_golden_entry() {
    let files = Vec::from_iter(FILES.iter().copied().map(Golden::parse));
    let pinned: BTreeSet<u16> = files
        .iter()
        .flat_map(Golden::entries)
        .map(|entry| entry.kind)
        .collect();
    let is_known = |kind: &u16| {
        reencode(RawEntry {
            kind: *kind,
            id: &[],
            value: &[],
        })
        .is_some()
    };
    assert_eq!(pinned, (0..=u16::MAX).filter(is_known).collect());
}

#[test]
fn a_machine_name_keeps_its_meaning() {
    let mut golden = Golden::parse(MACHINE_NAME);
    let addresses = [parse("192.0.2.50"), parse("2001:db8::50")].into();
    golden.entry("machine-name", &"nas".to_owned(), &MachineName(addresses));
    golden.finish();
}

#[test]
fn a_listing_keeps_its_meaning() {
    let mut golden = Golden::parse(LISTING);
    let listing = weft_api::Listing {
        id: "c1".into(),
        name: "web".into(),
        image: "nginx".into(),
        created: 100,
        network: "Proxy".into(),
        labels: [("rule".into(), "a b".into())].into(),
        ports: ["80/tcp".into()].into(),
        has_health_check: true,
    };
    golden.entry("listing", &MAC, &Discoverable(listing));
    golden.finish();
}

#[test]
fn host_ports_keep_their_meaning() {
    let mut golden = Golden::parse(HOST_PORTS);
    let publishers = vec![Publisher {
        addresses: [parse("10.32.0.2")].into(),
        ports: vec![parse("81:80/tcp")],
        proxy: Some(parse("172.18.0.1")),
    }];
    let addresses = [parse("192.0.2.1/24")].into();
    golden.entry(
        "host-ports",
        &(),
        &HostPorts {
            addresses,
            publishers,
            is_truncated: true,
        },
    );
    golden.finish();
}

#[test]
fn no_kind_reads_a_value_above_its_size_limit() {
    let files = Vec::from_iter(FILES.iter().copied().map(Golden::parse));
    for entry in files.iter().flat_map(Golden::entries) {
        let is_large = entry.kind == AppliedPolicy::KIND || entry.kind == 0xff03;
        let padding =
            weft_gossip::golden::UNKNOWN_FIELD.repeat(if is_large { 1_400_000 } else { 11_000 });
        let value = [entry.value, &padding].concat();
        assert!(
            matches!(reencode(entry), Some(Ok(_))),
            "kind {}",
            entry.kind
        );
        assert_eq!(
            reencode(RawEntry {
                value: &value,
                ..entry
            }),
            Some(Err(Unreadable)),
            "kind {}",
            entry.kind
        );
    }
}

#[test]
fn link_capacities_keep_their_meaning() {
    let mut golden = Golden::parse(LINKS);
    golden.entry(
        "link-rates",
        &(),
        &LinkRates {
            uplink: Some(parse("2mbit")),
            downlink: Some(parse("10gbit")),
        },
    );
    golden.entry(
        "link-quality-full",
        &PEER,
        &LinkQuality {
            round_trip: 300,
            loss: 0,
            is_full: true,
        },
    );
    golden.finish();
}

#[test]
fn multicast_groups_keep_their_meaning() {
    let mut golden = Golden::parse(MULTICAST);
    golden.entry(
        "multicast-groups",
        &(),
        &MulticastGroups([parse("239.1.1.1"), parse("ff05::1:3")].into()),
    );
    golden.entry("multicast-groups-none", &(), &MulticastGroups([].into()));
    golden.finish();
}

#[test]
fn an_offer_with_unknown_cases_still_offers_sleeve_and_no_plaintext() {
    let mut wire = offer().to_wire();
    wire.fastpath = None;
    wire.plaintext = None;
    wire.suites |= 1 << 20;
    let read: Offer = schema::decode(&wire.encode_to_vec(), 100).unwrap();
    assert!(matches!(read.fastpath, Fastpath::Impossible(_)));
    assert!(!read.plaintext.allows(Some(parse("192.0.2.1"))));
    assert_eq!((read.sleeve, read.suites), (offer().sleeve, offer().suites));
}

#[test]
fn a_lease_for_an_unknown_purpose_keeps_its_address() {
    let wire = weft_schema::ipam::Lease {
        since: NOON.0,
        ..Default::default()
    };
    assert_eq!(
        Lease::from_wire(wire),
        Ok(Lease {
            since: NOON,
            lessee: Lessee::External(None),
            has_yielded: false
        })
    );
}
