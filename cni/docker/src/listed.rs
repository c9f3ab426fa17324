//! Docker's list of all containers, and those of them that the router compares with its
//! attachments.

use std::collections::BTreeMap;

use serde::Deserialize;
use weft_api::DockerContainer;

use crate::ids::{attachment_id, netns, short};
use crate::networks::Network;
use crate::predecessors::{Idle, Role};

/// An item of Docker's list of containers.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Listed {
    pub(crate) id: String,
    #[serde(rename = "ImageID")]
    pub(crate) image: String,
    names: Option<Vec<String>>,
    state: String,
    labels: Option<BTreeMap<String, String>>,
    host_config: HostConfig,
    network_settings: Option<Settings>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HostConfig {
    /// The value of `--network`: a name, an ID, `default` or `container:NAME`.
    network_mode: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Settings {
    networks: Option<BTreeMap<String, Connection>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Connection {
    #[serde(rename = "EndpointID")]
    endpoint: String,
    #[serde(rename = "MacAddress")]
    mac: String,
}

impl Listed {
    /// Describes the container for the plugin's heartbeat if it belongs on a network of `driver`,
    /// or on one that is gone.
    pub(crate) fn to_compare(&self, networks: &[Network], driver: &str) -> Option<DockerContainer> {
        let find = |name: &str| {
            networks
                .iter()
                .find(|network| network.name == name || network.id == name)
        };
        let is_ours = |name: &str| find(name).is_some_and(|network| network.driver == driver);
        let is_gone = |name: &str| find(name).is_none();

        let is_running = self.is_running();
        let (network, netns) = if !is_running {
            // A stopped container matters only if it cannot start, because a network is gone.
            let (name, _) = self.connections().find(|(name, _)| is_gone(name))?;
            (name, None)
        } else if self.connections().next().is_some() {
            let (name, connection) = self.connections().find(|(name, _)| is_ours(name))?;
            (name, Some(netns(&connection.endpoint)))
        } else {
            // It runs without any connection, so only `--network` says where it belongs.
            let mode = &self.host_config.network_mode;
            let names_network = !mode.is_empty() && mode != "default" && !mode.contains(':');
            let is_relevant = is_ours(mode) || (names_network && is_gone(mode));
            if !is_relevant {
                return None;
            }
            (mode, None)
        };
        Some(DockerContainer {
            id: self.id.clone(),
            name: self.name()?.to_owned(),
            network: network.clone(),
            is_running,
            netns,
        })
    }

    pub(crate) fn is_running(&self) -> bool {
        matches!(self.state.as_str(), "running" | "paused")
    }

    /// The names of the container's networks. Until its first start, one may be an ID.
    pub(crate) fn network_names(&self) -> impl Iterator<Item = &String> {
        self.connections().map(|(name, _)| name)
    }

    /// Describes a container that does not run.
    pub(crate) fn to_idle(&self) -> Idle {
        let labels = self.labels.clone().unwrap_or_default();
        Idle {
            id: self.id.clone(),
            role: Role::new(self.name().unwrap_or_default(), &labels),
        }
    }

    /// Returns the container's part of [`Members`](crate::members::Members).
    pub(crate) fn members(&self) -> impl Iterator<Item = (String, String)> {
        let connections = self.connections().filter(|_| self.is_running());
        connections.map(|(_, connection)| (netns(&connection.endpoint), self.id.clone()))
    }

    /// Returns the short ID of the container's endpoint to which an attachment with this id
    /// belongs.
    pub(crate) fn endpoint_of(&self, id: &str) -> Option<&str> {
        let mut connections = self.connections().filter(|_| self.is_running());
        let (_, own) = connections.find(|(_, own)| attachment_id(&own.mac.to_lowercase()) == id)?;
        Some(short(&own.endpoint))
    }

    /// Whether it runs on a bridge network, and on no network of `driver`.
    pub(crate) fn is_outsider(&self, networks: &[Network], driver: &str) -> bool {
        let is_on = |driver: &str| {
            self.network_names().any(|name| {
                let mut networks = networks.iter();
                networks.any(|network| network.name == *name && network.driver == driver)
            })
        };
        self.is_running() && !is_on(driver) && is_on("bridge")
    }

    /// The container's connections, each with the name of its network. After a refused `docker
    /// network connect`, Docker keeps one without an endpoint, which is left out.
    fn connections(&self) -> impl Iterator<Item = (&String, &Connection)> {
        self.network_settings
            .iter()
            .flat_map(|settings| &settings.networks)
            .flatten()
            .filter(|(_, connection)| !self.is_running() || !connection.endpoint.is_empty())
    }

    /// The container's own name. Docker lists it as `/db`, among those of links such as `/web/db`.
    pub(crate) fn name(&self) -> Option<&str> {
        let names = self.names.as_ref()?;
        let own = names.iter().min_by_key(|name| name.matches('/').count())?;
        Some(own.trim_start_matches('/'))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn only_a_container_that_belongs_on_weft_or_has_lost_its_network_is_compared() {
        let networks: Vec<Network> = from_value(json!([
            {"Id": "1", "Name": "weft", "Driver": "weft"},
            {"Id": "2", "Name": "bridge", "Driver": "bridge"},
        ]))
        .unwrap();
        let compared = |state: &str, mode: &str, connections: Value| {
            let listed = json!({"Id": "c", "Names": ["/web"], "State": state,
                "HostConfig": {"NetworkMode": mode}, "NetworkSettings": {"Networks": connections}});
            let found = from_value::<Listed>(listed)
                .unwrap()
                .to_compare(&networks, "weft")?;
            Some(format!(
                "{} {}",
                found.network,
                found.netns.unwrap_or_default()
            ))
        };
        assert_eq!(
            compared("running", "weft", json!({"weft": {"EndpointID": "e"}})).unwrap(),
            "weft docker/e"
        );
        assert_eq!(compared("running", "weft", json!({})).unwrap(), "weft ");
        assert_eq!(
            compared("exited", "gone", json!({"gone": {}})).unwrap(),
            "gone "
        );
        assert_eq!(compared("exited", "weft", json!({"weft": {}})), None);
        assert_eq!(
            compared("running", "weft", json!({"bridge": {"EndpointID": "e"}})),
            None,
            "it was moved on purpose"
        );
        let refused = json!({"bridge": {"EndpointID": "e"}, "weft": {}});
        assert_eq!(compared("running", "bridge", refused), None);
        assert_eq!(compared("running", "container:db", json!({})), None);
    }
}
