//! Tests that the state can grow, and that every released state directory still loads.

mod golden;

use std::net::Ipv4Addr;

use weft_api::{PodEgress, PodName, ServiceAddress, Vips};
use weft_fastpath::MacAddr;
use weft_gossip::schema::Schema;
use weft_gossip::{ClusterId, EntryBatch, PeerName, SavedMembership};
use weft_ipam::Snapshot;
use weft_ipam::arbiter::{Lease, Lessee, Timestamp};
use weft_schema::ipam as wire;
use weft_testbed::Directory;

use super::State;
use super::io::{Store, verify};
use crate::containers::HostState;
use crate::containers::attachments::{Attachment, LinkKey, Pod};
use crate::peers::Launch;
use crate::policy::SavedPolicies;
use crate::policy::entries::AppliedPolicy;

const CLUSTER: [u8; 16] = [0x5e; 16];
const POLICY: &str =
    r#"{"kind":"NetworkPolicy","namespace":"","name":"db","spec":{"podSelector":{}}}"#;
const KUBERNETES: &str = r#"{
"endpoints":[{"name":"shop/web","addresses":["10.32.0.2"]}],"groups":[{"name":"all","members":[0]}],
"policies":[{"name":"shop/web","tier":"Network","selects":0,"egress":null,"ingress":[{"action":"Accept",
"peers":{"groups":[0],"blocks":[{"net":"10.0.0.0/8","except":["10.1.0.0/16"]}]},
"ports":[{"protocol":"TCP","first":80,"last":81,"at":0}]}]}],"problems":["one"],"too_large":["two"]}"#;

/// The state of the golden directory of version 0.1, without its membership and cluster entries.
fn filled() -> State {
    let lease = |lessee| Lease {
        since: Timestamp(1_800_000_000_000),
        lessee,
        has_yielded: true,
    };
    let host = HostState {
        mtu: None,
        exposed: vec!["10.32.0.1/24".parse().unwrap()],
        outward: true,
        leases: [("lease".into(), "macvlan".into())].into(),
        listed: [
            (Ipv4Addr::new(10, 32, 0, 1), lease(Lessee::Bridge)),
            (Ipv4Addr::new(10, 32, 0, 2), lease(Lessee::Container)),
            (
                Ipv4Addr::new(10, 32, 0, 3),
                lease(Lessee::External(Some("lease".into()))),
            ),
        ]
        .into(),
        to_replace: vec!["10.32.0.4/24".parse().unwrap()],
        has_docker_networks: true,
        boot: Some("boot".into()),
        ..HostState::default()
    };
    let launch = Launch {
        hints: Vec::new(),
        known_addresses: Vec::new(),
        cluster_id: Some(ClusterId::from_bytes(CLUSTER)),
        incarnation: 7,
        targets: vec!["host2".into(), "host3".into()],
        vacant_targets: vec!["host3".into()],
    };
    let policies = SavedPolicies {
        kubernetes: Some(KUBERNETES.as_bytes().into()),
        nodes: Vec::new(),
        fallbacks: [("default/db".into(), AppliedPolicy(POLICY.into()))].into(),
        isolation: Some(format!("[{POLICY}]")),
        had_policy: true,
    };
    State {
        launch,
        ipam: Some(snapshot()),
        attachments: vec![attachment().into()],
        host,
        cluster_entries: EntryBatch::lost(),
        membership: SavedMembership::default(),
        policies: Some(policies),
        vips: vips(),
        routes: crate::routes::SavedRoutes::default(),
        used_prefixes: [].into(),
    }
}

fn snapshot() -> Snapshot {
    let segment = |last| wire::Segment {
        first: 0x0a20_0000,
        last,
        owner: 1,
        fence: 2,
        grant: 3,
        bid: 4,
    };
    let ballot = |round| Some(wire::Ballot { round, proposer: 2 });
    let accepted = wire::Proposal {
        ballot: ballot(5),
        cluster: CLUSTER.into(),
        members: vec![1, 2],
    };
    Snapshot {
        me: PeerName::from_u64(1),
        range: "10.32.0.0/24".parse().unwrap(),
        cluster: Some(ClusterId::from_bytes(CLUSTER)),
        range_changed: true,
        ring: vec![Schema::from_wire(segment(0x0a20_00ff)).unwrap()],
        declaration: vec![Schema::from_wire(segment(0x0a20_007f)).unwrap()],
        leases: vec![(Ipv4Addr::new(10, 32, 0, 2), "web".into())],
        abandoned: vec![Ipv4Addr::new(10, 32, 0, 9)],
        vote: Schema::from_wire(wire::Vote {
            promised: ballot(6),
            accepted: Some(accepted),
        })
        .unwrap(),
        voters: [PeerName::from_u64(2)].into(),
    }
}

