//! Keeps Docker's private networks apart. [`Networks`] has the rule.
//!
//! In the `inet` table, each end of a connection passes the chain of its networks before that of
//! its policies. A network costs two short chains for each kind of packet, and only on the hosts
//! that have a container on it. A further container costs only set elements.
//!
//! A multicast or broadcast packet does not name its receivers, so the `bridge` table judges each
//! copy at its port. Only the receiver's host can keep it from a container of the shared network.
//! Such a host therefore has those rules too, but needs no others.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use weft_nftables::ether_type::{ARP, IPV4, IPV6};
use weft_nftables::field::OIFNAME;
use weft_nftables::{
    Chain, Element, Elements, IpVersion, Key, Rule, RuleBuilder, Set, Table, status,
};
use weft_policy::{Block, Direction, Membership, Networks, ranges};
use weft_problem::DropReason;

use super::conditions::hash;
use super::elements::Placed;
use super::facts::{Need, Needs, PrivatePort};
use super::frames::{self, is_neither_ip_nor_arp};
use super::{End, PacketKind, denied};
use crate::drops::{Blame, DropExt as _};
use crate::names::BridgeName;
use crate::pipeline::BY_ENTRANCE;

/// The chain of the `bridge` table.
pub(super) const FRAMES: &str = "networks";
const HOSTS: &str = "hosts";
const OVERLAY: &str = "overlay";
/// The overlay and the routed subnets.
const STRANGERS: &str = "strangers";
pub(super) const PRIVATE: &str = "private";
const GROUPS: &str = "groups";
const SENDERS: &str = "senders";

/// Multicast, and for IPv4 all above it, which includes the limited broadcast address.
const GROUP_ADDRESSES: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 3),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
];

/// Decides which sets have the address of a container.
#[derive(Debug, Default)]
pub(super) struct Layout {
    /// The hash of each network that has sets here, by its name.
    hashes: BTreeMap<String, String>,
    has_shared: bool,
}

/// The networks to which a port is kept in one direction. Ports with the same share their chains.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Reach {
    direction: Direction,
    hashes: Vec<String>,
    /// Whether it is also kept from what lies outside the overlay.
    is_internal: bool,
}

impl Reach {
    /// Returns one for each direction in which a port is kept to its networks.
    pub(super) fn of(member: &Membership) -> impl Iterator<Item = Self> {
        let ingress = Self {
            direction: Direction::Ingress,
            hashes: vec![hash(&member.network)],
            is_internal: false,
        };
        let egress = member.is_confined.then(|| Self {
            direction: Direction::Egress,
            hashes: member.networks.iter().map(hash).collect(),
            is_internal: member.is_internal,
        });
        egress.into_iter().chain([ingress])
    }

    /// Returns the name of its chains, without the suffix for the kind of packet.
    fn chain(&self) -> String {
        let hash = hash(&(&self.hashes, self.is_internal));
        format!("{}-{hash}", map(self.direction))
    }
}

impl Layout {
    pub(super) fn new(needs: &Needs) -> Self {
        let mut hashes = BTreeMap::new();
        for need in needs {
            if let Need::Network(name) = need {
                hashes.insert(name.clone(), hash(name));
            }
        }
        Self {
            hashes,
            has_shared: needs.contains(&Need::Shared),
        }
    }

    /// Whether the `inet` table has rules for networks.
    pub(super) fn has_packets(&self) -> bool {
        !self.hashes.is_empty()
    }

    /// Whether the `bridge` table has.
    pub(super) fn has_frames(&self) -> bool {
        self.has_packets() || self.has_shared
    }

    /// Adds the elements for an address of a container on any host.
    pub(super) fn place(&self, address: IpAddr, member: &Membership, placed: &mut Placed) {
        let ip = IpVersion::of(address);
        let hashes = member.networks.iter();
        for hash in hashes.filter_map(|name| self.hashes.get(name)) {
            placed.packets(clients(hash, ip), Element::Address(address));
        }
        if let Some(hash) = self.hashes.get(&member.network) {
            placed.packets(servers(hash, ip), Element::Address(address));
            let chain = Element::Chain(address, receivers(hash).into());
            placed.frames(ip.name(SENDERS), chain);
        }
        if member.is_private && self.has_shared {
            placed.frames(ip.name(PRIVATE), Element::Address(address));
        }
    }

