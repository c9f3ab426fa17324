//! Keeps Docker's private networks apart. [`Networks`] has the rule.
//!
//! In the `inet` table, each end of a connection passes the chain of its networks before that of
//! its policies. A network costs two short chains for each kind of packet, and only on the hosts
//! that have a container on it. A further container costs only set elements.
//!
//! A multicast or broadcast packet does not name its receivers, so the `bridge` table judges each
//! copy at its port. Only the receiver's host can keep it from a container of the shared network.
//! Such a host therefore has those rules too, but needs no others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;
use weft_nftables::ether_type::{ARP, IPV4, IPV6};
use weft_nftables::field::OIFNAME;
use weft_nftables::{
    Chain, Element, Elements, IpVersion, Name, Rule, RuleBuilder, Set, Table, status,
};
use weft_policy::{Block, Direction, Membership, Networks, ranges};
use weft_problem::DropReason;

use super::conditions::hash;
use super::frames::is_neither_ip_nor_arp;
use super::{End, Enforcement, PacketKind, denied};
use crate::drops::{Blame, DropExt as _};
use crate::names::BridgeName;

/// The chain of the `bridge` table.
pub(super) const FRAMES: &str = "networks";
const HOSTS: &str = "hosts";
const OVERLAY: &str = "overlay";
/// The overlay and the routed subnets.
const STRANGERS: &str = "strangers";
const PRIVATE: &str = "private";
const GROUPS: &str = "groups";
const SENDERS: &str = "senders";

/// Multicast, and for IPv4 all above it, which includes the limited broadcast address.
const GROUP_ADDRESSES: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 3),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
];

/// The networks of the cluster, and this host's part in them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNetworks {
    /// Who is on which network. It is empty unless one of them is private.
    pub cluster: Networks,
    /// The local containers on private networks, by host veth.
    pub private: BTreeMap<String, PrivatePort>,
    /// Whether a local container is on the shared network.
    pub has_shared: bool,
}

/// A local container's port on a private network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrivatePort {
    /// Its addresses, including the link-local one.
    pub addresses: BTreeSet<IpAddr>,
    /// Its networks.
    pub membership: Arc<Membership>,
}

/// Decides which sets have the address of a container.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Layout {
    /// The hash of each network that has sets here, by its name.
    hashes: BTreeMap<String, String>,
    has_shared: bool,
}

/// The networks to which a port is kept in one direction.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Reach<'a> {
    hashes: Vec<&'a str>,
    /// Whether it is also kept from what lies outside the overlay.
    is_internal: bool,
}

/// The elements for one address, each with the name of its set.
#[derive(Default, PartialEq, Eq)]
struct Placed {
    packets: Vec<(String, Element)>,
    frames: Vec<(String, Element)>,
}

