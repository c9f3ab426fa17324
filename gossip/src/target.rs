//! Dial targets: `HOST`, `HOST:PORT` or `[IPV6]:PORT` for TCP, and `quic://HOST[:PORT]` for QUIC.
//!
//! A host name is stored unresolved. The I/O layer resolves it on every dial, so DNS changes take
//! effect.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::record::Location;

/// The default mesh port, for both TCP and QUIC.
pub const DEFAULT_PORT: u16 = 6783;

/// The transport protocol of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TransportKind {
    /// TCP, within a site.
    Tcp,
    /// QUIC, between the gateways of two sites.
    Quic,
}

/// A transport, a host (name or address) and a port to dial.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Target {
    transport: TransportKind,
    host: String,
    port: u16,
}

impl Target {
    /// An address to be dialled over TCP.
    pub fn tcp(address: SocketAddr) -> Self {
        Self {
            transport: TransportKind::Tcp,
            host: address.ip().to_string(),
            port: address.port(),
        }
    }

    /// An address to be dialled over QUIC.
    pub fn quic(address: SocketAddr) -> Self {
        Self {
            transport: TransportKind::Quic,
            ..Self::tcp(address)
        }
    }

    /// The target for a router with this mesh address: QUIC for a gateway outside `from_site`, and
    /// TCP otherwise.
    pub(crate) fn of_router(address: SocketAddr, location: Location<'_>, from_site: &str) -> Self {
        match location.gateway {
            Some(port) if location.site != from_site => {
                Self::quic(SocketAddr::new(address.ip(), port))
            }
            Some(_) | None => Self::tcp(address),
        }
    }

    /// The transport protocol to dial with.
    pub fn transport(&self) -> TransportKind {
        self.transport
    }

