//! This host: its containers, and what follows from them for names, policies, the LAN and the kernel.
//!
//! ```text
//!  containers ──► LAN ──► our record, names, policies ──► the wish for the kernel
//! ```

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use weft_api::ApiError;
use weft_fastpath::{ContainerLink, Desired, OtherInterfaces};

use super::addresses::Addresses;
use super::config::Settings;
use super::containers::{Containers, Wanted};
use super::lan::{Around, LanAccess};
use super::network::Network;
use super::peers::Peers;
use super::policies::{Everybody, PolicyKeeper, Refusals};
use super::reservations::Reservations;
use super::waiting::{Call, Failure};
use super::wishes::Wishes;
use super::{DesiredHost, Output, State, names};

/// The longest time that a new pod waits for its policies. Usually they are known before it is attached.
const POLICIES_TIMEOUT: Duration = Duration::from_secs(3);

/// The parts of the control half that deal with this host.
pub(super) struct LocalHost {
    pub(super) settings: Arc<Settings>,
    /// The containers: attached, detached, and in step with the kernel.
    pub(super) containers: Containers,
    /// The addresses that pods keep.
    pub(super) reservations: Reservations,
    /// The names of all containers, for the name server.
    pub(super) names: names::Directory,
    /// Which connections network policies allow.
    pub(super) policies: PolicyKeeper,
    /// Which connections they have refused.
    pub(super) refusals: Refusals,
    /// Addresses of the LAN that lead in and out, and attached cards.
    pub(super) lan: LanAccess,
    /// What the kernel must look like, and which calls wait for that.
    pub(super) wishes: Wishes,
}

impl LocalHost {
    /// Begins with what the last run had on this host.
    pub(super) fn new(
        settings: Arc<Settings>,
        state: State,
        leaves_out_policies: bool,
        seed: u64,
        peers: &mut Peers,
        now: Instant,
    ) -> Self {
        let (mesh, addresses) = (&peers.network.mesh, &mut peers.addresses);
        let shared = || Arc::clone(&settings);
        let has_state = state.launch.incarnation > 1;
        Self {
            policies: PolicyKeeper::new(state.policies, mesh.statements(), leaves_out_policies, seed),
            refusals: Refusals::default(),
            lan: LanAccess::new(shared(), state.floating, mesh),
            reservations: Reservations::new(settings.range, mesh, addresses, now),
            containers: Containers::new(shared(), (state.attachments, state.host), has_state, addresses, now),
            names: names::Directory::new(shared()),
            wishes: Wishes::default(),
            settings,
        }
    }

    /// Gives a container its addresses, and returns the link that the kernel task has to make.
    pub(super) fn attach(
        &mut self,
        call: &Call,
        mut wanted: Wanted,
        peers: &mut Peers,
        outputs: &mut VecDeque<Output>,
        now: Instant,
    ) -> Result<ContainerLink, Failure> {
        self.check_policies_known(&wanted, call.since, &peers.network, now)?;
        if self.lan.has_exit_for(&wanted.attachment) {
            self.become_gateway(&mut peers.addresses, outputs, now)?;
        }
        let pod = self.choose_fixed_address(&mut wanted, &mut peers.addresses, now)?;
        let link = self.containers.attach(call.id, wanted, &mut peers.addresses, now)?;
        if let Some((pod, IpNet::V4(net))) = pod.zip(link.addresses.first()) {
            self.reservations.reserve(&pod, net.addr(), &mut peers.network.mesh, now);
        }
        Ok(link)
    }

    /// Has a container wait for its policies, and refuses a pod whose policies do not come in time. The call came at `since`.
    fn check_policies_known(
        &self,
        wanted: &Wanted,
        since: Instant,
        network: &Network,
        now: Instant,
    ) -> Result<(), Failure> {
        if let Some(pod) = wanted.attachment.pod_name()
            && !self.policies.lets_start(pod, wanted.pod_uid.as_deref())
        {
            let text = format!(
                "the network policies of pod {}/{} are not known yet; if this lasts, read the log of weft-kube on this node",
                pod.namespace, pod.name
            );
            let waits = now < since + POLICIES_TIMEOUT;
            return Err(if waits { Failure::NotYet(text) } else { ApiError::not_now(text).into() });
        }
        if wanted.pod_uid.is_none() && network.may_miss_news() {
            return Err(Failure::NotYet("the policies of the cluster are not known yet".to_owned()));
        }
        Ok(())
    }

    /// Gives a pod the address that is reserved for it. Returns its name if it is new and has left the choice to us.
    fn choose_fixed_address(
        &mut self,
        wanted: &mut Wanted,
        addresses: &mut Addresses,
        now: Instant,
    ) -> Result<Option<String>, Failure> {
        let key = &wanted.attachment.key;
        let is_open = wanted.takes_any_address() && self.containers.iter().all(|known| known.key != *key);
        let Some(pod) = wanted.attachment.pod_name().filter(|_| is_open).map(ToString::to_string) else {
            return Ok(None);
        };
        let fixed = self.reservations.claim(&pod, &key.allocation_id(), addresses, now)?;
        wanted.attachment.addresses = self.settings.with_length(fixed.as_slice());
        Ok(Some(pod))
    }

