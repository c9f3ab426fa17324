//! The `--range` flag: the IPAM range.

use std::str::FromStr;

use ipnet::Ipv4Net;

use super::ConfigError;

/// The range from which container addresses are allocated; `None` disables IPAM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range(pub Option<Ipv4Net>);

impl FromStr for Range {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        if text == "none" {
            return Ok(Self(None));
        }
        let net: Ipv4Net = text.parse().map_err(|_| {
            ConfigError("expected an IPv4 network such as 10.32.0.0/12, or 'none'".to_owned())
        })?;
        if net.trunc() != net {
            return Err(ConfigError(format!(
                "host bits are set; did you mean {}?",
                net.trunc()
            )));
        }
        if !(8..=29).contains(&net.prefix_len()) {
            return Err(ConfigError(format!(
                "the prefix length must be /8 to /29, not /{}",
                net.prefix_len()
            )));
        }
        let first = net.network();
        if first.octets()[0] == 0 || first.is_loopback() || first.octets()[0] >= 224 {
            return Err(ConfigError(
                "a reserved, loopback or multicast range cannot be used".to_owned(),
            ));
        }
        Ok(Self(Some(net)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(text: &str) -> String {
        text.parse::<Range>().unwrap_err().to_string()
    }

    #[test]
    fn a_range_is_a_network_that_hosts_can_use() {
        for text in [
            "10.32.0.0/12",
            "10.0.0.0/8",
            "192.168.7.8/29",
            "172.16.0.0/26",
        ] {
            assert_eq!(text.parse::<Range>().unwrap().0.unwrap().to_string(), text);
        }
        assert_eq!("none".parse::<Range>().unwrap(), Range(None));
    }

    #[test]
    fn an_invalid_range_is_refused_with_the_reason() {
        assert_eq!(
            error("10.32.0.1/12"),
            "host bits are set; did you mean 10.32.0.0/12?"
        );
        assert_eq!(
            error("10.32.0.0/30"),
            "the prefix length must be /8 to /29, not /30"
        );
        assert_eq!(
            error("0.0.0.0/0"),
            "the prefix length must be /8 to /29, not /0"
        );
        for text in [
            "",
            "10.32.0.0",
            "10.32.0.0/33",
            "10.32.0.0/",
            "fd00::/64",
            "nonsense",
            "None",
        ] {
            assert_eq!(
                error(text),
                "expected an IPv4 network such as 10.32.0.0/12, or 'none'"
            );
        }
        for text in ["127.0.0.0/8", "224.0.0.0/8", "255.255.0.0/16", "0.0.0.0/8"] {
            assert_eq!(
                error(text),
                "a reserved, loopback or multicast range cannot be used"
            );
        }
    }
}
