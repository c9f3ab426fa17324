//! The containers of this host, and the addresses of the host itself: connects and disconnects them, and keeps them in step
//! with the kernel.
//!
//! ```text
//!  attach call ──► get its addresses ──► connect it, and save the state ──► both are done: reply
//!                        │ refused                 │ failed
//!                        │                         └──► disconnect it ──┐
//!                        └──► release the addresses, reply ◄────────────┘
//! ```
//! A pod waits before that until its network policies are known, and until the host has the address that is its gateway.

mod desired;
mod pod_names;
mod pods;
mod published;
mod recovery;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::{IpNet, Ipv4Net};
use weft_api::{ApiError, Response};
use weft_fastpath::{ContainerLink, MacAddr, PortId};

use super::CallId;
use super::addresses::Purpose;
use super::attachments::{Attachment, Attachments, Exposure, LinkKey, Stage, Wiring};
use super::config::Settings;
use super::names::Names;
use super::output::done;
use crate::ipam::Command;
use pod_names::PodNames;
pub(super) use pods::PodOptions;
pub use pods::{CniJournal, CniLink};

/// The longest time that a new pod waits for its policies. Usually they are known before it is attached.
const POLICIES_TIMEOUT: Duration = Duration::from_secs(3);

/// The id under which the host's own address is allocated. No container can have it, because their ids never begin with a slash.
const EXPOSE_ID: &str = "/expose";

/// What the control half has to do because of containers, in this order.
#[derive(Debug)]
pub(super) enum Output {
    /// Save the state, and tell the kernel, the other routers and the policies which addresses are here.
    Changed,
    /// Save within a second that a container is connected. If the router crashes before that, its next start finds the link.
    Connected,
    /// Answer a call.
    Reply(CallId, Result<Response, ApiError>),
    /// Answer a call that has attached this container when the state is on disk. If it cannot be written, call
    /// [`Containers::undo_attached`] instead.
    Attached(CallId, LinkKey, Response),
    /// Send this request to the allocator, which may take until then.
    Request(Purpose, Command, Instant),
    /// Release one or all addresses of an id.
    Release(String, Option<Ipv4Addr>),
    /// Cancel what was requested for this call.
    Cancel(CallId),
    /// Give the container with this MAC address these names.
    Named(MacAddr, Names),
    /// This attachment was connected, and has ended.
    Detached(Attachment),
    /// Connect a container.
    Connect(CallId, Box<ContainerLink>),
    /// Remove a container link.
    Disconnect(PortId),
    /// Answer a call when the kernel has followed all changes so far.
    ReplyWhenApplied(CallId, Result<Response, ApiError>),
}

/// The checked arguments of a call that attaches a container.
#[derive(Debug)]
pub(super) struct AttachRequest {
    pub(super) key: LinkKey,
    pub(super) netns: String,
    pub(super) wiring: Wiring,
    pub(super) addresses: Vec<Ipv4Net>,
    pub(super) timeout: Duration,
    /// The names that it gets; `None` if it keeps those it has.
    pub(super) names: Option<Names>,
    /// The options of a pod; `None` for other containers.
    pub(super) options: Option<PodOptions>,
}

/// A call that attaches a container.
#[derive(Debug)]
struct Attaching {
    key: LinkKey,
    netns: String,
    wiring: Wiring,
    /// The addresses still to be claimed. If none were given, one is allocated.
    wanted: VecDeque<Ipv4Net>,
    /// The addresses that were claimed or allocated for it.
    got: Vec<Ipv4Net>,
    deadline: Instant,
    names: Option<Names>,
    options: Option<PodOptions>,
    /// Until when it waits for its policies.
    policies_due: Option<Instant>,
}

impl Attaching {
    /// Whether `weft detach` with these arguments means this attachment.
    fn is_called(&self, id: Option<&str>, netns: &str) -> bool {
        id.map_or(self.netns == netns, |id| self.key.id == id)
    }
}

/// The containers of this host, and the calls that attach some.
pub(super) struct Containers {
    settings: Arc<Settings>,
    attachments: Attachments,
    /// The addresses of the host itself on the bridge.
    exposed: Option<Exposure>,
    /// The options of the attachments that are pods, and the addresses that the CNI plugin got without attaching anything.
    pods: CniJournal,
    pod_names: PodNames,
    attaching: BTreeMap<CallId, Attaching>,
    /// Calls of the CNI plugin that wait for an address without attaching anything, and the id that each address is for.
    leasing: BTreeMap<CallId, String>,
    /// Whether the state of an earlier run is known. If it is lost, a link that is down may belong to a container that still runs.
    has_state: bool,
    /// The container links that existed at start without being in the journal; `None` until they are known.
    unknown_links: Option<BTreeSet<LinkKey>>,
    outputs: VecDeque<Output>,
}