    /// Adds the elements of a local port on a private network.
    pub(super) fn place_port(&self, host_veth: &str, port: &PrivatePort, placed: &mut Placed) {
        for reach in Reach::of(&port.membership) {
            let map = map(reach.direction);
            PacketKind::place_jumps(&map, &reach.chain(), &port.addresses, placed);
        }
        let interface = || Element::Interface(host_veth.into());
        placed.frames(PRIVATE, interface());
        if let Some(hash) = self.hashes.get(&port.membership.network) {
            placed.frames(ports(hash), interface());
        }
        frames::place_addresses(frames::OWN, host_veth, &port.addresses, placed);
    }

    /// Adds the maps, chains and sets of the `inet` table.
    pub(super) fn add_to_packets(&self, table: &mut Table, networks: &Networks, needs: &Needs) {
        let overlay = networks.overlay();
        let subnets = networks.subnets.iter().map(|net| Block {
            net: *net,
            except: Vec::new(),
        });
        let strangers = Vec::from_iter(overlay.iter().cloned().chain(subnets));
        for ip in IpVersion::ALL {
            table.add_set(ip.name(HOSTS), Set::addresses(ip, &networks.hosts));
            table.add_set(ip.name(OVERLAY), intervals(&overlay, ip));
            table.add_set(ip.name(STRANGERS), intervals(&strangers, ip));
            for hash in self.hashes.values() {
                table.add_set(clients(hash, ip), Set::addresses(ip, []));
                table.add_set(servers(hash, ip), Set::addresses(ip, []));
            }
        }

        for direction in Direction::ALL {
            let mut reaches = Vec::new();
            for need in needs {
                if let Need::Reach(reach) = need
                    && reach.direction == direction
                {
                    reaches.push(reach);
                }
            }
            for kind in PacketKind::ALL {
                add_chains(table, &reaches, direction, kind);
            }
        }
    }

    /// Adds the chain [`FRAMES`] of the `bridge` table, and what it refers to.
    pub(super) fn add_to_frames(
        &self,
        table: &mut Table,
        networks: &Networks,
        bridge: &BridgeName,
    ) {
        let subnets = networks.ranges.iter();
        let broadcasts = subnets
            .filter(|net| net.addr().is_ipv4())
            .map(|net| IpNet::from(net.broadcast()));
        let groups = GROUP_ADDRESSES.into_iter().chain(broadcasts);
        let groups = Vec::from_iter(groups.map(|net| Block {
            net,
            except: Vec::new(),
        }));
        let hosts = networks.hosts.iter().filter(|_| self.has_packets());
        for ip in IpVersion::ALL {
            table.add_set(ip.name(GROUPS), intervals(&groups, ip));
            table.add_set(ip.name(OVERLAY), intervals(&networks.overlay(), ip));
            table.add_set(ip.name(HOSTS), Set::addresses(ip, hosts.clone()));
            table.add_set(ip.name(PRIVATE), Set::addresses(ip, []));
            table.add_set(ip.name(SENDERS), Set::chains(ip.key(), Elements::default()));
        }
        let interfaces = || Set::new(Key::Interface, Elements::default());
        table.add_set(PRIVATE, interfaces());
        for hash in self.hashes.values() {
            let rule = Rule::new("on its network").oifname_in(&ports(hash));
            table.add_chain(receivers(hash), Chain::regular([rule.accept()]));
            table.add_set(ports(hash), interfaces());
        }
        table.add_chain(FRAMES, Chain::regular(frame_rules(bridge)));
    }
}

/// Returns the name of the verdict map, without the suffix for the kind of packet.
pub(super) fn map(direction: Direction) -> String {
    format!("network-{}", direction.as_str())
}

fn clients(hash: &str, ip: IpVersion) -> String {
    ip.name(&format!("clients-{hash}"))
}

fn servers(hash: &str, ip: IpVersion) -> String {
    ip.name(&format!("servers-{hash}"))
}

fn receivers(hash: &str) -> String {
    format!("network-{hash}")
}

fn ports(hash: &str) -> String {
    format!("ports-{hash}")
}

fn intervals(blocks: &[Block], ip: IpVersion) -> Set {
    Set::ranges(ip.key(), &ranges(blocks.iter(), ip == IpVersion::V4))
}

