//! Tests that VIP elections and plans, which are updated by subject, equal those that are computed
//! from nothing.

use std::net::SocketAddr;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use weft_fastpath::MacAddr;
use weft_gossip::schema::{Message as _, Schema as _};
use weft_gossip::{ClusterEntry, ScriptedHost, ScriptedSession, codec, schema};
use weft_schema::{Kind, record as wire};

use super::policies::{apply, deny_all};
use super::serving::{VIP, backends_as_owner, published};
use super::*;
use crate::vip::election::{Candidate, CandidateState};
use crate::vip::entries::{Egress, EgressUsers};

const EGRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 51);

pub(super) struct Peer {
    number: u8,
    pub(super) host: ScriptedHost,
    session: Option<(ConnectionId, ScriptedSession)>,
}

impl Peer {
    pub(super) fn new(number: u8, bench: &Bench) -> Self {
        let cluster = bench.node.peers.network.mesh.cluster_id().unwrap();
        let host = ScriptedHost::new(number.into(), Self::address(number), cluster, Keyring::OPEN);
        Self {
            number,
            host,
            session: None,
        }
    }

    fn address(number: u8) -> SocketAddr {
        ([192, 0, 2, number], 6783).into()
    }

    /// Sets or deletes one of the entries on which VIPs depend.
    fn change(&mut self, random: &mut StdRng) {
        let mac = MacAddr::from_peer(self.host.record().name.as_u64());
        let address = Ipv4Addr::new(10, 32, self.number, random.random_range(1..3));
        let container = codec::encode(&MacAddr::from_ip(address));
        let vip = codec::encode(&IpAddr::from(if random.random() { VIP } else { EGRESS }));
        let endpoint = |address: Ipv4Addr| {
            wire::Endpoint {
                addresses: vec![address.to_wire()],
                attached: true,
                ..Default::default()
            }
            .encode_to_vec()
        };
        let state = match random.random_range(0..4) {
            0 => CandidateState::Ineligible("eth0 has no link".into()),
            1 => CandidateState::Owner(random.random_range(1..9)),
            2 => CandidateState::InUse(mac),
            _ => CandidateState::Silent,
        };
        let (kind, id, value) = match random.random_range(0..8) {
            0 => (
                Kind::Endpoint,
                codec::encode(&mac),
                endpoint([10, 32, self.number, 9].into()),
            ),
            1 => (Kind::Endpoint, container, endpoint(address)),
            2 => (
                Kind::Container,
                container,
                wire::Container {
                    names: vec!["web".into()],
                    ..Default::default()
                }
                .encode_to_vec(),
            ),
            3 => (
                Kind::EgressUsers,
                vip,
                schema::encode(&EgressUsers([[10, 32, 0, self.number].into()].into())),
            ),
            4 => (
                Kind::Inquiry,
                codec::encode(&IpAddr::from([192, 0, 2, 52])),
                Vec::new(),
            ),
            _ => (
                Kind::Candidate,
                vip,
                schema::encode(&Candidate {
                    mac,
                    state,
                    has_container: random.random(),
                    lacks_rules: false,
                    snat_address: random
                        .random_bool(0.7)
                        .then(|| [10, 32, 1, self.number].into()),
                }),
            ),
        };
        self.host
            .set(kind as u16, id, random.random_bool(0.7).then_some(value));
        self.host.publish();
    }

    pub(super) fn connect(&mut self, bench: &mut Bench) {
        if self.session.is_none() {
            let connection = bench
                .node
                .accept(Connected::tcp(Self::address(self.number), None), bench.now);
            self.session = Some((connection.unwrap(), self.host.session(true)));
        }
    }
}

/// Delivers bytes in both directions until there are none.
pub(super) fn exchange(bench: &mut Bench, peers: &mut [Peer]) {
    let mut is_busy = true;
    while std::mem::take(&mut is_busy) {
        let outputs = bench.drain();
        for Peer { host, session, .. } in &mut *peers {
            let Some((connection, session)) = session else {
                continue;
            };
            for output in &outputs {
                if let Output::Transport(weft_gossip::Output::Send {
                    connection: to,
                    bytes,
                }) = output
                    && to == connection
                {
                    session.receive(bytes, |_, _| {});
                }
            }
            if let Some(bytes) = session.take_output(host) {
                bench.node.handle_transport(
                    Input::Received {
                        connection: *connection,
                        bytes,
                    },
                    bench.now,
                );
                is_busy = true;
            }
        }
    }
}

