//! A Podman network, and the options of `podman network create` that Weft honours or refuses.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};
use weft_api::container_name;

use crate::error::Error;

/// The label in which Compose records the project of a network.
const PROJECT: &str = "com.docker.compose.project";

/// A setting that Weft cannot honour.
struct Unsupported {
    /// A JSON pointer into the network.
    pointer: &'static str,
    /// The flag of `podman network create` that sets it.
    flag: &'static str,
    reason: &'static str,
}

const UNSUPPORTED: [Unsupported; 9] = [
    Unsupported {
        pointer: "/internal",
        flag: "--internal",
        reason: "restrict the containers with an egress policy instead",
    },
    Unsupported {
        pointer: "/ipv6_enabled",
        flag: "--ipv6",
        reason: "to enable IPv6, launch the routers with --ipv6-prefix",
    },
    Unsupported {
        pointer: "/network_interface",
        flag: "--interface-name",
        reason: "all Weft networks use the router's bridge",
    },
    Unsupported {
        pointer: "/network_dns_servers",
        flag: "--dns",
        reason: "the router forwards queries to the host's resolvers",
    },
    Unsupported {
        pointer: "/routes",
        flag: "--route",
        reason: "the host routes the containers' external traffic",
    },
    Unsupported {
        pointer: "/ipam_options/driver",
        flag: "--ipam-driver",
        reason: "the routers allocate the addresses",
    },
    Unsupported {
        pointer: "/subnets/0/gateway",
        flag: "--gateway",
        reason: "each host is the gateway of its containers",
    },
    Unsupported {
        pointer: "/subnets/0/lease_range",
        flag: "--ip-range",
        reason: "use a smaller --subnet instead",
    },
    Unsupported {
        pointer: "/subnets/1",
        flag: "the second --subnet",
        reason: "a Weft network has one",
    },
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
        match self.subnet().and_then(|subnet| subnet.split_once('/')) {
            Some((_, length)) => format!("{address}/{length}"),
            None => address.to_owned(),
        }
    }

    /// The namespace of the containers' names.
    pub(super) fn namespace(&self) -> Option<&str> {
        self.option("namespace")
    }

    /// The containers' MTU in bytes; `None` for that of the router.
    pub(super) fn mtu(&self) -> Result<Option<u32>, Error> {
        let mtu = self.option("mtu").map(str::parse).transpose();
        mtu.map_err(|_| Error::configuration("--opt mtu must be a number of bytes"))
    }

    /// Whether the network is private.
    pub(super) fn is_isolated(&self) -> Result<bool, Error> {
        match self.option("isolate") {
            None | Some("false" | "0") => Ok(false),
            Some("" | "true" | "1" | "strict") => Ok(true),
            Some(_) => Err(Error::configuration(
                "--opt isolate must be true, strict or false",
            )),
        }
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
    refuse_unsupported(&stored)?;

    let options = network.options.get_or_insert_default();
    let unknown = options
        .keys()
        .find(|key| !matches!(key.as_str(), "namespace" | "mtu" | "isolate"));
    if let Some(key) = unknown {
        return Err(Error::configuration(format!(
            "remove --opt {key}: Weft has only namespace, mtu and isolate"
        )));
    }
    // `setup` gets no labels, so the project is stored as an option.
    if let Some(project) = stored["labels"][PROJECT].as_str() {
        options
            .entry("namespace".to_owned())
            .or_insert_with(|| project.to_owned());
    }
    if let Some(namespace) = network.namespace()
        && container_name(namespace).is_none()
    {
        return Err(Error::configuration(format!(
            "the namespace {namespace:?} is not a DNS label: set --opt namespace"
        )));
    }
    // A malformed value must fail now, and not when a container starts.
    network.mtu()?;
    network.is_isolated()?;

    stored["options"] = json!(network.options);
    // An IPAM driver that Podman does not know keeps it from allocating addresses itself.
    stored["ipam_options"] = json!({"driver": "weft"});
    Ok(stored)
}

fn refuse_unsupported(network: &Value) -> Result<(), Error> {
    let unset = [Value::Null, json!(false), json!(""), json!([])];
    for setting in UNSUPPORTED {
        if let Some(value) = network.pointer(setting.pointer)
            && !unset.contains(value)
        {
            let Unsupported { flag, reason, .. } = setting;
            return Err(Error::configuration(format!("remove {flag}: {reason}")));
        }
    }
    Ok(())
}
