//! Commands: some are answered at once, others wait for addresses, for another peer, or for their deadline.

use std::{
    collections::{BTreeSet, VecDeque},
    net::Ipv4Addr,
    time::Instant,
};

use ipnet::Ipv4Net;

use super::{Allocator, membership::Departure, transfer::Progress};
use crate::ipam::{
    address::Span,
    contract::{Command, Holder, IpamError, Output, Reply, RequestId},
    requests::{Action, REQUEST_LIMIT, Request, WaitingFor},
    wire::Goal,
};

/// Longest id in bytes.
const ID_LIMIT: usize = 1024;

/// The result of a command.
type Answer = Result<Reply, IpamError>;

/// The result of an attempt to carry out a waiting command.
pub(super) enum Step {
    Done(Answer),
    /// It needs addresses that another peer owns.
    Query(Goal),
    Wait(WaitingFor),
}

/// What happens to a new command.
enum Admission {
    Answered(Answer),
    Waits(Action),
}

impl Allocator {
    pub(super) fn command(&mut self, id: RequestId, command: Command, deadline: Instant, now: Instant) {
        let admission = match command {
            Command::Allocate { id, within } => self.admit_allocate(id, within),
            Command::Claim { id, address } => self.admit_claim(id, address),
            Command::Prime => Admission::Waits(Action::Prime),
            Command::Leave => Admission::Waits(Action::Leave),
            Command::Release { id, address } => Admission::Answered(Ok(self.release(&id, address))),
            Command::Lookup { id } => Admission::Answered(self.look_up(id)),
            Command::RemovePeer { peer, force } => Admission::Answered(self.remove_peer(peer, force, now)),
            Command::Cancel { request } => {
                self.requests.waiting.retain(|waiting| waiting.id != request);
                Admission::Answered(Ok(Reply::Done))
            }
        };
        match admission {
            Admission::Answered(answer) => self.reply(id, answer),
            Admission::Waits(_) if self.requests.waiting.len() >= REQUEST_LIMIT => {
                let reason = format!("{REQUEST_LIMIT} commands are waiting already");
                self.reply(id, Err(IpamError::Refused(reason)));
            }
            Admission::Waits(action) => {
                let waiting_for = self.waiting_for_division();
                self.requests.waiting.push_back(Request { id, deadline, action, waiting_for });
            }
        }
    }

    fn reply(&mut self, request: RequestId, result: Answer) {
        self.outbox.emit(Output::Reply { request, result });
    }

    fn admit_allocate(&self, id: String, within: Option<Ipv4Net>) -> Admission {
        let refused = |error| Admission::Answered(Err(error));
        if let Err(error) = check_id(&id) {
            return refused(error);
        }
        let range = self.config.range;
        let subnet = within.unwrap_or(range);
        if !range.contains(&subnet) {
            return refused(IpamError::OutOfRange { subnet, range });
        }
        let within = Span::from(subnet);
        if within.interior().is_none() {
            let reason = format!("{subnet} has only a network and a broadcast address");
            return refused(IpamError::Refused(reason));
        }
        Admission::Waits(Action::Allocate { id, within })
    }

    fn admit_claim(&mut self, id: String, address: Ipv4Addr) -> Admission {
        if let Err(error) = check_id(&id) {
            return Admission::Answered(Err(error));
        }
        if let Some(answer) = self.held_here(&id, address) {
            return Admission::Answered(answer);
        }
        let number = u32::from(address);
        if !self.range.contains(number) {
            self.lease(&id, address);
            return Admission::Answered(Ok(Reply::Address(address)));
        }
        if number == self.range.first() || number == self.range.last() {
            let reason = format!("{address} is the network or broadcast address of {}", self.config.range);
            return Admission::Answered(Err(IpamError::Refused(reason)));
        }
        Admission::Waits(Action::Claim { id, address })
    }

    /// The answer to a claim of an address that is in use on this host.
    fn held_here(&self, id: &str, address: Ipv4Addr) -> Option<Answer> {
        let holder = self.pool.leases.holder(address)?;
        if holder == id {
            return Some(Ok(Reply::Address(address)));
        }
        Some(Err(IpamError::Conflict { address, holder: Holder::Id(holder.to_owned()) }))
    }

    fn lease(&mut self, id: &str, address: Ipv4Addr) {
        if self.pool.lease(id, address) {
            self.outbox.announce_header(); // It says that the ring is in use.
        }
        self.outbox.persist();
    }

    fn release(&mut self, id: &str, address: Option<Ipv4Addr>) -> Reply {
        let (addresses, changed) = self.pool.release(id, address);
        if changed {
            self.outbox.persist();
        }
        self.refuse_requests_of(id, address);
        Reply::Addresses(addresses)
    }

    /// Refuses the waiting requests for released addresses. Nobody would release an address that they still got.
    fn refuse_requests_of(&mut self, released: &str, address: Option<Ipv4Addr>) {
        let concerns = |action: &Action| match action {
            Action::Allocate { id, .. } => id == released && address.is_none(),
            Action::Claim { id, address: claimed } => {
                id == released && address.is_none_or(|address| address == *claimed)
            }
            Action::Prime | Action::Leave => false,
        };
        for request in self.take_requests(|request| concerns(&request.action)) {
            let reason = format!("{released:?} was released while this request waited");
            self.reply(request.id, Err(IpamError::Refused(reason)));
        }
    }

