//! Carries out the calls of the local API, or refuses them with a clear message.

mod peers;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use weft_api::{ApiError, ErrorCode, Request, Response};
use weft_fastpath::Part;
use weft_gossip::PeerName;
use weft_policy::{Object, Policies};

use super::addresses::{Purpose, ReplyKind};
use super::arguments::{assignable, millis, optional, with_length_of};
use super::attachments::{LinkKey, Wiring};
use super::containers::AttachRequest;
use super::lookup::{self, Found, Message};
use super::names;
use super::output::done;
use super::status::CountersUse;
use super::wishes::Pending;
use super::{CallId, Deferred, Inspection, Node, Output};
use crate::ipam::{self, IpamError, IpamState};

/// How long a call waits for an address if it gives no timeout.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout of requests that the allocator answers at once, in milliseconds.
const IMMEDIATE_TIMEOUT_MS: u64 = 10_000;

/// How long `weft reset` waits for a peer that takes over the addresses.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);

impl Node {
    /// Carries out one call. The reply comes as an [`Output::Reply`].
    pub fn handle_call(&mut self, call: CallId, request: Request, now: Instant) {
        self.dispatch(call, request, now);
        self.settle(now);
    }

    fn dispatch(&mut self, call: CallId, request: Request, now: Instant) {
        let answer = match request {
            Request::Status => {
                let status = Box::new(self.status(now));
                return self.outputs.push_back(Output::Reply(call, Ok(Response::Status(status))));
            }
            Request::Report => return self.request_counters(call, CountersUse::Report),
            Request::Metrics => return self.request_counters(call, CountersUse::Metrics),
            Request::PeerAdd { peers, replace } => self.peer_add(&peers, replace, now),
            Request::PeerForget { peers } => self.peer_forget(&peers, now),
            Request::PeerRemove { name, force } => return self.peer_remove(call, &name, force, now),
            Request::PeerRemoveLost { names } => return self.peer_remove_lost(call, &names, now),
            Request::PeerKey { name } => self.peer_key(name.as_deref()),
            Request::PeerMembership { statement } => self.peer_membership(&statement, now),
            Request::Attach(attach) => match self.attach_request(attach) {
                Ok(request) => return self.containers.attach(call, request, true, now),
                Err(error) => Err(error),
            },
            Request::Detach { id, netns, netns_inode } => {
                let id = id.or_else(|| netns_inode.map(weft_api::attachment_id));
                return self.containers.detach(call, id.as_deref(), &netns);
            }
            Request::SetNames { id, names } => self.set_names(&id, &names, now),
            Request::Expose { cidr } => {
                let cidr = cidr.map(|cidr| with_length_of(self.settings.range, &cidr)).transpose();
                match cidr {
                    Ok(cidr) => return self.containers.expose(call, cidr, now + DEFAULT_TIMEOUT),
                    Err(error) => Err(error),
                }
            }
            Request::Hide => return self.containers.hide(call),
            Request::IpamAllocate { id, cidr, timeout_ms } => {
                let within = optional(cidr.as_deref()).map(|net| net.map(|net| net.trunc()));
                let asked = within.map(|within| (ipam::Command::Allocate { id, within }, timeout_ms));
                return self.ipam_call(call, ReplyKind::Addresses, asked, now);
            }
            Request::IpamClaim { id, cidr, timeout_ms } => {
                let asked = assignable(&cidr)
                    .map(|net| (ipam::Command::Claim { id, address: net.addr() }, timeout_ms));
                return self.ipam_call(call, ReplyKind::Addresses, asked, now);
            }
            Request::IpamRelease { id, .. } if self.containers.uses(&id) => {
                Err(ApiError::failed(format!("{id} is attached and uses its addresses: detach it first")))
            }
            Request::IpamRelease { id, cidr } => {
                let address = optional(cidr.as_deref()).map(|net| net.map(|net| net.addr()));
                let asked =
                    address.map(|address| (ipam::Command::Release { id, address }, IMMEDIATE_TIMEOUT_MS));
                return self.ipam_call(call, ReplyKind::Done, asked, now);
            }
            Request::IpamLookup { id, cidr } => match optional(cidr.as_deref()) {
                Ok(within) => return self.lookup(call, id, within, now),
                Err(error) => Err(error),
            },
            Request::Prime { timeout_ms } => {
                return self.ipam_call(call, ReplyKind::Done, Ok((ipam::Command::Prime, timeout_ms)), now);
            }
            Request::Ping { peer, timeout_ms } => return self.ping(call, &peer, millis(timeout_ms), now),
            Request::Endpoints => Ok(Response::Endpoints(self.endpoint_list())),
            Request::Doctor => {
                let lines = self.doctor(now);
                return self.outputs.push_back(Output::Inspect(call, Inspection::Doctor(lines)));
            }
            Request::Plan => return self.outputs.push_back(Output::Inspect(call, Inspection::Plan)),
            Request::CniAdd(add) => match AttachRequest::of_pod(*add, &self.settings) {
                Ok(request) => {
                    let known = self.policies.lets_start(request.options.as_ref());
                    return self.containers.attach(call, request, known, now);
                }
                Err(error) => Err(error),
            },
            Request::CniDel(name) => return self.containers.delete_pod(call, name),
            Request::CniCheck(name) => return self.containers.check_pod(call, name),
            Request::CniLease(_) if self.addresses.allocator.is_none() => Err(off()),
            Request::CniLease(lease) => return self.containers.lease(call, lease, now),
            Request::CniRelease(name) => return self.containers.release_lease(call, &name),
            Request::CniGc { network, valid } => {
                return self.containers.collect_garbage(call, &network, valid);
            }
            Request::CniInstalled => {
                // Alone, the host has no pods to reach, and would found a cluster that cannot be joined with others later.
                let alone = self.network.reachable().next().is_none();
                let request = !alone && !self.addresses.awaits_gateway();
                return self.containers.prepare_host(call, request, now);
            }
            Request::CniStatus { addresses } => {
                self.cni_status(addresses).map(|()| done()).map_err(ApiError::not_now)
            }
            Request::SetPolicies { policies, confirmed } => {
                return self.set_policies(call, *policies, confirmed, now);
            }
            Request::SetProblems { problems } => {
                self.told_problems = problems;
                Ok(done())
            }
            Request::PolicyApply { policies } => return self.apply_policies(call, policies, now),
            Request::PolicyShow => Ok(Response::Policies(self.policies.views(&self.here()))),
            Request::PolicyTest { from, to, port } => {
                let judged = self.policies.judge((&from, &to, &port), &self.here(), self.names.elsewhere());
                judged.map(Response::Judgement)
            }
            Request::Stop => return self.outputs.extend([Output::Reply(call, Ok(done())), Output::Stop]),
            Request::Reset { force } => return self.reset(call, force, now),
        };
        self.reply(call, answer, now);
    }

