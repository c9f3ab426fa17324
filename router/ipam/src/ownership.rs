//! The owner of every address, computed from the segments that the routers of a cluster publish.
//!
//! Each router publishes a *declaration*: the segments that it owns, and the new owners of those
//! that it has granted. The ring is the merge of all declarations. It is saved to disk, so it also
//! covers routers whose records are lost. A segment that is in the ring but in no router's record
//! is published as a *reminder*, from which a router that has lost its state recovers its
//! addresses.
//!
//! A router that has departed may have granted addresses that its heir has not heard of, and two
//! routers may both believe that they are the heir. An inherited segment is therefore *pending* at
//! first. Every router *acknowledges* the pending segments of its ring by saving and publishing
//! them. A router that knows of a later grant or of a stronger heir does not acknowledge, and the
//! heir learns that assignment instead. The heir uses a segment only when all routers that have not
//! departed, reachable or not, have acknowledged it.
//!
//! One member must not be able to steal addresses, so an address changes owner only if its owner or
//! a majority of the cluster declares the change. The record of an *admin* (a router with the
//! cluster secret) is enough too, if the new owner is an admin or this router. Any other new owner
//! may have misled the admin.

use std::collections::BTreeSet;

use weft_gossip::{ClusterId, PeerName, is_majority};

use super::{
    address::Span,
    heirs::Heirs,
    members::Members,
    ring::{Assignment, Epoch, Ring, Segment},
};

/// When this router owns more ring segments than this, it merges adjacent ones. Each segment is an
/// entry in its record, but a merge must be gossiped too.
const SEGMENT_LIMIT: usize = 64;

/// The ring of one cluster, and the segments of it that this router publishes.
#[derive(Clone, Debug)]
pub(super) struct Ownership {
    pub(super) me: PeerName,
    pub(super) cluster: ClusterId,
    ring: Ring,
    declaration: Ring,
    reminders: Vec<Segment>,
    /// Segments that this router publishes to correct other routers' outdated ownership claims.
    corrections: Vec<Segment>,
}

impl Ownership {
    pub(super) fn new(
        me: PeerName,
        cluster: ClusterId,
        ring: &[Segment],
        declaration: &[Segment],
    ) -> Self {
        Self {
            me,
            cluster,
            ring: Ring::from(ring),
            declaration: Ring::from(declaration),
            reminders: Vec::new(),
            corrections: Vec::new(),
        }
    }

    pub(super) fn ring(&self) -> &Ring {
        &self.ring
    }

    pub(super) fn declaration(&self) -> Vec<Segment> {
        self.declaration.segments()
    }

    /// The segments to publish in this router's record: its declaration, acknowledgements,
    /// reminders and corrections.
    pub(super) fn published(&self) -> Vec<Segment> {
        let mut all = self.declaration.clone();
        all.merge(&self.ring.pending_in(Span::ALL));
        all.merge(&self.reminders);
        all.merge(&self.corrections);
        all.segments()
    }

    /// Merges the segments that the members of our cluster publish, and the `recalled` ones: those
    /// of other owners in the records of this router's earlier runs. Returns whether the ring
    /// changed.
    pub(super) fn follow(&mut self, members: &Members, recalled: &[Segment]) -> bool {
        let mut updates: Vec<_> = recalled.iter().map(|segment| (self.me, segment)).collect();
        for (author, member) in members.all_in(self.cluster) {
            let newer = member
                .segments()
                .filter(|segment| !self.ring.newer_in(segment).is_empty());
            updates.extend(newer.map(|segment| (author, segment)));
        }

        // Apply grants in epoch order, so that each grantor is already known as the owner when its
        // grant is checked.
        updates.sort_by_key(|(_, segment)| segment.assignment.epoch);
        let mut changed = false;
        for (author, segment) in updates {
            for part in self.ring.newer_in(segment) {
                // `newer_in` splits at the ring's boundaries, so there is at most one.
                let current = self.ring.segments_in(part.span).pop();
                if self.is_credible(author, &part, current, members) {
                    self.accept(part, current);
                    changed = true;
                }
            }
        }

        if changed && self.ring.segments_of(self.me).len() > SEGMENT_LIMIT {
            self.ring.compact(self.me);
            self.declaration.merge(&self.ring.segments_of(self.me));
        }
        self.declare_again(recalled, members);
        self.update_corrections(members);
        changed
    }

