//! The container runtimes whose plugins attach containers.

use serde::{Deserialize, Serialize};

use crate::DOCKER_NETNS;

/// The network name under which the containers of Docker are stored.
pub const DOCKER_NETWORK: &str = "docker";

/// The [`CniAdd::network`](crate::CniAdd::network) of all containers that netavark attaches.
pub const PODMAN_NETWORK: &str = "podman";

/// What has attached a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Runtime {
    /// A runtime that calls the CNI plugin, such as containerd or Podman 4.
    Cni,
    /// Docker, through `weft-docker`.
    Docker,
    /// Podman, through netavark.
    Podman,
}

impl Runtime {
    /// Returns the runtime of a request or a stored container that states none. Version 0.1 told
    /// runtimes apart by the network's name.
    pub fn implied_by(network: &str) -> Self {
        match network {
            DOCKER_NETWORK => Self::Docker,
            PODMAN_NETWORK => Self::Podman,
            _ => Self::Cni,
        }
    }

    /// Corrects an implied runtime by the attachment's `netns`, if that is known: version 0.1 also
    /// allowed a CNI network with the name `docker`.
    #[must_use]
    pub fn confirmed_by(self, netns: &str) -> Self {
        let is_path = !netns.is_empty() && !netns.starts_with(DOCKER_NETNS);
        if self == Self::Docker && is_path {
            Self::Cni
        } else {
            self
        }
    }

    /// Returns the runtime as it is stored: it is left out where `network` implies it.
    pub fn unless_implied_by(self, network: &str) -> Option<Self> {
        (self != Self::implied_by(network)).then_some(self)
    }
}
