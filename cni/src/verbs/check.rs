//! CHECK: verifies that a pod's interface, addresses and routes still match the result of ADD.
//!
//! Additions by later plugins in the chain are ignored.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use weft_api::Request;

use super::{run_delegate, unexpected_response};
use crate::{
    call::{CniCall, NetConf, Verb},
    error::Error,
    response::Response,
    result::{CniResult, Interface, Route},
    system::{InterfaceState, System},
};

pub(crate) fn check(call: &CniCall, conf: &NetConf, system: &mut impl System) -> Result<(), Error> {
    let missing = || Error::configuration("prevResult is missing from the network configuration");
    let previous = conf.previous()?.ok_or_else(missing)?;
    let namespace = system.open(&call.netns)?;
    let asked = Request::CniCheck(call.name.clone());
    let Response::Addresses(held) = system.send(&asked)? else {
        return Err(unexpected_response());
    };

    // The IPAM plugin and the host come first: `inspect` leaves the host's namespace for good.
    run_delegate(system, conf.delegate(), Verb::Check)?;
    for Interface { name, sandbox, .. } in &previous.interfaces {
        if sandbox.is_empty() && !system.host_has(name)? {
            return Err(Error::rejected(format!(
                "interface {name} is missing from the host"
            )));
        }
    }

    let ifname = &call.name.ifname;
    let absent = || Error::rejected(format!("interface {ifname} is not in {}", call.netns));
    let actual = system.inspect(namespace, ifname)?.ok_or_else(absent)?;
    let index = previous
        .interfaces
        .iter()
        .position(|one| one.name == *ifname && one.sandbox == call.netns)
        .ok_or_else(|| {
            Error::configuration(format!(
                "prevResult has no interface {ifname} in {}",
                call.netns
            ))
        })?;
    compare(ifname, &actual, &previous, index, &held)
}

/// Compares the interface in the pod with the result of ADD and with the addresses that the router
/// knows (`held`). `index` is the position of that interface in `previous`.
fn compare(
    ifname: &str,
    actual: &InterfaceState,
    previous: &CniResult,
    index: usize,
    held: &[String],
) -> Result<(), Error> {
    if !actual.up {
        return Err(Error::rejected(format!("interface {ifname} is down")));
    }

    let expected = previous
        .interfaces
        .get(index)
        .map(|one| one.mac.as_str())
        .unwrap_or_default();
    if !expected.is_empty() && !expected.eq_ignore_ascii_case(&actual.mac) {
        return Err(Error::rejected(format!(
            "interface {ifname} has the MAC address {}, not {expected}",
            actual.mac
        )));
    }

    let ours = previous
        .ips
        .iter()
        .filter(|ip| ip.interface.is_none_or(|at| at == index));
    for address in held.iter().chain(ours.map(|ip| &ip.address)) {
        if !actual.addresses.contains(address) {
            return Err(Error::rejected(format!(
                "interface {ifname} does not have the address {address}"
            )));
        }
    }

    for route in &previous.routes {
        if !exists(route, actual) {
            let via = match &route.gw {
                Some(gateway) => format!(" via {gateway}"),
                None => String::new(),
            };
            return Err(Error::rejected(format!(
                "the route to {}{via} is missing",
                route.dst
            )));
        }
    }
    Ok(())
}

/// Whether a route exists in the pod. A route with a `table` field is assumed to exist, because it
/// belongs to another plugin, which checks it.
fn exists(route: &Route, actual: &InterfaceState) -> bool {
    if route.extra.contains_key("table") {
        return true;
    }
    let Some((net, length)) = route.dst.split_once('/') else {
        return false;
    };
    let (Ok(net), Ok(length)) = (net.parse::<IpAddr>(), length.parse::<u8>()) else {
        return false;
    };
    let net = masked(net, length);
    let gateway: Option<IpAddr> = route.gw.as_ref().and_then(|gw| gw.parse().ok());
    actual.routes.iter().any(|found| {
        found.destination == net
            && found.prefix_len == length
            && gateway.is_none_or(|gateway| gateway == found.gateway)
    })
}

/// Clears the host bits of an address, as they are in the destination of a kernel route.
fn masked(address: IpAddr, length: u8) -> IpAddr {
    match address {
        IpAddr::V4(address) => {
            let host_bits = u32::MAX.unbounded_shr(length.into());
            Ipv4Addr::from_bits(address.to_bits() & !host_bits).into()
        }
        IpAddr::V6(address) => {
            let host_bits = u128::MAX.unbounded_shr(length.into());
            Ipv6Addr::from_bits(address.to_bits() & !host_bits).into()
        }
    }
}
