//! The requests of the CNI plugin and their responses. Each is about one interface or one address of a pod.
//!
//! Addresses, routes and MAC addresses are text, as everywhere in this API; the router parses them.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::Request;

/// The name of a pod's interface. The two parts together are unique on a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CniName {
    /// `CNI_CONTAINERID`.
    pub container: String,
    /// `CNI_IFNAME`: the name of the interface inside the pod.
    pub ifname: String,
}

/// How to connect a pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CniAdd {
    /// Which interface of which pod.
    pub name: CniName,
    /// The name of the network; a garbage collection covers one network.
    pub network: String,
    /// The path of the namespace, only for logs and status; the router uses the descriptor.
    pub netns: String,
    /// The bridge in the configuration; the router refuses the request if its own has another name.
    pub bridge: Option<String>,
    /// The MTU in bytes; the MTU of the router is both the default and the maximum.
    pub mtu: Option<u32>,
    /// The MAC address; by default it is derived from the first IP address.
    pub mac: Option<String>,
    /// Whether the bridge may send a frame back to the port from which it came.
    pub hairpin: bool,
    /// The addresses of the pod, each with or without a prefix length; if empty, the router allocates one.
    pub addresses: Vec<String>,
    /// The subnet from which the router allocates an address; by default the whole range.
    pub subnet: Option<String>,
    /// The gateway of routes that name none; by default the host's address on the bridge, allocated if needed.
    pub gateway: Option<String>,
    /// The routes in the pod; by default one default route.
    pub routes: Option<Vec<CniRoute>>,
    /// Whether the pod's traffic to other networks gets the source address of the host (masquerading).
    pub outward: bool,
    /// The ports that the pod publishes on its host, each as `[ADDRESS:]HOST_PORT:CONTAINER_PORT/PROTOCOL`.
    #[serde(default)]
    pub ports: Vec<String>,
    /// How long to wait for an address.
    pub timeout_ms: u64,
    /// What Kubernetes calls the pod, for the status. Older plugins do not say it.
    #[serde(default)]
    pub pod: Option<PodName>,
    /// The UID that the API server has given to the pod. A static pod has none, and some runtimes do not say it.
    #[serde(default)]
    pub pod_uid: Option<String>,
    /// The names under which other containers find it, as in [`Attach::names`](crate::Attach::names).
    #[serde(default)]
    pub names: Vec<String>,
}

/// The name of a pod in Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodName {
    /// Its namespace.
    pub namespace: String,
    /// Its name in the namespace.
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
pub struct CniRoute {
    /// The destination with its prefix length.
    pub dst: String,
    /// The gateway. A request without one means the default gateway; a response without one means no gateway.
    pub gw: Option<String>,
}

/// A pod that is connected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CniAttached {
    /// The bridge.
    pub bridge: String,
    /// Its MAC address.
    pub bridge_mac: String,
    /// The host's end of the veth pair.
    pub host_interface: String,
    /// Its MAC address.
    pub host_mac: String,
    /// The MAC address of the interface in the pod.
    pub mac: String,
    /// The MTU of the interface in the pod, in bytes.
    pub mtu: u32,
    /// The addresses with their prefix lengths.
    pub addresses: Vec<String>,
    /// The gateway, if there is one in the container network.
    pub gateway: Option<String>,
    /// The gateway for IPv6.
    #[serde(default)]
    pub gateway6: Option<String>,
    /// The requested routes with their gateways.
    pub routes: Vec<CniRoute>,
}

/// Allocates an address for a pod without connecting it (the IPAM-only plugin). Idempotent for each name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CniLease {
    /// The interface for which the address is; its id is `container/ifname`.
    pub name: CniName,
    /// The name of the network; a garbage collection covers one network.
    pub network: String,
    /// One particular address; by default any free one.
    pub address: Option<String>,
    /// The subnet from which to allocate; by default the whole range.
    pub subnet: Option<String>,
    /// How long to wait for the address.
    pub timeout_ms: u64,
}

impl CniName {
    /// The id under which the IPAM-only plugin holds an address.
    pub fn lease_id(&self) -> String {
        format!("{}/{}", self.container, self.ifname)
    }
}

/// Something that the router has to do when it runs again. It is stored in a file for the router.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case")]
pub enum CniNote {
    /// Remove the interface of a pod.
    Del(CniName),
    /// Release an address of the IPAM-only plugin.
    Release(CniName),
    /// Prepare this host for pods, because the plugin was installed.
    Installed,
}

impl CniNote {
    /// The request that the note stands for.
    pub fn request(&self) -> Request {
        match self {
            Self::Del(name) => Request::CniDel(name.clone()),
            Self::Release(name) => Request::CniRelease(name.clone()),
            Self::Installed => Request::CniInstalled,
        }
    }

    /// The name of the note's file; equal notes have the same file.
    pub fn file(&self) -> String {
        let (prefix, name) = match self {
            Self::Del(name) => ("link", name),
            Self::Release(name) => ("lease", name),
            Self::Installed => return "installed".to_owned(),
        };
        format!("{prefix}-{}%2F{}", name.container, escaped(&name.ifname))
    }
}

/// Escapes an interface name for use in a file name. A container id has only allowed characters.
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

/// The directory with the notes for a router, next to its API socket.
///
/// Whoever carries out a note holds an exclusive lock (flock) on the directory. Otherwise an old note could remove a
/// pod that was created again in the meantime.
pub fn notes_directory(socket: &Path) -> PathBuf {
    socket.with_file_name("pending-del")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_name_of_a_note_cannot_leave_its_directory() {
        let name = |ifname: &str| CniName { container: "c1".into(), ifname: ifname.into() };
        assert_eq!(CniNote::Del(name("eth0")).file(), "link-c1%2Feth0");
        assert_eq!(CniNote::Release(name("eth0")).file(), "lease-c1%2Feth0");
        assert_eq!(CniNote::Del(name("a.é")).file(), "link-c1%2Fa%2E%C3%A9");
        let longest = CniName { container: "x".repeat(180), ifname: "é".repeat(7) };
        assert!(CniNote::Release(longest).file().len() <= 250);
    }
}
