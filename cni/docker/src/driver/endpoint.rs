//! Connects a container to a network, and disconnects it.

use std::path::Path;

use ipnet::Ipv4Net;
use serde_json::{Value, json};
use weft_api::{
    ApiError, DNS_ADDRESS, DockerAttach, DockerHost, DockerNetwork, Health, Registration, Request,
    Response,
};

use super::{
    ADDRESS_TIMEOUT_MS, Answer, COMMAND_TIMEOUT, START_TIMEOUT, System, docker_host, message,
    unexpected,
};
use crate::ids::{attachment_id, netns, short};
use crate::link::{self, Link, ON_LINK_ROUTES, Placement};
use crate::messages::{CreateEndpoint, Endpoint};
use crate::networks::Network;
use crate::sandbox::{Created, Joined};

const DNS_PORT: u16 = 53;
/// Docker's `RouteType` for a route without a next hop.
const ON_LINK: u8 = 1;

pub(super) fn create_endpoint(request: &CreateEndpoint, system: &impl System) -> Answer {
    let mac = &request.interface.mac;
    let id = attachment_id(mac);
    system.pools().handle_endpoint(mac, short(&request.network));
    let mut link = Link {
        endpoint: short(&request.endpoint).to_owned(),
        attachment: id.clone(),
        mac: mac.clone(),
        addresses: Vec::new(),
    };
    // The router refuses a reserved address. The sandbox replaces one that Docker has drawn.
    let is_replaced = link::is_reserved(mac) && !request.has_chosen_mac();
    let attach = DockerAttach {
        id: id.clone(),
        endpoint: link.endpoint.clone(),
        mac: (!is_replaced).then(|| mac.clone()),
        address: Some(request.interface.address.clone()),
        timeout_ms: ADDRESS_TIMEOUT_MS,
    };
    match system.connect(&attach, &link.host_ifname(), START_TIMEOUT) {
        Ok(addresses) => {
            // Docker already knows the IPv4 address. Report only the IPv6 address, which the router
            // derives from the IPv4 address if an IPv6 prefix is configured.
            let ipv6 = addresses.iter().find(|address| address.addr().is_ipv6());
            let ipv6 = ipv6.map(ToString::to_string).unwrap_or_default();
            link.addresses = addresses;
            if let Some(derived) = link.derived_mac().filter(|_| is_replaced) {
                link.mac = derived.to_string();
            }
            let created = Created {
                link,
                has_dns_servers: request.has_dns_servers(),
            };
            system.sandboxes(|sandboxes, _| sandboxes.handle_created(created));
            Ok(json!({"Interface": {"AddressIPv6": ipv6}}))
        }
        Err(error) => {
            // `ReleaseAddress` would not find this lease, which is keyed by the MAC address.
            let undone = detach(&request.endpoint, system);
            let released = system.send(&Request::IpamRelease { id, cidr: None }, COMMAND_TIMEOUT);
            if let Err(error) = undone.and(released) {
                tracing::warn!(
                    %error,
                    "cannot release the address of a container that failed to attach"
                );
            }
            Err(message(error))
        }
    }
}

/// Handles `Join`: isolates the endpoint, and gives the container its interface and its resolver.
pub(super) fn join(request: &Endpoint, system: &impl System) -> Answer {
    let router = docker_host(system, START_TIMEOUT)?;
    // Docker would fail to bind the port, and say only that it is in use.
    if request.publishes_everywhere(DNS_PORT) && router.has_dns {
        return Err(format!(
            "publish port {DNS_PORT} on one address of the host, as in -p \
             ADDRESS:{DNS_PORT}:{DNS_PORT}/udp: Weft's DNS server has that port on {DNS_ADDRESS}"
        ));
    }

    let known = system.sandboxes(|sandboxes, _| sandboxes.created(short(&request.endpoint)));
    let created = known.map_or_else(|| recover(&request.endpoint, system), Ok)?;
    let described = system.network(&request.network);
    let network = network(&request.network, described.as_ref(), &router);
    if !network.is_internal {
        system.provide_gateway_bridge();
    }
    let sandbox = &request.sandbox;
    let mut endpoint = link::Endpoint {
        link: created.link,
        network,
        placement: Placement::Awaited,
    };
    isolate(Path::new(sandbox), &endpoint, described.is_some(), system)?;

    // Before version 28, Docker creates the namespace of a starting container after all `Join`s.
    let address = *endpoint.link.addresses.first().ok_or_else(unexpected)?;
    let has_interface = system.has_subnet_of(sandbox, address);
    let is_first = system.sandboxes(|sandboxes, _| {
        let mut starting = sandboxes.undescribed(Path::new(sandbox));
        starting.all(|other| other.id() == endpoint.id())
    });
    let answer = match has_interface {
        None if !is_first => {
            endpoint.placement = Placement::Plugin;
            // Without a prefix, Docker 20.10 fails to restore the container after its own restart.
            json!({"InterfaceName": {"SrcName": "", "DstPrefix": "weft"}})
        }
        Some(true) => interface(&endpoint.link, &[]),
        Some(false) | None => interface(&endpoint.link, &ON_LINK_ROUTES),
    };
    let joined = Joined {
        paths: system.paths(sandbox),
        endpoint,
        ports: request.container_ports(),
        has_dns: router.has_dns,
        has_dns_servers: created.has_dns_servers,
    };
    system.sandboxes(|sandboxes, now| sandboxes.handle_join(joined, now));
    if has_interface.is_some() {
        system.converge(sandbox)?;
    }
    Ok(answer)
}

