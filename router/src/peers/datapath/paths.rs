//! The sleeve paths to one peer: direct, or through relays.
//!
//! - Within a site, and between two gateways, there is a direct path. Relayed paths are added while
//!   it is down or clearly costs more.
//! - Any other router of another site has no direct path, and always two relayed paths through
//!   different gateways.
//!
//! The data plane sends heartbeats on exactly these paths and reports which are answered.
//! `links.rs` orders the paths by loss and RTT.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_gossip::PeerName;
use weft_sleeve::path::{Path, PathState};

use super::reason::Reason;

/// How long a new direct path may go unanswered before relays are tried as well.
const RELAY_DELAY: Duration = Duration::from_millis(300);
/// The shortest and longest interval between relay searches while no path works. Within these
/// bounds, the interval is a quarter of the time since a path last worked.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
const LONGEST_SEARCH_INTERVAL: Duration = Duration::from_secs(10);
/// The search interval is at least this times the number of peers that do not answer, up to
/// `LONGEST_SEARCH_INTERVAL`. When a rack fails, a router thus repeats about ten searches a second
/// in all.
const INTERVAL_PER_SILENT_PEER: Duration = Duration::from_millis(100);
/// The interval between relay searches while only relayed paths work. The search is repeated
/// because a better relay may have appeared or recovered.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// How long a preferred path must be up again before traffic switches back to it. A path that
/// answers only briefly gets no frames.
const RECOVERY: Duration = Duration::from_secs(3);
/// How many paths through relays are tried at a time.
pub(super) const RELAY_PATHS: usize = 2;

/// A candidate path and its state, as reported by the data plane.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    path: Path,
    state: PathState,
    /// The time since which heartbeats on this path have been answered; `None` while the path is
    /// down or untried.
    works_since: Option<Instant>,
    quality: Option<Quality>,
}

/// The latest measurement of a path.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quality {
    pub(super) round_trip: Duration,
    /// The path MTU in bytes.
    pub(super) mtu: u16,
    /// Recent heartbeat loss in per cent.
    pub(super) loss: u8,
}

impl Candidate {
    fn new(path: Path) -> Self {
        Self {
            path,
            state: PathState::Trying,
            works_since: None,
            quality: None,
        }
    }

    fn works(&self) -> bool {
        self.works_since.is_some()
    }
}

/// The paths to one peer.
#[derive(Clone, Debug)]
pub(super) struct Paths {
    /// The candidate paths, best first.
    candidates: Vec<Candidate>,
    used: Option<Path>,
    /// When the last path stopped answering, or the search started or restarted. Meaningless while
    /// any path is up.
    since: Instant,
    /// When the last relay search ran.
    searched: Option<Instant>,
    /// How many peers with a direct path answered on no path at the last search.
    /// `Datapaths::find_relays` sets it.
    pub(super) silent_peers: u32,
    /// Relays that were tried without success.
    silent_relays: BTreeSet<PeerName>,
}

impl Paths {
    /// Starts with the direct path as the only candidate, if there is one.
    pub(super) fn new(has_direct: bool, now: Instant) -> Self {
        Self {
            candidates: if has_direct {
                vec![Candidate::new(Path::DIRECT)]
            } else {
                Vec::new()
            },
            used: None,
            since: now,
            searched: None,
            silent_peers: 0,
            silent_relays: BTreeSet::new(),
        }
    }

    /// Returns the paths to send heartbeats on.
    pub(super) fn all(&self) -> Vec<Path> {
        self.candidates.iter().map(|known| known.path).collect()
    }

    /// The path that frames take; `None` while none works.
    pub(super) fn used(&self) -> Option<Path> {
        self.used
    }

    /// Returns the reason why no path is in use.
    pub(super) fn failure_reason(&self) -> Reason {
        if self.candidates.is_empty() {
            Reason::NoGateway
        } else if self.is_untried() {
            Reason::SleeveUntried
        } else {
            Reason::SleeveSilent
        }
    }

