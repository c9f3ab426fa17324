//! Handles the requests of Docker's remote network driver and IPAM driver protocols, which arrive
//! in this order:
//!
//! ```text
//! docker network create    RequestPool ► CreateNetwork
//! docker run               RequestAddress ► CreateEndpoint ► Join
//! the container exits      Leave ► DeleteEndpoint ► ReleaseAddress
//! docker network rm        DeleteNetwork ► ReleasePool
//! ```
//!
//! A Docker network is only a name and an address pool: all networks of this driver share one layer
//! 2 segment. `Join` returns no gateway, so Docker provides published ports and external
//! connectivity through `docker_gwbridge`.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::DerefMut;
use std::time::Duration;

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::{Value, json};
use weft_api::{
    ApiError, DNS_ADDRESS, DOCKER_NETNS, DockerAttach, DockerHost, ErrorCode, Request, Response,
    StoppedContainer,
};

use crate::messages::{
    CreateEndpoint, CreateNetwork, Endpoint, NetworkPool, ReleaseAddress, RequestAddress,
    RequestPool,
};
use crate::pool::{ANY_SUBNET, Pool};
use crate::sandboxes::Sandboxes;

/// The name of the address space of Weft's IPAM driver. The network driver rejects pools from any
/// other address space.
const ADDRESS_SPACE: &str = "weft";

const DNS_PORT: u16 = 53;

/// How long a Docker command waits for the router.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a starting container waits for the router. After a reboot Docker tries to start each
/// container only once, and the router may come up later than Docker.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the router may take to allocate an address, in milliseconds.
const ADDRESS_TIMEOUT_MS: u64 = 10_000;

/// The multicast and broadcast prefixes. Containers get on-link routes for them, so that this
/// traffic goes to the other containers and not to the default gateway.
const MULTICAST: [&str; 2] = ["224.0.0.0/4", "255.255.255.255/32"];

/// Docker's `RouteType` for a route without a next hop.
const ON_LINK: u8 = 1;

/// A response to Docker, or an error message that Docker shows to the user.
type Answer = Result<Value, String>;

/// The I/O that the driver needs.
pub(crate) trait System {
    /// Sends a request to the router. Transient errors are retried until `timeout` has passed.
    fn send(&self, request: &Request, timeout: Duration) -> Result<Response, ApiError>;

    /// Creates a veth pair between the router's bridge and an interface `name` in the host's
    /// namespace. Returns the interface's addresses.
    fn connect(
        &self,
        attach: &DockerAttach,
        name: &str,
        timeout: Duration,
    ) -> Result<Vec<IpNet>, ApiError>;

    /// Returns those of these containers that Docker is starting.
    fn starting(&self, stopped: Vec<StoppedContainer>) -> Vec<StoppedContainer>;

    /// Returns the record of joined endpoints, which all requests share.
    fn sandboxes(&self) -> impl DerefMut<Target = Sandboxes>;
}

/// Handles a request; `None` if the method is unknown.
pub(crate) fn answer(method: &str, body: &[u8], system: &impl System) -> Option<Value> {
    let answer = match method {
        "Plugin.Activate" => Ok(json!({"Implements": ["NetworkDriver", "IpamDriver"]})),
        // Local scope: without Swarm, Docker does not share networks, so the user creates them on
        // each host.
        "NetworkDriver.GetCapabilities" => {
            Ok(json!({"Scope": "local", "ConnectivityScope": "global"}))
        }
        // `attachment_id` needs the MAC address.
        "IpamDriver.GetCapabilities" => Ok(json!({"RequiresMACAddress": true})),
        "IpamDriver.GetDefaultAddressSpaces" => Ok(json!({
            "LocalDefaultAddressSpace": ADDRESS_SPACE,
            "GlobalDefaultAddressSpace": ADDRESS_SPACE,
        })),
        "IpamDriver.RequestPool" => parse(body).and_then(|request| request_pool(&request, system)),
        "IpamDriver.RequestAddress" => {
            parse(body).and_then(|request| request_address(&request, system))
        }
        "IpamDriver.ReleaseAddress" => {
            parse(body).and_then(|request| release_address(&request, system))
        }
        "NetworkDriver.CreateNetwork" => parse(body).and_then(|request| create_network(&request)),
        "NetworkDriver.CreateEndpoint" => {
            parse(body).and_then(|request| create_endpoint(&request, system))
        }
        "NetworkDriver.Join" => parse(body).and_then(|request| join(&request, system)),
        "NetworkDriver.Leave" => parse(body).map(|request| leave(&request, system)),
        "NetworkDriver.DeleteEndpoint" => {
            parse(body).and_then(|request| delete_endpoint(&request, system))
        }
        // These methods need no action: the driver keeps no state per network.
        "IpamDriver.ReleasePool"
        | "NetworkDriver.DeleteNetwork"
        | "NetworkDriver.EndpointOperInfo"
        | "NetworkDriver.DiscoverNew"
        | "NetworkDriver.DiscoverDelete" => Ok(json!({})),
        _ => return None,
    };
    // The network driver protocol names the error field `Err` and the IPAM protocol names it
    // `Error`, so set both.
    Some(answer.unwrap_or_else(|error| json!({"Err": error, "Error": error})))
}

