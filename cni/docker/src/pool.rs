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
        let subnet = parse_within(subnet, range, "range of the router", "--subnet")?;
        let ip_range = parse_within(ip_range, subnet, "subnet of the network", "--ip-range")?;
        Ok(Self { subnet, ip_range })
    }
}

/// Parses the value of `flag`, which must lie within `outer` and defaults to all of it.
fn parse_within(
    text: &str,
    outer: Ipv4Net,
    outer_name: &str,
    flag: &str,
) -> Result<Ipv4Net, String> {
    if text.is_empty() || text == ANY_SUBNET {
        return Ok(outer);
    }
    let net: Ipv4Net = text
        .parse()
        .map_err(|_| format!("{text} is not an IPv4 subnet"))?;
    if !outer.contains(&net) {
        return Err(format!(
            "{text} is not inside {outer}, the {outer_name}: use {flag} {outer} or a part of it, \
             and move static addresses there"
        ));
    }
    Ok(net.trunc())
}

impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.subnet, self.ip_range)
    }
}

impl FromStr for Pool {
    type Err = String;

    fn from_str(id: &str) -> Result<Self, String> {
        let invalid = || format!("{id} is not a Weft pool ID");
        let (subnet, ip_range) = id.split_once(' ').ok_or_else(invalid)?;
        Ok(Self {
            subnet: subnet.parse().map_err(|_| invalid())?,
            ip_range: ip_range.parse().map_err(|_| invalid())?,
        })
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
