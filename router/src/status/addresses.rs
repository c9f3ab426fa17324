//! The problems of IPAM: why a router has no ring, and which addresses it cannot use.
//!
//! The *ring* says which router owns each part of the range. The part of a departed router passes
//! to an *heir*, which can use it once all other routers have acknowledged that.

use std::collections::BTreeSet;

use weft_api::{Code, Finding, Problem, Remedy};
use weft_gossip::PeerName;
use weft_ipam::{Allocator, IpamState, Obstacle, address::Span};

use super::Overview;
use crate::peers::network::joining;

/// The most peers that one message names.
const NAMED: usize = 3;

impl Overview<'_> {
    /// Checks that a new container would get an address.
    pub(super) fn ipam_finding(&self) -> Finding {
        let Some((allocator, range)) = self.allocator.zip(self.settings.range) else {
            return Finding::passed("addresses", "address allocation is off (--range none)");
        };
        if let IpamState::Waiting(obstacle) = allocator.state() {
            let (code, advice) = self.waiting_remedy(&obstacle);
            let text = format!(
                "no address can be allocated yet: {}",
                self.waiting_reason(&obstacle)
            );
            return Finding::error(code, range, text, advice);
        }

        let status = allocator.status();
        if status.free > 0 {
            let text = if status.owners.is_empty() {
                format!("{range} is divided among the peers at the first allocation")
            } else {
                format!(
                    "{} of the {} addresses of this host are in use",
                    status.used, status.owned
                )
            };
            return Finding::passed("addresses", text);
        }

        let affected = match self.containers.host().gateway() {
            Some(_) => "new containers",
            None => "this host's bridge and new containers",
        };
        if status.unowned > 0
            || allocator.is_inheriting()
            || !self.silent_owners(allocator).is_empty()
        {
            let text =
                format!("no reachable host has a free address of {range}: {affected} get none");
            let advice = "make the addresses of the missing hosts usable again, or detach \
                          containers that are not needed";
            return Finding::error(Code::RangeFull, range, text, advice);
        }
        let setting = self.settings.host.setting("range");
        Finding::error(
            Code::RangeFull,
            range,
            format!("every address of {range} is in use: {affected} get none"),
            format!("detach containers that are not needed, or enlarge {setting} on all hosts"),
        )
    }

    /// Explains why there is no ring, and names a peer or a dial target that is to blame.
    pub(super) fn waiting_reason(&self, obstacle: &Obstacle) -> String {
        let mesh = &self.network.mesh;
        let reason = match obstacle {
            Obstacle::NoQuorum { .. } | Obstacle::Undecided => {
                joining::waiting_reason(mesh, obstacle.to_string())
            }
            Obstacle::NoRing | Obstacle::PeerHasNoRing(_) => match joining::first_silent(mesh) {
                Some(silent) => format!("{obstacle} ({silent} does not answer)"),
                None => obstacle.to_string(),
            },
            Obstacle::AwaitsRing(_) | Obstacle::AwaitsTargets { .. } => obstacle.to_string(),
        };
        match self.other_range() {
            Some((peer, range)) => {
                format!("{reason}; {peer} is ignored because it uses another range, {range}")
            }
            None => reason,
        }
    }

    /// Returns the error text for a call that has waited for a ring in vain.
    pub(crate) fn waiting_advice(&self, obstacle: &Obstacle) -> String {
        let reason = self.waiting_reason(obstacle);
        match obstacle {
            Obstacle::NoQuorum { .. } | Obstacle::Undecided => reason,
            Obstacle::NoRing
            | Obstacle::PeerHasNoRing(_)
            | Obstacle::AwaitsRing(_)
            | Obstacle::AwaitsTargets { .. } => {
                format!("{reason}; {}", self.waiting_remedy(obstacle).1)
            }
        }
    }

    /// Returns the code and the advice for a router without a ring. Going on without the missing
    /// peers founds a second cluster, so it appears only in the text, and never among a remedy's
    /// commands to run.
    fn waiting_remedy(&self, obstacle: &Obstacle) -> (Code, String) {
        let (code, advice) = match obstacle {
            Obstacle::NoRing | Obstacle::PeerHasNoRing(_) => {
                (Code::NoRing, self.network.founding_advice())
            }
            Obstacle::AwaitsRing(peer) => (
                Code::NoRing,
                format!(
                    "if this lasts, connect this host to {peer}, or to another member of the \
                     cluster"
                ),
            ),
            Obstacle::AwaitsTargets {
                router, nickname, ..
            } if *router != self.settings.me => (
                Code::NoQuorum,
                format!("connect {nickname} to its peers; see the status of {nickname}"),
            ),
            Obstacle::AwaitsTargets {
                nickname, targets, ..
            } => {
                let words = ["peer", "forget"]
                    .into_iter()
                    .chain(targets.iter().map(String::as_str));
                let forget = self.settings.host.weft(words);
                let advice = format!(
                    "connect {nickname} to its peers; only to bootstrap a separate cluster, which \
                     can never join an existing one, run `{forget}` on {nickname}"
                );
                (Code::NoQuorum, advice)
            }
            Obstacle::NoQuorum { .. } | Obstacle::Undecided => (
                Code::NoQuorum,
                "start the missing peers and connect them, or drop those that will never come"
                    .to_owned(),
            ),
        };

        // A peer with another range may belong to the cluster that this host should join, so
        // nothing else is suggested.
        if let Some((peer, range)) = self.other_range() {
            let setting = self.settings.host.setting("range");
            let advice = format!("give {setting} the value that {peer} has, {range}");
            return (code, advice);
        }
        (code, advice)
    }

    /// Names a peer that IPAM ignores, and its range.
    fn other_range(&self) -> Option<(String, ipnet::Ipv4Net)> {
        let (peer, range) = self.allocator?.other_ranges().next()?;
        Some((self.network.nickname(peer), range))
    }

    /// Reports the parts of the range that no reachable router can allocate from.
    pub(super) fn unusable_addresses(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        // Until gossip has caught up, a running owner looks like a missing one.
        if let Some(allocator) = self.allocator
            && !self.network.is_catching_up()
        {
            problems.extend(self.unowned(allocator));
            problems.extend(self.uninherited(allocator));
            problems.extend(self.held_by_silent_owners(allocator));
        }
        problems
    }

    /// Reports gaps in the ring, and owners without a record. The problems about unreachable peers
    /// miss those, because they are built from records.
    fn unowned(&self, allocator: &Allocator) -> Option<Problem> {
        let range = self.settings.range?;
        let host = &self.settings.host;
        let mesh = &self.network.mesh;
        // Without a ring, no address has an owner yet.
        allocator.cluster()?;

        let mut owners = allocator.owners();
        let gap = Span::from(range)
            .size()
            .saturating_sub(owners.values().sum());
        owners.retain(|owner, _| {
            *owner != self.settings.me
                && mesh.record(*owner).is_none()
                && mesh.suspended().all(|record| record.name != *owner)
                && !allocator.has_departed(*owner)
        });
        if owners.is_empty() {
            if gap == 0 {
                return None;
            }
            let text = format!("{gap} addresses have no known owner and cannot be allocated");
            let found = host.weft(["found"]);
            let advice = match joining::first_silent(mesh) {
                Some(silent) => format!("connect this host to {silent}, which may know the owner"),
                None => format!(
                    "start the missing routers; only if they are gone for good, run `{found}`"
                ),
            };
            let problem = Problem::warning(Code::AddressesUnowned, range, text, advice);
            return Some(problem);
        }

        let names = self.names(owners.keys());
        let text = format!(
            "{} addresses belong to {names}, of which no record is known",
            owners.values().sum::<u64>()
        );
        let mut remedy = Remedy::new("check this host's network, and start the missing routers");
        // A removal needs a majority. Without one, this host may be the one that is cut off.
        if self.electorate().is_majority_reachable() {
            remedy = Remedy::new(
                "start the missing routers; or remove them, but only if they are gone for good",
            );
            for owner in owners.keys() {
                remedy = remedy.with(host.weft(["peer", "remove", &owner.to_string()]));
            }
        }
        Some(Problem::warning(Code::AddressesUnowned, names, text, remedy).about(owners.keys()))
    }

    /// Reports addresses of departed routers that their heir has not claimed, or that a router has
    /// not acknowledged. A reachable router does neither until it has saved its state.
    fn uninherited(&self, allocator: &Allocator) -> Option<Problem> {
        let mesh = &self.network.mesh;
        let (mut count, mut awaited) = allocator.pending();
        let silent: BTreeSet<PeerName> = awaited
            .iter()
            .copied()
            .filter(|peer| !mesh.reaches(*peer))
            .collect();
        if !silent.is_empty() {
            let names = self.names(&silent);
            let text = format!(
                "{count} addresses of removed hosts stay unused, because {names} may have received \
                 some"
            );
            return Some(self.stranded(&silent, text));
        }

        let owners = allocator.owners();
        for (departed, heir) in mesh.departed() {
            let Some(owned) = owners.get(&departed) else {
                continue;
            };
            count += owned;
            if mesh.record(heir).is_some() {
                awaited.insert(heir);
            }
        }
        if !self.is_inheritance_overdue || awaited.is_empty() {
            return None;
        }
        let names = self.names(&awaited);
        let text = format!(
            "{count} addresses of removed hosts stay unused, because {names} has not saved their \
             new owner"
        );
        let advice = format!("solve the problems of {names}, such as a full or read-only disk");
        Some(Problem::warning(Code::AddressesStranded, names, text, advice).about(awaited))
    }

    /// Reports unreachable owners, if they own at least half the range or no address is free.
    fn held_by_silent_owners(&self, allocator: &Allocator) -> Option<Problem> {
        let range = self.settings.range?;
        let silent = self.silent_owners(allocator);
        let count: u64 = allocator
            .owners()
            .iter()
            .filter(|(owner, _)| silent.contains(owner))
            .map(|(_, count)| count)
            .sum();
        // A single unreachable host is already reported as such.
        let in_site = silent
            .iter()
            .filter(|peer| !self.network.is_in_other_site(**peer))
            .count();
        let is_most = count * 2 >= Span::from(range).size() && in_site > 1;
        let is_reported = is_most || (count > 0 && allocator.status().free == 0);
        if !is_reported {
            return None;
        }
        let text = format!("unreachable hosts own {count} addresses of {range}");
        Some(self.stranded(&silent, text))
    }

    /// Returns the owners of addresses that are unreachable, but have not left or been removed.
    pub(super) fn silent_owners(&self, allocator: &Allocator) -> BTreeSet<PeerName> {
        let is_silent = |owner: &PeerName| {
            *owner != self.settings.me
                && !self.network.mesh.reaches(*owner)
                && !allocator.has_departed(*owner)
        };
        allocator.owners().into_keys().filter(is_silent).collect()
    }

    /// Returns a problem about addresses that wait for unreachable peers. The problem about those
    /// peers knows whether they can be removed, and has the command.
    fn stranded(&self, silent: &BTreeSet<PeerName>, text: String) -> Problem {
        let names = self.names(silent);
        let advice = format!("this ends with the problem about {names} above");
        Problem::warning(Code::AddressesStranded, names, text, advice).about(silent)
    }

    fn names<'a>(&self, peers: impl IntoIterator<Item = &'a PeerName>) -> String {
        let names: Vec<String> = peers
            .into_iter()
            .map(|peer| self.network.nickname(*peer))
            .collect();
        let (named, more) = names.split_at(names.len().min(NAMED));
        match more.len() {
            0 => named.join(", "),
            more => format!("{} and {more} more", named.join(", ")),
        }
    }
}