impl Layout {
    pub(super) fn new(networks: &HostNetworks) -> Self {
        let ports = networks.private.values();
        let names: BTreeSet<&String> = ports.flat_map(|port| &port.membership.networks).collect();
        let hashes = names.into_iter().map(|name| (name.clone(), hash(name)));
        Self {
            hashes: hashes.collect(),
            has_shared: networks.has_shared && networks.cluster.has_private(),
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

    fn place(&self, address: IpAddr, member: &Membership) -> Placed {
        let ip = IpVersion::of(address);
        let element = || Element::Address(address);
        let mut placed = Placed::default();
        let hashes = member.networks.iter();
        for hash in hashes.filter_map(|name| self.hashes.get(name)) {
            placed.packets.push((clients(hash, ip), element()));
        }
        if let Some(hash) = self.hashes.get(&member.network) {
            placed.packets.push((servers(hash, ip), element()));
            let chain = Element::Chain(address, receivers(hash).into());
            placed.frames.push((ip.name(SENDERS), chain));
        }
        if member.is_private && self.has_shared {
            placed.frames.push((ip.name(PRIVATE), element()));
        }
        placed
    }

    /// Writes the addresses of all containers into the sets of the tables.
    pub(super) fn fill(
        &self,
        networks: &Networks,
        mut packets: Option<&mut Table>,
        frames: &mut Table,
    ) {
        for (address, member) in &networks.members {
            let placed = self.place(*address, member);
            if let Some(packets) = &mut packets {
                edit(packets, placed.packets, Elements::insert);
            }
            edit(frames, placed.frames, Elements::insert);
        }
    }

    /// Adds the maps, chains and sets of the `inet` table.
    pub(super) fn add_to_packets(&self, table: &mut Table, networks: &HostNetworks) {
        let overlay = networks.cluster.overlay();
        let subnets = networks.cluster.subnets.iter().map(|net| Block {
            net: *net,
            except: Vec::new(),
        });
        let strangers = Vec::from_iter(overlay.iter().cloned().chain(subnets));
        for ip in IpVersion::ALL {
            table.add_set(ip.name(HOSTS), Set::addresses(ip, &networks.cluster.hosts));
            table.add_set(ip.name(OVERLAY), intervals(&overlay, ip));
            table.add_set(ip.name(STRANGERS), intervals(&strangers, ip));
            for hash in self.hashes.values() {
                table.add_set(clients(hash, ip), Set::addresses(ip, []));
                table.add_set(servers(hash, ip), Set::addresses(ip, []));
            }
        }

        for direction in Direction::ALL {
            // Containers that may connect to the same networks share their chains.
            let mut sharing = BTreeMap::<Reach<'_>, Vec<IpAddr>>::new();
            for port in networks.private.values() {
                if let Some(reach) = self.reach(&port.membership, direction) {
                    sharing.entry(reach).or_default().extend(&port.addresses);
                }
            }
            for kind in PacketKind::ALL {
                add_chains(table, &sharing, direction, kind);
            }
        }
    }

    /// Returns the networks to which a port is kept; `None` if it is not.
    fn reach(&self, member: &Membership, direction: Direction) -> Option<Reach<'_>> {
        let hash = |name| self.hashes.get(name).map(String::as_str);
        match direction {
            Direction::Ingress => Some(Reach {
                hashes: Vec::from_iter(hash(&member.network)),
                is_internal: false,
            }),
            Direction::Egress if member.is_confined => Some(Reach {
                hashes: member.networks.iter().filter_map(hash).collect(),
                is_internal: member.is_internal,
            }),
            Direction::Egress => None,
        }
    }

    /// Adds the chain [`FRAMES`] of the `bridge` table, and what it refers to.
    pub(super) fn add_to_frames(
        &self,
        table: &mut Table,
        networks: &HostNetworks,
        bridge: &BridgeName,
    ) {
        let subnets = networks.cluster.ranges.iter();
        let broadcasts = subnets
            .filter(|net| net.addr().is_ipv4())
            .map(|net| IpNet::from(net.broadcast()));
        let groups = GROUP_ADDRESSES.into_iter().chain(broadcasts);
        let groups = Vec::from_iter(groups.map(|net| Block {
            net,
            except: Vec::new(),
        }));
        let hosts = networks.cluster.hosts.iter().filter(|_| self.has_packets());
        for ip in IpVersion::ALL {
            table.add_set(ip.name(GROUPS), intervals(&groups, ip));
            table.add_set(ip.name(OVERLAY), intervals(&networks.cluster.overlay(), ip));
            table.add_set(ip.name(HOSTS), Set::addresses(ip, hosts.clone()));
            table.add_set(ip.name(PRIVATE), Set::addresses(ip, []));
            table.add_set(ip.name(SENDERS), Set::chains(ip.key(), Elements::default()));
        }
        table.add_set(PRIVATE, Set::interfaces(networks.private.keys()));

        let mut ports = BTreeMap::<&str, Vec<&String>>::new();
        for (host_veth, port) in &networks.private {
            let network = &port.membership.network;
            ports.entry(network).or_default().push(host_veth);
        }
        for (name, hash) in &self.hashes {
            let set = format!("ports-{hash}");
            let rule = Rule::new("on its network").oifname_in(&set).accept();
            table.add_chain(receivers(hash), Chain::regular([rule]));
            let own = ports.remove(name.as_str()).unwrap_or_default();
            table.add_set(set, Set::interfaces(own));
        }
        table.add_chain(FRAMES, Chain::regular(frame_rules(bridge)));
    }
}

impl Enforcement {
    /// Updates the sets for the address of a remote container, whose networks have changed from
    /// `before` to `after`. Returns how many elements have changed.
    pub fn move_member(
        self: &mut Arc<Self>,
        address: IpAddr,
        before: Option<&Membership>,
        after: Option<&Membership>,
    ) -> usize {
        let [old, new] = [before, after].map(|member| {
            member.map_or_else(Placed::default, |one| self.layout.place(address, one))
        });
        if old == new {
            return 0;
        }
        let count = old.packets.len() + old.frames.len() + new.packets.len() + new.frames.len();
        let this = Arc::make_mut(self);
        for (table, old, new) in [
            (&mut this.packets, old.packets, new.packets),
            (&mut this.frames, old.frames, new.frames),
        ] {
            if let Some(table) = table {
                edit(table, old, |elements, element| elements.remove(&element));
                edit(table, new, Elements::insert);
            }
        }
        count
    }
}

/// Returns the name of the verdict map, without the suffix for the kind of packet.
pub(super) fn map(direction: Direction) -> String {
    format!("network-{}", direction.as_str())
}

/// Whether a set of the `inet` table belongs to this module.
pub(super) fn has_set(name: &str) -> bool {
    let stem = name.split('-').next();
    matches!(stem, Some("network" | "clients" | "servers" | HOSTS))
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

fn intervals(blocks: &[Block], ip: IpVersion) -> Set {
    Set::ranges(ip.key(), &ranges(blocks.iter(), ip == IpVersion::V4))
}

fn edit(table: &mut Table, elements: Vec<(String, Element)>, change: fn(&mut Elements, Element)) {
    for (name, element) in elements {
        if let Some(set) = table.sets.get_mut(&name) {
            change(&mut set.elements, element);
        }
    }
}

/// Adds the map and the chains for one direction and kind of packet. `sharing` has the local
/// addresses, by the networks to which they are kept.
fn add_chains(
    table: &mut Table,
    sharing: &BTreeMap<Reach<'_>, Vec<IpAddr>>,
    direction: Direction,
    kind: PacketKind,
) {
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
    let rules = [
        published(),
        rule("a host").in_set(other, &ip.name(HOSTS)).return_(),
        deny(denial().in_set(other, &ip.name(outsiders))),
    ];
    table.add_chain(&foreign, Chain::regular(rules));

    let internal = kind.name(&format!("internal-{}", direction.as_str()));
    if sharing.keys().any(|reach| reach.is_internal) {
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
    let mut chains = BTreeMap::new();
    for (reach, addresses) in sharing {
        let name = kind.name(&format!("{}-{}", map(direction), hash(reach)));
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
        table.add_chain(&name, Chain::regular(Vec::from_iter(rules)));
        let own = addresses.iter().filter(|own| IpVersion::of(**own) == ip);
        let name = Name::from(name);
        chains.extend(own.map(|own| (*own, name.clone())));
    }
    let elements = chains
        .into_iter()
        .map(|(address, chain)| Element::Chain(address, chain));
    table.add_set(
        kind.name(&map(direction)),
        Set::chains(ip.key(), elements.collect()),
    );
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
