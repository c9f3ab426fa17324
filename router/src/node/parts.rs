//! Passes on what the parts of [`Node`] have to say to each other, to the kernel task and to the disk.

use std::collections::BTreeSet;
use std::time::Instant;

use weft_api::{ApiError, Response};
use weft_fastpath::MacAddr;
use weft_gossip::DeliverKind;

use super::attachments::Attachment;
use super::names::Names;
use super::policies::Local;
use super::wishes::Pending;
use super::{ADDRESSES, CallId, Deferred, Node, Output, containers, lookup, network};
use crate::facts::RangeInUse;
use crate::ipam::{self, Allocator};

impl Node {
    /// Passes the outputs of each part on until there are none left.
    pub(super) fn settle(&mut self, now: Instant) {
        loop {
            if let Some(event) = self.network.poll_event(now) {
                self.handle_network_event(event, now);
            } else if let Some(output) = self.addresses.poll_output() {
                self.handle_allocator_output(output, now);
            } else if let Some(output) = self.containers.poll_output() {
                self.handle_container_output(output, now);
            } else if !self.network.mesh.send_facts(now) {
                self.update_name_server();
                let told = self.network.distribute(&mut self.wishes, &mut self.outputs);
                if !told && !self.addresses.update_peers(&mut self.network, now) {
                    break;
                }
            }
        }
        if self.policies.take_urgent() {
            if self.policies.set_elsewhere(self.names.elsewhere()) {
                self.durability.note(now);
            }
            self.wishes.change_host();
        }
        self.wish();
        if let Some(clients) = self.names.changed_clients(&self.containers, &self.policies) {
            // At a start, the list from before the saved policies were loaded must never be used.
            self.outputs.retain(|output| !matches!(output, Output::DnsClients(_)));
            self.outputs.push_back(Output::DnsClients(clients));
        }
        if self.durability.poll_write(now) {
            self.outputs.push_back(Output::Persist);
        }
    }

    fn handle_network_event(&mut self, event: network::Event, now: Instant) {
        match event {
            network::Event::Do(output) => self.outputs.push_back(output),
            network::Event::Changed => self.peers_changed(now),
            network::Event::Removed => self.follow_operator(),
            network::Event::Delivered { channel, source, bytes, .. } if channel == lookup::CHANNEL => {
                self.handle_lookup(source, &bytes, now);
            }
            network::Event::Delivered { source, kind, bytes, .. } => {
                let Some(ipam) = &mut self.addresses.allocator else { return };
                match kind {
                    DeliverKind::Delta | DeliverKind::State => ipam.handle_gossip(source, &bytes, now),
                    DeliverKind::Unicast => ipam.handle_unicast(source, &bytes, now),
                }
            }
        }
    }

    fn handle_allocator_output(&mut self, output: ipam::Output, now: Instant) {
        match output {
            ipam::Output::Persist => self.durability.change(),
            ipam::Output::Reply { request, result } => self.answered(request, result, now),
            ipam::Output::Publish { delta, state } => self.defer(Deferred::Publish { delta, state }, now),
            ipam::Output::Unicast { to, bytes } => self.defer(Deferred::Unicast { to, bytes }, now),
            ipam::Output::Conflict { id, address, owner } => self.containers.conflict(&id, address, owner),
            ipam::Output::SplitChanged => {
                let others = self.addresses.allocator.as_ref();
                let others = others.map_or_else(BTreeSet::new, Allocator::split_peers);
                if !others.is_empty() {
                    let reason = self.split_text(&others.iter().copied().collect::<Vec<_>>());
                    tracing::warn!(reason, "no frames are exchanged with another cluster; see `weft status`");
                }
                self.network.carriers.set_other_cluster(others, now);
            }
            ipam::Output::ClusterChanged => {
                let cluster = self.addresses.cluster_in_use(&self.settings.nickname);
                let in_use = self.settings.range.filter(|_| cluster.is_some()).map(RangeInUse);
                self.network.mesh.set(&(), in_use.as_ref(), now);
                self.network.mesh.set_cluster(cluster);
                self.addresses.peers_changed(&self.network, now);
            }
            ipam::Output::StateChanged => self.log_ready(),
            ipam::Output::Removed { peer } => self.network.mesh.remove(peer, now),
        }
    }

