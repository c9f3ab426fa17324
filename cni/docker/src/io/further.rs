//! Configures a container's further Weft interfaces, as these commands would:
//!
//! ```text
//! ip link set wd0123456789ab netns CONTAINER name weft0 up
//! ip address add 10.32.0.9/12 dev weft0 noprefixroute
//! ip route add 10.32.0.0/12 dev weft0 table T     # also the DNS server and multicast
//! ip rule add priority 100 from 10.32.0.9 lookup T
//! ip rule add priority 101 lookup main suppress_prefixlength 0
//! ip rule add priority 102 lookup T
//! ```
//!
//! The first rule sends a packet through the interface that has its source address, as
//! anti-spoofing demands. The other two take over if Docker's own interface is disconnected. The
//! main table stays as it is, because Docker adds no interface whose subnet has a route there.
//!
//! The number of the table `T` is the interface's IPv4 address. A rule that outlives its interface
//! therefore leads to an empty table.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd as _;

use anyhow::{Context as _, Result, bail};
use futures_util::TryStreamExt as _;
use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::if_nametoindex;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags};
use rtnetlink::packet_route::route::{RouteHeader, RouteScope};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rtnetlink::{Handle, LinkUnspec, RouteMessageBuilder, RuleMessageBuilder};

use super::interface::netlink;
use crate::driver::ON_LINK_ROUTES;
use crate::sandboxes::Link;

/// The start of the name of a further interface.
pub(super) const PREFIX: &str = "weft";

/// The priorities of the rules.
const FROM_ADDRESS: u32 = 100;
const MAIN_WITHOUT_DEFAULT: u32 = 101;
const FALLBACK: u32 = 102;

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
    let mut name = None;
    let mut tables = BTreeSet::new();
    for interface in getifaddrs()?.filter(|one| is_ours(&one.interface_name)) {
        let Some(address) = interface.address else {
            continue;
        };
        tables.extend(address.as_sockaddr_in().map(|own| own.ip().to_bits()));
        let mac = address.as_link_addr().map(ToString::to_string);
        if mac.is_some_and(|mac| mac.eq_ignore_ascii_case(&link.mac)) {
            name = Some(interface.interface_name);
        }
    }
    let Some(name) = name else { return Ok(()) };
    let Some(IpNet::V4(ipv4)) = link.addresses.first() else {
        bail!("{name} has no IPv4 address");
    };
    let table = ipv4.addr().to_bits();
    tables.insert(table);

    // By default, every interface would answer ARP requests for the addresses of all.
    fs::write("/proc/sys/net/ipv4/conf/all/arp_ignore", "1").context("cannot set arp_ignore")?;
    if link.addresses.iter().any(|net| net.addr().is_ipv6()) {
        fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "0")
            .context("cannot enable IPv6")?;
    }
    let index = if_nametoindex(name.as_str())?;
    netlink(async |handle| {
        let up = LinkUnspec::new_with_ifindex(index).up().build();
        handle.link().set(up).execute().await?;
        for &address in &link.addresses {
            add_routes(&handle, index, address, table).await?;
            add_rules(&handle, address.addr(), table).await?;
            add_address(&handle, index, address).await?;
            remove_stale_rules(&handle, address.addr(), &tables).await?;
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
    unless_present(request.execute().await)
}

async fn add_routes(handle: &Handle, index: u32, address: IpNet, table: u32) -> Result<()> {
    let others = ON_LINK_ROUTES.map(IpNet::V4).into_iter();
    let others = others.filter(|_| address.addr().is_ipv4());
    for destination in others.chain([address.trunc()]) {
        let route = RouteMessageBuilder::<IpAddr>::new_static()
            .destination_prefix(destination.addr(), destination.prefix_len())
            .output_interface(index)
            .scope(RouteScope::Link)
            .table_id(table);
        unless_present(handle.route().add(route.build()).execute().await)?;
    }
    Ok(())
}

async fn add_rules(handle: &Handle, address: IpAddr, table: u32) -> Result<()> {
    let main = u32::from(RouteHeader::RT_TABLE_MAIN);
    let without_default = RuleAttribute::SuppressPrefixLen(0);
    for (priority, table, attribute) in [
        (FROM_ADDRESS, table, Some(RuleAttribute::Source(address))),
        (MAIN_WITHOUT_DEFAULT, main, Some(without_default)),
        (FALLBACK, table, None),
    ] {
        let mut rule = RuleMessageBuilder::<IpAddr>::new()
            .action(RuleAction::ToTable)
            .priority(priority)
            .table_id(table)
            .build();
        rule.header.family = match address {
            IpAddr::V4(_) => AddressFamily::Inet,
            IpAddr::V6(_) => AddressFamily::Inet6,
        };
        if priority == FROM_ADDRESS {
            rule.header.src_len = IpNet::from(address).prefix_len();
        }
        rule.attributes.extend(attribute);
        unless_present(handle.rule().add(rule).execute().await)?;
    }
    Ok(())
}

/// Removes the rules of the disconnected interfaces, for the IP version of `address`.
async fn remove_stale_rules(
    handle: &Handle,
    address: IpAddr,
    tables: &BTreeSet<u32>,
) -> Result<()> {
    let family = match address {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    };
    // The container's own rules have tables with small numbers.
    let lowest = Ipv4Addr::new(1, 0, 0, 0).to_bits();
    let is_gone = |table: &u32| *table >= lowest && !tables.contains(table);
    let is_stale = |one: &RuleAttribute| matches!(one, RuleAttribute::Table(id) if is_gone(id));
    let has_our_priority = |attribute: &RuleAttribute| {
        matches!(attribute, RuleAttribute::Priority(FROM_ADDRESS | FALLBACK))
    };
    let dump = handle.rule().dump().match_family(family);
    let rules: Vec<RuleMessage> = dump.execute().try_collect().await?;
    for rule in rules {
        if rule.attributes.iter().any(is_stale) && rule.attributes.iter().any(has_our_priority) {
            handle.rule().del(rule).execute().await?;
        }
    }
    Ok(())
}

fn unless_present(result: Result<(), rtnetlink::Error>) -> Result<()> {
    match result {
        Err(rtnetlink::Error::NetlinkError(error))
            if error.to_io().kind() == ErrorKind::AlreadyExists =>
        {
            Ok(())
        }
        result => Ok(result?),
    }
}
