//! The CNI plugin's requests and their responses. Each concerns one interface or address of a pod.
//!
//! Addresses, routes and MAC addresses in a request are strings; the router parses them.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::{Request, Runtime};

/// Identifies a pod interface by container ID and interface name, which together are unique on a
/// host.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CniName {
    /// `CNI_CONTAINERID`.
    pub container: String,
    /// `CNI_IFNAME`: the name of the interface inside the pod.
    pub ifname: String,
}

impl CniName {
    /// The allocation id that the IPAM-only plugin (`weft-ipam`) uses for this interface.
    pub fn lease_id(&self) -> String {
        format!("{}/{}", self.container, self.ifname)
    }
}

/// The parameters of a CNI `ADD`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CniAdd {
    /// The pod interface to create.
    pub name: CniName,
    /// The CNI network name. A CNI `GC` affects only the interfaces of one network.
    pub network: String,
    /// The runtime. Without it, `network` [implies one](Runtime::implied_by).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runtime: Option<Runtime>,
    /// The path of the namespace, only for logs and status; the router uses the descriptor.
    pub netns: String,
    /// The bridge named in the CNI config. The router rejects the request if its own bridge has
    /// another name.
    pub bridge: Option<String>,
    /// The MTU in bytes. It defaults to the router's MTU and cannot exceed it.
    pub mtu: Option<u32>,
    /// The MAC address; by default it is derived from the first IP address.
    pub mac: Option<String>,
    /// Whether to enable hairpin mode on the bridge port.
    pub hairpin: bool,
    /// The addresses of the pod, each with or without a prefix length; if empty, the router
    /// allocates one.
    pub addresses: Vec<String>,
    /// The subnet from which the router allocates an address; by default the whole range.
    pub subnet: Option<String>,
    /// The default gateway. Defaults to the host's address on the bridge, which is allocated if
    /// needed.
    pub gateway: Option<String>,
    /// The routes in the pod; by default one default route.
    pub routes: Option<Vec<CniRoute>>,
    /// Whether to masquerade the pod's traffic to external networks.
    pub ip_masq: bool,
    /// The ports that the pod publishes on its host, each as
    /// `[ADDRESS:]HOST_PORT:CONTAINER_PORT/PROTOCOL`.
    #[serde(default)]
    pub ports: Vec<String>,
    /// How long to wait for an address, in milliseconds.
    pub timeout_ms: u64,
    /// The pod's Kubernetes name, for the status.
    #[serde(default)]
    pub pod: Option<PodName>,
    /// The pod's UID from the API server. Static pods have none, and some runtimes omit it.
    #[serde(default)]
    pub pod_uid: Option<String>,
    /// The pod's DNS names, as in [`Attach::names`](crate::Attach::names).
    #[serde(default)]
    pub names: Vec<String>,
}

/// The name of a pod in Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodName {
    /// The pod's Kubernetes namespace.
    pub namespace: String,
    /// The pod's name within the namespace.
    pub name: String,
}

impl std::fmt::Display for PodName {
    /// Writes `NAMESPACE/NAME`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// A route inside a pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CniRoute {
    /// The destination with its prefix length.
    pub dst: String,
    /// The next hop. `None` means the default gateway in a request, and an on-link route in a
    /// response.
    pub gw: Option<String>,
}

/// The result of a CNI `ADD`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CniAttached {
    /// The name of the bridge.
    pub bridge: String,
    /// The MAC address of the bridge.
    pub bridge_mac: String,
    /// The name of the host veth.
    pub host_interface: String,
    /// The MAC address of the host veth.
    pub host_mac: String,
    /// The MAC address of the interface in the pod.
    pub mac: String,
    /// The MTU of the interface in the pod, in bytes.
    pub mtu: u32,
    /// The addresses with their prefix lengths.
    pub addresses: Vec<IpNet>,
    /// The gateway, if there is one in the container network.
    pub gateway: Option<IpAddr>,
    /// The IPv6 gateway, if there is one.
    #[serde(default)]
    pub gateway6: Option<IpAddr>,
    /// The requested routes with their gateways.
    pub routes: Vec<CniRoute>,
}

