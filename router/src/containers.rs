//! The containers of this host: attaches and detaches them, derives their desired kernel state, and
//! tracks their links.
//!
//! ```text
//!  attach call ──► allocate addresses ──► create the link and save the state ──► both done: reply
//!                                           │ failed
//!                                           └──► remove the link, release the addresses, reply
//! ```
//!
//! An *attachment* is one container interface. A *lease* is an address in use, dated and listed in
//! this router's gossip record. If two hosts list the same address, the younger lease *loses*
//! (`containers/leases.rs`). The *bridge address* is the host's own address in the overlay.
//! `HostState::exposed` lists the bridge addresses, even while the host is hidden.

pub(crate) mod arguments;
pub mod attachments;
pub(crate) mod budget;
pub(crate) mod docker;
pub(crate) mod docker_dns;
pub(crate) mod duplicates;
pub mod entries;
mod host;
pub(crate) mod index;
pub mod io;
mod leases;
mod links;
pub mod listings;
pub mod machine_names;
pub mod mtu;
pub(crate) mod names;
pub(crate) mod neighbours;
mod published;
mod querier;
pub mod receivers;
mod record;
mod recovery;
mod request;
pub(crate) mod reservations;
pub(crate) mod schema;
mod serving;
mod siblings;
pub(crate) mod snapshot;
mod snat;
mod stopped;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::{IpNet, Ipv4Net};
use weft_api::{ApiError, ContainerLabels, Installation, Response};
use weft_fastpath::nat::Nat;
use weft_fastpath::vip::DesiredVips;
use weft_fastpath::{
    ContainerLink, Desired, HostRules, LeakFilter, LocalPorts, MacAddr, Masquerade, PortId,
    SecondaryInterfaces, Sleeve, SubnetRoutes,
};
use weft_ipam::arbiter::Lease;

use crate::api::{CallId, Failure};
use crate::config::Settings;
use crate::peers::addresses::Addresses;
use crate::peers::entries::Endpoint;
use attachments::{Attachment, LinkKey};
use duplicates::Duplicates;
pub use host::HostState;
use leases::WallClock;
pub use links::KernelFindings;
use names::Names;
pub(crate) use request::AttachRequest;

/// The address of the DNS server, the same on every host.
const NAME_SERVER: Ipv4Net = Ipv4Net::new_assert(weft_api::DNS_ADDRESS, 32);

const NO_RANGE: &str = "cannot allocate an address: IPAM is off (--range none); specify an address";

/// What has changed since [`Containers::take_changes`] was last called.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// Whether any container state changed, so that the state file, the kernel, the policies and
    /// this router's gossip record must be updated.
    pub(crate) any: bool,
    /// Whether a container has become able or unable to take clients (`containers/serving.rs`),
    /// which concerns only this router's record and the VIPs.
    pub(crate) serving: bool,
    /// Whether a container has gained or lost its default route through this host, which concerns
    /// only the state file and the VIPs.
    pub(crate) gateways: bool,
    /// Attachments that were connected and are now removed.
    pub(crate) ended: Vec<Attachment>,
    /// Container links that must be removed.
    pub(crate) gone_links: Vec<PortId>,
    /// Attachments that must be attached again, to get a default route through the new address of
    /// the bridge.
    pub(crate) need_route: Vec<LinkKey>,
}

/// The reply to a successful attach call.
pub(crate) enum AttachReply {
    /// A newly attached container. It is detached again if the state file cannot be written.
    New(LinkKey, Response),
    /// The container was already connected, and stays connected even if the state cannot be
    /// written.
    Existing(Response),
}

