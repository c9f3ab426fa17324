//! The arguments of `weft publish` and `weft egress`.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZero;
use std::str::FromStr;

use weft_api::{DNS_DOMAIN, parse_full_name};
use weft_fastpath::nat::Protocol;

use weft_router::config::ConfigError;

/// An address that can be a virtual IP (VIP): unicast, and neither loopback nor link-local.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VipAddress(pub(crate) IpAddr);

impl VipAddress {
    fn checked(address: IpAddr) -> Result<Self, ConfigError> {
        let address = address.to_canonical();
        let is_special = match address {
            IpAddr::V4(four) => four.is_broadcast() || four.is_link_local(),
            IpAddr::V6(six) => six.is_unicast_link_local(),
        };
        if is_special || address.is_unspecified() || address.is_loopback() || address.is_multicast()
        {
            return Err(ConfigError(format!(
                "{address} cannot be a VIP; use an unused unicast address in the hosts' LAN"
            )));
        }
        Ok(Self(address))
    }
}

impl FromStr for VipAddress {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let Ok(address) = text.parse() else {
            let message = "expected an IP address without a prefix length, such as 192.0.2.51";
            return Err(ConfigError(message.to_owned()));
        };
        Self::checked(address)
    }
}

/// A VIP with a port and protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VipPort(pub(crate) SocketAddr, pub(crate) Protocol);

impl FromStr for VipPort {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let (socket, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let protocol = Protocol::ALL
            .into_iter()
            .find(|known| known.name().eq_ignore_ascii_case(protocol));
        let socket = socket
            .parse::<SocketAddr>()
            .ok()
            .filter(|socket| socket.port() != 0);
        let malformed = || {
            ConfigError(
                "expected an IP address and port, such as 192.0.2.50:443 or [2001:db8::50]:53/udp"
                    .to_owned(),
            )
        };
        let (socket, protocol) = socket.zip(protocol).ok_or_else(malformed)?;
        let VipAddress(address) = VipAddress::checked(socket.ip())?;
        Ok(Self(SocketAddr::new(address, socket.port()), protocol))
    }
}

/// A container name, qualified with its namespace if it has one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FullName(pub(crate) String);

impl FromStr for FullName {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let name = text
            .strip_suffix(DNS_DOMAIN)
            .and_then(|name| name.strip_suffix('.'))
            .unwrap_or(text);
        let malformed = || {
            ConfigError(
                "expected a container name, such as web, or web.shop in a namespace".to_owned(),
            )
        };
        parse_full_name(name).map(Self).ok_or_else(malformed)
    }
}

/// A container name with a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamedPort(pub(crate) String, pub(crate) u16);

impl FromStr for NamedPort {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let malformed = || {
            ConfigError(
                "expected a container name and port, such as web:8443; /udp goes after the VIP's \
                 port"
                    .to_owned(),
            )
        };
        let (name, port) = text.rsplit_once(':').ok_or_else(malformed)?;
        let port: NonZero<u16> = port.parse().map_err(|_| malformed())?;
        Ok(Self(name.parse::<FullName>()?.0, port.get()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vip_port_needs_a_valid_vip_and_takes_an_optional_protocol() {
        assert_eq!(
            "[2001:db8::50]:53/UDP".parse::<VipPort>().unwrap().1,
            Protocol::Udp
        );
        for wrong in [
            "443",
            "192.0.2.50",
            "192.0.2.50:0",
            "0.0.0.0:80",
            "127.0.0.1:80",
            "[::ffff:127.0.0.1]:80",
            "[::ffff:0.0.0.0]:80",
            "[::ffff:224.0.0.1]:80",
            "[ff02::1]:80",
            "192.0.2.50:80/http",
        ] {
            assert!(wrong.parse::<VipPort>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn container_names_are_normalised_as_in_dns() {
        assert_eq!(
            "Web.shop.weft.internal:80".parse::<NamedPort>().unwrap(),
            NamedPort("web.shop".to_owned(), 80)
        );
        for wrong in ["web", "web:0", "10.32.0.5:80", "web:53/udp", ":80"] {
            assert!(wrong.parse::<NamedPort>().is_err(), "{wrong}");
        }
    }
}
