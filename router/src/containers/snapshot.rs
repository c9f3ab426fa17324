//! The local containers with what is derived from each, and which of them have changed.
//!
//! Attachments are copy-on-write, so an unchanged one costs a pointer comparison. The policies and
//! the desired kernel state then follow only the changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use weft_fastpath::{
    BridgePort, ContainerPort, MacAddr, PortId, SecondaryInterface, SecondaryInterfaces, SpoofCheck,
};

use super::Containers;
use super::attachments::Attachment;
use super::siblings::SiblingNames;
use crate::reconcile::DesiredContainer;

/// One link of a container of this host.
#[derive(Debug, Default)]
pub(crate) struct LocalContainer {
    pub(crate) attachment: Arc<Attachment>,
    /// The names that it has only on its other networks.
    pub(crate) further_names: Box<[String]>,
    /// The name of its host veth.
    pub(crate) host_veth: Option<String>,
    /// Its IPv4 and IPv6 addresses on this link.
    pub(crate) addresses: BTreeSet<IpAddr>,
    /// Its interfaces besides this link.
    pub(crate) interfaces: Vec<SecondaryInterface>,
    port: Option<ContainerPort>,
}

impl LocalContainer {
    /// Whether its bridge port is up. An address conflict takes the port down.
    pub(crate) fn is_connected(&self) -> bool {
        self.attachment.conflicts.is_empty()
    }

    /// Returns its autoconfigured IPv6 link-local address.
    pub(crate) fn link_local(&self) -> IpAddr {
        self.attachment.mac.link_local().into()
    }

    /// Returns its ports on other programs' bridges.
    pub(crate) fn other_ports(&self) -> impl Iterator<Item = &BridgePort> {
        let all = self.interfaces.iter();
        all.filter_map(SecondaryInterface::bridge_port)
    }

    /// Returns its port on Docker's gateway bridge, and its MAC address there.
    pub(crate) fn gateway_port(&self) -> Option<(&BridgePort, MacAddr)> {
        let mut all = self.other_ports();
        all.find_map(|port| Some((port, port.pinned_mac?)))
    }

    /// Returns what the kernel must have for it.
    pub(crate) fn desired(&self) -> Option<(PortId, Arc<DesiredContainer>)> {
        let attachment = &self.attachment;
        // Replies to the clients of a VIP follow the default route, so they leave by the gateway
        // bridge with the container's Weft address.
        let gateway = self.gateway_port().map(|(port, mac)| {
            let addresses = &port.addresses | &self.addresses;
            (port.host_veth.clone(), SpoofCheck { mac, addresses })
        });
        let desired = DesiredContainer {
            name: attachment.name(),
            host_veth: self.host_veth.clone()?,
            port: self.port?,
            mac: attachment.mac,
            addresses: self.addresses.clone(),
            has_spoof_check: attachment.spoof_check,
            is_chained: attachment.is_of_cni(),
            published: attachment.ports().to_vec(),
            gateway,
        };
        Some((attachment.key.port()?, Arc::new(desired)))
    }
}

/// A link that has come, gone or changed.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) before: Option<Arc<LocalContainer>>,
    pub(crate) after: Option<Arc<LocalContainer>>,
}

/// All local containers, sorted by id and interface.
#[derive(Debug, Default)]
pub(crate) struct Snapshot(Vec<Arc<LocalContainer>>);

impl Snapshot {
    pub(crate) fn new(containers: &Containers, others: &SecondaryInterfaces) -> Self {
        let mut snapshot = Self::default();
        snapshot.update(containers, others);
        snapshot
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<LocalContainer>> + Clone {
        self.0.iter()
    }

    /// Brings the snapshot up to date, and returns what has changed.
    pub(crate) fn update(
        &mut self,
        containers: &Containers,
        others: &SecondaryInterfaces,
    ) -> Vec<Change> {
        let siblings = siblings(containers);
        let gone = |old| Change {
            before: Some(old),
            after: None,
        };
        let mut changes = Vec::new();
        let mut old = std::mem::take(&mut self.0).into_iter().peekable();
        for attachment in containers.attachments.values() {
            let precedes = |one: &Arc<LocalContainer>| {
                !Arc::ptr_eq(&one.attachment, attachment) && one.attachment.key < attachment.key
            };
            changes.extend(std::iter::from_fn(|| old.next_if(precedes)).map(gone));
            let before = old.next_if(|one| {
                Arc::ptr_eq(&one.attachment, attachment) || one.attachment.key == attachment.key
            });

            let further_names = further_names(attachment, &siblings);
            let port = Some(containers.port_of(attachment));
            let is_unchanged = before.as_ref().is_some_and(|one| {
                is_alike(&one.attachment, attachment)
                    && one.further_names == further_names
                    && one.port == port
                    && one.interfaces == interfaces(others, one.host_veth.as_deref())
            });
            let is_current = |one: &&Arc<LocalContainer>| Arc::ptr_eq(&one.attachment, attachment);
            if is_unchanged && let Some(current) = before.as_ref().filter(is_current) {
                self.0.push(Arc::clone(current));
                continue;
            }
            let host_veth = attachment.key.host_veth(&containers.settings);
            let after = Arc::new(LocalContainer {
                attachment: Arc::clone(attachment),
                further_names,
                addresses: containers.all_addresses(attachment),
                interfaces: interfaces(others, host_veth.as_deref()).to_vec(),
                host_veth,
                port,
            });
            self.0.push(Arc::clone(&after));
            if !is_unchanged {
                let after = Some(after);
                changes.push(Change { before, after });
            }
        }
        changes.extend(old.map(gone));
        changes
    }
}

/// Whether two attachments differ at most in the progress of their link and its default route, on
/// which no rule depends.
fn is_alike(one: &Arc<Attachment>, other: &Arc<Attachment>) -> bool {
    let settled = |attachment: &Attachment| Attachment {
        is_connected: true,
        has_gateway: true,
        has_lost_gateway: false,
        ..attachment.clone()
    };
    Arc::ptr_eq(one, other) || settled(one) == settled(other)
}

/// The connected attachments of each container that has several networks.
type Siblings<'a> = BTreeMap<&'a str, Vec<&'a Attachment>>;

fn siblings(containers: &Containers) -> Siblings<'_> {
    let mut siblings = Siblings::new();
    for one in containers.connected() {
        if let Some(id) = &one.registration.container {
            siblings.entry(id).or_default().push(one);
        }
    }
    siblings
}

fn further_names(attachment: &Attachment, siblings: &Siblings<'_>) -> Box<[String]> {
    let id = attachment.registration.container.as_deref();
    let Some(all) = id.and_then(|id| siblings.get(id)) else {
        return Box::default();
    };
    let all = all.iter().map(|one| (&one.registration, &one.names));
    SiblingNames::new((&attachment.registration, &attachment.names), all).further
}

fn interfaces<'a>(
    others: &'a SecondaryInterfaces,
    host_veth: Option<&str>,
) -> &'a [SecondaryInterface] {
    let found = host_veth.and_then(|host_veth| others.containers.get(host_veth));
    found.map_or(&[], Vec::as_slice)
}
