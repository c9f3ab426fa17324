//! Publishes the names, ids, labels, registrations and listings of the local containers in our
//! record. Only the entries of a container that has changed are encoded again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use weft_fastpath::MacAddr;
use weft_gossip::{Mesh, RecordEntries};

use super::Containers;
use super::attachments::Attachment;
use super::entries::{Container, Naming, Registered};
use super::listings::Discoverable;
use super::names::size;

/// The most host ports that a record lists, which take up to 100 kB. A host with more lists none.
/// They are listed so that `recovery.rs` can restore them after a loss of state.
const LISTED_PORTS: usize = 4096;

/// The maximum size of one container's entry including its host ports, each of at most `PORT_SIZE`
/// bytes. A record entry holds at most 64 KiB.
const ENTRY_LIMIT: usize = 62 << 10;
const PORT_SIZE: usize = 30;

/// The containers that the record has room for.
pub(super) type Sources = BTreeMap<MacAddr, Source>;

/// The inputs of a container's entries. Comparing an unchanged attachment is a pointer comparison.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Source {
    attachment: Arc<Attachment>,
    lists_ports: bool,
    cannot_serve: bool,
    is_listed: bool,
}

impl Source {
    fn described(&self) -> Container {
        describe(&self.attachment, self.lists_ports)
    }

    fn registered(&self) -> Option<Registered> {
        Registered::of(&self.attachment.registration, self.cannot_serve)
    }

    fn listing(&self) -> Option<Discoverable> {
        self.attachment.listing.clone().filter(|_| self.is_listed)
    }
}

impl Containers {
    /// Brings our record up to date.
    pub(crate) fn publish(&mut self, mesh: &mut Mesh, now: Instant) {
        self.budget
            .allot(self.attachments.values().map(Arc::as_ref));
        self.allot_listings();
        let sources = self.sources();
        let before = std::mem::replace(&mut self.in_record, sources);
        let after = &self.in_record;
        let gone = before.keys().filter(|mac| !after.contains_key(mac));
        let new = after
            .iter()
            .filter(|(mac, one)| before.get(mac) != Some(one));
        let changed = Vec::from_iter(gone.chain(new.map(|(mac, _)| mac)).copied());

        let changed = changed.iter().map(|mac| (*mac, after.get(mac)));
        let described = changed
            .clone()
            .map(|(mac, one)| (mac, one.map(Source::described)));
        mesh.set_each(described, now);
        let listings = changed
            .clone()
            .map(|(mac, source)| (mac, source.and_then(Source::listing)));
        mesh.set_each(listings, now);
        let registered = changed.map(|(mac, one)| (mac, one.and_then(Source::registered)));
        mesh.set_each(registered, now);
        // While names are missing, the peers must keep our earlier records, which may have them.
        mesh.set_recovering(self.lacks_names(), now);
    }

    /// Whether `record` has the entries that a full computation gives.
    pub(crate) fn are_published(&self, record: &RecordEntries) -> bool {
        let sources = self.sources();
        let described = sources.iter().map(|(mac, one)| (*mac, one.described()));
        let registered = sources
            .iter()
            .filter_map(|(mac, one)| Some((*mac, one.registered()?)));
        let listings = sources
            .iter()
            .filter_map(|(mac, source)| Some((*mac, source.listing()?)));
        let mut record = record.clone();
        !record.set_all(described) && !record.set_all(registered) && !record.set_all(listings)
    }

    fn sources(&self) -> Sources {
        let fitting = Vec::from_iter(self.attachments.values().filter(|one| self.budget.has(one)));
        let ports: usize = fitting.iter().map(|one| one.ports().len()).sum();
        let source = |attachment: &Arc<Attachment>| Source {
            attachment: Arc::clone(attachment),
            lists_ports: ports <= LISTED_PORTS,
            cannot_serve: !self.can_serve(attachment),
            is_listed: self.listed.contains(&attachment.mac),
        };
        fitting
            .into_iter()
            .map(|one| (one.mac, source(one)))
            .collect()
    }
}

fn describe(container: &Attachment, lists_ports: bool) -> Container {
    // The labels of a Kubernetes pod reach other hosts through `weft-kube`, not by gossip.
    let is_plain = container.pod_name().is_none();
    let has_room = size(container) + container.ports().len() * PORT_SIZE <= ENTRY_LIMIT;
    Container {
        names: container.names.clone(),
        id: is_plain.then(|| container.key.id.clone()),
        labels: if is_plain {
            container.labels.clone()
        } else {
            weft_api::ContainerLabels::new()
        },
        image_labels: container.image_labels.clone(),
        naming: naming(container, lists_ports && has_room),
    }
}

fn naming(container: &Attachment, lists_ports: bool) -> Option<Naming> {
    if container.awaits_docker() {
        return None;
    }
    let mut pod = container.pod.clone();
    if !lists_ports && let Some(pod) = &mut pod {
        pod.ports.clear();
    }
    Some(Naming {
        at: container.named_at?,
        addresses: container.addresses.clone(),
        spoof_check: container.spoof_check,
        pod,
    })
}