fn parse<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, String> {
    serde_json::from_slice(body).map_err(|error| format!("malformed request: {error}"))
}

fn request_pool(request: &RequestPool, system: &impl System) -> Answer {
    if request.v6 {
        return Err(
            "remove --ipv6: IPv6 pools are not supported; to enable IPv6, launch the routers with \
             --ipv6-prefix"
                .to_owned(),
        );
    }
    if let Some((key, _)) = request.options.iter().flatten().next() {
        return Err(format!(
            "remove --ipam-opt {key} (in a Compose file: ipam.options): Weft's IPAM has no options"
        ));
    }
    let range = docker_host(system, COMMAND_TIMEOUT)?
        .range
        .ok_or("IPAM is disabled on this router (--range none)")?;
    let pool = Pool::new(&request.subnet, &request.ip_range, range)?;

    // Docker reserves a gateway address on each host. Report the subnet's network address as the
    // gateway, so that no usable address is wasted.
    let data = json!({"com.docker.network.gateway": pool.subnet});
    // The host has a route to the range. Without `--subnet`, Docker before version 27 rejects a
    // pool that overlaps a route, and keeps requesting another one. It exempts only 0.0.0.0/0.
    let shown = if request.subnet.is_empty() {
        ANY_SUBNET.to_owned()
    } else {
        pool.subnet.to_string()
    };
    Ok(json!({"PoolID": pool.to_string(), "Pool": shown, "Data": data}))
}

fn request_address(request: &RequestAddress, system: &impl System) -> Answer {
    let pool: Pool = request.pool.parse()?;
    if request.is_for_gateway() {
        return Err(
            "remove --gateway: containers on weft reach external networks through Docker's own \
             bridge, docker_gwbridge"
                .to_owned(),
        );
    }

    // A container's lease is keyed by its MAC address. Other requests, as for `--aux-address`, have
    // none, and are keyed by the IP address.
    let id = attachment_id(request.mac().unwrap_or(&request.address));
    let timeout_ms = ADDRESS_TIMEOUT_MS;
    let request = if request.address.is_empty() {
        if let Some(address) = claim_former_address(&id, pool, system)? {
            return Ok(address_response(address.into(), pool));
        }
        Request::IpamAllocate {
            id,
            cidr: Some(pool.ip_range.to_string()),
            timeout_ms,
        }
    } else {
        Request::IpamClaim {
            id,
            cidr: request.address.clone(),
            timeout_ms,
        }
    };

    let Response::Addresses(addresses) = system.send(&request, START_TIMEOUT).map_err(message)?
    else {
        return Err(unexpected());
    };
    let address = addresses
        .first()
        .and_then(|address| address.parse::<IpNet>().ok())
        .ok_or_else(unexpected)?;
    Ok(address_response(address.addr(), pool))
}

/// The address gets the prefix length of the subnet, even if it comes from a smaller `--ip-range`.
fn address_response(address: IpAddr, pool: Pool) -> Value {
    json!({"Address": format!("{address}/{}", pool.subnet.prefix_len())})
}

