//! Watches `weft-docker` by its heartbeats.
//!
//! The router cannot probe the plugin's socket, which only root may open and which may be in
//! another mount namespace.

mod comparison;
mod members;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use weft_api::{
    ApiError, Code, DOCKER_ID, DockerAttach, DockerHeartbeat, DockerHost, Finding, Host,
    Installation, Problem, Registration, Remedy, Response,
};
use weft_fastpath::MacAddr;

use super::attachments::Attachment;
use super::{AttachRequest, Containers};
pub(crate) use members::MemberFeed;

/// How long the plugin may be silent. This outlasts a restart by systemd, and a stall on a busy
/// host.
const TIMEOUT: Duration = DockerHeartbeat::INTERVAL.saturating_mul(5);
/// How long Docker and the router may differ. They do while a container stops, until the plugin's
/// next scan.
const DIFFERENCE_TIMEOUT: Duration = DockerHeartbeat::INTERVAL.saturating_mul(5);
/// The most containers that a message names.
const NAMED: usize = 5;

const PLUGIN: &str = "weft-docker";

impl Containers {
    /// Answers `Request::DockerHost`.
    pub(crate) fn docker_host(&self, has_dns: bool) -> Response {
        Response::DockerHost(DockerHost {
            range: self.settings.range,
            has_dns,
            networks: self.host.docker_networks.clone(),
            stopped: self.host.stopped.clone(),
        })
    }

    /// Answers `Request::DockerAttachments`.
    pub(crate) fn docker_attachments(&self) -> Response {
        self.list(|attachment| attachment.is_docker() || lost_mac(attachment).is_some())
    }

    /// Answers `Request::DockerEndpoints`.
    pub(crate) fn docker_endpoints(&self, netns: &BTreeSet<String>) -> Response {
        self.list(|attachment| attachment.is_docker() && netns.contains(&attachment.netns))
    }

    fn list(&self, is_wanted: impl Fn(&Attachment) -> bool) -> Response {
        let wanted = self.iter().filter(|attachment| is_wanted(attachment));
        let shown = wanted.map(|attachment| attachment.shown(&self.settings));
        Response::Attachments(shown.collect())
    }

    /// Handles `Request::DockerRecover`. Neither the host veth nor a former record has Docker's
    /// endpoint, without which the container's stop would not end the attachment.
    pub(crate) fn recover_docker_endpoint(
        &mut self,
        id: &str,
        endpoint: &str,
    ) -> Result<(), ApiError> {
        let attach = DockerAttach::new(id, endpoint);
        let fresh = AttachRequest::docker(&attach, &self.settings)?.attachment;
        let found = self.attachments.get_mut(&fresh.key);
        let Some((mac, attachment)) = found.and_then(|found| Some((lost_mac(found)?, found)))
        else {
            return Err(ApiError::failed(format!("{id} has lost no endpoint")));
        };
        let attachment = Arc::make_mut(attachment);
        attachment.netns = fresh.netns;
        attachment.pod = fresh.pod;
        attachment.spoof_check = fresh.spoof_check;
        attachment.default_route = fresh.default_route;
        // In place of a reserved address, the container has the one that was guessed.
        if mac.may_be_endpoint() {
            attachment.mac = mac;
        }
        tracing::info!(id, endpoint, "recovered a container's endpoint");
        self.changes.any = true;
        Ok(())
    }
}

/// Returns Docker's MAC address for an attachment of the plugin that has lost its endpoint.
fn lost_mac(attachment: &Attachment) -> Option<MacAddr> {
    let mac = attachment.key.id.strip_prefix(DOCKER_ID)?;
    mac.parse().ok().filter(|_| attachment.netns.is_empty())
}

/// What the router knows about the Docker plugin.
#[derive(Debug)]
pub(crate) struct DockerPlugin {
    /// The last heartbeat since the router started.
    last: Option<DockerHeartbeat>,
    /// When it arrived, or else when the router started.
    since: Instant,
    /// The differences between Docker and the router, each with the time at which it was first
    /// seen.
    differences: Vec<(Problem, Instant)>,
}

