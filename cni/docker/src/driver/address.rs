//! Allocates the addresses of containers, and gives one that restarts its own again, and a
//! replacement those of its predecessor.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use serde_json::json;
use weft_api::{DockerHost, ErrorCode, Request, Response, StoppedContainer};

use super::{
    ADDRESS_TIMEOUT_MS, Answer, COMMAND_TIMEOUT, START_TIMEOUT, System, docker_host, message,
    unexpected,
};
use crate::ids::attachment_id;
use crate::messages::{ReleaseAddress, RequestAddress};
use crate::pool::Pool;

pub(super) fn request_address(request: &RequestAddress, system: &impl System) -> Answer {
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
    let router = docker_host(system, START_TIMEOUT)?;
    // A container may share another network with any address of the range, so all of it is on-link.
    let prefix_len = router.range.unwrap_or(pool.subnet()).prefix_len();
    let respond = |address: IpAddr| {
        if let Some(mac) = request.mac() {
            system.pools().handle_address(mac, pool);
        }
        json!({"Address": format!("{address}/{prefix_len}")})
    };

    let timeout_ms = ADDRESS_TIMEOUT_MS;
    let request = if request.address.is_empty() {
        if let Some(address) = claim_former_address(&id, pool, &router, system)? {
            return Ok(respond(address.into()));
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
    Ok(respond(address.addr()))
}

/// Lists the stopped containers that had an address of this pool, on a network that may have it.
fn stopped_containers(
    pool: Pool,
    router: &DockerHost,
    system: &impl System,
) -> Result<Vec<StoppedContainer>, String> {
    let cidr = pool.ip_range.to_string();
    let response = system.send(&Request::IpamStopped { cidr }, START_TIMEOUT);
    let Response::Stopped(mut stopped) = response.map_err(message)? else {
        return Err(unexpected());
    };
    let own = pool.to_string();
    for (id, network) in &router.networks {
        let learnt = system.pools().of(id).map(|pool| pool.to_string());
        if let Some(pool) = learnt.as_ref().or(network.pool.as_ref()) {
            stopped.retain(|container| {
                let former = container.network.as_ref();
                former.is_none_or(|former| (*former == network.name) == (*pool == own))
            });
        }
    }
    Ok(stopped)
}

/// Claims the address that the starting container or its predecessor had. Returns `None` for a
/// new container.
///
/// Docker does not say for which container it asks. Those that start at the same moment may
/// therefore swap their addresses, as on Docker's bridge networks. If they differ in namespace
/// (Compose project) or network, no swap is risked, and the result is `None`.
fn claim_former_address(
    id: &str,
    pool: Pool,
    router: &DockerHost,
    system: &impl System,
) -> Result<Option<Ipv4Addr>, String> {
    let mut starting = system.starting(stopped_containers(pool, router, system)?);
    if starting.len() > 1 {
        // `System::starting` takes a while. Drop the candidates whose own requests have claimed an
        // address in the meantime.
        let waiting = stopped_containers(pool, router, system)?;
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
pub(super) fn release_address(request: &ReleaseAddress, system: &impl System) -> Answer {
    let request = Request::IpamRelease {
        id: attachment_id(&request.address),
        cidr: None,
    };
    system.send(&request, COMMAND_TIMEOUT).map_err(message)?;
    Ok(json!({}))
}
