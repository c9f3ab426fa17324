//! Containers as the Docker API describes them, and the attachments that it no longer lists.
//!
//! An attachment is the router's state for one container interface. A container's namespace is the
//! scope of its DNS names and policies, which comes from its Compose project.

mod image;
mod listing;
mod options;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde::de::IgnoredAny;
use weft_api::{
    Attachment, ContainerLabels, DNS_ADDRESS, DockerContainer, DockerNetwork, Health, RuntimeNames,
    project_namespace, selectable_labels,
};
use weft_nftables::protocol::{TCP, UDP};

use crate::health::{State, Stop};
use crate::ids::{netns, short};
use crate::networks::Networks;
use crate::routing::Port;
pub(crate) use image::Image;
pub(crate) use options::Neighbours;

/// The label in which Compose records the project of a container.
pub(crate) const PROJECT: &str = "com.docker.compose.project";
/// The label in which Compose records the service of a container.
pub(crate) const SERVICE: &str = "com.docker.compose.service";
/// The label in which Compose numbers the containers of a service.
pub(crate) const NUMBER: &str = "com.docker.compose.container-number";

/// How long a container must be missing from Docker's networks before its attachment is removed.
/// This applies to an attachment with names, which show that Docker has listed it before.
const GONE_AFTER: Duration = Duration::from_secs(1);
/// The same for a container without a name. It may still be starting, and no name or VIP leads to
/// it.
const NEVER_STARTED_AFTER: Duration = Duration::from_secs(60);

/// The IDs of the connected containers, by the placeholder that the router stores as the namespace
/// path of each endpoint.
pub(crate) type Members = BTreeMap<String, String>;

/// The attachments whose endpoints Docker does not list, by their id and `netns`, with the time at
/// which each becomes stale.
#[derive(Debug, Default)]
pub(crate) struct Unlisted(BTreeMap<(String, String), Instant>);

impl Unlisted {
    /// Handles a comparison with Docker. Returns the attachments to remove.
    pub(crate) fn update<'a>(
        &mut self,
        attachments: &'a [Attachment],
        members: &Members,
        now: Instant,
    ) -> Vec<&'a Attachment> {
        let unlisted = attachments.iter().filter(|attachment| {
            let has_lost_endpoint = attachment.netns.is_empty();
            has_lost_endpoint
                || (attachment.is_docker() && !members.contains_key(&attachment.netns))
        });

        let before = std::mem::take(&mut self.0);
        let mut stale = Vec::new();
        for attachment in unlisted {
            let delay = if attachment.names.is_empty() {
                NEVER_STARTED_AFTER
            } else {
                GONE_AFTER
            };
            let key = (attachment.id.clone(), attachment.netns.clone());
            let deadline = before.get(&key).copied().unwrap_or(now + delay);
            if deadline <= now {
                stale.push(attachment);
            } else {
                self.0.insert(key, deadline);
            }
        }
        stale
    }

    /// Returns when the next attachment becomes stale.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.0.values().min().copied()
    }
}

/// A container in the Docker API.
#[derive(Debug, Deserialize)]
pub(crate) struct Container {
    #[serde(rename = "Id", default)]
    id: String,
    #[serde(rename = "Name")]
    name: String,
    /// In the format of RFC 3339.
    #[serde(rename = "Created", default)]
    created: String,
    #[serde(rename = "NetworkSettings")]
    settings: Settings,
    #[serde(rename = "Config", default)]
    config: Config,
    #[serde(rename = "HostConfig", default)]
    host_config: HostConfig,
    #[serde(rename = "State", default)]
    state: State,
    /// The ID of the image.
    #[serde(rename = "Image", default)]
    image: String,
    /// Present with the containerd image store, since Docker 28.
    #[serde(rename = "ImageManifestDescriptor")]
    manifest: Option<image::Descriptor>,
    #[serde(skip)]
    inherited: image::Inherited,
}

