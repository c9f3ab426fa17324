//! Docker's networks, and which of Weft's are private.
//!
//! A network is its name, on all hosts. It is private unless its subnet is the routers' whole
//! range. The router saves that decision, so that it outlasts a change of the range.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use serde::Deserialize;
use weft_api::{DockerHost, DockerNetwork, network_name};

use crate::ids::{netns, short};
use crate::pool::ANY_SUBNET;

/// A network in the Docker API.
#[derive(Debug, Deserialize)]
pub(crate) struct Network {
    #[serde(rename = "Id")]
    pub(crate) id: String,
    #[serde(rename = "Name", default)]
    pub(crate) name: String,
    #[serde(rename = "Internal", default)]
    pub(crate) is_internal: bool,
    #[serde(rename = "Driver", default)]
    pub(crate) driver: String,
    /// The network's containers by ID. Only present when a single network is inspected.
    #[serde(rename = "Containers")]
    containers: Option<BTreeMap<String, Connected>>,
    #[serde(rename = "IPAM", default)]
    ipam: Ipam,
}

#[derive(Debug, Deserialize)]
struct Connected {
    #[serde(rename = "EndpointID")]
    endpoint: String,
}

#[derive(Debug, Default, Deserialize)]
struct Ipam {
    #[serde(rename = "Config")]
    pools: Option<Vec<IpamPool>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct IpamPool {
    #[serde(rename = "Subnet")]
    subnet: String,
    #[serde(rename = "IPRange")]
    ip_range: String,
    #[serde(rename = "Gateway")]
    gateway: String,
}

impl Network {
    /// Returns what the router has saved of this Weft network, or is to save.
    pub(crate) fn record(&self, router: &DockerHost) -> DockerNetwork {
        if let Some(saved) = router.networks.get(short(&self.id)) {
            return saved.clone();
        }
        let mut pools = self.ipam.pools.iter().flatten();
        let is_range = |subnet| Some(subnet) == router.range;
        DockerNetwork {
            name: network_name(&self.name),
            is_private: !pools.any(|pool| pool.subnet.parse().is_ok_and(is_range)),
            is_internal: self.is_internal,
            pool: None,
        }
    }

    /// Returns the network's subnet. Without `--subnet`, Docker lists `0.0.0.0/0`, so the gateway
    /// is used: `driver::request_pool` reports the real subnet there. If Docker shows that without
    /// a prefix length, the result is a /32.
    pub(crate) fn subnet(&self) -> Option<Ipv4Net> {
        let pool = self.ipam.pools.as_ref()?.first()?;
        let text = if pool.subnet == ANY_SUBNET {
            &pool.gateway
        } else {
            &pool.subnet
        };
        match text.parse::<Ipv4Addr>() {
            Ok(address) => Some(address.into()),
            Err(_) => text.parse().ok(),
        }
    }

    /// Returns the subnets from which the network allocates addresses.
    pub(crate) fn pools(&self) -> impl Iterator<Item = &String> {
        let pools = self.ipam.pools.iter().flatten();
        pools.map(|pool| {
            if pool.ip_range.is_empty() {
                &pool.subnet
            } else {
                &pool.ip_range
            }
        })
    }

    /// Returns the network's part of [`Members`](crate::members::Members). Docker lists an endpoint
    /// that has not joined its container under a key that is no container's ID.
    pub(crate) fn members(&self) -> impl Iterator<Item = (String, String)> {
        let all = self.containers.iter().flatten();
        all.filter(|(container, _)| !container.starts_with("ep-"))
            .map(|(container, connected)| (netns(&connected.endpoint), container.clone()))
    }
}

/// What the containers of this host need to know of its networks.
#[derive(Debug, Default)]
pub(crate) struct Networks {
    /// Weft's networks, by their short IDs.
    pub(crate) ours: BTreeMap<String, DockerNetwork>,
    /// Docker's names for the internal networks of all drivers.
    pub(crate) internal: BTreeSet<String>,
}

impl Networks {
    /// Sorts Docker's networks. `driver` is its name for this plugin.
    pub(crate) fn new(all: &[Network], driver: &str, router: &DockerHost) -> Self {
        let ours = all.iter().filter(|network| network.driver == driver);
        let record = |network: &Network| (short(&network.id).to_owned(), network.record(router));
        let internal = all.iter().filter(|network| network.is_internal);
        Self {
            ours: ours.map(record).collect(),
            internal: internal.map(|network| network.name.clone()).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_network_is_shared_if_its_subnet_was_the_whole_range_when_it_was_first_seen() {
        let network = |subnet: &str| -> Network {
            let pool = json!({"Subnet": subnet, "Gateway": "10.32.0.0/12"});
            from_value(json!({"Id": "n1", "Name": "Back", "IPAM": {"Config": [pool]}})).unwrap()
        };
        let mut router = DockerHost {
            range: "10.32.0.0/12".parse().ok(),
            ..DockerHost::default()
        };
        assert!(network("0.0.0.0/0").record(&router).is_private);
        assert!(network("10.32.0.0/13").record(&router).is_private);
        let shared = network("10.32.0.0/12").record(&router);
        assert!(!shared.is_private && shared.name == "back");

        router.networks.insert("n1".to_owned(), shared.clone());
        router.range = "10.32.0.0/11".parse().ok();
        assert_eq!(network("10.32.0.0/12").record(&router), shared);
    }
}
