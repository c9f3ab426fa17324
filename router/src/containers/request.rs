//! A validated attach request, and the link and the reply that are derived from it.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{Ipv4Net, Ipv6Net};
use weft_api::{
    ApiError, Attach, CniAdd, CniAttached, CniRoute, DOCKER_NETWORK, DockerAttach, PodName,
    Response, Runtime,
};
use weft_fastpath::{ContainerLink, ContainerRoute, MacAddr};

use super::arguments::{gateway, optional, route, unicast_mac, with_length_of};
use super::attachments::{Attachment, LinkKey, Pod};
use super::listings::Discoverable;
use super::names::{self, Names};
use super::{HostState, NAME_SERVER, join, published};
use crate::config::Settings;

/// The maximum length of a pod's name in Kubernetes. Here it also bounds the namespace.
const NAME_LIMIT: usize = 253;

/// A route's destination network and optional gateway.
type Route = (Ipv4Net, Option<Ipv4Addr>);

/// The validated arguments of an attach call.
#[derive(Debug, Default)]
pub(crate) struct AttachRequest {
    /// The requested attachment. If `addresses` is empty, one is allocated; if `names` or `labels`
    /// is empty, the current ones are kept.
    pub(crate) attachment: Attachment,
    /// See [`CniAdd::pod_uid`].
    pub(crate) pod_uid: Option<String>,
    /// The names to use if the container is new and the call gives none.
    pub(super) default_names: Names,
    /// The subnet from which to allocate the container's address.
    pub(super) within: Option<Ipv4Net>,
    pub(super) mac: Option<MacAddr>,
    /// Whether the containers of this host need access to external networks.
    pub(super) outward: bool,
    /// Whether the call is a CNI ADD, which the Podman plugin sends too.
    is_cni: bool,
    /// The routes that the runtime requests, and the gateway for routes that do not specify one.
    routes: Vec<Route>,
    gateway: Option<Ipv4Addr>,
}

impl AttachRequest {
    /// Checks the arguments of `weft attach`.
    pub(crate) fn container(attach: &Attach, settings: &Settings) -> Result<Self, ApiError> {
        let attachment = Attachment {
            key: LinkKey {
                id: attach.id(),
                ifname: attach.ifname.clone(),
            },
            netns: attach.netns.clone(),
            addresses: addresses(&attach.addresses, settings)?,
            names: names::checked(&attach.names)?,
            labels: weft_api::selectable_labels(&attach.labels),
            listing: weft_api::Listing::of(&attach.labels).map(Discoverable),
            default_route: attach.default_route,
            spoof_check: !attach.no_spoof_check,
            ..Attachment::default()
        };
        Ok(Self {
            attachment,
            default_names: weft_api::default_name(attach.netns.as_ref())
                .into_iter()
                .collect(),
            ..Self::default()
        })
    }

    /// Validates the arguments of the Docker plugin. Docker adds the container's routes itself.
    pub(crate) fn docker(attach: &DockerAttach, settings: &Settings) -> Result<Self, ApiError> {
        let pod = Pod {
            runtime: Runtime::Docker,
            network: DOCKER_NETWORK.to_owned(),
            name: None,
            mtu: None,
            hairpin: true,
            ports: Vec::new(),
        };
        let attachment = Attachment {
            key: LinkKey {
                id: attach.id.clone(),
                ifname: DockerAttach::INTERFACE.to_owned(),
            },
            netns: attach.netns(),
            addresses: addresses(attach.address.as_slice(), settings)?,
            spoof_check: true,
            pod: Some(pod),
            ..Attachment::default()
        };
        Ok(Self {
            attachment,
            mac: attach.mac.as_deref().map(unicast_mac).transpose()?,
            ..Self::default()
        })
    }

    /// Validates the arguments of a CNI ADD call, in a cluster with this MTU.
    pub(crate) fn pod(add: &CniAdd, mtu: u32, settings: &Settings) -> Result<Self, ApiError> {
        let pod = checked_options(add, mtu, settings)?;
        let namespace = add.pod.as_ref().map(|pod| pod.namespace.as_str());
        let names: Vec<String> = add
            .names
            .iter()
            .map(|name| weft_api::full_name(name, namespace))
            .collect();
        let attachment = Attachment {
            key: add.name.clone().into(),
            netns: add.netns.clone(),
            addresses: addresses(&add.addresses, settings)?,
            names: names::checked(&names)?,
            default_route: true,
            spoof_check: true,
            pod: Some(pod),
            ..Attachment::default()
        };
        let routes = add
            .routes
            .as_ref()
            .map(|routes| routes.iter().map(route).collect())
            .transpose()?;
        Ok(Self {
            attachment,
            pod_uid: add.pod_uid.clone(),
            default_names: Names::new(),
            within: optional(add.subnet.as_deref())?.map(|net| net.trunc()),
            mac: add.mac.as_deref().map(unicast_mac).transpose()?,
            outward: add.ip_masq,
            is_cni: true,
            // Unless the runtime lists routes, the pod gets a default route.
            routes: routes.unwrap_or_else(|| vec![(Ipv4Net::default(), None)]),
            gateway: add.gateway.as_deref().map(gateway).transpose()?,
        })
    }

