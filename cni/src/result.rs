//! The result of a verb, in the format of each version of the specification.
//!
//! ```text
//! 0.1.0, 0.2.0   ip4 {ip, gateway, routes}, ip6 likewise, dns
//! 0.3.0 – 0.4.0  interfaces, ips {version, interface, address, gateway}, routes, dns
//! 1.0.0          the same without ips.version
//! 1.1.0          interfaces also have mtu, socketPath, pciID;
//!                routes also have mtu, advmss, priority, table, scope
//! ```

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::version::Version;

/// The interface and route fields that were added in version 1.1.0.
const NEW_INTERFACE_FIELDS: [&str; 3] = ["mtu", "socketPath", "pciID"];
const NEW_ROUTE_FIELDS: [&str; 5] = ["mtu", "advmss", "priority", "table", "scope"];

/// The result of a verb in the newest format.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct CniResult {
    /// The interfaces on the host and in the pod.
    #[serde(deserialize_with = "lenient")]
    pub(crate) interfaces: Vec<Interface>,
    /// The IP addresses assigned to the interfaces.
    #[serde(deserialize_with = "lenient")]
    pub(crate) ips: Vec<Ip>,
    /// The routes in the pod.
    #[serde(deserialize_with = "lenient")]
    pub(crate) routes: Vec<Route>,
    /// DNS settings.
    pub(crate) dns: Dns,
}

/// An entry of `interfaces` in a CNI result.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Interface {
    pub(crate) name: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) mac: String,
    /// The path of the namespace; empty for an interface on the host.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) sandbox: String,
    /// All other JSON fields of the interface, which are passed through.
    #[serde(flatten)]
    pub(crate) extra: Map<String, Value>,
}

/// An entry of `ips` in a CNI result: an assigned address and its gateway.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Ip {
    /// `4` or `6`, in results before version 1.0.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<String>,
    /// An index into the result's `interfaces`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) interface: Option<usize>,
    pub(crate) address: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) gateway: Option<String>,
}

/// An entry of `routes` in a CNI result or in the IPAM configuration.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Route {
    pub(crate) dst: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) gw: Option<String>,
    /// All other JSON fields of the route, which are passed through.
    #[serde(flatten)]
    pub(crate) extra: Map<String, Value>,
}

/// DNS settings, which are copied from the configuration or another plugin.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Dns {
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Vec::is_empty")]
    nameservers: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    domain: String,
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Vec::is_empty")]
    search: Vec<String>,
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Vec::is_empty")]
    options: Vec<String>,
}

/// A CNI result in the format used before version 0.3.0.
#[derive(Deserialize)]
struct LegacyResult {
    ip4: Option<LegacyIp>,
    ip6: Option<LegacyIp>,
    #[serde(default)]
    dns: Dns,
}

/// The address, gateway and routes of one address family, in the result format used before version
/// 0.3.0.
#[derive(Serialize, Deserialize)]
struct LegacyIp {
    ip: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    gateway: Option<String>,
    #[serde(
        default,
        deserialize_with = "lenient",
        skip_serializing_if = "Vec::is_empty"
    )]
    routes: Vec<Route>,
}

/// Deserializes `null` as an empty list, because Go encodes nil slices that way.
fn lenient<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

impl Dns {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl Interface {
    /// An interface on the host.
    pub(crate) fn on_host(name: String, mac: String) -> Self {
        Self {
            name,
            mac,
            ..Self::default()
        }
    }

    fn for_version(&self, version: Version) -> Self {
        Self {
            extra: fields_for(&self.extra, &NEW_INTERFACE_FIELDS, version),
            ..self.clone()
        }
    }
}

impl Ip {
    /// Creates an address; `interface` is the index of its interface in the result.
    pub(crate) fn new(address: String, gateway: Option<String>, interface: Option<usize>) -> Self {
        Self {
            version: None,
            interface,
            address,
            gateway,
        }
    }

    /// Whether this is an IPv6 address.
    pub(crate) fn is_ipv6(&self) -> bool {
        self.address.contains(':')
    }

    fn for_version(&self, version: Version) -> Self {
        let family = if self.is_ipv6() { "6" } else { "4" };
        Self {
            version: (version < Version::V1_0_0).then(|| family.to_owned()),
            ..self.clone()
        }
    }
}

impl Route {
    /// Whether the route's destination is an IPv6 network.
    pub(crate) fn is_ipv6(&self) -> bool {
        self.dst.contains(':')
    }

