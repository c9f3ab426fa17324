//! Carries out the calls of the local API, or refuses them with a clear message.

mod peers;
mod statements;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ipnet::{IpNet, Ipv4Net};
use weft_api::{ApiError, CniName, FloatingAddresses, Request, Response};
use weft_policy::Policies;

use super::arguments::{assignable, optional, with_length_of};
use super::attachments::{Attachment, LinkKey};
use super::containers::Wanted;
use super::counters::Document;
use super::output::done;
use super::waiting::{Call, Failure};
use super::wishes::Pending;
use super::{CallId, Deferred, Inspection, Node, Output, names};
use crate::dataplane::Command;

/// The longest time that a new pod waits for its policies. Usually they are known before it is attached.
const POLICIES_TIMEOUT: Duration = Duration::from_secs(3);

/// When a call that has succeeded is answered.
enum Answer {
    /// At once, because it has changed nothing.
    Now(Response),
    /// When the state is on disk.
    Saved(Response),
    /// When the kernel has followed, too.
    Applied(Pending),
    /// By whoever finishes it.
    Elsewhere,
}

impl Answer {
    fn applied(response: Response) -> Self {
        Self::Applied(Pending::Answer(Ok(response)))
    }
}

impl Node {
    /// Carries out one call. The reply comes as an [`Output::Reply`].
    pub fn handle_call(&mut self, id: CallId, request: Request, now: Instant) {
        for undone in self.waiting.undone_by(&request) {
            self.reply(
                undone,
                Err(ApiError::not_now("it was detached or released while this call waited")),
                now,
            );
        }
        self.attempt(Call { id, request, since: now }, now);
        self.end_turn(now);
    }

    /// Tries to carry out a call. It is answered, or waits for another attempt.
    pub(super) fn attempt(&mut self, call: Call, now: Instant) {
        let id = call.id;
        match self.carry_out(&call, now) {
            Ok(Answer::Now(response)) => self.outputs.push_back(Output::Reply(id, Ok(response))),
            Ok(Answer::Saved(response)) => self.reply(id, Ok(response), now),
            Ok(Answer::Applied(pending)) => self.wishes.answer_when_applied(id, pending),
            Ok(Answer::Elsewhere) => {}
            Err(Failure::Refused(error)) => self.reply(id, Err(self.with_namespaces(error)), now),
            // A runtime tries again, and succeeds once another pod has released its address.
            Err(Failure::Exhausted(text))
                if matches!(call.request, Request::CniAdd(_) | Request::CniLease(_)) =>
            {
                self.reply(id, Err(ApiError::not_now(text)), now);
            }
            Err(Failure::Exhausted(text)) => self.reply(id, Err(ApiError::failed(text)), now),
            Err(Failure::NotYet(text)) => {
                if !self.waiting.keep(call, now) {
                    self.reply(id, Err(ApiError::not_now(text)), now);
                }
            }
            Err(Failure::Undivided(reason)) => {
                if !self.waiting.keep(call, now) {
                    let text = format!("no addresses yet: {}", self.overview(now).waiting_reason(reason));
                    self.reply(id, Err(ApiError::not_now(text)), now);
                }
            }
        }
    }

