//! The list of the cluster entries.

use serde::{Deserialize, Serialize};

/// The state of a router's cluster entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryState {
    /// The cluster; `None` if the router has none yet.
    pub cluster_id: Option<String>,
    /// The entries in force, without tombstones.
    pub entries: Vec<ListedEntry>,
}

/// One cluster entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedEntry {
    /// The encoded entry, in hex.
    pub entry: String,
    /// The nickname of the host on which it was written.
    pub author: String,
    /// Whether only an earlier secret has signed the entry.
    pub awaits_signature: bool,
}
