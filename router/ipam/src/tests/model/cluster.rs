//! The global state of the model, its transitions and its properties.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Mutex;
use std::time::Instant;

use ipnet::Ipv4Net;
use stateright::{Model, Property};

use super::host::{Disk, Entry, Fault, HOSTS, Hashed, Host, Input};
use crate::arbiter::Timestamp;
use crate::tests::world::name;

const RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 32, 0, 0), 28);
const WIDE_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 32, 0, 0), 27);
/// How often the clocks may advance before a healed cluster must have settled.
const SETTLING_WAITS: usize = 4;
/// How often all hosts may exchange their records before the gossip must have ended.
const GOSSIP_ROUNDS: usize = 50;

pub(super) const OWNED: &str =
    "a router allocates only addresses that it owns and that no known record lists";
pub(super) const UNIQUE: &str =
    "a duplicate needs a host that was removed while it ran, or lost state";
pub(super) const SETTLES: &str =
    "in the end the older lease keeps its address, and every address has a living owner";
pub(super) const PROPERTIES: [&str; 3] = [OWNED, UNIQUE, SETTLES];
/// Examples, which show that a test reaches the states that it is about.
pub(super) const INHERITED: &str = "an heir can allocate an address of a departed host";
pub(super) const DUPLICATE: &str = "two containers have the same address";

/// Something that happens at most once, at any time. The numbers are hosts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Event {
    Allocate(usize),
    /// A container asks for the lowest address that was free on the host `from` at the start.
    Claim {
        by: usize,
        from: usize,
    },
    Crash(usize),
    LoseState(usize),
    /// The router restarts with the state that it had at the start.
    RollBack(usize),
    /// The router restarts with a range that contains the old one.
    Widen(usize),
    /// The router's timers expire.
    Wait(usize),
    /// The host and its containers end for good. Its last record may still be in flight.
    Die(usize),
    Reset(usize),
    /// A dead host is removed.
    Remove {
        by: usize,
        peer: usize,
    },
    /// A running host is removed. It rejoins when the cluster heals, at the latest.
    Evict {
        by: usize,
        peer: usize,
    },
    Rejoin(usize),
}

#[derive(Clone, PartialEq, Debug)]
pub(super) enum Action {
    /// The event with this index happens.
    Event(usize, Event),
    /// The first host receives the latest record or a tombstone of the second.
    Hear(usize, usize, Entry),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct State {
    hosts: [Hashed<Host>; HOSTS],
    is_gone: [bool; HOSTS],
    /// The tombstones of each host.
    tombstones: [Vec<Entry>; HOSTS],
    /// One bit for each event that has happened.
    happened: u8,
}

impl State {
    fn living(&self) -> impl Iterator<Item = usize> + Clone + use<> {
        let is_gone = self.is_gone;
        (0..HOSTS).filter(move |at| !is_gone[*at])
    }

    fn has_happened(&self, event: usize) -> bool {
        self.happened & (1 << event) != 0
    }

    /// Whether a host's current incarnation has a tombstone.
    fn is_buried(&self, at: usize) -> bool {
        self.tombstones[at]
            .iter()
            .any(|tombstone| tombstone.supersedes(Some(self.hosts[at].record())))
    }

    /// Each living host with each other host.
    fn pairs(&self) -> impl Iterator<Item = (usize, usize)> + use<> {
        self.living()
            .flat_map(|to| (0..HOSTS).map(move |about| (to, about)))
            .filter(|(to, about)| to != about)
    }

    /// The entries about one host that would be new to another.
    fn news(&self, to: usize, about: usize) -> impl Iterator<Item = &Entry> {
        let known = self.hosts[to].directory.get(&about);
        let entries = self.tombstones[about]
            .iter()
            .chain([self.hosts[about].record()]);
        entries.filter(move |entry| entry.supersedes(known))
    }

