//! The JSON documents of Docker's Engine API, with the fields that the routers know.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, UNIX_EPOCH};

use serde::Serialize;
use serde_json::{Value, json};
use weft_api::ContainerLabels;

use super::catalogue::{Condition, Container, Event};
use super::request::Version;

/// The driver and the scope of every network.
pub(super) const DRIVER: &str = "weft";
pub(super) const SCOPE: &str = "global";
/// The version that added `Health` to the list, and removed the legacy fields of events.
const DOCKER_29: Version = Version(52);
/// The last second that RFC 3339 can express.
const LAST_SECOND: u64 = 253_402_300_799;

/// An item of `/containers/json`. A list has thousands, so no [`Value`] is built for it.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Summary<'a> {
    id: &'a str,
    names: [&'a str; 1],
    image: &'a str,
    command: &'a str,
    created: u64,
    ports: Vec<Port>,
    labels: &'a ContainerLabels,
    state: &'a str,
    status: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    health: Option<Health>,
    host_config: HostConfig<'a>,
    network_settings: NetworkSettings<'a>,
    mounts: [(); 0],
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Port {
    private_port: u16,
    r#type: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Health {
    status: &'static str,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct HostConfig<'a> {
    network_mode: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings<'a> {
    networks: BTreeMap<&'a str, EndpointSettings<'a>>,
}

#[derive(Serialize)]
struct EndpointSettings<'a> {
    #[serde(rename = "NetworkID")]
    network_id: &'a str,
    #[serde(rename = "MacAddress")]
    mac: String,
    #[serde(rename = "IPAddress")]
    ipv4: String,
    #[serde(rename = "IPPrefixLen")]
    prefix_length: u8,
    #[serde(rename = "GlobalIPv6Address")]
    ipv6: String,
}

fn host_config(container: &Container) -> HostConfig<'_> {
    HostConfig {
        network_mode: &container.interfaces[0].network,
    }
}

fn networks(container: &Container) -> BTreeMap<&str, EndpointSettings<'_>> {
    let interfaces = container.interfaces.iter().map(|interface| {
        let first = |is_wanted: fn(&IpAddr) -> bool| {
            let address = interface.addresses.iter().copied().find(is_wanted);
            address.map(|found| found.to_string()).unwrap_or_default()
        };
        let settings = EndpointSettings {
            network_id: &interface.network_id,
            mac: interface.mac.to_string(),
            ipv4: first(IpAddr::is_ipv4),
            prefix_length: interface.prefix_length,
            ipv6: first(IpAddr::is_ipv6),
        };
        (interface.network.as_str(), settings)
    });
    interfaces.collect()
}

fn ports(container: &Container) -> impl Iterator<Item = Port> {
    container.ports.iter().map(|(number, protocol)| Port {
        private_port: *number,
        r#type: protocol.name().to_ascii_lowercase(),
    })
}

pub(super) fn summary(container: &Container, version: Version) -> Summary<'_> {
    Summary {
        id: &container.id,
        names: [&container.name],
        image: &container.image,
        command: "",
        created: container.created.min(LAST_SECOND),
        ports: ports(container).collect(),
        labels: &container.labels,
        state: container.state(),
        status: match (container.condition, container.health()) {
            (Condition::Paused, _) => "Up (Paused)".to_owned(),
            (Condition::Starting, _) => "Up (health: starting)".to_owned(),
            (_, Some(health)) => format!("Up ({health})"),
            (_, None) => "Up".to_owned(),
        },
        health: (version >= DOCKER_29).then(|| Health {
            status: container.health().unwrap_or("none"),
        }),
        host_config: host_config(container),
        network_settings: NetworkSettings {
            networks: networks(container),
        },
        mounts: [],
    }
}

/// Returns the document of `/containers/ID/json`.
pub(super) fn inspection(container: &Container) -> Value {
    let created = UNIX_EPOCH + Duration::from_secs(container.created.min(LAST_SECOND));
    let keys = || ports(container).map(|port| format!("{}/{}", port.private_port, port.r#type));
    let mut state = json!({
        "Status": container.state(),
        "Running": true,
        "Paused": container.condition == Condition::Paused,
    });
    if let Some(status) = container.health() {
        state["Health"] = json!(Health { status });
    }
    json!({
        "Id": container.id,
        "Name": container.name,
        "Created": humantime::format_rfc3339_seconds(created).to_string(),
        "State": state,
        "Config": {
            "Image": container.image,
            "Labels": container.labels,
            "ExposedPorts": BTreeMap::from_iter(keys().map(|key| (key, json!({})))),
        },
        "HostConfig": host_config(container),
        "NetworkSettings": {
            "Ports": BTreeMap::from_iter(keys().map(|key| (key, Value::Null))),
            "Networks": networks(container),
        },
        "Mounts": [],
    })
}

pub(super) fn network(name: &str, id: &str) -> Value {
    json!({"Name": name, "Id": id, "Driver": DRIVER, "Scope": SCOPE, "Labels": {}})
}

/// Returns the attributes of a container's events.
pub(super) fn attributes(container: &Container) -> BTreeMap<&str, &str> {
    let labels = container.labels.iter();
    labels
        .map(|(key, value)| (key.as_str(), value.as_str()))
        .chain([
            ("image", &*container.image),
            ("name", container.bare_name()),
        ])
        .collect()
}

pub(super) fn event(event: &Event, version: Version) -> Value {
    let container = &event.container;
    let mut document = json!({
        "Type": "container",
        "Action": event.action,
        "Actor": {"ID": container.id, "Attributes": attributes(container)},
        "scope": "local",
        "time": event.time.as_secs(),
        "timeNano": u64::try_from(event.time.as_nanos()).unwrap_or_default(),
    });
    if version < DOCKER_29 {
        document["status"] = event.action.into();
        document["id"] = container.id.as_str().into();
        document["from"] = container.image.as_str().into();
    }
    document
}

/// Returns the media type of the stream of events.
pub(super) fn events_type(version: Version) -> &'static str {
    if version < DOCKER_29 {
        "application/json"
    } else {
        "application/x-ndjson"
    }
}

/// Returns the document of `/version`.
pub(super) fn version() -> Value {
    json!({
        "Platform": {"Name": "Weft"},
        "Version": env!("CARGO_PKG_VERSION"),
        "ApiVersion": Version::NEWEST.to_string(),
        "MinAPIVersion": Version::OLDEST.to_string(),
        "Os": "linux",
    })
}