    fn for_version(&self, version: Version) -> Self {
        Self {
            extra: fields_for(&self.extra, &NEW_ROUTE_FIELDS, version),
            ..self.clone()
        }
    }
}

impl CniResult {
    /// Parses a result of any version.
    pub(crate) fn parse(value: &Value) -> Result<Self, serde_json::Error> {
        if value.get("ip4").is_none() && value.get("ip6").is_none() {
            return Self::deserialize(value);
        }
        let LegacyResult { ip4, ip6, dns } = LegacyResult::deserialize(value)?;
        let mut result = Self {
            dns,
            ..Self::default()
        };
        for family in [ip4, ip6].into_iter().flatten() {
            result.ips.push(Ip::new(family.ip, family.gateway, None));
            result.routes.extend(family.routes);
        }
        Ok(result)
    }

    /// Appends this result to `prevResult`. DNS settings in this result, if any, replace the
    /// previous ones.
    pub(crate) fn after(self, mut previous: Self) -> Self {
        // Addresses refer to interfaces by index, and ours come after the previous ones.
        let shift = previous.interfaces.len();
        let shifted = |ip: Ip| Ip {
            interface: ip.interface.map(|at| at + shift),
            ..ip
        };
        previous.ips.extend(self.ips.into_iter().map(shifted));
        previous.interfaces.extend(self.interfaces);
        previous.routes.extend(self.routes);
        if !self.dns.is_empty() {
            previous.dns = self.dns;
        }
        previous
    }

    /// Serializes the result in the format of `version`.
    pub(crate) fn document(&self, version: Version) -> String {
        if version <= Version::V0_2_0 {
            self.in_legacy_format(version)
        } else {
            self.in_new_format(version)
        }
    }

    fn in_legacy_format(&self, version: Version) -> String {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Document<'a> {
            cni_version: &'static str,
            #[serde(skip_serializing_if = "Option::is_none")]
            ip4: Option<LegacyIp>,
            #[serde(skip_serializing_if = "Option::is_none")]
            ip6: Option<LegacyIp>,
            #[serde(skip_serializing_if = "Dns::is_empty")]
            dns: &'a Dns,
        }
        // The legacy format holds only one address per address family, so use the first of each.
        let family = |ipv6: bool| {
            let ip = self.ips.iter().find(|ip| ip.is_ipv6() == ipv6)?;
            let routes = self.routes.iter().filter(|route| route.is_ipv6() == ipv6);
            let routes = routes.map(|route| route.for_version(version)).collect();
            Some(LegacyIp {
                ip: ip.address.clone(),
                gateway: ip.gateway.clone(),
                routes,
            })
        };
        json(&Document {
            cni_version: version.as_str(),
            ip4: family(false),
            ip6: family(true),
            dns: &self.dns,
        })
    }

    fn in_new_format(&self, version: Version) -> String {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Document<'a> {
            cni_version: &'static str,
            #[serde(skip_serializing_if = "Vec::is_empty")]
            interfaces: Vec<Interface>,
            #[serde(skip_serializing_if = "Vec::is_empty")]
            ips: Vec<Ip>,
            #[serde(skip_serializing_if = "Vec::is_empty")]
            routes: Vec<Route>,
            #[serde(skip_serializing_if = "Dns::is_empty")]
            dns: &'a Dns,
        }
        json(&Document {
            cni_version: version.as_str(),
            interfaces: self
                .interfaces
                .iter()
                .map(|interface| interface.for_version(version))
                .collect(),
            ips: self.ips.iter().map(|ip| ip.for_version(version)).collect(),
            routes: self
                .routes
                .iter()
                .map(|route| route.for_version(version))
                .collect(),
            dns: &self.dns,
        })
    }
}

/// Returns a copy of `extra`. If `version` is older than 1.1.0, the fields listed in `new` are
/// omitted.
fn fields_for(extra: &Map<String, Value>, new: &[&str], version: Version) -> Map<String, Value> {
    let mut fields = extra.clone();
    if version < Version::V1_1_0 {
        fields.retain(|key, _| !new.contains(&key.as_str()));
    }
    fields
}

/// Writes a document as JSON.
pub(crate) fn json(document: &impl Serialize) -> String {
    serde_json::to_string(document).expect("all keys are strings, so serialization cannot fail")
}

#[cfg(test)]
mod tests;
