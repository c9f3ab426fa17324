//! Watches `weft-docker` by its heartbeats.
//!
//! The router cannot probe the plugin's socket, which only root may open and which may be in another mount namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use weft_api::{
    Code, DNS_ADDRESS, DockerHeartbeat, Finding, Host, Installation, Problem, Registration, Remedy,
};

use super::Containers;
use super::attachments::Attachment;

/// How long the plugin may be silent. This outlasts a restart by systemd, and a stall on a busy host.
const TIMEOUT: Duration = DockerHeartbeat::INTERVAL.saturating_mul(5);
/// How long Docker may lack a Weft network. `weft init` creates one just after it has started the plugin.
const NETWORK_TIMEOUT: Duration = DockerHeartbeat::INTERVAL.saturating_mul(3);
/// The most containers that a message names.
const NAMED: usize = 5;
/// The most pruned networks that are remembered.
const PRUNED_LIMIT: usize = 16;

const PLUGIN: &str = "weft-docker";
const CREATE: &str = "docker network create -d weft --ipam-driver weft";

/// What the router knows about the Docker plugin.
#[derive(Debug)]
pub(crate) struct DockerPlugin {
    /// The last heartbeat since the router started.
    last: Option<DockerHeartbeat>,
    /// When it arrived, or else when the router started.
    since: Instant,
    /// Since when Docker answers and has no Weft network.
    without_network_since: Option<Instant>,
}

impl DockerPlugin {
    pub(crate) fn new(now: Instant) -> Self {
        Self { last: None, since: now, without_network_since: None }
    }

    pub(crate) fn handle_heartbeat(
        &mut self,
        heartbeat: &DockerHeartbeat,
        containers: &mut Containers,
        now: Instant,
    ) {
        if let Some(has_networks) = heartbeat.has_networks {
            containers.edit_host(|host| {
                host.has_docker_networks = has_networks;
                host.pruned_networks.extend(heartbeat.pruned.clone());
                host.pruned_networks.retain(|name, _| !heartbeat.networks.contains(name));
                while host.pruned_networks.len() > PRUNED_LIMIT {
                    host.pruned_networks.pop_first();
                }
            });
        }
        let lacks_network = heartbeat.has_networks == Some(false) && heartbeat.error.is_none();
        let without_network_since = lacks_network.then(|| self.without_network_since.unwrap_or(now));
        *self = Self { last: Some(heartbeat.clone()), since: now, without_network_since };
    }

    /// Returns the paths of each container's network namespace, by the id of its attachment.
    pub(crate) fn namespaces(&self) -> BTreeMap<String, Vec<PathBuf>> {
        self.last.as_ref().map(|last| last.namespaces.clone()).unwrap_or_default()
    }

    /// Whether the plugin is running; `None` if it is neither running nor needed, or still has time to report.
    pub(crate) fn is_up(&self, containers: &Containers, now: Instant) -> Option<bool> {
        if now.saturating_duration_since(self.since) <= TIMEOUT {
            return self.last.as_ref().map(|_| true);
        }
        let is_needed = containers.iter().any(Attachment::is_docker) || containers.host().has_docker_networks;
        is_needed.then_some(false)
    }

    /// Whether the plugin is needed, and still has time for its first heartbeat.
    pub(crate) fn is_awaited(&self, containers: &Containers, now: Instant) -> bool {
        containers.host().has_docker_networks && self.is_up(containers, now).is_none()
    }

    /// Returns the plugin's health, if [`Self::is_up`] knows it.
    pub(crate) fn line(&self, containers: &Containers, host: &Host, now: Instant) -> Option<Finding> {
        if !self.is_up(containers, now)? {
            return Some(Finding::error(
                Code::DockerPluginDown,
                PLUGIN,
                "weft-docker is not responding: Docker cannot start containers on Weft networks, and those that stop \
                 keep their names",
                restart(host),
            ));
        }
        let pruned = &containers.host().pruned_networks;
        if !pruned.is_empty() && self.last.as_ref()?.error.is_none() {
            return Some(pruned_networks(pruned, host));
        }
        let lacks_network = self
            .without_network_since
            .is_some_and(|since| now.saturating_duration_since(since) >= NETWORK_TIMEOUT);
        if let Some(range) = containers.settings.range.filter(|_| lacks_network) {
            let create = format!("{CREATE} --subnet {range} weft");
            return Some(Finding::warning(
                Code::DockerNetworkMissing,
                PLUGIN,
                "Docker has no Weft network, so its containers cannot reach those of other hosts",
                Remedy::new("create one").with(host.run(create.split(' '))),
            ));
        }
        Some(match &self.last.as_ref()?.error {
            Some(error) if containers.iter().any(Attachment::is_docker) => Finding::warning(
                Code::DockerUnreachable,
                PLUGIN,
                format!(
                    "weft-docker cannot follow Docker's containers, so their names may be wrong: {error}"
                ),
                "start Docker; if its socket is not /run/docker.sock, pass the path to weft-docker with --docker",
            ),
            _ => Finding::passed("docker", "weft-docker is running"),
        })
    }

