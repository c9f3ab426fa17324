//! Who wrote a cluster entry, and which writes it has replaced. That tells a conflict from an
//! ordinary overwrite.
//!
//! A write is identified by its version and the boot ID of its router. Each entry has a version
//! vector of the writes to its key that its router had seen. A write that loses, and is not in the
//! winner's vector, was concurrent. The winner then lists it as *discarded* until the next write of
//! that key. A concurrent write of the same value loses nothing.
//!
//! Any router merges histories, so an entry's signature covers only its author.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::FORGED;
use crate::peer::{BootId, PeerName};
use crate::record::{NAME_LIMIT, Record};

/// The maximum length of a version vector. Writes that are older than all in a full vector count as
/// seen.
const SEEN_LIMIT: usize = 32;
/// The maximum number of discarded writes that an entry lists.
const DISCARDED_LIMIT: usize = 8;
/// Upper bound on the encoded size of a number, in bytes.
const NUMBER_SIZE: usize = 9;

/// The router to which a cluster entry was submitted, as that router states it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Author {
    /// The router's name.
    pub name: PeerName,
    /// Its nickname at the time, which outlives its record.
    pub nickname: String,
    /// Identifies the run of the router, from one start to its exit. The name would not identify a
    /// write, because a router that has lost its state may use a version again.
    pub(super) boot: BootId,
}

impl Author {
    pub(crate) fn of(record: &Record) -> Self {
        Self {
            name: record.name,
            nickname: record.nickname.clone(),
            boot: record.boot,
        }
    }

    fn size(&self) -> usize {
        3 * NUMBER_SIZE + self.nickname.len()
    }
}

/// The origin of one entry. The default is that of an entry that has not been submitted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct History {
    pub(super) author: Option<Author>,
    /// The highest replaced version that each run of a router has written.
    seen: BTreeMap<BootId, u64>,
    /// The versions and authors of the concurrent writes that have lost.
    discarded: BTreeSet<(u64, Author)>,
}

impl History {
    /// Returns the history of a write that replaces nothing.
    pub(super) fn new(author: &Author) -> Self {
        Self {
            author: Some(author.clone()),
            ..Self::default()
        }
    }

    /// Notes that this write knowingly replaces an entry with that history and version. That ends
    /// its conflicts.
    pub(super) fn replace(&mut self, old: &Self, version: u64) {
        for (boot, version) in &old.seen {
            self.see(*boot, *version);
        }
        for (version, author) in old.writes(version) {
            self.see(author.boot, version);
        }
        self.trim();
    }

    /// Merges the history of an entry with the same value, which is no conflict. That entry is
    /// either a write that has lost, or a peer's copy of this one.
    pub(super) fn join(&mut self, other: &Self, version: u64) {
        for (boot, version) in &other.seen {
            self.see(*boot, *version);
        }
        if let Some(author) = &other.author
            && other.author != self.author
        {
            self.see(author.boot, version);
        }
        self.discarded.extend(other.discarded.iter().cloned());
        self.trim();
    }

    /// Notes that this write has won against one with another value.
    pub(super) fn defeat(&mut self, loser: &Self, version: u64) {
        for (version, author) in loser.writes(version) {
            self.discarded.insert((version, author.clone()));
        }
        self.trim();
    }

    /// Returns the entry's own write, which has this version, and those that it has discarded.
    fn writes(&self, version: u64) -> impl Iterator<Item = (u64, &Author)> {
        let discarded = self
            .discarded
            .iter()
            .map(|(version, author)| (*version, author));
        self.author
            .iter()
            .map(move |author| (version, author))
            .chain(discarded)
    }

    /// Adds a write to the version vector. A forged version is skipped: it is so high that all
    /// later writes of that run would count as seen, which would hide their conflicts.
    fn see(&mut self, boot: BootId, version: u64) {
        if version < FORGED {
            let highest = self.seen.entry(boot).or_default();
            *highest = version.max(*highest);
        }
    }

    /// Keeps the latest writes within the limits, and lists no write as discarded that was seen.
    fn trim(&mut self) {
        let mut latest: Vec<_> = self
            .seen
            .iter()
            .map(|(boot, version)| (*version, *boot))
            .collect();
        latest.sort_unstable_by(|one, other| other.cmp(one));
        latest.truncate(SEEN_LIMIT);
        // A run that is missing from a full vector counts as seen up to the vector's oldest write.
        let floor = latest.get(SEEN_LIMIT - 1).map(|(version, _)| version);
        self.seen = latest
            .iter()
            .map(|(version, boot)| (*boot, *version))
            .collect();

        self.discarded.retain(|(version, author)| {
            let seen = self.seen.get(&author.boot).or(floor);
            *version < FORGED && seen.is_none_or(|seen| version > seen)
        });
        while self.discarded.len() > DISCARDED_LIMIT {
            self.discarded.pop_first();
        }
    }

    pub(super) fn discarded(&self) -> impl Iterator<Item = &Author> {
        self.discarded.iter().map(|(_, author)| author)
    }

    pub(super) fn is_well_formed(&self) -> bool {
        self.seen.len() <= SEEN_LIMIT
            && self.discarded.len() <= DISCARDED_LIMIT
            && self
                .writes(0)
                .all(|(_, author)| author.nickname.len() <= NAME_LIMIT)
    }

    /// Upper bound on the encoded size of the authors and the vector, in bytes.
    pub(super) fn size(&self) -> usize {
        let discarded: usize = self
            .discarded()
            .map(|author| NUMBER_SIZE + author.size())
            .sum();
        self.author.as_ref().map_or(0, Author::size) + self.seen.len() * 2 * NUMBER_SIZE + discarded
    }
}
