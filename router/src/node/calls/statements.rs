//! The calls that change the whole cluster: who belongs to it, its policies, and its addresses in the LAN.

use std::net::IpAddr;
use std::time::Instant;

use weft_api::{ApiError, Response, parse_full_name};
use weft_gossip::{Membership, PeerName, Statement};

use super::Answer;
use crate::config::Token;
use crate::facts::{Egress, PolicySet, Published};
use crate::node::Node;
use crate::node::output::done;
use crate::node::waiting::{Call, Failure};
use crate::node::wishes::Pending;

impl Node {
    /// Checks a statement, and tells all routers of it.
    pub(super) fn make_statement(
        &mut self,
        call: &Call,
        text: &str,
        now: Instant,
    ) -> Result<Answer, Failure> {
        let bytes = Token::Statement.read(text).map_err(|error| ApiError::usage(error.to_string()))?;
        let unreadable = || ApiError::usage("another version of Weft has made this statement");
        let statement = Statement::decode(&bytes).ok_or_else(unreadable)?;
        if !self.network.mesh.statements().obeys(&statement) {
            let text = "this cluster has an operator, and takes only what he has signed: name his key with --key-file";
            return Err(ApiError::failed(text).into());
        }
        if let Some((key, Some(membership))) = statement.read() {
            return Ok(self.decide_membership(statement, &key, membership, now)?);
        }
        if self.network.may_miss_news() {
            return Err(Failure::NotYet("the router has not heard yet what the cluster has now".to_owned()));
        }
        let answer = if let Some((name, set)) = statement.read::<PolicySet>() {
            let lines = self.policies.sets().check(&name, set.as_ref(), &self.everybody())?;
            self.policies.note_given(false);
            Answer::Applied(Pending::Policies(lines))
        } else if let Some(((address, _), to)) = statement.read::<Published>() {
            self.check_floating(to.map(|to| (address.ip(), to.name)), call, now)?
        } else if let Some(((name, _), egress)) = statement.read::<Egress>() {
            self.check_floating(egress.map(|Egress(address)| (address, name)), call, now)?
        } else {
            return Err(unreadable().into());
        };
        self.network.mesh.state(statement.clone(), now).map_err(ApiError::failed)?;
        if !self.network.mesh.statements().agree_with(&statement) {
            let text = "a newer statement says something else: sign this one again, on a machine whose clock is right";
            return Err(ApiError::failed(text).into());
        }
        Ok(answer)
    }

    /// Checks a new floating address for the containers with a name. Taking one back needs no check.
    fn check_floating(
        &mut self,
        new: Option<(IpAddr, String)>,
        call: &Call,
        now: Instant,
    ) -> Result<Answer, Failure> {
        let Some((address, name)) = new else { return Ok(Answer::applied(done())) };
        if parse_full_name(&name).as_ref() != Some(&name) {
            return Err(ApiError::usage(format!("'{name:.80}' cannot be the name of a container")).into());
        }
        self.lan.check_address(address, call.since, &self.network, now)?;
        let mut lines = Vec::new();
        if !self.names.has(&name) {
            lines.push(format!("no container is called {name} yet"));
            lines.extend(
                self.names
                    .in_a_group(&name)
                    .map(|full| format!("to name a container of a group or Compose project, write {full}")),
            );
        }
        Ok(Answer::applied(Response::Done(lines)))
    }

    /// Obeys the operator, who decides which routers belong to the cluster. The addresses of one that he expels are taken over.
    fn decide_membership(
        &mut self,
        statement: Statement,
        key: &[u8; 32],
        membership: Membership,
        now: Instant,
    ) -> Result<Answer, ApiError> {
        let (peer, admits) = (PeerName::of_key(key), membership == Membership::Admitted);
        if !admits && !self.network.mesh.statements().has_operator() {
            let text = "this cluster has no operator (--operator), so nobody can be expelled; `weft peer remove` removes a \
                        peer that will not come back";
            return Err(ApiError::failed(text));
        }
        let who = format!("{} ({peer})", self.network.nickname(peer));
        self.network.mesh.state(statement, now).map_err(ApiError::failed)?;
        if let Some(objection) = self.network.mesh.statements().objection(key).filter(|_| admits) {
            return Err(ApiError::failed(objection));
        }
        tracing::info!(%peer, admits, "the operator has decided about a router");
        self.durability.change();
        if !admits && peer != self.settings.me {
            self.addresses.take_over(peer, now);
        }
        let verb = if admits { "admitted" } else { "expelled" };
        Ok(Answer::Saved(Response::Done(vec![format!("{verb} {who}")])))
    }
}