/// The containers of this host.
pub(crate) struct Containers {
    settings: Arc<Settings>,
    /// Copy-on-write, so that snapshots for the record and the state file are cheap.
    attachments: BTreeMap<LinkKey, Arc<Attachment>>,
    /// The snapshot that was last published in our record.
    in_record: record::Sources,
    host: HostState,
    mtu: mtu::ClusterMtu,
    /// The attach calls whose link the reconciler is still creating, each with its prepared reply.
    connecting: BTreeMap<CallId, (LinkKey, Response)>,
    clock: WallClock,
    budget: budget::Budget,
    /// The attachments whose listings the record has.
    listed: BTreeSet<MacAddr>,
    duplicates: Duplicates,
    /// The host veths of the containers whose ports stay closed until their identity and their
    /// policies are known (`policy/permits.rs`).
    closed: BTreeSet<String>,
    /// The bridge addresses that have lost against another lease, each with the wait after which it
    /// is given up.
    losing: BTreeMap<Ipv4Addr, Range<Instant>>,
    /// The bridge addresses that were given up as duplicates, and until when each stays in our
    /// record.
    retired: BTreeMap<Ipv4Addr, (Lease, Instant)>,
    /// The earliest time to look for a new bridge address again, after the range was found to be
    /// full.
    retry_replacement_at: Option<Instant>,
    pub(crate) snat: snat::SnatAddress,
    /// The leases that were read from the state file, which may be an old copy. `recover_leases`
    /// checks them against the record that the peers have kept of the previous run.
    unconfirmed: BTreeSet<Ipv4Addr>,
    /// Whether the links that existed at the start have been compared with the attachments.
    has_seen_links: bool,
    /// Whether the cluster requires a secret.
    is_encrypted: bool,
    /// Whether containers reach routed subnets through the bridge address.
    is_next_hop: bool,
    changes: Changes,
}

impl Containers {
    /// Restores the saved attachments. Their addresses are registered with the allocator again,
    /// because its saved state may belong to another range.
    pub(crate) fn new(
        settings: Arc<Settings>,
        attachments: Vec<Arc<Attachment>>,
        mut host: HostState,
        is_encrypted: bool,
        addresses: &mut Addresses,
        now: Instant,
    ) -> Self {
        host.end_leases_of_last_boot(settings.kernel.host_boot.as_ref(), addresses, now);
        host.adopt(addresses, now);
        if let Some(allocator) = &mut addresses.allocator {
            for stopped in &host.stopped {
                allocator.note_released(stopped.address);
            }
        }
        for attachment in &attachments {
            let id = attachment.key.allocation_id();
            for net in &attachment.addresses {
                addresses.adopt(&id, net.addr(), now);
            }
        }

        Self {
            mtu: mtu::ClusterMtu::new(&settings, host.mtu),
            settings,
            attachments: attachments
                .into_iter()
                .map(|attachment| (attachment.key.clone(), attachment))
                .collect(),
            in_record: record::Sources::new(),
            unconfirmed: host.listed.keys().copied().collect(),
            host,
            is_encrypted,
            connecting: BTreeMap::new(),
            // A placeholder: the daemon calls `set_clock` before any lease is dated.
            clock: WallClock {
                unix_time: Duration::ZERO,
                read_at: now,
            },
            budget: budget::Budget::default(),
            listed: BTreeSet::new(),
            duplicates: Duplicates::default(),
            closed: BTreeSet::new(),
            losing: BTreeMap::new(),
            retired: BTreeMap::new(),
            retry_replacement_at: None,
            snat: snat::SnatAddress::restore(addresses),
            has_seen_links: false,
            is_next_hop: false,
            changes: Changes {
                any: true,
                ..Changes::default()
            },
        }
    }

    /// Sets the Unix time, with which new leases are dated.
    pub(crate) fn set_clock(&mut self, unix_time: Duration, now: Instant) {
        self.clock = WallClock {
            unix_time,
            read_at: now,
        };
    }

    pub(crate) fn duplicates(&self) -> &Duplicates {
        &self.duplicates
    }

    #[cfg(test)]
    pub(crate) fn changes(&self) -> &Changes {
        &self.changes
    }

    pub(crate) fn take_changes(&mut self) -> Changes {
        std::mem::take(&mut self.changes)
    }

