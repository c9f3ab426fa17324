//! Connects a container to a network, and disconnects it.

use ipnet::Ipv4Net;
use serde_json::{Value, json};
use weft_api::{
    ApiError, DNS_ADDRESS, DockerAttach, DockerHost, DockerNetwork, Health, Registration, Request,
    Response,
};

use super::{
    ADDRESS_TIMEOUT_MS, Answer, COMMAND_TIMEOUT, ON_LINK_ROUTES, START_TIMEOUT, System,
    attachment_id, docker_host, message, netns, short, unexpected,
};
use crate::messages::{CreateEndpoint, Endpoint};
use crate::networks::Network;
use crate::routing;
use crate::sandboxes::{Joined, Link, NewEndpoint};

const DNS_PORT: u16 = 53;
/// Docker's `RouteType` for a route without a next hop.
const ON_LINK: u8 = 1;

pub(super) fn create_endpoint(request: &CreateEndpoint, system: &impl System) -> Answer {
    let mac = &request.interface.mac;
    let id = attachment_id(mac);
    system.pools().handle_endpoint(mac, short(&request.network));
    let mut link = Link {
        endpoint: short(&request.endpoint).to_owned(),
        mac: mac.clone(),
        addresses: Vec::new(),
    };
    let attach = DockerAttach {
        id: id.clone(),
        endpoint: link.endpoint.clone(),
        mac: Some(mac.clone()),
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
            system.sandboxes().insert(NewEndpoint {
                link,
                has_dns_servers: request.has_dns_servers(),
                joined: None,
            });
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

    let known = system.sandboxes().remove(short(&request.endpoint));
    let mut endpoint = known.map_or_else(|| recover(&request.endpoint, system), Ok)?;
    let described = system.network(&request.network);
    let network = network(&request.network, described.as_ref(), &router);
    if !network.is_internal {
        system.provide_gateway_bridge();
    }
    let joined = routing::Endpoint {
        link: endpoint.link.clone(),
        network,
    };
    isolate(&request.sandbox, &joined, described.is_some(), system)?;

    // Before version 28, Docker creates the namespace of a starting container after all `Join`s.
    let sandbox = &request.sandbox;
    let address = *endpoint.link.addresses.first().ok_or_else(unexpected)?;
    let has_interface = system.has_subnet_of(sandbox, address);
    let is_first = system.sandboxes().setup(sandbox).is_none();
    let is_further = has_interface.is_none() && !is_first;
    let answer = if is_further {
        // Without a prefix, Docker 20.10 fails to restore the container after its own restart.
        json!({"InterfaceName": {"SrcName": "", "DstPrefix": "weft"}})
    } else if has_interface == Some(true) {
        system.make_room(sandbox, &endpoint.link)?;
        interface(&endpoint.link, &[])
    } else {
        interface(&endpoint.link, &ON_LINK_ROUTES)
    };
    let paths = system.paths(sandbox);
    let ports = request.container_ports();
    system.track(|tracker, now| tracker.handle_join(paths, joined, ports, now));
    endpoint.joined = Some(Joined {
        sandbox: sandbox.clone(),
        is_further,
        has_dns: router.has_dns,
    });
    system.sandboxes().insert(endpoint);

    if has_interface.is_some() {
        let setup = system.sandboxes().setup(sandbox).unwrap_or_default();
        system.set_up(sandbox, &setup)?;
    } else if is_first {
        system.set_up_later(sandbox)?;
    }
    Ok(answer)
}

/// Looks up an endpoint that an earlier run of the plugin has created, or that joins again.
fn recover(endpoint: &str, system: &impl System) -> Result<NewEndpoint, String> {
    let response = system.send(&Request::DockerAttachments, START_TIMEOUT);
    let Response::Attachments(attachments) = response.map_err(message)? else {
        return Err(unexpected());
    };
    let netns = netns(endpoint);
    let found = attachments.iter().find(|one| one.netns == netns);
    let found = found.ok_or("the router has lost the container's interface: start it again")?;
    Ok(NewEndpoint {
        link: Link::of(found),
        has_dns_servers: false,
        joined: None,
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
    sandbox: &str,
    endpoint: &routing::Endpoint,
    is_described_soon: bool,
    system: &impl System,
) -> Result<(), String> {
    let mut all = system.track(|tracker, _| tracker.endpoints(sandbox));
    all.retain(|one| one.link.endpoint != endpoint.link.endpoint);
    all.push(endpoint.clone());
    all.sort_by_key(routing::Endpoint::rank);
    let register = |one| system.send(&registration(one, &all), START_TIMEOUT);
    register(endpoint).map_err(message)?;
    let [first, _, ..] = &all[..] else {
        return Ok(());
    };

    // All networks must admit the address from which the container reaches a member without a
    // route.
    let is_undescribed = system.track(|tracker, _| tracker.is_undescribed(first));
    if is_undescribed && !is_described_soon {
        register(first).map_err(message)?;
    }
    // If this fails, the routes are only late.
    let members = system.send(&Request::DockerMembers { known: None }, COMMAND_TIMEOUT);
    if let Ok(Response::DockerMembers(members)) = members {
        system.track(|tracker, now| tracker.handle_members(members, now));
    }
    Ok(())
}

/// Returns what the router is told of an endpoint until Docker describes its container. That has
/// `all` these endpoints.
pub(crate) fn registration(endpoint: &routing::Endpoint, all: &[routing::Endpoint]) -> Request {
    let networks = || all.iter().map(|one| &one.network);
    let names = networks().filter(|_| all.len() > 1);
    let is_private = endpoint.network.is_private;
    Request::Register {
        id: attachment_id(&endpoint.link.mac),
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
    system.sandboxes().remove(id);
    system.track(|tracker, now| tracker.handle_leave(id, now));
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
