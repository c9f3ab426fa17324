//! Applies one interface change over netlink. A change that is already in effect succeeds.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use netlink_packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressFlags, AddressMessage, AddressScope,
};
use netlink_packet_route::link::{
    AfSpecInet6, AfSpecUnspec, BridgeGroupFwdMask, BridgeStpState, In6AddrGenMode, InfoData,
    InfoPortKind, InfoVeth, LinkAttribute, LinkMessage,
};
use rtnetlink::{AddressMessageBuilder, LinkBridge, LinkBridgePort, LinkMessageBuilder, LinkVeth};

use super::bridge_netfilter::check_bridge_netfilter;
use super::observe::{ADDRESS_MARK, LLDP_GROUP};
use super::offload;
use crate::MacAddr;
use crate::error::Error;
use crate::io::netlink::{Kernel, ask, named};
use crate::io::removal;
use crate::io::settings::{self, devconf};
use crate::link::Flag;
use crate::link::change::Change;
use crate::names::GROUP;
use crate::vxlan::PROBE_ADDRESS;
use crate::vxlan::io::device;

/// The maximum number of learned FDB entries, so that containers cannot exhaust the host's memory
/// with invented MAC addresses. Kernels before Linux 6.7 ignore it.
const LEARNED_LIMIT: u32 = 65_536;

/// `IPV4_DEVCONF_RP_FILTER`.
const RP_FILTER: u16 = 8;
/// `IPV4_DEVCONF_ROUTE_LOCALNET`.
const ROUTE_LOCALNET: u16 = 26;
/// `IPV4_DEVCONF_ARP_NOTIFY`.
pub(super) const ARP_NOTIFY: u16 = 22;

/// Applies one change.
pub(crate) async fn apply(kernel: &Kernel, change: &Change) -> Result<(), Error> {
    match execute(kernel, change).await {
        Err(error) if error.is(harmless_errnos(change)) => Ok(()),
        done => done,
    }
}

/// Returns the errno values that mean that the change was already in effect.
fn harmless_errnos(change: &Change) -> &'static [i32] {
    match change {
        Change::CreateBridge { .. } | Change::CreatePair { .. } | Change::AddAddress { .. } => {
            &[libc::EEXIST]
        }
        Change::Delete { .. } | Change::Leave { .. } => &[libc::ENODEV],
        Change::RemoveAddress { .. } => &[libc::EADDRNOTAVAIL, libc::ENODEV],
        // An interface without IPv6 has neither of these two settings.
        Change::Set {
            flag: Flag::AddressGeneration,
            on: false,
            ..
        } => &[libc::EAFNOSUPPORT],
        Change::Set {
            flag: Flag::RouterAdvertisements,
            on: false,
            ..
        } => &[libc::ENOENT],
        // `EEXIST` is not tolerated for a VXLAN device, because it may also mean that another
        // device has the same VNI and UDP port.
        Change::CreateVxlan { .. }
        | Change::UpdateVxlan { .. }
        | Change::Set { .. }
        | Change::Mark { .. }
        | Change::SetMac { .. }
        | Change::SetMtu { .. }
        | Change::Join { .. } => &[],
    }
}

async fn execute(kernel: &Kernel, change: &Change) -> Result<(), Error> {
    let link = change.link();
    let operation = change.operation();
    let failed = |error: io::Error| Error::kernel(link, operation, &error);
    let create = |message| ask(link, operation, kernel.handle.link().add(message).execute());
    let set = |message| {
        let request = kernel.handle.link().change(message).execute();
        ask(link, operation, request)
    };

    match change {
        Change::CreateBridge { mac, .. } => create(bridge(link, *mac)).await,
        Change::CreatePair { peer, .. } => {
            create(pair(link, named(peer).link_group(GROUP).build())).await
        }
        Change::CreateVxlan {
            underlay,
            settings,
            mac,
            ..
        } => match create(device::create(link, *underlay, settings, *mac)).await {
            Err(error) if error.is(&[libc::EEXIST]) => {
                // Either the name exists, or another device has the same VNI and port.
                if kernel.link(link).await?.is_some() {
                    return Ok(());
                }
                let found = format!(
                    "another VXLAN device with VNI {} on UDP port {}",
                    settings.vni, settings.port
                );
                Err(Error::Conflict {
                    object: "the network".to_owned(),
                    found,
                })
            }
            done => done,
        },
        Change::Delete { .. } => removal::one(kernel, link).await,
        Change::AddAddress { address, .. } => {
            add_address(kernel, link, index(kernel, link, change).await?, *address).await
        }
        Change::RemoveAddress { address, .. } => {
            remove_address(kernel, link, index(kernel, link, change).await?, *address).await
        }
        Change::Join { bridge, .. } => {
            let bridge = index(kernel, bridge, change).await?;
            set(named(link).controller(bridge).build()).await
        }
        Change::Leave { .. } => set(named(link).nocontroller().build()).await,
        Change::Mark { mark, .. } => set(named(link).alias(mark.to_string()).build()).await,
        Change::SetMac { to, .. } => {
            // Enable unsolicited neighbour advertisements. Without them, IPv6 neighbours keep using
            // the old MAC address for up to half a minute. That delay is the only harm, so a
            // failure is ignored.
            let _ = settings::write(kernel, &format!("net/ipv6/conf/{link}/ndisc_notify"), 1).await;
            set(named(link).address(to.octets().to_vec()).build()).await
        }
        Change::SetMtu { to, .. } => set(named(link).mtu(*to).build()).await,
        Change::Set { flag, on, .. } => {
            if *flag == Flag::Offloads {
                return offload::write(kernel.socket()?, link, *on).map_err(failed);
            }
            if *flag == Flag::RouterAdvertisements {
                return accept_advertisements(link, *on).map_err(failed);
            }
            if *flag == Flag::Netfilter && *on {
                check_bridge_netfilter()?;
            }
            set(flag_message(link, *flag, *on)).await
        }
        Change::UpdateVxlan { underlay, to, .. } => {
            set(device::change(link, *underlay, to).build()).await
        }
    }
}