fn attachment() -> Attachment {
    Attachment {
        key: LinkKey {
            id: "web".into(),
            ifname: "eth0".into(),
        },
        netns: "/run/netns/web".into(),
        mac: MacAddr::new([0x0a, 0x58, 10, 32, 0, 2]),
        addresses: vec!["10.32.0.2/24".parse().unwrap()],
        since: Timestamp(1_800_000_000_000),
        names: ["web.shop".into()].into(),
        labels: [("tier".into(), "front".into())].into(),
        image_labels: [].into(),
        listing: None,
        registration: weft_api::Registration::default(),
        named_at: Some(Timestamp(1_800_000_000_001)),
        default_route: true,
        has_gateway: true,
        has_lost_gateway: true,
        spoof_check: true,
        is_connected: true,
        conflicts: vec![Ipv4Addr::new(10, 32, 0, 2)],
        pod: Some(Pod {
            runtime: weft_api::Runtime::Cni,
            network: "weft".into(),
            name: Some(PodName {
                namespace: "shop".into(),
                name: "web".into(),
            }),
            mtu: Some(1400),
            hairpin: true,
            ports: vec!["192.0.2.1:8080:80/tcp".parse().unwrap()],
        }),
    }
}

fn vips() -> Vips {
    let service = ServiceAddress {
        address: "192.0.2.80".parse().unwrap(),
        name: "shop/web".into(),
        ports: vec![(80, "tcp".into())],
        is_local: true,
        has_pods: true,
    };
    let egress = PodEgress {
        address: "2001:db8::1".parse().unwrap(),
        name: "shop".into(),
        pods: ["shop/web".into()].into(),
    };
    Vips {
        services: vec![service],
        egress: vec![egress],
    }
}

fn assert_filled(state: &State) {
    assert_eq!(format!("{state:#?}"), format!("{:#?}", filled()));
}

fn take_varint(bytes: &mut &[u8]) -> usize {
    let length = 1 + bytes.iter().position(|byte| *byte < 0x80).unwrap();
    let digits = bytes.split_off(..length).unwrap();
    digits
        .iter()
        .rfold(0, |value, byte| value << 7 | usize::from(byte & 0x7f))
}

fn put_varint(value: usize, bytes: &mut Vec<u8>) {
    let digit = u8::try_from(value & 0x7f).unwrap();
    if value < 0x80 {
        return bytes.push(digit);
    }
    bytes.push(digit | 0x80);
    put_varint(value >> 7, bytes);
}

/// Appends encoded `fields` to each nested message that the field numbers of `path` lead to.
fn append(mut message: &[u8], path: &[usize], fields: &[u8]) -> Vec<u8> {
    let Some((number, deeper)) = path.split_first() else {
        return [message, fields].concat();
    };
    let mut changed = Vec::new();
    while !message.is_empty() {
        let key = take_varint(&mut message);
        put_varint(key, &mut changed);
        match key & 7 {
            0 => put_varint(take_varint(&mut message), &mut changed),
            1 => changed.extend(message.split_off(..8).unwrap()),
            5 => changed.extend(message.split_off(..4).unwrap()),
            _ => {
                let length = take_varint(&mut message);
                let value = message.split_off(..length).unwrap();
                let value = if key >> 3 == *number {
                    append(value, deeper, fields)
                } else {
                    value.to_vec()
                };
                put_varint(value.len(), &mut changed);
                changed.extend(value);
            }
        }
    }
    changed
}

#[test]
fn an_unknown_field_is_skipped_in_every_message() {
    // Field 1000 as a number, and field 1001 as bytes.
    const UNKNOWN: &[u8] = &[0xc0, 0x3e, 1, 0xca, 0x3e, 2, 0xff, 0xff];
    let innermost: [&[usize]; 15] = [
        &[1],
        &[2, 5],
        &[2, 6],
        &[2, 7],
        &[2, 9, 1],
        &[2, 9, 2, 1],
        &[3, 8],
        &[3, 16, 2],
        &[3, 16, 5],
        &[4, 4, 2, 2],
        &[4, 4, 2, 3],
        &[4, 4, 2, 4],
        &[6, 2, 2],
        &[7, 1, 3],
        &[7, 2],
    ];
    let bytes = filled().encode();
    for path in innermost {
        for depth in 0..=path.len() {
            let later = append(&bytes, &path[..depth], UNKNOWN);
            assert!(later.len() > bytes.len(), "no message at {path:?}");
            assert_filled(&State::decode(&later).unwrap());
        }
    }
}

#[test]
fn an_unreadable_part_is_refused_although_the_previous_generation_is_readable() {
    let bytes = filled().encode();
    let unknown_protocol = append(&bytes, &[3, 16, 5], &[0x08, 33]);
    let unknown_stage = append(&bytes, &[], &[0x2a, 5, 0, 0, 0, 9, 0]);
    for later in [unknown_protocol, unknown_stage] {
        let dir = Directory::new();
        let (store, _) = Store::open(dir.path()).unwrap();
        store.save(&bytes).unwrap();
        verify(dir.path()).unwrap();
        store.save(&later).unwrap();
        let text = verify(dir.path()).unwrap_err().to_string();
        assert!(
            text.contains(concat!("written by Weft ", env!("CARGO_PKG_VERSION"))),
            "{text}"
        );
        assert!(text.ends_with("install the newer version"), "{text}");
    }
}

#[test]
fn a_truncated_state_is_unreadable() {
    let bytes = filled().encode();
    for end in 0..bytes.len() {
        assert!(
            State::decode(&bytes[..end]).is_err(),
            "cut at {end} of {}",
            bytes.len()
        );
    }
}
