//! Compares the incremental changes of the desired state with the full computation.

use std::net::Ipv4Addr;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use weft_api::Host;
use weft_fastpath::{BridgeName, HostRules, Uplink};

use super::*;

fn alone() -> DesiredKernel {
    let mac = MacAddr::from_peer(1);
    DesiredKernel {
        me: PeerName::from_u64(1),
        ports: Ports::default(),
        listen: None,
        trusted_subnets: Vec::new(),
        vni: Some(1),
        local: DesiredHost {
            host: Host::default(),
            links: Desired::new(BridgeName::default(), mac, 1450),
            container_mtu: 1450,
            own_addresses: BTreeSet::new(),
            containers: BTreeMap::new(),
            rules: HostRules::default(),
            enforcement: Arc::default(),
            policy_hash: None,
        },
        remotes: Remotes::new(BTreeMap::new(), mac),
        inherited: Fdb::default(),
        native: None,
    }
}

#[test]
fn an_inherited_neighbour_entry_ends_when_this_host_takes_its_address() {
    let [taken, other] = [1, 2].map(|last| Ipv4Addr::new(10, 32, 0, last));
    let mut desired = alone();
    desired.inherited.neighbours = [taken, other]
        .map(|address| (address.into(), MacAddr::from_ip(address)))
        .into();
    let mut host = DesiredHost::clone(&desired.local);
    host.own_addresses.insert(taken);
    let mut changed = Changed::default();
    desired.change_local(Some(Arc::new(host)), BTreeMap::new(), &mut changed);
    assert!(changed.entries);
    assert_eq!(
        desired
            .links(true)
            .fdb()
            .neighbours
            .into_keys()
            .collect::<Vec<_>>(),
        [other]
    );
}

/// An update of three peers, which may share an underlay address, and among which containers move.
fn update() -> impl Strategy<Value = KernelUpdate> {
    let address = prop::sample::select(vec!["192.0.2.1", "2001:db8::1"]);
    let uplink = prop::sample::select(vec![Uplink::Fastpath, Uplink::Sleeve]);
    let peers = vec(prop::option::weighted(0.9, (address, uplink)), 3);
    (peers, btree_map(1..4u8, 1..4u64, 0..4)).prop_map(|(peers, owners)| {
        let mut update = KernelUpdate::default();
        for (number, peer) in (1..).zip(peers) {
            let owned = owners.iter().filter(|(_, owner)| **owner == number);
            let addresses = owned.map(|(last, _)| Ipv4Addr::new(10, 32, 0, *last));
            let remote = peer.map(|(address, uplink)| Remote {
                address: address.parse().unwrap(),
                source: None,
                port: 6784,
                allows_fastpath: true,
                uplink: Some(uplink),
                native: None,
                hidden: None,
                endpoints: addresses
                    .map(|address| (MacAddr::from_ip(address), vec![address.into()]))
                    .collect(),
            });
            update
                .remotes
                .insert(PeerName::from_u64(number << 32), remote);
        }
        update
    })
}

fn removal_causes_a_dump(desired: &DesiredKernel, entry: Entry) -> bool {
    let notification = match entry {
        Entry::Host { mac, to, .. } => KernelNotification::VtepRemoved(mac, to.ip()),
        Entry::Flood { to } => KernelNotification::VtepRemoved(MacAddr::ZERO, to.ip()),
        Entry::Port { mac, .. } => KernelNotification::EntryRemoved(mac),
        Entry::Neighbour { address, .. } => KernelNotification::NeighbourRemoved(address),
    };
    let mut changed = Changed::default();
    desired.handle_notification(notification, &mut changed);
    changed.entries
}

proptest! {
    #[test]
    fn updates_lead_to_the_full_state_and_only_foreign_removals_cause_a_dump(
        batches in vec(vec(update(), 1..3), 1..20),
    ) {
        let mut desired = alone();
        let mut kernel = Fdb::default();
        for batch in batches {
            let mut changed = Changed::default();
            batch.into_iter().for_each(|update| desired.add(update, &mut changed));
            desired.handle_notification(KernelNotification::Links, &mut changed);
            prop_assert!(!changed.entries);
            let changes = desired.entry_changes(&changed);
            kernel.apply(&changes);
            let full = desired.links(true);
            prop_assert_eq!(&kernel, &full.fdb());
            prop_assert_eq!(&kernel, desired.remotes.entries());
            prop_assert_eq!(desired.interfaces(true).links(), full.links());
            prop_assert!(
                !changes
                    .removals
                    .iter()
                    .any(|entry| removal_causes_a_dump(&desired, *entry))
            );
            prop_assert!(kernel.entries().all(|entry| removal_causes_a_dump(&desired, entry)));
        }
    }
}
