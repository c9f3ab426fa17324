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
//! All networks of this driver share one layer 2 segment, and the router keeps the private ones
//! apart. `Join` returns no gateway, so Docker provides published ports and external connectivity
//! through `docker_gwbridge`.

mod address;
mod endpoint;

use std::ops::DerefMut;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::{Value, json};
use weft_api::{
    ApiError, DockerAttach, DockerHost, ErrorCode, Request, Response, StoppedContainer,
};

use crate::ids::short;
use crate::messages::{CreateNetwork, DeleteNetwork, NetworkPool, ReleasePool, RequestPool};
use crate::networks::Network;
use crate::pool::{ANY_SUBNET, Pool, PoolUse};
use crate::sandbox::Sandboxes;
use address::{release_address, request_address};
pub(crate) use endpoint::registration;
use endpoint::{create_endpoint, delete_endpoint, join, leave};

/// The name of the address space of Weft's IPAM driver. The network driver rejects pools from any
/// other address space.
const ADDRESS_SPACE: &str = "weft";

/// How long a Docker command waits for the router.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a starting container waits for the router. After a reboot Docker tries to start each
/// container only once, and the router may come up later than Docker.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the router may take to allocate an address, in milliseconds.
const ADDRESS_TIMEOUT_MS: u64 = 10_000;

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

    /// Returns those of these containers that Docker is starting, or replacing with one that it is
    /// starting.
    fn starting(&self, stopped: Vec<StoppedContainer>) -> Vec<StoppedContainer>;

    /// Asks Docker about a network; `None` if it does not answer.
    fn network(&self, id: &str) -> Option<Network>;

    /// Whether Docker has given a sandbox an interface in the subnet of `address`; `None` if the
    /// sandbox does not exist yet.
    fn has_subnet_of(&self, sandbox: &str, address: IpNet) -> Option<bool>;

    /// Creates Docker's gateway bridge if Docker cannot. If that fails too, Docker says why.
    fn provide_gateway_bridge(&self);

    /// Returns the paths at which a sandbox may be found, its key first.
    fn paths(&self, sandbox: &str) -> Vec<PathBuf>;

    /// Reads or changes the store of sandboxes. `work` also gets the time.
    fn sandboxes<T>(&self, work: impl FnOnce(&mut Sandboxes, Instant) -> T) -> T;

    /// Brings a sandbox that exists into its desired state at once.
    fn converge(&self, sandbox: &str) -> Result<(), String>;

    fn random(&self) -> u64;

    /// Returns the record of the networks' pools, which all requests share.
    fn pools(&self) -> impl DerefMut<Target = PoolUse>;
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
        "NetworkDriver.CreateNetwork" => {
            parse(body).and_then(|request| create_network(&request, system))
        }
        "NetworkDriver.CreateEndpoint" => {
            parse(body).and_then(|request| create_endpoint(&request, system))
        }
        "NetworkDriver.Join" => parse(body).and_then(|request| join(&request, system)),
        "NetworkDriver.Leave" => parse(body).map(|request| leave(&request, system)),
        "NetworkDriver.DeleteEndpoint" => {
            parse(body).and_then(|request| delete_endpoint(&request, system))
        }
        "NetworkDriver.DeleteNetwork" => parse(body).map(|request: DeleteNetwork| {
            system.pools().handle_deleted(short(&request.network));
            json!({})
        }),
        "IpamDriver.ReleasePool" => parse(body).map(|request: ReleasePool| {
            system.pools().handle_released(&request.pool);
            json!({})
        }),
        // These methods need no action.
        "NetworkDriver.EndpointOperInfo"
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
    let pool = Pool::new(&request.subnet, &request.ip_range, range, system.random())?;
    system.pools().handle_requested(pool);

    // Docker reserves a gateway address on each host. Report the subnet's network address as the
    // gateway, so that no usable address is wasted.
    let data = json!({"com.docker.network.gateway": pool.subnet()});
    // The host has a route to the range. Without `--subnet`, Docker before version 27 rejects a
    // pool that overlaps a route, and keeps requesting another one. It exempts only 0.0.0.0/0.
    let shown = if request.subnet.is_empty() {
        ANY_SUBNET.to_owned()
    } else {
        pool.subnet().to_string()
    };
    Ok(json!({"PoolID": pool.to_string(), "Pool": shown, "Data": data}))
}

fn create_network(request: &CreateNetwork, system: &impl System) -> Answer {
    let pools = request.pools.as_deref().unwrap_or_default();
    if pools.is_empty() || pools.iter().any(|pool| pool.space != ADDRESS_SPACE) {
        return Err(
            "add --ipam-driver weft (in a Compose file, write `ipam: {driver: weft}` below the \
             network's `driver: weft`): Docker's default IPAM would assign the same addresses \
             on every host"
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
    system.pools().handle_created(short(&request.network));
    Ok(json!({}))
}

fn docker_host(system: &impl System, timeout: Duration) -> Result<DockerHost, String> {
    match system.send(&Request::DockerHost, timeout) {
        Ok(Response::DockerHost(host)) => Ok(host),
        Ok(_) => Err(unexpected()),
        Err(error) => Err(message(error)),
    }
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
