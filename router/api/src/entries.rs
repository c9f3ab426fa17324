//! What a client needs to list, sign and renew cluster entries.

use serde::{Deserialize, Serialize};

/// The state of a router's cluster entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryState {
    /// The cluster that a signature must name; `None` if the router has none yet.
    pub cluster_id: Option<String>,
    /// The public key of the router's CA, as given to `--ca`.
    pub ca: Option<String>,
    /// The version for the next change.
    pub next_version: u64,
    /// Whether the router has founded the cluster, and has neither peers nor entries yet.
    pub is_new: bool,
    /// The entries in force, except authorizations. Of the tombstones, one per kind is listed.
    pub entries: Vec<ListedEntry>,
}

/// One cluster entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedEntry {
    /// The encoded entry.
    pub entry: String,
    /// The nickname of the host on which it was written.
    pub author: String,
    /// Whether the router has a CA that has not signed the entry.
    pub awaits_signature: bool,
}
