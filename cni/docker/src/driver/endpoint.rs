//! Connects a container to a network, and disconnects it.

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
    isolate(&endpoint.link, network, system)?;

    // Before version 28, Docker creates the namespace of a starting container after all `Join`s.
    let sandbox = &request.sandbox;
    let address = *endpoint.link.addresses.first().ok_or_else(unexpected)?;
    let has_interface = system.has_subnet_of(sandbox, address);
    let is_first = system.sandboxes().setup(sandbox).is_none();
    let is_further = has_interface.unwrap_or(!is_first);
    let answer = interface(&endpoint.link, is_further);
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
/// the container closed until `reconcile` knows better.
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

/// Tells the router an endpoint's network. For a private one, it answers once the kernel isolates
/// the endpoint.
fn isolate(link: &Link, network: DockerNetwork, system: &impl System) -> Result<(), String> {
    let request = Request::Register {
        id: attachment_id(&link.mac),
        registration: Registration {
            network: Some(network.name),
            is_private: network.is_private,
            is_internal: network.is_internal,
            health: Health::Starting,
            ..Registration::default()
        },
    };
    let response = system.send(&request, START_TIMEOUT);
    response.map(drop).map_err(message)
}

/// Tells Docker which interface to move into the container, and which routes to add.
fn interface(link: &Link, is_further: bool) -> Value {
    if is_further {
        // Without a prefix, Docker 20.10 fails to restore the container after its own restart.
        return json!({"InterfaceName": {"SrcName": "", "DstPrefix": "weft"}});
    }
    let routes = ON_LINK_ROUTES.map(|net| json!({"Destination": net, "RouteType": ON_LINK}));
    let name = json!({"SrcName": link.host_ifname(), "DstPrefix": "eth"});
    json!({"InterfaceName": name, "StaticRoutes": routes})
}

/// Handles `Leave`. Docker still needs the interface, so only `DeleteEndpoint` removes the veth
/// pair.
pub(super) fn leave(request: &Endpoint, system: &impl System) -> Value {
    system.sandboxes().remove(short(&request.endpoint));
    json!({})
}

pub(super) fn delete_endpoint(request: &Endpoint, system: &impl System) -> Answer {
    // Docker skips `Leave` after some failures.
    system.sandboxes().remove(short(&request.endpoint));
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