    fn carry_out(&mut self, call: &Call, now: Instant) -> Result<Answer, Failure> {
        let settings = std::sync::Arc::clone(&self.settings);
        let addresses = &mut self.addresses;
        Ok(match &call.request {
            Request::Status => Answer::Now(Response::Status(Box::new(self.status(now)))),
            Request::Endpoints => Answer::Now(Response::Endpoints(self.overview(now).endpoints())),
            Request::Report => self.request_counters(call.id, Document::Report),
            Request::Metrics => self.request_counters(call.id, Document::Metrics),
            Request::Doctor => {
                self.pass_on(Output::Inspect(call.id, Inspection::Doctor(self.overview(now).doctor())))
            }
            Request::Plan => self.pass_on(Output::Inspect(call.id, Inspection::Plan)),
            Request::Ping { peer, .. } => self.ping(call, peer, now)?,

            Request::PeerAdd { peers, replace } => self.peer_add(peers, *replace, now)?,
            Request::PeerForget { peers } => self.peer_forget(peers, now)?,
            Request::PeerRemove { name, force } => self.peer_remove(name, *force, now)?,
            Request::PeerRemoveLost { names } => self.peer_remove_lost(names, call.since == now, now)?,
            Request::PeerKey { name } => self.peer_key(name.as_deref())?,
            Request::State { statement } => self.make_statement(call, statement, now)?,

            Request::Attach(attach) => self.attach(call, Wanted::container(attach, &settings)?, now)?,
            Request::CniAdd(add) => self.attach(call, Wanted::pod(add, &settings)?, now)?,
            Request::Detach { id, netns, netns_inode } => {
                self.detach(id.clone().or(netns_inode.map(weft_api::attachment_id)), netns, now)?
            }
            Request::CniDel(name) => {
                let key = LinkKey::from(name.clone());
                let detached = self.containers.detach(|attachment| attachment.key == key, addresses, now);
                if detached.is_empty() { Answer::Saved(done()) } else { Answer::applied(done()) }
            }
            Request::CniCheck(name) => Answer::Now(self.containers.check(&name.clone().into())?),
            Request::CniGc { network, valid } => self.collect_garbage(network, valid, now),
            Request::CniStatus { addresses } => {
                self.overview(now).takes_pods(*addresses).map_err(ApiError::not_now)?;
                Answer::Now(done())
            }
            Request::AttachCard { name } => {
                self.lan.check_card(name, now)?;
                self.containers.change_host(|host| host.cards.insert(name.clone()));
                Answer::applied(done())
            }
            Request::DetachCard { name } => {
                let was_attached = self.containers.change_host(|host| host.cards.remove(name));
                let remark = (!was_attached).then(|| format!("the card {name} is not attached"));
                Answer::applied(Response::Done(remark.into_iter().collect()))
            }
            Request::SetNames { id, names } => {
                self.containers.set_names(id, &names::checked(names)?)?;
                Answer::Saved(done())
            }

            Request::Expose { cidr } => {
                let wanted = cidr.as_ref().map(|cidr| with_length_of(settings.range, cidr)).transpose()?;
                self.containers.change_host(|host| host.expose(wanted, addresses, &settings, now))?;
                Answer::applied(settings.addresses_reply(&self.containers.host().exposed))
            }
            Request::Hide if self.lan.needs_gateway(&self.containers) => {
                let text = "this host needs its address for the addresses that `weft publish` and `weft egress` list: remove those first";
                return Err(ApiError::failed(text).into());
            }
            Request::Hide => {
                let is_gateway = self.containers.iter().any(|attachment| attachment.default_route);
                Answer::applied(Response::Done(
                    self.containers.change_host(|host| host.hide(is_gateway, addresses, now)),
                ))
            }
            Request::CniInstalled => self.prepare_for_pods(now)?,
            Request::CniLease(lease) => {
                let given =
                    self.containers.change_host(|host| host.lease(lease, addresses, &settings, now))?;
                Answer::Saved(settings.addresses_reply(&given))
            }
            Request::CniRelease(name) => {
                self.containers
                    .change_host(|host| host.end_leases(|id, _| id == name.lease_id(), addresses, now));
                Answer::Saved(done())
            }

            Request::IpamAllocate { id, cidr, .. } => {
                let within = optional(cidr.as_deref())?.map(|net| net.trunc());
                let address = addresses.allocator()?.allocate(id, within, now)?;
                Answer::Saved(settings.addresses_reply(&settings.with_length(&[address])))
            }
            Request::IpamClaim { id, cidr, .. } => {
                let address = assignable(cidr)?.addr();
                addresses.allocator()?.claim(id, &[address], now)?;
                Answer::Saved(settings.addresses_reply(&settings.with_length(&[address])))
            }
            Request::IpamRelease { id, cidr } => {
                if self.containers.uses(id) {
                    return Err(ApiError::failed(format!(
                        "{id} is attached and uses its addresses: detach it first"
                    ))
                    .into());
                }
                let address = optional(cidr.as_deref())?.map(|net| net.addr());
                addresses.allocator()?.release(id, address, now);
                Answer::Saved(done())
            }
            Request::IpamLookup { id, cidr } => self.look_up(id, optional(cidr.as_deref())?)?,
            Request::Prime { .. } => {
                addresses.allocator()?.prime(now)?;
                Answer::Saved(done())
            }

            Request::SetPolicies { policies, confirmed } => {
                self.set_policies(Policies::clone(policies), confirmed.clone())?
            }
            Request::SetProblems { problems } => {
                self.observed.told_problems.clone_from(problems);
                Answer::Now(done())
            }
            Request::SetServices { services } => {
                let exits = self.lan.kubernetes().exits.clone();
                self.set_floating(FloatingAddresses { services: services.clone(), exits })
            }
            Request::SetPodAddresses(told) => {
                self.reservations.set_pods(told, &mut self.network.mesh, now);
                self.observed.told_mistakes.clone_from(&told.mistakes);
                let services = self.lan.kubernetes().services.clone();
                self.set_floating(FloatingAddresses { services, exits: told.exits.clone() })
            }
            Request::PolicyDrops => Answer::Now(Response::Refused(self.refusals.all(&self.network))),
            Request::PolicyShow => {
                Answer::Now(Response::Policies(self.policies.resolved().views(&self.everybody())))
            }
            Request::PolicyTest { from, to, port } => Answer::Now(Response::Judgement(
                self.policies.resolved().judge((from, to, port), &self.everybody())?,
            )),

            Request::Stop => {
                self.outputs.push_back(Output::Reply(call.id, Ok(done())));
                self.pass_on(Output::Stop)
            }
            Request::Reset { force } => self.reset(call, *force, now)?,
        })
    }