    /// Whether to believe `author` that `part` replaces the `current` assignment of its addresses.
    fn is_credible(
        &self,
        author: PeerName,
        part: &Segment,
        current: Option<Segment>,
        members: &Members,
    ) -> bool {
        // Addresses need protection only if a known router owns them and may use them.
        let Some(current) = current.filter(|current| !current.is_pending()) else {
            return true;
        };
        let owner = current.assignment.owner;
        if owner != self.me && members.get(owner).is_none() {
            return true;
        }

        let is_admin = |router| members.get(router).is_some_and(|member| member.is_admin);
        let next = part.assignment.owner;
        let is_vouched = is_admin(author) && (next == self.me || is_admin(next));
        author == owner || is_vouched || self.majority_declares(part, members)
    }

    /// Declares the recalled grants again, because a router that has missed one may believe only
    /// the grantor.
    fn declare_again(&mut self, recalled: &[Segment], members: &Members) {
        for grant in recalled.iter().filter(|segment| !segment.is_pending()) {
            let Some(owner) = members.get(grant.assignment.owner) else {
                continue;
            };
            // An admin that publishes the segment as its own is believed without the grantor.
            let is_vouched = owner.is_admin && self.is_confirmed(grant, members);
            if !is_vouched && self.ring.newer_in(grant).is_empty() {
                self.declaration.merge(&[*grant]);
            }
        }
    }

    /// Replaces the `current` assignment of some addresses with a later one.
    fn accept(&mut self, part: Segment, current: Option<Segment>) {
        self.ring.merge(&[part]);
        let is_ours = |segment: &Segment| segment.assignment.owner == self.me;
        if is_ours(&part) || current.as_ref().is_some_and(is_ours) {
            self.declaration.merge(&[part]);
        }

        // A departed router's grant has arrived after we acknowledged its heir, who may already use
        // the addresses. If the grant is to this router, it becomes pending too, and so needs that
        // heir's acknowledgement. An unchanged fence (`ring.rs`) tells such a grant from the heir's
        // confirmation.
        let is_late = current.is_some_and(|acknowledged| {
            acknowledged.is_pending()
                && acknowledged.assignment.epoch.fence == part.assignment.epoch.fence
        });
        if is_late && is_ours(&part) && !part.is_pending() {
            let pending = self.ring.inherit(vec![part], self.me);
            self.declaration.merge(&pending);
        }
    }

    /// Finds outdated ownership claims in the peers' records, and collects the newer segments for
    /// publication. A router that was removed while offline believes that its addresses have gone
    /// to a non-admin only if a majority publishes that (`is_credible`).
    fn update_corrections(&mut self, members: &Members) {
        self.corrections.clear();
        for (name, member) in members.reachable_in(self.cluster) {
            let claims = member
                .segments()
                .filter(|segment| segment.assignment.owner == name);
            for claimed in claims {
                for ours in self.ring.segments_in(claimed.span) {
                    // An admin that owns the addresses now is believed without a majority.
                    let owner = members.get(ours.assignment.owner);
                    let needs_majority = owner.is_none_or(|owner| !owner.is_admin);
                    if needs_majority && ours.assignment.beats(&claimed.assignment) {
                        self.corrections.push(ours);
                    }
                }
            }
        }
    }

    /// Whether more than half of the cluster publishes `part`. This router counts towards the size
    /// of the cluster, but not as agreeing.
    fn majority_declares(&self, part: &Segment, members: &Members) -> bool {
        let all = members.all_in(self.cluster);
        let agreeing = all.clone().filter(|(_, member)| member.publishes(part));
        is_majority(agreeing.count(), 1 + all.count())
    }

    /// Grants the part of `span` that `from` owns to `to`. Returns the changed segments.
    pub(super) fn grant(&mut self, span: Span, from: PeerName, to: PeerName) -> Vec<Segment> {
        let changed = self.ring.grant(span, from, to);
        self.declaration.merge(&changed);
        changed
    }

    /// Claims all addresses of a departed router. They are pending until [`Self::confirm`] finds
    /// them acknowledged.
    pub(super) fn inherit(&mut self, departed: PeerName) {
        let segments = self.ring.segments_of(departed);
        let pending = self.ring.inherit(segments, self.me);
        self.declaration.merge(&pending);
    }

