//! Compares the entries that the files ask for with those in force.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, anyhow, bail, ensure};
use serde::Serialize;
use weft_gossip::ClusterEntry;
use weft_router::entries::configuration::Configuration;
use weft_router::entries::{self, Origin};

use super::document;
use crate::policy::file::Input;

/// The entries that the files ask for.
#[derive(Debug)]
pub(super) struct Wanted {
    /// Each with the place where the files have it, by its name.
    entries: BTreeMap<String, (ClusterEntry, String)>,
    /// Whether the files have a `Cluster` document, which may be empty.
    has_cluster: bool,
}

impl Wanted {
    pub(super) fn new(input: &Input, cluster: &Configuration) -> anyhow::Result<Self> {
        let mut wanted = Self {
            entries: BTreeMap::new(),
            has_cluster: input.has_cluster,
        };
        for (file, line) in &input.lines {
            let place = format!("{file}: {}", document::place(line.section, &line.key));
            let imported = cluster.import(line).map_err(|reason| anyhow!(reason));
            for entry in imported.with_context(|| place.clone())? {
                wanted.add(entry, place.clone())?;
            }
        }
        for (id, policy) in &input.policies {
            wanted.add(ClusterEntry::new(id, Some(policy)), format!("policy {id}"))?;
        }
        Ok(wanted)
    }

    fn add(&mut self, entry: ClusterEntry, place: String) -> anyhow::Result<()> {
        let name = entries::name(&entry);
        let excluded = entries::excluded_by(&entry);
        for other in excluded.iter().map(entries::name).chain([name.clone()]) {
            let Some((_, other_place)) = self.entries.get(&other) else {
                continue;
            };
            ensure!(
                other != name,
                "{place}: {name} is also set by {other_place}; keep one"
            );
            bail!("{place}: {name} contradicts {other} of {other_place}; keep one");
        }
        self.entries.insert(name, (entry, place));
        Ok(())
    }

    /// Returns the file and the line that ask for an entry, or else the entry's name.
    pub(super) fn place_of<'a>(&'a self, name: &'a str) -> &'a str {
        self.entries.get(name).map_or(name, |(_, place)| place)
    }
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Add,
    Change,
    Remove,
}

/// What happens to one entry. The values are those of its line; a policy has none.
#[derive(Debug, Serialize)]
pub(super) struct Step {
    action: Action,
    name: String,
    before: Option<String>,
    after: Option<String>,
    /// The new entry, or a tombstone.
    #[serde(skip)]
    entry: ClusterEntry,
}

impl Step {
    fn new(entry: ClusterEntry, cluster: &Configuration) -> Self {
        let name = entries::name(&entry);
        let held = cluster.get(&name);
        let peer = |entry: &ClusterEntry| entries::host(entry)?.peer;
        let value = |shown: &ClusterEntry| {
            let text = cluster.line(shown)?.values.join(", ");
            Some(text.escape_debug().to_string())
        };
        let before = held.and_then(value);
        let mut after = value(&entry);
        // The nickname does not show that the entry moves to another host.
        if let (Some(text), Some(new)) = (&mut after, peer(&entry))
            && held.is_some_and(|held| peer(held) != Some(new))
        {
            text.push_str(&format!(" (peer {new})"));
        }
        Self {
            action: match held {
                None => Action::Add,
                Some(_) if entry.is_tombstone() => Action::Remove,
                Some(_) => Action::Change,
            },
            name,
            before,
            after,
            entry,
        }
    }

    fn values(&self) -> String {
        let values = [&self.before, &self.after].into_iter().flatten();
        Vec::from_iter(values.map(String::as_str)).join(" → ")
    }
}

/// The difference between the files and the cluster.
#[derive(Debug)]
pub(super) struct Plan {
    /// Sorted by their names, with the policies last.
    pub(super) steps: Vec<Step>,
}

impl Plan {
    /// `unsigned` names the entries that must be written again, although they are equal. With
    /// `prunes`, the entries that the files lack are removed.
    pub(super) fn new(
        wanted: &Wanted,
        cluster: &Configuration,
        unsigned: &BTreeSet<String>,
        prunes: bool,
    ) -> anyhow::Result<Self> {
        let mut change = BTreeMap::new();
        for (name, (entry, _)) in &wanted.entries {
            if cluster.get(name) != Some(entry) || unsigned.contains(name) {
                change.insert(name.clone(), entry.clone());
            }
            for tombstone in entries::excluded_by(entry) {
                let name = entries::name(&tombstone);
                if cluster.get(&name).is_some() {
                    change.insert(name, tombstone);
                }
            }
        }

        let held = cluster.entries();
        for (name, entry) in held.filter(|(name, _)| prunes && !wanted.entries.contains_key(*name))
        {
            let Some(tombstone) = entries::tombstone(entry) else {
                continue;
            };
            match entries::origin(entry) {
                Some(Origin::Section(_)) if !wanted.has_cluster => bail!(
                    "the files have no Cluster document, so --prune would delete {name} and all \
                     but the policies; add the output of `weft export`, or an empty Cluster, or \
                     use `weft policy apply --prune`"
                ),
                Some(Origin::Section(_) | Origin::Document) => {
                    change.insert(name.clone(), tombstone);
                }
                Some(Origin::Kubernetes) | None => {}
            }
        }

        let mut steps = Vec::from_iter(change.into_values().map(|entry| Step::new(entry, cluster)));
        steps.sort_by_key(|step| entries::origin(&step.entry) == Some(Origin::Document));
        Ok(Self { steps })
    }

    /// Returns the entries and tombstones to write.
    pub(super) fn entries(&self) -> Vec<ClusterEntry> {
        self.steps.iter().map(|step| step.entry.clone()).collect()
    }

    /// Returns a line for each step, as in `~ name/nas  192.168.1.50 → 192.168.1.51`.
    pub(super) fn lines(&self) -> Vec<String> {
        let with_values = self.steps.iter().filter(|step| !step.values().is_empty());
        let widths = with_values.map(|step| step.name.chars().count());
        let width = widths.max().unwrap_or_default();
        let line = |step: &Step| {
            let sign = match step.action {
                Action::Add => '+',
                Action::Change => '~',
                Action::Remove => '-',
            };
            let line = format!("{sign} {:width$}  {}", step.name, step.values());
            line.trim_end().to_owned()
        };
        self.steps.iter().map(line).collect()
    }

    pub(super) fn summary(&self, is_dry_run: bool) -> String {
        let result = if is_dry_run {
            ", none applied"
        } else {
            " applied"
        };
        match self.steps.len() {
            0 => "no changes".to_owned(),
            1 => format!("1 change{result}"),
            count => format!("{count} changes{result}"),
        }
    }
}
