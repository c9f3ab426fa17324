//! Facts: what a router tells all others about itself.
//!
//! The mesh never reads a fact. It signs, keeps and passes on the bytes, so a new kind of fact also travels through routers that
//! do not know it. The shape of a kind never changes: another shape is a new kind, which stands beside the old one for a release.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::codec::{self, Blob};

/// The most memory that one decoded id or value may claim, in bytes.
const VALUE_LIMIT: usize = 64 << 10;
/// About what a fact needs besides its id and its value, in bytes.
const OVERHEAD: usize = 16;

/// A kind of fact. The type itself is the value.
pub trait Fact: Serialize + DeserializeOwned {
    /// The number of this kind, which no other kind may ever have.
    const KIND: u16;
    /// What tells a router's facts of this kind apart; `()` if it has only one.
    type Id: Serialize + DeserializeOwned;
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Key {
    kind: u16,
    id: Blob,
}

impl Key {
    fn new<F: Fact>(id: &F::Id) -> Self {
        Self { kind: F::KIND, id: Blob(codec::encode(id)) }
    }
}

/// New and changed facts; `None` for one that is gone.
pub(crate) type Changes = BTreeMap<Key, Option<Blob>>;

/// All facts of one router. A fact that cannot be decoded counts as absent.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Facts(BTreeMap<Key, Blob>);

impl Facts {
    /// Returns one fact.
    pub fn get<F: Fact>(&self, id: &F::Id) -> Option<F> {
        decode(self.0.get(&Key::new::<F>(id))?)
    }

    /// Returns all facts of one kind, with their ids.
    pub fn all<F: Fact>(&self) -> impl Iterator<Item = (F::Id, F)> {
        let first = Key { kind: F::KIND, id: Blob::default() };
        let of_kind = self.0.range(first..).take_while(|(key, _)| key.kind == F::KIND);
        of_kind.filter_map(|(key, value)| Some((decode(&key.id)?, decode(value)?)))
    }

    /// Adds or replaces a fact; `None` removes it.
    pub fn set<F: Fact>(&mut self, id: &F::Id, fact: Option<&F>) {
        self.change(Key::new::<F>(id), fact.map(|fact| Blob(codec::encode(fact))));
    }

    pub(crate) fn change(&mut self, key: Key, value: Option<Blob>) {
        match value {
            Some(value) => self.0.insert(key, value),
            None => self.0.remove(&key),
        };
    }

    /// Returns the changes that turn `old` into these facts.
    pub(crate) fn changes_since(&self, old: &Self) -> Changes {
        let mut changes = Changes::new();
        for (key, value) in &self.0 {
            if old.0.get(key) != Some(value) {
                changes.insert(key.clone(), Some(value.clone()));
            }
        }
        for key in old.0.keys().filter(|key| !self.0.contains_key(key)) {
            changes.insert(key.clone(), None);
        }
        changes
    }

    /// About how many bytes they are.
    pub(crate) fn size(&self) -> usize {
        self.0.iter().map(|(key, value)| OVERHEAD + key.id.0.len() + value.0.len()).sum()
    }
}

fn decode<T: DeserializeOwned>(bytes: &Blob) -> Option<T> {
    codec::decode::<T, VALUE_LIMIT>(&bytes.0).ok()
}
