//! Native routing: IPv4 between the containers of two hosts in the same subnet, without
//! encapsulation.
//!
//! The bridge forwards a frame for a remote container to the VXLAN device as usual. If the peer
//! uses native routing, an egress rule on that device intercepts the frame before encapsulation,
//! replaces both MAC addresses with those of the hosts, and sends it on the NIC. On the other host,
//! an ingress rule restores the containers' MAC addresses and injects the frame into the bridge
//! through the sleeve port:
//!
//! ```text
//!  container ── bridge ── weft-vx ─[leave]──────────────► eth0
//!                                                          ║
//!  container ── bridge ── weft-sl ── weft-io ◄─[arrive]── eth0
//! ```
//!
//! Neither host's IP stack sees the packet. Network policies, anti-spoofing, source addresses and
//! the TTL behave as on the other datapaths, and `rp_filter`, the FORWARD chain and NAT do not
//! apply. All other traffic uses VXLAN: broadcasts, ARP, IPv6, and containers without a spoof check
//! or whose MAC address is not derived from their IPv4 address.
//!
//! ```text
//! table netdev weft-<bridge> {
//!   # the next hop of each remote container
//!   map next        { type ipv4_addr . ether_addr : ether_addr }
//!   set neighbours  { type ether_addr }            # hosts whose packets are accepted
//!
//!   chain leave {
//!     type filter hook egress device weft-vx priority 0; policy accept;
//!     ether type ip ip saddr <range>
//!       ether daddr set ip daddr . ether daddr map @next ether saddr set <NIC> fwd to eth0
//!   }
//!   chain arrive {
//!     type filter hook ingress device eth0 priority 0; policy accept;
//!     ip daddr != <range> accept
//!     ether type != ip accept
//!     ether saddr != @neighbours accept
//!     ip saddr <first> ip daddr <last>             # a probe: swap the addresses, fwd to eth0
//!     ip saddr <last> ip daddr <first>             # a probe reply: fwd to weft-io, for the router
//!     ip saddr <range> ether daddr set 0a:58:<ip daddr>
//!       ether saddr set 0a:58:<ip saddr> fwd to weft-io
//!   }
//! }
//! ```
//!
//! `nft` prints most of these fields as offsets. It names Ethernet fields only after a match of the
//! input interface, which an egress hook lacks, and would refuse to copy a named IP address into a
//! MAC address.
//!
//! **Probes** verify that the underlay forwards such packets. They use the first and the last
//! address of the range, which no container has, and take the same path as container traffic. The
//! peer's kernel reflects them, even if its router is down (see `vxlan::io::probe`).
//!
//! **Trust.** Packets are accepted only from the MAC addresses that peers have announced. An
//! attacker in the same subnet could spoof these addresses, just as it could spoof VXLAN, so native
//! routing and VXLAN are used only where plaintext is allowed. Other machines behind a peer cannot
//! use this path: the peer routes their packets, and has no route that sends container addresses to
//! another host's NIC.

pub(crate) mod io;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use weft_nftables::ether_type::{ARP, IPV4};
use weft_nftables::field::{
    ETHER_ADDRESSES, ETHER_DADDR, ETHER_SADDR, ETHER_TYPE, IP_DADDR, IP_SADDR,
};
use weft_nftables::{Base, Chain, Element, Family, Key, Rule, Set, Table, TableChange, TableId};

use crate::MacAddr;
use crate::link::fdb::{Remote, RemoteId};
use crate::names::{BridgeName, table_name};
use crate::pipeline;
use crate::uplink::Underlay;
use crate::vxlan::probe_addresses;

const NEXT: &str = "next";
const NEIGHBOURS: &str = "neighbours";
/// What the table is called in messages.
pub(crate) const WHAT: &str = "native routing";

/// The desired state of native routing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NativeRouting {
    /// The name of the NIC on which this host reaches the peers in its subnet.
    pub interface: String,
    /// The range of the containers' addresses, the same on every host.
    pub range: Ipv4Net,
    /// The MAC address of our VXLAN devices. The probe socket receives only frames to this address.
    pub device: MacAddr,
    /// The MAC addresses of the peers' NICs. Natively routed packets are accepted only from these.
    pub neighbours: BTreeSet<MacAddr>,
    /// The next hop for each natively routed container, keyed by the container's IPv4 and MAC
    /// address. The next hop is the MAC address of the NIC on the container's host.
    pub next: BTreeMap<(Ipv4Addr, MacAddr), MacAddr>,
}

/// The NIC for native routing, as it is announced to peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nic {
    /// Its MAC address.
    pub mac: MacAddr,
    /// Its directly connected subnets.
    pub subnets: BTreeSet<Ipv4Net>,
}

/// The interfaces to which the rules forward packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Redirects {
    /// The ifindex of the NIC.
    pub(crate) nic: u32,
    pub(crate) nic_mac: MacAddr,
    /// The ifindex of `weft-io`. A frame sent on it enters the bridge through the sleeve port.
    pub(crate) capture: u32,
}

impl NativeRouting {
    /// Returns a native routing configuration without peers.
    pub fn new(interface: String, range: Ipv4Net, device: MacAddr) -> Self {
        Self {
            interface,
            range,
            device,
            neighbours: BTreeSet::new(),
            next: BTreeMap::new(),
        }
    }

