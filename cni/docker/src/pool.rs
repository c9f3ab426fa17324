//! The address pool of a Docker network: its subnet, and the range within it from which addresses
//! are allocated.
//!
//! Docker stores the pool ID, so the ID encodes the whole pool: `10.32.0.0/12 10.32.5.0/24`.

use std::fmt;
use std::str::FromStr;

use ipnet::Ipv4Net;

/// The subnet that Docker lists for a network that was created without one.
pub(crate) const ANY_SUBNET: &str = "0.0.0.0/0";

/// The address pool of one network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pool {
    /// `--subnet`: the on-link network, which gives container addresses their prefix length.
    pub(crate) subnet: Ipv4Net,
    /// `--ip-range`: the part of the subnet from which addresses are allocated.
    pub(crate) ip_range: Ipv4Net,
}

impl Pool {
    /// Validates a requested pool. The subnet defaults to the router's whole range, and `ip_range`
    /// to the whole subnet.
    pub(crate) fn new(subnet: &str, ip_range: &str, range: Ipv4Net) -> Result<Self, String> {
        let inside = |text: &str, of: Ipv4Net, whose: &str, flag: &str| match text {
            "" | ANY_SUBNET => Ok(of),
            _ => {
                let net = text
                    .parse::<Ipv4Net>()
                    .map_err(|_| format!("{text} is not an IPv4 subnet"))?;
                let inside = of.contains(&net).then(|| net.trunc());
                inside.ok_or_else(|| {
                    format!(
                        "{text} is not inside {of}, the {whose}: use {flag} {of} or a part of it, \
                         and move static addresses there"
                    )
                })
            }
        };
        let subnet = inside(subnet, range, "range of the router", "--subnet")?;
        Ok(Self {
            subnet,
            ip_range: inside(ip_range, subnet, "subnet of the network", "--ip-range")?,
        })
    }
}

impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.subnet, self.ip_range)
    }
}

impl FromStr for Pool {
    type Err = String;

    fn from_str(id: &str) -> Result<Self, String> {
        let parsed = id.split_once(' ').and_then(|(subnet, ip_range)| {
            Some(Self {
                subnet: subnet.parse().ok()?,
                ip_range: ip_range.parse().ok()?,
            })
        });
        parsed.ok_or_else(|| format!("{id} is not a Weft pool ID"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subnet_must_be_inside_the_range_and_pool_ids_round_trip() {
        let range = "10.32.0.0/12".parse().unwrap();
        for (subnet, ip_range, id) in [
            ("", "", "10.32.0.0/12 10.32.0.0/12"),
            ("10.32.5.0/24", "", "10.32.5.0/24 10.32.5.0/24"),
            ("10.32.0.0/12", "10.32.5.0/24", "10.32.0.0/12 10.32.5.0/24"),
        ] {
            let pool = Pool::new(subnet, ip_range, range).unwrap();
            assert_eq!(pool.to_string(), id);
            assert_eq!(id.parse(), Ok(pool));
        }
        for (subnet, ip_range, error) in [
            (
                "172.20.0.0/16",
                "",
                "172.20.0.0/16 is not inside 10.32.0.0/12, the range of the router",
            ),
            (
                "10.0.0.0/8",
                "",
                "10.0.0.0/8 is not inside 10.32.0.0/12, the range of the router",
            ),
            (
                "10.32.5.0/24",
                "10.32.6.0/24",
                "10.32.6.0/24 is not inside 10.32.5.0/24, the subnet of the network",
            ),
            ("fd00::/64", "", "fd00::/64 is not an IPv4 subnet"),
        ] {
            let refusal = Pool::new(subnet, ip_range, range).unwrap_err();
            assert!(refusal.starts_with(error), "{refusal}");
        }
    }
}