impl DockerPlugin {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            last: None,
            since: now,
            differences: Vec::new(),
        }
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
        if let Some(networks) = &heartbeat.saved_networks {
            containers.edit_host(|host| host.docker_networks.clone_from(networks));
        }
        let first_seen = |problem: Problem| {
            let known = self.differences.iter().find(|(known, _)| *known == problem);
            (problem, known.map_or(now, |(_, since)| *since))
        };
        let differences = comparison::compare(heartbeat, containers)
            .into_iter()
            .map(first_seen)
            .collect();
        *self = Self {
            last: Some(heartbeat.clone()),
            since: now,
            differences,
        };
    }

    /// Whether the last heartbeat was the same.
    pub(crate) fn has_had(&self, heartbeat: &DockerHeartbeat) -> bool {
        self.last.as_ref() == Some(heartbeat)
    }

    /// Reports where Docker's networks and containers differ from the router's.
    pub(crate) fn differences(&self) -> impl Iterator<Item = Problem> {
        // The age is measured at the last heartbeat, so a silent plugin confirms no difference.
        let lasting = self
            .differences
            .iter()
            .filter(|(_, since)| *since + DIFFERENCE_TIMEOUT <= self.since);
        lasting.map(|(problem, _)| problem.clone())
    }

    /// Returns the ports that Docker publishes, by the id of the attachment; `None` before the
    /// plugin's first scan.
    pub(crate) fn ports(&self) -> Option<&BTreeMap<String, Vec<String>>> {
        let last = self.last.as_ref()?;
        last.has_networks.is_some().then_some(&last.ports)
    }

    /// Returns the paths of each container's network namespace, by the id of its attachment.
    pub(crate) fn namespaces(&self) -> BTreeMap<String, Vec<PathBuf>> {
        self.last
            .as_ref()
            .map(|last| last.namespaces.clone())
            .unwrap_or_default()
    }

    /// Whether the plugin is running; `None` if it is neither running nor needed, or still has time
    /// to report.
    pub(crate) fn is_up(&self, containers: &Containers, now: Instant) -> Option<bool> {
        if now.saturating_duration_since(self.since) <= TIMEOUT {
            return self.last.as_ref().map(|_| true);
        }
        let is_needed =
            containers.iter().any(Attachment::is_docker) || containers.host().has_docker_networks;
        is_needed.then_some(false)
    }

    /// Whether the plugin is needed, and still has time for its first heartbeat.
    pub(crate) fn is_awaited(&self, containers: &Containers, now: Instant) -> bool {
        containers.host().has_docker_networks && self.is_up(containers, now).is_none()
    }

    /// Returns the finding about the plugin's health, if [`Self::is_up`] knows it.
    pub(crate) fn line(
        &self,
        containers: &Containers,
        host: &Host,
        now: Instant,
    ) -> Option<Finding> {
        if !self.is_up(containers, now)? {
            return Some(Finding::error(
                Code::DockerPluginDown,
                PLUGIN,
                "weft-docker is not responding: Docker cannot start containers on Weft networks, \
                 and those that stop keep their names",
                restart(host),
            ));
        }
        Some(match &self.last.as_ref()?.error {
            Some(error) if containers.iter().any(Attachment::is_docker) => Finding::warning(
                Code::DockerUnreachable,
                PLUGIN,
                format!(
                    "weft-docker cannot follow Docker's containers, so their names may be wrong: \
                     {error}"
                ),
                "start Docker; if its socket is not /run/docker.sock, pass the path to weft-docker \
                 with --docker",
            ),
            _ => Finding::passed("docker", "weft-docker is running"),
        })
    }

    /// Reports the containers with options that do not work, with names that DNS cannot serve, with
    /// a namespace that cannot be set up, or with a static address that may be allocated.
    pub(crate) fn container_problems(&self, containers: &Containers) -> Vec<Problem> {
        let Some(last) = &self.last else {
            return Vec::new();
        };
        let mut problems = ignored_options(last, containers);
        problems.extend(
            containers
                .iter()
                .filter_map(|one| unusable_names(last, one)),
        );

        let failures = containers.iter();
        problems.extend(failures.filter_map(|container| sandbox_failure(last, container)));

        let block = containers.settings.range.and_then(weft_ipam::static_block);
        for container in containers.iter() {
            if last.with_static_address.contains(&container.key.id) {
                problems.extend(unprotected_address(container, block, &last.pools));
            }
        }
        problems
    }

    /// Names the containers that have no stub resolver.
    pub(crate) fn without_dns(&self, containers: &Containers) -> Option<Problem> {
        let ids = &self.last.as_ref()?.without_dns;
        let names: BTreeSet<String> = containers
            .iter()
            .filter(|one| ids.contains(&one.key.id))
            .map(Attachment::name)
            .collect();
        if names.is_empty() {
            return None;
        }

        let names = Vec::from_iter(names);
        let (named, more) = names.split_at(names.len().min(NAMED));
        let more = if more.is_empty() {
            String::new()
        } else {
            format!(" and {} more", more.len())
        };
        Some(Problem::warning(
            Code::DockerWithoutDns,
            names.join(", "),
            format!(
                "{}{more} cannot resolve the names of containers on other hosts: weft-docker \
                 cannot set up DNS in their network namespaces",
                named.join(", ")
            ),
            "let weft-docker see Docker's mounts: docker.service must have no mount namespace of \
             its own; with WEFT_LOG=debug, its log says what has failed",
        ))
    }
}