    /// The living hosts that have a container with each address, oldest lease first.
    fn users(&self) -> BTreeMap<Ipv4Addr, Vec<usize>> {
        let mut users: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for at in self.living() {
            self.hosts[at]
                .leases
                .keys()
                .for_each(|address| users.entry(*address).or_default().push(at));
        }
        for (address, hosts) in &mut users {
            hosts.sort_by_key(|at| self.hosts[*at].leases[address].since);
        }
        users
    }
}

/// A host, an input and the age that new leases get.
type Step = (Hashed<Host>, Input, u64);

pub(super) struct Cluster {
    events: Vec<Event>,
    start: State,
    /// The result of each step. Few states of one host combine into many global states, so this
    /// saves most of the work.
    #[expect(clippy::disallowed_types, reason = "never iterated")]
    steps: Mutex<std::collections::HashMap<Step, Hashed<Host>>>,
}

impl Cluster {
    /// Creates a settled cluster in which each host has one container.
    pub(super) fn new(events: &[Event], admins: &'static [usize], fault: Option<Fault>) -> Self {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let now = Instant::now();
        let hosts = std::array::from_fn(|at| Hashed::new(Host::new(at, admins, RANGE, fault, now)));
        let mut state = State {
            hosts,
            is_gone: [false; HOSTS],
            tombstones: Default::default(),
            happened: 0,
        };
        let cluster = Self {
            events: events.to_vec(),
            start: state.clone(),
            steps: Mutex::default(),
        };
        cluster.step(&mut state, 0, Input::Found);
        for at in 0..HOSTS {
            cluster.step(&mut state, at, Input::Start(None));
            assert!(cluster.spread(&mut state), "the gossip never ends");
        }
        state.hosts = state.hosts.map(|host| Hashed::new(host.backed_up()));
        Self {
            start: state,
            ..cluster
        }
    }

    fn step(&self, state: &mut State, at: usize, input: Input) {
        let time = state
            .hosts
            .iter()
            .map(|host| host.leases.len() as u64)
            .sum();
        let mut steps = self.steps.lock().unwrap();
        let next = steps.entry((state.hosts[at].clone(), input, time));
        state.hosts[at] = next
            .or_insert_with_key(|(host, input, time)| {
                Hashed::new(host.after(input, Timestamp(*time)))
            })
            .clone();
    }

    fn apply(&self, state: &mut State, action: Action) {
        match action {
            Action::Hear(to, about, entry) => self.step(state, to, Input::Hear(about, entry)),
            Action::Event(index, event) => {
                state.happened |= 1 << index;
                self.happen(state, event);
            }
        }
    }

    fn happen(&self, state: &mut State, event: Event) {
        match event {
            Event::Allocate(at) => self.step(state, at, Input::Start(None)),
            Event::Claim { by, from } => {
                self.step(
                    state,
                    by,
                    Input::Start(self.start.hosts[from].available.first().copied()),
                );
            }
            Event::Crash(at) => self.step(state, at, Input::Restart(RANGE, Disk::Intact)),
            Event::LoseState(at) => self.step(state, at, Input::Restart(RANGE, Disk::Lost)),
            Event::RollBack(at) => self.step(state, at, Input::Restart(RANGE, Disk::Backup)),
            Event::Widen(at) => self.step(state, at, Input::Restart(WIDE_RANGE, Disk::Intact)),
            Event::Rejoin(at) => self.step(state, at, Input::Rejoin),
            Event::Wait(at) => self.step(state, at, Input::Wait),
            Event::Die(at) => state.is_gone[at] = true,
            Event::Reset(at) => {
                let heir = state.hosts[at].allocator.heir().unwrap_or(name(at));
                state.tombstones[at].push(Entry::Tombstone(state.hosts[at].incarnation, heir));
                state.is_gone[at] = true;
            }
            Event::Remove { by, peer } | Event::Evict { by, peer } => {
                let tombstone = Entry::Tombstone(state.hosts[peer].incarnation, name(by));
                state.tombstones[peer].push(tombstone.clone());
                self.step(state, by, Input::Hear(peer, tombstone));
            }
        }
    }

    fn may_happen(state: &State, event: Event) -> bool {
        use Event::{
            Allocate, Claim, Crash, Die, Evict, LoseState, Rejoin, Remove, Reset, RollBack, Wait,
            Widen,
        };
        match event {
            Remove { by, peer } => {
                let is_buried = matches!(
                    state.hosts[by].directory.get(&peer),
                    Some(Entry::Tombstone(..))
                );
                !state.is_gone[by] && state.is_gone[peer] && !is_buried
            }
            Rejoin(at) => !state.is_gone[at] && state.is_buried(at),
            Claim { by: at, .. }
            | Evict { by: at, .. }
            | Allocate(at)
            | Crash(at)
            | LoseState(at)
            | RollBack(at)
            | Widen(at)
            | Wait(at)
            | Die(at)
            | Reset(at) => !state.is_gone[at],
        }
    }

    /// Whether something has happened after which the guarantee allows a duplicate.
    fn is_excused(&self, state: &State) -> bool {
        let mut happened = self
            .events
            .iter()
            .enumerate()
            .filter(|(index, _)| state.has_happened(*index));
        happened.any(|(_, event)| {
            matches!(
                event,
                Event::Evict { .. } | Event::LoseState(_) | Event::RollBack(_)
            )
        })
    }

