//! Pods: what the CNI plugin says about them, and what it is answered.
//!
//! The IPAM-only plugin allocates addresses without an interface. They are called leases here.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use weft_api::{ApiError, CniAdd, CniAttached, CniLease, CniName, CniRoute, PodName, Response};
use weft_fastpath::nat::PublishedPort;
use weft_fastpath::{ContainerLink, DefaultRoute, MacAddr};

use super::{AttachRequest, Containers, EXPOSE_ID, Output, published};
use crate::config::Ipv6Addresses;
use crate::ipam::Command;
use crate::node::addresses::Purpose;
use crate::node::arguments::{
    assignable, gateway, millis, network, optional, route, unicast_mac, with_length_of,
};
use crate::node::attachments::{LinkKey, Stage, Wiring};
use crate::node::config::Settings;
use crate::node::output::done;
use crate::node::{CallId, names};

/// The smallest MTU of a link, in bytes: the minimum of IPv4 (RFC 791).
const SMALLEST_MTU: u32 = 576;

/// How long a request for the host's address waits before it is repeated.
const HOST_ADDRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// What the state contains about pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CniJournal {
    /// The options of the attachments that are pods.
    pub links: BTreeMap<LinkKey, CniLink>,
    /// The network of each lease, by the id of its addresses.
    pub leases: BTreeMap<String, String>,
    /// The boot of the host during which the leases were given.
    pub host_boot: Option<String>,
    /// Whether containers get a way to the outside, because a pod, `weft cni install` or `weft expose` has asked for it.
    pub outward: bool,
}

/// The options of a pod that are kept over a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CniLink {
    /// The name of its CNI network.
    pub network: String,
    /// Its MTU, if it differs from that of the router.
    pub mtu: Option<u32>,
    /// Whether the bridge may send a frame back to the port that it came from.
    pub hairpin: bool,
    /// The ports that it publishes on the host.
    pub ports: Vec<PublishedPort>,
}

/// All options of a pod. Most are needed only while it is attached.
#[derive(Clone, Debug)]
pub(in crate::node) struct PodOptions {
    link: CniLink,
    /// The subnet that its address is allocated from.
    pub(super) within: Option<Ipv4Net>,
    pub(super) mac: Option<MacAddr>,
    gateway: Option<Ipv4Addr>,
    routes: Option<Vec<(Ipv4Net, Option<Ipv4Addr>)>>,
    outward: bool,
    pub(in crate::node) name: Option<PodName>,
    /// See [`CniAdd::pod_uid`].
    pub(in crate::node) uid: Option<String>,
}

impl PodOptions {
    /// Whether the host needs an address on the bridge: for published ports, or for a route without a gateway.
    pub(super) fn needs_gateway(&self) -> bool {
        let open = |routes: &Vec<(Ipv4Net, Option<Ipv4Addr>)>| routes.iter().any(|(_, by)| by.is_none());
        !self.link.ports.is_empty() || (self.gateway.is_none() && self.routes.as_ref().is_none_or(open))
    }

    /// Applies the options to the link of the pod.
    pub(super) fn apply(&self, link: &mut ContainerLink, host: Option<Ipv4Addr>, settings: &Settings) {
        let on_link =
            |address: &Ipv4Addr| link.addresses.iter().any(|net| net.contains(&IpAddr::V4(*address)));
        let via = self.gateway.or(host).filter(on_link);
        let everywhere = (Ipv4Net::default(), None);
        let wanted = self.routes.clone().unwrap_or_else(|| vec![everywhere]);
        link.gateway = DefaultRoute::None;
        link.routes.clear(); // The runtime is told every route, and a pod reaches the name server by its gateway.
        for (net, by) in wanted {
            match (net.prefix_len(), by.or(via)) {
                (0, Some(by)) => link.gateway = DefaultRoute::Via(by),
                (0, None) => link.gateway = DefaultRoute::OnLink,
                (_, by) => link.routes.push((IpNet::V4(net), by.map(IpAddr::V4))),
            }
        }
        link.gateway6 = settings.gateway6(link.gateway);
        link.mtu = self.link.mtu.unwrap_or(link.mtu);
        link.hairpin = self.link.hairpin;
    }
}

