//! What `weft policy` shows.

use serde::{Deserialize, Serialize};

/// The name of the set of policies that were applied without one.
pub const DEFAULT_POLICY_SET: &str = "default";

/// A network policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyView {
    /// Its name; one of Kubernetes begins with its namespace and a slash, and one of a named set with that name and a colon.
    pub name: String,
    /// Whom it is about, in words.
    pub selects: String,
    /// The containers of this host that it is about.
    pub here: Vec<String>,
    /// Those of other hosts.
    #[serde(default)]
    pub elsewhere: Vec<String>,
    /// Who may connect to them; `None` if it says nothing about that.
    pub ingress: Option<Vec<String>>,
    /// Whom they may connect to; `None` if it says nothing about that.
    pub egress: Option<Vec<String>>,
}

/// Whether a connection is allowed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Judgement {
    /// Whether it is.
    pub allowed: bool,
    /// Who forbids it, or that nobody does.
    pub reason: String,
}

/// A connection that policies have refused.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RefusedConnection {
    /// When the router noticed it, which is less than a second later, in the format of RFC 3339.
    pub time: String,
    /// The name of the container that made it, or an address.
    pub from: String,
    /// The same for where it led to.
    pub to: String,
    /// As `weft policy test` takes it: `80`, `53/udp` or `icmp`.
    pub port: String,
    /// The port of the client; 0 for a protocol without ports.
    pub from_port: u16,
    /// The policy that has denied it, or all that could have allowed it.
    pub policy: String,
    /// `ingress` or `egress`.
    pub direction: String,
    /// The nickname of the host that has refused it.
    pub host: String,
}
