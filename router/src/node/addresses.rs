//! Asks the allocator for addresses, remembers what each answer is for, and tells it who else is there to share them.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use weft_gossip::{Cluster, Mesh, PeerName};

use super::CallId;
use super::attachments::LinkKey;
use super::network::Network;
use crate::ipam::{Allocator, Command, Output, PeerKnowledge, RequestId};

/// How long the allocator may take for what it answers at once.
const IMMEDIATE_TIMEOUT: Duration = Duration::from_secs(10);

/// The allocator is told about changes in the mesh after this time for each peer. When a thousand peers start
/// together, it would otherwise process a thousand long lists.
const DELAY_PER_PEER: Duration = Duration::from_micros(100);

/// Why the allocator was asked for something. It decides what happens with the answer.
#[derive(Debug)]
pub(super) enum Purpose {
    /// A call needs the answer itself.
    Call(CallId, ReplyKind),
    /// An attachment needs its next address.
    Attach(CallId),
    /// `weft expose` needs an address for the host; this one, if it was given.
    Expose(CallId, Option<Ipv4Net>),
    /// A pod needs a gateway, so the host needs an address.
    Gateway(CallId),
    /// The CNI plugin needs an address without an interface, under this id.
    Lease(CallId, String),
    /// A running container needs its address again after a restart.
    Reclaim(LinkKey, Ipv4Addr),
    /// Nobody waits for the answer.
    Nothing,
}

/// What kind of reply a call expects from the allocator's answer.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReplyKind {
    /// Addresses with the prefix length of the range.
    Addresses,
    /// Only that it is done.
    Done,
    /// That this peer was removed.
    Removal(PeerName),
    /// None yet: the addresses are handed over, and kernel objects and state are removed next. With `force` also if
    /// no peer has taken the addresses.
    Leaving { force: bool },
}

impl Purpose {
    fn is_for(&self, call: CallId) -> bool {
        match self {
            Self::Call(one, _)
            | Self::Attach(one)
            | Self::Expose(one, _)
            | Self::Gateway(one)
            | Self::Lease(one, _) => *one == call,
            Self::Reclaim(..) | Self::Nothing => false,
        }
    }
}

/// The allocator, and the requests that it has not answered yet.
pub(super) struct Addresses {
    /// `None` with `--range none`. Then requests are not answered.
    pub(super) allocator: Option<Allocator>,
    requests: BTreeMap<RequestId, Purpose>,
    last: u64,
    /// When the allocator is told about changes in the mesh.
    peers_due: Option<Instant>,
}

impl Addresses {
    pub(super) fn new(allocator: Option<Allocator>) -> Self {
        Self { allocator, requests: BTreeMap::new(), last: 0, peers_due: None }
    }

    /// Sends a request.
    pub(super) fn request(&mut self, purpose: Purpose, command: Command, deadline: Instant, now: Instant) {
        let Some(allocator) = &mut self.allocator else { return };
        self.last += 1;
        let request = RequestId(self.last);
        self.requests.insert(request, purpose);
        allocator.handle_command(request, command, deadline, now);
    }

    /// Sends a request whose answer nobody needs.
    pub(super) fn tell(&mut self, command: Command, now: Instant) {
        self.request(Purpose::Nothing, command, now + IMMEDIATE_TIMEOUT, now);
    }

    /// Returns what an answer is for; `None` if the request was cancelled.
    pub(super) fn answered(&mut self, request: RequestId) -> Option<Purpose> {
        self.requests.remove(&request)
    }

    /// Cancels what was requested for a call.
    pub(super) fn cancel(&mut self, call: CallId, now: Instant) {
        let cancelled = self.requests.extract_if(.., |_, purpose| purpose.is_for(call));
        for (request, _) in cancelled.collect::<Vec<_>>() {
            self.tell(Command::Cancel { request }, now);
        }
    }

    /// Whether the host was promised an address for pods.
    pub(super) fn awaits_gateway(&self) -> bool {
        self.requests.values().any(|purpose| matches!(purpose, Purpose::Gateway(_)))
    }

    /// Returns the peers that own addresses.
    pub(super) fn owners(&self) -> impl Iterator<Item = PeerName> + '_ {
        self.allocator.iter().flat_map(|allocator| allocator.status().owners).map(|(peer, _)| peer)
    }

    /// Returns the cluster of this router, if that has given out addresses.
    pub(super) fn cluster_in_use(&self, nickname: &str) -> Option<Cluster> {
        let allocator = self.allocator.as_ref()?;
        let (range, charter) = (allocator.status().range, allocator.cluster_in_use()?);
        let range = u64::from(u32::from(range.network())) << 8 | u64::from(range.prefix_len());
        Some(Cluster { range, id: charter.id, host: nickname.to_owned() })
    }

    /// Where there is an operator, tells the allocator who has left or was expelled.
    pub(super) fn follow_operator(&mut self, mesh: &Mesh) {
        if let Some(allocator) = self.allocator.as_mut().filter(|_| mesh.has_operator()) {
            allocator.set_departed(mesh.departed());
        }
    }

    /// Notes that the peers or their records have changed. The allocator is told about all changes together, after a
    /// delay that grows with the mesh.
    pub(super) fn peers_changed(&mut self, network: &Network, now: Instant) {
        if self.peers_due.is_none() {
            let peers = u32::try_from(network.mesh.peers().count()).unwrap_or(u32::MAX);
            self.peers_due = Some(now + DELAY_PER_PEER.saturating_mul(peers));
        }
    }

    /// Tells the allocator about the peers if they have changed; returns false if there was nothing to do.
    pub(super) fn update_peers(&mut self, network: &mut Network, now: Instant) -> bool {
        if self.peers_due.take_if(|due| *due <= now).is_none() {
            return false;
        }
        self.follow_operator(&network.mesh);
        if let Some(allocator) = &mut self.allocator {
            network.publish_awaited(now);
            allocator.set_expectations(network.not_expected(), network.who_waits());
            allocator.set_incarnation(network.mesh.incarnation().0);
            let knowledge = network.mesh.peers().map(|peer| {
                let knowledge = PeerKnowledge {
                    nickname: peer.record.nickname.clone(),
                    reachable: peer.reachable,
                    incarnation: peer.record.incarnation.0,
                };
                (peer.record.name, knowledge)
            });
            allocator.handle_peers(knowledge.collect(), now);
        }
        true
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if let Some(allocator) = &mut self.allocator
            && allocator.poll_timeout().is_some_and(|due| due <= now)
        {
            allocator.handle_timeout(now);
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.allocator.as_ref().and_then(Allocator::poll_timeout).into_iter().chain(self.peers_due).min()
    }

    pub(super) fn poll_output(&mut self) -> Option<Output> {
        self.allocator.as_mut().and_then(Allocator::poll_output)
    }
}