impl AttachRequest {
    /// Checks the arguments of an ADD call.
    pub(in crate::node) fn of_pod(add: CniAdd, settings: &Settings) -> Result<Self, ApiError> {
        let kernel = &settings.kernel;
        if let Some(bridge) = add.bridge.filter(|bridge| bridge != kernel.bridge.as_str()) {
            let text = format!("bridge {bridge}: the bridge of this router is {}", kernel.bridge);
            return Err(ApiError::usage(text));
        }
        let smallest = if settings.ipv6.is_some() { Ipv6Addresses::SMALLEST_MTU } else { SMALLEST_MTU };
        if let Some(mtu) = add.mtu.filter(|mtu| !(smallest..=kernel.mtu).contains(mtu)) {
            let text = format!("mtu {mtu} is not between {smallest} and {}", kernel.mtu);
            return Err(ApiError::usage(text));
        }
        let link = CniLink {
            network: add.network,
            mtu: add.mtu.filter(|mtu| *mtu != kernel.mtu),
            hairpin: add.hairpin,
            ports: published::parse(&add.ports, &kernel.reserved)?,
        };
        let group = add.pod.as_ref().map(|pod| pod.namespace.as_str());
        let names: Vec<String> = add.names.iter().map(|name| weft_api::full_name(name, group)).collect();
        let options = PodOptions {
            link,
            within: optional(add.subnet.as_deref())?.map(|net| net.trunc()),
            mac: add.mac.as_deref().map(unicast_mac).transpose()?,
            gateway: add.gateway.as_deref().map(gateway).transpose()?,
            routes: add.routes.map(|routes| routes.iter().map(route).collect()).transpose()?,
            outward: add.outward,
            name: add.pod,
            uid: add.pod_uid,
        };
        let address = |address: &String| with_length_of(settings.range, address);
        Ok(Self {
            key: add.name.into(),
            netns: add.netns,
            wiring: Wiring { default_route: true, locked: true },
            addresses: add.addresses.iter().map(address).collect::<Result<_, _>>()?,
            timeout: millis(add.timeout_ms),
            names: Some(names::checked(&names)?).filter(|names| !names.is_empty()),
            options: Some(options),
        })
    }
}

impl Containers {
    /// Takes over the names of pods from the last run.
    pub(in crate::node) fn load_pod_names(&mut self, bytes: &[u8]) {
        self.pod_names = super::PodNames::load(bytes, &self.attachments);
    }

    /// Returns the names of pods for the next start, if they have changed since the last call.
    pub(in crate::node) fn changed_pod_names(&mut self) -> Option<Vec<u8>> {
        self.pod_names.save()
    }

    /// Returns what Kubernetes calls a container; `None` if that is unknown, or if it is no pod.
    pub(in crate::node) fn pod_name(&self, key: &LinkKey) -> Option<PodName> {
        self.pod_names.get(key)
    }

    /// Returns what the state contains about pods.
    pub(in crate::node) fn pods(&self) -> &CniJournal {
        &self.pods
    }

    /// Whether this call attaches a pod.
    pub(in crate::node) fn is_pod(&self, call: CallId) -> bool {
        self.attaching.get(&call).is_some_and(|attaching| attaching.options.is_some())
    }

    /// Prepares the host for pods before its first one: it gets an address on the bridge, which it also uses when it
    /// connects to a service. The caller asks again until there is one, because that can take as long as the cluster
    /// needs to form. With `request` false, it is not requested now.
    pub(in crate::node) fn prepare_host(&mut self, call: CallId, request: bool, now: Instant) {
        if !std::mem::replace(&mut self.pods.outward, true) {
            self.outputs.push_back(Output::Changed);
        }
        if !self.lacks_gateway() {
            return self.reply(call, Ok(done()));
        }
        if request {
            self.request_gateway(call, now + HOST_ADDRESS_TIMEOUT);
        }
        self.reply(call, Err(ApiError::not_now("the host has no address on the bridge yet")));
    }

    /// Requests the address of the host that is the gateway of pods.
    pub(super) fn request_gateway(&mut self, call: CallId, deadline: Instant) {
        let command = Command::Allocate { id: EXPOSE_ID.to_owned(), within: None };
        self.outputs.push_back(Output::Request(Purpose::Gateway(call), command, deadline));
    }

