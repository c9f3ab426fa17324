//! Command-line argument types. Parsing validates the syntax, so a malformed value is a usage error
//! and never reaches the router.

use std::{fmt, net::Ipv4Addr, str::FromStr, time::Duration};

use ipnet::Ipv4Net;

use weft_program::value::duration;
use weft_router::config::ConfigError;

/// An IPv4 address with an optional prefix length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AddressArgument {
    address: Ipv4Addr,
    prefix: Option<u8>,
}

impl fmt::Display for AddressArgument {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.address)?;
        if let Some(prefix) = self.prefix {
            write!(f, "/{prefix}")?;
        }
        Ok(())
    }
}

impl FromStr for AddressArgument {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let malformed = || {
            ConfigError(
                "expected an IPv4 address with an optional prefix length, such as 10.32.0.5/12"
                    .to_owned(),
            )
        };
        if text.contains('/') {
            let net: Ipv4Net = text.parse().map_err(|_| malformed())?;
            return Ok(Self {
                address: net.addr(),
                prefix: Some(net.prefix_len()),
            });
        }
        Ok(Self {
            address: text.parse().map_err(|_| malformed())?,
            prefix: None,
        })
    }
}

/// An IPv4 network without host bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Subnet(Ipv4Net);

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Subnet {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let net: Ipv4Net = text.parse().map_err(|_| {
            ConfigError("expected an IPv4 network, such as 10.32.4.0/24".to_owned())
        })?;
        if net.trunc() != net {
            return Err(ConfigError(format!(
                "host bits are set; did you mean {}?",
                net.trunc()
            )));
        }
        Ok(Self(net))
    }
}

/// A container label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Label {
    pub(super) key: String,
    pub(super) value: String,
}

impl FromStr for Label {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let malformed = || ConfigError("expected KEY=VALUE, such as app=db".to_owned());
        let (key, value) = text.split_once('=').ok_or_else(malformed)?;
        weft_policy::check_label(key, value).map_err(|error| ConfigError(error.to_string()))?;
        Ok(Self {
            key: key.to_owned(),
            value: value.to_owned(),
        })
    }
}

/// The ID of an attachment or allocation: 1 to 255 bytes without whitespace or control characters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Id(String);

impl From<Id> for String {
    fn from(id: Id) -> Self {
        id.0
    }
}

impl FromStr for Id {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        if text.is_empty()
            || text.len() > 255
            || text.contains(|c: char| c.is_whitespace() || c.is_control())
        {
            return Err(ConfigError(
                "an ID must be 1 to 255 bytes without whitespace".to_owned(),
            ));
        }
        Ok(Self(text.to_owned()))
    }
}

/// A container's DNS name: a single label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ContainerName(String);

impl From<ContainerName> for String {
    fn from(name: ContainerName) -> Self {
        name.0
    }
}

impl FromStr for ContainerName {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let malformed = || {
            ConfigError("a name must be 1 to 63 letters, digits, hyphens or underscores".to_owned())
        };
        weft_api::container_name(text)
            .map(Self)
            .ok_or_else(malformed)
    }
}

/// A timeout of at most an hour: `500ms`, `10s`, `2m`, or a number of seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Timeout(Duration);

impl Timeout {
    /// The timeout in milliseconds.
    pub(super) fn as_millis(self) -> u64 {
        u64::try_from(self.0.as_millis()).unwrap_or(u64::MAX)
    }
}

impl FromStr for Timeout {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        duration(text)
            .ok()
            .filter(|time| *time <= Duration::from_secs(3_600))
            .map(Self)
            .ok_or_else(|| {
                ConfigError("expected a duration such as 500ms, 10s or 2m, at most 60m".to_owned())
            })
    }
}

/// The value of `--remove-after` or `--ttl`, from one second to one year: `90s`, `30m`, `12h` or
/// `7d`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lifetime(pub(crate) Duration);

impl FromStr for Lifetime {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let allowed = Duration::from_secs(1)..=Duration::from_secs(365 * 86_400);
        duration(text)
            .ok()
            .filter(|time| allowed.contains(time))
            .map(Self)
            .ok_or_else(|| {
                ConfigError(
                    "expected a duration such as 30m, 12h or 7d, from 1s to 365d".to_owned(),
                )
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_may_leave_out_their_prefix() {
        for text in ["10.32.0.5/12", "10.32.0.5", "10.32.0.5/32"] {
            assert_eq!(text.parse::<AddressArgument>().unwrap().to_string(), text);
        }
        for text in [
            "",
            "10.32.0.5/",
            "10.32.0.5/33",
            "10.32.0.256",
            "10.32.0",
            "fd00::1/64",
            "x",
        ] {
            assert!(text.parse::<AddressArgument>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_subnet_has_no_host_bits() {
        assert_eq!(
            "10.32.4.0/24".parse::<Subnet>().unwrap().to_string(),
            "10.32.4.0/24"
        );
        for text in ["10.32.4.1/24", "10.32.4.0", "10.32.4.0/99", ""] {
            assert!(text.parse::<Subnet>().is_err(), "{text}");
        }
    }

    #[test]
    fn timeouts_have_units() {
        for (text, millis) in [
            ("500ms", 500),
            ("10s", 10_000),
            ("10", 10_000),
            ("2m", 120_000),
            ("0", 0),
        ] {
            assert_eq!(text.parse::<Timeout>().unwrap().as_millis(), millis);
        }
        for text in ["", "s", "-1s", "61m", "10h", "18446744073709551615m", "ü"] {
            assert!(text.parse::<Timeout>().is_err(), "{text}");
        }
    }

    #[test]
    fn remove_after_accepts_days() {
        for (text, seconds) in [
            ("90s", 90),
            ("30m", 1_800),
            ("12h", 43_200),
            ("7d", 604_800),
        ] {
            assert_eq!(text.parse::<Lifetime>().unwrap().0.as_secs(), seconds);
        }
        for text in ["", "0", "500ms", "366d", "1M"] {
            assert!(text.parse::<Lifetime>().is_err(), "{text}");
        }
    }

    #[test]
    fn an_id_has_no_blanks() {
        for text in ["", "a b", "a\n", &"x".repeat(256)] {
            assert!(text.parse::<Id>().is_err(), "{text:?}");
        }
    }
}
