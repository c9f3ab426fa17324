//! Pods that start and stop after the policies were resolved.

use std::collections::BTreeMap;
use std::net::IpAddr;

use proptest::{collection, option, prop_assert_eq, proptest};
use serde_json::json;

use super::{objects, verdict};
use crate::{
    AddressMap, Identities, Identity, Kind, Leases, Lessee, Objects, Owner, Pod, PodIndex,
    Policies, RemotePod,
};

fn cluster() -> Objects {
    let from = json!([{"podSelector": {"matchLabels": {"pod": "b"}}}]);
    let spec = json!({
        "podSelector": {"matchLabels": {"pod": "a"}},
        "ingress": [{"from": from}, {"ports": [{"port": "http"}]}],
    });
    objects(&[(Kind::NetworkPolicy, "web", spec)])
}

fn add(identities: &mut Identities, pod: &Pod) -> Identity {
    let labels = [("pod", pod.name.as_str())];
    let attributes = identities.attributes(&pod.namespace, labels, pod.ports.clone());
    identities.add(attributes)
}

fn all_verdicts(policies: &Policies) -> Vec<[String; 2]> {
    let pairs = (0..4).flat_map(|from| (0..4).map(move |to| (from, to)));
    pairs
        .map(|(from, to)| [80, 8001].map(|port| verdict(policies, from, to, port)))
        .collect()
}

proptest! {
    /// A step stops the pod in a slot, and may start another. Two slots share each address.
    #[test]
    fn incremental_updates_give_the_verdicts_of_resolving_every_pod(
        steps in collection::vec((0..8_u8, option::of(0..4_usize)), 1..24),
    ) {
        let templates = cluster();
        let mut identities = Identities::default();
        identities.set_policies(&templates.policies);
        let mut addresses = AddressMap::default();
        let mut policies = Policies::default();
        let mut running = BTreeMap::<u8, (Identity, Pod)>::new();
        for (slot, template) in steps {
            let address = IpAddr::from([10, 0, 0, slot / 2]);
            if let Some((identity, _)) = running.remove(&slot) {
                identities.remove(identity);
                addresses.remove(address, Owner::Identity(identity));
            }
            if let Some(template) = template {
                let mut pod = templates.pods[template].clone();
                pod.addresses = [address].into();
                let identity = add(&mut identities, &pod);
                addresses.insert(address, Owner::Identity(identity));
                running.insert(slot, (identity, pod));
            }
            if identities.is_changed() {
                policies = Objects { pods: identities.take_pods(), ..cluster() }.resolve();
                addresses.fill(&mut policies, 0, None);
            } else {
                addresses.apply_changes(&mut policies);
            }

            let pods = running.values().map(|(_, pod)| pod.clone()).collect();
            let expected = Objects { pods, ..cluster() }.resolve();
            prop_assert_eq!(all_verdicts(&policies), all_verdicts(&expected));
        }
    }
}

#[test]
fn new_policies_and_the_last_pod_with_a_named_port_require_resolving_again() {
    let cluster = cluster();
    let mut identities = Identities::default();
    assert!(identities.set_policies(&cluster.policies));
    assert!(identities.is_changed());

    let identity = add(&mut identities, &cluster.pods[0]);
    assert_eq!(identities.take_pods().len(), 1);
    assert_eq!(add(&mut identities, &cluster.pods[0]), identity);
    identities.remove(identity);
    assert!(!identities.is_changed());
    identities.remove(identity);
    assert!(identities.is_changed());
    assert!(identities.take_pods().is_empty());
}

#[test]
fn a_remote_pod_is_listed_and_is_unleased_until_a_router_has_its_address() {
    let cluster = cluster();
    let address = IpAddr::from([10, 0, 1, 1]);
    let remote = [RemotePod {
        name: "x/remote".into(),
        identity: add(&mut Identities::default(), &cluster.pods[0]),
        peer: Some("two".into()),
        addresses: [address].into(),
    }];
    let mut index = PodIndex::default();
    index.set_endpoints(&cluster.resolve(), &[]);
    index.replace(&remote);
    assert_eq!(index.remote_pods().collect::<Vec<_>>(), remote);
    assert_eq!(index.unleased_pod(address), Some("x/remote"));

    let leases = Leases {
        is_current: true,
        addresses: [(address, Lessee::Unnamed)].into(),
    };
    index.set_leases("two", leases);
    assert_eq!(index.unleased_pod(address), None);
}
