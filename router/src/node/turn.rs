//! The end of each turn: after an event, every part of [`Node`] follows what has changed in the others.
//!
//! ```text
//!  network ──► removals, allocator ──► waiting calls ──► containers ──► LAN ──► our record, names, policies ──► kernel, disk
//! ```

use std::time::Instant;

use weft_api::{ApiError, Response};

use super::lan::Around;
use super::policies::Everybody;
use super::waiting::Failure;
use super::{CallId, Deferred, Node, Output, names};
use crate::ipam::Allocator;

impl Node {
    /// Goes round until nothing changes any more. Then the daemon hears what kernel, name server and disk must have.
    pub(super) fn end_turn(&mut self, now: Instant) {
        loop {
            self.follow_network(now);
            for call in self.waiting.take() {
                self.attempt(call, now);
            }
            let has_advanced = self.addresses.advance(&mut self.network, now);
            self.follow_changes(now);
            if self.follow_lan(now) || has_advanced {
                self.log_ready(now);
                continue;
            }
            self.refusals.tell(&mut self.network.mesh, now);
            if self.durability.is_saved() {
                self.addresses.publish_saved(&mut self.network.mesh, now);
            }
            if !self.network.mesh.send_facts(now) {
                break;
            }
        }
        let changed = self.network.distribute(&mut self.wishes, &mut self.outputs);
        if !changed.is_empty() {
            self.lan.containers_changed();
        }
        for (peer, named) in self.names.update(changed, &self.network) {
            self.outputs.push_back(Output::Names(peer, named));
            if self.policies.names_changed() {
                self.wishes.change_host();
            }
        }
        if !self.network.may_miss_news() && self.policies.caught_up() {
            self.wishes.change_host();
        }
        self.wish();
        self.outputs
            .extend(self.names.changed_clients(&self.containers, &self.policies).map(Output::DnsClients));
        if self.durability.poll_write(now) {
            self.addresses.begin_saving();
            self.outputs.push_back(Output::Persist);
        }
    }

    /// Tells the parts what has changed about the other routers.
    fn follow_network(&mut self, now: Instant) {
        let news = self.network.advance(&mut self.outputs, now);
        if !news.peers.is_empty() || news.targets || news.caught_up {
            self.addresses.peers_changed(&news.peers, news.caught_up, &self.network.mesh, now);
        }
        self.lan.peers_changed(news.peers.iter().copied(), &self.network.mesh);
        if news.statements {
            self.reservations.read(&self.network.mesh, &mut self.addresses, now);
            self.lan.set_wanted(self.lan.kubernetes().clone(), &self.network.mesh);
            if self.policies.statements_changed(self.network.mesh.statements()) {
                self.wishes.change_host();
            }
        }
        // Peers may remember a higher incarnation than ours, if our state was lost or we were removed.
        let incarnation = self.network.mesh.own_record().incarnation.0;
        if std::mem::replace(&mut self.observed.incarnation, incarnation) != incarnation || news.statements {
            self.durability.change();
        }
        let overdue = self.removals.update(&news.peers, &mut self.network.mesh, now);
        if !overdue.is_empty() && self.addresses.allocator.as_ref().is_some_and(Allocator::reaches_most) {
            self.remove_lost(&overdue, now);
        }
    }

    /// Tells disk, kernel, policies and the other routers what has changed about addresses and containers.
    pub(super) fn follow_changes(&mut self, now: Instant) {
        let addresses = self.addresses.allocator.as_mut().map(Allocator::take_changes).unwrap_or_default();
        for (id, address, owner) in addresses.conflicts {
            tracing::warn!(id, %address, %owner, "another peer owns this container's address: port taken down");
            self.containers.conflict(address);
        }
        let containers = self.containers.take_changes();
        containers.gone_links.into_iter().for_each(|port| self.wishes.remove_link(port));
        for ended in containers.ended {
            let was_last = self.containers.iter().all(|other| other.netns != ended.netns);
            let attachment = Box::new(self.overview(now).attachment(&ended));
            self.outputs.push_back(Output::Detached { attachment, was_last });
        }
        if containers.any {
            self.wishes.change_host();
            self.policies.containers_changed();
            self.lan.host_changed();
            self.network.announce(self.containers.announced(), now);
            names::publish(&self.containers, &mut self.network.mesh, now);
        }
        if containers.any || addresses.must_save {
            self.durability.change();
        } else if addresses.may_save {
            self.durability.note(now);
        }
    }

