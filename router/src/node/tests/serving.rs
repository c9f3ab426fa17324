//! Tests that only what can serve is advertised, and that former records restore only what they
//! describe.

use std::net::SocketAddr;

use weft_api::{Health, Registration};
use weft_fastpath::nat::Protocol;
use weft_fastpath::vip::{LanNic, Nics};
use weft_gossip::ClusterEntry;

use super::policies::{apply, deny_all, remove};
use super::*;
use crate::policy::entries::AppliedPolicy;
use crate::policy::{PolicyEngine, PolicyStart};
use crate::vip::entries::Published;

pub(super) const VIP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 50);

/// Connects the host to the VIP's LAN, with the VIP left on its NIC. Returns the number of
/// backends, if it keeps it.
pub(super) fn backends_as_owner(bench: &mut Bench) -> Option<usize> {
    let nic = LanNic {
        index: 2,
        has_carrier: true,
        addresses: ["192.0.2.1/24".parse().unwrap()].into(),
        vips: [VIP.into()].into(),
        ..LanNic::default()
    };
    bench.node.handle_nics(Nics {
        all: [("eth0".to_owned(), nic)].into(),
        ..Nics::default()
    });
    bench.quiet();
    let vips = bench.node.desired_host().rules.vips;
    vips.owned
        .contains_key(&VIP.into())
        .then(|| vips.ingress.values().flatten().count())
}

/// Returns the state of a host with the container `web` behind a VIP.
pub(super) fn published() -> State {
    published_with(false)
}

fn published_with(is_local: bool) -> State {
    let mut bench = Bench::new();
    bench.attached("web");
    bench.call(Request::Expose { cidr: None });
    let port = (SocketAddr::from((VIP, 80)), Protocol::Tcp);
    let entry = ClusterEntry::new(
        &port,
        Some(&Published {
            name: "web".into(),
            port: 80,
            is_local,
            peer: None,
        }),
    );
    bench
        .node
        .peers
        .network
        .mesh
        .set_cluster_entry(entry, bench.now)
        .unwrap();
    bench.quiet();
    bench.node.state()
}

/// Makes a state remember that the cluster had a policy, which its cluster entries lack.
fn without_policies(mut state: State) -> State {
    let mut bench = Bench::new();
    bench.call(apply(&[deny_all()]));
    bench.quiet();
    state.policies = bench.node.state().policies;
    state
}

/// Returns how many containers a router would give to its DNS server for `peer`.
fn in_dns(bench: &Bench, peer: PeerName) -> usize {
    bench
        .node
        .local
        .names
        .for_dns(peer)
        .iter()
        .filter(|named| !named.is_host)
        .count()
}

#[test]
fn a_host_without_policies_gives_up_its_vip_and_its_names_until_it_has_some() {
    let mut open = Bench::with(published());
    let me = open.node.local.settings.me;
    assert_eq!(
        (backends_as_owner(&mut open), in_dns(&open, me)),
        (Some(1), 1)
    );

    let mut closed = Bench::with(without_policies(published()));
    assert_eq!(closed.node.status(closed.now).policies.closed, ["web"]);
    assert_eq!(
        (backends_as_owner(&mut closed), in_dns(&closed, me)),
        (None, 0)
    );

    closed.call(remove(AppliedPolicy::NONE));
    closed.quiet();
    assert_eq!(
        (backends_as_owner(&mut closed), in_dns(&closed, me)),
        (Some(1), 1)
    );
}

#[test]
fn a_restarted_host_waits_for_gossip_only_if_its_kernel_has_rules_to_keep() {
    let mut bench = Bench::with(published());
    bench.call(apply(&[deny_all()]));
    bench.quiet();
    let stamp = bench
        .node
        .desired_host()
        .enforcement
        .permits()
        .unwrap()
        .stamp;

    for has_rules in [true, false] {
        let start = PolicyStart {
            stamp,
            has_rules,
            ..PolicyStart::default()
        };
        let saved = bench.node.state().policies;
        let restarted = PolicyEngine::new(saved, &bench.node.peers.network.mesh, start, 0);
        assert_eq!(restarted.may_inherit(), has_rules);
    }
}

