//! Watches `weft-docker` by its heartbeats.
//!
//! The router cannot probe the plugin's socket, which only root may open and which may be in another mount namespace.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::{Code, DNS_ADDRESS, DockerHeartbeat, Finding};

use super::Containers;
use super::attachments::Attachment;

/// How long the plugin may be silent. This outlasts a restart by systemd, and a stall on a busy host.
const TIMEOUT: Duration = DockerHeartbeat::INTERVAL.saturating_mul(5);
/// The most containers that a message names.
const NAMED: usize = 5;

const CHECK: &str = "docker";

/// What the router knows about the Docker plugin.
#[derive(Debug)]
pub(crate) struct DockerPlugin {
    /// The last heartbeat since the router started.
    last: Option<DockerHeartbeat>,
    /// When it arrived, or else when the router started.
    since: Instant,
}

impl DockerPlugin {
    pub(crate) fn new(now: Instant) -> Self {
        Self { last: None, since: now }
    }

    pub(crate) fn handle_heartbeat(
        &mut self,
        heartbeat: &DockerHeartbeat,
        containers: &mut Containers,
        now: Instant,
    ) {
        if let Some(has_networks) = heartbeat.has_networks {
            containers.edit_host(|host| host.has_docker_networks = has_networks);
        }
        *self = Self { last: Some(heartbeat.clone()), since: now };
    }

    /// Returns the plugin's health; `None` if it is neither running nor needed.
    pub(crate) fn line(&self, containers: &Containers, now: Instant) -> Option<Finding> {
        let has_containers = containers.iter().any(Attachment::is_docker);
        let is_needed = has_containers || containers.host().has_docker_networks;
        if now.saturating_duration_since(self.since) > TIMEOUT {
            return is_needed.then(|| {
                Finding::error(Code::Other,
                    CHECK,
                    "weft-docker is not responding: Docker cannot start containers on Weft networks, and those that stop keep their names",
                    "run `systemctl restart weft-docker`, or without systemd start weft-docker again; its log says why it stopped",
                )
            });
        }
        match &self.last {
            None => is_needed.then(|| Finding::skipped(CHECK, "weft-docker has not reported yet")),
            Some(DockerHeartbeat { error: Some(error), .. }) if has_containers => Some(Finding::warning(
                Code::Other,
                CHECK,
                format!(
                    "weft-docker cannot follow Docker's containers, so their names may be wrong: {error}"
                ),
                "start Docker, or pass its socket to weft-docker with --docker",
            )),
            Some(_) => Some(Finding::passed(CHECK, "weft-docker is running")),
        }
    }

    /// Names the containers that do not use the router's DNS server.
    pub(crate) fn dns_line(&self, containers: &Containers) -> Option<Finding> {
        let ids = &self.last.as_ref()?.without_dns;
        let names: BTreeSet<String> =
            containers.iter().filter(|one| ids.contains(&one.key.id)).map(Attachment::name).collect();
        let names = Vec::from_iter(names);
        let (named, more) = names.split_at(names.len().min(NAMED));
        let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
        (!named.is_empty()).then(|| {
            Finding::warning(Code::Other,
                CHECK,
                format!("{}{more} cannot resolve the names of containers on other hosts", named.join(", ")),
                format!(
                    "add `--dns {DNS_ADDRESS}`, or `dns: {DNS_ADDRESS}` in Compose, unless Docker's daemon.json sets it"
                ),
            )
        })
    }
}
