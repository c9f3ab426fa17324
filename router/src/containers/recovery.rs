//! Gives running containers their identity back after the state was lost, or restored from an older
//! copy.
//!
//! The host veth has a container's id, its first address and the time of its lease. A container
//! that is known only from that is *adopted* (`links.rs`). The peers keep this router's records
//! from earlier runs, and such a *former* record that lists the same lease describes the same
//! container, and has the rest. The later names win, so records may arrive in any order and at any
//! time, and one that is older than the state changes nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use weft_api::{ContainerLabels, selectable_labels};
use weft_fastpath::MacAddr;
use weft_gossip::{Mesh, PeerName, RecordEntries};
use weft_ipam::arbiter::Lease;

use super::Containers;
use super::attachments::{Attachment, LinkKey};
use super::entries::{Container, Naming, Registered};
use super::{names, published};
use crate::peers::addresses::Addresses;

impl Containers {
    /// Whether a running container's names are unknown.
    pub(crate) fn lacks_names(&self) -> bool {
        self.iter().any(Attachment::is_adopted)
    }

    /// Takes the later names from a record of an earlier run of this router.
    pub(crate) fn recover_names(
        &mut self,
        former: &RecordEntries,
        addresses: &mut Addresses,
        now: Instant,
    ) {
        self.budget.inherit(former);
        self.recover(former, |_| true, addresses, now);
    }

    /// Looks for lost names in the record of this host's former identity, if that has `changed`.
    /// Any member could copy our leases into its record to plant names, so only the peer whose name
    /// matches the bridge's former MAC address is believed. It never replaces known names.
    pub(crate) fn recover_names_of_former_peer(
        &mut self,
        changed: &BTreeSet<PeerName>,
        mesh: &Mesh,
        addresses: &mut Addresses,
        now: Instant,
    ) {
        let former = changed
            .iter()
            .filter(|peer| Some(MacAddr::from_peer(peer.as_u64())) == self.host.former_bridge_mac)
            .filter(|peer| !mesh.reaches(**peer))
            .find_map(|peer| mesh.record(*peer));
        if let Some(record) = former {
            self.recover(&record.entries, Attachment::is_adopted, addresses, now);
        }
    }

    fn recover(
        &mut self,
        record: &RecordEntries,
        may_change: impl Fn(&Attachment) -> bool,
        addresses: &mut Addresses,
        now: Instant,
    ) {
        let mut restored = Vec::new();
        for attachment in self.attachments.values_mut().filter(|one| may_change(one)) {
            let found = Former::find(record, attachment);
            let Some(former) = found.filter(|former| Some(former.naming.at) > attachment.named_at)
            else {
                continue;
            };
            let attachment = Arc::make_mut(attachment);
            if attachment.is_adopted() {
                former.restore_link(attachment);
                restored.push(attachment.key.clone());
                let id = attachment.key.allocation_id();
                // The first address was adopted with the link.
                for net in attachment.addresses.iter().skip(1) {
                    addresses.adopt(&id, net.addr(), now);
                }
            }
            former.restore_names(attachment);
            tracing::info!(
                id = attachment.key.id,
                name = attachment.name(),
                "recovered a container's names"
            );
            self.changes.any = true;
        }
        for key in &restored {
            self.claim_ports(key);
        }
    }

    /// Withdraws a recovered pod's host ports if a later pod has published one of them.
    fn claim_ports(&mut self, key: &LinkKey) {
        let Err(error) = published::claim(key, self.attachments[key].ports(), self.iter()) else {
            return;
        };
        tracing::warn!(id = key.id, %error, "cannot publish a recovered pod's host ports");
        if let Some(attachment) = self.attachments.get_mut(key)
            && let Some(pod) = &mut Arc::make_mut(attachment).pod
        {
            pod.ports.clear();
        }
    }
}

/// A container in a former record.
struct Former<'a> {
    record: &'a RecordEntries,
    mac: MacAddr,
    naming: Naming,
    names: names::Names,
    labels: ContainerLabels,
    image_labels: BTreeSet<String>,
}

impl<'a> Former<'a> {
    /// Finds the container that had the same first address, leased at the same time.
    fn find(record: &'a RecordEntries, attachment: &Attachment) -> Option<Self> {
        let address = attachment.addresses.first()?.addr();
        let lease = record.get::<Lease>(&address).readable()?;
        if lease.since != attachment.since {
            return None;
        }

        let is_same = |(_, container): &(MacAddr, Container)| {
            let first = container
                .naming
                .as_ref()
                .and_then(|naming| naming.addresses.first());
            first.is_some_and(|first| first.addr() == address)
        };
        // The MAC address of an adopted container is only derived from its IP address. If it has
        // another, the whole record must be searched.
        let by_mac = record
            .get(&attachment.mac)
            .readable()
            .map(|container| (attachment.mac, container));
        let (mac, container) = by_mac
            .filter(is_same)
            .or_else(|| record.readable().find(is_same))?;
        let names = names::checked(&Vec::from_iter(container.names)).ok()?;
        Some(Self {
            record,
            mac,
            naming: container.naming?,
            names,
            labels: container.labels,
            image_labels: container.image_labels,
        })
    }

    /// Restores what the host veth does not show. A container is adopted with its spoof check only
    /// if it has one address and the MAC derived from it, so these are already right.
    fn restore_link(&self, attachment: &mut Attachment) {
        if !attachment.spoof_check {
            attachment.mac = self.mac;
            attachment.addresses.clone_from(&self.naming.addresses);
            attachment.spoof_check = self.naming.spoof_check;
        }
        attachment.pod.clone_from(&self.naming.pod);
    }

    fn restore_names(self, attachment: &mut Attachment) {
        attachment.labels = selectable_labels(&self.labels);
        if let Some(Registered { registration, .. }) = self.record.get(&self.mac).readable() {
            attachment.registration = names::usable(registration);
        }
        attachment.image_labels = self.image_labels;
        attachment.listing = self.record.get(&self.mac).readable();
        attachment.names = self.names;
        attachment.named_at = Some(self.naming.at);
    }
}