#[test]
fn a_candidate_asks_for_the_trust_of_backends_only_once_its_kernel_has_their_policies() {
    let mut bench = Bench::with(published());
    backends_as_owner(&mut bench);
    let lacks_rules = |bench: &Bench| {
        let entries = &bench.node.peers.network.mesh.own_record().entries;
        entries
            .get::<crate::vip::election::Candidate>(&VIP.into())
            .readable()
            .unwrap()
            .lacks_rules
    };
    assert!(lacks_rules(&bench));
    bench
        .node
        .local
        .vips
        .set_written(&bench.node.desired_host().rules.vips.translated());
    bench.node.handle_timeout(bench.now);
    bench.quiet();
    assert!(!lacks_rules(&bench));
}

#[test]
fn other_hosts_send_no_client_to_a_closed_container_but_their_policies_still_select_it() {
    for (state, serving) in [(published(), 1), (without_policies(published()), 0)] {
        let first = Bench::with(state);
        let mut state = published();
        state.attachments.clear();
        state.ipam = None;
        state.host.listed.clear();
        state.host.exposed = vec!["10.32.0.200/24".parse().unwrap()];
        let identity = Identity::from_secret([8; 32]);
        let directory = first.node.directory();
        let mut second = Bench::launched(state, None, None, |mesh| MeshConfig {
            identity,
            directory,
            ..mesh
        });
        assert_eq!(backends_as_owner(&mut second), Some(serving));
        assert_eq!(in_dns(&second, first.node.local.settings.me), serving);
        assert!(
            second
                .node
                .local
                .names
                .called_elsewhere("web")
                .next()
                .is_some()
        );
    }
}

#[test]
fn a_former_record_restores_a_container_with_all_its_addresses_but_not_a_later_one_at_its_address()
{
    let mut before = Bench::new();
    let addresses = vec!["10.32.0.7/24".to_owned(), "10.32.0.8/24".to_owned()];
    let call = before.call(Request::Attach(Attach {
        addresses: addresses.clone(),
        ..attach("web")
    }));
    before.quiet();
    before
        .node
        .handle_kernel(KernelReport::Attached(call, Ok(())), before.now);
    before.quiet();
    let since = before.node.state().attachments[0].since.0;
    for (leased_at, is_same) in [(since, true), (since + 1, false)] {
        let mut again = Bench::new();
        let link = standing("web", true, Some(Ipv4Addr::new(10, 32, 0, 7)));
        again.links(&[AttachedLink {
            leased_at: Some(leased_at),
            plain_spoof_check: false,
            ..link
        }]);
        let former = &before.node.peers.network.mesh.own_record().entries;
        again.node.local.containers.recover_names(
            former,
            &mut again.node.peers.addresses,
            again.now,
        );
        again.quiet();
        let shown = again.node.status(again.now).attachments.remove(0);
        let found = Vec::from_iter(shown.addresses.iter().map(ToString::to_string));
        let restored = [
            shown.names == ["web"],
            found == addresses,
            shown.spoof_check,
        ];
        assert_eq!(restored, [is_same; 3]);
    }
}

#[test]
fn a_former_record_restores_a_pods_host_ports_unless_another_pod_has_taken_them() {
    let publish = |bench: &mut Bench, name| {
        let (call, _) = bench.pod(weft_api::CniAdd {
            ports: vec!["8080:80/tcp".into()],
            ..pods::add(name)
        });
        bench
            .node
            .handle_kernel(KernelReport::Attached(call, Ok(())), bench.now);
        bench.quiet();
    };
    let mut before = Bench::new();
    publish(&mut before, "web");
    let saved = before.node.state().attachments.remove(0);
    for is_taken in [false, true] {
        let mut again = Bench::new();
        let link = standing("web", true, Some(saved.addresses[0].addr()));
        again.links(&[AttachedLink {
            leased_at: Some(saved.since.0),
            ..link
        }]);
        if is_taken {
            again.call(Request::Found { force: false });
            again.quiet();
            publish(&mut again, "later");
        }
        let former = &before.node.peers.network.mesh.own_record().entries;
        again.node.local.containers.recover_names(
            former,
            &mut again.node.peers.addresses,
            again.now,
        );
        let publishing = again
            .node
            .local
            .containers
            .iter()
            .filter(|one| one.ports() == saved.ports());
        let publishing: Vec<&str> = publishing.map(|one| one.key.id.as_str()).collect();
        assert_eq!(publishing, [if is_taken { "later" } else { "web" }]);
    }
}

fn has_sample(bench: &Bench, sample: &str) -> bool {
    let page = crate::status::io::http::metrics::encode(bench.node.metrics(bench.now), Vec::new())
        .unwrap();
    page.lines().any(|line| line == sample)
}

