//! Reads and writes sysctls in the network namespace of the calling thread.

use std::str::FromStr;

use netlink_packet_core::{DefaultNla, NLA_F_NESTED};
use netlink_packet_route::link::{AfSpecInet, AfSpecUnspec, LinkAttribute};

use super::netlink::{Kernel, ask, named};
use crate::error::Error;

/// `IFLA_INET_CONF`: the netlink attribute for per-interface IPv4 sysctls. IPv6 sysctls cannot be
/// written over netlink.
const INET_CONF: u16 = 1;
/// The numbers of `IPV4_DEVCONF_*`.
const FORWARDING: u16 = 1;
const RP_FILTER: u16 = 8;
const TAG: u16 = 12;
const ARP_IGNORE: u16 = 19;
const SRC_VMARK: u16 = 24;

/// Reads a sysctl. Returns `None` if this kernel does not have it, or its interface is gone.
pub(crate) fn read<T: FromStr>(path: &str) -> Option<T> {
    std::fs::read_to_string(format!("/proc/sys/{path}"))
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// Whether forwarding of this IP version is enabled for the whole host.
pub(crate) fn is_router(is_ipv6: bool) -> bool {
    let path = if is_ipv6 {
        "net/ipv6/conf/all/forwarding"
    } else {
        "net/ipv4/ip_forward"
    };
    read(path).is_some_and(|value: i32| value != 0)
}

/// Whether an interface accepts a packet only if the route to its source leaves there.
pub(crate) fn has_strict_rp_filter(interface: &str) -> bool {
    let value = |name| read::<i32>(&format!("net/ipv4/conf/{name}/rp_filter"));
    // The kernel uses the larger of the two values, and 1 is strict mode.
    value("all").max(value(interface)) == Some(1)
}

/// Returns the names that have IPv4 sysctls: all interfaces, `all` and `default`.
pub(crate) fn interfaces() -> impl Iterator<Item = String> {
    let entries = std::fs::read_dir("/proc/sys/net/ipv4/conf")
        .into_iter()
        .flatten()
        .flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

/// Writes a sysctl through `/proc/sys`. If that fails, as it does in a pod, where it is read-only,
/// the per-interface IPv4 sysctls numbered above are written over netlink instead.
pub(crate) async fn write(kernel: &Kernel, path: &str, value: i32) -> Result<(), Error> {
    let Err(error) = std::fs::write(format!("/proc/sys/{path}"), value.to_string()) else {
        return Ok(());
    };
    let per_interface = path.strip_prefix("net/ipv4/conf/");
    let (interface, number) = match per_interface.and_then(|rest| rest.split_once('/')) {
        Some((interface, "forwarding")) => (interface, FORWARDING),
        Some((interface, "rp_filter")) => (interface, RP_FILTER),
        Some((interface, "tag")) => (interface, TAG),
        Some((interface, "arp_ignore")) => (interface, ARP_IGNORE),
        Some((interface, "src_valid_mark")) => (interface, SRC_VMARK),
        Some(_) | None => return Err(Error::kernel(path, "write", &error)),
    };
    let message = named(interface)
        .append_attribute(devconf(number, value.cast_unsigned()))
        .build();
    let request = kernel.handle.link().change(message).execute();
    ask(path, "write", request).await
}

/// Returns the current and the maximum number of conntrack entries, or `None` if conntrack is not
/// loaded.
pub(crate) fn connections() -> Option<(u32, u32)> {
    read("net/netfilter/nf_conntrack_count").zip(read("net/netfilter/nf_conntrack_max"))
}

/// Returns the netlink link attribute that sets a per-interface IPv4 sysctl. Unlike `/proc/sys`,
/// netlink can also configure interfaces in other namespaces.
pub(crate) fn devconf(setting: u16, value: u32) -> LinkAttribute {
    // One nested attribute: its length in bytes, the number of the sysctl as its type, the value.
    let mut nest = 8u16.to_ne_bytes().to_vec();
    nest.extend(setting.to_ne_bytes());
    nest.extend(value.to_ne_bytes());
    let conf = AfSpecInet::Other(DefaultNla::new(INET_CONF | NLA_F_NESTED, nest));
    LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet(vec![conf])])
}
