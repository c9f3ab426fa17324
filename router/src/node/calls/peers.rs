//! The calls about other routers: where to find them, and who has left for good.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::{ApiError, Response};
use weft_gossip::{PeerName, Target, TransportKind};

use super::Answer;
use crate::node::Node;
use crate::node::network::naming;
use crate::node::output::done;
use crate::node::removals::Gone;
use crate::node::waiting::{Call, Failure};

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
    ) -> Result<Answer, ApiError> {
        let targets = targets(peers)?;
        let dialled = |target: &&Target| target.transport() == TransportKind::Tcp || self.settings.gateway;
        if let Some(target) = targets.iter().find(|target| !dialled(target)) {
            return Err(ApiError::failed(format!(
                "{target}: this router is no gateway, so it has no links over QUIC: launch it with --gateway"
            )));
        }
        let mut replaced = self.targets();
        replaced.retain(|target| replace && !targets.contains(target));
        self.network.mesh.forget_targets(&replaced, now);
        self.network.mesh.add_targets(targets, now);
        Ok(self.targets_changed(now))
    }

    pub(super) fn peer_forget(&mut self, peers: &[String], now: Instant) -> Result<Answer, ApiError> {
        let (targets, known) = (targets(peers)?, self.targets());
        if let Some(unknown) = targets.iter().find(|target| !known.contains(target)) {
            return Err(ApiError::failed(format!("{unknown} is not one of the targets")));
        }
        self.network.mesh.forget_targets(&targets, now);
        Ok(self.targets_changed(now))
    }

    fn targets_changed(&mut self, now: Instant) -> Answer {
        self.addresses.peers_changed(&BTreeSet::new(), false, &self.network.mesh, now);
        self.durability.change();
        Answer::Saved(done())
    }

    /// Finds a peer by name or nickname among the known peers and the owners of addresses.
    fn resolve(&self, name: &str) -> Result<PeerName, ApiError> {
        naming::resolve(&self.network.mesh, name, self.addresses.owners())
    }

    pub(super) fn peer_remove(&mut self, name: &str, force: bool, now: Instant) -> Result<Answer, Failure> {
        let refuse = |text: String| Err(ApiError::failed(text).into());
        if self.settings.is_me(name) {
            return refuse(format!("{name} is this peer: to leave the cluster use `weft reset`"));
        }
        let (peer, mesh) = (self.resolve(name)?, &self.network.mesh);
        let site = mesh.record(peer).map(|record| record.site.as_str());
        if let Some(site) = site.filter(|site| !force && self.network.cut_off_sites().contains_key(site)) {
            return refuse(format!(
                "the whole site {site} is cut off, so {name} may still run, and its addresses would be given out twice: \
                 use --force only if that host is gone for good"
            ));
        }
        // Where there is an operator, the others have to agree to the removal of a member.
        let needs_vote = mesh.statements().has_operator() && site.is_some();
        match (mesh.reaches(peer), needs_vote) {
            (true, true) => refuse(format!(
                "{name} is reachable, and only the operator can expel it: `weft peer expel {name}`"
            )),
            (true, false) if !force => refuse(format!("{name} is reachable: stop it first, or use --force")),
            (false, true) => self.peer_remove_lost(&[peer.to_string()], false, now),
            (_, false) => {
                self.remove(peer, now);
                Ok(Answer::Saved(done()))
            }
        }
    }

    /// Removes those of these peers that a majority has lost. At the first attempt the others are checked, because one may have died a
    /// moment ago.
    pub(super) fn peer_remove_lost(
        &mut self,
        names: &[String],
        is_first: bool,
        now: Instant,
    ) -> Result<Answer, Failure> {
        let gone = names.iter().map(|name| name.parse::<PeerName>().map(|peer| (peer, Duration::ZERO)));
        let gone: Gone =
            gone.collect::<Result<_, _>>().map_err(|error| ApiError::usage(error.to_string()))?;
        if is_first {
            gone.keys().for_each(|peer| self.network.mesh.verify(*peer, now));
        }
        let lines = self.remove_lost(&gone, now);
        if !lines.is_empty() {
            return Ok(Answer::Saved(Response::Done(lines)));
        }
        Err(Failure::NotYet(if self.network.mesh.statements().has_operator() {
            "no peer removed: more than half of all routers must have lost it for a minute. The operator need not wait: \
             `weft peer expel`"
                .to_owned()
        } else {
            "no peer removed: more than half of the routers that are left must have lost it".to_owned()
        }))
    }

    /// Removes those of these peers that a majority has lost, and returns a line for each.
    pub(in crate::node) fn remove_lost(&mut self, gone: &Gone, now: Instant) -> Vec<String> {
        let mut lines = Vec::new();
        for peer in self.removals.vote(gone, &mut self.network.mesh, now) {
            lines.push(format!("removed {} ({peer})", self.network.nickname(peer)));
            self.remove(peer, now);
        }
        lines
    }

    /// Removes a peer from the mesh and takes over its addresses.
    fn remove(&mut self, peer: PeerName, now: Instant) {
        self.network.mesh.remove(peer, now);
        if self.network.mesh.record(peer).is_none() {
            self.addresses.take_over(peer, now);
        }
    }

    /// Returns the public key of a peer.
    pub(super) fn peer_key(&self, name: Option<&str>) -> Result<Answer, ApiError> {
        let record = match name.filter(|name| !self.settings.is_me(name)) {
            None => self.network.mesh.own_record(),
            Some(name) => self.network.mesh.record(self.resolve(name)?).ok_or_else(|| {
                ApiError::failed(format!("the key of {name} is not known any more: give the key itself"))
            })?,
        };
        Ok(Answer::Now(Response::Done(vec![hex::encode(record.signing_key)])))
    }

    /// Asks a peer, given by name or nickname, on the path that frames take.
    pub(super) fn ping(&mut self, call: &Call, name: &str, now: Instant) -> Result<Answer, ApiError> {
        if self.settings.is_me(name) {
            return Err(ApiError::failed(format!("{name} is this host")));
        }
        let question =
            self.pings.begin(call.id, self.resolve(name)?, &self.network, call.request.timeout(), now)?;
        Ok(self.pass_on(question))
    }
}