#[derive(Debug, Default, Deserialize)]
struct HostConfig {
    /// The values of `--dns`.
    #[serde(rename = "Dns")]
    dns: Option<Vec<String>>,
    /// The values of `--publish`.
    #[serde(rename = "PortBindings")]
    ports: Option<BTreeMap<String, IgnoredAny>>,
    #[serde(rename = "PublishAllPorts", default)]
    publishes_all: bool,
}

#[derive(Debug, Default, Deserialize)]
struct Config {
    #[serde(rename = "Labels")]
    labels: Option<ContainerLabels>,
    /// The name of the image.
    #[serde(rename = "Image", default)]
    image: String,
    /// The value of `--hostname`, or else the short container ID.
    #[serde(rename = "Hostname", default)]
    hostname: String,
    #[serde(rename = "Domainname", default)]
    domain: String,
    /// The ports of `EXPOSE`, `--expose` and `--publish`, as `PORT/PROTOCOL`.
    #[serde(rename = "ExposedPorts")]
    exposed: Option<BTreeMap<String, IgnoredAny>>,
    #[serde(flatten)]
    stop: Stop,
}

#[derive(Debug, Deserialize)]
struct Settings {
    #[serde(rename = "Networks")]
    networks: BTreeMap<String, Connection>,
    /// The path of the container's network namespace.
    #[serde(rename = "SandboxKey", default)]
    sandbox: PathBuf,
    /// The host ports of each `PORT/PROTOCOL` of the container.
    #[serde(rename = "Ports")]
    ports: Option<BTreeMap<String, Option<Vec<Binding>>>>,
}

#[derive(Debug, Deserialize)]
struct Binding {
    #[serde(rename = "HostIp", default)]
    address: String,
    #[serde(rename = "HostPort", default)]
    port: String,
}

#[derive(Debug, Deserialize)]
struct Connection {
    #[serde(rename = "NetworkID", default)]
    network: String,
    #[serde(rename = "EndpointID")]
    endpoint: String,
    /// The `--network-alias` names, the Compose service name, and the short container ID.
    #[serde(rename = "Aliases")]
    aliases: Option<Vec<String>>,
    /// The aliases plus the short container ID. Present since Docker 25, where `Aliases` no longer
    /// contains the ID.
    #[serde(rename = "DNSNames")]
    dns_names: Option<Vec<String>>,
    #[serde(rename = "IPAMConfig")]
    requested: Option<Requested>,
    /// The values of `--link`, as `NAME` or `NAME:ALIAS`.
    #[serde(rename = "Links")]
    links: Option<Vec<String>>,
    #[serde(rename = "DriverOpts")]
    driver_options: Option<BTreeMap<String, IgnoredAny>>,
    /// Present since Docker 28.
    #[serde(rename = "GwPriority", default)]
    gateway_priority: i64,
}

#[derive(Debug, Deserialize)]
struct Requested {
    /// The value of `--ip`, or empty.
    #[serde(rename = "IPv4Address", default)]
    address: String,
    #[serde(rename = "LinkLocalIPs")]
    link_local: Option<Vec<String>>,
}

impl Container {
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Returns the container's name, host name, short ID and network aliases; `None` until Docker
    /// lists the endpoint. `endpoint` is the placeholder that [`netns`] makes of its ID.
    pub(crate) fn names(&self, endpoint: &str) -> Option<RuntimeNames> {
        let (_, connection) = self.connection(endpoint)?;
        let name = Some(self.name.trim_start_matches('/'));
        let short_id = self.id.get(..12);
        // Without `--hostname`, Docker uses the short ID.
        let hostname = Some(self.config.hostname.as_str())
            .filter(|name| !name.is_empty() && Some(*name) != short_id);
        let domain = &self.config.domain;
        let qualified = match hostname {
            Some(hostname) if !domain.is_empty() => Some(format!("{hostname}.{domain}")),
            _ => None,
        };

        // Reverse lookups prefer the own names, in this order.
        let own = [qualified.as_deref(), hostname, name];
        let aliases = connection
            .aliases
            .iter()
            .chain(&connection.dns_names)
            .flatten()
            .map(String::as_str);
        let others = short_id.into_iter().chain(aliases);
        let namespace = self.namespace();
        let names = RuntimeNames::new(own.into_iter().flatten(), others, namespace.as_deref());

        // Only the name, the ID and the Compose service resolve from other networks. The service
        // label is ignored without a project.
        let service = namespace.and(self.label(SERVICE));
        Some(names.confine_except(&[name, short_id, service]))
    }

