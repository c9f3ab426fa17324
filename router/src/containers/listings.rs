//! The listings of the local containers that opt in to the discovery socket, and their room in
//! this router's record.
//!
//! Listings have a budget of their own, so that none displaces a container's names. A listing is
//! published completely or not at all: without one of its labels, a proxy might skip a password.

use std::collections::BTreeSet;
use std::sync::Arc;

use weft_api::{ApiError, Code, DISCOVER_LABEL, Listing, Problem};
use weft_fastpath::MacAddr;
use weft_gossip::RecordEntry;
use weft_gossip::schema::{Schema, Unreadable};
use weft_schema::{Kind, discovery as wire};

use super::Containers;
use super::attachments::Attachment;

/// The maximum size, in bytes, of the listings that a host gossips. A Compose service with a few
/// labels for Traefik has about 500 bytes on each of its networks.
const HOST_LIMIT: usize = 320 << 10;
/// The same for one listing. A record entry holds at most 64 KiB.
const LISTING_LIMIT: usize = 48 << 10;
/// An upper bound on the bytes that frame a string, and on those of an entry's key and numbers.
const TEXT_OVERHEAD: usize = 6;
const ENTRY_OVERHEAD: usize = 32;

/// A record entry: the discovery socket lists the container with this MAC address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Discoverable(pub Listing);

impl RecordEntry for Discoverable {
    const KIND: u16 = Kind::Listing as u16;
    type Id = MacAddr;
}

impl Schema for Discoverable {
    type Wire = wire::Listing;

    fn to_wire(&self) -> Self::Wire {
        let listing = self.0.clone();
        Self::Wire {
            id: listing.id,
            name: listing.name,
            image: listing.image,
            created: listing.created,
            network: listing.network,
            labels: listing.labels,
            ports: listing.ports.into_iter().collect(),
            has_health_check: listing.has_health_check,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self(Listing {
            id: wire.id,
            name: wire.name,
            image: wire.image,
            created: wire.created,
            network: wire.network,
            labels: wire.labels,
            ports: wire.ports.into_iter().collect(),
            has_health_check: wire.has_health_check,
        }))
    }
}

impl Discoverable {
    /// Returns an upper bound on the size of the entry, in bytes.
    fn size(&self) -> usize {
        let listing = &self.0;
        let labels = listing.labels.iter().flat_map(|(key, value)| [key, value]);
        let texts = [&listing.id, &listing.name, &listing.image, &listing.network]
            .into_iter()
            .chain(labels)
            .chain(&listing.ports);
        ENTRY_OVERHEAD + texts.map(|text| TEXT_OVERHEAD + text.len()).sum::<usize>()
    }
}

impl Containers {
    /// Sets the listing of all attachments with this id.
    pub(crate) fn set_listing(&mut self, id: &str, listing: &Listing) -> Result<(), ApiError> {
        self.check_is_attached(id)?;
        let listing = Some(Discoverable(listing.clone()));
        for attachment in self.attachments.values_mut() {
            if attachment.key.id == id && attachment.listing != listing {
                Arc::make_mut(attachment).listing.clone_from(&listing);
                self.changes.any = true;
            }
        }
        Ok(())
    }

    /// Decides which listings the record has from now on. Those that it has keep their place, and
    /// then the older containers come first.
    pub(super) fn allot_listings(&mut self) {
        let named = self.iter().filter(|container| self.budget.has(container));
        let sized = named.filter_map(|container| {
            let size = container.listing.as_ref()?.size();
            let is_new = !self.listed.contains(&container.mac);
            Some((is_new, container.since, container.mac, size))
        });
        let mut claims = Vec::from_iter(sized);
        claims.sort_unstable();

        let mut room = HOST_LIMIT;
        let mut listed = BTreeSet::new();
        for (_, _, mac, size) in claims {
            if size <= LISTING_LIMIT.min(room) {
                room -= size;
                listed.insert(mac);
            }
        }
        self.listed = listed;
    }

    /// Reports the containers whose listings the record lacks, although it has their names.
    pub(super) fn unlisted(&self) -> impl Iterator<Item = Problem> {
        let is_unlisted = |container: &&Attachment| {
            container.listing.is_some()
                && self.budget.has(container)
                && !self.listed.contains(&container.mac)
        };
        let names = BTreeSet::from_iter(self.iter().filter(is_unlisted).map(Attachment::name));
        names.into_iter().map(|name| {
            let message = format!(
                "the labels of {name} are too large to gossip whole, so the discovery socket does \
                 not list it"
            );
            let remedy = format!(
                "recreate it with shorter labels, or without {DISCOVER_LABEL}; the limits are {} \
                 KiB per container and {} KiB per host",
                LISTING_LIMIT >> 10,
                HOST_LIMIT >> 10
            );
            Problem::error(Code::LabelsTooLarge, name, message, remedy)
        })
    }
}