    fn pass_on(&mut self, output: Output) -> Answer {
        self.outputs.push_back(output);
        Answer::Elsewhere
    }

    /// Requests the counters of the data half. The call is answered when they arrive.
    fn request_counters(&mut self, call: CallId, document: Document) -> Answer {
        self.observed.counting.push((call, document));
        self.pass_on(Output::Data(Command::Counters))
    }

    /// Has the kernel task connect a container. A pod waits for its policies, and is refused if they do not come.
    fn attach(&mut self, call: &Call, mut wanted: Wanted, now: Instant) -> Result<Answer, Failure> {
        if let Some(pod) = wanted.attachment.pod_name()
            && !self.policies.lets_start(pod, wanted.pod_uid.as_deref())
        {
            let text = format!(
                "the network policies of pod {}/{} are not known yet; if this lasts, read the log of weft-kube on this node",
                pod.namespace, pod.name
            );
            let waits = now < call.since + POLICIES_TIMEOUT;
            return Err(if waits { Failure::NotYet(text) } else { ApiError::not_now(text).into() });
        }
        if wanted.pod_uid.is_none() && self.network.may_miss_news() {
            return Err(Failure::NotYet("the policies of the cluster are not known yet".to_owned()));
        }
        if self.lan.has_exit_for(&wanted.attachment) {
            self.become_gateway(now)?;
        }
        let pod = self.choose_fixed_address(&mut wanted, now)?;
        let link = self.containers.attach(call.id, &wanted, &mut self.addresses, now)?;
        if let Some((pod, IpNet::V4(net))) = pod.zip(link.addresses.first()) {
            self.reservations.reserve(&pod, net.addr(), &mut self.network.mesh, now);
        }
        // The kernel locks and isolates a container before it is connected.
        self.follow_changes(now);
        self.wish();
        Ok(self.pass_on(Output::Connect(call.id, Box::new(link))))
    }

    /// Gives a pod the address that is reserved for it. Returns its name if it is new and has left the choice to us.
    fn choose_fixed_address(&mut self, wanted: &mut Wanted, now: Instant) -> Result<Option<String>, Failure> {
        let key = &wanted.attachment.key;
        let is_open = wanted.takes_any_address() && self.containers.iter().all(|known| known.key != *key);
        let Some(pod) = wanted.attachment.pod_name().filter(|_| is_open).map(ToString::to_string) else {
            return Ok(None);
        };
        let fixed = self.reservations.claim(&pod, &key.allocation_id(), &mut self.addresses, now)?;
        wanted.attachment.addresses = self.settings.with_length(fixed.as_slice());
        Ok(Some(pod))
    }

    /// Takes the floating addresses that Kubernetes wants.
    fn set_floating(&mut self, addresses: FloatingAddresses) -> Answer {
        if *self.lan.kubernetes() != addresses {
            self.lan.set_wanted(addresses, &self.network.mesh);
            self.durability.change();
        }
        Answer::Saved(done())
    }

    /// Names the user of an address by its namespace, by which people know a container.
    fn with_namespaces(&self, mut error: ApiError) -> ApiError {
        for user in self.containers.iter().filter(|user| !user.netns.is_empty()) {
            let by = |name: &str| format!("in use by {name} on");
            error.message = error.message.replace(&by(&user.key.id), &by(&user.netns));
        }
        error
    }

