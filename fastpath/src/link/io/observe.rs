//! Reads the actual state: all interfaces in the namespace, and the addresses, offloads and FDB
//! entries of Weft's own interfaces.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressMessage, AddressProtocol,
};
use netlink_packet_route::link::{
    AfSpecInet, AfSpecInet6, AfSpecUnspec, BridgeBooleanOptionFlags, BridgeGroupFwdMask,
    BridgePortState, BridgeStpState, In6AddrGenMode, InfoBridge, InfoBridgePort, InfoData,
    InfoKind, InfoPortData, InfoPortKind, InfoVrf, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};

use super::{fdb, offload};
use crate::MacAddr;
use crate::error::Error;
use crate::io::netlink::{Kernel, all};
use crate::io::release::release;
use crate::link::actual::Actual;
use crate::link::fdb::Fdb;
use crate::link::{Flag, Kind, Link, Owner};
use crate::names::{BridgeName, GROUP, Mark};
use crate::vxlan::VxlanSettings;
use crate::vxlan::io::device;

/// The `IFA_PROTO` value that marks an IP address as Weft's. It avoids the values of the kernel (1
/// to 3) and of routing daemons.
pub(super) const ADDRESS_MARK: AddressProtocol = AddressProtocol::Other(b'w');
/// The bit of 01:80:c2:00:00:0e in a bridge's `group_fwd_mask`.
pub(super) const LLDP_GROUP: BridgeGroupFwdMask = BridgeGroupFwdMask::from_bits_retain(1 << 0x0e);

/// The interfaces of a namespace at one moment. Reading them costs in proportion to the host, so
/// the steps of one pass share them.
pub struct Observed {
    /// The state that the planner uses.
    pub(crate) actual: Actual,
    /// The read-only properties of each interface, by name.
    pub(crate) seen: BTreeMap<String, Seen>,
}

/// The read-only properties of an interface.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Seen {
    /// The interface index.
    pub(crate) index: u32,
    /// The ifindex of the veth peer or of the lower device (`IFLA_LINK`).
    pub(crate) below: Option<u32>,
    /// The namespace ID (nsid) of the veth peer or lower device, if that device is in another
    /// namespace.
    pub(crate) namespace: Option<i32>,
    /// Whether the interface has carrier (`IFF_LOWER_UP`).
    pub(crate) carrier: bool,
    /// When the container's address was leased, as saved in its host veth's `IFLA_IFALIAS`.
    pub(crate) leased_at: Option<u64>,
}

/// Reads the full actual state. If every MAC address in `wanted` already has an FDB entry on an
/// uplink, the addresses learned on local ports are not read: the planner needs them only to tell
/// whether a missing address has moved here, and they cost one FDB dump per port.
pub(crate) async fn observe(
    kernel: &Kernel,
    bridge: &BridgeName,
    wanted: Option<&Fdb>,
) -> Result<Observed, Error> {
    let mut observed = links(kernel, bridge).await?;
    let fdb = fdb::read(bridge, &observed)?;
    let elsewhere = |wanted: &Fdb| wanted.ports.keys().any(|mac| !fdb.ports.contains_key(mac));
    if wanted.is_none_or(elsewhere) {
        observed.actual.learned = fdb::learned(bridge, &observed)?;
    }
    observed.actual.fdb = fdb;
    Ok(observed)
}

/// Reads all interfaces, without their addresses and offloads.
pub(crate) async fn interfaces(kernel: &Kernel) -> Result<Observed, Error> {
    Ok(read(&kernel.links().await?))
}

/// Reads everything except FDB and neighbour entries, of which there may be thousands.
pub(crate) async fn links(kernel: &Kernel, bridge: &BridgeName) -> Result<Observed, Error> {
    let mut observed = interfaces(kernel).await?;
    if let Some(link) = observed.actual.links.get_mut(bridge.as_str())
        && let Some(seen) = observed.seen.get(bridge.as_str())
    {
        link.addresses = marked(kernel, seen.index).await?;
    }
    let port = bridge.sleeve_port();
    if let Some(link) = observed.actual.links.get_mut(&port)
        && link.owner != Owner::Foreign
        && let Some(on) = offload::read(kernel.socket()?, &port)
    {
        link.flags.insert(Flag::Offloads, on);
    }
    Ok(observed)
}

