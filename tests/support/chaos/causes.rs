//! Traces a duplicate address to the faults that allow it (`docs/ipam.md`, "Duplicate addresses").
//!
//! Two things must come together. A router has lost its state, so that an address can have two
//! owners. And a fault has kept the second host from hearing of the first lease. The schedule has
//! none of the other causes that the guide lists.

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::cluster::{MACHINES, Setup};
use super::ledger::{Lease, Ledger};
use super::schedule::Step;

/// The time from the end of a fault until routers hear each other again. Their backoff grows with
/// the fault's length.
const RECONNECT: Duration = Duration::from_secs(10);

/// Describes each duplicate of a run with its causes.
///
/// # Errors
/// When a duplicate lacks one of the two causes.
pub(super) fn trace(ledger: &Ledger, setup: Setup) -> Result<Vec<String>> {
    let describe = |(first, second): (&Lease, &Lease)| {
        let duplicate = format!("an address was given out twice: {first} and {second}");
        let hosts = [first.machine, second.machine];
        // A third host can be the cause too, by granting a block twice.
        let losses = ledger
            .state_losses
            .iter()
            .filter(|(at, _)| *at < second.answered);
        let loss = losses.max_by_key(|(at, machine)| (hosts.contains(machine), *at));
        let (lost_at, loser) =
            loss.with_context(|| format!("{duplicate}, but no state was lost"))?;
        let outage = last_outage(ledger, &path(setup, hosts), second);
        let (cut_at, fault) =
            outage.with_context(|| format!("{duplicate}, but the hosts were in contact"))?;
        Ok(format!(
            "{duplicate}; host{loser} lost its state at {lost_at:.3?}; {fault:?} at {cut_at:.3?}"
        ))
    };
    ledger.duplicates().map(describe).collect()
}

/// The machines that gossip between two hosts depends on.
struct Path {
    machines: Vec<usize>,
    crosses_sites: bool,
}

fn path(setup: Setup, hosts: [usize; 2]) -> Path {
    let crosses_sites = setup.site(hosts[0]) != setup.site(hosts[1]);
    let gateways = (0..MACHINES).filter(|machine| crosses_sites && setup.is_gateway(*machine));
    Path {
        machines: gateways.chain(hosts).collect(),
        crosses_sites,
    }
}

/// The last fault that had an effect on a path while a lease was made.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "a new kind of fault excuses nothing"
)]
fn last_outage<'a>(ledger: &'a Ledger, path: &Path, lease: &Lease) -> Option<&'a (Duration, Step)> {
    let has = |machine: &usize| path.machines.contains(machine);
    let is_outage = |(began, step): &&(Duration, Step)| {
        let end = match step {
            Step::Drop(pairs) if pairs.iter().any(|(from, to)| has(from) && has(to)) => Step::Heal,
            Step::Lose(_) if path.crosses_sites => Step::Heal,
            Step::RestartNat | Step::RenumberNat if path.crosses_sites => step.clone(),
            Step::Reset(machine) if has(machine) => step.clone(),
            Step::BootAlone(machine) if has(machine) => Step::Heal,
            Step::Freeze(machine) if has(machine) => Step::Thaw(*machine),
            // A router that starts must ask its peers before it allocates.
            Step::Kill { machine, .. } if has(machine) && *machine != lease.machine => {
                Step::Launch(*machine)
            }
            _ => return false,
        };
        let ended = ledger
            .steps
            .iter()
            .find(|(at, later)| at >= began && *later == end);
        *began < lease.answered && ended.is_none_or(|(at, _)| lease.asked < *at + RECONNECT)
    };
    ledger.steps.iter().rfind(is_outage)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Founding;

    #[test]
    fn a_duplicate_needs_lost_state_and_a_recent_fault_between_its_hosts() {
        let setup = Setup {
            has_sites: false,
            is_encrypted: false,
            founding: Founding::OneHost,
        };
        let at = Duration::from_secs;
        let mut ledger = Ledger::new();
        for (machine, time) in [(0, at(1)), (1, at(30))] {
            let lease = ledger.begin([10, 32, 0, 9].into(), machine, time);
            ledger.leases[lease].answered = time;
        }
        let mut is_allowed = |lost, pair, healed| {
            ledger.state_losses = vec![(at(lost), 1)];
            ledger.steps = vec![(at(5), Step::Drop(vec![pair])), (at(healed), Step::Heal)];
            trace(&ledger, setup).is_ok()
        };
        assert!(is_allowed(10, (0, 1), 40));
        assert!(!is_allowed(35, (0, 1), 40));
        assert!(!is_allowed(10, (0, 2), 40));
        assert!(!is_allowed(10, (0, 1), 15));
    }
}
