//! Carries out the calls of the local API, or refuses them with a clear message.
//!
//! The two calls that attach a container are not here: the kernel task finishes them, so `Node::attach` begins them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use ipnet::Ipv4Net;
use weft_api::{ApiError, CniName, FloatingAddresses, Request, Response, parse_full_name};
use weft_gossip::Statement;
use weft_policy::Policies;

use super::arguments::{assignable, optional, with_length_of};
use super::attachments::{Attachment, LinkKey};
use super::counters::{Document, Observed};
use super::durability::Durability;
use super::local::LocalHost;
use super::output::done;
use super::overview::Overview;
use super::peers::Peers;
use super::waiting::{Call, Failure};
use super::wishes::Pending;
use super::{CallId, Deferred, Inspection, Output, names};
use crate::config::Token;
use crate::dataplane::Command;
use crate::facts::{Egress, PolicySet, Published};

/// When a call that has succeeded is answered.
pub(super) enum Answer {
    /// At once, because it has changed nothing.
    Now(Response),
    /// When the state is on disk.
    Saved(Response),
    /// When the kernel has followed, too.
    Applied(Pending),
    /// By whoever carries out this output.
    PassedOn(Output),
    /// At once, and then the router ends.
    Stop,
    /// When the state is on disk, and the daemon has removed everything.
    Leave,
}

impl Answer {
    fn applied(response: Response) -> Self {
        Self::Applied(Pending::Answer(Ok(response)))
    }
}

/// What a call may read and change. It cannot answer by itself: it returns an [`Answer`], which says when the caller may hear of it.
pub(super) struct Calls<'a> {
    pub(super) peers: &'a mut Peers,
    pub(super) local: &'a mut LocalHost,
    pub(super) observed: &'a mut Observed,
    pub(super) durability: &'a mut Durability<Deferred>,
}

