//! Facts: what a router tells all others about itself.
//!
//! The mesh reads only the few kinds that it needs to reach peers. It signs, keeps and passes on the bytes of all, so a new kind also
//! travels through routers that do not know it. The shape of a kind never changes: another shape is a new kind, which stands beside
//! the old one for a release.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::codec::{self, Blob};

/// The most memory that one decoded id or value may claim, in bytes: usually, and for [`Fact::LARGE`].
const VALUE_LIMIT: usize = 64 << 10;
const LARGE_LIMIT: usize = 64 << 20;
/// About what a fact needs besides its id and its value, in bytes.
const OVERHEAD: usize = 16;

/// A kind of fact. The type itself is the value.
pub trait Fact: Serialize + DeserializeOwned {
    /// The number of this kind, which no other kind may ever have. Those from 0xff00 on belong to this crate.
    const KIND: u16;
    /// Whether a value may need more than 64 KiB of memory.
    const LARGE: bool = false;
    /// What tells a router's facts of this kind apart; `()` if it has only one.
    type Id: Serialize + DeserializeOwned;
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct FactKey {
    pub(crate) kind: u16,
    pub(crate) id: Blob,
}

impl FactKey {
    pub(crate) fn new<F: Fact>(id: &F::Id) -> Self {
        Self { kind: F::KIND, id: Blob(codec::encode(id)) }
    }

    /// The lowest key of a kind.
    pub(crate) fn first(kind: u16) -> Self {
        Self { kind, id: Blob::default() }
    }

    /// The id, if this is a key of that kind.
    pub(crate) fn id<F: Fact>(&self) -> Option<F::Id> {
        if self.kind == F::KIND { codec::decode::<_, VALUE_LIMIT>(&self.id.0).ok() } else { None }
    }
}

/// New and changed facts; `None` for one that is gone.
pub(crate) type Changes = BTreeMap<FactKey, Option<Blob>>;

/// All facts of one router. A fact that cannot be decoded counts as absent.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Facts(BTreeMap<FactKey, Blob>);

impl Facts {
    /// Returns one fact.
    pub fn get<F: Fact>(&self, id: &F::Id) -> Option<F> {
        decode(self.0.get(&FactKey::new::<F>(id))?)
    }

    /// Returns all facts of one kind, with their ids.
    pub fn all<F: Fact>(&self) -> impl Iterator<Item = (F::Id, F)> {
        self.of_kind(F::KIND).filter_map(|(key, value)| Some((key.id::<F>()?, decode(value)?)))
    }

    /// Whether all facts of one kind can be decoded.
    pub fn are_readable<F: Fact>(&self) -> bool {
        self.all::<F>().count() == self.of_kind(F::KIND).count()
    }

    fn of_kind(&self, kind: u16) -> impl Iterator<Item = (&FactKey, &Blob)> {
        self.0.range(FactKey::first(kind)..).take_while(move |(key, _)| key.kind == kind)
    }

    /// Adds or replaces a fact; `None` removes it. Returns whether that is a change.
    pub fn set<F: Fact>(&mut self, id: &F::Id, fact: Option<&F>) -> bool {
        let (key, value) = (FactKey::new::<F>(id), fact.map(encode));
        let changed = self.0.get(&key) != value.as_ref();
        self.change(key, value);
        changed
    }

    /// Replaces all facts of one kind. Returns whether that is a change.
    pub fn set_all<F: Fact>(&mut self, facts: impl IntoIterator<Item = (F::Id, F)>) -> bool {
        let new: BTreeMap<FactKey, Blob> =
            facts.into_iter().map(|(id, fact)| (FactKey::new::<F>(&id), encode(&fact))).collect();
        let changed = self.of_kind(F::KIND).ne(&new);
        if changed {
            self.0.retain(|key, _| key.kind != F::KIND);
            self.0.extend(new);
        }
        changed
    }

    pub(crate) fn change(&mut self, key: FactKey, value: Option<Blob>) {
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

pub(crate) fn encode<F: Fact>(fact: &F) -> Blob {
    Blob(codec::encode(fact))
}

pub(crate) fn decode<F: Fact>(value: &Blob) -> Option<F> {
    if F::LARGE {
        codec::decode::<F, LARGE_LIMIT>(&value.0).ok()
    } else {
        codec::decode::<F, VALUE_LIMIT>(&value.0).ok()
    }
}