    /// Returns the latest measurement of the path in use.
    pub(super) fn quality(&self) -> Option<Quality> {
        self.candidates
            .iter()
            .find(|known| Some(known.path) == self.used)?
            .quality
    }

    /// Whether frames are relayed because the preferred direct path is down.
    pub(super) fn is_relayed(&self) -> bool {
        self.used.is_some() && self.better().any(|known| known.path.is_direct())
    }

    /// Returns since when an answer has been awaited. Meaningless while any path is up.
    pub(super) fn silent_since(&self) -> Instant {
        self.since
    }

    /// Whether every candidate path is still waiting for its first heartbeat reply.
    pub(super) fn is_untried(&self) -> bool {
        self.candidates
            .iter()
            .all(|known| known.state == PathState::Trying)
    }

    /// Whether one of the candidates is the direct path.
    pub(super) fn has_direct(&self) -> bool {
        self.candidates.iter().any(|known| known.path.is_direct())
    }

    /// Handles a path measurement from the data plane.
    pub(super) fn handle_path(&mut self, path: Path, state: PathState, now: Instant) {
        let answered = self.answers();
        if let Some(known) = self.candidates.iter_mut().find(|known| known.path == path) {
            known.state = state;
            match state {
                PathState::Up { rtt, mtu, loss } => {
                    known.works_since.get_or_insert(now);
                    known.quality = Some(Quality {
                        round_trip: rtt,
                        mtu,
                        loss,
                    });
                }
                // One heartbeat was missed. The path stays usable while alternatives are prepared.
                PathState::Suspect => {}
                PathState::Trying | PathState::Down => known.works_since = None,
            }
        }
        if self.answers() {
            self.silent_relays.clear();
        } else if answered {
            self.since = now;
        }
        self.choose(now);
    }

    /// Replaces the relayed candidates with the result of `find`, which takes the relays to avoid
    /// and returns paths, best first.
    ///
    /// Relays in `unreached` are always avoided. Relays that failed earlier are avoided if there
    /// are alternatives. The direct path ranks first unless `find` ranks it lower. The path in use
    /// is kept while it works.
    pub(super) fn find_relays(
        &mut self,
        unreached: &BTreeSet<PeerName>,
        find: impl Fn(&BTreeSet<PeerName>) -> Vec<Path>,
    ) {
        let mut found = find(&(unreached | &self.silent_relays));
        if found.iter().all(Path::is_direct) {
            self.silent_relays.clear();
            found = find(unreached);
        }

        let before = std::mem::take(&mut self.candidates);
        let known = |path: &Path| before.iter().find(|known| known.path == *path).copied();
        let relayed = found
            .iter()
            .filter(|path| !path.is_direct())
            .take(RELAY_PATHS);
        self.candidates = relayed
            .map(|path| known(path).unwrap_or(Candidate::new(*path)))
            .collect();
        if let Some(direct) = known(&Path::DIRECT) {
            let rank = found.iter().position(Path::is_direct).unwrap_or(0);
            self.candidates
                .insert(rank.min(self.candidates.len()), direct);
        }
        if let Some(used) = self.used.as_ref().and_then(known)
            && used.works()
            && !self.all().contains(&used.path)
        {
            self.candidates.push(used);
        }
    }

    /// Resets the search backoff, so that the next search is due at once.
    pub(super) fn restart_search(&mut self, now: Instant) {
        self.since = now;
        self.searched = None;
        self.silent_relays.clear();
    }

