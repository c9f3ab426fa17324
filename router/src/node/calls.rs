//! Handlers for the calls of the local API.
//!
//! [`Calls::execute`] dispatches on the [`Request`], and the handlers follow, grouped by topic. The
//! two calls that attach a container complete in the reconciler, so they are handled by
//! `Node::begin_attach` instead. The handlers for cluster entries are in `entries.rs`.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use ipnet::{IpNet, Ipv4Net};
use weft_api::{
    ApiError, CniLease, CniName, ContainerLabels, DockerHeartbeat, PodAddresses, PolicyUpdate,
    Problem, Request, Response, SentPolicies, ServiceAddress, Vips, selectable_labels,
};
use weft_gossip::TokenOptions;
use weft_sleeve::dataplane::Command;

use super::local::LocalHost;
use super::{Deferred, Output};
use crate::api::{Call, Failure, done};
use crate::config::parse_keyring;
use crate::containers::arguments::{assignable, optional, with_length_of};
use crate::containers::attachments::{Attachment, LinkKey};
use crate::containers::names;
use crate::peers::{Peers, Removal};
use crate::policy::Lagging;
use crate::reconcile::{Inspection, KernelStatus, Pending, UpdateTracker};
use crate::status::counters::{Document, Observations};
use crate::status::{Overview, verdict};
use crate::store::Durability;

/// The longest time that a call waits for the reachable hosts to enforce the applied policies.
const LAGGING_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a successful call. The variant determines when the reply is sent.
pub(super) enum Success {
    /// Reply immediately, because the call changed no persistent state.
    Now(Response),
    /// Reply once the state is on disk.
    Saved(Response),
    /// Reply once the state is on disk and the reconciler has applied the change.
    Applied(Pending),
    /// Emit this output; the component that executes it sends the reply.
    PassedOn(Output),
    /// Reply immediately, then stop the router.
    Stop,
    /// Reply once the state is on disk and the daemon has torn down the kernel objects.
    Leave,
}

impl Success {
    pub(super) fn applied(response: Response) -> Self {
        Self::Applied(Pending::Answer(Ok(response)))
    }
}

/// The result of one attempt to execute a call.
pub(super) type Attempt = Result<Success, Failure>;

/// The context of an API handler: the call and the state it may use. Handlers return a [`Success`]
/// instead of replying.
pub(super) struct Calls<'a> {
    pub(super) peers: &'a mut Peers,
    pub(super) local: &'a mut LocalHost,
    pub(super) updates: &'a UpdateTracker,
    pub(super) observed: &'a mut Observations,
    pub(super) durability: &'a mut Durability<Deferred>,
    pub(super) call: &'a Call,
    pub(super) now: Instant,
}