/// Reads only the bridge and the interface `name`. This keeps an attach fast, because dumping
/// hundreds of interfaces takes longer than creating one.
pub(crate) async fn pair(
    kernel: &Kernel,
    bridge: &BridgeName,
    name: &str,
) -> Result<Observed, Error> {
    let (bridge, link) = tokio::try_join!(kernel.link(bridge.as_str()), kernel.link(name))?;
    // If the interface is a port of another bridge, that one is needed for its name.
    let bridge_index = bridge.as_ref().map(|bridge| bridge.header.index);
    let other = match link.as_ref().and_then(controller_of) {
        Some(index) if Some(index) != bridge_index => kernel.link_at(index).await?,
        Some(_) | None => None,
    };
    let messages: Vec<LinkMessage> = [bridge, other, link].into_iter().flatten().collect();
    Ok(read(&messages))
}

/// Parses link messages.
fn read(messages: &[LinkMessage]) -> Observed {
    let names: BTreeMap<u32, String> = messages
        .iter()
        .filter_map(|message| Some((message.header.index, name_of(message)?)))
        .collect();

    let mut observed = Observed {
        actual: Actual::default(),
        seen: BTreeMap::new(),
    };
    for message in messages {
        let Some(name) = name_of(message) else {
            continue;
        };
        observed.seen.insert(name.clone(), seen(message));
        observed.actual.links.insert(name, link_of(message, &names));
    }
    observed
}

/// The index of the bridge that an interface is a port of.
pub(crate) fn controller_of(message: &LinkMessage) -> Option<u32> {
    let mut attributes = message.attributes.iter();
    attributes.find_map(|attribute| match attribute {
        LinkAttribute::Controller(index) => Some(*index),
        _ => None,
    })
}

/// Reads the IP addresses that Weft has added to an interface.
pub(super) async fn marked(kernel: &Kernel, index: u32) -> Result<BTreeSet<IpNet>, Error> {
    let dump = || {
        kernel
            .handle
            .address()
            .dump()
            .match_ifindex(index)
            .execute()
    };
    let messages = all("addresses", "list", dump).await?;
    Ok(messages
        .iter()
        .filter(|message| is_our_address(message))
        .filter_map(address_of)
        .collect())
}

/// Whether Weft added this IP address, according to its `IFA_PROTO` mark. Kernels without
/// `IFA_PROTO` have no marks, so every address counts as Weft's, except kernel-generated IPv6
/// link-local addresses (those without `IFA_F_NODAD`).
pub(crate) fn is_our_address(message: &AddressMessage) -> bool {
    let lacks_ifa_proto = !release().is_some_and(|release| release.marks_addresses());
    match address_of(message) {
        Some(IpNet::V6(net)) if lacks_ifa_proto && net.addr().is_unicast_link_local() => {
            skips_dad(message)
        }
        _ => lacks_ifa_proto || is_marked(message),
    }
}

fn is_marked(message: &AddressMessage) -> bool {
    message
        .attributes
        .contains(&AddressAttribute::Protocol(ADDRESS_MARK))
}

/// Whether duplicate address detection is disabled for an address.
fn skips_dad(message: &AddressMessage) -> bool {
    let unchecked = |attribute: &AddressAttribute| match attribute {
        AddressAttribute::Flags(flags) => flags.contains(AddressFlags::NoDad),
        _ => false,
    };
    message.attributes.iter().any(unchecked)
}

/// Extracts the IP address and prefix length from a netlink address message.
pub(crate) fn address_of(message: &AddressMessage) -> Option<IpNet> {
    // On a point-to-point link, `IFA_ADDRESS` is the other end's, so `IFA_LOCAL` takes precedence.
    let mut attributes = message.attributes.iter();
    let local = attributes.find_map(|attribute| match attribute {
        AddressAttribute::Local(address) => Some(*address),
        _ => None,
    });
    let address = local.or_else(|| {
        let mut attributes = message.attributes.iter();
        attributes.find_map(|attribute| match attribute {
            AddressAttribute::Address(address) => Some(*address),
            _ => None,
        })
    })?;
    IpNet::new(address, message.header.prefix_len).ok()
}

/// Extracts the interface name from a netlink link message.
pub(crate) fn name_of(message: &LinkMessage) -> Option<String> {
    let mut attributes = message.attributes.iter();
    attributes.find_map(|attribute| match attribute {
        LinkAttribute::IfName(name) => Some(name.clone()),
        _ => None,
    })
}

/// The Ethernet address in a link message.
pub(crate) fn mac_of(message: &LinkMessage) -> Option<MacAddr> {
    let mut attributes = message.attributes.iter();
    attributes.find_map(|attribute| match attribute {
        LinkAttribute::Address(octets) => MacAddr::from_slice(octets),
        _ => None,
    })
}

/// The MTU in a link message.
pub(crate) fn mtu_of(message: &LinkMessage) -> Option<u32> {
    let mut attributes = message.attributes.iter();
    attributes.find_map(|attribute| match attribute {
        LinkAttribute::Mtu(mtu) => Some(*mtu),
        _ => None,
    })
}

