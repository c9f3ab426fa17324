//! Creates Docker's gateway bridge where Docker cannot.
//!
//! Docker creates that network for the first container that needs it, from a pool that overlaps no
//! route. A VPN's routes can cover all pools, and no option of a Weft network would then help.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use axum::http::StatusCode;
use ipnet::{IpNet, Ipv4Net};
use nix::net::if_::if_nametoindex;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::Mutex;

use super::docker::Docker;
use super::routing::main_destinations;

const NAME: &str = "docker_gwbridge";
/// A route with a shorter prefix stands for the whole internet, and not for a network in use.
const SPECIFIC: u8 = 8;
/// A part of the range for benchmarks (RFC 2544), if all of [`private_subnets`] are in use.
const LAST_RESORT: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(198, 19, 240, 0), 20);

/// Docker would create the network twice for two requests.
static CREATING: Mutex<()> = Mutex::const_new(());

/// Returns the first of Docker's default pools.
fn private_subnets() -> impl Iterator<Item = Ipv4Net> {
    (18..32).map(|second| Ipv4Net::new_assert(Ipv4Addr::new(172, second, 0, 0), 16))
}

/// Whether no route with at least this prefix length overlaps a subnet.
fn is_free(subnet: Ipv4Net, routes: &[IpNet], prefix_len: u8) -> bool {
    let subnet = IpNet::V4(subnet);
    let mut routes = routes.iter().filter(|one| one.prefix_len() >= prefix_len);
    !routes.any(|route| route.contains(&subnet) || subnet.contains(route))
}

fn choose(routes: &[IpNet]) -> Option<Ipv4Net> {
    let mut all = private_subnets().chain([LAST_RESORT]);
    all.find(|subnet| is_free(*subnet, routes, SPECIFIC))
}

/// Creates the bridge if it is missing and Docker may find no pool for it. It blocks.
pub(super) fn provide(docker: &Docker) -> Result<()> {
    let _creating = CREATING.blocking_lock();
    if if_nametoindex(NAME).is_ok() {
        return Ok(());
    }
    let routes = main_destinations()?;
    if private_subnets().any(|subnet| is_free(subnet, &routes, 1)) {
        return Ok(());
    }

    let mut network = json!({"Name": NAME, "Driver": "bridge", "CheckDuplicate": true});
    network["Options"] = json!({
        "com.docker.network.bridge.name": NAME,
        "com.docker.network.bridge.enable_icc": "false",
        "com.docker.network.bridge.enable_ip_masquerade": "true",
    });
    // Docker may have further pools.
    match Handle::current().block_on(docker.create_network(&network)) {
        Err(error) if error.downcast_ref() != Some(&StatusCode::CONFLICT) => {}
        _ => return Ok(()),
    }
    let subnet = choose(&routes).context("the host has routes to all private subnets")?;
    network["IPAM"] = json!({"Driver": "default", "Config": [{"Subnet": subnet}]});
    Handle::current().block_on(docker.create_network(&network))?;
    tracing::info!(%subnet, "created {NAME}, for which Docker has no free pool");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_subnet_may_lie_in_a_route_for_everything_but_in_no_network() {
        let chosen = |routes: &[&str]| {
            let routes = Vec::from_iter(routes.iter().map(|one| one.parse().unwrap()));
            choose(&routes).map(|subnet| subnet.to_string())
        };
        let beside_a_lan = chosen(&["0.0.0.0/1", "128.0.0.0/1", "172.18.5.0/24"]);
        assert_eq!(beside_a_lan.unwrap(), "172.19.0.0/16");
        assert_eq!(chosen(&["172.16.0.0/12"]).unwrap(), "198.19.240.0/20");
        assert_eq!(chosen(&["172.16.0.0/12", "198.18.0.0/15"]), None);
    }
}