    /// Returns when [`Paths::handle_timeout`] is next due.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let better = self
            .better()
            .filter_map(|path| path.works_since)
            .map(|since| since + RECOVERY);
        better.chain(self.relays_needed_at()).min()
    }

    /// Re-selects the path, and returns whether a relay search is due.
    pub(super) fn handle_timeout(&mut self, now: Instant) -> bool {
        self.choose(now);
        let due = self.relays_needed_at().is_some_and(|at| at <= now);
        if due {
            self.begin_search(now);
        }
        due
    }

    /// Records the start of a relay search. If no path is up, marks the relays of the failed paths
    /// as ones to avoid.
    fn begin_search(&mut self, now: Instant) {
        self.searched = Some(now);
        if !self.answers() {
            let silent = self.candidates.iter().filter(|known| !known.works());
            self.silent_relays
                .extend(silent.flat_map(|known| known.path.relays()));
        }
    }

    /// Whether heartbeats are answered on any path. A suspect path does not count here, although it
    /// still `works`, so the relay search starts before it fails.
    pub(super) fn answers(&self) -> bool {
        self.candidates
            .iter()
            .any(|known| matches!(known.state, PathState::Up { .. }))
    }

    /// Returns when the next relay search is due; `None` if none is needed.
    fn relays_needed_at(&self) -> Option<Instant> {
        let answers = self.answers();
        let works_directly = |known: &Candidate| known.path.is_direct() && known.works();
        if answers && self.candidates.iter().any(works_directly) {
            return None;
        }
        let is_first_try = self.has_direct() && self.is_untried();
        let mut soonest = self.since;
        if is_first_try {
            soonest += RELAY_DELAY;
        }
        let Some(searched) = self.searched else {
            return Some(soonest);
        };
        let silent = searched.saturating_duration_since(self.since);
        let pause = (silent / 4).max(INTERVAL_PER_SILENT_PEER * self.silent_peers);
        let pause = pause.clamp(SEARCH_INTERVAL, LONGEST_SEARCH_INTERVAL);
        Some(soonest.max(searched + if answers { REFRESH_INTERVAL } else { pause }))
    }

    /// The paths that are preferred to the one in use.
    fn better(&self) -> impl Iterator<Item = &Candidate> {
        self.candidates
            .iter()
            .take_while(|known| Some(known.path) != self.used)
    }

    /// Keeps the current path until it fails or a preferred path has been up for [`RECOVERY`].
    fn choose(&mut self, now: Instant) {
        let works = |used: &Path| {
            self.candidates
                .iter()
                .any(|known| known.path == *used && known.works())
        };
        self.used = self.used.filter(works);
        // Without a path in use, every candidate counts as better, and none has to wait.
        let lasts = |since: Instant| self.used.is_none() || now >= since + RECOVERY;
        let better = self
            .better()
            .find(|known| known.works_since.is_some_and(lasts));
        self.used = better.map(|known| known.path).or(self.used);
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
mod tests {
    use super::*;

    const UP: PathState = PathState::Up {
        rtt: Duration::from_micros(200),
        mtu: 1500,
        loss: 0,
    };

    fn through(relay: u64) -> Path {
        Path::through(&[PeerName::from_u64(relay)]).unwrap()
    }

    /// Finds the paths through these relays.
    fn offer(paths: &mut Paths, relays: &[u64]) {
        let allowed = |avoid: &BTreeSet<PeerName>| {
            let relays = relays
                .iter()
                .filter(|relay| !avoid.contains(&PeerName::from_u64(**relay)));
            relays.map(|relay| through(*relay)).collect()
        };
        paths.find_relays(&BTreeSet::new(), allowed);
    }

    #[test]
    fn relays_are_looked_for_when_the_direct_path_misses_a_heartbeat_and_used_when_it_is_down() {
        let start = Instant::now();
        let mut paths = Paths::new(true, start);
        paths.handle_path(Path::DIRECT, UP, start);
        assert_eq!((paths.used(), paths.deadline()), (Some(Path::DIRECT), None));
        paths.handle_path(Path::DIRECT, PathState::Suspect, start);
        assert!(paths.handle_timeout(start));
        offer(&mut paths, &[7, 8, 9]);
        assert_eq!(paths.all(), [Path::DIRECT, through(7), through(8)]);
        paths.handle_path(through(8), UP, start);
        assert_eq!(paths.used(), Some(Path::DIRECT));
        paths.handle_path(Path::DIRECT, PathState::Down, start);
        assert!(paths.is_relayed() && paths.used() == Some(through(8)));
    }

    #[test]
    fn the_direct_path_is_used_again_once_it_has_worked_for_a_while() {
        let start = Instant::now();
        let mut paths = Paths::new(true, start);
        offer(&mut paths, &[7]);
        paths.handle_path(through(7), UP, start);
        paths.handle_path(Path::DIRECT, UP, start);
        assert_eq!(
            (paths.used(), paths.deadline()),
            (Some(through(7)), Some(start + RECOVERY))
        );
        paths.handle_timeout(start + RECOVERY);
        assert_eq!(paths.used(), Some(Path::DIRECT));
    }

    #[test]
    fn a_silent_relay_is_replaced() {
        let start = Instant::now();
        let mut paths = Paths::new(true, start);
        assert!(!paths.handle_timeout(start) && paths.handle_timeout(start + RELAY_DELAY));
        offer(&mut paths, &[7, 8]);
        paths.handle_path(through(7), PathState::Down, start);
        assert!(paths.handle_timeout(start + RELAY_DELAY + SEARCH_INTERVAL));
        offer(&mut paths, &[9]);
        assert_eq!(paths.all(), [Path::DIRECT, through(9)]);
    }

    #[test]
    fn failed_relays_are_retried_after_all_others() {
        let start = Instant::now();
        let mut paths = Paths::new(true, start);
        let mut tried = Vec::new();
        for round in 1..=3 {
            assert!(paths.handle_timeout(start + round * SEARCH_INTERVAL));
            offer(&mut paths, &[7, 8, 9]);
            tried.push(paths.all().split_off(1));
        }
        assert_eq!(
            tried,
            [
                vec![through(7), through(8)],
                vec![through(9)],
                vec![through(7), through(8)]
            ]
        );
    }

    #[test]
    fn the_best_relay_is_used_again_while_the_direct_path_stays_down() {
        let start = Instant::now();
        let mut paths = Paths::new(true, start);
        paths.handle_path(Path::DIRECT, PathState::Down, start);
        offer(&mut paths, &[7, 8, 9]);
        assert!(paths.handle_timeout(start));
        offer(&mut paths, &[7, 8, 9]);
        paths.handle_path(through(9), UP, start);
        assert_eq!(paths.all(), [Path::DIRECT, through(9)]);

        let later = start + REFRESH_INTERVAL;
        assert_eq!(paths.deadline(), Some(later));
        assert!(paths.handle_timeout(later));
        offer(&mut paths, &[7, 8, 9]);
        paths.handle_path(through(7), UP, later);
        paths.handle_timeout(later + RECOVERY);
        assert_eq!(paths.used(), Some(through(7)));
    }

    #[test]
    fn a_peer_in_another_site_keeps_two_paths_and_fails_back() {
        let start = Instant::now();
        let mut paths = Paths::new(false, start);
        assert!(
            paths.handle_timeout(start),
            "without a direct path there is nothing to wait for"
        );
        offer(&mut paths, &[7, 8, 9]);
        assert_eq!(paths.all(), [7, 8].map(through));
        paths.handle_path(through(8), UP, start);
        paths.handle_path(through(7), UP, start);
        assert_eq!(
            (paths.used(), paths.is_relayed()),
            (Some(through(8)), false)
        );
        paths.handle_timeout(start + RECOVERY);
        assert_eq!(paths.used(), Some(through(7)));
        paths.handle_path(through(7), PathState::Down, start + RECOVERY);
        assert_eq!(paths.used(), Some(through(8)));
        // Both remain candidates, so that the recovery of the first is noticed. A new gateway is
        // added to them.
        let later = start + REFRESH_INTERVAL;
        assert!(paths.handle_timeout(later) && paths.silent_relays.is_empty());
        offer(&mut paths, &[9, 7]);
        assert_eq!(
            (paths.all(), paths.used()),
            ([9, 7, 8].map(through).to_vec(), Some(through(8)))
        );
    }
}
