//! A Podman network, and the options of `podman network create` that Weft honours or refuses.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};
use weft_api::container_name;

use crate::error::Error;

/// The label in which Compose records the project of a network.
const PROJECT: &str = "com.docker.compose.project";

/// The settings that Weft cannot honour: a JSON pointer into the network, the flag, and the reason.
const REFUSED: [(&str, &str, &str); 9] = [
    (
        "/internal",
        "--internal",
        "restrict the containers with an egress policy instead",
    ),
    (
        "/ipv6_enabled",
        "--ipv6",
        "to enable IPv6, launch the routers with --ipv6-prefix",
    ),
    (
        "/network_interface",
        "--interface-name",
        "all Weft networks use the router's bridge",
    ),
    (
        "/network_dns_servers",
        "--dns",
        "the router forwards queries to the host's resolvers",
    ),
    (
        "/routes",
        "--route",
        "the host routes the containers' external traffic",
    ),
    (
        "/ipam_options/driver",
        "--ipam-driver",
        "the routers allocate the addresses",
    ),
    (
        "/subnets/0/gateway",
        "--gateway",
        "each host is the gateway of its containers",
    ),
    (
        "/subnets/0/lease_range",
        "--ip-range",
        "use a smaller --subnet instead",
    ),
    (
        "/subnets/1",
        "the second --subnet",
        "a Weft network has one",
    ),
];

/// The fields of a network that the plugin uses.
#[derive(Deserialize)]
pub(super) struct Network {
    pub(super) name: Option<String>,
    pub(super) dns_enabled: bool,
    subnets: Option<Vec<Subnet>>,
    options: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
struct Subnet {
    subnet: String,
}

impl Network {
    pub(super) fn subnet(&self) -> Option<&str> {
        Some(&self.subnets.as_ref()?.first()?.subnet)
    }

    /// Gives an address the prefix length of the subnet. Without one, the router uses that of its
    /// range.
    pub(super) fn with_prefix(&self, address: &str) -> String {
        let subnet = self.subnet().and_then(|subnet| subnet.split_once('/'));
        subnet.map_or_else(
            || address.to_owned(),
            |(_, length)| format!("{address}/{length}"),
        )
    }

    /// The namespace of the containers' names.
    pub(super) fn namespace(&self) -> Option<&str> {
        // Podman cannot edit a stored network. Ignoring its `group` would take its containers out
        // of their policies.
        self.option("namespace").or_else(|| self.option("group"))
    }

    /// The containers' MTU in bytes; `None` for that of the router.
    pub(super) fn mtu(&self) -> Result<Option<u32>, Error> {
        let mtu = self.option("mtu").map(str::parse).transpose();
        mtu.map_err(|_| Error::configuration("--opt mtu must be a number of bytes"))
    }

    fn option(&self, key: &str) -> Option<&str> {
        self.options.as_ref()?.get(key).map(String::as_str)
    }
}

/// Checks a new network, and returns it as Podman must store it.
pub(super) fn create(input: &[u8]) -> Result<Value, Error> {
    let undecodable = |error| Error::undecodable(&error);
    let fields: serde_json::Map<String, Value> =
        serde_json::from_slice(input).map_err(undecodable)?;
    let mut stored = Value::Object(fields);
    let mut network = Network::deserialize(&stored).map_err(undecodable)?;
    let unset = [Value::Null, json!(false), json!(""), json!([])];
    for (pointer, flag, reason) in REFUSED {
        if stored
            .pointer(pointer)
            .is_some_and(|value| !unset.contains(value))
        {
            return Err(Error::configuration(format!("remove {flag}: {reason}")));
        }
    }
    let options = network.options.get_or_insert_default();
    if let Some(key) = options
        .keys()
        .find(|key| !["namespace", "mtu"].contains(&key.as_str()))
    {
        return Err(Error::configuration(format!(
            "remove --opt {key}: Weft has only namespace and mtu"
        )));
    }
    // `setup` gets no labels, so the project is stored as an option.
    if let Some(project) = stored["labels"][PROJECT].as_str() {
        options
            .entry("namespace".to_owned())
            .or_insert_with(|| project.to_owned());
    }
    if let Some(namespace) = network
        .namespace()
        .filter(|namespace| container_name(namespace).is_none())
    {
        return Err(Error::configuration(format!(
            "the namespace {namespace:?} is not a DNS label: set --opt namespace"
        )));
    }
    network.mtu()?;
    stored["options"] = json!(network.options);
    // With any other driver than its own, Podman allocates no addresses.
    stored["ipam_options"] = json!({"driver": "weft"});
    Ok(stored)
}
