//! Reads the state of an interface from inside its namespace.
//!
//! The process does not return to its original namespace, because it exits soon afterwards. Routes
//! are read from `/proc`.

use std::{
    collections::BTreeMap,
    fs, io,
    net::{Ipv4Addr, Ipv6Addr},
    os::fd::AsFd,
};

use nix::{
    errno::Errno,
    ifaddrs::getifaddrs,
    net::if_::{InterfaceFlags, if_nametoindex},
    sched::{CloneFlags, setns},
};

use crate::system::{InterfaceState, KernelRoute};

/// Whether the current namespace has this interface.
pub(super) fn exists(name: &str) -> io::Result<bool> {
    match if_nametoindex(name) {
        Ok(_) => Ok(true),
        Err(Errno::ENODEV) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Enters a namespace and reads the state of one interface.
pub(super) fn enter(namespace: &impl AsFd, ifname: &str) -> io::Result<Option<InterfaceState>> {
    setns(namespace, CloneFlags::CLONE_NEWNET)?;
    let Some(mut state) = read_interfaces()?.remove(ifname) else {
        return Ok(None);
    };
    state.routes = routes(&fs::read_to_string("/proc/thread-self/net/route")?);
    // A kernel without IPv6 does not have this file.
    let table = fs::read_to_string("/proc/thread-self/net/ipv6_route").unwrap_or_default();
    state.routes.extend(routes6(&table));
    Ok(Some(state))
}

fn read_interfaces() -> io::Result<BTreeMap<String, InterfaceState>> {
    let mut found: BTreeMap<String, InterfaceState> = BTreeMap::new();
    // An interface has one entry for its link, and one for each of its addresses.
    for entry in getifaddrs()? {
        let state = found.entry(entry.interface_name).or_default();
        state.up = entry.flags.contains(InterfaceFlags::IFF_UP);
        let Some(address) = entry.address else {
            continue;
        };
        if let Some(mac) = address.as_link_addr().and_then(|link| link.addr()) {
            let [a, b, c, d, e, f] = mac;
            state.mac = format!("{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}");
        }
        let netmask = entry.netmask.as_ref();
        if let Some(ipv4) = address.as_sockaddr_in() {
            let mask = netmask.and_then(|mask| mask.as_sockaddr_in());
            let prefix_len = mask.map_or(32, |mask| mask.ip().to_bits().count_ones());
            state.addresses.push(format!("{}/{prefix_len}", ipv4.ip()));
        }
        if let Some(ipv6) = address.as_sockaddr_in6() {
            let mask = netmask.and_then(|mask| mask.as_sockaddr_in6());
            let prefix_len = mask.map_or(128, |mask| mask.ip().to_bits().count_ones());
            state.addresses.push(format!("{}/{prefix_len}", ipv6.ip()));
        }
    }
    Ok(found)
}

/// Parses `/proc/net/route`: `Iface Destination Gateway Flags RefCnt Use Metric Mask …`, with
/// addresses in host byte order.
fn routes(table: &str) -> Vec<KernelRoute> {
    let address = |word: &str| {
        let bits = u32::from_str_radix(word, 16).ok()?;
        Some(Ipv4Addr::from(bits.to_ne_bytes()))
    };
    let route = |line: &str| {
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, destination, gateway, _, _, _, _, mask, ..] = words.as_slice() else {
            return None;
        };
        Some(KernelRoute {
            destination: address(destination)?.into(),
            prefix_len: u8::try_from(address(mask)?.to_bits().leading_ones()).ok()?,
            gateway: address(gateway)?.into(),
        })
    };
    table.lines().skip(1).filter_map(route).collect()
}

/// Parses `/proc/net/ipv6_route`: `destination length source length gateway …`, all in hex.
fn routes6(table: &str) -> Vec<KernelRoute> {
    let address = |word: &str| Some(Ipv6Addr::from_bits(u128::from_str_radix(word, 16).ok()?));
    let route = |line: &str| {
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        let [destination, length, _, _, gateway, ..] = words.as_slice() else {
            return None;
        };
        Some(KernelRoute {
            destination: address(destination)?.into(),
            prefix_len: u8::from_str_radix(length, 16).ok()?,
            gateway: address(gateway)?.into(),
        })
    };
    table.lines().filter_map(route).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn proc_route_tables_are_parsed() {
        let table = "Iface\tDestination\tGateway \
                     \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
                     eth0\t00000000\t0100200A\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
                     eth0\t0000200A\t00000000\t0001\t0\t0\t0\t0000F0FF\t0\t0\t0\n";
        let route = |destination: &str, prefix_len, gateway: &str| KernelRoute {
            destination: destination.parse().unwrap(),
            prefix_len,
            gateway: gateway.parse().unwrap(),
        };
        assert_eq!(
            routes(table),
            [
                route("0.0.0.0", 0, "10.32.0.1"),
                route("10.32.0.0", 12, "0.0.0.0")
            ]
        );
        let table = "fd00003200000000000000000a200000 6c 00000000000000000000000000000000 00 \
                     00000000000000000000000000000000 00000100 00000001 00000000 00000001 eth0\n\
                     00000000000000000000000000000000 00 00000000000000000000000000000000 00 \
                     fd00003200000000000000000a200001 00000400 00000001 00000000 00000003 eth0\n";
        assert_eq!(
            routes6(table),
            [
                route("fd00:32::a20:0", 108, "::"),
                route("::", 0, "fd00:32::a20:1")
            ]
        );
    }

    #[test]
    fn the_loopback_is_seen_by_its_name() {
        assert!(exists("lo").unwrap());
        assert!(!exists("no-such-link").unwrap());
    }
}
