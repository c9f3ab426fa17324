//! Requests addresses from other owners, and answers their queries.
//!
//! ```text
//!  requester                      the owner with the most free addresses
//!  publishes a query ───────────► grants a block, saves it and publishes the segment;
//!  merges the segment ◄─────────┘ or publishes a denial
//! ```
//!
//! If an owner denies the query or does not answer in time, the next owner is asked as well. The
//! caller has to wait for unreachable owners, because the range is exhausted only when every owner
//! has denied the query.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::{RngExt, rngs::Xoshiro256PlusPlus};
use weft_gossip::PeerName;

use super::{
    address::Span,
    members::{Member, Members},
    ownership::Ownership,
    pool::Pool,
    published::{Goal, Query, QueryId},
};

/// The maximum number of addresses in the first grant to a router; enough for most hosts. Each
/// later grant can double what the router owns. Starting small limits the addresses that are
/// stranded if the host fails.
const FIRST_GRANT: u64 = 256;
/// How long to wait for an owner to answer an address query before another owner is also asked.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(600);
/// How long an address query stays open after the last allocation attempt that needed it.
pub(super) const DEMAND_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of open queries per router.
pub(super) const QUERY_LIMIT: usize = 256;

/// An open query of this router.
#[derive(Clone, Debug)]
struct OpenQuery {
    /// The random ID under which the query is published, and to which denials refer.
    number: u64,
    asked: BTreeSet<PeerName>,
    /// When another owner is asked, if those asked so far have not answered.
    next_owner_at: Instant,
    needed_until: Instant,
    /// Whether every owner that is left to answer is unreachable.
    is_stalled: bool,
}

/// A reachable owner that has not denied a query.
struct Donor {
    name: PeerName,
    /// The number of free addresses that it reports.
    free: u64,
}

impl OpenQuery {
    /// Asks the next of the `donors`, unless an earlier one still has time to answer. They are
    /// sorted by their free addresses, the most first.
    fn ask_next(&mut self, donors: &[Donor], now: Instant) {
        let (awaited, unasked): (Vec<&Donor>, Vec<&Donor>) = donors
            .iter()
            .partition(|donor| self.asked.contains(&donor.name));
        if !awaited.is_empty() && now < self.next_owner_at {
            return;
        }
        let Some(next) = unasked.first() else { return };

        if next.free == 0 {
            // None of the rest reports free addresses. Ask them all at once to confirm exhaustion.
            self.asked.extend(unasked.iter().map(|donor| donor.name));
        } else {
            self.asked.insert(next.name);
            self.next_owner_at = now + ANSWER_TIMEOUT;
        }
    }
}

/// The state of a query.
pub(super) enum Progress {
    /// These owners may still grant the query: the unreachable ones, and those that have yet to
    /// answer.
    Waiting {
        unreachable: Vec<PeerName>,
        asked: Vec<PeerName>,
    },
    /// All owners have denied the query.
    Denied,
}

/// This router's open queries for addresses.
#[derive(Clone, Debug, Default)]
pub(super) struct Queries(BTreeMap<Goal, OpenQuery>);

impl Queries {
    /// Starts or renews a request for addresses in `goal`, and chooses the owners to ask.
    pub(super) fn ask(
        &mut self,
        goal: Goal,
        ownership: &Ownership,
        members: &Members,
        rng: &mut Xoshiro256PlusPlus,
        now: Instant,
    ) -> Progress {
        // The caller retries, and gets its query once another has closed.
        if self.0.len() >= QUERY_LIMIT && !self.0.contains_key(&goal) {
            return Progress::Waiting {
                unreachable: Vec::new(),
                asked: Vec::new(),
            };
        }
        let query = self.0.entry(goal).or_insert_with(|| OpenQuery {
            number: rng.random(),
            asked: BTreeSet::new(),
            next_owner_at: now,
            needed_until: now,
            is_stalled: false,
        });

        let me = ownership.me;
        let owners = ownership.ring().owners_in(goal.span());
        let mut unreachable = Vec::new();
        let mut donors = Vec::new();
        for owner in owners.keys().copied().filter(|owner| *owner != me) {
            let reachable = members
                .get(owner)
                .filter(|member| member.is_reachable() && member.is_of(ownership.cluster));
            match reachable {
                Some(member) if member.entries.denials.contains(&(me, query.number)) => {}
                Some(member) => donors.push(Donor {
                    name: owner,
                    free: member.entries.summary.free,
                }),
                None => unreachable.push(owner),
            }
        }
        query.is_stalled = donors.is_empty();

        // Addresses without a known owner, and inherited ones that are not usable yet, may still
        // turn out to be free.
        let is_settled = owners.values().sum::<u64>() == goal.span().size()
            && ownership.ring().pending_in(goal.span()).is_empty();
        // An owner's denial is outdated if another owner has granted it addresses since.
        if unreachable.is_empty()
            && donors.is_empty()
            && is_settled
            && ownership.is_known_to_owners(goal.span(), members)
        {
            // An owner grants only once for each query, so one that still reports free addresses is
            // asked again under a new number. The reported counts cover the whole range, so they
            // say nothing about a smaller subnet.
            let is_whole_range = ownership.ring().owners_in(Span::ALL) == owners;
            let has_free = |owner: &PeerName| {
                members
                    .get(*owner)
                    .is_some_and(|member| member.entries.summary.free > 0)
            };
            if !(is_whole_range && owners.keys().any(has_free)) {
                query.needed_until = now;
                return Progress::Denied;
            }
            query.number = rng.random();
            query.asked = owners.into_keys().filter(has_free).collect();
        }

        query.needed_until = now + DEMAND_TIMEOUT;
        donors.sort_unstable_by_key(|donor| (Reverse(donor.free), donor.name));
        query.ask_next(&donors, now);

        // This list is for the error message. If an owner is unreachable, leave out those that
        // report no free address, because waiting for them will not help.
        let asked = donors
            .iter()
            .filter(|donor| query.asked.contains(&donor.name))
            .filter(|donor| donor.free > 0 || unreachable.is_empty())
            .map(|donor| donor.name)
            .collect();
        Progress::Waiting { unreachable, asked }
    }