    /// The name or the bare address (an IPv6 address without brackets).
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The TCP or UDP port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The socket address, if the host is an address and not a name.
    pub fn address(&self) -> Option<SocketAddr> {
        self.host
            .parse::<IpAddr>()
            .ok()
            .map(|ip| SocketAddr::new(ip, self.port))
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.transport == TransportKind::Quic {
            f.write_str("quic://")?;
        }
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl From<Target> for String {
    fn from(target: Target) -> Self {
        target.to_string()
    }
}

impl TryFrom<String> for Target {
    type Error = TargetError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

/// Why a string is not a valid target.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    /// The scheme is not `quic`.
    #[error("'{0}://' is not supported: use quic://, or no scheme for TCP")]
    Scheme(String),
    /// The port is not a number from 1 to 65535.
    #[error("'{0}' is not a port number from 1 to 65535")]
    Port(String),
    /// The opening `[` of an IPv6 address has no closing `]`.
    #[error("the bracket '[' is never closed")]
    OpenBracket,
    /// The text in brackets is not an IPv6 address.
    #[error("'{0}' in brackets is not an IPv6 address")]
    Brackets(String),
    /// The closing bracket is followed by something other than `:PORT`.
    #[error("'{0}' after the bracket is not :PORT")]
    AfterBracket(String),
    /// An IPv6 address lacks brackets, so its last group could be mistaken for a port.
    #[error("an IPv6 address goes in brackets: [{0}]")]
    BareAddress(Ipv6Addr),
    /// Neither an IPv4 address nor a host name by RFC 1123 (underscores are accepted).
    #[error("'{0}' is neither a host name nor an IPv4 address")]
    Host(String),
}

impl FromStr for Target {
    type Err = TargetError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (transport, rest) = match text.split_once("://") {
            None => (TransportKind::Tcp, text),
            Some(("quic", rest)) => (TransportKind::Quic, rest),
            Some((scheme, _)) => return Err(TargetError::Scheme(scheme.to_owned())),
        };
        let (host, port) = match rest.strip_prefix('[') {
            Some(rest) => bracketed(rest)?,
            None => plain(rest)?,
        };
        Ok(Self {
            transport,
            host,
            port: port.unwrap_or(DEFAULT_PORT),
        })
    }
}

/// Parses the text after an opening bracket: `IPV6]` or `IPV6]:PORT`.
fn bracketed(text: &str) -> Result<(String, Option<u16>), TargetError> {
    let (host, rest) = text.split_once(']').ok_or(TargetError::OpenBracket)?;
    let address: Ipv6Addr = host
        .parse()
        .map_err(|_| TargetError::Brackets(host.to_owned()))?;
    let port = match rest.strip_prefix(':') {
        Some(digits) => Some(port(digits)?),
        None if rest.is_empty() => None,
        None => return Err(TargetError::AfterBracket(rest.to_owned())),
    };
    Ok((address.to_string(), port))
}

/// Parses a target without brackets: `HOST` or `HOST:PORT`.
fn plain(text: &str) -> Result<(String, Option<u16>), TargetError> {
    if let Ok(address) = text.parse() {
        return Err(TargetError::BareAddress(address));
    }
    let (host, port) = match text.split_once(':') {
        Some((host, digits)) => (host, Some(port(digits)?)),
        None => (text, None),
    };
    if !is_host(host) {
        return Err(TargetError::Host(host.to_owned()));
    }
    Ok((host.to_ascii_lowercase(), port))
}

fn port(digits: &str) -> Result<u16, TargetError> {
    // `parse` alone would accept a leading `+`.
    match digits.parse() {
        Ok(port) if port > 0 && digits.bytes().all(|b| b.is_ascii_digit()) => Ok(port),
        _ => Err(TargetError::Port(digits.to_owned())),
    }
}

/// Whether this is a host name (RFC 1123, plus underscores) or an IPv4 address. A name cannot end
/// in a numeric label.
fn is_host(host: &str) -> bool {
    let name = host.strip_suffix('.').unwrap_or(host);
    let last = name.rsplit('.').next().unwrap_or_default();
    if !last.is_empty() && last.bytes().all(|b| b.is_ascii_digit()) {
        return host.parse::<Ipv4Addr>().is_ok();
    }
    name.len() <= 253 && name.split('.').all(is_label)
}

fn is_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && !label.starts_with('-')
        && !label.ends_with('-')
        && label
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str) -> String {
        text.parse::<Target>().map_or_else(
            |error| format!("error: {error}"),
            |target| target.to_string(),
        )
    }

    #[test]
    fn a_port_is_filled_in_where_none_is_given() {
        assert_eq!(shown("Host2"), "host2:6783");
        assert_eq!(shown("node_1"), "node_1:6783");
        assert_eq!(shown("10.0.0.2"), "10.0.0.2:6783");
        assert_eq!(shown("[fd00::2]"), "[fd00::2]:6783");
        assert_eq!(
            shown("quic://far.example.org"),
            "quic://far.example.org:6783"
        );
        assert_eq!(shown("quic://[fd00::2]"), "quic://[fd00::2]:6783");
    }

    #[test]
    fn a_target_with_a_port_is_shown_as_it_is_read() {
        for text in [
            "host1.example.org:7000",
            "10.0.0.2:80",
            "[fd00::1]:6783",
            "[::1]:1",
            "quic://host1:6783",
            "quic://10.0.0.2:6783",
            "quic://[fd00::1]:6783",
        ] {
            assert_eq!(shown(text), text);
        }
    }

    #[test]
    fn what_cannot_be_dialled_is_refused_and_the_message_says_why() {
        for (text, error) in [
            ("", "'' is neither a host name nor an IPv4 address"),
            (":6783", "'' is neither a host name nor an IPv4 address"),
            ("host:", "'' is not a port number from 1 to 65535"),
            ("host:0", "'0' is not a port number from 1 to 65535"),
            ("host:65536", "'65536' is not a port number from 1 to 65535"),
            ("host:+1", "'+1' is not a port number from 1 to 65535"),
            ("host:x", "'x' is not a port number from 1 to 65535"),
            ("host:1:2", "'1:2' is not a port number from 1 to 65535"),
            ("a b", "'a b' is neither a host name nor an IPv4 address"),
            ("a/b", "'a/b' is neither a host name nor an IPv4 address"),
            (
                "-host",
                "'-host' is neither a host name nor an IPv4 address",
            ),
            (
                "host..x",
                "'host..x' is neither a host name nor an IPv4 address",
            ),
            (
                "10.0.0.300",
                "'10.0.0.300' is neither a host name nor an IPv4 address",
            ),
            (
                "10.0.0",
                "'10.0.0' is neither a host name nor an IPv4 address",
            ),
            ("1", "'1' is neither a host name nor an IPv4 address"),
            ("fd00::1", "an IPv6 address goes in brackets: [fd00::1]"),
            ("::1", "an IPv6 address goes in brackets: [::1]"),
            ("[fd00::1", "the bracket '[' is never closed"),
            ("[fd00::1]6783", "'6783' after the bracket is not :PORT"),
            ("[host]:1", "'host' in brackets is not an IPv6 address"),
            (
                "[10.0.0.1]:1",
                "'10.0.0.1' in brackets is not an IPv6 address",
            ),
            (
                "http://host",
                "'http://' is not supported: use quic://, or no scheme for TCP",
            ),
            (
                "tcp://host",
                "'tcp://' is not supported: use quic://, or no scheme for TCP",
            ),
            ("quic://", "'' is neither a host name nor an IPv4 address"),
        ] {
            assert_eq!(shown(text), format!("error: {error}"), "{text:?}");
        }
        assert!("x".repeat(64).parse::<Target>().is_err());
    }

    #[test]
    fn an_address_reads_back_as_an_address() {
        let address: SocketAddr = "[fd00::2]:80".parse().unwrap();
        for target in [Target::tcp(address), Target::quic(address)] {
            assert_eq!(target.address(), Some(address));
            assert_eq!(target.to_string().parse(), Ok(target));
        }
        assert_eq!("host2".parse::<Target>().unwrap().address(), None);
    }
}