    /// Removes the waiting requests for which `which` is true and returns them.
    fn take_requests(&mut self, which: impl Fn(&Request) -> bool) -> VecDeque<Request> {
        let waiting = std::mem::take(&mut self.requests.waiting).into_iter();
        let (taken, kept) = waiting.partition(which);
        self.requests.waiting = kept;
        taken
    }

    fn look_up(&self, id: String) -> Answer {
        let addresses: Vec<Ipv4Addr> = self.pool.leases.of(&id).collect();
        if addresses.is_empty() { Err(IpamError::NotFound { id }) } else { Ok(Reply::Addresses(addresses)) }
    }

    /// Tries to carry out the waiting requests in order, and queries other owners for missing addresses.
    pub(super) fn serve(&mut self, now: Instant) {
        let disputed = self.pool.disputed.iter().map(|address| Goal::Exactly(*address));
        let mut goals: BTreeSet<Goal> = disputed.collect();
        let mut waiting: Vec<(Request, Option<Goal>)> = Vec::new();
        for mut request in std::mem::take(&mut self.requests.waiting) {
            match self.step(&request.action) {
                Step::Done(answer) => self.reply(request.id, answer),
                Step::Query(goal) => {
                    goals.insert(goal);
                    waiting.push((request, Some(goal)));
                }
                Step::Wait(reason) => {
                    request.waiting_for = reason;
                    waiting.push((request, None));
                }
            }
        }
        self.requests.queries.retain(|goal, _| goals.contains(goal));
        for goal in goals {
            match self.query(goal, now) {
                Progress::Waiting(reason) => {
                    for (request, _) in waiting.iter_mut().filter(|(_, wanted)| *wanted == Some(goal)) {
                        request.waiting_for = WaitingFor::Peer(reason.clone());
                    }
                }
                Progress::Failed(error) => {
                    for (request, _) in waiting.extract_if(.., |(_, wanted)| *wanted == Some(goal)) {
                        self.reply(request.id, Err(error.clone()));
                    }
                    self.concede(goal);
                }
            }
        }
        self.requests.waiting = waiting.into_iter().map(|(request, _)| request).collect();
    }

    /// Gives up a disputed address that its owner does not hand over.
    fn concede(&mut self, goal: Goal) {
        if let Goal::Exactly(address) = goal
            && self.pool.disputed.contains(&address)
            && let Some(owner) = self.pool.ring().and_then(|ring| ring.owner_of(address))
            && let Some(id) = self.pool.concede(address, owner)
        {
            self.outbox.persist();
            self.outbox.emit(Output::Conflict { id, address: address.into(), owner });
        }
    }

    fn step(&mut self, action: &Action) -> Step {
        if !matches!((&self.departure, action), (Departure::Staying, _) | (_, Action::Leave)) {
            return Step::Done(Err(IpamError::Refused("this peer has left the cluster".to_owned())));
        }
        match action {
            Action::Allocate { id, within } => self.step_allocate(id, *within),
            Action::Claim { id, address } => self.step_claim(id, *address),
            Action::Prime if self.pool.cluster.is_some() && self.missing_seeds().is_none() => {
                Step::Done(Ok(Reply::Done))
            }
            Action::Prime => Step::Wait(self.waiting_for_division()),
            Action::Leave => self.step_leave(),
        }
    }

    fn step_allocate(&mut self, id: &str, within: Span) -> Step {
        if let Some(address) = self.pool.leases.of_in(id, within) {
            return Step::Done(Ok(Reply::Address(address)));
        }
        if self.pool.cluster.is_none() {
            return Step::Wait(self.waiting_for_division());
        }
        if self.pause.is_some() {
            return Step::Wait(WaitingFor::Peer("the other owners of addresses after a restart".to_owned()));
        }
        match self.pool.next_free(within) {
            Some(number) => {
                let address = Ipv4Addr::from(number);
                self.lease(id, address);
                Step::Done(Ok(Reply::Address(address)))
            }
            None => Step::Query(Goal::Within(within)),
        }
    }

    fn step_claim(&mut self, id: &str, address: Ipv4Addr) -> Step {
        let number = u32::from(address);
        if let Some(answer) = self.held_here(id, address) {
            return Step::Done(answer);
        }
        if self.pool.cluster.is_none() {
            return Step::Wait(self.waiting_for_division());
        }
        if !self.pool.owns(number) {
            return Step::Query(Goal::Exactly(number));
        }
        if self.pool.is_quarantined(Span::single(number)) {
            return Step::Wait(WaitingFor::Peer("addresses that were taken over a moment ago".to_owned()));
        }
        self.lease(id, address);
        Step::Done(Ok(Reply::Address(address)))
    }

    /// Answers the requests whose deadline has passed.
    pub(super) fn expire_requests(&mut self, now: Instant) {
        for request in self.take_requests(|request| request.deadline <= now) {
            self.reply(request.id, Err(request.waiting_for.into_error()));
        }
    }
}

fn check_id(id: &str) -> Result<(), IpamError> {
    match id.len() {
        0 => Err(IpamError::Refused("an id must not be empty".to_owned())),
        1..=ID_LIMIT => Ok(()),
        length => {
            Err(IpamError::Refused(format!("the id has {length} bytes, but at most {ID_LIMIT} are allowed")))
        }
    }
}