/// Looks up an endpoint that an earlier run of the plugin has created, or that joins again.
fn recover(endpoint: &str, system: &impl System) -> Result<Created, String> {
    let response = system.send(&Request::DockerAttachments, START_TIMEOUT);
    let Response::Attachments(attachments) = response.map_err(message)? else {
        return Err(unexpected());
    };
    let netns = netns(endpoint);
    let found = attachments.iter().find(|one| one.netns == netns);
    let found = found.ok_or("the router has lost the container's interface: start it again")?;
    Ok(Created {
        link: Link::of(found),
        has_dns_servers: false,
    })
}

/// Describes a network. One that neither Docker nor the router names counts as private, which keeps
/// the container from other hosts until `reconcile` knows better.
fn network(id: &str, described: Option<&Network>, router: &DockerHost) -> DockerNetwork {
    let described = described.map(|network| network.record(router));
    let known = described.or_else(|| router.networks.get(short(id)).cloned());
    known.unwrap_or_else(|| DockerNetwork {
        name: short(id).to_owned(),
        is_private: true,
        is_internal: false,
        pool: None,
    })
}

/// Tells the router an endpoint's network, and the others of its container. For a private one, it
/// answers once the kernel isolates the endpoint.
fn isolate(
    sandbox: &Path,
    endpoint: &link::Endpoint,
    is_described_soon: bool,
    system: &impl System,
) -> Result<(), String> {
    let mut all = system.sandboxes(|sandboxes, _| sandboxes.endpoints(sandbox).to_vec());
    all.retain(|one| one.link.endpoint != endpoint.link.endpoint);
    all.push(endpoint.clone());
    all.sort_by_key(link::Endpoint::rank);
    let register = |one| system.send(&registration(one, &all), START_TIMEOUT);
    register(endpoint).map_err(message)?;
    let [first, _, ..] = &all[..] else {
        return Ok(());
    };

    // All networks must admit the address from which the container reaches a member without a
    // route.
    let is_undescribed = system.sandboxes(|sandboxes, _| {
        let mut starting = sandboxes.undescribed(sandbox);
        starting.any(|other| other.id() == first.id())
    });
    if is_undescribed && !is_described_soon {
        register(first).map_err(message)?;
    }
    // If this fails, the routes are only late.
    let members = system.send(&Request::DockerMembers { known: None }, COMMAND_TIMEOUT);
    if let Ok(Response::DockerMembers(members)) = members {
        system.sandboxes(|sandboxes, now| sandboxes.handle_members(members, now));
    }
    Ok(())
}

/// Returns what the router is told of an endpoint until Docker describes its container. That has
/// `all` these endpoints.
pub(crate) fn registration(endpoint: &link::Endpoint, all: &[link::Endpoint]) -> Request {
    let networks = || all.iter().map(|one| &one.network);
    let names = networks().filter(|_| all.len() > 1);
    let is_private = endpoint.network.is_private;
    Request::Register {
        id: endpoint.link.attachment.clone(),
        registration: Registration {
            network: Some(endpoint.network.name.clone()),
            networks: names.map(|one| one.name.clone()).collect(),
            is_private,
            also_shared: is_private && networks().any(|one| !one.is_private),
            is_internal: networks().all(|one| one.is_internal),
            health: Health::Starting,
            ..Registration::default()
        },
    }
}

/// Tells Docker which interface to move into the container, and which routes to add.
fn interface(link: &Link, routes: &[Ipv4Net]) -> Value {
    let route = |net| json!({"Destination": net, "RouteType": ON_LINK});
    let name = json!({"SrcName": link.host_ifname(), "DstPrefix": "eth"});
    json!({"InterfaceName": name, "StaticRoutes": Value::from_iter(routes.iter().map(route))})
}

/// Handles `Leave`. Docker still needs the interface, so only `DeleteEndpoint` removes the veth
/// pair.
pub(super) fn leave(request: &Endpoint, system: &impl System) -> Value {
    let id = short(&request.endpoint);
    system.sandboxes(|sandboxes, now| sandboxes.handle_leave(id, now));
    json!({})
}

pub(super) fn delete_endpoint(request: &Endpoint, system: &impl System) -> Answer {
    // Docker skips `Leave` after some failures.
    leave(request, system);
    detach(&request.endpoint, system).map_err(message)?;
    Ok(json!({}))
}

/// Removes an endpoint's veth pair and releases its address. If the router is down, `reconcile`
/// cleans up later.
fn detach(endpoint: &str, system: &impl System) -> Result<Response, ApiError> {
    let request = Request::Detach {
        id: None,
        netns: netns(endpoint),
        netns_inode: None,
    };
    system.send(&request, COMMAND_TIMEOUT)
}