    /// Returns all attachments, sorted by id and interface.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Attachment> {
        self.attachments.values().map(Arc::as_ref)
    }

    /// Returns the attachments for the state file.
    pub(crate) fn saved(&self) -> Vec<Arc<Attachment>> {
        self.attachments.values().cloned().collect()
    }

    /// Returns the attachments, except those whose port is down because of an address conflict.
    /// Unlike `Attachment::is_connected`, this includes those whose link is still being created.
    pub(crate) fn connected(&self) -> impl Iterator<Item = &Attachment> {
        self.iter()
            .filter(|attachment| attachment.conflicts.is_empty())
    }

    pub(crate) fn host(&self) -> &HostState {
        &self.host
    }

    /// Applies `change` to the [`HostState`], and sets the change flag if the state differs
    /// afterwards.
    pub(crate) fn edit_host<T>(&mut self, change: impl FnOnce(&mut HostState) -> T) -> T {
        let before = self.host.clone();
        let result = change(&mut self.host);
        self.changes.any |= self.host != before;
        result
    }

    /// Returns the local MAC addresses to announce to peers, each with its IP addresses.
    pub(crate) fn announced(&self) -> BTreeMap<MacAddr, Endpoint> {
        let endpoint = |nets: &[Ipv4Net], is_pinned| {
            let addresses = self
                .settings
                .with_ipv6(nets)
                .iter()
                .map(IpNet::addr)
                .collect();
            Endpoint {
                addresses,
                attached: true,
                is_pinned,
                ..Endpoint::default()
            }
        };
        let mut endpoints: BTreeMap<_, _> = self
            .connected()
            .map(|one| (one.mac, endpoint(&one.addresses, one.spoof_check)))
            .collect();
        if self.host.gateway().is_some() {
            let host = Endpoint {
                is_exposed: !self.is_hidden(),
                ..endpoint(&self.host.exposed, true)
            };
            endpoints.insert(self.settings.bridge_mac(), host);
        }
        endpoints
    }

    /// Whether an attachment or the host itself uses the addresses allocated under `id`.
    pub(crate) fn uses(&self, id: &str) -> bool {
        self.host.uses(id)
            || (id == snat::SNAT_ID && self.snat.address().is_some())
            || self
                .iter()
                .any(|attachment| attachment.key.allocation_id() == id)
    }

    /// Allocates a container's addresses, or keeps those it has. Returns the link for the
    /// reconciler to create.
    pub(crate) fn add(
        &mut self,
        call: CallId,
        mut request: AttachRequest,
        addresses: &mut Addresses,
        now: Instant,
    ) -> Result<ContainerLink, Failure> {
        let key = request.attachment.key.clone();
        let settings = Arc::clone(&self.settings);
        if self.is_connecting(&key) {
            return Err(Failure::NotYet(format!(
                "{} is being attached by another call",
                key.id
            )));
        }

        let needs_host_address = request.needs_host_address();
        if let Some(pod) = &mut request.attachment.pod {
            pod.ports = published::claim(&key, &pod.ports, self.iter())?;
        }
        if needs_host_address {
            self.edit_host(|host| host.get_address_in_range(addresses, &settings, now))?;
        }

        // Only names or labels that the call itself gives renew `named_at`, so this is read before
        // saved or default names are filled in.
        let has_identity =
            !request.attachment.names.is_empty() || !request.attachment.labels.is_empty();
        if let Some(known) = self.attachments.get(&key) {
            request.complete_from(known)?;
            self.budget.check(&request.attachment, Some(known))?;
        } else {
            self.complete_new(&mut request, addresses, now)?;
        }
        if has_identity || request.attachment.named_at.is_none() {
            request.attachment.mark_named(self.clock.at(now));
        }

        let link = request.link(&self.host, self.is_useful_gateway(), self.mtu(), &settings);
        self.changes.any |= self.mtu.forget(&key);
        let mut gateways = link.default_routes.iter().filter_map(|(_, via)| *via);
        let has_gateway = gateways.any(|gateway| self.host.has(gateway));
        self.connecting
            .insert(call, (key.clone(), request.answer(&link, &settings)));
        let openness = (self.host.outward, self.host.is_hidden);
        if request.outward {
            // External access alone does not open the host.
            self.host.is_hidden = self.is_hidden();
            self.host.outward = true;
        }
        if request.attachment.is_of_cni() {
            self.host.is_hidden = false;
        }
        self.changes.any |= openness != (self.host.outward, self.host.is_hidden);
        request.attachment.has_gateway = has_gateway;
        self.store(request.attachment);
        Ok(link)
    }

    /// Adds or replaces an attachment. A new gateway repeats the attach of every container, so a
    /// change of nothing but the default route must not have the whole host computed again.
    fn store(&mut self, new: Attachment) {
        let Some(known) = self.attachments.get_mut(&new.key).map(Arc::make_mut) else {
            self.budget.reserve(&new);
            self.attachments.insert(new.key.clone(), Arc::new(new));
            self.changes.any = true;
            return;
        };
        self.changes.gateways |= *known != new;
        known.has_gateway = new.has_gateway;
        known.has_lost_gateway = new.has_lost_gateway;
        self.changes.any |= *known != new;
        *known = new;
    }

    /// Returns an attachment if it needs a default route, and can be given one.
    pub(crate) fn lacking_default_route(&self, key: &LinkKey) -> Option<&Attachment> {
        let attachment = self.attachments.get(key)?;
        (attachment.conflicts.is_empty() && attachment.lacks_default_route()).then_some(attachment)
    }

    /// Gives a new container its addresses, its MAC address and, if it has none, its default
    /// names.
    fn complete_new(
        &self,
        request: &mut AttachRequest,
        addresses: &mut Addresses,
        now: Instant,
    ) -> Result<(), Failure> {
        let settings = &self.settings;
        let within = request.within;
        let new = &mut request.attachment;
        if new.names.is_empty() {
            new.names = request.default_names.clone();
        }
        self.budget.check(new, None)?;
        if new.addresses.is_empty()
            && let Some(former) = self.former_address(new, within, addresses)
        {
            new.addresses = settings.with_length(&[former]);
        }
        let id = new.key.allocation_id();
        new.addresses = assign(addresses, &id, &new.addresses, within, settings, now)?;

        // `assign` returns at least one address.
        let first = new.addresses[0].addr();
        new.mac = request.mac.unwrap_or_else(|| MacAddr::from_ip(first));
        new.since = self.leased_at(first, now);
        Ok(())
    }

    /// Whether the reconciler is still creating this link.
    fn is_connecting(&self, key: &LinkKey) -> bool {
        self.connecting.values().any(|(other, _)| other == key)
    }

    /// Handles the result of creating a container's link. On failure, the reconciler has already
    /// rolled the link back.
    pub(crate) fn handle_attached(
        &mut self,
        call: CallId,
        result: Result<(), ApiError>,
        addresses: &mut Addresses,
        now: Instant,
    ) -> Result<AttachReply, ApiError> {
        let detached =
            || ApiError::not_now("the container was detached before it was completely attached");
        let (key, answer) = self.connecting.remove(&call).ok_or_else(detached)?;
        let attachment = self.attachments.get_mut(&key).ok_or_else(detached)?;
        // A repeated attach that fails leaves the container connected.
        if attachment.is_connected {
            result?;
            return Ok(AttachReply::Existing(answer));
        }
        if let Err(error) = result {
            self.forget(&key, addresses, now);
            return Err(error);
        }

        Arc::make_mut(attachment).is_connected = true;
        tracing::info!(
            id = key.id,
            ifname = key.ifname,
            netns = attachment.netns,
            addresses = join(&attachment.addresses),
            "container attached"
        );
        Ok(AttachReply::New(key, answer))
    }

    /// Returns the desired bridge with its addresses, but without containers.
    pub(crate) fn desired_links(&self) -> Desired {
        let kernel = &self.settings.kernel;
        let mut addresses = self.settings.with_ipv6(&self.host.exposed);
        if kernel.dns {
            addresses.push(NAME_SERVER.into());
        }
        Desired {
            addresses: addresses.into_iter().collect(),
            ranges: self
                .settings
                .with_ipv6(self.settings.range.as_slice())
                .into_iter()
                .collect(),
            sleeve: kernel.sleeve.then_some(Sleeve {
                offloads: kernel.offloads,
            }),
            ..Desired::new(
                kernel.bridge.clone(),
                self.settings.bridge_mac(),
                self.bridge_mtu(),
            )
        }
    }

    /// Returns the firewall rules for this host, without the entries of each container. `others`
    /// are the containers' non-Weft interfaces.
    pub(crate) fn firewall(
        &self,
        others: &SecondaryInterfaces,
        vips: DesiredVips,
        subnets: SubnetRoutes,
        leaks: LeakFilter,
        vxlan_interfaces: Option<BTreeSet<String>>,
    ) -> HostRules {
        let settings = &self.settings;
        let local_ports = LocalPorts {
            name_server: settings.kernel.dns.then_some(NAME_SERVER.addr()),
            limits: settings.kernel.limits,
            mtu: self.bridge_mtu(),
        };
        let (masquerade, masquerade6) = self.masquerades(!subnets.routes.is_empty(), others);

        HostRules {
            other_ingress: others.ingress.clone(),
            other_addresses: others.addresses(),
            gateway_bridge: others.gateway_bridge.clone(),
            masquerade,
            masquerade6,
            nat: Nat {
                reserved: settings.kernel.reserved.clone(),
                ..Nat::default()
            },
            is_hidden: self.is_hidden(),
            has_kube_proxy: matches!(settings.host.installation, Installation::DaemonSet { .. }),
            subnets,
            leaks,
            vxlan_interfaces,
            vips,
            local_ports: Some(local_ports),
            forward: true,
            forward6: settings.ipv6.is_some(),
            ..HostRules::default()
        }
    }

    /// Returns the IPv4 addresses at which containers reach the host itself.
    pub(crate) fn own_addresses(&self) -> BTreeSet<Ipv4Addr> {
        let name_server = self.settings.kernel.dns.then_some(&NAME_SERVER);
        let all = self.host.exposed.iter().chain(name_server);
        all.map(Ipv4Net::addr).collect()
    }

    /// Whether containers get no external access through this host. Any pod rules that out: one
    /// without `ipMasq` does not set `outward`, but still has external access, without NAT.
    /// Docker's containers have theirs by another bridge.
    pub(crate) fn are_confined(&self) -> bool {
        let is_pod = |attachment: &Attachment| attachment.pod.is_some() && !attachment.is_docker();
        !self.host.outward && !self.iter().any(is_pod)
    }

    /// Whether the host refuses new connections from the bridge. Only `weft expose` and CNI open
    /// it, and `weft hide` closes it again. With `--range none`, it is never hidden.
    pub(crate) fn is_hidden(&self) -> bool {
        let was_opened = self.host.outward || self.iter().any(Attachment::is_of_cni);
        self.settings.range.is_some() && (self.host.is_hidden || !was_opened)
    }

    /// Whether a default route through the bridge is of use. Otherwise it would turn "network is
    /// unreachable" into a timeout.
    fn is_useful_gateway(&self) -> bool {
        self.host.outward || self.is_next_hop || !self.is_hidden()
    }

    /// Sets whether there are subnet routes. Returns whether the host has just become their next
    /// hop.
    pub(crate) fn set_next_hop(&mut self, has_routes: bool) -> bool {
        let was_next_hop = self.is_next_hop;
        self.is_next_hop = has_routes && self.host.gateway().is_some();
        self.changes.any |= self.is_next_hop != was_next_hop;
        self.is_next_hop && !was_next_hop
    }

    /// Whether a container or a peer may have a route through a bridge address.
    pub(crate) fn is_gateway_in_use(&self) -> bool {
        self.is_next_hop || self.iter().any(|attachment| attachment.has_gateway)
    }

    /// Sets whether the cluster requires a secret, which the masquerade rules depend on.
    pub(crate) fn set_encrypted(&mut self, is_encrypted: bool) {
        self.changes.any |= self.is_encrypted != is_encrypted;
        self.is_encrypted = is_encrypted;
    }

    /// Returns the masquerade rules for IPv4 and for IPv6.
    fn masquerades(
        &self,
        has_subnet_routes: bool,
        others: &SecondaryInterfaces,
    ) -> (Option<Masquerade>, Option<Masquerade>) {
        let exposed = self.host.exposed.first();
        // In an encrypted cluster, always masquerade host-to-pod connections to the host's bridge
        // address, so that replies return through the encrypted overlay.
        let protects_replies = exposed.is_some() && self.is_encrypted && self.is_useful_gateway();
        // Even without external access, connections to a port that Docker publishes need a rule.
        if !self.host.outward && !protects_replies && !self.iter().any(Attachment::is_docker) {
            return (None, None);
        }
        let range = self.settings.range.or(exposed.map(Ipv4Net::trunc));
        let range6 = range.and_then(|range| self.settings.ipv6?.of(range));
        let masquerade = |range| self.masquerade(range, has_subnet_routes, others);
        (
            range.map(IpNet::V4).map(masquerade),
            range6.map(IpNet::V6).map(masquerade),
        )
    }

    fn masquerade(
        &self,
        range: IpNet,
        has_subnet_routes: bool,
        others: &SecondaryInterfaces,
    ) -> Masquerade {
        // After a change of the range, running pods still have addresses from the earlier one.
        let earlier = self
            .connected()
            .filter(|attachment| attachment.pod.is_some())
            .flat_map(|pod| &pod.addresses)
            .filter(|net| {
                self.settings
                    .range
                    .is_none_or(|own| !own.contains(&net.addr()))
            })
            .filter(|net| self.host.address_in(**net).is_some())
            .flat_map(|net| self.settings.with_ipv6(&[*net]))
            .filter(|net| net.addr().is_ipv4() == range.addr().is_ipv4())
            .filter(|net| !range.contains(&net.addr()));
        Masquerade {
            range,
            earlier: earlier.map(|net| net.trunc()).collect(),
            outward: self.host.outward,
            has_subnet_routes,
            here: BTreeSet::new(),
            plain_bridges: others.plain_bridges.clone(),
        }
    }

    /// Returns the IPv4 and IPv6 addresses of a container.
    pub(crate) fn all_addresses(&self, attachment: &Attachment) -> BTreeSet<IpAddr> {
        self.settings
            .with_ipv6(&attachment.addresses)
            .iter()
            .map(IpNet::addr)
            .collect()
    }

    /// Detaches the attachments for which `chosen` returns true, and returns their keys.
    pub(crate) fn detach(
        &mut self,
        chosen: impl Fn(&Attachment) -> bool,
        addresses: &mut Addresses,
        now: Instant,
    ) -> Vec<LinkKey> {
        let keys: Vec<LinkKey> = self
            .iter()
            .filter(|one| chosen(one))
            .map(|one| one.key.clone())
            .collect();
        for key in &keys {
            tracing::info!(id = key.id, ifname = key.ifname, "container detached");
            self.changes.gone_links.extend(key.port());
            self.forget(key, addresses, now);
        }
        keys
    }

    /// Removes an attachment and releases its addresses, but leaves its link alone.
    fn forget(&mut self, key: &LinkKey, addresses: &mut Addresses, now: Instant) {
        let Some(attachment) = self.attachments.remove(key) else {
            return;
        };
        self.mtu.forget(key);
        for net in &attachment.addresses {
            addresses.release(&key.allocation_id(), Some(net.addr()), now);
            self.host.listed.remove(&net.addr());
        }
        self.note_stopped(&attachment);
        if attachment.is_connected {
            self.changes.ended.push(Arc::unwrap_or_clone(attachment));
        }
        self.changes.any = true;
    }

    fn check_is_attached(&self, id: &str) -> Result<(), ApiError> {
        if self.iter().any(|attachment| attachment.key.id == id) {
            Ok(())
        } else {
            Err(ApiError::failed(format!("no attachment has the id {id}")))
        }
    }

    /// Sets the names and labels of all attachments with this id.
    pub(crate) fn set_names(
        &mut self,
        id: &str,
        names: &Names,
        labels: &ContainerLabels,
        image_labels: &BTreeSet<String>,
        now: Instant,
    ) -> Result<(), ApiError> {
        self.check_is_attached(id)?;
        let of_image = labels.keys().filter(|key| image_labels.contains(*key));
        let image_labels: BTreeSet<String> = of_image.cloned().collect();
        for attachment in self.attachments.values_mut().filter(|one| one.key.id == id) {
            if attachment.names == *names
                && attachment.labels == *labels
                && attachment.image_labels == image_labels
            {
                continue;
            }
            let attachment = Arc::make_mut(attachment);
            // An adopted container was found running after the state was lost, and may have
            // addresses that the kernel does not show. It stays undated, so that
            // `containers/recovery.rs` can still restore them.
            if !attachment.is_adopted() {
                attachment.mark_named(self.clock.at(now));
            }
            attachment.labels.clone_from(labels);
            attachment.image_labels.clone_from(&image_labels);
            attachment.names.clone_from(names);
            self.changes.any = true;
        }
        Ok(())
    }

    /// Checks whether a container is connected and still owns its addresses.
    pub(crate) fn check(&self, key: &LinkKey) -> Result<Response, ApiError> {
        let Some(attachment) = self.attachments.get(key) else {
            return Err(ApiError::failed(format!(
                "interface {} of container {} is not attached",
                key.ifname, key.id
            )));
        };
        if let Some(address) = attachment.conflicts.first() {
            return Err(ApiError::failed(format!(
                "{address} of {} is a duplicate of an older lease on another host",
                key.id
            )));
        }
        if !attachment.is_connected {
            return Err(ApiError::not_now(format!("{} is being attached", key.id)));
        }
        Ok(self.settings.addresses_reply(&attachment.addresses))
    }

    /// Returns the error for an address that is leased to `id`, with the name that users recognise.
    pub(crate) fn in_use(&self, address: Ipv4Addr, id: String) -> ApiError {
        let user = self
            .iter()
            .find(|user| user.key.allocation_id() == id && !user.netns.is_empty());
        let name = match user {
            Some(user) => user.shown(&self.settings).display_name(),
            None if id == host::EXPOSE_ID || id == snat::SNAT_ID => "the bridge".to_owned(),
            None => id,
        };
        ApiError::failed(weft_ipam::IpamError::InUseHere(address, name).to_string())
    }
}

/// Claims the `wanted` addresses for an id, or allocates one from `within` if none is given.
/// Without an allocator, the `wanted` addresses are accepted unchecked.
fn assign(
    addresses: &mut Addresses,
    id: &str,
    wanted: &[Ipv4Net],
    within: Option<Ipv4Net>,
    settings: &Settings,
    now: Instant,
) -> Result<Vec<Ipv4Net>, Failure> {
    if wanted.is_empty() {
        if addresses.allocator.is_none() {
            return Err(ApiError::failed(NO_RANGE).into());
        }
        let address = addresses.allocator()?.allocate(id, within, now)?;
        return Ok(settings.with_length(&[address]));
    }

    if addresses.allocator.is_some() {
        let claimed: Vec<_> = wanted.iter().map(Ipv4Net::addr).collect();
        addresses.allocator()?.claim(id, &claimed, now)?;
    }
    Ok(wanted.to_vec())
}

fn join(addresses: &[Ipv4Net]) -> String {
    addresses
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}