/// Reports a container whose network namespace the plugin cannot set up.
fn sandbox_failure(heartbeat: &DockerHeartbeat, container: &Attachment) -> Option<Problem> {
    let reason = heartbeat.sandbox_failures.get(&container.key.id)?;
    let name = container.name();
    let message = format!(
        "{name} may miss some of its networks or published ports, because weft-docker cannot set \
         it up: {reason}"
    );
    let remedy = "restart the container; weft-docker must see Docker's mounts, so docker.service \
                  must have no mount namespace of its own";
    Some(Problem::warning(
        Code::DockerSandboxFailed,
        name,
        message,
        remedy,
    ))
}

/// Reports the options of containers that do not work on a Weft network.
fn ignored_options(heartbeat: &DockerHeartbeat, containers: &Containers) -> Vec<Problem> {
    let options = &heartbeat.ignored_options;
    let attached = containers
        .iter()
        .filter_map(|one| Some((one.name(), options.get(&one.key.id)?)));
    // A container without an attachment has the key `/NAME`.
    let unattached = options
        .iter()
        .filter_map(|(key, all)| Some((key.strip_prefix('/')?.to_owned(), all)));

    let mut problems = Vec::new();
    for (name, all) in attached.chain(unattached) {
        for ignored in all {
            let message = format!(
                "{} of {name} does not work: {}",
                ignored.option, ignored.reason
            );
            problems.push(Problem::warning(
                Code::DockerOptionIgnored,
                &name,
                message,
                ignored.remedy.clone(),
            ));
        }
    }
    problems
}

/// Reports the names of a container that DNS cannot serve.
fn unusable_names(heartbeat: &DockerHeartbeat, container: &Attachment) -> Option<Problem> {
    let names = heartbeat.unusable_names.get(&container.key.id)?;
    let quoted: Vec<String> = names
        .iter()
        .take(NAMED)
        .map(|name| format!("{name:?}"))
        .collect();
    let name = container.name();
    let message = format!(
        "other hosts cannot resolve these names of {name}: {}",
        quoted.join(", ")
    );
    let remedy = format!(
        "use at most {} names of up to 253 characters, with 1 to 63 letters, digits, hyphens and \
         underscores between dots; a wildcard needs two labels after `*.`",
        Registration::ALIAS_LIMIT
    );
    Some(Problem::warning(Code::NameUnusable, name, message, remedy))
}

/// Reports a static address that another container could be allocated while its own is stopped.
///
/// `block` is the part of the range that is left for static addresses, and `pools` are the subnets
/// from which Docker's networks allocate.
fn unprotected_address(
    container: &Attachment,
    block: Option<Ipv4Net>,
    pools: &BTreeSet<String>,
) -> Option<Problem> {
    let address = container.addresses.first()?.addr();
    let mut pools = pools.iter().filter_map(|pool| pool.parse::<Ipv4Net>().ok());
    // IPAM allocates from the static block only for a pool that lies wholly inside it.
    let pool = pools
        .find(|pool| pool.contains(&address) && block.is_none_or(|block| block.contains(pool)));
    let remedy = match (block.filter(|block| !block.contains(&address)), pool) {
        (Some(block), _) => {
            format!("give it an address in {block}, which is left for static addresses")
        }
        (None, Some(pool)) => {
            format!(
                "on all hosts, give the network of {pool} an --ip-range that leaves {address} out"
            )
        }
        (None, None) => return None,
    };
    let name = container.name();
    let message = format!(
        "another container can take the static address {address} while {name} is stopped, as at a \
         reboot"
    );
    Some(Problem::warning(
        Code::StaticAddressUnprotected,
        name,
        message,
        remedy,
    ))
}

/// Says how to start the plugin again.
fn restart(host: &Host) -> Remedy {
    match &host.installation {
        Installation::Service => {
            Remedy::new("restart it; `journalctl -u weft-docker` says why it stopped")
                .with(host.run(["systemctl", "restart", PLUGIN]))
        }
        Installation::Manual {
            socket: Some(socket),
            ..
        } => format!(
            "start weft-docker again, with `--socket {socket}`; its log says why it stopped"
        )
        .into(),
        Installation::Manual { socket: None, .. } | Installation::DaemonSet { .. } => {
            "start weft-docker again; its log says why it stopped".into()
        }
    }
}
