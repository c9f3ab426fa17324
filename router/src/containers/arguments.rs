//! Parses and validates the string arguments of API calls.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net};
use weft_api::{ApiError, CniRoute};
use weft_fastpath::MacAddr;

/// Parses an IPv4 network. A bare address is taken as a /32.
pub(crate) fn network(text: &str) -> Result<Ipv4Net, ApiError> {
    if let Ok(net) = text.parse::<Ipv4Net>() {
        return Ok(net);
    }
    if let Ok(address) = text.parse::<Ipv4Addr>() {
        return Ok(address.into());
    }

    let is_ipv6 = text.parse::<IpNet>().is_ok() || text.parse::<Ipv6Addr>().is_ok();
    let message = if is_ipv6 {
        format!(
            "{text}: expected an IPv4 address; with --ipv6-prefix, the IPv6 address is derived \
             from it"
        )
    } else {
        format!("{text} is not an IPv4 address with a prefix length, such as 10.32.0.5/12")
    };
    Err(ApiError::usage(message))
}

/// Parses an optional network.
pub(crate) fn optional(text: Option<&str>) -> Result<Option<Ipv4Net>, ApiError> {
    text.map(network).transpose()
}

/// Parses an address for a host or a container, and rejects special-purpose addresses (RFC 6890).
pub(crate) fn assignable(text: &str) -> Result<Ipv4Net, ApiError> {
    let net = network(text)?;
    let kind = match net.addr() {
        address if address.octets()[0] == 0 => "in the reserved range 0.0.0.0/8",
        address if address.is_loopback() => "a loopback address",
        address if address.is_multicast() => "a multicast address",
        address if address.is_broadcast() => "the broadcast address",
        address if address.octets()[0] >= 240 => "reserved (240.0.0.0/4)",
        _ => return Ok(net),
    };
    Err(ApiError::failed(format!(
        "{text} is {kind} and cannot be assigned to a container or host"
    )))
}

/// Parses a host or container address. An address within `range` that has no prefix length inherits
/// that of `range`.
pub(crate) fn with_length_of(range: Option<Ipv4Net>, text: &str) -> Result<Ipv4Net, ApiError> {
    let net = assignable(text)?;
    match range {
        Some(range) if !text.contains('/') && range.contains(&net.addr()) => {
            Ok(Ipv4Net::new(net.addr(), range.prefix_len()).unwrap_or(net))
        }
        _ => Ok(net),
    }
}

/// Parses the address of a gateway.
pub(crate) fn gateway(text: &str) -> Result<Ipv4Addr, ApiError> {
    text.parse()
        .map_err(|_| ApiError::usage(format!("gateway {text} is not an IPv4 address")))
}

/// Parses a MAC address that a container may have.
pub(crate) fn unicast_mac(text: &str) -> Result<MacAddr, ApiError> {
    let mac = text
        .parse::<MacAddr>()
        .map_err(|error| ApiError::usage(error.to_string()))?;
    if mac.is_multicast() || mac == MacAddr::ZERO {
        return Err(ApiError::usage(format!(
            "{text} is not a unicast MAC address"
        )));
    }
    if !mac.may_be_endpoint() {
        return Err(ApiError::usage(format!(
            "the MAC address {text} is reserved for Weft's own interfaces: choose one that does \
             not begin with 02:58, 02:59 or 06:77"
        )));
    }
    Ok(mac)
}

/// Parses a route of a CNI configuration.
pub(crate) fn route(route: &CniRoute) -> Result<(Ipv4Net, Option<Ipv4Addr>), ApiError> {
    let dst = route.dst.parse::<Ipv4Net>();
    let dst =
        dst.map_err(|_| ApiError::usage(format!("route {} is not an IPv4 network", route.dst)))?;
    Ok((dst.trunc(), route.gw.as_deref().map(gateway).transpose()?))
}