/// The message that sets one flag of an interface.
fn flag_message(name: &str, flag: Flag, on: bool) -> LinkMessage {
    let bridge = || LinkMessageBuilder::<LinkBridge>::new(name);
    match flag {
        Flag::Grouped => named(name).link_group(if on { GROUP } else { 0 }).build(),
        Flag::SpanningTree if on => bridge().stp_state(BridgeStpState::KernelStp).build(),
        Flag::SpanningTree => bridge().stp_state(BridgeStpState::Disabled).build(),
        Flag::MulticastSnooping => bridge().mcast_snooping(on).build(),
        Flag::LinkLocalLearning => bridge().no_linklocal_learn(!on).build(),
        Flag::LldpToPort => bridge()
            .group_fwd_mask(if on {
                BridgeGroupFwdMask::empty()
            } else {
                LLDP_GROUP
            })
            .build(),
        Flag::Netfilter => bridge().nf_call_iptables(on).nf_call_ip6tables(on).build(),
        Flag::AddressGeneration => named(name).append_attribute(address_generation(on)).build(),
        Flag::IgnoreIpv4 => {
            let filter = devconf(RP_FILTER, u32::from(on));
            named(name).arp(!on).append_attribute(filter).build()
        }
        Flag::StrictSources => named(name)
            .append_attribute(devconf(RP_FILTER, u32::from(on)))
            .build(),
        Flag::RoutesLoopback => named(name)
            .append_attribute(devconf(ROUTE_LOCALNET, u32::from(on)))
            .build(),
        Flag::Learning => bridge_port(name).learning(on).build(),
        Flag::Flood => bridge_port(name)
            .flood(on)
            .mcast_flood(on)
            .bcast_flood(on)
            .build(),
        Flag::Isolated => bridge_port(name).isolated(on).build(),
        Flag::Hairpin => bridge_port(name).hairpin(on).build(),
        Flag::ArpProxy => bridge_port(name).proxy_arp_wifi(on).build(),
        Flag::Up if on => named(name).up().build(),
        Flag::Up => named(name).down().build(),
        Flag::Offloads | Flag::RouterAdvertisements => named(name).build(), // Not set over netlink.
    }
}

/// Starts a message that configures the bridge port with this name.
pub(super) fn bridge_port(name: &str) -> LinkMessageBuilder<LinkBridgePort> {
    LinkMessageBuilder::<LinkBridgePort>::default()
        .name(name)
        .set_port_kind(InfoPortKind::Bridge)
}

/// Returns the message that creates a bridge. The message omits the MTU, which is set in a later
/// request: an MTU given at creation would be overridden by the kernel to match the bridge's ports.
fn bridge(name: &str, mac: MacAddr) -> LinkMessage {
    LinkMessageBuilder::<LinkBridge>::new(name)
        .link_group(GROUP)
        .address(mac.octets().to_vec())
        .stp_state(BridgeStpState::Disabled)
        .mcast_snooping(false)
        .no_linklocal_learn(true)
        .group_fwd_mask(LLDP_GROUP)
        .fdb_max_learned(LEARNED_LIMIT)
        .build()
}