    /// Whether no reachable owner is left to answer the query for `goal`.
    pub(super) fn is_stalled(&self, goal: Goal) -> bool {
        self.0.get(&goal).is_some_and(|query| query.is_stalled)
    }

    /// Keeps a query open although it was denied, so that the owner grants it as soon as it can.
    pub(super) fn keep_open(&mut self, goal: Goal, now: Instant) {
        if let Some(query) = self.0.get_mut(&goal) {
            query.needed_until = now + DEMAND_TIMEOUT;
        }
    }

    /// Closes the queries that have expired or are satisfied.
    pub(super) fn close(&mut self, pool: &Pool, now: Instant) {
        self.0.retain(|goal, query| {
            let is_met = match *goal {
                Goal::Within(subnet) => pool.next_free(subnet.into()).is_some(),
                Goal::Exactly(address) => pool.owns(address),
            };
            now < query.needed_until && !is_met
        });
    }

    pub(super) fn timers(&self) -> impl Iterator<Item = Instant> {
        self.0
            .values()
            .flat_map(|query| [query.next_owner_at, query.needed_until])
    }

    pub(super) fn published(&self) -> BTreeMap<u64, Query> {
        let mut published = BTreeMap::new();
        for (&goal, open) in &self.0 {
            let asked = open.asked.clone();
            published.insert(open.number, Query { goal, asked });
        }
        published
    }
}

/// This router's answers to the open queries of other routers.
#[derive(Clone, Debug, Default)]
pub(super) struct Answers {
    /// The open queries that this router has already granted, tracked so that none is granted
    /// twice.
    granted: BTreeSet<QueryId>,
    pub(super) denied: BTreeSet<QueryId>,
}

impl Answers {
    /// Grants or denies the address queries directed at this router. If `gives_blocks` is false,
    /// only queries for one specific address are answered.
    pub(super) fn update(
        &mut self,
        members: &Members,
        ownership: &mut Ownership,
        pool: &mut Pool,
        gives_blocks: bool,
    ) {
        let me = ownership.me;
        let mut open = BTreeSet::new();
        self.denied.clear();
        for (requester, member) in members.reachable_in(ownership.cluster) {
            for (number, goal) in queries_for(me, member) {
                let query = (requester, number);
                open.insert(query);
                let is_block = matches!(goal, Goal::Within(_));

                if !self.granted.contains(&query) {
                    if is_block && !gives_blocks {
                        continue;
                    }
                    let Some(span) = choose(goal, requester, ownership, pool) else {
                        if is_final(goal, pool) {
                            self.denied.insert(query);
                        }
                        continue;
                    };
                    ownership.grant(span, me, requester);
                    pool.give_away(span);
                    self.granted.insert(query);
                }

                // After a grant, a denial says that no more will come. If a removed host has used
                // the granted addresses, the requester takes them only after all reachable owners
                // have denied its query (`Allocator::choose`).
                if is_block {
                    self.denied.insert(query);
                }
            }
        }
        self.granted.retain(|query| open.contains(query));
    }
}

fn queries_for(me: PeerName, requester: &Member) -> impl Iterator<Item = (u64, Goal)> {
    let ours = requester
        .entries
        .queries
        .iter()
        .filter(move |(_, query)| query.asked.contains(&me));
    ours.take(QUERY_LIMIT)
        .map(|(number, query)| (*number, query.goal))
}

/// Chooses the addresses to grant to a router for a goal.
fn choose(goal: Goal, requester: PeerName, ownership: &Ownership, pool: &Pool) -> Option<Span> {
    match goal {
        Goal::Exactly(address) => pool
            .can_give(address, requester)
            .then_some(Span::single(address)),
        Goal::Within(subnet) => {
            let owned: u64 = ownership
                .ring()
                .owned(requester)
                .into_iter()
                .map(Span::size)
                .sum();
            // Addresses that another host may still use (see `Pool::preferred`) are granted only if
            // no others are left.
            [&pool.preferred, &pool.free].iter().find_map(|space| {
                pool.dynamic(space, subnet.into())
                    .donation(subnet.into(), owned.max(FIRST_GRANT))
            })
        }
    }
}

/// Whether to deny a query that cannot be granted now, rather than leave it unanswered. A query for
/// a specific address is denied only if this router owns that address and it is in use.
fn is_final(goal: Goal, pool: &Pool) -> bool {
    match goal {
        Goal::Exactly(address) => {
            pool.owns(address)
                && (pool.leases.lessee(address.into()).is_some() || pool.keeper(address).is_some())
        }
        Goal::Within(_) => true,
    }
}
