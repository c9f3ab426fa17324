//! VIPs in the simulated cluster: the administrator's changes, and ARP on the hosts' LAN.
//!
//! No client uses them. They are there so that `host.rs` compares the rules that a router has
//! derived step by step with a full computation.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use rand::RngExt as _;
use weft_fastpath::nat::Protocol;
use weft_fastpath::vip::frames::AddressClaim;
use weft_fastpath::vip::{LanNic, Nics};
use weft_gossip::ClusterEntry;
use weft_policy::{Kind, Object};
use weft_router::policy::entries::AppliedPolicy;
use weft_router::vip::entries::{Egress, Published};

use super::World;
use super::container::id;
use super::events::HostId;
use super::host::{Host, QUEUE};

const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 250));
/// The ifindex of each host's NIC.
const NIC: u32 = 2;
/// The name of the VIP's backends and egress users.
const SERVICE: &str = "web";
/// The time between two changes, in milliseconds.
const CHANGE_PAUSE: std::ops::Range<u64> = 100..3_000;

/// Returns the names of a container. Two in three are replicas of the service.
pub(super) fn names(container: usize) -> Vec<String> {
    let service = (!container.is_multiple_of(3)).then(|| SERVICE.to_owned());
    service.into_iter().chain([id(container)]).collect()
}

impl Host {
    /// Returns the host's NICs, if its router has asked for them.
    pub(super) fn lan_nics(&self) -> Option<Nics> {
        let vips = &self.router.as_ref()?.desired.local.rules.vips;
        let address = format!("198.51.100.{}/24", self.launch.features.host + 1);
        let nic = LanNic {
            index: NIC,
            mac: self.kernel.mac,
            has_carrier: true,
            addresses: [address.parse().ok()?].into(),
            vips: vips.owned.keys().copied().collect(),
        };
        vips.is_watched.then(|| Nics {
            all: [("eth0".to_owned(), nic)].into(),
            ..Nics::default()
        })
    }
}

impl World {
    /// Sets or removes a published port, the egress VIP, or a policy for all replicas.
    pub(super) fn change_vips(&mut self) {
        if self.now() >= self.faults.until {
            return;
        }
        let is_set = self.rng.random_ratio(5, 6);
        let entry = match self.rng.random_range(0..4) {
            0 => ClusterEntry::new(&(SERVICE.to_owned(), false), is_set.then_some(&Egress(VIP))),
            1 => ClusterEntry::new(
                &AppliedPolicy::id_of("", SERVICE),
                is_set.then_some(&self.draw_policy()),
            ),
            port => {
                let published = Published {
                    name: SERVICE.into(),
                    port,
                    is_local: self.rng.random_ratio(1, 6),
                    peer: None,
                };
                ClusterEntry::new(
                    &(SocketAddr::new(VIP, port), Protocol::Tcp),
                    is_set.then_some(&published),
                )
            }
        };
        let admin = self.draw_admin();
        self.write_entry(admin, &entry);
        let pause = Duration::from_millis(self.rng.random_range(CHANGE_PAUSE));
        self.network.after(pause, Self::change_vips);
    }

    /// Draws a policy for the replicas. With more than eight rules, containers share their chains.
    fn draw_policy(&mut self) -> AppliedPolicy {
        let selector = serde_json::json!({"matchLabels": {"name": SERVICE}});
        let rule = |port| {
            serde_json::json!({
                "from": [{"podSelector": selector}],
                "ports": [{"port": port}],
            })
        };
        let ingress: Vec<_> = (100..self.rng.random_range(100..116)).map(rule).collect();
        AppliedPolicy::from(&Object {
            kind: Kind::NetworkPolicy,
            namespace: String::new(),
            name: SERVICE.to_owned(),
            spec: serde_json::json!({"podSelector": selector, "ingress": ingress}),
        })
    }

    /// Delivers an ARP request for the VIP to the other hosts. Those that have the VIP reply.
    pub(super) fn send_on_lan(&mut self, from: HostId, frame: &[u8]) {
        let claim = AddressClaim::read(frame);
        for to in (0..self.hosts.len()).filter(|to| *to != from) {
            let host = &self.hosts[to];
            let Some(router) = &host.router else { continue };
            if router.desired.local.rules.vips.owned.contains_key(&VIP) {
                self.deliver_claim(
                    from,
                    AddressClaim {
                        address: VIP,
                        mac: host.kernel.mac,
                        term: None,
                    },
                );
            }
            if let Some(claim) = claim.filter(|claim| claim.address == VIP) {
                self.deliver_claim(to, claim);
            }
        }
    }

    fn deliver_claim(&mut self, to: HostId, claim: AddressClaim) {
        let receive = move |host: &mut Host| {
            host.control(|node, time| node.handle_address_claims(vec![(NIC, claim)], time));
        };
        self.after(QUEUE, to, move |world| world.router(to, receive));
    }
}