    /// Adds a peer that offers native routing. Packets from the peer are then accepted, and probes
    /// to it are routed natively. Container traffic is routed natively only if the peer's next hop
    /// is marked as `used`.
    pub fn add(&mut self, id: RemoteId, remote: &Remote) {
        let Some(hop) = remote.native else { return };
        if hop.mac.is_multicast() || hop.mac == MacAddr::ZERO {
            return;
        }
        self.neighbours.insert(hop.mac);
        let [_, last] = probe_addresses(self.range);
        self.next.insert((last, MacAddr::vxlan_of(id.0)), hop.mac);
        if !hop.used {
            return;
        }

        for (mac, addresses) in &remote.endpoints {
            for address in addresses {
                // The receiver derives the MAC address from the IPv4 address.
                if let IpAddr::V4(address) = address.to_canonical()
                    && self.range.contains(&address)
                    && MacAddr::from_ip(address) == *mac
                {
                    self.next.insert((address, *mac), hop.mac);
                }
            }
        }
    }

    fn sets(&self) -> BTreeMap<String, Set> {
        let next = self
            .next
            .iter()
            .map(|((address, mac), next)| Element::NextMac(*address, mac.octets(), next.octets()));
        let neighbours = self.neighbours.iter().map(|mac| Element::Mac(mac.octets()));
        let sets = [
            (NEXT, Set::next_macs(next.collect())),
            (NEIGHBOURS, Set::new(Key::Mac, neighbours.collect())),
        ];
        sets.map(|(name, set)| (name.to_owned(), set)).into()
    }

    /// Returns the changes to set elements that lead from this state to `after`.
    pub(crate) fn changes_to(&self, after: &Self) -> Vec<TableChange> {
        let [before, after] = [self, after].map(|state| Table {
            sets: state.sets(),
            ..Table::default()
        });
        Table::plan(Some(&after), Some(&before), WHAT, "")
    }

    /// Builds the nftables table.
    pub(crate) fn table(&self, bridge: &BridgeName, redirects: Redirects) -> Table {
        let chain = |hook, device, rules| {
            let base = Base {
                kind: "filter".to_owned(),
                hook,
                device: Some(device),
                priority: pipeline::NATIVE_PRIORITY,
                accepts: true,
            };
            Chain {
                base: Some(base),
                rules,
            }
        };
        let vxlan = bridge.vxlan(Underlay::V4);
        let nic = self.interface.clone();
        let leave = chain(pipeline::NATIVE_LEAVE, vxlan, vec![self.leave(redirects)]);
        let arrive = chain(pipeline::NATIVE_ARRIVE, nic, self.arrive(redirects));

        let mut table = Table {
            sets: self.sets(),
            ..Table::default()
        };
        table.add_chain("leave", leave);
        table.add_chain("arrive", arrive);
        table
    }

    fn leave(&self, redirects: Redirects) -> Rule {
        Rule::new("to a neighbour")
            .ether_type(IPV4)
            .ip_saddr(IpNet::V4(self.range))
            .set_from_map(ETHER_DADDR, [IP_DADDR, ETHER_DADDR], NEXT)
            .set(ETHER_SADDR, redirects.nic_mac.octets())
            .fwd_to(redirects.nic)
    }

    fn arrive(&self, redirects: Redirects) -> Vec<Rule> {
        let range = IpNet::V4(self.range);
        let [first, last] = probe_addresses(self.range);
        let [high, low] = MacAddr::CONTAINER_PREFIX;
        vec![
            Rule::new("not for a container")
                .ip_daddr_not(range)
                .accept(),
            Rule::new("not IPv4").ether_type_not(IPV4).accept(),
            Rule::new("not from a neighbour")
                .iiftype_ether()
                .not_in_set(ETHER_SADDR, NEIGHBOURS)
                .accept(),
            // Swapping the two addresses leaves the IPv4 and UDP checksums valid.
            Rule::new("reflect a probe")
                .ip_saddr(first)
                .ip_daddr(last)
                .set(IP_SADDR, last)
                .set(IP_DADDR, first)
                .set_from(ETHER_DADDR, ETHER_SADDR)
                .set(ETHER_SADDR, redirects.nic_mac.octets())
                .fwd_to(redirects.nic),
            // The EtherType becomes ARP, because the router's probe socket receives nothing else.
            Rule::new("probe reply")
                .ip_saddr(last)
                .ip_daddr(first)
                .set(ETHER_DADDR, self.device.octets())
                .set(ETHER_TYPE, ARP)
                .fwd_to(redirects.capture),
            // Rebuild both container MAC addresses: write the two `0a:58` prefixes at once, then
            // copy the matching IPv4 address after each prefix.
            Rule::new("for a container")
                .ip_saddr(range)
                .set(ETHER_ADDRESSES.first(8), [high, low, 0, 0, 0, 0, high, low])
                .set_from(ETHER_DADDR.last(4), IP_DADDR)
                .set_from(ETHER_SADDR.last(4), IP_SADDR)
                .fwd_to(redirects.capture),
        ]
    }
}

impl fmt::Display for NativeRouting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} neighbours on {}",
            self.neighbours.len(),
            self.interface
        )
    }
}

/// Returns the family and the name of the table that belongs to this bridge.
pub(crate) fn table_id(bridge: &BridgeName) -> TableId {
    TableId {
        family: Family::Device,
        name: table_name("", bridge),
        what: WHAT,
    }
}

/// Returns the MAC addresses from which this table accepts natively routed packets.
pub(crate) fn neighbours(table: &Table) -> BTreeSet<MacAddr> {
    let mut macs = BTreeSet::new();
    if let Some(set) = table.sets.get(NEIGHBOURS) {
        for element in set.elements.iter() {
            if let Element::Mac(octets) = element {
                macs.insert(MacAddr::new(octets));
            }
        }
    }
    macs
}