    /// Answers a call once the state that the answer depends on is on disk.
    pub(super) fn reply(&mut self, call: CallId, result: Result<Response, ApiError>, now: Instant) {
        self.defer(Deferred::Reply(call, result), now);
    }

    /// Turns an error of the allocator into a reply. "Not now" means that the caller can try again.
    fn refusal(&self, error: IpamError) -> ApiError {
        if let IpamError::NotYet { reason } = error {
            return ApiError::not_now(format!("no addresses yet: {}", self.network.waiting_reason(reason)));
        }
        let mut text = error.to_string();
        if let IpamError::Conflict { holder: ipam::Holder::Id(id), .. } = &error
            && let Some(user) = self.containers.iter().find(|one| one.key.id == *id && !one.netns.is_empty())
        {
            text = text.replace(id, &user.netns); // People know a container by its namespace.
        }
        if error.is_transient() { ApiError::not_now(text) } else { ApiError::failed(text) }
    }

    /// Handles the allocator's answer to a request.
    pub(super) fn answered(
        &mut self,
        request: ipam::RequestId,
        result: Result<ipam::Reply, IpamError>,
        now: Instant,
    ) {
        let purpose = match self.addresses.answered(request) {
            None | Some(Purpose::Nothing) => return,
            Some(Purpose::Reclaim(key, address)) => {
                return self.containers.reclaimed(key, address, result, now);
            }
            Some(purpose) => purpose,
        };
        let exhausted = matches!(result, Err(IpamError::Exhausted { .. }));
        let mut result = result.map(addresses).map_err(|error| self.refusal(error));
        if let Err(error) = &mut result
            && exhausted
            && self.is_for_pod(&purpose)
        {
            // The runtime tries again, and succeeds once another pod has released its address.
            error.code = ErrorCode::NotNow;
        }
        match purpose {
            Purpose::Nothing | Purpose::Reclaim(..) => {}
            Purpose::Attach(call) => self.containers.address_found(call, result),
            Purpose::Gateway(call) => self.containers.gateway_found(call, result),
            Purpose::Lease(call, id) => {
                let held = !self.addresses_of(&id).is_empty();
                self.containers.leased(call, &id, result, held);
            }
            Purpose::Expose(call, given) => {
                let nets = result.map(|addresses| match given {
                    Some(net) => vec![net],
                    None => self.settings.with_length(&addresses),
                });
                self.containers.exposed_as(call, nets);
            }
            Purpose::Call(call, wanted) => self.answer_call(call, wanted, result, now),
        }
    }