impl Calls<'_> {
    /// Tries to execute the call's request.
    pub(super) fn execute(&mut self, request: &Request) -> Attempt {
        use Success::Now;
        match request {
            Request::Status => Ok(Now(Response::Status(Box::new(self.overview().status())))),
            Request::Endpoints => Ok(Now(Response::Endpoints(self.overview().endpoints()))),
            Request::Report => Ok(self.request_counters(Document::Report)),
            Request::Metrics => Ok(self.request_counters(Document::Metrics)),
            Request::Health => Ok(self.request_counters(Document::Health)),
            Request::Settings => reject("only the daemon knows how it was launched"),
            Request::Doctor => Ok(self.doctor()),
            Request::Plan => Ok(self.inspect(Inspection::Plan)),
            Request::Ping { peer, .. } => self.ping(peer),
            Request::PeerAdd { peers, replace } => self.add_targets(peers, *replace),
            Request::PeerForget { peers } => self.forget_targets(peers),
            Request::PeerRemove {
                name,
                force,
                may_return,
            } => self.remove_peer(name, *force, *may_return),
            Request::PeerRemoveLost { names } => self.remove_lost_peers(names),
            Request::PeerResolve { name } => self.resolve_peer(name),
            Request::PeerAuthorize => self.decide(Peers::authorize_pending),
            Request::TokenIssue {
                ttl_ms,
                reusable,
                admin,
            } => self.issue_token(*ttl_ms, *reusable, *admin),
            Request::TokenList => Ok(Now(self.peers.list_tokens())),
            Request::TokenRevoke { id } => self.decide(|peers, now| peers.revoke_token(id, now)),
            Request::Join { keys, hints } => self.join(keys, hints),
            Request::WithSecret { secret, request } => self.execute_with(&secret.0, request),
            Request::SetClusterEntries { entries } => self.set_cluster_entries(entries),
            Request::CheckClusterEntries { entries } => self.check_cluster_entries(entries),
            Request::VerifyClusterEntries { entries } => self.verify_cluster_entries(entries),
            Request::ClusterEntries => self.list_cluster_entries(),
            Request::RenewClusterEntries { without, force } => {
                self.renew_cluster_entries(without, *force)
            }
            Request::KeepClusterEntry { name } => self.keep_cluster_entry(name),
            Request::Attach(_) | Request::CniAdd(_) | Request::DockerAttach(_) => {
                reject("only `Node` can attach a container")
            }
            Request::Batch { .. } => reject("a batch cannot be part of another request"),
            Request::Detach {
                id,
                netns,
                netns_inode,
            } => self.detach(id.clone(), netns, *netns_inode),
            Request::SetNames {
                id,
                names,
                labels,
                image_labels,
            } => self.set_names(id, names, labels, image_labels),
            Request::Register { id, registration } => self.register(id, registration),
            Request::SetListing { id, listing } => {
                self.local.containers.set_listing(id, listing)?;
                Ok(Success::Saved(done()))
            }
            Request::DockerHost => {
                let has_dns = self.overview().answers_names();
                Ok(Now(self.local.containers.docker_host(has_dns)))
            }
            Request::DockerMembers { known } => self.docker_members(*known),
            Request::DockerAttachments => Ok(Now(self.local.containers.docker_attachments())),
            Request::DockerEndpoints { netns } => {
                Ok(Now(self.local.containers.docker_endpoints(netns)))
            }
            Request::DockerRecover { id, endpoint } => {
                self.local
                    .containers
                    .recover_docker_endpoint(id, endpoint)?;
                Ok(Success::Saved(done()))
            }
            Request::DockerHeartbeat(heartbeat) => Ok(self.note_docker_plugin(heartbeat)),
            Request::DockerNamespaces => Ok(Now(Response::DockerNamespaces(
                self.local.docker.namespaces(),
            ))),
            Request::DockerPorts => Ok(Now(Response::DockerPorts(
                self.local.docker.ports().cloned().unwrap_or_default(),
            ))),
            Request::CniDel(name) => Ok(self.detach_pod(&name.clone().into())),
            Request::CniCheck(name) => {
                Ok(Now(self.local.containers.check(&name.clone().into())?))
            }
            Request::CniGc { network, valid } => Ok(self.collect_garbage(network, valid)),
            Request::CniStatus { addresses } => self.check_takes_pods(*addresses),
            Request::CniInstalled => self.prepare_for_pods(),
            Request::CniLease(lease) => self.lease(lease),
            Request::CniRelease(name) => Ok(self.end_lease(name)),
            Request::Expose { cidr } => self.expose(cidr.as_deref()),
            Request::Hide => self.hide(),
            Request::IpamAllocate { id, cidr, .. } => self.allocate(id, optional(cidr.as_deref())?),
            Request::IpamClaim { id, cidr, .. } => self.claim(id, assignable(cidr)?.addr()),
            Request::IpamRelease { id, cidr } => self.release(id, cidr.as_deref()),
            Request::IpamLookup { id, cidr } => self.look_up(id, optional(cidr.as_deref())?),
            Request::IpamStopped { cidr } => Ok(self.list_stopped(optional(Some(cidr))?)),
            Request::Found { force } => self.found(*force),
            Request::Prime { .. } => self.prime(),
            Request::UpdatePolicies(update) => self.update_policies(update),
            Request::SetProblems { problems } => Ok(self.set_problems(problems)),
            Request::SetApiServers { addresses } => {
                let addresses = addresses.iter().copied().collect();
                self.local.routes.set_api_servers(addresses);
                Ok(Success::applied(done()))
            }
            Request::SetServiceRanges { ranges } => Ok(self.set_service_ranges(ranges)),
            Request::SetServices { services } => Ok(self.set_services(services)),
            Request::SetPodAddresses(pods) => Ok(self.set_pod_addresses(pods)),
            Request::PolicyDrops => Ok(Now(Response::Denied(
                self.local.denials.all(&self.peers.network),
            ))),
            Request::PolicyVerify => self.verify_policies(),
            Request::PolicyShow => Ok(self.show_policies()),
            Request::AppliedPolicies => self.applied_policies(),
            Request::PolicyTest { from, to, port } => self.test_policies(from, to, port),
            Request::Stop => Ok(Success::Stop),
            Request::Reset { force } => self.reset(*force),
        }
    }

    fn overview(&self) -> Overview<'_> {
        self.local.overview(
            self.peers,
            self.updates,
            self.observed,
            self.durability.is_failing(),
            self.now,
        )
    }

    /// Marks the state as changed, and defers the reply until it is on disk.
    pub(super) fn save(&mut self, response: Response) -> Success {
        self.durability.change();
        Success::Saved(response)
    }

    /// Requests the data plane's counters. The call is answered when they arrive.
    fn request_counters(&mut self, document: Document) -> Success {
        self.observed.counting.push((self.call.id, document));
        Success::PassedOn(Output::Data(Command::Counters))
    }

    fn doctor(&self) -> Success {
        let diagnosis = self.overview().doctor();
        let reported = self.updates.status().map(KernelStatus::lines);
        self.inspect(Inspection::Doctor(diagnosis, reported.unwrap_or_default()))
    }

    fn inspect(&self, inspection: Inspection) -> Success {
        Success::PassedOn(Output::Inspect(self.call.id, inspection))
    }

    // Calls that manage peers.

    /// Executes a request with the secret from `--key-file`, which lets this router sign as an
    /// admin for this attempt only.
    fn execute_with(&mut self, secret: &str, request: &Request) -> Attempt {
        let keyring = parse_keyring(secret)
            .map_err(|error| ApiError::usage(format!("--key-file: {error}")))?;
        self.peers
            .network
            .mesh
            .borrow_secrets(keyring)
            .map_err(|error| ApiError::failed(format!("--key-file: {error}")))?;
        let result = self.execute(request);
        self.peers.network.mesh.return_secrets();
        result
    }

    /// Changes who belongs to the cluster, and replies once that is on disk.
    fn decide(
        &mut self,
        change: impl FnOnce(&mut Peers, Instant) -> Result<Response, Failure>,
    ) -> Attempt {
        let response = change(self.peers, self.now)?;
        Ok(self.save(response))
    }

    fn issue_token(&mut self, ttl_ms: u64, is_reusable: bool, is_admin: bool) -> Attempt {
        let options = TokenOptions {
            ttl: Duration::from_millis(ttl_ms),
            is_reusable,
            is_admin,
        };
        self.decide(|peers, now| peers.issue_token(options, now))
    }

    fn found(&mut self, force: bool) -> Attempt {
        let founded = self.peers.found_on_request(force, self.now)?;
        Ok(self.save(founded))
    }

    fn add_targets(&mut self, peers: &[String], replace: bool) -> Attempt {
        self.peers.add_targets(peers, replace, self.now)?;
        Ok(self.save(done()))
    }

    fn forget_targets(&mut self, peers: &[String]) -> Attempt {
        let notes = self.peers.forget_targets(peers, self.now)?;
        Ok(self.save(Response::Done(notes)))
    }

    /// Joins a cluster with the `keys` of a join token. `hints` are addresses to dial.
    fn join(&mut self, keys: &[weft_api::Sensitive], hints: &[String]) -> Attempt {
        if !hints.is_empty() {
            self.durability.change();
        }
        self.decide(|peers, now| peers.join(keys, hints, now))
    }

    fn ping(&mut self, peer: &str) -> Attempt {
        let output = self.peers.ping(self.call, peer, self.now)?;
        Ok(Success::PassedOn(output.into()))
    }

    fn resolve_peer(&self, name: &str) -> Attempt {
        let peer = self.peers.resolve(name).or_else(|error| {
            // A route outlives its announcer, which an admin must name to withdraw it.
            let routes = &self.local.routes;
            routes
                .former_announcer(name, &self.peers.network)
                .ok_or(error)
        })?;
        Ok(Success::Now(Response::PeerName(peer.to_string())))
    }

    fn remove_peer(&mut self, name: &str, force: bool, may_return: bool) -> Attempt {
        let removal = Removal {
            force,
            may_return,
            since: self.call.since,
        };
        let vips = &self.local.vips;
        let response = vips.remove_peer(name, removal, self.peers, self.now)?;
        Ok(self.save(response))
    }

    fn remove_lost_peers(&mut self, names: &[String]) -> Attempt {
        let is_first_attempt = self.call.since == self.now;
        self.peers
            .remove_if_lost(names, is_first_attempt, self.now)
            .map(Success::Saved)
    }

    fn reset(&mut self, force: bool) -> Attempt {
        if !force {
            self.peers.check_can_leave(self.call, self.now)?;
        }
        Ok(Success::Leave)
    }

    // Calls that manage containers and pods.

    /// Detaches all interfaces of a container id. A namespace that no longer exists is matched by
    /// its path.
    fn detach(&mut self, id: Option<String>, netns: &str, inode: Option<u64>) -> Attempt {
        let name = id.as_deref().unwrap_or(netns).to_owned();
        let id = id.or(inode.map(weft_api::attachment_id));
        let is_meant = |attachment: &Attachment| match &id {
            Some(id) => attachment.key.id == *id,
            None => attachment.netns == netns,
        };
        let containers = &mut self.local.containers;
        let detached = containers.detach(is_meant, &mut self.peers.addresses, self.now);
        if !detached.is_empty() {
            return Ok(Success::applied(done()));
        }

        if let Some(other) = containers.iter().find(|one| one.netns == netns) {
            let id = &other.key.id;
            return reject(format!(
                "{netns} is attached under the id {id}: use --id {id}"
            ));
        }
        let text = format!(
            "nothing is attached as {name}; `weft status attachments` lists the attachments"
        );
        Ok(Success::Saved(Response::Done(vec![text])))
    }

    fn set_names(
        &mut self,
        id: &str,
        names: &[String],
        labels: &ContainerLabels,
        image_labels: &BTreeSet<String>,
    ) -> Attempt {
        self.local.containers.set_names(
            id,
            &names::checked(names)?,
            &selectable_labels(labels),
            image_labels,
            self.now,
        )?;
        Ok(Success::Saved(done()))
    }

    fn register(&mut self, id: &str, registration: &weft_api::Registration) -> Attempt {
        let containers = &mut self.local.containers;
        // A container must not start on a private network before the kernel keeps it there. So the
        // call that names the network waits, and so does its repetition, but not a later one.
        let is_joining = containers.iter().any(|one| {
            let known = &one.registration;
            one.key.id == id
                && (one.awaits_docker() || one.is_podman())
                && (known.private_network() != registration.private_network()
                    || known == registration)
        });
        containers.register(id, registration)?;
        if registration.is_private && is_joining {
            if self.local.policies.may_inherit() {
                return Err(Failure::not_synced());
            }
            return Ok(Success::Applied(Pending::Network));
        }
        // The plugin repeats a registration that a crash has lost, so the reply need not wait for
        // the disk.
        Ok(Success::Now(done()))
    }

    fn docker_members(&mut self, known: Option<u64>) -> Attempt {
        let local = &mut *self.local;
        let has_time = self.now < self.call.since + self.call.request.timeout();
        if has_time && known == Some(local.members.version()) {
            return Err(Failure::NotYet("the members have not changed".to_owned()));
        }
        let members = local.members.answer(&local.containers, &local.names);
        Ok(Success::Now(Response::DockerMembers(members)))
    }

    fn note_docker_plugin(&mut self, heartbeat: &DockerHeartbeat) -> Success {
        self.local
            .docker
            .handle_heartbeat(heartbeat, &mut self.local.containers, self.now);
        let restricted = &self.local.policies.resolved().restricted_dns;
        Success::Now(Response::RestrictedDns(restricted.clone()))
    }

    fn detach_pod(&mut self, key: &LinkKey) -> Success {
        let gone = self.local.containers.detach(
            |one| one.key == *key,
            &mut self.peers.addresses,
            self.now,
        );
        if gone.is_empty() {
            Success::Saved(done())
        } else {
            Success::applied(done())
        }
    }

    /// Handles CNI GC: removes the pods and leases of `network` that are not listed in `valid`.
    fn collect_garbage(&mut self, network: &str, valid: &[CniName]) -> Success {
        let leased: BTreeSet<String> = valid.iter().map(CniName::lease_id).collect();
        let used: BTreeSet<LinkKey> = valid.iter().cloned().map(LinkKey::from).collect();
        let is_garbage = |one: &Attachment| {
            one.pod.as_ref().is_some_and(|pod| pod.network == network) && !used.contains(&one.key)
        };
        let is_unused =
            |id: &str, lease_network: &str| lease_network == network && !leased.contains(id);

        let containers = &mut self.local.containers;
        let addresses = &mut self.peers.addresses;
        let pods = containers.detach(is_garbage, addresses, self.now);
        let leases = containers.edit_host(|host| host.end_leases(is_unused, addresses, self.now));

        let pods = pods
            .iter()
            .map(|key| format!("removed {} of {}", key.ifname, key.id));
        let leases = leases
            .iter()
            .map(|id| format!("released the addresses of {id}"));
        Success::Saved(Response::Done(pods.chain(leases).collect()))
    }

    fn check_takes_pods(&self, with_addresses: bool) -> Attempt {
        self.overview().takes_pods(with_addresses)?;
        Ok(Success::Now(done()))
    }

    // Calls that manage the host's own addresses and leases.

    /// Gives the host a bridge address before its first pod is attached. The host also uses this
    /// address as the source of its connections to services.
    fn prepare_for_pods(&mut self) -> Attempt {
        // Skip the allocation while no peer is reachable: it would bootstrap a separate IPAM ring
        // that cannot merge with the cluster's. There are no remote pods to reach yet anyway.
        let is_alone = self.peers.network.reachable().next().is_none();
        self.local.containers.edit_host(|host| {
            host.outward = true;
            host.is_hidden = false;
            if is_alone && host.lacks_address_in_range(&self.local.settings) {
                return Err(Failure::NotYet(
                    "the host has no address on the bridge yet".to_owned(),
                ));
            }
            host.get_address_in_range(&mut self.peers.addresses, &self.local.settings, self.now)
        })?;
        Ok(Success::Saved(done()))
    }

    fn lease(&mut self, lease: &CniLease) -> Attempt {
        let addresses = &mut self.peers.addresses;
        let settings = &self.local.settings;
        let containers = &mut self.local.containers;
        let given =
            containers.edit_host(|host| host.lease(lease, addresses, settings, self.now))?;
        Ok(Success::Saved(settings.addresses_reply(&given)))
    }

    fn end_lease(&mut self, name: &CniName) -> Success {
        let containers = &mut self.local.containers;
        let addresses = &mut self.peers.addresses;
        containers
            .edit_host(|host| host.end_leases(|id, _| id == name.lease_id(), addresses, self.now));
        // A lease that was recovered from this router's former record is known only to the
        // allocator.
        if !containers.uses(&name.lease_id()) {
            addresses.release(&name.lease_id(), None, self.now);
        }
        Success::Saved(done())
    }

    fn expose(&mut self, cidr: Option<&str>) -> Attempt {
        let addresses = &mut self.peers.addresses;
        let settings = &self.local.settings;
        let wanted = cidr
            .map(|cidr| with_length_of(settings.range, cidr))
            .transpose()?;
        let containers = &mut self.local.containers;
        let is_replaceable = containers.is_hidden() && !containers.is_gateway_in_use();
        containers.edit_host(|host| host.expose(wanted, addresses, settings, self.now))?;
        // The requested address replaces the one that the host has allocated by itself, which the
        // kernel would otherwise keep using as the source address.
        if is_replaceable && let Some(wanted) = wanted {
            containers
                .edit_host(|host| host.keep_only(Some(wanted.addr()), false, addresses, self.now));
        }
        Ok(Success::applied(
            settings.addresses_reply(&self.local.containers.host().exposed),
        ))
    }

    /// Closes the host to new connections from containers. It keeps its address in the range.
    fn hide(&mut self) -> Attempt {
        let containers = &mut self.local.containers;
        let has_vips = self.local.vips.needs_gateway(containers);
        let kept = self
            .local
            .settings
            .range
            .and_then(|range| containers.host().address_in(range));
        if has_vips && kept.is_none() {
            let text = "this host needs its bridge address for the VIPs that `weft publish` and \
                        `weft egress` list: remove those first";
            return reject(text);
        }

        let is_in_use = containers.is_gateway_in_use();
        containers.edit_host(|host| {
            host.keep_only(kept, is_in_use, &mut self.peers.addresses, self.now);
            host.is_hidden = true;
            host.outward = has_vips;
        });

        let mut lines = Vec::new();
        if let Some(address) = kept {
            lines.push(format!("{address} accepts no new connections"));
        }
        if has_vips {
            lines.push("containers keep their external access, which VIPs need".to_owned());
        } else if is_in_use {
            lines.push(
                "containers have no external access now; `weft expose` restores it".to_owned(),
            );
        }
        Ok(Success::applied(Response::Done(lines)))
    }

    // IPAM calls, which manage addresses without attaching a container.

    fn allocate(&mut self, id: &str, within: Option<Ipv4Net>) -> Attempt {
        let within = within.map(|net| net.trunc());
        let address = self
            .peers
            .addresses
            .allocator()?
            .allocate(id, within, self.now)?;
        Ok(self.addresses(&[address]))
    }

    fn claim(&mut self, id: &str, address: Ipv4Addr) -> Attempt {
        self.peers
            .addresses
            .allocator()?
            .claim(id, &[address], self.now)?;
        Ok(self.addresses(&[address]))
    }

    fn release(&mut self, id: &str, cidr: Option<&str>) -> Attempt {
        if self.local.containers.uses(id) {
            return reject(format!(
                "{id} is attached and uses its addresses: detach it first"
            ));
        }
        let address = optional(cidr)?.map(|net| net.addr());
        self.peers
            .addresses
            .allocator()?
            .release(id, address, self.now);
        Ok(Success::Saved(done()))
    }

    /// Finds the addresses that this host holds for an id, including those of its attachments.
    fn look_up(&mut self, id: &str, within: Option<Ipv4Net>) -> Attempt {
        let mut addresses: BTreeSet<_> = self.peers.addresses.allocator()?.lookup(id).collect();
        let attached = self
            .local
            .containers
            .connected()
            .filter(|attachment| attachment.key.id == id);
        addresses
            .extend(attached.flat_map(|attachment| attachment.addresses.iter().map(Ipv4Net::addr)));
        addresses.retain(|address| within.is_none_or(|net| net.contains(address)));
        if addresses.is_empty() {
            return reject(format!("no address is held for {id} on this host"));
        }
        Ok(self.addresses(&Vec::from_iter(addresses)))
    }

    fn list_stopped(&self, within: Option<Ipv4Net>) -> Success {
        let stopped = self.local.containers.stopped(within, &self.peers.addresses);
        Success::Now(Response::Stopped(stopped.cloned().collect()))
    }

    fn prime(&mut self) -> Attempt {
        self.peers.addresses.allocator()?.prime(self.now)?;
        Ok(Success::Saved(done()))
    }

    /// Replies with these addresses once they are on disk.
    fn addresses(&self, addresses: &[Ipv4Addr]) -> Success {
        let settings = &self.local.settings;
        Success::Saved(settings.addresses_reply(&settings.with_length(addresses)))
    }

    // Calls from `weft-kube`, and policy queries.

    fn update_policies(&mut self, update: &PolicyUpdate) -> Attempt {
        let policies = match &update.policies {
            None => None,
            Some(SentPolicies::Readable(policies)) => Some(&**policies),
            Some(SentPolicies::Unreadable(json)) => {
                let json = json.to_string().into_bytes();
                let must_save = self.local.policies.set_unreadable(json);
                if must_save {
                    self.durability.change();
                }
                return reject(
                    "the router cannot read these policies: run the same version of Weft and \
                     weft-kube",
                );
            }
        };

        let must_save = self.local.policies.update_cluster(policies, update)?;
        if must_save {
            self.durability.change();
        }
        if let Some(updated) = &mut self.observed.kube_updated {
            *updated = self.now;
        }
        Ok(if policies.is_some() {
            Success::Applied(Pending::Policies(done()))
        } else {
            Success::Now(done())
        })
    }

    fn set_problems(&mut self, problems: &[Problem]) -> Success {
        self.observed.kube_problems = problems.to_vec();
        Success::Now(done())
    }

    fn set_service_ranges(&mut self, ranges: &[IpNet]) -> Success {
        self.observed.service_ranges = Some(ranges.to_vec());
        Success::Now(done())
    }

    fn set_services(&mut self, services: &[ServiceAddress]) -> Success {
        let egress = self.local.vips.kubernetes().egress.clone();
        self.set_vips(Vips {
            services: services.to_vec(),
            egress,
        })
    }

    fn set_pod_addresses(&mut self, pods: &PodAddresses) -> Success {
        self.local
            .reservations
            .set_pods(pods, &mut self.peers.network.mesh, self.now);
        self.observed.annotation_problems.clone_from(&pods.problems);
        let services = self.local.vips.kubernetes().services.clone();
        self.set_vips(Vips {
            services,
            egress: pods.egress.clone(),
        })
    }

    /// Sets the VIPs that Kubernetes requests.
    fn set_vips(&mut self, addresses: Vips) -> Success {
        if *self.local.vips.kubernetes() != addresses {
            self.local
                .vips
                .set_config(addresses, &self.peers.network.mesh);
            self.durability.change();
        }
        Success::Saved(done())
    }

    fn show_policies(&self) -> Success {
        Success::Now(Response::Policies(
            self.local
                .policies
                .resolved()
                .views(&self.local.workloads()),
        ))
    }

    /// Returns the policies from `weft policy apply`. It waits for the sync, because a backup or a
    /// removal that is based on the result must not miss those that this router has yet to receive.
    fn applied_policies(&self) -> Attempt {
        if self.peers.network.is_catching_up()
            || !self.peers.network.mesh.startup().stage.has_entries()
        {
            return Err(Failure::not_synced());
        }
        let policies = self.local.policies.applied().current();
        let are_lost = self.local.policies.known_hash().is_none();
        Ok(Success::Now(Response::AppliedPolicies {
            policies,
            are_lost,
        }))
    }

    fn test_policies(&self, from: &str, to: &str, port: &str) -> Attempt {
        let policies = &self.local.policies;
        let network = &self.peers.network;
        let (verdict, ends) = verdict::evaluate(&self.overview(), from, to, port)?;
        let lagging = self.wait_for(policies.lagging(network).hosting(&ends, network))?;
        Ok(Success::Now(Response::PolicyVerdict(
            lagging.qualify(verdict),
        )))
    }

    fn verify_policies(&self) -> Attempt {
        let lagging = self.wait_for(self.local.policies.lagging(&self.peers.network))?;
        let lines = Vec::from_iter(lagging.describe());
        Ok(Success::Now(Response::Done(lines)))
    }

    /// Retries the call while a host that does not enforce the current policies may still catch up,
    /// and then returns the hosts that still lag.
    fn wait_for(&self, lagging: Lagging) -> Result<Lagging, Failure> {
        if lagging.may_catch_up() && self.now < self.call.since + LAGGING_TIMEOUT {
            return Err(Failure::NotYet(
                "the policies are not in force on every host yet".to_owned(),
            ));
        }
        Ok(lagging)
    }
}

/// Fails a call without a retry.
pub(super) fn reject(text: impl Into<String>) -> Attempt {
    Err(ApiError::failed(text).into())
}
