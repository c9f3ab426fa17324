//! The names of peers, sites and interfaces.

use std::fmt;
use std::str::FromStr;

use super::ConfigError;

/// The name of a peer or a site: 1 to 64 bytes without spaces, commas, quotes, equal signs and
/// control characters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Nickname(String);

impl Nickname {
    /// Returns the name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Nickname {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl FromStr for Nickname {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let is_forbidden =
            |c: char| c.is_whitespace() || c.is_control() || matches!(c, ',' | '=' | '"' | '\'');
        if text.is_empty() || text.len() > 64 || text.contains(is_forbidden) {
            return Err(ConfigError(
                "a name must be 1 to 64 bytes without spaces, commas, quotes or equal signs"
                    .to_owned(),
            ));
        }
        Ok(Self(text.to_owned()))
    }
}

/// The name of a network interface that Linux accepts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InterfaceName(String);

impl InterfaceName {
    /// Returns the name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for InterfaceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl FromStr for InterfaceName {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        // Apply the kernel's rules (dev_valid_name), and also reject characters that need quoting
        // in a shell.
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        if text.is_empty()
            || text.len() > 15
            || !text.chars().all(plain)
            || matches!(text, "." | ".." | "all" | "default")
        {
            return Err(ConfigError(
                "an interface name must be 1 to 15 letters, digits, '-', '_' or '.'".to_owned(),
            ));
        }
        Ok(Self(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nicknames_and_interface_names_are_validated() {
        for good in ["host1", "ip-10-0-0-1.ec2.internal", "küche"] {
            assert_eq!(good.parse::<Nickname>().unwrap().as_str(), good);
        }
        for bad in ["", "a b", "a,b", "a\nb", &"x".repeat(65)] {
            assert!(bad.parse::<Nickname>().is_err(), "{bad:?}");
        }
        for good in ["weft", "eth0", "a23456789012345"] {
            assert_eq!(good.parse::<InterfaceName>().unwrap().as_str(), good);
        }
        for bad in [
            "",
            ".",
            "..",
            "all",
            "a/b",
            "a b",
            "a234567890123456",
            "eth0:1",
        ] {
            assert!(bad.parse::<InterfaceName>().is_err(), "{bad:?}");
        }
    }
}