    /// Whether the call names neither an address nor a subnet.
    pub(crate) fn takes_any_address(&self) -> bool {
        self.attachment.addresses.is_empty() && self.within.is_none()
    }

    /// Whether this request needs the host to have a bridge address: it publishes ports or has a
    /// route with no gateway.
    pub(super) fn needs_host_address(&self) -> bool {
        !self.attachment.ports().is_empty()
            || (self.gateway.is_none() && self.routes.iter().any(|(_, via)| via.is_none()))
    }

    /// Completes a repeated attach request with values from the existing attachment. Fails if they
    /// conflict.
    pub(super) fn complete_from(&mut self, known: &Attachment) -> Result<(), ApiError> {
        let again = &mut self.attachment;
        let id = &known.key.id;
        if let Some(address) = known.conflicts.first() {
            let text = format!(
                "{address} of {id} is a duplicate of an older lease on another host: detach {id} \
                 and attach it again"
            );
            return Err(ApiError::failed(text));
        }
        // The id of a Docker endpoint is made from its MAC address, which the user can choose.
        if again.is_docker() && again.netns != known.netns {
            return Err(ApiError::failed(format!(
                "another container on this host has the MAC address {}",
                known.mac
            )));
        }
        if !again.addresses.is_empty() && again.addresses != known.addresses {
            return Err(ApiError::failed(format!(
                "{id} is attached with {} already: detach it first",
                join(&known.addresses)
            )));
        }

        again.addresses.clone_from(&known.addresses);
        again.mac = known.mac;
        again.since = known.since;
        again.is_connected = known.is_connected;
        again.named_at = known.named_at;
        again.registration.clone_from(&known.registration);
        if again.names.is_empty() {
            again.names.clone_from(if known.is_adopted() {
                &self.default_names
            } else {
                &known.names
            });
        }
        if again.labels.is_empty() {
            again.labels.clone_from(&known.labels);
            again.listing.clone_from(&known.listing);
        }
        if again.pod.is_none() {
            again.pod.clone_from(&known.pod);
        }
        // A later `weft attach` cannot turn off the spoof check of a pod.
        again.spoof_check |= again.pod.is_some();
        Ok(())
    }

    /// Returns the link for the reconciler to create. The attachment must have its addresses
    /// already. `is_gateway` says whether a default route through this host would be of use.
    pub(super) fn link(
        &self,
        host: &HostState,
        is_gateway: bool,
        mtu: u32,
        settings: &Settings,
    ) -> ContainerLink {
        let attachment = &self.attachment;
        let port = attachment.bridge_port(mtu);
        let host_address = attachment
            .addresses
            .first()
            .and_then(|net| host.address_in(*net))
            .or(host.gateway());

        let mut default_routes = Vec::new();
        let mut routes = Vec::new();
        if self.is_cni {
            // Add only the requested routes, because every route is reported to the runtime. A pod
            // needs no route to the DNS server, which it reaches through its gateway.
            let is_on_link =
                |via: &Ipv4Addr| attachment.addresses.iter().any(|net| net.contains(via));
            // A gateway outside the pod's subnets is left out, which makes its routes on-link.
            let default_gateway = self.gateway.or(host_address).filter(is_on_link);
            for &(net, gateway) in &self.routes {
                let gateway = gateway.or(default_gateway);
                if net.prefix_len() == 0 {
                    default_routes = default_routes_via(gateway, settings);
                } else {
                    routes.push((net.into(), gateway.map(IpAddr::V4)));
                }
            }
        } else {
            if attachment.default_route && is_gateway && host_address.is_some() {
                default_routes = default_routes_via(host_address, settings);
            }
            // An address with a narrow prefix may leave the gateway outside the container's subnet.
            let own = settings.with_ipv6(&attachment.addresses);
            for gateway in default_routes.iter().filter_map(|(_, via)| *via) {
                if !own.iter().any(|net| net.contains(&gateway)) {
                    routes.push((gateway.into(), None));
                }
            }
            if settings.kernel.dns {
                routes.push((NAME_SERVER.into(), None));
            }
        }

        ContainerLink {
            id: attachment.key.id.clone(),
            ifname: attachment.key.ifname.clone(),
            mac: attachment.mac,
            addresses: settings.with_ipv6(&attachment.addresses),
            mtu: port.mtu,
            default_routes,
            routes,
            hairpin: port.hairpin,
            plain_spoof_check: attachment.has_plain_spoof_check(),
            leased_at: attachment.since.0,
        }
    }

