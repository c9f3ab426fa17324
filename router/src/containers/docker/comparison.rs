//! Compares Docker's networks and containers with the router's range and attachments.
//!
//! Docker and the router each save their own view. A prune, a reset or a new range changes only one
//! of them. The plugin itself removes the attachments that Docker no longer has.

use std::collections::BTreeSet;

use weft_api::{Code, DockerContainer, DockerHeartbeat, Problem, Remedy};

use crate::containers::Containers;

const CREATE: &str = "docker network create -d weft --ipam-driver weft";
/// The network that `weft init` creates.
const SHARED: &str = "weft";
/// The most containers that get a problem each.
const CONTAINER_LIMIT: usize = 10;

/// Returns a problem for each difference; none while the plugin cannot see Docker.
pub(super) fn compare(docker: &DockerHeartbeat, containers: &Containers) -> Vec<Problem> {
    if docker.error.is_some() || docker.has_networks.is_none() {
        return Vec::new();
    }
    let mut problems = missing_networks(docker, containers);
    problems.extend(stale_networks(docker, containers));

    let attached: BTreeSet<&String> = containers
        .iter()
        .map(|attachment| &attachment.netns)
        .collect();
    let is_detached = |container: &&DockerContainer| {
        container.is_running
            && container
                .netns
                .as_ref()
                .is_none_or(|netns| !attached.contains(netns))
    };
    let unconnected = docker.containers.iter().filter(is_detached);
    problems.extend(unconnected.take(CONTAINER_LIMIT).map(detached));
    problems
}

/// Reports the networks that stopped containers need, or else that Docker has no Weft network at
/// all.
fn missing_networks(docker: &DockerHeartbeat, containers: &Containers) -> Vec<Problem> {
    let Some(range) = containers.settings.range else {
        return Vec::new();
    };
    let missing = |network: &str, message: String, advice: &str| {
        // The range as its subnet would open a private network to all others.
        let create = if network == SHARED {
            format!("{CREATE} --subnet {range} {network}")
        } else {
            format!("{CREATE} {network}")
        };
        let remedy = Remedy::new(advice).with(containers.settings.host.run(create.split(' ')));
        Problem::warning(Code::DockerNetworkMissing, network, message, remedy)
    };

    // Only the router knows that a network which is gone was one of Weft's.
    let was_attached = |container: &&DockerContainer| {
        containers
            .host()
            .stopped
            .iter()
            .any(|stopped| container.id.starts_with(&stopped.id))
    };
    let stopped = docker
        .containers
        .iter()
        .filter(|container| !container.is_running);
    let needed: BTreeSet<&String> = stopped
        .filter(was_attached)
        .map(|container| &container.network)
        .collect();
    if needed.is_empty() && docker.has_networks == Some(false) {
        let message =
            "Docker has no Weft network, so its containers cannot reach those of other hosts";
        return vec![missing(SHARED, message.to_owned(), "create one")];
    }

    let advice =
        "remove them, or create the network again, with its former options or with Compose";
    let for_stopped = |network: &String| {
        missing(
            network,
            format!("stopped containers need the Docker network {network}, which is gone"),
            advice,
        )
    };
    needed.into_iter().map(for_stopped).collect()
}

/// Reports the networks whose subnet is outside the router's range.
fn stale_networks(docker: &DockerHeartbeat, containers: &Containers) -> Vec<Problem> {
    let range = containers.settings.range;
    let stale = docker
        .subnets
        .iter()
        .filter(|(_, subnet)| !range.is_some_and(|range| range.contains(*subnet)));
    let problem = |(network, _): (&String, _)| {
        Problem::error(
            Code::DockerNetworkStale,
            network,
            format!(
                "the subnet of the Docker network {network} is outside the router's range, so no \
                 container starts on it"
            ),
            format!(
                "remove its containers, run `docker network rm {network}`, and create it again: \
                 with `weft init`, with Compose, or as before"
            ),
        )
    };
    stale.map(problem).collect()
}

fn detached(container: &DockerContainer) -> Problem {
    let DockerContainer { name, network, .. } = container;
    let remedy = match container.netns {
        Some(_) => format!("restart it with `docker restart {name}`"),
        None => format!(
            "create it again, as `docker compose up --force-recreate` does, or run \
             `docker network connect {network} {name}`"
        ),
    };
    let message =
        format!("the Docker container {name} runs, but is not connected to its network {network}");
    Problem::error(Code::DockerContainerDetached, name, message, remedy)
}
