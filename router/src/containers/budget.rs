//! Shares the room in this router's record among the local containers.
//!
//! A container that the record has keeps its place, and a newcomer that does not fit is refused.
//! Docker sends a container's labels only once it runs. It is then too late to refuse it, so such a
//! container is left out of the record, and reported.
//!
//! A container is published completely or not at all. With only some of its labels, or without its
//! namespace, it could match a selector that is meant to exclude it.

use std::collections::BTreeMap;

use weft_api::{ApiError, Code, Problem, Request};
use weft_fastpath::MacAddr;
use weft_gossip::{Mesh, RecordEntries};

use super::Containers;
use super::attachments::{Attachment, LinkKey};
use super::entries::Container;
use super::names::size;
use crate::peers::addresses::Addresses;

/// The maximum size, in bytes, of the names and labels that a host gossips. A Compose service has
/// about 500 bytes, so some 750 fit, and most of the record (1 MiB) is left for its other entries.
const HOST_LIMIT: usize = 384 << 10;
/// The same for one container.
const CONTAINER_LIMIT: usize = 48 << 10;
/// By how much running containers may exceed [`HOST_LIMIT`] when they get further names.
const GROWTH: usize = 16 << 10;
/// The room in the record that new addresses must leave, in bytes. It is for the entries that no
/// call asks for, such as learned MAC addresses.
const RESERVE: usize = 128 << 10;

/// A container's share of the record.
#[derive(Clone, Copy, Debug)]
struct Share {
    size: usize,
    /// Whether that includes its names and labels, or Docker has yet to send them.
    is_named: bool,
}

/// The order in which containers get room.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    Unchanged,
    Grown,
    New,
}

/// The containers that the record has.
#[derive(Debug, Default)]
pub(super) struct Budget {
    shares: BTreeMap<MacAddr, Share>,
}

impl Budget {
    /// Gives precedence to the containers in a record of an earlier run, unless this run has
    /// published some already.
    pub(super) fn inherit(&mut self, former: &RecordEntries) {
        if self.shares.is_empty() {
            let share = Share {
                size: CONTAINER_LIMIT,
                is_named: true,
            };
            let macs = former.encoded::<Container>().map(|(mac, _)| mac);
            self.shares = macs.map(|mac| (mac, share)).collect();
        }
    }

    /// Decides which of `all` containers the record has from now on.
    pub(super) fn allot<'a>(&mut self, all: impl Iterator<Item = &'a Attachment>) {
        let claim = |container: &'a Attachment| {
            let size = size(container);
            let share = self.shares.get(&container.mac).filter(|one| one.is_named);
            let claim = match share {
                Some(share) if size <= share.size => Claim::Unchanged,
                Some(_) => Claim::Grown,
                None => Claim::New,
            };
            (claim, size, container)
        };
        let mut claims: Vec<_> = all.map(claim).collect();
        if claims.iter().map(|(_, size, _)| size).sum::<usize>() > HOST_LIMIT {
            claims.sort_by_key(|(claim, _, container)| (*claim, container.since));
        }

        let mut total = 0;
        let mut shares = Vec::new();
        for (claim, size, container) in claims {
            let limit = match claim {
                Claim::Unchanged | Claim::Grown => HOST_LIMIT + GROWTH,
                Claim::New => HOST_LIMIT,
            };
            if size <= CONTAINER_LIMIT && total + size <= limit {
                total += size;
                let is_named = !container.awaits_docker();
                shares.push((container.mac, Share { size, is_named }));
            }
        }
        self.shares = shares.into_iter().collect();
    }

    /// Holds a new container's room until the next [`Self::allot`].
    pub(super) fn reserve(&mut self, container: &Attachment) {
        self.shares.entry(container.mac).or_insert(Share {
            size: size(container),
            is_named: false,
        });
    }

    /// Whether the record has this container.
    pub(super) fn has(&self, container: &Attachment) -> bool {
        self.shares.contains_key(&container.mac)
    }

    /// Refuses an attach call whose names and labels do not fit. `known` is what it replaces.
    pub(super) fn check(
        &self,
        wanted: &Attachment,
        known: Option<&Attachment>,
    ) -> Result<(), ApiError> {
        let needed = size(wanted);
        if known.is_some_and(|known| needed <= size(known)) {
            return Ok(());
        }
        let name = wanted.name();
        if needed > CONTAINER_LIMIT {
            return Err(ApiError::usage(format!(
                "the names and labels of {name} have {needed} bytes, and the limit is {} KiB: use \
                 fewer labels",
                CONTAINER_LIMIT >> 10
            )));
        }
        let others = self
            .shares
            .iter()
            .filter(|(mac, _)| known.is_none_or(|known| known.mac != **mac));
        let free = HOST_LIMIT.saturating_sub(others.map(|(_, share)| share.size).sum());
        if needed > free {
            return Err(ApiError::failed(format!(
                "the names and labels of {name} have {needed} bytes, and this host has {free} of \
                 its {} KiB left: use fewer labels, detach a container, or use another host",
                HOST_LIMIT >> 10
            )));
        }
        Ok(())
    }
}

/// Refuses a further address if our record is nearly full, because the peers could not learn it.
pub(crate) fn check_room_for_address(mesh: &Mesh) -> Result<(), ApiError> {
    if mesh.record_room() < Some(RESERVE) {
        return Err(ApiError::failed(
            "this host has as many addresses, names and labels as it can gossip (1 MiB): detach a \
             container, release an address, or use another host",
        ));
    }
    Ok(())
}

impl Containers {
    /// Whether a call asks for an address for an ID that has one, and so needs no further room.
    #[expect(clippy::wildcard_enum_match_arm, reason = "few calls take an address")]
    pub(crate) fn is_repeat(&self, request: &Request, addresses: &Addresses) -> bool {
        let is_leased = |id: &str| addresses.leases().any(|(known, _)| known == id);
        match request {
            Request::Attach(attach) => self.attachments.contains_key(&LinkKey {
                id: attach.id(),
                ifname: attach.ifname.clone(),
            }),
            Request::CniAdd(add) => self.attachments.contains_key(&add.name.clone().into()),
            Request::CniLease(lease) => is_leased(&lease.name.lease_id()),
            Request::IpamAllocate { id, .. } | Request::IpamClaim { id, .. } => is_leased(id),
            _ => false,
        }
    }
}

/// Returns a problem for each container that the record lacks, and one if it lacks other entries.
pub(crate) fn unpublished<'a>(
    containers: &'a Containers,
    mesh: &Mesh,
) -> impl Iterator<Item = Problem> + use<'a> {
    let overfull = mesh.record_room().is_none().then(|| {
        Problem::error(
            Code::LabelsTooLarge,
            &containers.settings.nickname,
            "this host has more addresses, names and labels than it can gossip (1 MiB): other \
             hosts do not know the newest",
            "detach containers, or release addresses",
        )
    });
    let left_out = containers.iter().filter(|one| !containers.budget.has(one));
    let left_out = left_out.map(|one| {
        let name = one.name();
        let message = format!(
            "the names and labels of {name} are too large to gossip: it is not in DNS, and \
             selectors on other hosts do not match it"
        );
        let remedy = format!(
            "recreate it with fewer labels or names; the limits are {} KiB per container and {} \
             KiB per host",
            CONTAINER_LIMIT >> 10,
            HOST_LIMIT >> 10
        );
        Problem::error(Code::LabelsTooLarge, name, message, remedy)
    });
    left_out.chain(containers.unlisted()).chain(overfull)
}