    /// Reports the containers with options that do not work, with names that DNS cannot serve, or with a static address
    /// that may be allocated.
    pub(crate) fn container_problems(&self, containers: &Containers) -> Vec<Problem> {
        let Some(last) = &self.last else { return Vec::new() };
        let attached =
            containers.iter().filter_map(|one| Some((one.name(), last.ignored_options.get(&one.key.id)?)));
        let unattached = last.ignored_options.iter();
        let unattached = unattached.filter_map(|(key, all)| Some((key.strip_prefix('/')?.to_owned(), all)));
        let ignored = attached.chain(unattached).flat_map(|(name, all)| {
            all.iter().map(move |ignored| {
                let message = format!("{} of {name} does not work: {}", ignored.option, ignored.reason);
                Problem::warning(Code::DockerOptionIgnored, &name, message, ignored.remedy.clone())
            })
        });
        let unusable = containers.iter().filter_map(|one| {
            let names = last.unusable_names.get(&one.key.id)?;
            let names: Vec<String> = names.iter().take(NAMED).map(|name| format!("{name:?}")).collect();
            Some(Problem::warning(
                Code::NameUnusable,
                one.name(),
                format!("other hosts cannot resolve these names of {}: {}", one.name(), names.join(", ")),
                format!(
                    "use at most {} names of up to 253 characters, with 1 to 63 letters, digits, hyphens and \
                     underscores between dots",
                    Registration::ALIAS_LIMIT
                ),
            ))
        });
        let fixed = containers.iter().filter(|one| last.with_static_address.contains(&one.key.id));
        let block = containers.settings.range.and_then(weft_ipam::static_block);
        let unprotected = fixed.filter_map(|one| unprotected_address(one, block, &last.pools));
        ignored.chain(unusable).chain(unprotected).collect()
    }

    /// Names the containers that do not use the router's DNS server.
    pub(crate) fn without_dns(&self, containers: &Containers) -> Option<Problem> {
        let ids = &self.last.as_ref()?.without_dns;
        let names: BTreeSet<String> =
            containers.iter().filter(|one| ids.contains(&one.key.id)).map(Attachment::name).collect();
        let names = Vec::from_iter(names);
        let (named, more) = names.split_at(names.len().min(NAMED));
        let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
        (!named.is_empty()).then(|| {
            Problem::warning(
                Code::DockerWithoutDns,
                names.join(", "),
                format!("{}{more} cannot resolve the names of containers on other hosts", named.join(", ")),
                format!(
                    "unless Docker's daemon.json sets that server, recreate them with `--dns {DNS_ADDRESS}`, or \
                     `dns: {DNS_ADDRESS}` in Compose"
                ),
            )
        })
    }
}

/// Reports a static address that another container could be allocated while its own is stopped.
fn unprotected_address(
    container: &Attachment,
    block: Option<Ipv4Net>,
    pools: &BTreeSet<String>,
) -> Option<Problem> {
    let address = container.addresses.first()?.addr();
    let mut pools = pools.iter().filter_map(|pool| pool.parse::<Ipv4Net>().ok());
    let pool = pools.find(|pool| pool.contains(&address) && block.is_none_or(|block| block.contains(pool)));
    let remedy = match (block.filter(|block| !block.contains(&address)), pool) {
        (Some(block), _) => format!("give it an address in {block}, which is left for static addresses"),
        (None, Some(pool)) => {
            format!("on all hosts, give the network of {pool} an --ip-range that leaves {address} out")
        }
        (None, None) => return None,
    };
    let name = container.name();
    let message = format!(
        "another container can take the static address {address} while {name} is stopped, as at a reboot"
    );
    Some(Problem::warning(Code::StaticAddressUnprotected, name, message, remedy))
}

/// Reports the networks that a prune has removed, given by name and options.
fn pruned_networks(pruned: &BTreeMap<String, String>, host: &Host) -> Finding {
    let names = Vec::from_iter(pruned.keys().cloned()).join(", ");
    let mut remedy =
        Remedy::new("create each again; then remove with `docker network rm` what you no longer need");
    for (name, options) in pruned {
        remedy =
            remedy.with(host.run(CREATE.split(' ').chain(options.split_whitespace()).chain([name.as_str()])));
    }
    let message =
        format!("Docker has pruned these Weft networks, so no container can start on them: {names}");
    Finding::warning(Code::DockerNetworkMissing, names, message, remedy)
}

/// Says how to start the plugin again.
fn restart(host: &Host) -> Remedy {
    match &host.installation {
        Installation::Service => Remedy::new("restart it; `journalctl -u weft-docker` says why it stopped")
            .with(host.run(["systemctl", "restart", PLUGIN])),
        Installation::Manual { socket: Some(socket), .. } => {
            format!("start weft-docker again, with `--socket {socket}`; its log says why it stopped").into()
        }
        Installation::Manual { socket: None, .. } | Installation::DaemonSet { .. } => {
            "start weft-docker again; its log says why it stopped".into()
        }
    }
}