    /// Handles the allocator's answer to that.
    pub(in crate::node) fn gateway_found(&mut self, call: CallId, result: Result<Vec<Ipv4Addr>, ApiError>) {
        match result {
            Ok(addresses) => {
                self.add_to_host(self.settings.with_length(&addresses));
                self.find_addresses(call);
            }
            Err(error) if self.attaching.contains_key(&call) => self.refuse(call, error),
            Err(_) => {} // The call that prepares the host was answered already.
        }
    }

    /// Checks that no other container has one of the ports of a pod, or is being attached with it.
    pub(super) fn claim_ports(&self, key: &LinkKey, options: &mut PodOptions) -> Result<(), ApiError> {
        if options.link.ports.is_empty() {
            return Ok(());
        }
        let waiting = self.attaching.values().filter_map(|one| Some((&one.key, &one.options.as_ref()?.link)));
        let links: BTreeMap<&LinkKey, &CniLink> = self.pods.links.iter().chain(waiting).collect();
        let ports = links.into_iter().map(|(key, link)| (key, link.ports.as_slice()));
        options.link.ports = published::claim(key, &options.link.ports, ports)?;
        Ok(())
    }

    /// Records the options of a pod.
    pub(super) fn record_pod(&mut self, key: &LinkKey, options: PodOptions) {
        self.pods.links.insert(key.clone(), options.link);
        self.pods.outward |= options.outward;
        if let Some(name) = &options.name {
            self.pod_names.insert(key, name);
        }
    }

    /// Returns the CNI result for a pod that is connected.
    pub(super) fn pod_answer(&self, key: &LinkKey, options: &PodOptions) -> Result<Response, ApiError> {
        let gone = || ApiError::not_now(format!("{} was detached in the meantime", key.id));
        let attachment = self.attachments.get(key).ok_or_else(gone)?;
        let host_interface = self.settings.host_end(key).ok_or_else(gone)?;
        let first = attachment.addresses.first().ok_or_else(gone)?;
        let link = self.link(attachment, Some(options));
        let default = match link.gateway {
            DefaultRoute::None => None,
            DefaultRoute::Via(by) => Some(("0.0.0.0/0".to_owned(), Some(by.into()))),
            DefaultRoute::OnLink => Some(("0.0.0.0/0".to_owned(), None)),
        };
        let default6 = link.gateway6.map(|by| ("::/0".to_owned(), Some(by.into())));
        let others = link.routes.iter().map(|(net, by)| (net.to_string(), *by));
        let routes = default.into_iter().chain(default6).chain(others);
        let gateway = options.gateway.or(match link.gateway {
            DefaultRoute::Via(by) => Some(by),
            DefaultRoute::None | DefaultRoute::OnLink => None,
        });
        Ok(Response::CniAttached(Box::new(CniAttached {
            bridge: self.settings.kernel.bridge.to_string(),
            bridge_mac: self.settings.bridge_mac().to_string(),
            host_interface,
            host_mac: MacAddr::facing(first.addr(), attachment.has_plain_lock()).to_string(),
            mac: attachment.mac.to_string(),
            mtu: link.mtu,
            addresses: link.addresses.iter().map(ToString::to_string).collect(),
            gateway: gateway.map(|gateway| gateway.to_string()),
            gateway6: link.gateway6.map(|gateway| gateway.to_string()),
            routes: routes.map(|(dst, by)| CniRoute { dst, gw: by.map(|by| by.to_string()) }).collect(),
        })))
    }

    /// Disconnects a pod. The reply comes when the kernel task has removed the link.
    pub(in crate::node) fn delete_pod(&mut self, call: CallId, name: CniName) {
        if self.remove(&name.into()) {
            self.outputs.push_back(Output::ReplyWhenApplied(call, Ok(done())));
        } else {
            self.reply(call, Ok(done()));
        }
    }

    /// Checks in the journal whether a pod is connected and still owns its addresses.
    pub(in crate::node) fn check_pod(&mut self, call: CallId, name: CniName) {
        let key = LinkKey::from(name);
        let result = match self.attachments.get(&key) {
            None => Err(ApiError::failed(format!("{} of {} is not attached", key.ifname, key.id))),
            Some(attachment) => match (attachment.conflicts.first(), attachment.stage) {
                (Some(address), _) => Err(ApiError::failed(format!(
                    "{address} of {} belongs to another peer's container now",
                    key.id
                ))),
                (None, Stage::Begun) => Err(ApiError::not_now(format!("{} is being attached", key.id))),
                (None, Stage::Wired) => Ok(self.settings.addresses_reply(&attachment.addresses)),
            },
        };
        self.reply(call, result);
    }

