//! The calls about other routers: where to find them, who may belong to the cluster, and who has left it for good.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::{ApiError, Response};
use weft_gossip::{PeerName, Statement, Target, TransportKind};

use crate::config::Token;
use crate::ipam;
use crate::node::addresses::{Purpose, ReplyKind};
use crate::node::lookup::{CHANNEL, Message};
use crate::node::output::done;
use crate::node::votes::{Decision, lost_among};
use crate::node::{CallId, Node};

/// How long the allocator may take to remove a peer.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

fn targets(peers: &[String]) -> Result<Vec<Target>, ApiError> {
    let target =
        |text: &String| text.parse().map_err(|error| ApiError::usage(format!("peer {text}: {error}")));
    peers.iter().map(target).collect()
}

impl Node {
    pub(super) fn peer_add(
        &mut self,
        peers: &[String],
        replace: bool,
        now: Instant,
    ) -> Result<Response, ApiError> {
        let targets = targets(peers)?;
        let dialled = |target: &&Target| target.transport() == TransportKind::Tcp || self.settings.gateway;
        if let Some(target) = targets.iter().find(|target| !dialled(target)) {
            return Err(ApiError::failed(format!(
                "{target}: this router is no gateway, so it has no links over QUIC: launch it with --gateway"
            )));
        }
        if replace {
            self.network.mesh.replace_targets(targets, now);
        } else {
            self.network.mesh.add_targets(targets, now);
        }
        self.peers_changed(now);
        self.durability.change();
        Ok(done())
    }

    pub(super) fn peer_forget(&mut self, peers: &[String], now: Instant) -> Result<Response, ApiError> {
        let targets = targets(peers)?;
        let known = self.network.mesh.targets();
        if let Some(unknown) = targets.iter().find(|target| !known.contains(target)) {
            return Err(ApiError::failed(format!("{unknown} is not one of the targets")));
        }
        self.network.mesh.forget_targets(targets, now);
        self.peers_changed(now); // The division of the range need not wait for them any more.
        self.durability.change();
        Ok(done())
    }

    /// Finds a peer by name or nickname among the known peers and the owners of addresses.
    pub(super) fn resolve(&self, name: &str) -> Result<PeerName, ApiError> {
        self.network.resolve(name, self.addresses.owners())
    }

    pub(super) fn peer_remove(&mut self, call: CallId, name: &str, force: bool, now: Instant) {
        if self.settings.is_me(name) {
            let text = format!("{name} is this peer: to leave the cluster use `weft reset`");
            return self.reply(call, Err(ApiError::failed(text)), now);
        }
        let peer = match self.resolve(name) {
            Ok(peer) => peer,
            Err(error) => return self.reply(call, Err(error), now),
        };
        let reachable = self.network.mesh.reaches(peer);
        let site = self.network.mesh.record(peer).map(|record| record.site.as_str());
        if let Some(site) = site.filter(|site| !force && self.network.cut_off_sites().contains_key(site)) {
            let text = format!(
                "the whole site {site} is cut off, so {name} may still run, and its addresses would be given out twice: \
                 use --force only if that host is gone for good"
            );
            return self.reply(call, Err(ApiError::failed(text)), now);
        }
        // Where there is an operator, the others have to agree, unless the peer has departed.
        if self.network.mesh.has_operator() && !self.network.mesh.departed().contains(&peer) {
            if !reachable {
                return self.ask_who_is_lost(call, [peer].into(), now);
            }
            let text =
                format!("{name} is reachable, and only the operator can expel it: `weft peer expel {name}`");
            return self.reply(call, Err(ApiError::failed(text)), now);
        }
        if reachable && !force {
            let text = format!("{name} is reachable: stop it first, or use --force");
            return self.reply(call, Err(ApiError::failed(text)), now);
        }
        if self.addresses.allocator.is_none() {
            self.network.mesh.remove(peer, now);
            return self.reply(call, Ok(done()), now);
        }
        let command = ipam::Command::RemovePeer { peer, force };
        let purpose = Purpose::Call(call, ReplyKind::Removal(peer));
        self.addresses.request(purpose, command, now + REMOVAL_TIMEOUT, now);
    }

    /// Removes those of these peers that a majority has lost.
    pub(super) fn peer_remove_lost(&mut self, call: CallId, names: &[String], now: Instant) {
        match names.iter().map(|name| name.parse::<PeerName>()).collect() {
            Ok(gone) => self.ask_who_is_lost(call, gone, now),
            Err(error) => self.reply(call, Err(ApiError::usage(error.to_string())), now),
        }
    }

    /// Asks the other routers which of these peers they have lost. The call is answered when enough of them have.
    fn ask_who_is_lost(&mut self, call: CallId, gone: BTreeSet<PeerName>, now: Instant) {
        let decision = self.votes.begin(call, gone, &mut self.network, now);
        self.remove_lost(decision, now);
    }

