//! A cluster's entries as the lines of a `Cluster` document, for `weft export` and `weft apply`.
//!
//! A *line* is one key of a section with its values, such as `vps:25: smtp.edge:25` in `publish`.
//! Keys and values have the syntax of the command's arguments.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::Status;
use weft_gossip::{ClusterEntry, PeerName};

use super::{Origin, kinds};

/// One key of a section, with its values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// One of [`sections`].
    pub section: &'static str,
    /// What is configured, such as a port or a name.
    pub key: String,
    /// What it is set to.
    pub values: Vec<String>,
}

/// Returns the sections of a `Cluster` document.
#[must_use]
pub fn sections() -> BTreeSet<&'static str> {
    let section = |origin| match origin {
        Origin::Section(section) => Some(section),
        Origin::Document | Origin::Kubernetes => None,
    };
    let origins = kinds::cluster_kinds().map(|kind| kind.origin());
    origins.filter_map(section).collect()
}

/// The values of a line in force, and the names of its entries.
#[derive(Debug, Default)]
struct Exported {
    values: BTreeSet<String>,
    entries: Vec<String>,
}

/// The entries in force, and the hosts that they may name.
#[derive(Debug)]
pub struct Configuration {
    status: Status,
    /// By their names.
    entries: BTreeMap<String, ClusterEntry>,
    /// By their sections and keys.
    lines: BTreeMap<(&'static str, String), Exported>,
    /// The peers to which entries are bound, by the nickname in the entry.
    bound: BTreeMap<String, BTreeSet<PeerName>>,
}

impl Configuration {
    /// Takes the entries in force, without tombstones.
    #[must_use]
    pub fn new(entries: Vec<ClusterEntry>, status: Status) -> Self {
        let named = entries
            .into_iter()
            .map(|entry| (super::name(&entry), entry));
        let mut cluster = Self {
            status,
            entries: named.collect(),
            lines: BTreeMap::new(),
            bound: BTreeMap::new(),
        };
        for (name, entry) in &cluster.entries {
            if let Some(line) = cluster.line(entry) {
                let exported = cluster.lines.entry((line.section, line.key)).or_default();
                exported.values.extend(line.values);
                exported.entries.push(name.clone());
            }
            if let Some(host) = super::host(entry) {
                let peers = cluster.bound.entry(host.nickname).or_default();
                peers.extend(host.peer);
            }
        }
        cluster
    }

    /// Returns the entries in force with their names, sorted by these.
    pub fn entries(&self) -> impl Iterator<Item = (&String, &ClusterEntry)> {
        self.entries.iter()
    }

    /// Returns the entry in force with this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&ClusterEntry> {
        self.entries.get(name)
    }

    /// Returns the line that stands for one entry; `None` if it has none, or is unreadable.
    #[must_use]
    pub fn line(&self, entry: &ClusterEntry) -> Option<Line> {
        kinds::cluster_kind(entry.kind())?.export(entry, self)
    }

    /// Returns the lines of all entries in force.
    pub fn lines(&self) -> impl Iterator<Item = Line> {
        self.lines.iter().map(|((section, key), exported)| Line {
            section,
            key: key.clone(),
            values: exported.values.iter().cloned().collect(),
        })
    }

    /// Returns the entries for which a line stands. A line that is in force stands for the entries
    /// that it has, whatever has since become of the hosts that it names.
    ///
    /// # Errors
    /// What is wrong with the line, and the remedy.
    pub fn import(&self, line: &Line) -> Result<Vec<ClusterEntry>, String> {
        if let Some(exported) = self.lines.get(&(line.section, line.key.clone()))
            && exported.values.iter().eq(BTreeSet::from_iter(&line.values))
        {
            let names = exported.entries.iter();
            return Ok(names.map(|name| self.entries[name].clone()).collect());
        }
        let mut entries = Vec::new();
        for kind in kinds::cluster_kinds() {
            if kind.origin() == Origin::Section(line.section) {
                entries.extend(kind.import(line, self)?);
            }
        }
        Ok(entries)
    }

    pub(super) fn status(&self) -> &Status {
        &self.status
    }

    /// Returns the peer name and the nickname of every host.
    pub(super) fn hosts(&self) -> impl Iterator<Item = (PeerName, &str)> {
        let own = &self.status.peer;
        let peers = self.status.peers.iter();
        peers
            .map(|peer| (&peer.name, &peer.nickname))
            .chain([(&own.name, &own.nickname)])
            .filter_map(|(name, nickname)| Some((name.parse().ok()?, nickname.as_str())))
    }

    pub(super) fn hosts_called(&self, wanted: &str) -> impl Iterator<Item = PeerName> {
        self.hosts()
            .filter_map(move |(name, nickname)| (nickname == wanted).then_some(name))
    }

    /// Returns the peer that a nickname means in the entry with this name: the one that it means
    /// there now, or else in all other entries. So a file moves nothing to a host that has merely
    /// taken the nickname.
    pub(super) fn bound_peer(&self, entry: &str, nickname: &str) -> Option<PeerName> {
        let own = self.get(entry).and_then(super::host);
        if let Some(host) = own.filter(|host| host.nickname == nickname) {
            return host.peer;
        }
        let peers = self.bound.get(nickname)?;
        peers.first().copied().filter(|_| peers.len() == 1)
    }
}