impl Calls<'_> {
    /// Tries to carry out a call.
    pub(super) fn carry_out(&mut self, call: &Call, now: Instant) -> Result<Answer, Failure> {
        let settings = Arc::clone(&self.local.settings);
        let addresses = &mut self.peers.addresses;
        Ok(match &call.request {
            Request::Status => Answer::Now(Response::Status(Box::new(self.overview(now).status()))),
            Request::Endpoints => Answer::Now(Response::Endpoints(self.overview(now).endpoints())),
            Request::Report => self.request_counters(call.id, Document::Report),
            Request::Metrics => self.request_counters(call.id, Document::Metrics),
            Request::Doctor => {
                Answer::PassedOn(Output::Inspect(call.id, Inspection::Doctor(self.overview(now).doctor())))
            }
            Request::Plan => Answer::PassedOn(Output::Inspect(call.id, Inspection::Plan)),
            Request::Ping { peer, .. } => Answer::PassedOn(self.peers.ping(call, peer, now)?),

            Request::PeerAdd { peers, replace } => {
                self.peers.add_targets(peers, *replace, now)?;
                self.save(done())
            }
            Request::PeerForget { peers } => {
                self.peers.forget_targets(peers, now)?;
                self.save(done())
            }
            Request::PeerRemove { name, force } => Answer::Saved(self.peers.remove(name, *force, now)?),
            Request::PeerRemoveLost { names } => {
                Answer::Saved(self.peers.remove_if_lost(names, call.since == now, now)?)
            }
            Request::PeerKey { name } => Answer::Now(self.peers.key(name.as_deref())?),
            Request::State { statement } => self.make_statement(call, statement, now)?,

            Request::Attach(_) | Request::CniAdd(_) => {
                return Err(ApiError::failed("only `Node::attach` can attach a container").into());
            }
            Request::Detach { id, netns, netns_inode } => {
                self.detach(id.clone().or(netns_inode.map(weft_api::attachment_id)), netns, now)?
            }
            Request::CniDel(name) => {
                let key = LinkKey::from(name.clone());
                let detached =
                    self.local.containers.detach(|attachment| attachment.key == key, addresses, now);
                if detached.is_empty() { Answer::Saved(done()) } else { Answer::applied(done()) }
            }
            Request::CniCheck(name) => Answer::Now(self.local.containers.check(&name.clone().into())?),
            Request::CniGc { network, valid } => self.collect_garbage(network, valid, now),
            Request::CniStatus { addresses } => {
                self.overview(now).takes_pods(*addresses).map_err(ApiError::not_now)?;
                Answer::Now(done())
            }
            Request::AttachCard { name } => {
                self.local.lan.check_card(name, now)?;
                self.local.containers.change_host(|host| host.cards.insert(name.clone()));
                Answer::applied(done())
            }
            Request::DetachCard { name } => {
                let was_attached = self.local.containers.change_host(|host| host.cards.remove(name));
                let remark = (!was_attached).then(|| format!("the card {name} is not attached"));
                Answer::applied(Response::Done(remark.into_iter().collect()))
            }
            Request::SetNames { id, names } => {
                self.local.containers.set_names(id, &names::checked(names)?)?;
                Answer::Saved(done())
            }

            Request::Expose { cidr } => {
                let wanted = cidr.as_ref().map(|cidr| with_length_of(settings.range, cidr)).transpose()?;
                self.local.containers.change_host(|host| host.expose(wanted, addresses, &settings, now))?;
                Answer::applied(settings.addresses_reply(&self.local.containers.host().exposed))
            }
            Request::Hide if self.local.lan.needs_gateway(&self.local.containers) => {
                let text = "this host needs its address for the addresses that `weft publish` and `weft egress` list: remove those first";
                return Err(ApiError::failed(text).into());
            }
            Request::Hide => {
                let is_gateway = self.local.containers.iter().any(|attachment| attachment.default_route);
                Answer::applied(Response::Done(
                    self.local.containers.change_host(|host| host.hide(is_gateway, addresses, now)),
                ))
            }
            Request::CniInstalled => self.prepare_for_pods(now)?,
            Request::CniLease(lease) => {
                let given =
                    self.local.containers.change_host(|host| host.lease(lease, addresses, &settings, now))?;
                Answer::Saved(settings.addresses_reply(&given))
            }
            Request::CniRelease(name) => {
                self.local
                    .containers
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
                if self.local.containers.uses(id) {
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
                let exits = self.local.lan.kubernetes().exits.clone();
                self.set_floating(FloatingAddresses { services: services.clone(), exits })
            }
            Request::SetPodAddresses(told) => {
                self.local.reservations.set_pods(told, &mut self.peers.network.mesh, now);
                self.observed.told_mistakes.clone_from(&told.mistakes);
                let services = self.local.lan.kubernetes().services.clone();
                self.set_floating(FloatingAddresses { services, exits: told.exits.clone() })
            }
            Request::PolicyDrops => {
                Answer::Now(Response::Refused(self.local.refusals.all(&self.peers.network)))
            }
            Request::PolicyShow => {
                Answer::Now(Response::Policies(self.local.policies.resolved().views(&self.local.everybody())))
            }
            Request::PolicyTest { from, to, port } => Answer::Now(Response::Judgement(
                self.local.policies.resolved().judge((from, to, port), &self.local.everybody())?,
            )),

            Request::Stop => Answer::Stop,
            Request::Reset { force } => {
                self.peers.leave(call, *force, now)?;
                Answer::Leave
            }
        })
    }

    fn overview(&self, now: Instant) -> Overview<'_> {
        Overview::new(self.peers, self.local, self.observed, self.durability.is_failing(), now)
    }

    /// Notes that the call has changed the state, and answers it when that is on disk.
    fn save(&mut self, response: Response) -> Answer {
        self.durability.change();
        Answer::Saved(response)
    }

    /// Requests the counters of the data half. The call is answered when they arrive.
    fn request_counters(&mut self, call: CallId, document: Document) -> Answer {
        self.observed.counting.push((call, document));
        Answer::PassedOn(Output::Data(Command::Counters))
    }

    /// Takes the floating addresses that Kubernetes wants.
    fn set_floating(&mut self, addresses: FloatingAddresses) -> Answer {
        if *self.local.lan.kubernetes() != addresses {
            self.local.lan.set_wanted(addresses, &self.peers.network.mesh);
            self.durability.change();
        }
        Answer::Saved(done())
    }

    /// Disconnects all interfaces of an id. If the namespace no longer exists, only its name is known.
    fn detach(&mut self, id: Option<String>, netns: &str, now: Instant) -> Result<Answer, ApiError> {
        let is_meant = |one: &Attachment| id.as_ref().map_or(one.netns == netns, |id| one.key.id == *id);
        if !self.local.containers.detach(is_meant, &mut self.peers.addresses, now).is_empty() {
            return Ok(Answer::applied(done()));
        }
        if let Some(LinkKey { id, .. }) =
            self.local.containers.iter().find(|one| one.netns == netns).map(|one| &one.key)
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
        let pods = self.local.containers.detach(is_garbage, &mut self.peers.addresses, now);
        let leases = self.local.containers.change_host(|host| {
            host.end_leases(|id, of| of == network && !leased.contains(id), &mut self.peers.addresses, now)
        });
        let pods = pods.iter().map(|key| format!("removed {} of {}", key.ifname, key.id));
        let leases = leases.iter().map(|id| format!("released the addresses of {id}"));
        Answer::Saved(Response::Done(pods.chain(leases).collect()))
    }

    /// Gives the host an address on the bridge before its first pod, which it also uses when it connects to a service.
    fn prepare_for_pods(&mut self, now: Instant) -> Result<Answer, Failure> {
        // Alone, the host has no pods to reach, and would found a cluster that cannot be joined with others later.
        let is_alone = self.peers.network.reachable().next().is_none();
        self.local.containers.change_host(|host| {
            host.outward = true;
            if is_alone && host.lacks_gateway(&self.local.settings) {
                return Err(Failure::NotYet("the host has no address on the bridge yet".to_owned()));
            }
            host.find_gateway(&mut self.peers.addresses, &self.local.settings, now)
        })?;
        Ok(Answer::Saved(done()))
    }

    /// Finds the addresses that this host holds for an id, including those of its attachments.
    fn look_up(&mut self, id: &str, within: Option<Ipv4Net>) -> Result<Answer, ApiError> {
        let mut addresses: BTreeSet<_> = self.peers.addresses.allocator()?.lookup(id).collect();
        let attached = self.local.containers.connected().filter(|attachment| attachment.key.id == id);
        addresses.extend(attached.flat_map(|attachment| attachment.addresses.iter().map(Ipv4Net::addr)));
        addresses.retain(|address| within.is_none_or(|net| net.contains(address)));
        if addresses.is_empty() {
            return Err(ApiError::failed(format!("no address is held for {id} on this host")));
        }
        Ok(Answer::Saved(
            self.local.settings.addresses_reply(&self.local.settings.with_length(&Vec::from_iter(addresses))),
        ))
    }

    /// Takes the policies of Kubernetes.
    fn set_policies(&mut self, policies: Policies, confirmed: BTreeSet<String>) -> Result<Answer, ApiError> {
        if self.local.policies.set_cluster(policies, confirmed)? {
            self.durability.change();
        }
        Ok(Answer::Applied(Pending::Policies(Vec::new())))
    }

    /// Checks a statement, and tells all routers of it.
    fn make_statement(&mut self, call: &Call, text: &str, now: Instant) -> Result<Answer, Failure> {
        let bytes = Token::Statement.read(text).map_err(|error| ApiError::usage(error.to_string()))?;
        let unreadable = || ApiError::usage("another version of Weft has made this statement");
        let statement = Statement::decode(&bytes).ok_or_else(unreadable)?;
        if !self.peers.network.mesh.statements().obeys(&statement) {
            let text = "this cluster has an operator, and takes only what he has signed: name his key with --key-file";
            return Err(ApiError::failed(text).into());
        }
        if let Some((key, Some(membership))) = statement.read() {
            let decided = self.peers.decide_membership(statement, &key, membership, now)?;
            return Ok(self.save(decided));
        }
        if self.peers.network.may_miss_news() {
            return Err(Failure::NotYet("the router has not heard yet what the cluster has now".to_owned()));
        }
        let answer = if let Some((name, set)) = statement.read::<PolicySet>() {
            let lines = self.local.policies.sets().check(&name, set.as_ref(), &self.local.everybody())?;
            self.local.policies.note_given(false);
            Answer::Applied(Pending::Policies(lines))
        } else if let Some(((address, _), to)) = statement.read::<Published>() {
            self.check_floating(to.map(|to| (address.ip(), to.name)), call, now)?
        } else if let Some(((name, _), egress)) = statement.read::<Egress>() {
            self.check_floating(egress.map(|Egress(address)| (address, name)), call, now)?
        } else {
            return Err(unreadable().into());
        };
        self.peers.network.mesh.state(statement.clone(), now).map_err(ApiError::failed)?;
        if !self.peers.network.mesh.statements().agree_with(&statement) {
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
        self.local.lan.check_address(address, call.since, &self.peers.network, now)?;
        let mut lines = Vec::new();
        if !self.local.names.has(&name) {
            lines.push(format!("no container is called {name} yet"));
            lines.extend(
                self.local
                    .names
                    .in_a_group(&name)
                    .map(|full| format!("to name a container of a group or Compose project, write {full}")),
            );
        }
        Ok(Answer::applied(Response::Done(lines)))
    }
}