    /// Removes the peers that a majority has lost, and answers the call that has asked for it.
    fn remove_lost(&mut self, decision: Option<Decision>, now: Instant) {
        let Some(Decision { call, lost }) = decision else { return };
        let mut lines = Vec::new();
        for peer in lost {
            lines.push(format!("removed {} ({peer})", self.network.nickname(peer)));
            self.network.mesh.remove(peer, now);
            self.follow_operator();
            // Whether it is reachable was decided here, with newer knowledge than the allocator may have.
            self.take_over_addresses(peer, now);
        }
        self.reply(call, Ok(Response::Done(lines)), now);
    }

    fn take_over_addresses(&mut self, peer: PeerName, now: Instant) {
        if self.addresses.allocator.is_some() {
            self.addresses.tell(ipam::Command::RemovePeer { peer, force: true }, now);
            self.durability.change(); // the answer waits until the addresses are ours on disk
        }
    }

    /// Answers another router that asks which of these peers this one has lost.
    pub(super) fn answer_who_is_lost(
        &mut self,
        from: PeerName,
        ticket: u64,
        peers: Vec<PeerName>,
        now: Instant,
    ) {
        let mut peers = lost_among(&peers.into_iter().collect(), &mut self.network, now);
        // A peer without a record may have been removed by another router already.
        peers
            .retain(|peer| self.network.mesh.record(*peer).is_some() && self.votes.support(from, *peer, now));
        self.network.mesh.unicast(CHANNEL, from, Message::Lost { ticket, peers }.encode(), now);
    }

    /// Notes what another router has lost.
    pub(super) fn take_lost(&mut self, from: PeerName, ticket: u64, peers: Vec<PeerName>, now: Instant) {
        let decision = self.votes.answered(from, ticket, peers, &self.network, now);
        self.remove_lost(decision, now);
    }

    /// Refuses the calls for which too few routers have answered.
    pub(in crate::node) fn end_votes(&mut self, now: Instant) {
        for call in self.votes.expired(now) {
            let text = if self.network.mesh.has_operator() {
                "no peer removed: more than half of all routers must have lost it for a minute. The operator need not wait: \
                 `weft peer expel`"
            } else {
                "no peer removed: more than half of the routers that are left must have lost it"
            };
            self.reply(call, Err(ApiError::not_now(text)), now);
        }
    }

    /// Returns the public key of a peer.
    pub(super) fn peer_key(&self, name: Option<&str>) -> Result<Response, ApiError> {
        let key = match name.filter(|name| !self.settings.is_me(name)) {
            None => *self.network.mesh.signing_key(),
            Some(name) => {
                let record = self.network.mesh.record(self.resolve(name)?);
                record.map(|record| record.signing_key).ok_or_else(|| {
                    ApiError::failed(format!("the key of {name} is not known any more: give the key itself"))
                })?
            }
        };
        Ok(Response::Done(vec![key.iter().map(|byte| format!("{byte:02x}")).collect()]))
    }

    /// Obeys a statement of the operator, who decides which routers belong to the cluster. The addresses of one that he expels are
    /// taken over.
    pub(super) fn peer_membership(&mut self, statement: &str, now: Instant) -> Result<Response, ApiError> {
        let bytes = Token::Statement.read(statement).map_err(|error| ApiError::usage(error.to_string()))?;
        let statement = Statement::decode(&bytes)
            .ok_or_else(|| ApiError::usage("another version of Weft has made this statement"))?;
        let (peer, admits) = (statement.router(), statement.admits());
        if !admits && !self.network.mesh.has_operator() {
            let text = "this cluster has no operator (--operator), so nobody can be expelled; `weft peer remove` removes a \
                        peer that will not come back";
            return Err(ApiError::failed(text));
        }
        let who = format!("{} ({peer})", self.network.nickname(peer));
        self.network.mesh.take_statement(statement, now).map_err(ApiError::failed)?;
        tracing::info!(%peer, admits, "the operator has decided about a router");
        self.durability.change(); // The answer waits until the decision is on disk.
        self.follow_operator();
        if !admits && peer != self.settings.me && self.addresses.owners().any(|owner| owner == peer) {
            self.take_over_addresses(peer, now);
        }
        let line = if admits { format!("admitted {who}") } else { format!("expelled {who}") };
        Ok(Response::Done(vec![line]))
    }

    /// Asks a peer, given by name or nickname, on the path that frames take.
    pub(super) fn ping(&mut self, call: CallId, name: &str, timeout: Duration, now: Instant) {
        let question = if self.settings.is_me(name) {
            Err(ApiError::failed(format!("{name} is this host")))
        } else {
            let peer = self.resolve(name);
            peer.and_then(|peer| self.pings.begin(call, peer, &self.network, timeout, now))
        };
        match question {
            Ok(question) => self.outputs.push_back(question),
            Err(error) => self.reply(call, Err(error), now),
        }
    }
}
