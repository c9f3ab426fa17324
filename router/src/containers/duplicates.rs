//! The duplicate addresses that concern this host, current and past, and how each was settled.

use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;

use weft_api::{Code, Duplicate, Finding, Settlement};
use weft_gossip::PeerName;
use weft_ipam::arbiter::{Claim, Lessee, Presence};

use crate::peers::network::Network;

/// How many duplicates are remembered after they have ended.
const HISTORY: usize = 32;

/// An address, with the router that keeps it and one that has lost it.
type Dispute = (Ipv4Addr, PeerName, PeerName);

/// The duplicates that this router has won or lost since it started.
#[derive(Debug, Default)]
pub(crate) struct Duplicates {
    current: BTreeMap<Dispute, Duplicate>,
    /// The newest comes first.
    ended: VecDeque<Duplicate>,
    counts: BTreeMap<&'static str, u64>,
}

impl Duplicates {
    /// Reads the arbiter's verdicts, and logs the duplicates that have begun or ended.
    pub(super) fn update(&mut self, network: &Network, me: PeerName) {
        let mut before = std::mem::take(&mut self.current);
        for (dispute, settlement) in disputes(network, me) {
            let (address, winner, loser) = dispute;
            let (winner, loser) = (network.nickname(winner), network.nickname(loser));
            if before.remove(&dispute).is_none_or(|known| known.settlement != settlement) {
                tracing::warn!(%address, winner, loser, %settlement, "duplicate address");
                *self.counts.entry(settlement.as_str()).or_default() += 1;
            }
            let duplicate =
                Duplicate { address: address.to_string(), winner, loser, settlement, ended: false };
            self.current.insert(dispute, duplicate);
        }
        for duplicate in before.into_values() {
            tracing::info!(address = duplicate.address, "the address is no longer a duplicate");
            self.ended.push_front(Duplicate { ended: true, ..duplicate });
        }
        self.ended.truncate(HISTORY);
    }

    /// Returns the current duplicates, followed by those that have ended.
    pub(crate) fn all(&self) -> Vec<Duplicate> {
        self.current.values().chain(&self.ended).cloned().collect()
    }

    /// Returns the number of duplicates that were settled in this way.
    pub(crate) fn count(&self, settlement: Settlement) -> u64 {
        self.counts.get(settlement.as_str()).copied().unwrap_or(0)
    }

    /// Returns a line of `weft doctor` for each current duplicate.
    pub(crate) fn lines(&self, me: PeerName) -> impl Iterator<Item = Finding> {
        self.current.iter().map(move |((_, _, lost_by), duplicate)| {
            let Duplicate { address, winner, loser, settlement, .. } = duplicate;
            let (outcome, advice) = match settlement {
                Settlement::Disconnected => (
                    format!("the container on {loser} is disconnected"),
                    format!("restart that container, or detach and attach it; on {loser}, `weft status attachments` names it"),
                ),
                Settlement::Replaced => (
                    format!("the bridge of {loser} has given it up"),
                    format!("check `weft status` on {loser}"),
                ),
                Settlement::Unwired => (
                    format!("Weft cannot disconnect its user on {loser}"),
                    format!("on {loser}, stop the user of that address and release it"),
                ),
                Settlement::Unreachable => (
                    format!("{loser} is unreachable"),
                    format!("restore the connection to {loser}; or remove that peer, but only if it is gone for good"),
                ),
            };
            let text = format!("duplicate address {address}: {winner} keeps it, and {outcome}");
            if *lost_by == me && *settlement != Settlement::Replaced {
                Finding::error(Code::Other, "addresses", text, advice)
            } else {
                Finding::warning(Code::Other, "addresses", text, advice)
            }
        })
    }
}

/// Returns the duplicates that `me` has won or lost.
fn disputes(network: &Network, me: PeerName) -> impl Iterator<Item = (Dispute, Settlement)> {
    let arbiter = network.arbiter();
    let won = arbiter.contested().filter_map(|address| {
        let winner = arbiter.winner(address)?;
        Some((address, arbiter.claims(address).find(|claim| claim.peer == winner)?))
    });
    won.flat_map(move |(address, winner)| {
        // The former identity of a host lists the same leases, which are not second users.
        let is_former = move |claim: &Claim<'_>| {
            let has_same_nickname = || network.nickname(claim.peer) == network.nickname(winner.peer);
            !claim.is_reachable() && (claim.lease.since == winner.lease.since || has_same_nickname())
        };
        // A lease in a cached record may have ended long ago.
        let is_rival = move |claim: &Claim<'_>| {
            claim.peer != winner.peer && claim.presence != Presence::Cached && !is_former(claim)
        };
        let ours = arbiter
            .claims(address)
            .filter(is_rival)
            .filter(move |loser| [winner.peer, loser.peer].contains(&me));
        ours.map(move |loser| ((address, winner.peer, loser.peer), settlement(loser)))
    })
}

fn settlement(loser: Claim<'_>) -> Settlement {
    match loser.lease.lessee {
        _ if !loser.is_reachable() && !loser.lease.has_yielded => Settlement::Unreachable,
        Lessee::Container => Settlement::Disconnected,
        Lessee::Bridge => Settlement::Replaced,
        Lessee::External(_) => Settlement::Unwired,
    }
}