impl Containers {
    /// Begins with the journal of the last run, if the state of one is known.
    pub(super) fn new(
        settings: Arc<Settings>,
        (has_state, journal): (bool, Vec<Attachment>),
        exposed: Option<Exposure>,
        pods: CniJournal,
        now: Instant,
    ) -> Self {
        let mut containers = Self {
            settings,
            has_state,
            attachments: Attachments::new(journal),
            exposed,
            pods,
            pod_names: PodNames::default(),
            attaching: BTreeMap::new(),
            leasing: BTreeMap::new(),
            unknown_links: None,
            outputs: VecDeque::new(),
        };
        containers.end_leases_of_last_boot();
        containers.reclaim_all(now);
        containers
    }

    /// Returns the next thing to do.
    pub(super) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn reply(&mut self, call: CallId, result: Result<Response, ApiError>) {
        self.outputs.push_back(Output::Reply(call, result));
    }

    fn release(&mut self, id: &str, addresses: &[Ipv4Net]) {
        let release = |net: &Ipv4Net| Output::Release(id.to_owned(), Some(net.addr()));
        self.outputs.extend(addresses.iter().map(release));
    }

    /// Returns all attachments, sorted by id and interface.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Attachment> {
        self.attachments.iter()
    }

    /// Returns the attachments without those that are cut off because another container has their address.
    pub(super) fn connected(&self) -> impl Iterator<Item = &Attachment> {
        self.iter().filter(|attachment| attachment.conflicts.is_empty())
    }

    /// Returns the addresses of the host itself on the bridge.
    pub(super) fn exposed(&self) -> Option<&Exposure> {
        self.exposed.as_ref()
    }

    /// Returns the host's address on the bridge, which is the gateway of containers.
    pub(super) fn host_address(&self) -> Option<Ipv4Addr> {
        self.exposed.as_ref().and_then(|exposed| exposed.addresses.first()).map(Ipv4Net::addr)
    }

    /// Returns the host's address in a network. After a change of the range, it has one in the old and one in the new.
    fn host_address_in(&self, network: Ipv4Net) -> Option<Ipv4Addr> {
        let addresses = self.exposed.iter().flat_map(|exposed| &exposed.addresses);
        addresses.map(Ipv4Net::addr).find(|address| network.contains(address))
    }

    /// Whether the host has no address in the range, so that a new pod would have no gateway.
    fn lacks_gateway(&self) -> bool {
        self.settings.range.is_some_and(|range| self.host_address_in(range).is_none())
    }

    /// Returns every MAC address on this host that the others must know, with its addresses.
    pub(super) fn announced(&self) -> BTreeMap<MacAddr, BTreeSet<IpAddr>> {
        let bare = |nets: &[Ipv4Net]| self.settings.with_ipv6(nets).iter().map(IpNet::addr).collect();
        let containers = self.connected().map(|attachment| (attachment.mac, bare(&attachment.addresses)));
        let host = self.exposed.iter().map(|host| (self.settings.bridge_mac(), bare(&host.addresses)));
        containers.chain(host).collect()
    }

    /// Whether an attachment or the host itself uses the addresses of this id.
    pub(super) fn uses(&self, id: &str) -> bool {
        let exposed = id == EXPOSE_ID && self.exposed.is_some();
        exposed || self.iter().any(|attachment| attachment.key.allocation_id() == id)
    }

    /// Attaches a container, or connects one again. A pod whose policies are not known waits for them.
    pub(super) fn attach(
        &mut self,
        call: CallId,
        request: AttachRequest,
        policies_known: bool,
        now: Instant,
    ) {
        let AttachRequest { key, netns, wiring, addresses, timeout, names, mut options } = request;
        if self.attaching.values().any(|other| other.key == key) {
            let text = format!("{} is being attached by another call", key.id);
            return self.reply(call, Err(ApiError::not_now(text)));
        }
        if let Some(options) = &mut options
            && let Err(error) = self.claim_ports(&key, options)
        {
            return self.reply(call, Err(error));
        }
        let attaching = Attaching {
            key,
            netns,
            wiring,
            wanted: addresses.into(),
            got: Vec::new(),
            deadline: now + timeout,
            names,
            options,
            policies_due: (!policies_known).then(|| now + POLICIES_TIMEOUT.min(timeout / 2)),
        };
        self.attaching.insert(call, attaching);
        if policies_known {
            self.find_gateway(call);
        }
    }

    /// Goes on with the waiting pods whose policies are known now.
    pub(super) fn policies_changed(&mut self, known: impl Fn(Option<&PodOptions>) -> bool) {
        let ready = |(call, one): (&CallId, &mut Attaching)| {
            one.policies_due.take_if(|_| known(one.options.as_ref())).map(|_| *call)
        };
        for call in self.attaching.iter_mut().filter_map(ready).collect::<Vec<_>>() {
            self.find_gateway(call);
        }
    }

    /// Refuses the pods that have waited for their policies in vain.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        let due = |(call, one): (&CallId, &Attaching)| {
            one.policies_due.filter(|due| *due <= now)?;
            Some((*call, one.options.as_ref()?.name.clone()?))
        };
        for (call, pod) in self.attaching.iter().filter_map(due).collect::<Vec<_>>() {
            let text = format!(
                "the network policies of pod {}/{} are not known yet; if this lasts, read the log of weft-kube on this node",
                pod.namespace, pod.name
            );
            self.refuse(call, ApiError::not_now(text));
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.attaching.values().filter_map(|attaching| attaching.policies_due).min()
    }

    /// Has the host get an address on the bridge first, if a pod needs it as its gateway.
    fn find_gateway(&mut self, call: CallId) {
        let Some(attaching) = self.attaching.get(&call) else { return };
        let needed = attaching.options.as_ref().is_some_and(PodOptions::needs_gateway);
        if !needed || !self.lacks_gateway() {
            return self.find_addresses(call);
        }
        let deadline = attaching.deadline;
        self.request_gateway(call, deadline);
    }

    /// Begins to claim the addresses of an attachment. One that exists keeps those it has.
    fn find_addresses(&mut self, call: CallId) {
        let Some(attaching) = self.attaching.get_mut(&call) else { return };
        let Some(known) = self.attachments.get(&attaching.key) else {
            if attaching.wanted.is_empty() && self.settings.range.is_none() {
                let text = "no address to give out: address allocation is off (--range none); give one with --address";
                return self.refuse(call, ApiError::failed(text));
            }
            return self.next_address(call);
        };
        let id = &known.key.id;
        if let Some(address) = known.conflicts.first() {
            let text = format!(
                "{address} of {id} is used by another peer's container now: detach {id} and attach it again"
            );
            return self.refuse(call, ApiError::failed(text));
        }
        if !attaching.wanted.is_empty() && attaching.wanted != known.addresses {
            let text = format!("{id} is attached with {} already: detach it first", join(&known.addresses));
            return self.refuse(call, ApiError::failed(text));
        }
        attaching.wanted.clear();
        attaching.got.clone_from(&known.addresses);
        self.connect(call);
    }

    /// Requests the next address of an attachment, or connects the container when it has all of them.
    fn next_address(&mut self, call: CallId) {
        let Some(attaching) = self.attaching.get_mut(&call) else { return };
        let (id, deadline) = (attaching.key.allocation_id(), attaching.deadline);
        if self.settings.range.is_none() {
            attaching.got.extend(attaching.wanted.drain(..));
            return self.connect(call);
        }
        let command = match attaching.wanted.front() {
            Some(net) => Command::Claim { id, address: net.addr() },
            None if attaching.got.is_empty() => {
                let within = attaching.options.as_ref().and_then(|options| options.within);
                Command::Allocate { id, within }
            }
            None => return self.connect(call),
        };
        self.outputs.push_back(Output::Request(Purpose::Attach(call), command, deadline));
    }

    /// Handles the allocator's answer to a request of [`Self::next_address`].
    pub(super) fn address_found(&mut self, call: CallId, result: Result<Vec<Ipv4Addr>, ApiError>) {
        let Some(attaching) = self.attaching.get_mut(&call) else { return };
        match result {
            Ok(addresses) => {
                let given = attaching.wanted.pop_front();
                for net in self.settings.with_length(&addresses) {
                    let net = given.filter(|given| given.addr() == net.addr()).unwrap_or(net);
                    if !attaching.got.contains(&net) {
                        attaching.got.push(net);
                    }
                }
                self.next_address(call);
            }
            Err(error) => self.refuse(call, error),
        }
    }

    /// Ends a call that attaches a container, before anything was changed for it.
    fn refuse(&mut self, call: CallId, error: ApiError) {
        if let Some(attaching) = self.attaching.remove(&call) {
            self.release(&attaching.key.allocation_id(), &attaching.got);
        }
        self.reply(call, Err(error));
    }

    /// Writes the attachment to the journal and has the kernel task connect the container.
    fn connect(&mut self, call: CallId) {
        let Some(attaching) = self.attaching.get(&call) else { return };
        let Some(first) = attaching.got.first() else { return };
        let (key, known) = (attaching.key.clone(), self.attachments.get(&attaching.key));
        let chosen = || attaching.options.as_ref().and_then(|options| options.mac);
        let mac = known.map(|known| known.mac).or_else(chosen);
        let mac = mac.unwrap_or_else(|| MacAddr::from_ip(first.addr()));
        let attachment = Attachment {
            key: key.clone(),
            netns: attaching.netns.clone(),
            mac,
            addresses: attaching.got.clone(),
            wiring: attaching.wiring,
            stage: known.map_or(Stage::Begun, |known| known.stage),
            conflicts: Vec::new(),
        };
        let link = Box::new(self.link(&attachment, attaching.options.as_ref()));
        let names = attaching.names.clone();
        if let Some(options) = attaching.options.clone() {
            self.record_pod(&key, options);
        }
        self.attachments.insert(attachment);
        self.outputs.push_back(Output::Changed);
        self.outputs.extend(names.map(|names| Output::Named(mac, names)));
        self.outputs.push_back(Output::Connect(call, link));
    }

    /// The kernel task has connected the container, or has failed and undone its changes.
    pub(super) fn attached(&mut self, call: CallId, result: Result<(), String>) {
        let Some(attaching) = self.attaching.remove(&call) else { return };
        if let Err(error) = result {
            self.undo(&attaching.key);
            return self.reply(call, Err(ApiError::failed(error)));
        }
        let mut is_new = false;
        if let Some(attachment) = self.attachments.get_mut(&attaching.key) {
            is_new = attachment.stage == Stage::Begun;
            if is_new {
                tracing::info!(
                    id = attachment.key.id,
                    ifname = attachment.key.ifname,
                    netns = attachment.netns,
                    addresses = join(&attachment.addresses),
                    "container attached"
                );
            }
            attachment.stage = Stage::Wired;
        }
        let answer = match &attaching.options {
            Some(options) => self.pod_answer(&attaching.key, options),
            None => Ok(self.settings.addresses_reply(&attaching.got)),
        };
        let answer = match answer {
            Ok(answer) if is_new => Output::Attached(call, attaching.key, answer),
            answer => Output::Reply(call, answer),
        };
        self.outputs.extend([Output::Connected, answer]);
    }

    /// Disconnects a container again because the state could not be written. Then its call gets this error.
    pub(super) fn undo_attached(&mut self, call: CallId, key: &LinkKey, refusal: ApiError) {
        self.remove(key);
        self.outputs.push_back(Output::ReplyWhenApplied(call, Err(refusal)));
    }

    /// Removes the attachment of a call that has failed, unless it existed before the call.
    fn undo(&mut self, key: &LinkKey) {
        if self.attachments.get(key).is_some_and(|attachment| attachment.stage == Stage::Begun) {
            self.forget(key);
        }
    }

    /// Disconnects all interfaces of an id. If the namespace no longer exists, only its name is known.
    pub(super) fn detach(&mut self, call: CallId, id: Option<&str>, netns: &str) {
        let being_attached = self.attaching.values().filter(|attaching| attaching.is_called(id, netns));
        let mut keys: BTreeSet<LinkKey> = being_attached.map(|attaching| attaching.key.clone()).collect();
        keys.extend(self.attachments.of(id, netns));
        if keys.is_empty() {
            let other = self.iter().find(|attachment| attachment.netns == netns);
            let answer = match other.map(|attachment| &attachment.key.id) {
                Some(id) => {
                    Err(ApiError::failed(format!("{netns} is attached under the id {id}: use --id {id}")))
                }
                None => {
                    let text = format!(
                        "nothing is attached as {}; `weft status attachments` lists what is",
                        id.unwrap_or(netns)
                    );
                    Ok(Response::Done(vec![text]))
                }
            };
            return self.reply(call, answer);
        }
        for key in keys {
            self.remove(&key);
        }
        self.outputs.push_back(Output::ReplyWhenApplied(call, Ok(done())));
    }

    /// Cancels or undoes an attachment; returns false if there is none.
    fn remove(&mut self, key: &LinkKey) -> bool {
        let begun = self.cancel(key);
        let stood = self.attachments.get(key).is_some();
        if stood {
            tracing::info!(id = key.id, ifname = key.ifname, "container detached");
            self.disconnect(key);
        }
        begun || stood
    }

    /// Cancels the calls that are making this attachment; returns false if there are none.
    fn cancel(&mut self, key: &LinkKey) -> bool {
        let making = self.attaching.extract_if(.., |_, attaching| attaching.key == *key);
        let making = making.collect::<Vec<_>>();
        for (call, attaching) in &making {
            self.outputs.push_back(Output::Cancel(*call));
            self.release(&key.allocation_id(), &attaching.got);
            let text = format!("{} was detached before it was completely attached", key.id);
            self.reply(*call, Err(ApiError::not_now(text)));
        }
        !making.is_empty()
    }

    /// Removes an attachment, and has the kernel task remove its link.
    fn disconnect(&mut self, key: &LinkKey) {
        self.outputs.extend(key.port().map(Output::Disconnect));
        self.forget(key);
    }

    fn forget(&mut self, key: &LinkKey) {
        self.pods.links.remove(key);
        self.pod_names.remove(key);
        if let Some(attachment) = self.attachments.remove(key) {
            if attachment.stage == Stage::Wired {
                self.outputs.push_back(Output::Detached(attachment.clone()));
            }
            self.outputs.extend([Output::Named(attachment.mac, Names::new()), Output::Changed]);
            self.release(&key.allocation_id(), &attachment.addresses);
        }
    }

    /// Gives the host itself an address on the bridge.
    pub(super) fn expose(&mut self, call: CallId, cidr: Option<Ipv4Net>, deadline: Instant) {
        let has = self.exposed.as_ref().filter(|e| cidr.is_none_or(|net| e.addresses.contains(&net)));
        if let Some(exposed) = has {
            return self.exposed_as(call, Ok(exposed.addresses.clone()));
        }
        let id = EXPOSE_ID.to_owned();
        let command = match (cidr, self.settings.range) {
            (Some(net), Some(_)) => Command::Claim { id, address: net.addr() },
            (None, Some(_)) => Command::Allocate { id, within: None },
            (Some(net), None) => return self.exposed_as(call, Ok(vec![net])),
            (None, None) => {
                let text = "no address to give out: address allocation is off (--range none); give one";
                return self.reply(call, Err(ApiError::failed(text)));
            }
        };
        self.outputs.push_back(Output::Request(Purpose::Expose(call, cidr), command, deadline));
    }

    /// The host has these addresses for `weft expose`, or can get none.
    pub(super) fn exposed_as(&mut self, call: CallId, result: Result<Vec<Ipv4Net>, ApiError>) {
        let answer = result.map(|nets| {
            self.pods.outward = true;
            self.add_to_host(nets);
            let all = self.exposed.as_ref().map(|exposed| exposed.addresses.as_slice());
            self.settings.addresses_reply(all.unwrap_or_default())
        });
        self.outputs.push_back(Output::ReplyWhenApplied(call, answer));
    }

    /// Adds addresses to the bridge.
    fn add_to_host(&mut self, nets: Vec<Ipv4Net>) {
        let exposure = self.exposed.get_or_insert_with(Exposure::default);
        for net in nets {
            if !exposure.addresses.contains(&net) {
                exposure.addresses.push(net);
            }
        }
        self.outputs.push_back(Output::Changed);
    }

    /// Removes the host's addresses from the bridge. They stay reserved while a container may use one as its gateway: whoever got
    /// it next would receive all that this container sends to the outside.
    pub(super) fn hide(&mut self, call: CallId) {
        let gateway = self.host_address();
        self.exposed = None;
        self.pods.outward = false;
        self.outputs.push_back(Output::Changed);
        let mut lines = Vec::new();
        if self.attaching.is_empty() && !self.iter().any(|attachment| attachment.wiring.default_route) {
            self.outputs.push_back(Output::Release(EXPOSE_ID.to_owned(), None));
        } else if let Some(gateway) = gateway {
            lines.push(format!("{gateway} stays reserved, because containers here use it as their gateway"));
            lines.push("they reach the outside again after `weft expose`".to_owned());
        }
        self.outputs.push_back(Output::ReplyWhenApplied(call, Ok(Response::Done(lines))));
    }
}

fn join(addresses: &[Ipv4Net]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