    /// Delivers gossip between all pairs of hosts in turn. Returns whether it has ended.
    fn spread(&self, state: &mut State) -> bool {
        for _ in 0..GOSSIP_ROUNDS {
            let mut is_quiet = true;
            for (to, about) in state.pairs() {
                let entry = state.news(to, about).next().cloned();
                if let Some(entry) = entry {
                    self.step(state, to, Input::Hear(about, entry));
                    is_quiet = false;
                }
            }
            if is_quiet {
                return true;
            }
        }
        false
    }

    /// Does what an administrator would: removes the dead and finishes a change of the range.
    fn heal(&self, state: &mut State) {
        for at in 0..HOSTS {
            let is_buried = state.is_buried(at);
            if let Some(by) = state
                .living()
                .next()
                .filter(|_| state.is_gone[at] && !is_buried)
            {
                self.happen(state, Event::Remove { by, peer: at });
            } else if is_buried && !state.is_gone[at] {
                self.step(state, at, Input::Rejoin);
            }
            if state.hosts[at].range == RANGE
                && state.hosts.iter().any(|host| host.range == WIDE_RANGE)
            {
                self.happen(state, Event::Widen(at));
            }
        }
    }

    fn settles(&self, state: &State) -> bool {
        let mut state = state.clone();
        self.heal(&mut state);
        for _ in 0..=SETTLING_WAITS {
            if !self.spread(&mut state) {
                return false;
            }
            if is_settled(&state) {
                return true;
            }
            state
                .living()
                .for_each(|at| self.step(&mut state, at, Input::Wait));
        }
        false
    }
}

/// Whether the living hosts agree on a complete ring of living owners, the oldest lease of each
/// address is the only one connected, all its users report a duplicate, and every other address can
/// be allocated on exactly one host.
fn is_settled(state: &State) -> bool {
    let (users, hosts) = (
        state.users(),
        state.living().map(|at| (at, &state.hosts[at])),
    );
    let Some((_, first)) = hosts.clone().next() else {
        return true;
    };
    let is_kept = |(address, users): (&Ipv4Addr, &Vec<usize>)| {
        users.iter().enumerate().all(|(rank, at)| {
            let host = &state.hosts[*at];
            host.leases[address].has_yielded == (rank > 0)
                && host.reported.contains(address) == (users.len() > 1)
                && host.ring.owner_of((*address).into()) == Some(name(users[0]))
        })
    };
    let mut accounted: Vec<_> = hosts
        .clone()
        .flat_map(|(_, host)| &host.available)
        .chain(users.keys())
        .collect();
    accounted.sort_unstable();
    hosts.clone().all(|(_, host)| host.ring == first.ring)
        && users.iter().all(is_kept)
        && accounted.into_iter().copied().eq(first.range.hosts())
}

fn allocates_only_its_own(state: &State) -> bool {
    state.living().all(|at| {
        let host = &state.hosts[at];
        host.available
            .iter()
            .all(|address| host.ring.owner_of((*address).into()) == Some(name(at)))
            && !host
                .listed()
                .any(|address| host.available.contains(address))
    })
}

/// Whether no address is in use or available on two hosts.
fn is_unique(state: &State) -> bool {
    let mut seen = BTreeSet::new();
    let hosts = state.living().map(|at| &state.hosts[at]);
    hosts
        .flat_map(|host| host.leases.keys().chain(&host.available))
        .all(|address| seen.insert(address))
}

impl Model for Cluster {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.start.clone()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (index, event) in self.events.iter().copied().enumerate() {
            if !state.has_happened(index) && Self::may_happen(state, event) {
                actions.push(Action::Event(index, event));
            }
        }
        for (to, about) in state.pairs() {
            actions.extend(
                state
                    .news(to, about)
                    .map(|entry| Action::Hear(to, about, entry.clone())),
            );
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        self.apply(&mut next, action);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(OWNED, |_, state| allocates_only_its_own(state)),
            Property::always(UNIQUE, |cluster: &Self, state| {
                cluster.is_excused(state) || is_unique(state)
            }),
            Property::always(SETTLES, Self::settles),
            Property::sometimes(INHERITED, |cluster: &Self, state: &State| {
                let departed = &cluster.start.hosts[0].available;
                state.is_gone[0]
                    && state
                        .living()
                        .any(|at| state.hosts[at].available.is_superset(departed))
            }),
            Property::sometimes(DUPLICATE, |_, state: &State| {
                state.users().values().any(|users| users.len() > 1)
            }),
        ]
    }
}