/// Lists the stopped containers that had an address of this pool.
fn stopped_containers(pool: Pool, system: &impl System) -> Result<Vec<StoppedContainer>, String> {
    let cidr = pool.ip_range.to_string();
    match system.send(&Request::IpamStopped { cidr }, START_TIMEOUT) {
        Ok(Response::Stopped(stopped)) => Ok(stopped),
        Ok(_) => Err(unexpected()),
        Err(error) => Err(message(error)),
    }
}

/// Claims the address that the starting container had before. Returns `None` for a new container.
///
/// Docker does not say for which container it asks. Those that start at the same moment may
/// therefore swap their addresses, as on Docker's bridge networks. If they differ in namespace
/// (Compose project) or network, no swap is risked, and the result is `None`.
fn claim_former_address(
    id: &str,
    pool: Pool,
    system: &impl System,
) -> Result<Option<Ipv4Addr>, String> {
    let mut starting = system.starting(stopped_containers(pool, system)?);
    if starting.len() > 1 {
        // `System::starting` takes a while. Drop the candidates whose own requests have claimed an
        // address in the meantime.
        let waiting = stopped_containers(pool, system)?;
        starting.retain(|container| waiting.contains(container));
    }
    tracing::debug!(
        id,
        ?starting,
        "looked for the container that asks for an address"
    );

    let are_interchangeable = starting
        .windows(2)
        .all(|pair| pair[0].namespace == pair[1].namespace && pair[0].network == pair[1].network);
    if !are_interchangeable {
        return Ok(None);
    }

    starting.sort_by_key(|container| container.address);
    for StoppedContainer { address, .. } in starting {
        let claim = Request::IpamClaim {
            id: id.to_owned(),
            cidr: address.to_string(),
            timeout_ms: ADDRESS_TIMEOUT_MS,
        };
        match system.send(&claim, START_TIMEOUT) {
            Ok(_) => return Ok(Some(address)),
            Err(error) if error.code == ErrorCode::Failed => {
                tracing::debug!(%error, "a former address is taken")
            }
            Err(error) => return Err(message(error)),
        }
    }
    Ok(None)
}

/// Releases an address whose lease is keyed by the address itself. A container's lease is keyed by
/// MAC address instead, and has already been released by `DeleteEndpoint`.
fn release_address(request: &ReleaseAddress, system: &impl System) -> Answer {
    let request = Request::IpamRelease {
        id: attachment_id(&request.address),
        cidr: None,
    };
    system.send(&request, COMMAND_TIMEOUT).map_err(message)?;
    Ok(json!({}))
}

fn create_network(request: &CreateNetwork) -> Answer {
    let pools = request.pools.as_deref().unwrap_or_default();
    if pools.is_empty() || pools.iter().any(|pool| pool.space != ADDRESS_SPACE) {
        return Err(
            "add --ipam-driver weft (in a Compose file: ipam: {driver: weft}): Docker's default \
             IPAM would assign the same addresses on every host"
                .to_owned(),
        );
    }
    if pools.len() > 1 {
        return Err("remove the second --subnet: a Weft network allocates from one".to_owned());
    }
    if pools.iter().any(NetworkPool::has_auxiliary_addresses) {
        return Err(
            "remove --aux-address (in a Compose file: aux_addresses): only one host can hold an \
             address, so reserve it there with `weft ipam claim`"
                .to_owned(),
        );
    }
    if let Some(key) = request.first_option() {
        return Err(format!(
            "remove --opt {key} (in a Compose file: driver_opts): all Weft networks share the \
             router's bridge, whose MTU `weft init --mtu` sets"
        ));
    }
    Ok(json!({}))
}

