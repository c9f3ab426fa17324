//! The persistent record of one container interface.
//!
//! ```text
//!  attach ──► pending ──(link created)──► connected ──(detached, or namespace gone)──┐
//!                │                                                                   ▼
//!                └────(link failed, or found incomplete at startup)──► removed, addresses released
//! ```
//!
//! After a crash, the next start uses these states to complete or roll back every link.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use weft_api::{
    AttachmentState, CniName, Command, ContainerLabels, PodName, Registration, Runtime,
    best_name_first, split_name,
};
use weft_fastpath::nat::PublishedPort;
use weft_fastpath::{AttachedLink, ContainerPort, MacAddr, PortId};
use weft_ipam::arbiter::{Lease, Lessee, Timestamp};

use super::listings::Discoverable;
use super::names::{self, Names};
use crate::config::Settings;

/// Identifies a container link.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkKey {
    /// The id given by the client; by default it is derived from the namespace.
    pub id: String,
    /// The name of the interface inside the container.
    pub ifname: String,
}

impl LinkKey {
    /// Returns the IPAM allocation id. For `eth0` this is just the container id, so that
    /// `ipam allocate --id X` and `attach --id X` refer to the same address.
    #[must_use]
    pub fn allocation_id(&self) -> String {
        if self.ifname == "eth0" {
            self.id.clone()
        } else {
            format!("{}/{}", self.id, self.ifname)
        }
    }

    /// Returns the link's port id, or `None` if the container id or interface name is invalid.
    #[must_use]
    pub fn port(&self) -> Option<PortId> {
        PortId::new(&self.id, &self.ifname).ok()
    }

    /// Returns the name of the host veth.
    pub(crate) fn host_veth(&self, settings: &Settings) -> Option<String> {
        self.port()
            .map(|port| settings.kernel.bridge.host_veth(&port))
    }
}

impl From<&PortId> for LinkKey {
    fn from(port: &PortId) -> Self {
        Self {
            id: port.id.clone(),
            ifname: port.ifname.clone(),
        }
    }
}

impl From<CniName> for LinkKey {
    fn from(name: CniName) -> Self {
        Self {
            id: name.container,
            ifname: name.ifname,
        }
    }
}

/// One interface of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attachment {
    /// The container id and interface name.
    pub key: LinkKey,
    /// The container's network namespace, as the client specified it.
    pub netns: String,
    /// The MAC address of the interface.
    pub mac: MacAddr,
    /// The addresses with their prefix lengths, in the order given.
    pub addresses: Vec<Ipv4Net>,
    /// When the addresses were leased.
    pub since: Timestamp,
    /// The container's DNS names. They include its Weft namespace, such as a Compose project, if it
    /// has one. That is unrelated to `netns`.
    pub names: Names,
    /// The labels that policies select on.
    pub labels: ContainerLabels,
    /// The keys of the labels that come from the container's image.
    pub image_labels: BTreeSet<String>,
    /// What the discovery socket says about the container, if that has opted in.
    pub listing: Option<Discoverable>,
    /// The container's aliases, health and networks.
    pub registration: Registration,
    /// When the names and labels were last set; `None` if they were lost with the state.
    pub named_at: Option<Timestamp>,
    /// Whether the container should get a default route.
    pub default_route: bool,
    /// Whether the container's default route points to this host.
    pub has_gateway: bool,
    /// Whether the container's default route points to a bridge address that this host has given
    /// up.
    pub has_lost_gateway: bool,
    /// Whether anti-spoofing restricts the container to its own source addresses.
    pub spoof_check: bool,
    /// Whether the container's link is known to be fully set up.
    pub is_connected: bool,
    /// The container's addresses that another host has been using for longer. If there are any, the
    /// bridge port is kept down.
    pub conflicts: Vec<Ipv4Addr>,
    /// The runtime's options; `None` if `weft attach` has attached the container.
    pub pod: Option<Pod>,
}

/// The runtime's options for a pod or container that persist across a router restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    /// What has attached it.
    pub runtime: Runtime,
    /// The name of the pod's CNI network.
    pub network: String,
    /// The pod's Kubernetes namespace and name.
    pub name: Option<PodName>,
    /// The pod's MTU, if it differs from the router's.
    pub mtu: Option<u32>,
    /// Whether the bridge may send a frame back to the port that it came from.
    pub hairpin: bool,
    /// The ports that the pod publishes on the host.
    pub ports: Vec<PublishedPort>,
}

impl Attachment {
    /// Returns the API representation.
    pub(crate) fn shown(&self, settings: &Settings) -> weft_api::Attachment {
        let conflict = !self.conflicts.is_empty();
        weft_api::Attachment {
            id: self.key.id.clone(),
            netns: self.netns.clone(),
            interface: self.key.ifname.clone(),
            mac: self.mac.to_string(),
            addresses: settings.with_ipv6(&self.addresses),
            state: if conflict {
                AttachmentState::Conflict
            } else {
                AttachmentState::Ok
            },
            spoof_check: self.spoof_check,
            default_route: self.default_route && self.pod.is_none(),
            pod: self.pod_name().cloned(),
            names: best_name_first(&self.names),
            labels: self.labels.clone(),
            health: self.registration.health,
            network: self.registration.network.clone(),
            is_private: self.registration.is_private,
            networks: self.registration.networks.clone(),
        }
    }