/// Returns the message that creates a veth pair. `peer` describes the other end.
pub(super) fn pair(name: &str, peer: LinkMessage) -> LinkMessage {
    LinkMessageBuilder::<LinkVeth>::new_with_info_kind(netlink_packet_route::link::InfoKind::Veth)
        .name(name)
        .link_group(GROUP)
        .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]))
        .build()
}

/// Returns the attribute that sets the IPv6 `addr_gen_mode`.
pub(super) fn address_generation(on: bool) -> LinkAttribute {
    let mode = if on {
        In6AddrGenMode::Eui64
    } else {
        In6AddrGenMode::None
    };
    let ipv6 = AfSpecUnspec::Inet6(vec![AfSpecInet6::AddrGenMode(mode)]);
    LinkAttribute::AfSpecUnspec(vec![ipv6])
}

/// Returns the message that adds an IP address and marks it as Weft's. Send it with
/// `NLM_F_REPLACE`, so that an address that already exists also gets the mark.
pub(super) fn marked_address(index: u32, address: IpNet) -> AddressMessage {
    let mut message = plain_address(index, address);
    message
        .attributes
        .push(AddressAttribute::Protocol(ADDRESS_MARK));
    if matches!(address.addr(), IpAddr::V4(four) if four == PROBE_ADDRESS || four.is_link_local()) {
        // Use link scope: every host has the same probe and link-local addresses, so the kernel
        // must never select one as a source address.
        message.header.scope = AddressScope::Link;
    }
    if address.addr().is_ipv6() {
        // IPAM guarantees that our addresses are unique, so skip duplicate address detection.
        message
            .attributes
            .push(AddressAttribute::Flags(AddressFlags::NoDad));
    }
    message
}

/// The same for a link of the host. There, a single address is the SNAT address, which the kernel
/// must never select as a source, not even for multicast.
fn host_address(index: u32, address: IpNet) -> AddressMessage {
    let mut message = marked_address(index, address);
    let is_global = message.header.scope == AddressScope::Universe;
    if is_global && address.addr().is_ipv4() && address.prefix_len() == 32 {
        message.header.scope = AddressScope::Host;
    }
    if address.prefix_len() == 128 {
        // IPv6 has no host scope, but avoids a deprecated address as a source (RFC 6724).
        let mut lifetimes = AddressCacheInfo::default();
        lifetimes.ifa_valid = u32::MAX;
        message
            .attributes
            .push(AddressAttribute::CacheInfo(lifetimes));
    }
    message
}

/// Returns the message that identifies an address of an interface.
pub(crate) fn plain_address(index: u32, address: IpNet) -> AddressMessage {
    match address.addr() {
        IpAddr::V4(v4) => AddressMessageBuilder::<Ipv4Addr>::new()
            .ifindex(index)
            .address(v4, address.prefix_len())
            .build(),
        IpAddr::V6(v6) => AddressMessageBuilder::<Ipv6Addr>::new()
            .ifindex(index)
            .address(v6, address.prefix_len())
            .build(),
    }
}

/// Adds a clearer cause to an `EACCES` error from adding an IPv6 address: IPv6 is disabled on the
/// interface.
pub(super) fn explain_address(error: Error) -> Error {
    if error.is(&[libc::EACCES]) {
        error.because("IPv6 is disabled on this interface (disable_ipv6)")
    } else {
        error
    }
}

async fn add_address(kernel: &Kernel, link: &str, index: u32, address: IpNet) -> Result<(), Error> {
    let request = kernel
        .handle
        .address()
        .replace(host_address(index, address));
    let object = format!("address {address} on {link}");
    let result = ask(&object, "add", request.execute()).await;
    result.map_err(explain_address)
}

/// Removes an address.
pub(crate) async fn remove_address(
    kernel: &Kernel,
    link: &str,
    index: u32,
    address: IpNet,
) -> Result<(), Error> {
    let request = kernel
        .handle
        .address()
        .del(plain_address(index, address))
        .execute();
    ask(&format!("address {address} on {link}"), "remove", request).await
}

/// Looks up the ifindex of the interface `name`. A missing interface is reported as a failure of
/// `change`.
async fn index(kernel: &Kernel, name: &str, change: &Change) -> Result<u32, Error> {
    let Some(link) = kernel.link(name).await? else {
        let gone = io::Error::from_raw_os_error(libc::ENODEV);
        return Err(Error::kernel(change.link(), change.operation(), &gone));
    };
    Ok(link.header.index)
}

/// Sets `accept_ra` through `/proc/sys`, because netlink cannot write it.
fn accept_advertisements(link: &str, on: bool) -> io::Result<()> {
    std::fs::write(
        format!("/proc/sys/net/ipv6/conf/{link}/accept_ra"),
        if on { "1" } else { "0" },
    )
}