    /// Disconnects all interfaces of an id. If the namespace no longer exists, only its name is known.
    fn detach(&mut self, id: Option<String>, netns: &str, now: Instant) -> Result<Answer, ApiError> {
        let is_meant = |one: &Attachment| id.as_ref().map_or(one.netns == netns, |id| one.key.id == *id);
        if !self.containers.detach(is_meant, &mut self.addresses, now).is_empty() {
            return Ok(Answer::applied(done()));
        }
        if let Some(LinkKey { id, .. }) =
            self.containers.iter().find(|one| one.netns == netns).map(|one| &one.key)
        {
            return Err(ApiError::failed(format!("{netns} is attached under the id {id}: use --id {id}")));
        }
        let text = format!(
            "nothing is attached as {}; `weft status attachments` lists what is",
            id.as_deref().unwrap_or(netns)
        );
        Ok(Answer::Saved(Response::Done(vec![text])))
    }

    /// Removes the pods and leases of a network that are not listed as valid.
    fn collect_garbage(&mut self, network: &str, valid: &[CniName], now: Instant) -> Answer {
        let leased: BTreeSet<String> = valid.iter().map(CniName::lease_id).collect();
        let used: BTreeSet<LinkKey> = valid.iter().cloned().map(LinkKey::from).collect();
        let is_garbage = |one: &Attachment| {
            one.pod.as_ref().is_some_and(|pod| pod.network == network) && !used.contains(&one.key)
        };
        let pods = self.containers.detach(is_garbage, &mut self.addresses, now);
        let leases = self.containers.change_host(|host| {
            host.end_leases(|id, of| of == network && !leased.contains(id), &mut self.addresses, now)
        });
        let pods = pods.iter().map(|key| format!("removed {} of {}", key.ifname, key.id));
        let leases = leases.iter().map(|id| format!("released the addresses of {id}"));
        Answer::Saved(Response::Done(pods.chain(leases).collect()))
    }

    /// Gives the host an address on the bridge before its first pod, which it also uses when it connects to a service.
    fn prepare_for_pods(&mut self, now: Instant) -> Result<Answer, Failure> {
        // Alone, the host has no pods to reach, and would found a cluster that cannot be joined with others later.
        let is_alone = self.network.reachable().next().is_none();
        self.containers.change_host(|host| {
            host.outward = true;
            if is_alone && host.lacks_gateway(&self.settings) {
                return Err(Failure::NotYet("the host has no address on the bridge yet".to_owned()));
            }
            host.find_gateway(&mut self.addresses, &self.settings, now)
        })?;
        Ok(Answer::Saved(done()))
    }

    /// Finds the addresses that this host holds for an id, including those of its attachments.
    fn look_up(&mut self, id: &str, within: Option<Ipv4Net>) -> Result<Answer, ApiError> {
        let mut addresses: BTreeSet<_> = self.addresses.allocator()?.lookup(id).collect();
        let attached = self.containers.connected().filter(|attachment| attachment.key.id == id);
        addresses.extend(attached.flat_map(|attachment| attachment.addresses.iter().map(Ipv4Net::addr)));
        addresses.retain(|address| within.is_none_or(|net| net.contains(address)));
        if addresses.is_empty() {
            return Err(ApiError::failed(format!("no address is held for {id} on this host")));
        }
        Ok(Answer::Saved(
            self.settings.addresses_reply(&self.settings.with_length(&Vec::from_iter(addresses))),
        ))
    }

    /// Takes the policies of Kubernetes.
    fn set_policies(&mut self, policies: Policies, confirmed: BTreeSet<String>) -> Result<Answer, ApiError> {
        if self.policies.set_cluster(policies, confirmed)? {
            self.durability.change();
        }
        Ok(Answer::Applied(Pending::Policies(Vec::new())))
    }

    /// Hands over the addresses and leaves the cluster; with `force` also if nobody has taken them in time.
    fn reset(&mut self, call: &Call, force: bool, now: Instant) -> Result<Answer, Failure> {
        match self.addresses.allocator.as_mut().map_or(Ok(()), |allocator| allocator.leave(now)) {
            Err(error) if force && now >= call.since + call.request.timeout() => {
                tracing::warn!(%error, "leaving the cluster although no peer has taken over the addresses");
            }
            result => result?,
        }
        self.network.mesh.leave(now);
        self.defer(Deferred::Leave(call.id), now);
        Ok(Answer::Elsewhere)
    }
}