/// Whether a link message describes a veth.
pub(super) fn is_veth(message: &LinkMessage) -> bool {
    matches!(kind_of(message), Some(InfoKind::Veth))
}

/// Whether a link message describes a bridge port in the forwarding state.
pub(super) fn is_forwarding(message: &LinkMessage) -> bool {
    let forwards = InfoBridgePort::State(BridgePortState::Forwarding);
    info_of(message).iter().any(|info| match info {
        LinkInfo::PortData(InfoPortData::BridgePort(options)) => options.contains(&forwards),
        _ => false,
    })
}

/// Extracts the read-only properties from a link message.
pub(super) fn seen(message: &LinkMessage) -> Seen {
    let carrier = message.header.flags.contains(LinkFlags::LowerUp);
    let mut seen = Seen {
        index: message.header.index,
        below: None,
        namespace: None,
        carrier,
        leased_at: None,
    };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::Link(index) => seen.below = Some(*index),
            LinkAttribute::IfAlias(alias) => seen.leased_at = Mark::leased_at(alias),
            LinkAttribute::LinkNetNsId(number) => seen.namespace = Some(*number),
            _ => {}
        }
    }
    seen
}

pub(crate) fn kind_of(message: &LinkMessage) -> Option<&InfoKind> {
    info_of(message).iter().find_map(|info| match info {
        LinkInfo::Kind(kind) => Some(kind),
        _ => None,
    })
}

/// Whether a link is a VRF device, or a port of one.
pub(crate) fn is_in_vrf(message: &LinkMessage) -> bool {
    kind_of(message) == Some(&InfoKind::Vrf)
        || info_of(message).contains(&LinkInfo::PortKind(InfoPortKind::Vrf))
}

/// Returns the routing table of a VRF device, or of the VRF that an interface belongs to.
pub(crate) fn vrf_table_of(message: &LinkMessage) -> Option<u32> {
    let settings = info_of(message).iter().find_map(|info| match info {
        LinkInfo::Data(InfoData::Vrf(vrf)) | LinkInfo::PortData(InfoPortData::VrfPort(vrf)) => {
            Some(vrf)
        }
        _ => None,
    })?;
    settings.iter().find_map(|setting| match setting {
        InfoVrf::TableId(table) => Some(*table),
        _ => None,
    })
}

fn info_of(message: &LinkMessage) -> &[LinkInfo] {
    let mut attributes = message.attributes.iter();
    let info = attributes.find_map(|attribute| match attribute {
        LinkAttribute::LinkInfo(info) => Some(info.as_slice()),
        _ => None,
    });
    info.unwrap_or_default()
}

/// Parses one link message. `names` has the names of the other interfaces, by ifindex.
fn link_of(message: &LinkMessage, names: &BTreeMap<u32, String>) -> Link {
    let other_end = seen(message);
    let kind = match kind_of(message) {
        Some(InfoKind::Bridge) => Kind::Bridge,
        Some(InfoKind::Veth) => {
            // An ifindex of another namespace could match an unrelated interface in `names`.
            let here = other_end.below.filter(|_| other_end.namespace.is_none());
            Kind::Veth {
                peer: here.and_then(|index| names.get(&index).cloned()),
            }
        }
        Some(InfoKind::Vxlan) => Kind::Vxlan(vxlan_settings(message)),
        Some(other) => Kind::Other(other.to_string()),
        None => Kind::Other(String::new()),
    };
    let mut link = Link::new(kind, owner_of(message));
    link.mac = mac_of(message);
    link.mtu = mtu_of(message).unwrap_or(link.mtu);
    link.flags
        .insert(Flag::Up, message.header.flags.contains(LinkFlags::Up));
    // Default both IPv6 flags to off: if IPv6 is disabled, the message has no IPv6 attributes.
    link.flags.extend([
        (Flag::AddressGeneration, false),
        (Flag::RouterAdvertisements, false),
    ]);
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::Group(group) => {
                link.flags.insert(Flag::Grouped, *group == GROUP);
            }
            LinkAttribute::Controller(index) => link.bridge = names.get(index).cloned(),
            LinkAttribute::AfSpecUnspec(families) => read_families(&mut link, message, families),
            _ => {}
        }
    }
    for info in info_of(message) {
        match info {
            LinkInfo::Data(InfoData::Bridge(options)) => read_bridge(&mut link, options),
            LinkInfo::PortData(InfoPortData::BridgePort(options)) => read_port(&mut link, options),
            _ => {}
        }
    }
    link
}