    /// Returns the reply to send once the link exists.
    pub(super) fn answer(&self, link: &ContainerLink, settings: &Settings) -> Response {
        if !self.is_cni {
            return settings.addresses_reply(&self.attachment.addresses);
        }
        let gateways = || link.default_routes.iter().filter_map(|(_, via)| *via);
        let gateway = self
            .gateway
            .map(IpAddr::V4)
            .or(gateways().find(IpAddr::is_ipv4));
        Response::CniAttached(Box::new(CniAttached {
            bridge: settings.kernel.bridge.to_string(),
            bridge_mac: settings.bridge_mac().to_string(),
            host_interface: self.attachment.key.host_veth(settings).unwrap_or_default(),
            host_mac: link
                .host_mac()
                .map(|mac| mac.to_string())
                .unwrap_or_default(),
            mac: link.mac.to_string(),
            mtu: link.mtu,
            addresses: link.addresses.clone(),
            gateway,
            gateway6: gateways().find(IpAddr::is_ipv6),
            routes: link
                .default_routes
                .iter()
                .chain(&link.routes)
                .map(cni_route)
                .collect(),
        }))
    }
}

/// Returns the IPv4 default route via `gateway`, plus an IPv6 default route if the gateway has an
/// IPv6 address.
fn default_routes_via(gateway: Option<Ipv4Addr>, settings: &Settings) -> Vec<ContainerRoute> {
    let mut routes = vec![(Ipv4Net::default().into(), gateway.map(IpAddr::V4))];
    let gateway6 = gateway.and_then(|gateway| settings.ipv6?.of(gateway.into()));
    routes.extend(gateway6.map(|net| (Ipv6Net::default().into(), Some(net.addr().into()))));
    routes
}

fn cni_route((net, via): &ContainerRoute) -> CniRoute {
    CniRoute {
        dst: net.to_string(),
        gw: via.map(|via| via.to_string()),
    }
}

/// Validates a pod's bridge, MTU and published ports. A pod name with an empty or overlong part is
/// dropped. `largest` is the cluster's MTU: a pod that asks for it keeps no MTU of its own.
fn checked_options(add: &CniAdd, largest: u32, settings: &Settings) -> Result<Pod, ApiError> {
    let kernel = &settings.kernel;
    let own = kernel.bridge.as_str();
    if let Some(bridge) = add.bridge.as_ref().filter(|bridge| *bridge != own) {
        return Err(ApiError::usage(format!(
            "the requested bridge {bridge} does not match the router's bridge {own}"
        )));
    }
    let smallest = settings.smallest_mtu();
    if let Some(mtu) = add.mtu.filter(|mtu| !(smallest..=largest).contains(mtu)) {
        return Err(ApiError::usage(format!(
            "mtu {mtu} is not between {smallest} and {largest}"
        )));
    }
    let is_valid = |pod: &PodName| {
        [&pod.namespace, &pod.name]
            .iter()
            .all(|part| (1..=NAME_LIMIT).contains(&part.len()))
    };
    let implied = Runtime::implied_by(&add.network);
    Ok(Pod {
        runtime: add.runtime.unwrap_or(implied).confirmed_by(&add.netns),
        network: add.network.clone(),
        name: add.pod.clone().filter(is_valid),
        mtu: add.mtu.filter(|mtu| *mtu != largest),
        hairpin: add.hairpin,
        ports: published::parse(&add.ports, &kernel.reserved)?,
    })
}

/// Parses the requested addresses, ignoring duplicates.
fn addresses(texts: &[String], settings: &Settings) -> Result<Vec<Ipv4Net>, ApiError> {
    let mut addresses = Vec::new();
    for text in texts {
        let address = with_length_of(settings.range, text)?;
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    Ok(addresses)
}
