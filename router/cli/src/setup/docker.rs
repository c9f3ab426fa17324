//! Creates and removes Weft's networks through the Docker Engine API.
//!
//! The `docker` command would follow `DOCKER_HOST` and the user's context, possibly to another
//! host.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ipnet::Ipv4Net;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::{runtime::Builder, time::timeout};
use weft_docker::send;

/// The name of the network that every host has.
pub(super) const NETWORK: &str = "weft";
/// The name of the network driver and of the IPAM driver.
const DRIVER: &str = "weft";
/// The network that gives containers external connectivity. Docker creates it on first use, and
/// never removes it.
const GATEWAY_BRIDGE: &str = "docker_gwbridge";
/// The drivers whose networks do without [`GATEWAY_BRIDGE`].
const SELF_CONTAINED_DRIVERS: [&str; 5] = ["bridge", "host", "ipvlan", "macvlan", "null"];
const SOCKET: &str = "/run/docker.sock";
/// How long Docker may take to answer. Under socket activation, the first request also starts it.
const TIMEOUT: Duration = Duration::from_secs(90);

/// The Docker daemon of this host.
pub(super) struct Docker(PathBuf);

/// A Docker network.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Network {
    id: String,
    pub(super) name: String,
    driver: String,
    #[serde(rename = "IPAM", default)]
    ipam: Value,
    /// The connected containers. Docker leaves this out of the list of all networks.
    #[serde(default)]
    containers: Option<BTreeMap<String, Container>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Container {
    name: String,
}

impl Network {
    pub(super) fn containers(&self) -> impl Iterator<Item = &str> {
        self.containers
            .iter()
            .flat_map(BTreeMap::values)
            .map(|container| container.name.as_str())
    }
}

impl Docker {
    /// Returns the daemon if it runs. Podman's imitation of the socket does not count, because it
    /// loads no plugins.
    pub(super) fn find() -> Option<Self> {
        let socket = std::fs::canonicalize(SOCKET)
            .ok()
            .filter(|socket| !socket.ends_with("podman.sock"))?;
        super::service::is_listening(&socket).then_some(Self(socket))
    }

    /// Creates [`NETWORK`] for the whole IPAM range, unless it exists. Returns whether it is new.
    pub(super) fn create_network(&self, range: Ipv4Net) -> Result<bool> {
        let networks = self.list()?;
        if let Some(found) = networks.iter().find(|network| network.name == NETWORK) {
            ensure!(
                found.driver == DRIVER,
                "Docker has a network '{NETWORK}' with the driver {}",
                found.driver
            );
            let subnet = found.ipam["Config"][0]["Subnet"]
                .as_str()
                .and_then(|text| text.parse::<Ipv4Net>().ok());
            // A network without `--subnet` is listed with 0.0.0.0/0.
            if let Some(subnet) = subnet
                && subnet.prefix_len() > 0
                && !range.contains(&subnet)
            {
                bail!(
                    "its network '{NETWORK}' has the subnet {subnet}, outside the range: run \
                     `docker network rm {NETWORK}`"
                );
            }
            return Ok(false);
        }

        let ipam = json!({"Driver": DRIVER, "Config": [{"Subnet": range}]});
        let network =
            json!({"Name": NETWORK, "Driver": DRIVER, "IPAM": ipam, "CheckDuplicate": true});
        self.change("POST", "/networks/create", Some(&network))?;
        Ok(true)
    }

    /// Returns the networks that use Weft's driver, with their containers.
    pub(super) fn networks(&self) -> Result<Vec<Network>> {
        let ours = self
            .list()?
            .into_iter()
            .filter(|network| network.driver == DRIVER);
        ours.map(|network| self.inspect(&network)).collect()
    }

    pub(super) fn has_gateway_bridge(&self) -> Result<bool> {
        Ok(self
            .list()?
            .iter()
            .any(|network| network.name == GATEWAY_BRIDGE))
    }

    /// Returns [`GATEWAY_BRIDGE`] if it exists, and no container, other network or swarm depends on
    /// it.
    pub(super) fn unused_gateway_bridge(&self) -> Result<Option<Network>> {
        let networks = self.list()?;
        let Some(bridge) = networks
            .iter()
            .find(|network| network.name == GATEWAY_BRIDGE)
        else {
            return Ok(None);
        };
        let bridge = self.inspect(bridge)?;
        let info: Value = self.read("/info")?;
        let is_unused = bridge.containers().next().is_none()
            && networks
                .iter()
                .all(|network| SELF_CONTAINED_DRIVERS.contains(&network.driver.as_str()))
            && info["Swarm"]["LocalNodeState"] == "inactive";
        Ok(is_unused.then_some(bridge))
    }

    /// Disconnects the containers of a network, which keep running, and removes it.
    pub(super) fn remove(&self, network: &Network) -> Result<()> {
        let path = format!("/networks/{}", network.id);
        for container in network.containers() {
            let body = json!({"Container": container, "Force": true});
            self.change("POST", &format!("{path}/disconnect"), Some(&body))?;
        }
        self.change("DELETE", &path, None)
    }

    fn inspect(&self, network: &Network) -> Result<Network> {
        self.read(&format!("/networks/{}", network.id))
    }

    fn list(&self) -> Result<Vec<Network>> {
        self.read("/networks")
    }

    fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        wait(async { send(&self.0, "GET", path, None).await?.json().await })
    }

    fn change(&self, method: &str, path: &str, body: Option<&Value>) -> Result<()> {
        wait(send(&self.0, method, path, body)).map(drop)
    }
}

/// Runs a request for at most [`TIMEOUT`].
fn wait<T>(request: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let answered = runtime.block_on(async { timeout(TIMEOUT, request).await });
    answered.with_context(|| format!("Docker does not answer on {SOCKET}"))?
}
