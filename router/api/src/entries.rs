//! The response for `weft entries`. Cluster entries are the items of cluster-wide state, such as
//! policies and VIPs, in a gossiped last-writer-wins map.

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
    /// Whether only an earlier cluster secret has signed the entry. It is in force all the same.
    pub awaits_signature: bool,
}