    fn is_for_pod(&self, purpose: &Purpose) -> bool {
        match purpose {
            Purpose::Attach(call) => self.containers.is_pod(*call),
            Purpose::Gateway(_) | Purpose::Lease(..) => true,
            Purpose::Call(..) | Purpose::Expose(..) | Purpose::Reclaim(..) | Purpose::Nothing => false,
        }
    }

    fn answer_call(
        &mut self,
        call: CallId,
        wanted: ReplyKind,
        result: Result<Vec<Ipv4Addr>, ApiError>,
        now: Instant,
    ) {
        let response = match (wanted, result) {
            (ReplyKind::Leaving { force: true }, Err(error)) => {
                tracing::warn!(
                    error = error.message,
                    "leaving the cluster although no peer has taken over the addresses"
                );
                return self.leave(call, now);
            }
            (_, Err(error)) => Err(error),
            (ReplyKind::Addresses, Ok(addresses)) => Ok(self.addresses_reply(&addresses)),
            (ReplyKind::Done, Ok(_)) => Ok(done()),
            (ReplyKind::Removal(peer), Ok(_)) => {
                self.network.mesh.remove(peer, now);
                Ok(done())
            }
            (ReplyKind::Leaving { .. }, Ok(_)) => return self.leave(call, now),
        };
        self.reply(call, response, now);
    }

    fn addresses_reply(&self, addresses: &[Ipv4Addr]) -> Response {
        self.settings.addresses_reply(&self.settings.with_length(addresses))
    }

    /// Checks the arguments of `weft attach`.
    fn attach_request(&self, attach: weft_api::Attach) -> Result<AttachRequest, ApiError> {
        let address = |address: &String| with_length_of(self.settings.range, address);
        let addresses = attach.addresses.iter().map(address).collect::<Result<Vec<Ipv4Net>, _>>()?;
        let names = names::checked(&attach.names)?;
        let timeout = millis(attach.timeout_ms);
        let wiring = Wiring { default_route: attach.default_route, locked: !attach.unlocked };
        let key = LinkKey { id: attach.id(), ifname: attach.ifname };
        let netns = attach.netns;
        let is_new = || self.containers.iter().all(|attachment| attachment.key != key);
        let names =
            if names.is_empty() { is_new().then(|| names::of_namespace(&netns)) } else { Some(names) };
        Ok(AttachRequest { key, netns, wiring, addresses, timeout, names, options: None })
    }

    /// Changes the names of everything that is attached under an id.
    fn set_names(&mut self, id: &str, names: &[String], now: Instant) -> Result<Response, ApiError> {
        let names = names::checked(names)?;
        let attached = self.containers.iter().filter(|attachment| attachment.key.id == id);
        let attached: Vec<_> = attached.map(|attachment| attachment.mac).collect();
        if attached.is_empty() {
            return Err(ApiError::failed(format!("nothing is attached as {id}")));
        }
        for mac in attached {
            self.name_container(mac, names.clone(), now);
        }
        Ok(done())
    }

    /// Sends the request of an `ipam` command to the allocator, if its arguments are valid.
    fn ipam_call(
        &mut self,
        call: CallId,
        wanted: ReplyKind,
        asked: Result<(ipam::Command, u64), ApiError>,
        now: Instant,
    ) {
        match asked.and_then(|asked| self.addresses.allocator.as_ref().map(|_| asked).ok_or_else(off)) {
            Ok((command, timeout)) => {
                self.addresses.request(Purpose::Call(call, wanted), command, now + millis(timeout), now);
            }
            Err(error) => self.reply(call, Err(error), now),
        }
    }

    /// Returns the addresses that this host holds for an id, including those of its attachments.
    fn addresses_of(&self, id: &str) -> Vec<Ipv4Addr> {
        let allocator = self.addresses.allocator.iter();
        let mut addresses: BTreeSet<Ipv4Addr> = allocator.flat_map(|ipam| ipam.lookup(id)).collect();
        let attached = self.containers.connected().filter(|attachment| attachment.key.id == id);
        addresses.extend(attached.flat_map(|a| a.addresses.iter().map(Ipv4Net::addr)));
        addresses.into_iter().collect()
    }

    /// Finds the addresses of an id: here, or by asking all peers.
    fn lookup(&mut self, call: CallId, id: String, within: Option<Ipv4Net>, now: Instant) {
        if self.addresses.allocator.is_none() {
            return self.reply(call, Err(off()), now);
        }
        let addresses = self.addresses_of(&id);
        if !addresses.is_empty() {
            return self.found(Found { call, id, within, addresses }, now);
        }
        let ours = |name: &PeerName| !self.network.is_other_cluster(*name);
        let peers: BTreeSet<PeerName> = self.network.reachable().filter(ours).collect();
        match self.lookups.begin(call, id.clone(), within, peers.clone(), now) {
            Some(ticket) => {
                let query = Message::Query { ticket, id }.encode();
                for peer in peers {
                    self.network.mesh.unicast(lookup::CHANNEL, peer, query.clone(), now);
                }
            }
            None => self.found(Found { call, id, within, addresses: Vec::new() }, now),
        }
    }