fn has_backends(bench: &Bench, count: u8) -> bool {
    let labels = r#"vip="192.0.2.50",port="80",protocol="tcp",to="web:80""#;
    has_sample(bench, &format!("weft_vip_backends{{{labels}}} {count}.0"))
}

#[test]
fn the_metrics_follow_the_owner_and_the_backends_of_a_vip() {
    let mut bench = Bench::with(published());
    assert!(bench.assert_problem(Code::VipWithoutOwner).is_error());
    assert!(has_sample(
        &bench,
        r#"weft_vip_owned{vip="192.0.2.50"} 0.0"#
    ));
    backends_as_owner(&mut bench);
    assert!(has_sample(
        &bench,
        r#"weft_vip_owned{vip="192.0.2.50"} 1.0"#
    ));
    assert!(has_backends(&bench, 1) && has_sample(&bench, "weft_containers 1.0"));

    let names = vec!["other".to_owned()];
    bench.call(Request::SetNames {
        id: "web".into(),
        names,
        labels: weft_api::ContainerLabels::new(),
        image_labels: [].into(),
    });
    bench.quiet();
    assert!(bench.assert_problem(Code::VipWithoutBackend).is_error());
    assert!(has_backends(&bench, 0));
}

#[test]
fn a_closed_container_is_no_backend() {
    let bench = Bench::with(without_policies(published()));
    bench.assert_problem(Code::VipWithoutBackend);
    assert!(has_backends(&bench, 0));
}

#[test]
fn a_container_that_is_not_ready_is_no_backend_but_stays_in_dns_also_after_a_restart() {
    let mut bench = Bench::with(published());
    let me = bench.node.local.settings.me;
    for (health, backends) in [
        (Health::Starting, 0),
        (Health::Ready, 1),
        (Health::Stopping, 0),
    ] {
        let registration = Registration {
            health,
            ..Registration::default()
        };
        bench.call(Request::Register {
            id: "web".into(),
            registration,
        });
        bench.quiet();
        bench = Bench::with(State::decode(&bench.node.state().encode()).unwrap());
        assert_eq!(
            (backends_as_owner(&mut bench), in_dns(&bench, me)),
            (Some(backends), 1),
            "{health}"
        );
    }
    bench.assert_problem(Code::VipWithoutBackend);
}

#[test]
fn a_local_port_whose_backend_cannot_see_its_clients_is_reported() {
    let mut state = published_with(true);
    Arc::make_mut(&mut state.attachments[0]).has_gateway = false;
    let mut bench = Bench::with(state);
    assert_eq!(backends_as_owner(&mut bench), Some(1));
    bench.assert_problem(Code::VipHidesClient);
}

#[test]
fn names_and_vips_show_a_paused_backend() {
    let mut bench = Bench::with(published());
    let shown = |bench: &Bench| {
        let port = bench.node.status(bench.now).published.remove(0);
        let endpoints = bench.node.overview(bench.now).endpoints();
        let in_names = endpoints
            .iter()
            .find_map(|endpoint| endpoint.out_of_rotation);
        (
            port.serving,
            port.out_of_rotation.first().map(|idle| idle.reason),
            in_names,
        )
    };
    assert_eq!(shown(&bench), (Some(1), None, None));
    let registration = Registration {
        health: Health::Paused,
        ..Default::default()
    };
    bench.call(Request::Register {
        id: "web".into(),
        registration,
    });
    bench.quiet();
    let paused = Some(weft_api::OutOfRotation::Paused);
    assert_eq!(shown(&bench), (Some(0), paused, paused));
}

#[test]
fn a_router_without_its_policies_is_ready_only_for_the_pods_of_kubernetes() {
    let mut bench = Bench::with(without_policies(published()));
    bench.quiet();
    bench.applied(None);
    bench.assert_problem(Code::PoliciesUnknown);
    assert!(!bench.node.status(bench.now).ready);
    assert!(bench.node.overview(bench.now).takes_pods(true).is_err());

    bench.node.local.policies.wait_for_confirmation();
    let status = bench.node.status(bench.now);
    assert!(
        status.ready
            && status
                .problems
                .iter()
                .all(|problem| !problem.code.makes_unready())
    );
    assert!(bench.node.overview(bench.now).takes_pods(true).is_ok());
}