#[test]
fn elections_and_plans_follow_every_change_of_the_peers() {
    let mut bench = Bench::with(published());
    let entry = ClusterEntry::new(&("web".to_owned(), false), Some(&Egress(EGRESS.into())));
    bench
        .node
        .peers
        .network
        .mesh
        .set_cluster_entry(entry, bench.now)
        .unwrap();
    backends_as_owner(&mut bench);
    let mut peers = [2, 3, 4].map(|number| Peer::new(number, &bench));
    let mut random = StdRng::seed_from_u64(1);
    let mut plans = std::collections::BTreeSet::new();
    for step in 0..1000 {
        let peer = &mut peers[random.random_range(0..3)];
        if let Some((connection, _)) = peer.session.take_if(|_| random.random_bool(0.1)) {
            bench.node.handle_transport(
                Input::Closed {
                    connection,
                    error: None,
                },
                bench.now,
            );
        } else {
            peer.connect(&mut bench);
            peer.change(&mut random);
        }
        bench.now += Duration::from_millis(100);
        bench.node.handle_timeout(bench.now);
        exchange(&mut bench, &mut peers);
        let incremental = bench.node.local.vips.derived_state();
        bench
            .node
            .local
            .vips
            .forget_derived_state(&bench.node.peers.network.mesh);
        bench.node.handle_timeout(bench.now);
        exchange(&mut bench, &mut peers);
        assert_eq!(
            incremental,
            bench.node.local.vips.derived_state(),
            "step {step}"
        );
        plans.insert(format!("{:?}", bench.node.local.vips.plan()));
    }
    assert!(
        plans.len() > 30,
        "the peers have caused only {} plans",
        plans.len()
    );
}

#[test]
fn a_further_remote_backend_changes_only_set_elements_of_the_policies() {
    let mut bench = Bench::with(published());
    bench.call(apply(&[deny_all()]));
    backends_as_owner(&mut bench);
    let mut peers = [Peer::new(2, &bench)];
    peers[0].connect(&mut bench);
    exchange(&mut bench, &mut peers);
    bench.now += Duration::from_secs(1);
    bench.node.handle_timeout(bench.now);
    exchange(&mut bench, &mut peers);
    // The first and the last replica bring and take the chains.
    for (number, runs, is_small) in [
        (1, true, false),
        (2, true, true),
        (1, false, true),
        (2, false, false),
    ] {
        let address = Ipv4Addr::new(10, 32, 2, number);
        let id = codec::encode(&MacAddr::from_ip(address));
        let endpoint = wire::Endpoint {
            addresses: vec![address.to_wire()],
            attached: true,
            ..Default::default()
        };
        let container = wire::Container {
            names: vec!["web".into()],
            ..Default::default()
        };
        let Peer {
            host,
            session: Some((connection, session)),
            ..
        } = &mut peers[0]
        else {
            unreachable!()
        };
        host.set(
            Kind::Endpoint as u16,
            id.clone(),
            runs.then(|| endpoint.encode_to_vec()),
        );
        host.set(
            Kind::Container as u16,
            id,
            runs.then(|| container.encode_to_vec()),
        );
        host.publish();
        let bytes = session.take_output(host).unwrap();
        let before = bench.node.desired_host().enforcement;
        bench.node.handle_transport(
            Input::Received {
                connection: *connection,
                bytes,
            },
            bench.now,
        );

        let mut outputs = std::iter::from_fn(|| bench.node.poll_output());
        let update = outputs.find_map(|output| {
            if let Output::KernelUpdate(update) = output {
                Some(update)
            } else {
                None
            }
        });
        let after = &update.unwrap().host.unwrap().enforcement;
        assert_eq!(
            after.differs_only_in_elements(&before),
            is_small,
            "backend {number}, running: {runs}"
        );
        let local = &bench.node.local;
        assert!(!before.has_same_tables(&local.policies.enforcement()));
        assert!(local.policies.matches_full_computation(
            &local.settings.kernel.bridge,
            &bench.node.peers.network,
            &local.workloads()
        ));
    }
}
