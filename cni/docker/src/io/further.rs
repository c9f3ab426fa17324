//! Configures a starting container's further Weft interfaces where Docker cannot, as these commands
//! would:
//!
//! ```text
//! ip link set wd0123456789ab netns CONTAINER name weft0 up
//! ip address add 10.32.0.9/12 dev weft0 noprefixroute
//! ```
//!
//! Docker adds no interface whose subnet has a route in the main table. Before version 28, it
//! creates the namespace too late for the plugin to remove that route between two interfaces.
//!
//! Of Docker's own interfaces, the plugin changes only a MAC address that Weft has reserved.

use std::fs;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, AsRawFd as _};

use anyhow::{Context as _, Result};
use ipnet::IpNet;
use nix::net::if_::if_nametoindex;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage::{NewAddress, SetLink};
use rtnetlink::packet_route::address::AddressFlags;
use rtnetlink::{AddressMessageBuilder, LinkUnspec};

use super::netlink::{Netlink, unless_done};
use super::netns::{Interface, Netns};
use crate::link::{Link, is_reserved};

/// The start of the name of a further interface.
const PREFIX: &str = "weft";

/// Whether an interface in a container is the plugin's to configure.
pub(super) fn is_ours(interface: &Interface) -> bool {
    interface.name.starts_with(PREFIX)
}

/// Moves an interface from the host into a namespace, unless it has left the host already.
pub(super) fn move_in(link: &Link, netns: &Netns) -> Result<()> {
    let name = link.host_ifname();
    let Ok(index) = if_nametoindex(name.as_str()) else {
        return Ok(());
    };
    // The kernel replaces `%d` with the lowest free number.
    let change = LinkUnspec::new_with_ifindex(index)
        .name(format!("{PREFIX}%d"))
        .setns_by_fd(netns.as_fd().as_raw_fd());
    let moved = Netlink::open()?.change(SetLink(change.build()), 0);
    moved.with_context(|| format!("cannot move {name} into its container"))
}

/// Gives an interface in the namespace of this thread the addresses that it lacks, unless it is
/// Docker's. Returns whether it has changed anything.
pub(super) fn configure(link: &Link, all: &[Interface], netlink: &mut Netlink) -> Result<bool> {
    let mut ours = all.iter().filter(|interface| is_ours(interface));
    let Some(interface) = ours.find(|own| own.mac.eq_ignore_ascii_case(&link.mac)) else {
        return Ok(false);
    };
    let mut missing = link.addresses.clone();
    missing.retain(|own| !interface.addresses.contains(&own.addr()));
    // An interface that is down and has an address has been turned off by its container.
    if missing.is_empty() || (!interface.is_up && missing.len() < link.addresses.len()) {
        return Ok(false);
    }

    let name = &interface.name;
    ignore_foreign_arp()?;
    if missing.iter().any(|own| own.addr().is_ipv6()) {
        fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "0")
            .context("cannot enable IPv6")?;
    }
    add_addresses(interface.ifindex, &missing, netlink)
        .with_context(|| format!("cannot configure {name}"))?;
    Ok(true)
}

/// Gives an interface that Docker has added the router's MAC address in place of a reserved one.
pub(super) fn replace_mac(link: &Link, all: &[Interface], netlink: &mut Netlink) -> Result<()> {
    let Some((own, mac)) = link.addresses.first().zip(link.derived_mac()) else {
        return Ok(());
    };
    let mut holders = all
        .iter()
        .filter(|found| found.addresses.contains(&own.addr()));
    let Some(interface) = holders.find(|found| link.has_derived_mac() && is_reserved(&found.mac))
    else {
        return Ok(());
    };
    let change = LinkUnspec::new_with_ifindex(interface.ifindex).address(mac.octets().into());
    let changed = netlink.change(SetLink(change.build()), 0);
    changed.with_context(|| format!("cannot change the MAC address of {}", interface.name))
}

fn add_addresses(ifindex: u32, addresses: &[IpNet], netlink: &mut Netlink) -> Result<()> {
    let up = LinkUnspec::new_with_ifindex(ifindex).up().build();
    netlink.change(SetLink(up), 0)?;
    for address in addresses {
        let message = AddressMessageBuilder::<IpAddr>::new()
            .ifindex(ifindex)
            .address(address.addr(), address.prefix_len())
            .flags(AddressFlags::NoPrefixRoute | AddressFlags::NoDad);
        let added = netlink.change(NewAddress(message.build()), NLM_F_CREATE | NLM_F_EXCL);
        unless_done(added)?;
    }
    Ok(())
}

/// Lets each interface in the namespace of this thread answer ARP requests only for its own
/// addresses.
pub(super) fn ignore_foreign_arp() -> Result<()> {
    const ARP_IGNORE: &str = "/proc/sys/net/ipv4/conf/all/arp_ignore";
    if fs::read(ARP_IGNORE).is_ok_and(|value| value != b"0\n") {
        return Ok(());
    }
    fs::write(ARP_IGNORE, "1").context("cannot set arp_ignore")
}
