//! Docker's list of all containers, and those of them that the router compares with its
//! attachments.

use std::collections::BTreeMap;

use serde::Deserialize;
use weft_api::DockerContainer;

use crate::driver::netns;
use crate::members::Network;

/// An item of Docker's list of containers.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Listed {
    pub(crate) id: String,
    names: Option<Vec<String>>,
    state: String,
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
}

impl Listed {
    /// Describes the container if it belongs on a network of `driver`, or on one that is gone.
    pub(crate) fn to_compare(&self, networks: &[Network], driver: &str) -> Option<DockerContainer> {
        let find = |name: &str| {
            networks
                .iter()
                .find(|network| network.name == name || network.id == name)
        };
        let is_ours = |name: &str| find(name).is_some_and(|network| network.driver == driver);
        let mut connections = self
            .network_settings
            .iter()
            .flat_map(|settings| &settings.networks)
            .flatten();
        let is_running = matches!(self.state.as_str(), "running" | "paused");
        let (network, netns) = if !is_running {
            (connections.find(|(name, _)| find(name).is_none())?.0, None)
        } else if connections.clone().next().is_some() {
            let (name, connection) = connections.find(|(name, _)| is_ours(name))?;
            (name, Some(netns(&connection.endpoint)))
        } else {
            let mode = &self.host_config.network_mode;
            let names_network = !mode.is_empty() && mode != "default" && !mode.contains(':');
            let is_gone = names_network && find(mode).is_none();
            ((is_ours(mode) || is_gone).then_some(mode)?, None)
        };
        // The other names are those of links.
        let name = self
            .names
            .iter()
            .flatten()
            .min_by_key(|name| name.matches('/').count())?;
        let name = name.trim_start_matches('/').to_owned();
        Some(DockerContainer {
            id: self.id.clone(),
            name,
            network: network.clone(),
            is_running,
            netns,
        })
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
            compared("running", "weft", json!({"bridge": {}})),
            None,
            "it was moved on purpose"
        );
        assert_eq!(compared("running", "container:db", json!({})), None);
    }
}