impl CniAttached {
    /// Returns each address with the gateway of its IP version.
    pub fn with_gateways(&self) -> impl Iterator<Item = (IpNet, Option<IpAddr>)> {
        self.addresses.iter().map(|address| match address {
            IpNet::V4(_) => (*address, self.gateway),
            IpNet::V6(_) => (*address, self.gateway6),
        })
    }
}

/// A request to allocate a pod's address without connecting the pod (IPAM-only plugin). Idempotent
/// for a given `name`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CniLease {
    /// The interface that the address is for. The allocation id is `container/ifname`.
    pub name: CniName,
    /// The CNI network name. A CNI `GC` affects only the addresses of one network.
    pub network: String,
    /// A specific address to allocate; by default any free address.
    pub address: Option<String>,
    /// The subnet from which to allocate; by default the whole range.
    pub subnet: Option<String>,
    /// How long to wait for the address, in milliseconds.
    pub timeout_ms: u64,
}

/// A CNI operation that is queued in a file while the router is down. The router runs it after
/// restarting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case")]
pub enum PendingOperation {
    /// Remove the interface of a pod.
    Del(CniName),
    /// Release an address of the IPAM-only plugin.
    Release(CniName),
    /// Prepare this host for pods after the CNI plugin has been installed.
    Installed,
}

impl PendingOperation {
    /// The equivalent API request.
    pub fn request(&self) -> Request {
        match self {
            Self::Del(name) => Request::CniDel(name.clone()),
            Self::Release(name) => Request::CniRelease(name.clone()),
            Self::Installed => Request::CniInstalled,
        }
    }

    /// Returns the name of the queue file for this operation. Identical operations get the same
    /// name, so duplicates are queued only once.
    pub fn file(&self) -> String {
        let (prefix, name) = match self {
            Self::Del(name) => ("link", name),
            Self::Release(name) => ("lease", name),
            Self::Installed => return "installed".to_owned(),
        };
        format!("{prefix}-{}%2F{}", name.container, escaped(&name.ifname))
    }
}

/// Percent-encodes an interface name for use in a file name. Container ids need no encoding,
/// because the plugin has validated them (`check_container_id`).
fn escaped(name: &str) -> String {
    let letter = |byte: u8| {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-') {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    name.bytes().map(letter).collect()
}

/// The directory of queued operations, next to the router's API socket. Despite its name, it holds
/// every kind of `PendingOperation`.
///
/// A process must hold an exclusive `flock` on the directory while it runs an operation. Otherwise
/// a stale `DEL` could remove a pod that has been recreated in the meantime.
pub fn pending_directory(socket: &Path) -> PathBuf {
    socket.with_file_name("pending-del")
}

/// Returns the file in which `weft cni install --when` leaves its error for `weft-kube`.
pub fn install_error_file(when: &Path) -> PathBuf {
    when.with_extension("error")
}

/// Begins the errors of Weft's `loopback` plugin. The installer recognises the binary of any
/// release by this text, so it must never change.
pub const LOOPBACK_SIGNATURE: &str = "the loopback plugin that Weft has installed";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pending_file_name_cannot_escape_its_directory() {
        let name = |ifname: &str| CniName {
            container: "c1".into(),
            ifname: ifname.into(),
        };
        assert_eq!(PendingOperation::Del(name("eth0")).file(), "link-c1%2Feth0");
        assert_eq!(
            PendingOperation::Release(name("eth0")).file(),
            "lease-c1%2Feth0"
        );
        assert_eq!(
            PendingOperation::Del(name("a.é")).file(),
            "link-c1%2Fa%2E%C3%A9"
        );
        let longest = CniName {
            container: "x".repeat(180),
            ifname: "é".repeat(7),
        };
        assert!(PendingOperation::Release(longest).file().len() <= 250);
    }
}