    /// Lets floating addresses follow all else. Returns whether they have changed.
    fn follow_lan(&mut self, now: Instant) -> bool {
        let has_changed = self.lan.advance(&self.containers, &mut self.network.mesh, &mut self.outputs, now);
        let lacks_gateway = !self.containers.host().is_gateway() && self.lan.needs_gateway(&self.containers);
        // If no address is at hand, the allocator gets some, and that is another turn.
        lacks_gateway && self.become_gateway(now).is_ok() || has_changed
    }

    /// Does what `weft expose` does, unless that was done.
    pub(super) fn become_gateway(&mut self, now: Instant) -> Result<(), Failure> {
        if self.containers.host().is_gateway() {
            return Ok(());
        }
        self.containers.change_host(|host| host.expose(None, &mut self.addresses, &self.settings, now))?;
        let without = self.containers.connected().filter(|attachment| attachment.lacks_gateway());
        let again: Vec<_> =
            without.map(|attachment| Box::new(self.overview(now).attachment(attachment))).collect();
        self.outputs.extend(again.into_iter().map(Output::AttachAgain));
        Ok(())
    }

    /// Answers a call: a success when the state that it depends on is on disk, and a refusal at once.
    pub(super) fn reply(&mut self, call: CallId, result: Result<Response, ApiError>, now: Instant) {
        match result {
            Ok(response) => self.defer(Deferred::Reply(call, response), now),
            Err(error) => self.outputs.push_back(Output::Reply(call, Err(error))),
        }
    }

    /// Answers calls that do not depend on the state.
    pub(super) fn reply_all(&mut self, answers: Vec<(CallId, Result<Response, ApiError>)>) {
        self.outputs.extend(answers.into_iter().map(|(call, answer)| Output::Reply(call, answer)));
    }

    /// Releases something when all changes so far are on disk.
    pub(super) fn defer(&mut self, deferred: Deferred, now: Instant) {
        self.follow_changes(now);
        if let Some(deferred) = self.durability.pass(deferred) {
            self.release(deferred);
        }
    }

    pub(super) fn release(&mut self, deferred: Deferred) {
        self.outputs.push_back(match deferred {
            Deferred::Reply(call, answer) | Deferred::Attached(call, _, answer) => {
                Output::Reply(call, Ok(answer))
            }
            Deferred::Leave(call) => Output::Leave(call),
        });
    }

    pub(super) fn everybody(&self) -> Everybody<'_> {
        Everybody::new(&self.containers, &self.names, &self.settings)
    }

    /// Tells the kernel task what has changed since the last wish.
    pub(super) fn wish(&mut self) {
        let (network, containers, names) = (&self.network, &self.containers, &self.names);
        if self.lan.update_plan(&Around {
            network,
            containers,
            names,
            others: self.policies.other_interfaces(),
        }) {
            self.policies.set_passages(&self.lan.plan().passages);
            self.wishes.change_host();
        }
        if self.wishes.needs_host() && self.policies.is_changed() {
            let everybody = Everybody::new(&self.containers, &self.names, &self.settings);
            self.policies.update(&self.settings.kernel.bridge, &everybody);
        }
        let host = self.wishes.needs_host().then(|| self.desired_host());
        self.outputs.extend(self.wishes.take(host).map(Output::Wish));
    }

    /// Logs once that containers can be attached.
    pub(super) fn log_ready(&mut self, now: Instant) {
        if !self.observed.logged_ready && self.overview(now).is_ready() {
            self.observed.logged_ready = true;
            let (nickname, bridge) = (&self.settings.nickname, &self.settings.kernel.bridge);
            tracing::info!(nickname, %bridge, "ready");
        }
    }
}