    /// Allocates an address without an interface.
    pub(in crate::node) fn lease(&mut self, call: CallId, lease: CniLease, now: Instant) {
        let id = lease.name.lease_id();
        let within = lease.subnet.as_deref().map(network).transpose();
        let address = lease.address.as_deref().map(assignable).transpose();
        let command = match (within, address) {
            (Err(error), _) | (_, Err(error)) => return self.reply(call, Err(error)),
            (_, Ok(Some(net))) => Command::Claim { id: id.clone(), address: net.addr() },
            (Ok(within), Ok(None)) => {
                Command::Allocate { id: id.clone(), within: within.map(|net| net.trunc()) }
            }
        };
        self.pods.leases.insert(id.clone(), lease.network);
        self.leasing.insert(call, id.clone());
        let deadline = now + millis(lease.timeout_ms);
        self.outputs.extend([Output::Changed, Output::Request(Purpose::Lease(call, id), command, deadline)]);
    }

    /// Handles the allocator's answer to the request for a lease; `held` if the id has an address, perhaps from before.
    pub(in crate::node) fn leased(
        &mut self,
        call: CallId,
        id: &str,
        result: Result<Vec<Ipv4Addr>, ApiError>,
        held: bool,
    ) {
        self.leasing.remove(&call);
        if result.is_err() && !held && self.pods.leases.remove(id).is_some() {
            self.outputs.push_back(Output::Changed);
        }
        let answer =
            result.map(|addresses| self.settings.addresses_reply(&self.settings.with_length(&addresses)));
        self.reply(call, answer);
    }

    /// Releases an address that has no interface.
    pub(in crate::node) fn release_lease(&mut self, call: CallId, name: &CniName) {
        self.end_lease(&name.lease_id());
        self.reply(call, Ok(done()));
    }

    /// Ends all leases if the host has rebooted. Their containers are gone, but no runtime says so, and no link of ours shows it.
    pub(super) fn end_leases_of_last_boot(&mut self) {
        let Some(boot) = &self.settings.kernel.host_boot else { return };
        if self.pods.host_boot.replace(boot.clone()).is_some_and(|last| last != *boot) {
            for id in self.pods.leases.keys().cloned().collect::<Vec<_>>() {
                tracing::info!(id, "the host has rebooted: the addresses of this container are released");
                self.end_lease(&id);
            }
        }
    }

    fn end_lease(&mut self, id: &str) {
        for (call, _) in self.leasing.extract_if(.., |_, waiting| waiting == id).collect::<Vec<_>>() {
            self.outputs.push_back(Output::Cancel(call));
            let text = format!("{id} was released before its address was allocated");
            self.reply(call, Err(ApiError::not_now(text)));
        }
        if self.pods.leases.remove(id).is_some() {
            self.outputs.extend([Output::Changed, Output::Release(id.to_owned(), None)]);
        }
    }

    /// Removes the pods and leases of a network that are not listed as valid.
    pub(in crate::node) fn collect_garbage(&mut self, call: CallId, network: &str, valid: Vec<CniName>) {
        let leased: BTreeSet<String> = valid.iter().map(CniName::lease_id).collect();
        let used: BTreeSet<LinkKey> = valid.into_iter().map(LinkKey::from).collect();
        let links =
            self.pods.links.iter().filter(|(key, link)| link.network == network && !used.contains(key));
        let leases = self.pods.leases.iter().filter(|(id, of)| *of == network && !leased.contains(*id));
        let links: Vec<LinkKey> = links.map(|(key, _)| key.clone()).collect();
        let leases: Vec<String> = leases.map(|(id, _)| id.clone()).collect();
        let mut lines = Vec::new();
        for key in links {
            tracing::info!(
                id = key.id,
                ifname = key.ifname,
                network,
                "the runtime no longer uses this pod: removing it"
            );
            lines.push(format!("removed {} of {}", key.ifname, key.id));
            self.remove(&key);
        }
        for id in leases {
            lines.push(format!("released the addresses of {id}"));
            self.end_lease(&id);
        }
        self.reply(call, Ok(Response::Done(lines)));
    }
}