    /// Returns the container's pod name, else the best of its names, else its id.
    pub(crate) fn name(&self) -> String {
        let best = || best_name_first(&self.names).into_iter().next();
        self.pod_name()
            .map(ToString::to_string)
            .or_else(best)
            .unwrap_or_else(|| self.key.id.clone())
    }

    /// Returns the desired state of the container's bridge port, in a cluster with this MTU.
    pub(crate) fn bridge_port(&self, mtu: u32) -> ContainerPort {
        let pod = self.pod.as_ref();
        ContainerPort {
            mtu: pod.and_then(|pod| pod.mtu).unwrap_or(u32::MAX).min(mtu),
            up: self.conflicts.is_empty(),
            // A container without a spoof check may run a bridge of its own. Reflected frames would
            // make that bridge learn its local MAC addresses on the wrong port.
            hairpin: self.spoof_check && pod.is_none_or(|pod| pod.hairpin),
        }
    }

    /// Returns the lease to list for any of the container's addresses. `has_yielded` says that the
    /// container is disconnected in favour of an older lease.
    pub(super) fn lease(&self, has_yielded: bool) -> Lease {
        Lease {
            since: self.since,
            lessee: Lessee::Container,
            has_yielded,
        }
    }

    /// Whether a link with this attachment's id belongs to another container, which has reused the
    /// id: the link has another address or a later lease. A missing value proves nothing.
    pub(super) fn is_replaced_by(&self, link: &AttachedLink) -> bool {
        let first = self.addresses.first().map(Ipv4Net::addr);
        link.address.is_some_and(|address| Some(address) != first)
            || link.leased_at > Some(self.since.0)
    }

    /// Returns the runtime that has attached the container, if one has.
    fn runtime(&self) -> Option<Runtime> {
        self.pod.as_ref().map(|pod| pod.runtime)
    }

    /// Whether a CNI runtime has attached it.
    pub(crate) fn is_of_cni(&self) -> bool {
        self.runtime() == Some(Runtime::Cni)
    }

    /// Whether anti-spoofing is on, and the container has a single IPv4 address and a MAC derived
    /// from that address. Such a check can be rebuilt from the host veth alone after a loss of
    /// state.
    pub(crate) fn has_plain_spoof_check(&self) -> bool {
        self.spoof_check
            && matches!(self.addresses[..], [only] if self.mac == MacAddr::from_ip(only.addr()))
    }

    /// Whether the container should have a default route but has none, because it was attached
    /// before this host was a gateway, or its gateway address was given up as a duplicate.
    pub(crate) fn lacks_default_route(&self) -> bool {
        self.default_route && self.pod.is_none() && !self.has_gateway
    }

    /// Returns the `weft attach` that made this attachment, without its addresses. Returns `None`
    /// if a runtime made it, or if the path of the namespace is unknown.
    pub(crate) fn attach_command(&self, settings: &Settings) -> Option<Command> {
        let Self { key, netns, .. } = self;
        if !netns.starts_with('/') || self.pod.is_some() {
            return None;
        }

        let mut words = vec!["attach".to_owned(), format!("--id={}", key.id)];
        if key.ifname != "eth0" {
            words.push(format!("--ifname={}", key.ifname));
        }
        for name in &self.names {
            words.push(format!("--name={}", split_name(name).0));
        }
        if let Some(namespace) = names::namespace(&self.names) {
            words.push(format!("--namespace={namespace}"));
        }
        for (key, value) in &self.labels {
            words.push(format!("--label={key}={value}"));
        }
        if !self.default_route {
            words.push("--no-default-route".to_owned());
        }
        if !self.spoof_check {
            words.push("--no-spoof-check".to_owned());
        }
        words.push(netns.clone());
        Some(settings.host.weft(words))
    }

    /// Dates the names and labels. The date always increases, even if the clock steps back, because
    /// `recovery.rs` keeps the version with the later date.
    pub(super) fn mark_named(&mut self, now: Timestamp) {
        let next = self
            .named_at
            .map(|before| Timestamp(before.0.saturating_add(1)));
        self.named_at = next.max(Some(now));
    }

    /// Whether Docker has attached the container, and its names have not arrived yet.
    pub(crate) fn awaits_docker(&self) -> bool {
        self.names.is_empty() && self.is_docker()
    }

    /// Whether Docker has attached the container.
    pub(crate) fn is_docker(&self) -> bool {
        self.runtime() == Some(Runtime::Docker)
    }

    /// Whether Podman has attached the container, through netavark.
    pub(crate) fn is_podman(&self) -> bool {
        self.runtime() == Some(Runtime::Podman)
    }

    /// Whether the container was found running after the state was lost, and its names have not
    /// come back since.
    pub(crate) fn is_adopted(&self) -> bool {
        self.named_at.is_none()
    }

    /// The container's Kubernetes pod name; `None` if the name is unknown or the container is not a
    /// pod.
    pub(crate) fn pod_name(&self) -> Option<&PodName> {
        self.pod.as_ref()?.name.as_ref()
    }

    /// The ports that the container publishes on the host.
    pub(crate) fn ports(&self) -> &[PublishedPort] {
        self.pod.as_ref().map_or(&[], |pod| &pod.ports)
    }
}