fn create_endpoint(request: &CreateEndpoint, system: &impl System) -> Answer {
    let id = attachment_id(&request.interface.mac);
    let attach = DockerAttach {
        id: id.clone(),
        endpoint: short(&request.endpoint).to_owned(),
        mac: Some(request.interface.mac.clone()),
        address: Some(request.interface.address.clone()),
        timeout_ms: ADDRESS_TIMEOUT_MS,
    };
    match system.connect(&attach, &host_ifname(&request.endpoint), START_TIMEOUT) {
        Ok(addresses) => {
            // Docker already knows the IPv4 address. Report only the IPv6 address, which the router
            // derives from the IPv4 address if an IPv6 prefix is configured.
            let ipv6 = addresses
                .iter()
                .find(|address| address.addr().is_ipv6())
                .map(ToString::to_string);
            Ok(json!({"Interface": {"AddressIPv6": ipv6.unwrap_or_default()}}))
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

/// Handles `Join`: tells Docker which interface to move into the container, and which on-link
/// routes to add.
fn join(request: &Endpoint, system: &impl System) -> Answer {
    // Docker would fail to bind the port, and say only that it is in use.
    if request.publishes_everywhere(DNS_PORT) && docker_host(system, START_TIMEOUT)?.has_dns {
        return Err(format!(
            "publish port {DNS_PORT} on one address of the host, as in -p \
             ADDRESS:{DNS_PORT}:{DNS_PORT}/udp: Weft's DNS server has that port on {DNS_ADDRESS}"
        ));
    }
    if !system.sandboxes().join(&request.endpoint, &request.sandbox) {
        return Err(
            "a container can join only one Weft network, because all of them share one layer 2 \
             segment: use one network, and separate its services with `weft policy apply`"
                .to_owned(),
        );
    }

    let dns = format!("{DNS_ADDRESS}/32");
    let routes: Vec<Value> = MULTICAST
        .into_iter()
        .chain([dns.as_str()])
        .map(|net| json!({"Destination": net, "RouteType": ON_LINK}))
        .collect();
    let name = json!({"SrcName": host_ifname(&request.endpoint), "DstPrefix": "eth"});
    Ok(json!({"InterfaceName": name, "StaticRoutes": routes}))
}

/// Handles `Leave`. Docker still needs the interface, so only `DeleteEndpoint` removes the veth
/// pair.
fn leave(request: &Endpoint, system: &impl System) -> Value {
    system.sandboxes().leave(&request.endpoint);
    json!({})
}

fn delete_endpoint(request: &Endpoint, system: &impl System) -> Answer {
    system.sandboxes().leave(&request.endpoint); // Docker skips `Leave` after some failures.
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

fn docker_host(system: &impl System, timeout: Duration) -> Result<DockerHost, String> {
    match system.send(&Request::DockerHost, timeout) {
        Ok(Response::DockerHost(host)) => Ok(host),
        Ok(_) => Err(unexpected()),
        Err(error) => Err(message(error)),
    }
}

/// Returns the ID under which the router stores an attachment and its address lease. The ID is
/// based on the MAC address, because Docker passes the endpoint ID to the network driver but not to
/// the IPAM driver.
fn attachment_id(mac: &str) -> String {
    format!("docker-{mac}")
}

/// Returns a placeholder that the router stores instead of a namespace path for a Docker endpoint.
/// The router shows the placeholder in its status and uses it to look up the attachment.
pub(crate) fn netns(endpoint: &str) -> String {
    format!("{DOCKER_NETNS}{}", short(endpoint))
}

/// Returns the name of a container's interface before Docker moves it off the host. Linux limits
/// names to 15 bytes.
fn host_ifname(endpoint: &str) -> String {
    format!("wd{}", short(endpoint))
}

/// The 12-character short form of an ID, as Docker displays it.
fn short(endpoint: &str) -> &str {
    endpoint.get(..12).unwrap_or(endpoint)
}

/// Whether the router is down or not ready, so that a later attempt may succeed.
pub(crate) fn is_transient(error: &ApiError) -> bool {
    matches!(error.code, ErrorCode::NoRouter | ErrorCode::NotNow)
}

/// The text that Docker shows to the user for an error of the router.
fn message(error: ApiError) -> String {
    match error.code {
        ErrorCode::NoRouter => format!("{error}: 'weft status' says how to start it"),
        ErrorCode::Failed | ErrorCode::Usage | ErrorCode::NotNow => error.message,
    }
}

fn unexpected() -> String {
    "unexpected response from the router; check that plugin and router have the same version"
        .to_owned()
}

#[cfg(test)]
mod tests;