    /// Makes this router's pending segments usable if all routers have acknowledged them.
    pub(super) fn confirm(&mut self, members: &Members, heirs: &Heirs) {
        let mut ready = self.ring.pending_in(Span::ALL);
        ready.retain(|segment| {
            segment.assignment.owner == self.me && self.awaited(segment, members, heirs).is_empty()
        });
        let confirmed = self.ring.confirm(ready, self.me);
        self.declaration.merge(&confirmed);
    }

    /// The other routers that have yet to acknowledge a pending segment. Owners count even if their
    /// records are not known, because a router that has crashed may have the ring but no records.
    pub(super) fn awaited(
        &self,
        pending: &Segment,
        members: &Members,
        heirs: &Heirs,
    ) -> BTreeSet<PeerName> {
        let owners = self.ring.owners_in(Span::ALL).into_keys();
        let routers = members.iter().map(|(name, _)| name).chain(owners);
        let is_awaited = |name: &PeerName| {
            *name != self.me
                && !heirs.has_departed(*name)
                && !members.is_foreign(*name, self.cluster)
                && !members
                    .get(*name)
                    .is_some_and(|member| member.publishes(pending))
        };
        routers.filter(is_awaited).collect()
    }

    /// Makes this router the owner of every address in `range` that has none. Returns the number of
    /// addresses.
    pub(super) fn take_unowned(&mut self, range: Span) -> u64 {
        let assignment = Assignment {
            owner: self.me,
            epoch: Epoch::FIRST,
        };
        let taken: Vec<_> = self
            .ring
            .gaps_in(range)
            .into_iter()
            .map(|span| Segment { span, assignment })
            .collect();
        self.ring.merge(&taken);
        self.declaration.merge(&taken);
        taken.iter().map(|segment| segment.span.size()).sum()
    }

    /// Takes the addresses that a wider range adds, if this router owns the first address of the
    /// old one. At most one router finds that in its saved ring, because a grant is saved before it
    /// is published.
    pub(super) fn widen(&mut self, old: Span, new: Span) {
        if self.ring.owner_of(old.first()) != Some(self.me) {
            return;
        }
        let below = old
            .first()
            .checked_sub(1)
            .and_then(|last| Span::new(new.first(), last));
        let above = old
            .last()
            .checked_add(1)
            .and_then(|first| Span::new(first, new.last()));
        for added in below.into_iter().chain(above) {
            self.take_unowned(added);
        }
    }

    /// Updates the reminders. A segment becomes one as soon as no record lists it, because the
    /// routers that still remember it may lose their state next. It stays one until its owner
    /// publishes it.
    pub(super) fn update_reminders(&mut self, members: &Members) {
        let is_listed = |segment: &Segment| {
            members
                .all_in(self.cluster)
                .any(|(_, member)| member.publishes(segment))
        };
        let mut reminders = self.ring.segments();
        reminders.retain(|segment| {
            segment.assignment.owner != self.me
                && !self.is_confirmed(segment, members)
                && (self.reminders.contains(segment) || !is_listed(segment))
        });
        self.reminders = reminders;
    }

    /// Whether every other router that owns a part of `span` has published that part. If not, a
    /// grant is still in flight.
    pub(super) fn is_known_to_owners(&self, span: Span, members: &Members) -> bool {
        let is_known = |segment: &Segment| {
            segment.assignment.owner == self.me || self.is_confirmed(segment, members)
        };
        self.ring.segments_in(span).iter().all(is_known)
    }

    /// Whether the owner's record shows that the owner has saved this segment. This is unrelated to
    /// `confirm`, which ends the pending state.
    fn is_confirmed(&self, segment: &Segment, members: &Members) -> bool {
        let Some(owner) = members
            .get(segment.assignment.owner)
            .filter(|owner| owner.is_of(self.cluster))
        else {
            return false;
        };
        // The owner may have split the segment, or granted parts of it, so add up the overlaps.
        let known = owner
            .segments()
            .filter(|theirs| !segment.assignment.beats(&theirs.assignment));
        let covered: u64 = known
            .filter_map(|theirs| theirs.span.intersection(segment.span))
            .map(Span::size)
            .sum();
        covered >= segment.span.size()
    }
}
