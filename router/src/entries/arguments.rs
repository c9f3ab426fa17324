//! The arguments of `weft publish` and `weft egress`, which the lines of a file have too.

use std::net::IpAddr;
use std::num::NonZero;
use std::str::FromStr;

use weft_api::{DNS_DOMAIN, parse_full_name};
use weft_fastpath::nat::Protocol;

use crate::config::{ConfigError, Nickname};
use crate::vip::ports::{Place, Ports};

/// Checks that an address can be a virtual IP (VIP): unicast, and neither loopback nor link-local.
fn checked(address: IpAddr) -> Result<Place, ConfigError> {
    let address = address.to_canonical();
    let is_special = match address {
        IpAddr::V4(four) => four.is_broadcast() || four.is_link_local(),
        IpAddr::V6(six) => six.is_unicast_link_local(),
    };
    if is_special || address.is_unspecified() || address.is_loopback() || address.is_multicast() {
        return Err(ConfigError(format!(
            "{address} cannot be a VIP; use an unused unicast address in the hosts' LAN"
        )));
    }
    Ok(Place::Vip(address))
}

/// Parses the address of a VIP or of a host, or a host's nickname.
fn place(text: &str) -> Option<Result<Place, ConfigError>> {
    if let Ok(address) = text.parse() {
        return Some(checked(address));
    }
    // No host is named like a mistyped address.
    let is_numeric = text.contains('.') && text.chars().all(|c| c.is_ascii_digit() || c == '.');
    let is_name = !is_numeric && !text.contains([':', '/']) && text.parse::<Nickname>().is_ok();
    is_name.then(|| Ok(Place::Host(text.to_owned())))
}

/// A VIP, or a host that stands in for one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VipOrHost(pub Place);

impl FromStr for VipOrHost {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let Some(place) = place(text) else {
            let message =
                "expected a host, or an IP address without a prefix length, such as 192.0.2.51";
            return Err(ConfigError(message.to_owned()));
        };
        place.map(Self)
    }
}

/// Parses `PORT` or `FIRST-LAST`, and returns the first port and the last, if there is one.
fn numbers(text: &str) -> Option<(u16, Option<u16>)> {
    let number = |text: &str| text.parse().ok().map(NonZero::get);
    let Some((first, last)) = text.split_once('-') else {
        return Some((number(text)?, None));
    };
    let [first, last] = [number(first)?, number(last)?];
    (first <= last).then_some((first, Some(last)))
}

/// A VIP or a host, with a port or a range of ports, and a protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VipPort(pub Ports);

impl FromStr for VipPort {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let malformed = || {
            ConfigError(
                "expected a host or an IP address, and a port or an ascending range, such as \
                 vps:25, 192.0.2.50:443 or [2001:db8::50]:5000-5010/udp"
                    .to_owned(),
            )
        };
        let (socket, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let protocol = Protocol::ALL
            .into_iter()
            .find(|known| known.name().eq_ignore_ascii_case(protocol));
        let (at, ports) = socket.rsplit_once(':').ok_or_else(malformed)?;
        let (first, last) = numbers(ports).ok_or_else(malformed)?;
        let in_brackets = at.strip_prefix('[').and_then(|at| at.strip_suffix(']'));
        if in_brackets.is_some() != at.contains(':') {
            return Err(malformed());
        }
        Ok(Self(Ports {
            at: place(in_brackets.unwrap_or(at)).ok_or_else(malformed)??,
            protocol: protocol.ok_or_else(malformed)?,
            first,
            last: last.unwrap_or(first),
        }))
    }
}

/// A container name, qualified with its namespace if it has one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FullName(pub String);

impl FromStr for FullName {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let text = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        let name = text
            .strip_suffix(DNS_DOMAIN)
            .and_then(|name| name.strip_suffix('.'))
            .unwrap_or(&text);
        let malformed = || {
            ConfigError(
                "expected a container name, such as web, or web.shop in a namespace".to_owned(),
            )
        };
        parse_full_name(name).map(Self).ok_or_else(malformed)
    }
}

/// A container name with a port, or with the first and the last of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedPort(pub String, pub u16, pub Option<u16>);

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
        let (first, last) = numbers(port).ok_or_else(malformed)?;
        Ok(Self(name.parse::<FullName>()?.0, first, last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vip_port_needs_a_valid_vip_and_takes_an_optional_protocol() {
        assert_eq!(
            "[2001:db8::50]:53/UDP"
                .parse::<VipPort>()
                .unwrap()
                .0
                .protocol,
            Protocol::Udp
        );
        for text in ["vps:25", "vps.example:1-65535/udp", "[2001:db8::50]:80-81"] {
            assert_eq!(text.parse::<VipPort>().unwrap().0.to_string(), text);
        }
        for wrong in [
            "vps:81-80",
            "vps:80-",
            "vps:80-65536",
            ":80",
            "[vps]:80",
            "192.0.2.500:80",
            "2001:db8::50:80",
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
        for text in [
            "Web.shop.weft.internal:80",
            "web.shop.Weft.internal.:80",
            "web.shop.:80",
        ] {
            let expected = NamedPort("web.shop".to_owned(), 80, None);
            assert_eq!(text.parse::<NamedPort>().unwrap(), expected);
        }
        for wrong in [
            "web..:80",
            ".:80",
            "web",
            "web:0",
            "10.32.0.5:80",
            "web:53/udp",
            ":80",
        ] {
            assert!(wrong.parse::<NamedPort>().is_err(), "{wrong}");
        }
    }
}