/// Adds the map and the chains for one direction and kind of packet.
fn add_chains(table: &mut Table, reaches: &[&Reach], direction: Direction, kind: PacketKind) {
    let ip = kind.ip;
    let other = kind.address(End::peer(direction));
    let rule = |comment: &str| Rule::new(comment).nfproto(ip);

    let deny = |rule: RuleBuilder| rule.count_and_mark().goto(&denied::chain(direction, kind));
    let published = || rule("published").ct_status(status::DNAT).return_();
    let denial = || rule(&format!("{} by a network", DropReason::PolicyDenied));

    let outsiders = match direction {
        Direction::Ingress => STRANGERS,
        Direction::Egress => OVERLAY,
    };
    let foreign = kind.name(&format!("foreign-{}", direction.as_str()));
    let mut rules = vec![published()];
    if direction == Direction::Ingress {
        let forwarded = rule("published by another host").ct_label(BY_ENTRANCE);
        rules.push(forwarded.return_());
    }
    rules.extend([
        rule("a host").in_set(other, &ip.name(HOSTS)).return_(),
        deny(denial().in_set(other, &ip.name(outsiders))),
    ]);
    table.add_chain(&foreign, Chain::regular(rules));

    let internal = kind.name(&format!("internal-{}", direction.as_str()));
    if reaches.iter().any(|reach| reach.is_internal) {
        // `br_netfilter` gives this type to every unicast frame.
        let outward = denial().pkttype_host().not_in_set(other, &ip.name(HOSTS));
        let rules = [
            published(),
            deny(outward),
            rule("a group or a host").goto(&foreign),
        ];
        table.add_chain(&internal, Chain::regular(rules));
    }

    let members = match direction {
        Direction::Ingress => clients,
        Direction::Egress => servers,
    };
    for reach in reaches {
        let next = if reach.is_internal {
            &internal
        } else {
            &foreign
        };
        let mut sets = reach.hashes.iter().map(|hash| members(hash, ip));
        // Most containers have one network, and their chains then need only this rule.
        let mut stranger = rule("not on its network");
        if let Some(last) = sets.next_back() {
            stranger = stranger.not_in_set(other, &last);
        }
        let rules = sets.map(|set| rule("on its network").in_set(other, &set).return_());
        let rules = rules.chain([stranger.goto(next)]);
        let chain = Chain::regular(Vec::from_iter(rules));
        table.add_chain(kind.name(&reach.chain()), chain);
    }
    let jumps = Set::chains(ip.key(), Elements::default());
    table.add_set(kind.name(&map(direction)), jumps);
}

fn frame_rules(bridge: &BridgeName) -> Vec<Rule> {
    let versions = [(IpVersion::V4, IPV4), (IpVersion::V6, IPV6)];
    // A VLAN tag would take a packet past the `inet` table.
    let not_ip = || Rule::new(DropReason::PolicyNotIp).with(is_neither_ip_nor_arp);
    let mut rules = vec![
        not_ip().iifname_in(PRIVATE).drop_counted(Blame::InputPort),
        Rule::new("not to a container")
            .not_starts_with(OIFNAME, bridge.host_veths())
            .accept(),
    ];
    for (ip, ether_type) in versions {
        rules.extend([
            Rule::new("within a network")
                .ether_type(ether_type)
                .in_set(ip.destination(), &ip.name(GROUPS))
                .vmap(ip.source(), &ip.name(SENDERS)),
            // The `inet` table takes any other address for an external one, but a container also
            // accepts those of its other interfaces.
            Rule::new("from a private network")
                .ether_type(ether_type)
                .in_set(ip.source(), &ip.name(PRIVATE))
                .ip_daddr_not_in(ip, &ip.name(OVERLAY))
                .drop(),
        ]);
    }
    rules.push(Rule::new("shared network").oifname_not_in(PRIVATE).accept());
    rules.push(Rule::new("neighbour discovery").ether_type(ARP).accept());
    for (ip, ether_type) in versions {
        rules.push(
            Rule::new("from a host")
                .ether_type(ether_type)
                .in_set(ip.source(), &ip.name(HOSTS))
                .accept(),
        );
    }
    rules.push(Rule::new("from another network").drop());
    rules
}