    /// Does what `weft expose` does, unless that was done.
    fn become_gateway(
        &mut self,
        addresses: &mut Addresses,
        outputs: &mut VecDeque<Output>,
        now: Instant,
    ) -> Result<(), Failure> {
        if self.containers.host().is_gateway() {
            return Ok(());
        }
        self.containers.change_host(|host| host.expose(None, addresses, &self.settings, now))?;
        for attachment in self.containers.connected().filter(|attachment| attachment.lacks_gateway()) {
            outputs.push_back(Output::AttachAgain(Box::new(attachment.shown(&self.settings))));
        }
        Ok(())
    }

    /// Tells kernel, policies and the other routers what has changed about the containers. Returns whether anything has.
    pub(super) fn follow_containers(
        &mut self,
        network: &mut Network,
        outputs: &mut VecDeque<Output>,
        now: Instant,
    ) -> bool {
        let changes = self.containers.take_changes();
        changes.gone_links.into_iter().for_each(|port| self.wishes.remove_link(port));
        outputs.extend(changes.ended.iter().map(|ended| self.containers.detached(ended)));
        if changes.any {
            self.wishes.change_host();
            self.policies.containers_changed();
            self.lan.host_changed();
            network.announce(self.containers.announced(), now);
            names::publish(&self.containers, &mut network.mesh, now);
        }
        changes.any
    }

    /// Reads the statements about the cluster again.
    pub(super) fn follow_statements(&mut self, peers: &mut Peers, now: Instant) {
        let mesh = &peers.network.mesh;
        self.reservations.read(mesh, &mut peers.addresses, now);
        self.lan.set_wanted(self.lan.kubernetes().clone(), mesh);
        if self.policies.statements_changed(mesh.statements()) {
            self.wishes.change_host();
        }
    }

    /// Lets floating addresses follow all else. Returns whether they have changed.
    pub(super) fn follow_lan(
        &mut self,
        peers: &mut Peers,
        outputs: &mut VecDeque<Output>,
        now: Instant,
    ) -> bool {
        let has_changed = self.lan.advance(&self.containers, &mut peers.network.mesh, outputs, now);
        let lacks_gateway = !self.containers.host().is_gateway() && self.lan.needs_gateway(&self.containers);
        // If no address is at hand, the allocator gets some, and that is another turn.
        lacks_gateway && self.become_gateway(&mut peers.addresses, outputs, now).is_ok() || has_changed
    }

    /// Takes the interfaces that containers have besides ours.
    pub(super) fn set_other_interfaces(&mut self, others: &OtherInterfaces) {
        if self.policies.set_others(others) {
            self.wishes.postpone_policies();
            self.lan.containers_changed();
        }
    }

    /// Keeps the connections that policies have refused at this time, with the reason for each.
    pub(super) fn note_refused(&mut self, time: &str, connections: Vec<(u8, SocketAddr, SocketAddr)>) {
        let everybody = Everybody::new(&self.containers, &self.names, &self.settings);
        for one in connections {
            self.refusals.add(one, (time, &self.settings.nickname), &self.policies, &everybody);
        }
    }

    /// Tells the data half, the name server and the kernel what has changed about the containers of all hosts.
    pub(super) fn distribute(&mut self, network: &mut Network, outputs: &mut VecDeque<Output>) {
        let changed = network.distribute(&mut self.wishes, outputs);
        if !changed.is_empty() {
            self.lan.containers_changed();
        }
        for (peer, named) in self.names.update(changed, network) {
            outputs.push_back(Output::Names(peer, named));
            if self.policies.names_changed() {
                self.wishes.change_host();
            }
        }
        if !network.may_miss_news() && self.policies.caught_up() {
            self.wishes.change_host();
        }
        self.wish(network, outputs);
        outputs.extend(self.names.changed_clients(&self.containers, &self.policies).map(Output::DnsClients));
    }

    /// Tells the kernel task what has changed since the last wish.
    pub(super) fn wish(&mut self, network: &Network, outputs: &mut VecDeque<Output>) {
        let (containers, names) = (&self.containers, &self.names);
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
        outputs.extend(self.wishes.take(host).map(Output::Wish));
    }

    /// Returns the desired links and firewall of this host.
    pub(super) fn desired_host(&self) -> DesiredHost {
        let lan = self.lan.plan().kernel.clone();
        DesiredHost {
            links: Desired { has_exits: self.lan.plan().has_exit_users, ..self.containers.desired_links() },
            rules: self.containers.firewall(self.policies.other_interfaces(), lan),
            isolation: self.policies.isolation(),
        }
    }

    pub(super) fn everybody(&self) -> Everybody<'_> {
        Everybody::new(&self.containers, &self.names, &self.settings)
    }
}
