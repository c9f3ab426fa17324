//! What the discovery socket says about a container that opts in with a label.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::ContainerLabels;

/// The label with which a container opts in.
pub const DISCOVER_LABEL: &str = "weft.internal/discover";

/// A container as its runtime describes it, on one of its networks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Listing {
    /// The runtime's ID, which all attachments of the container share. If it is empty, the routers
    /// derive one.
    pub id: String,
    /// The runtime's name, without a leading slash. If it is empty, the DNS name is used.
    pub name: String,
    /// The name of the image.
    pub image: String,
    /// When the container was created, in Unix seconds.
    pub created: u64,
    /// The attachment's network, as the runtime spells it.
    pub network: String,
    /// The labels of which [`selectable_labels`](crate::selectable_labels) loses the key or the
    /// value. The routers have the others already.
    pub labels: ContainerLabels,
    /// The exposed ports, such as `80/tcp`.
    pub ports: BTreeSet<String>,
    /// Whether the runtime checks the container's health.
    pub has_health_check: bool,
}

impl Listing {
    /// Returns whether a value of [`DISCOVER_LABEL`] opts in; `None` if it is no boolean. The
    /// spellings are those that Docker and Traefik take.
    pub fn is_requested_by(value: &str) -> Option<bool> {
        match value.to_ascii_lowercase().as_str() {
            "true" | "t" | "1" => Some(true),
            "false" | "f" | "0" | "" => Some(false),
            _ => None,
        }
    }

    /// Starts the listing of a container with these labels; `None` unless they opt in.
    pub fn of(labels: &ContainerLabels) -> Option<Self> {
        if !Self::is_requested_by(labels.get(DISCOVER_LABEL)?)? {
            return None;
        }
        let selectable = crate::selectable_labels(labels);
        let mut labels = labels.clone();
        labels.retain(|key, value| selectable.get(key) != Some(value));
        Some(Self {
            labels,
            ..Self::default()
        })
    }
}

/// Returns the path of the discovery socket of the router with this API socket. It has a directory
/// of its own, which containers can mount: `discovery` beside `weft.sock`, and `NAME-discovery`
/// beside any other `NAME.sock`.
pub fn discovery_socket(socket: &Path) -> PathBuf {
    let mut directory = socket.file_stem().unwrap_or_default().to_owned();
    if directory == "weft" {
        directory.clear();
    } else {
        directory.push("-");
    }
    directory.push("discovery");
    socket.with_file_name(directory).join("docker.sock")
}
