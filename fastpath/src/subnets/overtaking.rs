//! Gets remote subnets past the routing rules of a VPN.
//!
//! A rule without a priority precedes all others, so a VPN that starts after Weft takes the remote
//! subnets. The router then jumps over the VPN's rules, and over no other. For wg-quick:
//!
//! ```text
//! 674:  iif lo ipproto udp sport 6783 goto 676    and all else that skips the guard
//! 675:  to <subnet> goto 678
//! 676:  lookup main suppress_prefixlength 0       the VPN's
//! 677:  not fwmark 51820 lookup 51820             the VPN's
//! 678:  …                                         Weft's usual rules
//! ```
//!
//! Another program may keep its rules first in the same way. The router lets that one win, and
//! `weft status` reports the subnets as diverted.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ipnet::IpNet;

use crate::pipeline::RULE_MARKED;

/// The router gives way to rules that have moved more often than this within [`WINDOW`]. It tries
/// again when they have gone, or move after a quiet window.
const MOVES: usize = 8;
const WINDOW: Duration = Duration::from_secs(60);

/// What a rule that is not Weft's selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// It finds the host's own addresses, so nothing may jump over it.
    Local,
    /// It looks a table up for ordinary packets, whatever their subnet.
    CatchAll,
    /// It selects certain packets, or does something else with them.
    Specific,
}

/// Consecutive catch-all rules that precede Weft's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    /// The priority of the first one.
    pub(crate) first: u32,
    /// The priority of the rule that follows the last one.
    pub(crate) next: u32,
}

impl Gap {
    /// Finds the first such rules among `rules`, which are in the kernel's order. Returns `None`
    /// too if there is no room before them.
    pub(super) fn find(rules: impl Iterator<Item = (u32, Kind)>) -> Option<Self> {
        let earlier = Vec::from_iter(rules.filter(|(priority, _)| *priority < RULE_MARKED));
        let is_catch_all = |(_, kind): &(u32, Kind)| *kind == Kind::CatchAll;
        let at = earlier.iter().position(is_catch_all)?;
        let (first, _) = earlier[at];
        let after = earlier[at..].iter().find(|rule| !is_catch_all(rule));
        let gap = Self {
            first,
            next: after.map_or(RULE_MARKED, |(priority, _)| *priority),
        };
        let locals = earlier.iter().filter(|(_, kind)| *kind == Kind::Local);
        let floor = locals.map(|(priority, _)| *priority).max().unwrap_or(0);
        (gap.exception_priority() > floor).then_some(gap)
    }

    /// Returns the priority of the rules for packets that must not jump.
    pub(crate) fn exception_priority(self) -> u32 {
        self.first.saturating_sub(2)
    }

    /// Returns the priority of the rules that jump.
    pub(crate) fn jump_priority(self) -> u32 {
        self.first.saturating_sub(1)
    }
}

/// The subnets of one IP version that jump, and where.
#[derive(Debug, Default)]
pub(crate) struct Overtaking {
    /// The subnets that the rules in the gap would take.
    pub(super) subnets: BTreeSet<IpNet>,
    gap: Option<Gap>,
    /// When the gap has moved, within a window before its last move.
    moves: Vec<Instant>,
}

impl Overtaking {
    /// Notes where the rules of VPNs are now.
    pub(crate) fn follow(&mut self, gap: Option<Gap>, now: Instant) {
        let [old, new] = [self.gap, gap].map(|gap| gap.map(|gap| gap.first));
        self.gap = gap;
        if new.is_none() {
            self.moves.clear();
        } else if new != old {
            self.moves.retain(|at| now < *at + WINDOW);
            self.moves.push(now);
        }
    }

    /// Returns the rules to jump over; `None` if there are none, or the router has given way.
    pub(crate) fn gap(&self) -> Option<Gap> {
        self.gap.filter(|_| self.moves.len() <= MOVES)
    }
}

#[cfg(test)]
mod tests {
    use super::Kind::{CatchAll, Local, Specific};
    use super::*;

    fn find(rules: &[(u32, Kind)]) -> Option<(u32, u32)> {
        Gap::find(rules.iter().copied()).map(|gap| (gap.first, gap.next))
    }

    #[test]
    fn only_catch_all_rules_are_jumped_over() {
        let wg_quick = [(0, Local), (676, CatchAll), (677, CatchAll)];
        assert_eq!(find(&wg_quick), Some((676, RULE_MARKED)));
        let before_a_prohibition = [(0, Local), (9, Specific), (49, CatchAll), (50, Specific)];
        assert_eq!(find(&before_a_prohibition), Some((49, 50)));
        assert_eq!(find(&[(0, Local), (50, Specific), (5270, CatchAll)]), None);
        assert_eq!(find(&[(0, Local), (2, CatchAll)]), None);
        assert_eq!(find(&[(99, CatchAll), (100, Local)]), None);
    }

    #[test]
    fn rules_that_keep_moving_ahead_win_until_they_rest_or_go() {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let start = Instant::now();
        let at = |first| Some(Gap { first, next: 678 });
        let fight = |overtaking: &mut Overtaking, now| {
            let is_passed = |first: &u32| {
                overtaking.follow(at(*first), now);
                overtaking.gap().is_some()
            };
            (500..600).rev().take_while(is_passed).count()
        };
        let mut overtaking = Overtaking::default();
        assert_eq!(fight(&mut overtaking, start), MOVES);
        overtaking.follow(overtaking.gap, start + WINDOW);
        assert_eq!(overtaking.gap(), None, "time alone resumes no fight");
        assert_eq!(fight(&mut overtaking, start + WINDOW), MOVES);
        overtaking.follow(None, start + WINDOW);
        assert_eq!(fight(&mut overtaking, start + WINDOW), MOVES);
    }
}
