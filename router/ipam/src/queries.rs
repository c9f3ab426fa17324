//! Requests addresses from other owners, and answers their queries.
//!
//! ```text
//!  requester                      the owner with the most free addresses
//!  publishes a query ───────────► grants a block, saves it and publishes the segment; or publishes a denial
//!  merges the segment ◄─────────┘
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
    number: u64,
    asked: BTreeSet<PeerName>,
    next_owner_at: Instant,
    needed_until: Instant,
    /// Whether every owner that is left to answer is unreachable.
    is_stalled: bool,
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
        me: PeerName,
        goal: Goal,
        (ownership, members): (&Ownership, &Members),
        rng: &mut Xoshiro256PlusPlus,
        now: Instant,
    ) -> Progress {
        if self.0.len() >= QUERY_LIMIT && !self.0.contains_key(&goal) {
            return Progress::Waiting {
                unreachable: Vec::new(),
                asked: Vec::new(),
            };
        }
        let new = || OpenQuery {
            number: rng.random(),
            asked: BTreeSet::new(),
            next_owner_at: now,
            needed_until: now,
            is_stalled: false,
        };
        let query = self.0.entry(goal).or_insert_with(new);
        let owners = ownership.ring().owners_in(goal.span());
        let (mut unreachable, mut willing) = (Vec::new(), Vec::new());
        for owner in owners.keys().copied().filter(|owner| *owner != me) {
            match members
                .get(owner)
                .filter(|member| member.is_reachable() && member.is_of(ownership.cluster))
            {
                Some(member) if member.entries.denials.contains(&(me, query.number)) => {}
                Some(member) => willing.push((Reverse(member.entries.summary.free), owner)),
                None => unreachable.push(owner),
            }
        }
        query.is_stalled = willing.is_empty();
        let is_settled = owners.values().sum::<u64>() == goal.span().size()
            && ownership.ring().pending_in(goal.span()).is_empty();
        // An owner's denial is outdated if another owner has granted it addresses since.
        if unreachable.is_empty()
            && willing.is_empty()
            && is_settled
            && ownership.is_known_to_owners(goal.span(), members)
        {
            // An owner grants only once for each query, so one that still reports free addresses is
            // asked anew.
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
            (query.number, query.asked) =
                (rng.random(), owners.into_keys().filter(has_free).collect());
        }
        query.needed_until = now + DEMAND_TIMEOUT;
        willing.sort_unstable();
        let (awaited, unasked): (Vec<_>, Vec<_>) = willing
            .iter()
            .partition(|(_, owner)| query.asked.contains(owner));
        match unasked.first() {
            Some(_) if !awaited.is_empty() && now < query.next_owner_at => {}
            // None of the owners not yet asked reports free addresses. Ask them all at once to
            // confirm exhaustion.
            Some((Reverse(0), _)) => query.asked.extend(unasked.iter().map(|(_, owner)| owner)),
            Some((_, richest)) => {
                query.asked.insert(*richest);
                query.next_owner_at = now + ANSWER_TIMEOUT;
            }
            None => {}
        }
        let may_have_some = |(Reverse(free), owner): &(Reverse<u64>, PeerName)| {
            (query.asked.contains(owner) && (*free > 0 || unreachable.is_empty())).then_some(*owner)
        };
        Progress::Waiting {
            asked: willing.iter().filter_map(may_have_some).collect(),
            unreachable,
        }
    }

    /// Whether no reachable owner is left to answer the query for `goal`.
    pub(super) fn is_stalled(&self, goal: Goal) -> bool {
        self.0.get(&goal).is_some_and(|query| query.is_stalled)
    }

    /// Keeps a query open although it was denied, so that the owner grants it as soon as it can.
    pub(super) fn keep_open(&mut self, goal: Goal, now: Instant) {
        self.0
            .entry(goal)
            .and_modify(|query| query.needed_until = now + DEMAND_TIMEOUT);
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

    pub(super) fn timers(&self) -> impl Iterator<Item = Option<Instant>> {
        self.0
            .values()
            .flat_map(|query| [Some(query.next_owner_at), Some(query.needed_until)])
    }

    pub(super) fn published(&self) -> BTreeMap<u64, Query> {
        self.0
            .iter()
            .map(|(goal, open)| {
                (
                    open.number,
                    Query {
                        goal: *goal,
                        asked: open.asked.clone(),
                    },
                )
            })
            .collect()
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
        me: PeerName,
        members: &Members,
        (ownership, pool): (&mut Ownership, &mut Pool),
        gives_blocks: bool,
    ) {
        let mut open = BTreeSet::new();
        self.denied.clear();
        for (requester, member) in members.reachable_in(ownership.cluster) {
            for (number, goal) in queries_for(me, member) {
                open.insert((requester, number));
                let (query, is_block) = ((requester, number), matches!(goal, Goal::Within(_)));
                if self.granted.contains(&query) {
                    // The requester may regard the block as abandoned, and then needs an answer to
                    // go on.
                    self.denied.extend(is_block.then_some(query));
                    continue;
                }
                if is_block && !gives_blocks {
                    continue;
                }
                if let Some(span) = choose(goal, requester, ownership, pool) {
                    ownership.grant(span, me, requester);
                    pool.give_away(span);
                    self.granted.insert(query);
                    self.denied.extend(is_block.then_some(query));
                } else if is_final(goal, pool) {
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
