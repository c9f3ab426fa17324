//! The record entry of a container that the discovery socket lists.

use std::collections::BTreeMap;

use prost::Message;

/// Its working type is `Discoverable`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Listing {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub image: String,
    /// In Unix seconds.
    #[prost(uint64, tag = "4")]
    pub created: u64,
    #[prost(string, tag = "5")]
    pub network: String,
    /// These extend and replace the labels of the `Container` with the same ID.
    #[prost(btree_map = "string, string", tag = "6")]
    pub labels: BTreeMap<String, String>,
    #[prost(string, repeated, tag = "7")]
    pub ports: Vec<String>,
    #[prost(bool, tag = "8")]
    pub has_health_check: bool,
}