    /// Answers the call of a look-up that has ended.
    pub(super) fn found(&mut self, found: Found, now: Instant) {
        let Found { call, id, within, mut addresses } = found;
        addresses.retain(|address| within.is_none_or(|net| net.contains(address)));
        let result = match addresses.as_slice() {
            [] => Err(ApiError::failed(format!("no address is held for {id}"))),
            [_, ..] => Ok(self.addresses_reply(&addresses)),
        };
        self.reply(call, result, now);
    }

    /// Handles a question of a peer, or its answer to ours.
    pub(super) fn handle_lookup(&mut self, from: PeerName, bytes: &[u8], now: Instant) {
        match Message::decode(bytes) {
            Some(Message::Query { ticket, id }) => {
                let answer = Message::answer(ticket, self.addresses_of(&id).into_iter());
                self.network.mesh.unicast(lookup::CHANNEL, from, answer.encode(), now);
            }
            Some(Message::Answer { ticket, addresses }) => {
                if let Some(found) = self.lookups.answered(from, ticket, addresses) {
                    self.found(found, now);
                }
            }
            Some(Message::WhoIsLost { ticket, peers }) => self.answer_who_is_lost(from, ticket, peers, now),
            Some(Message::Lost { ticket, peers }) => self.take_lost(from, ticket, peers, now),
            None => self.counted.undecodable += 1,
        }
    }

    /// Takes the policies of Kubernetes. Pods may have waited for them.
    fn set_policies(&mut self, call: CallId, policies: Policies, confirmed: BTreeSet<String>, now: Instant) {
        match self.policies.set_cluster(policies, confirmed) {
            Ok(changed) => {
                self.enforce(call, changed, Vec::new());
                self.containers.policies_changed(|options| self.policies.lets_start(options));
            }
            Err(error) => self.reply(call, Err(error), now),
        }
    }

    /// Takes the policies of this host.
    fn apply_policies(&mut self, call: CallId, policies: Vec<Object>, now: Instant) {
        self.policies.set_elsewhere(self.names.elsewhere());
        let here = self.here();
        match self.policies.set_host(policies, &here) {
            Ok((changed, lines)) => self.enforce(call, changed, lines),
            Err(error) => self.reply(call, Err(error), now),
        }
    }

    /// Answers a call when the policies that it has brought are on disk and in force.
    fn enforce(&mut self, call: CallId, changed: bool, lines: Vec<String>) {
        if changed {
            self.durability.change();
        }
        self.wishes.answer_when_applied(call, Pending::Policies(lines));
    }

    /// Returns why no pod can be connected now. That no peer is reachable, or that one belongs to another cluster, is no
    /// reason: the runtime would take the node out of service, and with it the last one that can take over the pods.
    fn cni_status(&self, addresses: bool) -> Result<(), String> {
        // While the bridge is still being set up, a pod waits for it and is connected.
        self.wishes.check(Part::Bridge).transpose()?;
        if self.durability.is_failing() {
            return Err("the state cannot be written to disk".to_owned());
        }
        if !addresses {
            return Ok(());
        }
        let ipam = self.addresses.allocator.as_ref().ok_or("address allocation is off (--range none)")?;
        if let IpamState::Waiting(reason) = ipam.status().state {
            return Err(format!("no addresses yet: {reason}"));
        }
        if ipam.is_exhausted() {
            return Err("no free address is left".to_owned());
        }
        Ok(())
    }

    fn reset(&mut self, call: CallId, force: bool, now: Instant) {
        if self.addresses.allocator.is_none() {
            return self.leave(call, now);
        }
        let purpose = Purpose::Call(call, ReplyKind::Leaving { force });
        self.addresses.request(purpose, ipam::Command::Leave, now + LEAVE_TIMEOUT, now);
    }

    fn leave(&mut self, call: CallId, now: Instant) {
        self.network.mesh.leave(now);
        self.leaving = true;
        self.defer(Deferred::Leave(call), now);
    }
}

fn off() -> ApiError {
    ApiError::failed("address allocation is off (--range none)")
}

/// Returns the addresses in a reply.
fn addresses(reply: ipam::Reply) -> Vec<Ipv4Addr> {
    match reply {
        ipam::Reply::Address(address) => vec![address],
        ipam::Reply::Addresses(addresses) => addresses,
        ipam::Reply::Removed(_) | ipam::Reply::Done => Vec::new(),
    }
}
