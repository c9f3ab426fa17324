//! The address pool of a Docker network: its subnet, and the range within it from which addresses
//! are allocated.
//!
//! Docker stores the pool ID, so the ID encodes the whole pool: `10.32.7.9/12 10.32.5.0/24`. The
//! host bits of the subnet are random. They tell the pools of two networks apart, because Docker
//! names only the pool when it asks for an address.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use ipnet::Ipv4Net;

/// The subnet that Docker lists for a network that was created without one.
pub(crate) const ANY_SUBNET: &str = "0.0.0.0/0";

/// The address pool of one network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pool {
    /// `--subnet`, with the random host bits.
    subnet: Ipv4Net,
    /// `--ip-range`: the part of the subnet from which addresses are allocated.
    pub(crate) ip_range: Ipv4Net,
}

impl Pool {
    /// Validates a requested pool. The subnet defaults to the router's whole range, and `ip_range`
    /// to the whole subnet.
    pub(crate) fn new(
        subnet: &str,
        ip_range: &str,
        range: Ipv4Net,
        random: u64,
    ) -> Result<Self, String> {
        let subnet = parse_or(subnet, range)?;
        if !range.contains(&subnet) {
            // The whole range would make the network shared.
            let half = Ipv4Net::new(range.network(), range.prefix_len() + 1).unwrap_or(range);
            return Err(format!(
                "{subnet} is not inside {range}, the range of the router: remove --subnet (in a \
                 Compose file, write `ipam: {{driver: weft}}` without `config`); for static \
                 addresses, use --subnet {half} (`ipam: {{driver: weft, config: [{{subnet: \
                 {half}}}]}}`) and move them there"
            ));
        }
        let ip_range = parse_or(ip_range, subnet)?;
        if !subnet.contains(&ip_range) {
            return Err(format!(
                "{ip_range} is not inside {subnet}, the subnet of the network: remove --ip-range \
                 (in a Compose file: ip_range), or use a part of that subnet"
            ));
        }
        let host_bits = random & u64::from(subnet.hostmask().to_bits());
        let host_bits = Ipv4Addr::from_bits(u32::try_from(host_bits).unwrap_or_default());
        let subnet = Ipv4Net::new_assert(subnet.network() | host_bits, subnet.prefix_len());
        Ok(Self { subnet, ip_range })
    }

    pub(crate) fn subnet(self) -> Ipv4Net {
        self.subnet.trunc()
    }
}

/// Parses a subnet that may be left out.
fn parse_or(text: &str, default: Ipv4Net) -> Result<Ipv4Net, String> {
    if text.is_empty() || text == ANY_SUBNET {
        return Ok(default);
    }
    let net: Ipv4Net = text
        .parse()
        .map_err(|_| format!("{text} is not an IPv4 subnet"))?;
    Ok(net.trunc())
}

/// Learns which network has which pool. An endpoint's MAC address links the request for its address
/// with the one that names its network. So does the order of the requests that create a network,
/// unless those of several networks overlap.
#[derive(Debug, Default)]
pub(crate) struct PoolUse {
    by_mac: BTreeMap<String, Pool>,
    by_network: BTreeMap<String, Pool>,
    /// The pools of the networks that are being created, and how many of these exist by now.
    requested: Vec<Pool>,
    created: usize,
}

impl PoolUse {
    pub(crate) fn handle_requested(&mut self, pool: Pool) {
        self.requested.push(pool);
    }

    pub(crate) fn handle_released(&mut self, id: &str) {
        self.requested.retain(|pool| pool.to_string() != id);
        self.forget_requests();
    }

    pub(crate) fn handle_created(&mut self, network: &str) {
        if let [pool] = self.requested[..] {
            self.by_network.insert(network.to_owned(), pool);
        }
        self.created += 1;
        self.forget_requests();
    }

    fn forget_requests(&mut self) {
        if self.created >= self.requested.len() {
            self.requested.clear();
            self.created = 0;
        }
    }

    pub(crate) fn handle_address(&mut self, mac: &str, pool: Pool) {
        self.by_mac.insert(mac.to_owned(), pool);
    }

    pub(crate) fn handle_endpoint(&mut self, mac: &str, network: &str) {
        if let Some(pool) = self.by_mac.remove(mac) {
            self.by_network.insert(network.to_owned(), pool);
        }
    }

    pub(crate) fn handle_deleted(&mut self, network: &str) {
        self.by_network.remove(network);
    }

    /// Returns the pool of the network with this short ID.
    pub(crate) fn of(&self, network: &str) -> Option<Pool> {
        self.by_network.get(network).copied()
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
            ("", "", "10.36.86.120/12 10.32.0.0/12"),
            ("10.32.5.0/24", "", "10.32.5.120/24 10.32.5.0/24"),
            (
                "10.32.0.0/12",
                "10.32.5.0/24",
                "10.36.86.120/12 10.32.5.0/24",
            ),
        ] {
            let pool = Pool::new(subnet, ip_range, range, 0x1234_5678).unwrap();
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
            let refusal = Pool::new(subnet, ip_range, range, 0x1234_5678).unwrap_err();
            assert!(refusal.starts_with(error), "{refusal}");
        }
    }
}
