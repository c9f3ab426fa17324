//! Small enumerated or bounded values: capture backend, cipher, MTU, VNI and metrics address.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use super::ConfigError;

/// The packet capture backend with which sleeve reads and writes frames.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Capture {
    /// The fastest backend that works on this host.
    #[default]
    Auto,
    /// libpcap, which works on every host.
    Pcap,
    /// A packet socket with virtio headers, which reads up to 64 KiB at once.
    Vnet,
}

/// The ciphers that sleeve accepts for frames.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Cipher {
    /// ChaCha20-Poly1305, and also AES-256-GCM if the CPU accelerates AES. Two routers that accept
    /// both use AES.
    #[default]
    Auto,
    /// Only AES-256-GCM, even if the CPU does not accelerate it.
    #[value(name = "aes-256-gcm")]
    Aes256Gcm,
    /// Only ChaCha20-Poly1305.
    #[value(name = "chacha20-poly1305")]
    ChaCha20Poly1305,
}

impl fmt::Display for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        clap::ValueEnum::to_possible_value(self)
            .map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

/// An MTU in bytes, 576 to 65485.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mtu(u16);

impl Mtu {
    /// Every IPv4 host must accept 576 bytes (RFC 791). The upper limit is the largest IP datagram
    /// (65535 bytes) minus 50 bytes of VXLAN overhead.
    pub const VALID: RangeInclusive<u32> = 576..=65485;

    /// Returns the MTU in bytes.
    pub fn get(self) -> u16 {
        self.0
    }
}

impl fmt::Display for Mtu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Mtu {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        match text.parse::<u16>() {
            Ok(mtu) if Self::VALID.contains(&u32::from(mtu)) => Ok(Self(mtu)),
            _ => Err(ConfigError("the MTU must be 576 to 65485 bytes".to_owned())),
        }
    }
}

/// A VXLAN network identifier: 24 bits (RFC 7348).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vni(u32);

impl Vni {
    /// Returns the VNI as an integer.
    pub fn get(self) -> u32 {
        self.0
    }
}

impl Default for Vni {
    /// The default VNI is arbitrary. It equals the default VXLAN port so that it is easy to
    /// recognise.
    fn default() -> Self {
        Self(6784)
    }
}

impl fmt::Display for Vni {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Vni {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        match text.parse() {
            Ok(number @ 1..=0x00ff_ffff) => Ok(Self(number)),
            _ => Err(ConfigError(
                "the VNI must be a number from 1 to 16777215".to_owned(),
            )),
        }
    }
}

const DEFAULT_METRICS_PORT: u16 = 6782;

/// The listen address of `/metrics`; `None` disables it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetricsAddress(pub Option<SocketAddr>);

impl FromStr for MetricsAddress {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        if text == "none" {
            return Ok(Self(None));
        }
        let address = text.parse().or_else(|_| {
            text.parse::<IpAddr>()
                .map(|ip| SocketAddr::new(ip, DEFAULT_METRICS_PORT))
        });
        match address {
            Ok(address) => Ok(Self(Some(address))),
            Err(_) => Err(ConfigError(
                "expected ADDRESS:PORT, such as 127.0.0.1:6782, or 'none'".to_owned(),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_listen_at_an_address_or_nowhere() {
        let read = |text: &str| {
            text.parse::<MetricsAddress>()
                .map(|address| address.0.map(|a| a.to_string()))
        };
        assert_eq!(read("none"), Ok(None));
        assert_eq!(read("0.0.0.0:9000"), Ok(Some("0.0.0.0:9000".to_owned())));
        assert_eq!(read("[::1]:9000"), Ok(Some("[::1]:9000".to_owned())));
        assert_eq!(read("10.0.0.1"), Ok(Some("10.0.0.1:6782".to_owned())));
        assert!(read("localhost:1").is_err());
        assert!(read(":6782").is_err());
    }

    #[test]
    fn a_network_identifier_has_bounds() {
        assert_eq!("16777215".parse::<Vni>().unwrap().get(), 0x00ff_ffff);
        for text in ["0", "16777216", "-1", "x", ""] {
            assert!(text.parse::<Vni>().is_err(), "{text}");
        }
    }

    #[test]
    fn an_mtu_has_bounds() {
        assert_eq!("1450".parse::<Mtu>().unwrap().get(), 1450);
        for text in ["575", "65486", "-1", "x", ""] {
            assert!(text.parse::<Mtu>().is_err(), "{text}");
        }
    }
}
