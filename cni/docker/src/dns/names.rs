//! The names that Weft has had anywhere in the cluster. The router lists them, and reports each new
//! one, so that none gets an outside answer while it is away.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// For how long a router that is back may not have heard of other hosts' containers yet.
const CATCHING_UP: Duration = Duration::from_secs(300);
/// The labels that the router accepts before a name.
const PREFIXES: [&str; 2] = ["nearest.", "tasks."];

#[derive(Debug, Default)]
pub(crate) struct Names {
    /// When the router has last reported each.
    heard: BTreeMap<String, Instant>,
    /// When the router last went away, and when it was back.
    outage: Option<(Instant, Option<Instant>)>,
}

impl Names {
    pub(crate) fn handle_reported(&mut self, names: Vec<String>, now: Instant) {
        if let Some((_, back_at)) = &mut self.outage {
            back_at.get_or_insert(now);
        }
        self.heard.extend(names.into_iter().map(|name| (name, now)));
    }

    pub(crate) fn handle_away(&mut self, now: Instant) {
        self.outage = Some((now, None));
    }

    /// Forgets the names that the router has not reported since it began a whole list.
    pub(crate) fn forget_before(&mut self, listed_at: Instant) {
        self.heard.retain(|_, heard_at| *heard_at >= listed_at);
    }

    /// Returns when the router has last reported a name that matches the question of a client on
    /// these networks. The client need not be able to see that container.
    pub(super) fn heard_at(&self, name: &str, networks: &BTreeSet<String>) -> Option<Instant> {
        let services = PREFIXES.iter().filter_map(|label| name.strip_prefix(label));
        let names = services
            .chain([name])
            .flat_map(|name| forms(name, networks));
        let exact = names.filter_map(|name| self.heard.get(name));
        let wildcards = name.match_indices('.');
        let wildcards =
            wildcards.filter_map(|(at, _)| self.heard.get(&format!("*{}", &name[at..])));
        exact.chain(wildcards).max().copied()
    }

    /// Whether the router has restarted since `heard_at`, and may have yet to learn that name.
    pub(super) fn may_be_lost(&self, heard_at: Instant, now: Instant) -> bool {
        self.outage.is_some_and(|(away_at, back_at)| {
            heard_at <= away_at && back_at.is_none_or(|back_at| now < back_at + CATCHING_UP)
        })
    }
}

/// Returns a name, and what is left of it as Docker's form `NAME.NETWORK`.
pub(crate) fn forms<'a>(
    name: &'a str,
    networks: impl IntoIterator<Item = &'a String>,
) -> impl Iterator<Item = &'a str> {
    let without = move |network: &'a String| name.strip_suffix(network.as_str())?.strip_suffix('.');
    networks.into_iter().filter_map(without).chain([name])
}
