//! The trait of a kind of cluster entry. `kinds.rs` has the list of the kinds, and the files in
//! `cluster_kind/` implement the trait. Everything else works through these two.

mod egress;
mod machine_name;
mod policy;
mod publish;
mod route;
mod static_ip;

use std::fmt::Display;
use std::marker::PhantomData;
use std::str::FromStr;

use weft_gossip::{ClusterEntry, RecordEntry};

use super::check::Check;
use super::configuration::{Configuration, Line};
use crate::api::Failure;
use crate::vip::binding::FixedHost;

/// Where the entries of a kind come from, besides their command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// This section of a `Cluster` document. Several kinds may share one.
    Section(&'static str),
    /// A document for each entry, as Kubernetes has it.
    Document,
    /// The routers write them for Kubernetes. They are never submitted, exported or pruned.
    Kubernetes,
}

/// A kind of cluster entry. The implementing type is the value.
pub(super) trait ClusterKind: RecordEntry + Sized + 'static {
    const ORIGIN: Origin;

    /// Returns the name of the entry with this ID, as `KIND/ID`. It is safe to print.
    fn name(id: &Self::Id) -> String;

    /// Returns the value as `weft entries` shows it; `None` if it makes no sense.
    fn describe(&self, id: &Self::Id) -> Option<String>;

    /// Validates an entry that is submitted to this router.
    fn check(&self, _id: &Self::Id, _check: &mut Check<'_>) -> Result<(), Failure> {
        Ok(())
    }

    /// Returns the key and the values that stand for the entry in its section.
    fn export(&self, _id: &Self::Id, _cluster: &Configuration) -> Option<(String, Vec<String>)> {
        None
    }

    /// Returns the entries of this kind for which a line of its section stands.
    fn import(_line: &Line, _cluster: &Configuration) -> Result<Vec<(Self::Id, Self)>, String> {
        Ok(Vec::new())
    }

    /// Returns the tombstones of the entries that cannot be in force together with this one.
    fn excludes(_id: &Self::Id) -> Vec<ClusterEntry> {
        Vec::new()
    }

    /// Returns the host that the entry names by its nickname, if it names one.
    fn host(&self, _id: &Self::Id) -> Option<FixedHost> {
        None
    }
}

/// A [`ClusterKind`] whose type the caller does not know. Its methods take entries of that kind,
/// and return `None` for an unreadable ID or value.
pub(super) trait AnyKind {
    fn origin(&self) -> Origin;
    fn name(&self, entry: &ClusterEntry) -> Option<String>;
    fn describe(&self, entry: &ClusterEntry) -> Option<String>;
    fn check(&self, entry: &ClusterEntry, check: &mut Check<'_>) -> Option<Result<(), Failure>>;
    fn export(&self, entry: &ClusterEntry, cluster: &Configuration) -> Option<Line>;
    fn import(&self, line: &Line, cluster: &Configuration) -> Result<Vec<ClusterEntry>, String>;
    fn excludes(&self, entry: &ClusterEntry) -> Option<Vec<ClusterEntry>>;
    fn host(&self, entry: &ClusterEntry) -> Option<FixedHost>;
    fn tombstone(&self, entry: &ClusterEntry) -> Option<ClusterEntry>;
}

fn read<K: ClusterKind>(entry: &ClusterEntry) -> Option<(K::Id, K)> {
    let (id, value) = entry.read::<K>()?;
    Some((id, value.readable()?))
}

impl<K: ClusterKind> AnyKind for PhantomData<K> {
    fn origin(&self) -> Origin {
        K::ORIGIN
    }

    fn name(&self, entry: &ClusterEntry) -> Option<String> {
        Some(K::name(&entry.id::<K>()?))
    }

    fn describe(&self, entry: &ClusterEntry) -> Option<String> {
        let (id, value) = read::<K>(entry)?;
        value.describe(&id)
    }

    fn check(&self, entry: &ClusterEntry, check: &mut Check<'_>) -> Option<Result<(), Failure>> {
        if entry.is_tombstone() {
            return entry.id::<K>().map(|_| Ok(()));
        }
        let (id, value) = read::<K>(entry)?;
        Some(value.check(&id, check))
    }

    fn export(&self, entry: &ClusterEntry, cluster: &Configuration) -> Option<Line> {
        let Origin::Section(section) = K::ORIGIN else {
            return None;
        };
        let (id, value) = read::<K>(entry)?;
        let (key, values) = value.export(&id, cluster)?;
        Some(Line {
            section,
            key,
            values,
        })
    }

    fn import(&self, line: &Line, cluster: &Configuration) -> Result<Vec<ClusterEntry>, String> {
        let entries = K::import(line, cluster)?.into_iter();
        Ok(Vec::from_iter(
            entries.map(|(id, value)| ClusterEntry::new(&id, Some(&value))),
        ))
    }

    fn excludes(&self, entry: &ClusterEntry) -> Option<Vec<ClusterEntry>> {
        Some(K::excludes(&entry.id::<K>()?))
    }

    fn host(&self, entry: &ClusterEntry) -> Option<FixedHost> {
        let (id, value) = read::<K>(entry)?;
        value.host(&id)
    }

    fn tombstone(&self, entry: &ClusterEntry) -> Option<ClusterEntry> {
        Some(ClusterEntry::new::<K>(&entry.id::<K>()?, None))
    }
}

/// Parses a key or a value of a line, as the command parses that argument.
fn parse<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse()
        .map_err(|error| format!("invalid value '{text:.80}': {error}"))
}
