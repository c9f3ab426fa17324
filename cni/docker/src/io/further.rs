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

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;

use anyhow::{Context as _, Result};
use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::if_nametoindex;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags};
use rtnetlink::{Handle, LinkUnspec};

use super::interface::netlink;
use super::routing::unless_done;
use crate::sandboxes::Link;

/// The start of the name of a further interface.
pub(super) const PREFIX: &str = "weft";

/// Whether an interface of this name in a container is the plugin's to configure.
pub(super) fn is_ours(name: &str) -> bool {
    name.starts_with(PREFIX)
}

/// Moves an interface from the host into a namespace, unless it has left the host already.
pub(super) fn move_in(link: &Link, netns: &File) -> Result<()> {
    let name = link.host_ifname();
    let Ok(index) = if_nametoindex(name.as_str()) else {
        return Ok(());
    };
    // The kernel replaces `%d` with the lowest free number.
    let change = LinkUnspec::new_with_ifindex(index)
        .name(format!("{PREFIX}%d"))
        .setns_by_fd(netns.as_raw_fd());
    netlink(async |handle| Ok(handle.link().set(change.build()).execute().await?))
        .with_context(|| format!("cannot move {name} into its container"))
}

/// Configures an interface in the namespace of this thread, unless it is Docker's.
pub(super) fn configure(link: &Link) -> Result<()> {
    let mut ours = getifaddrs()?.filter(|one| is_ours(&one.interface_name));
    let found = ours.find(|one| {
        let mac = one
            .address
            .and_then(|own| Some(own.as_link_addr()?.to_string()));
        mac.is_some_and(|mac| mac.eq_ignore_ascii_case(&link.mac))
    });
    let Some(name) = found.map(|one| one.interface_name) else {
        return Ok(());
    };

    ignore_foreign_arp()?;
    if link.addresses.iter().any(|net| net.addr().is_ipv6()) {
        fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "0")
            .context("cannot enable IPv6")?;
    }
    let index = if_nametoindex(name.as_str())?;
    netlink(async |handle| {
        let up = LinkUnspec::new_with_ifindex(index).up().build();
        handle.link().set(up).execute().await?;
        for &address in &link.addresses {
            add_address(&handle, index, address).await?;
        }
        Ok(())
    })
    .with_context(|| format!("cannot configure {name}"))
}

async fn add_address(handle: &Handle, index: u32, address: IpNet) -> Result<()> {
    let mut request = handle
        .address()
        .add_ip(index, address.addr(), address.prefix_len());
    let flags = AddressAttribute::Flags(AddressFlags::NoPrefixRoute | AddressFlags::NoDad);
    request.message_mut().attributes.push(flags);
    unless_done(request.execute().await)
}

/// Lets each interface in the namespace of this thread answer ARP requests only for its own
/// addresses.
pub(super) fn ignore_foreign_arp() -> Result<()> {
    fs::write("/proc/sys/net/ipv4/conf/all/arp_ignore", "1").context("cannot set arp_ignore")
}
