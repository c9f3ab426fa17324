//! Ports of a host, and published ports in Docker's notation:
//! `[ADDRESS:]HOST_PORT:CONTAINER_PORT/PROTOCOL`.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A protocol that has ports, with its number in the IP header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    /// TCP.
    Tcp = 6,
    /// UDP.
    Udp = 17,
    /// SCTP.
    Sctp = 132,
}

impl Protocol {
    /// All protocols.
    pub const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Sctp];

    /// Returns the protocol name in upper case.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Sctp => "SCTP",
        }
    }
}

/// A port of this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPort {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The host address. `0.0.0.0` and `::` match all addresses of their IP version, and `None`
    /// those of both.
    pub address: Option<IpAddr>,
    /// The port number.
    pub port: u16,
}

impl HostPort {
    /// Whether the two host ports conflict, meaning that one packet could match both.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.covers(other) || other.covers(self)
    }

    /// Whether every packet that matches `other` also matches this port.
    pub fn covers(&self, other: &Self) -> bool {
        let covers_address = match other.address {
            Some(address) => self.is_at(address),
            None => self.address.is_none(),
        };
        self.port == other.port && self.protocol == other.protocol && covers_address
    }

    pub(super) fn is_at(&self, address: IpAddr) -> bool {
        self.has_version_of(address) && self.single_address().is_none_or(|own| own == address)
    }

    pub(super) fn has_version_of(&self, address: IpAddr) -> bool {
        self.address
            .is_none_or(|own| own.is_ipv4() == address.is_ipv4())
    }

    pub(super) fn single_address(&self) -> Option<IpAddr> {
        self.address.filter(|address| !address.is_unspecified())
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.protocol.name(), self.port)?;
        if let Some(address) = self.single_address() {
            write!(f, " at {address}")?;
        }
        Ok(())
    }
}

/// A host port that is forwarded to a container port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The host port that clients connect to.
    pub host: HostPort,
    /// The port in the container.
    pub container: u16,
}

impl FromStr for PublishedPort {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (ports, name) = text
            .rsplit_once('/')
            .ok_or("missing protocol suffix, such as /tcp")?;
        let mut known = Protocol::ALL.into_iter();
        let protocol = known.find(|protocol| protocol.name().eq_ignore_ascii_case(name));
        let protocol = protocol.ok_or("the protocol must be tcp, udp or sctp")?;

        // Split from the right, because an IPv6 address has colons too.
        let mut parts = ports.rsplitn(3, ':');
        let container = number(parts.next())?;
        let port = number(parts.next())?;
        let address = parts.next().map(IpAddr::from_str).transpose();
        let address = address.map_err(|_| "host address is not a valid IP address")?;
        if address == Some(Ipv6Addr::LOCALHOST.into()) {
            return Err("Linux cannot forward ::1 to a container; use 127.0.0.1");
        }
        let address = address.map(|address| address.to_canonical());
        Ok(Self {
            host: HostPort {
                protocol,
                address,
                port,
            },
            container,
        })
    }
}

fn number(text: Option<&str>) -> Result<u16, &'static str> {
    text.and_then(|text| text.parse().ok())
        .filter(|port| *port != 0)
        .ok_or("ports must be between 1 and 65535")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_overlap_if_one_packet_could_be_for_both() {
        let host = |text: &str| text.parse::<PublishedPort>().unwrap().host;
        for (one, other, overlap) in [
            ("80:1/tcp", "80:2/TCP", true),
            ("80:1/tcp", "fd00::1:80:1/tcp", true),
            ("192.0.2.1:80:1/sctp", "0.0.0.0:80:1/sctp", true),
            ("80:1/tcp", "80:1/udp", false),
            (":::80:1/tcp", "0.0.0.0:80:1/tcp", false),
            ("192.0.2.1:80:1/tcp", "192.0.2.2:80:1/tcp", false),
        ] {
            assert_eq!(
                host(one).overlaps(&host(other)),
                overlap,
                "{one} and {other}"
            );
        }
    }

    #[test]
    fn impossible_ports_are_refused() {
        for text in [
            "",
            "80/tcp",
            "0:80/tcp",
            "80:65536/tcp",
            "80:80/icmp",
            "host:80:80/tcp",
            "::1:80:80/tcp",
        ] {
            assert!(text.parse::<PublishedPort>().is_err(), "{text}");
        }
    }
}