    fn handle_container_output(&mut self, output: containers::Output, now: Instant) {
        use containers::Output as Containers;
        match output {
            Containers::Changed => {
                self.durability.change();
                self.wishes.change_host();
                self.announce(now);
            }
            // Nothing waits for this on disk: after a restart, the kernel says which containers are connected.
            Containers::Connected => self.durability.note(now),
            Containers::Reply(call, result) => self.reply(call, result, now),
            Containers::Attached(call, key, answer) => self.defer(Deferred::Attached(call, key, answer), now),
            Containers::Request(purpose, command, deadline) => {
                self.addresses.request(purpose, command, deadline, now);
            }
            Containers::Release(id, address) => {
                self.addresses.tell(ipam::Command::Release { id, address }, now);
            }
            Containers::Cancel(call) => self.addresses.cancel(call, now),
            Containers::Detached(attachment) => {
                let was_last = self.containers.iter().all(|other| other.netns != attachment.netns);
                let attachment = Box::new(self.attachment(&attachment));
                self.outputs.push_back(Output::Detached { attachment, was_last });
            }
            Containers::Named(mac, names) => self.name_container(mac, names, now),
            Containers::Connect(call, link) => {
                // The kernel locks and isolates a container before it is connected.
                self.wish();
                self.outputs.push_back(Output::Connect(call, link));
            }
            Containers::Disconnect(port) => self.wishes.remove_link(port),
            Containers::ReplyWhenApplied(call, result) => {
                self.wishes.answer_when_applied(call, Pending::Answer(result))
            }
        }
    }

    /// Releases something at once, or when the state that it depends on is on disk.
    pub(super) fn defer(&mut self, deferred: Deferred, now: Instant) {
        if let Some(deferred) = self.durability.pass(deferred) {
            self.release(deferred, now);
        }
    }

    pub(super) fn release(&mut self, deferred: Deferred, now: Instant) {
        match deferred {
            Deferred::Reply(call, result) => self.outputs.push_back(Output::Reply(call, result)),
            Deferred::Attached(call, _, answer) => self.outputs.push_back(Output::Reply(call, Ok(answer))),
            Deferred::Leave(call) => self.outputs.push_back(Output::Leave(call)),
            Deferred::Publish { delta, state } => {
                self.network.mesh.publish(ADDRESSES, delta, state, now);
            }
            Deferred::Unicast { to, bytes } => self.network.mesh.unicast(ADDRESSES, to, bytes, now),
        }
    }

    pub(super) fn reply_all(&mut self, answers: Vec<(CallId, Result<Response, ApiError>)>, now: Instant) {
        for (call, answer) in answers {
            self.reply(call, answer, now);
        }
    }

    /// Tells the other routers, and the policies, which containers are here.
    pub(super) fn announce(&mut self, now: Instant) {
        self.policies.containers_changed();
        self.network.announce(self.containers.announced(), now);
    }

    /// Handles that peers or their records have changed.
    pub(super) fn peers_changed(&mut self, now: Instant) {
        // Peers may remember a higher incarnation than ours, if our state was lost or we were removed.
        let incarnation = self.network.mesh.incarnation().0;
        if incarnation != self.incarnation {
            self.incarnation = incarnation;
            self.durability.change();
        }
        self.addresses.peers_changed(&self.network, now);
    }

    /// Where there is an operator, tells the allocator who has left or was expelled.
    pub(super) fn follow_operator(&mut self) {
        self.addresses.follow_operator(&self.network.mesh);
    }

    /// Changes the names of one of our containers, and tells all routers.
    pub(super) fn name_container(&mut self, mac: MacAddr, names: Names, now: Instant) {
        if self.names.set(mac, names, &mut self.network.mesh, now) {
            self.policies.names_changed(); // Policies also select by names for which our record has no room.
            self.durability.change();
        }
    }

    /// Tells the name server about the containers of all peers that have changed.
    fn update_name_server(&mut self) {
        for (peer, named) in self.names.update(&self.network) {
            self.outputs.push_back(Output::Names(peer, named));
            self.policies.names_changed();
        }
    }

    /// Returns the containers of this host, as policies see them.
    pub(super) fn here(&self) -> Vec<Local> {
        let local = |attachment: &Attachment| Local {
            id: attachment.key.id.clone(),
            names: self.names.own(attachment.mac),
            pod: self.containers.pod_name(&attachment.key),
            host_end: self.settings.host_end(&attachment.key),
            addresses: self.containers.all_addresses(attachment),
            link_local: attachment.mac.link_local().into(),
        };
        self.containers.connected().map(local).collect()
    }

    /// Finds out what the kernel must enforce of the policies.
    pub(super) fn update_isolation(&mut self) {
        if self.policies.is_changed() {
            let here = self.here();
            self.policies.update(&self.settings.kernel.bridge, &here);
        }
    }

    /// Tells the kernel task what has changed since the last wish.
    fn wish(&mut self) {
        let mut host = None;
        if self.wishes.needs_host() {
            self.update_isolation();
            host = Some(self.desired_host());
        }
        self.outputs.extend(self.wishes.take(host).map(Output::Wish));
    }

    /// Logs once that containers can be attached.
    pub(super) fn log_ready(&mut self) {
        if !self.logged_ready && self.is_ready() {
            self.logged_ready = true;
            let (nickname, bridge) = (&self.settings.nickname, &self.settings.kernel.bridge);
            tracing::info!(nickname, %bridge, "ready");
        }
    }
}