fn vxlan_settings(message: &LinkMessage) -> VxlanSettings {
    let options = info_of(message).iter().find_map(|info| match info {
        LinkInfo::Data(InfoData::Vxlan(options)) => Some(options.as_slice()),
        _ => None,
    });
    device::read(options.unwrap_or_default())
}

/// Determines the owner of an interface from its alias or, if it has none, from its link group.
fn owner_of(message: &LinkMessage) -> Owner {
    let mut owner = Owner::Foreign;
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfAlias(alias) => match Mark::parse(alias) {
                Some(mark) => return Owner::Ours(mark),
                None if alias.is_empty() => {}
                None => return Owner::Foreign,
            },
            LinkAttribute::Group(GROUP) => owner = Owner::Unmarked,
            _ => {}
        }
    }
    owner
}

fn read_families(link: &mut Link, message: &LinkMessage, families: &[AfSpecUnspec]) {
    for family in families {
        match family {
            AfSpecUnspec::Inet(options) => read_ipv4(link, message, options),
            AfSpecUnspec::Inet6(options) => read_ipv6(link, options),
            _ => {}
        }
    }
}

fn read_ipv4(link: &mut Link, message: &LinkMessage, options: &[AfSpecInet]) {
    let mut is_strict = false;
    let mut routes_loopback = false;
    for option in options {
        if let AfSpecInet::DevConf(conf) = option {
            is_strict |= conf.rp_filter == 1;
            routes_loopback |= conf.route_localnet != 0;
        }
    }
    let has_no_arp = message.header.flags.contains(LinkFlags::NoArp);
    link.flags.extend([
        (Flag::RoutesLoopback, routes_loopback),
        (Flag::IgnoreIpv4, is_strict && has_no_arp),
        (Flag::StrictSources, is_strict),
    ]);
}

fn read_ipv6(link: &mut Link, options: &[AfSpecInet6]) {
    for option in options {
        match option {
            AfSpecInet6::AddrGenMode(mode) => {
                let generates = *mode != In6AddrGenMode::None;
                link.flags.insert(Flag::AddressGeneration, generates);
            }
            AfSpecInet6::DevConf(conf) => {
                let accepts = conf.accept_ra != 0 && conf.disable_ipv6 == 0;
                link.flags.insert(Flag::RouterAdvertisements, accepts);
            }
            _ => {}
        }
    }
}

fn read_bridge(link: &mut Link, options: &[InfoBridge]) {
    let netfilter = [
        InfoBridge::NfCallIpTables(true),
        InfoBridge::NfCallIp6Tables(true),
    ];
    link.flags.insert(
        Flag::Netfilter,
        netfilter.iter().all(|option| options.contains(option)),
    );
    for option in options {
        match option {
            InfoBridge::StpState(state) => {
                link.flags
                    .insert(Flag::SpanningTree, *state != BridgeStpState::Disabled);
            }
            InfoBridge::MulticastSnooping(on) => {
                link.flags.insert(Flag::MulticastSnooping, *on);
            }
            InfoBridge::GroupFwdMask(mask) => {
                link.flags
                    .insert(Flag::LldpToPort, !mask.contains(LLDP_GROUP));
            }
            InfoBridge::MultiBoolOpt(options) => {
                let refused = options
                    .value
                    .contains(BridgeBooleanOptionFlags::NoLinkLocalLearn);
                link.flags.insert(Flag::LinkLocalLearning, !refused);
            }
            _ => {}
        }
    }
}

fn read_port(link: &mut Link, options: &[InfoBridgePort]) {
    let mut floods = true;
    for option in options {
        match option {
            InfoBridgePort::Isolated(on) => {
                link.flags.insert(Flag::Isolated, *on);
            }
            InfoBridgePort::HairpinMode(on) => {
                link.flags.insert(Flag::Hairpin, *on);
            }
            InfoBridgePort::Learning(on) => {
                link.flags.insert(Flag::Learning, *on);
            }
            InfoBridgePort::ProxyArpWifi(on) => {
                link.flags.insert(Flag::ArpProxy, *on);
            }
            InfoBridgePort::UnicastFlood(on)
            | InfoBridgePort::MulticastFlood(on)
            | InfoBridgePort::BroadcastFlood(on) => floods &= *on,
            _ => {}
        }
    }
    link.flags.insert(Flag::Flood, floods);
}

#[cfg(test)]
mod tests {
    /// A router removes only addresses with this mark, which older versions of `ip` do not show.
    #[test]
    fn addresses_keep_their_golden_mark() {
        let golden = include_str!("../../../../tests/golden/0.1/kernel/address-protocol.txt");
        assert_eq!(u8::from(super::ADDRESS_MARK).to_string(), golden.trim());
    }
}