    /// Returns the names that Docker's resolver has for each endpoint, by its short ID.
    pub(crate) fn docker_names(&self) -> BTreeMap<String, BTreeSet<String>> {
        let names = |connection: &Connection| {
            let aliases = connection.aliases.iter().chain(&connection.dns_names);
            let all = aliases.flatten().chain([&self.name]);
            let all = all.map(|name| name.trim_start_matches('/').to_ascii_lowercase());
            (short(&connection.endpoint).to_owned(), all.collect())
        };
        self.settings.networks.values().map(names).collect()
    }

    /// Returns the container's endpoints on Weft's networks, as placeholders from [`netns`]. They
    /// are in the order in which Docker's resolver searches the networks.
    pub(crate) fn weft_connections<'a>(
        &self,
        networks: &'a Networks,
    ) -> Vec<(String, &'a DockerNetwork)> {
        let mut all = Vec::from_iter(&self.settings.networks);
        all.retain(|(_, connection)| !connection.endpoint.is_empty());
        // The sort is stable, so the names decide last.
        all.sort_by_key(|(name, connection)| {
            let is_internal = networks.internal.contains(*name);
            (Reverse(connection.gateway_priority), is_internal)
        });
        let on_weft = all.into_iter().filter_map(|(_, connection)| {
            let network = networks.ours.get(short(&connection.network))?;
            Some((netns(&connection.endpoint), network))
        });
        on_weft.collect()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state.is_running()
    }

    /// Returns the IDs of the networks on which the container has an endpoint.
    pub(crate) fn network_ids(&self) -> impl Iterator<Item = &str> {
        let all = self.settings.networks.values();
        let joined = all.filter(|connection| !connection.endpoint.is_empty());
        joined.map(|connection| connection.network.as_str())
    }

    pub(crate) fn has_links(&self) -> bool {
        let mut all = self.settings.networks.values();
        all.any(|connection| connection.links.iter().flatten().next().is_some())
    }

    /// Describes the container for the plugin's heartbeat if it runs on a Weft network.
    pub(crate) fn to_compare(&self, networks: &Networks) -> Option<DockerContainer> {
        let mut all = self.settings.networks.iter().filter(|_| self.is_running());
        let (network, connection) = all.find(|(_, connection)| {
            !connection.endpoint.is_empty()
                && networks.ours.contains_key(short(&connection.network))
        })?;
        Some(DockerContainer {
            id: self.id.clone(),
            name: self.name.trim_start_matches('/').to_owned(),
            network: network.clone(),
            is_running: true,
            netns: Some(netns(&connection.endpoint)),
        })
    }

    /// Whether the container has this endpoint, a placeholder from [`netns`].
    pub(crate) fn has(&self, endpoint: &str) -> bool {
        self.connection(endpoint).is_some()
    }

    fn connection(&self, endpoint: &str) -> Option<(&String, &Connection)> {
        self.settings
            .networks
            .iter()
            .find(|(_, one)| netns(&one.endpoint) == endpoint)
    }

    /// Whether `endpoint`, a placeholder from `ids::netns`, has a static address.
    pub(crate) fn has_static_address(&self, endpoint: &str) -> bool {
        self.connection(endpoint)
            .and_then(|(_, connection)| connection.requested.as_ref())
            .is_some_and(|requested| !requested.address.is_empty())
    }

    /// Returns what Docker says about the container. Docker does not show that a container is
    /// stopping.
    pub(crate) fn health(&self) -> Health {
        self.state.health()
    }

    /// Returns the published ports, as `ADDRESS:HOST_PORT:CONTAINER_PORT/PROTOCOL`.
    pub(crate) fn published_ports(&self) -> Vec<String> {
        let mut ports = Vec::new();
        for (container_port, bindings) in self.settings.ports.iter().flatten() {
            for Binding { address, port } in bindings.iter().flatten() {
                ports.push(format!("{address}:{port}:{container_port}"));
            }
        }
        ports
    }

    /// Returns the container's side of its published TCP and UDP ports.
    pub(crate) fn container_ports(&self) -> BTreeSet<Port> {
        let all = self.settings.ports.iter().flatten();
        let published = all.filter(|(_, bindings)| bindings.iter().flatten().next().is_some());
        let parsed = published.filter_map(|(text, _)| match text.split_once('/')? {
            (port, "tcp") => Some((port.parse().ok()?, TCP)),
            (port, "udp") => Some((port.parse().ok()?, UDP)),
            _ => None,
        });
        parsed.collect()
    }

    /// Returns the IDs of its endpoints on the networks of all drivers.
    pub(crate) fn endpoint_ids(&self) -> BTreeSet<String> {
        let all = self.settings.networks.values();
        all.map(|one| one.endpoint.clone()).collect()
    }

    /// Returns how the container is stopped.
    pub(crate) fn stop(&self) -> &Stop {
        &self.config.stop
    }

    /// Returns the container's labels, including those of its image and of Compose, as far as
    /// policies can select on them. Also returns the keys of the labels that no selector can name,
    /// or whose values none can.
    pub(crate) fn labels(&self) -> (ContainerLabels, Vec<&str>) {
        let Some(all) = &self.config.labels else {
            return Default::default();
        };
        let kept = selectable_labels(all);
        let not_selectable = all
            .iter()
            .filter(|(key, value)| kept.get(*key) != Some(value))
            .map(|(key, _)| key.as_str())
            .collect();
        (kept, not_selectable)
    }

    /// Whether the container was started with the router's DNS server.
    fn uses_router_dns(&self) -> bool {
        self.host_config
            .dns
            .iter()
            .flatten()
            .any(|server| server.parse() == Ok(DNS_ADDRESS))
    }

    /// Whether the container was started with `--dns`.
    pub(crate) fn has_dns_servers(&self) -> bool {
        self.host_config.dns.iter().flatten().next().is_some()
    }

    /// Whether the container is only on networks with these names.
    pub(crate) fn is_only_on(&self, networks: &BTreeSet<String>) -> bool {
        // After a refused `docker network connect`, Docker keeps an entry without an endpoint.
        let mut all = self.settings.networks.iter();
        all.all(|(name, connection)| connection.endpoint.is_empty() || networks.contains(name))
    }

    /// Returns the paths of the container's network namespace. The first is visible only in
    /// Docker's mount namespace, and the second needs the right to trace the container.
    pub(crate) fn netns_paths(&self) -> [PathBuf; 2] {
        [
            self.settings.sandbox.clone(),
            format!("/proc/{}/ns/net", self.state.pid).into(),
        ]
    }

    /// Returns the value of a label. An empty one counts as unset.
    fn label(&self, key: &str) -> Option<&str> {
        self.config
            .labels
            .as_ref()?
            .get(key)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Returns the namespace of the container's Compose project.
    fn namespace(&self) -> Option<String> {
        self.label(PROJECT).map(project_namespace)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_api::{AttachmentState, NAMES_LIMIT};

    use super::*;

    fn attachment(netns: &str, names: &[&str]) -> Attachment {
        Attachment {
            id: "docker-02:42:0a:20:00:01".into(),
            netns: netns.into(),
            interface: "eth0".into(),
            mac: "02:42:0a:20:00:01".into(),
            addresses: vec!["10.32.0.1/12".parse().unwrap()],
            state: AttachmentState::Ok,
            spoof_check: true,
            default_route: false,
            pod: None,
            names: names.iter().map(|&name| name.to_owned()).collect(),
            labels: ContainerLabels::new(),
            health: Health::Ready,
            network: None,
            is_private: false,
            networks: Vec::new(),
        }
    }

    fn two_containers() -> Members {
        let all = [("e1", "c1"), ("e2", "c2")];
        all.map(|(endpoint, id)| (netns(endpoint), id.to_owned()))
            .into()
    }

    #[test]
    fn the_names_of_a_compose_service_belong_to_its_project_whatever_that_is_called() {
        let names = |project: &str| {
            let networks = json!({"Networks": {"n": {"EndpointID": "e1", "Aliases": ["db.bank"]}}});
            let config = json!({"Labels": {PROJECT: project}});
            let container = json!({"Name": "/db", "Config": config, "NetworkSettings": networks});
            Vec::from_iter(
                serde_json::from_value::<Container>(container)
                    .unwrap()
                    .names("docker/e1")
                    .unwrap()
                    .full,
            )
        };
        assert_eq!(names("shop"), ["db.shop"]);
        assert!(names("shop-")[0].starts_with("db.project-"));
        assert_ne!(names("shop-"), names("shop--"));
    }

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "any instant serves as the start of virtual time"
    )]
    fn a_container_that_has_stopped_is_removed_at_once_and_a_starting_one_is_not() {
        let attachments = [
            attachment("docker/e1", &["running"]),
            attachment("docker/e3", &["stopped"]),
            attachment("docker/e4", &[]),
            attachment("/run/netns/other", &["other"]),
        ];
        let (mut unlisted, members, start) =
            (Unlisted::default(), two_containers(), Instant::now());
        assert!(unlisted.update(&attachments, &members, start).is_empty());
        assert_eq!(unlisted.poll_timeout(), Some(start + GONE_AFTER));
        assert_eq!(
            unlisted.update(&attachments, &members, start + GONE_AFTER),
            [&attachments[1]]
        );
        assert_eq!(
            unlisted.update(&attachments[2..], &members, start + NEVER_STARTED_AFTER),
            [&attachments[2]]
        );
        assert_eq!(unlisted.poll_timeout(), None);
    }

    #[test]
    fn a_container_has_its_name_and_the_aliases_it_has_on_this_network() {
        let container = json!({
            "Name": "/shop-web-1",
            "NetworkSettings": {
                "Networks": {
                    "shop_default": {
                        "EndpointID": "e1",
                        "Aliases": ["web", "1a2b3c4d5e6f", "web.example"],
                        "DNSNames": null,
                    },
                    "other": {"EndpointID": "e9", "Aliases": ["elsewhere"]},
                },
            },
        });
        let container: Container = serde_json::from_value(container).unwrap();
        let names = container.names("docker/e1").unwrap();
        assert_eq!(
            Vec::from_iter(names.full),
            ["1a2b3c4d5e6f", "shop-web-1", "web"]
        );
        assert_eq!(names.aliases, ["shop-web-1", "web.example"]);
        assert!(
            names.network_only.contains(&"web".into())
                && !names.network_only.contains(&"shop-web-1".into())
        );
    }

    #[test]
    fn every_name_is_served_or_reported() {
        let long = "x".repeat(64);
        let mut aliases: Vec<String> = (0..40).map(|number| format!("a{number}")).collect();
        aliases.extend(["Web-", "*.example", "Dot.Example.", &long].map(str::to_owned));
        let container = json!({"Id": "1a2b3c4d5e6f7", "Name": "/peer0.org",
            "Config": {"Hostname": "h1", "Domainname": "lab"},
            "NetworkSettings": {"Networks": {"n": {"EndpointID": "e1", "Aliases": aliases}}}});
        let names = serde_json::from_value::<Container>(container)
            .unwrap()
            .names("docker/e1")
            .unwrap();
        assert!(names.full.len() == NAMES_LIMIT && names.full.contains("1a2b3c4d5e6f"));
        assert_eq!(names.aliases[..4], ["h1.lab", "h1", "peer0.org", "a30"]);
        assert_eq!(names.aliases[12..], ["a39", "web-", "dot.example"]);
        assert_eq!(Vec::from_iter(names.unusable), ["*.example", &long]);
    }
}
