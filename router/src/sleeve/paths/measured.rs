//! One path to a peer, and everything that is known of it.

use crate::sleeve::{
    Turn,
    counters::PathCounters,
    keys::Keys,
    liveness::{Liveness, Stage},
    path::{Path, PathState},
    piece::{Control, Heartbeat, Probe},
    pmtu::PathMtu,
    route::{Route, udp_overhead},
};
use std::time::{Duration, Instant};

/// A changed round trip or loss is reported at most this often.
const QUALITY_REPORTS: Duration = Duration::from_secs(10);
/// A link between sites is reported this often, whether it has changed or not.
const LINK_REPORTS: Duration = Duration::from_millis(500);

/// One path from here to the peer.
pub struct MeasuredPath {
    /// The path.
    pub path: Path,
    /// Names it in heartbeats and their echoes.
    pub number: u8,
    /// `None` while the address of the first hop is unknown.
    pub route: Option<Route>,
    /// Its heartbeats.
    pub live: Liveness,
    /// The search for its MTU.
    pub mtu: PathMtu,
    /// What was reported last, and when.
    reported: (PathState, Instant),
}

impl MeasuredPath {
    /// A path nothing is known about.
    pub fn new(path: Path, number: u8, epoch: Instant, now: Instant) -> Self {
        let (live, mtu) = (Liveness::new(!path.is_straight(), epoch, now), PathMtu::new(0, now));
        Self { path, number, route: None, live, mtu, reported: (PathState::Trying, now) }
    }

    /// When [`MeasuredPath::timeout`] is due.
    pub fn deadline(&self) -> Instant {
        let mtu = self.mtu.deadline().filter(|_| self.is_probed());
        mtu.map_or(self.live.deadline(), |mtu| mtu.min(self.live.deadline()))
    }

    /// Sends the probes and the heartbeat that are due. The probes go first, so that the MTU is known when the first
    /// echo comes.
    pub fn timeout(&mut self, keys: &mut Keys, turn: &mut Turn) {
        let path = self.number;
        let probes =
            if self.is_probed() { self.mtu.timeout(self.live.current_rtt(), turn.now) } else { None };
        let heartbeat = self.live.timeout(turn.now);
        let Some(route) = &self.route else { return };
        if let Some(probes) = probes {
            for size in probes.sizes {
                let length = usize::from(size.saturating_sub(udp_overhead(route.to)));
                let probe = Control::Probe(Probe { path, round: probes.round, size });
                turn.send_control(keys, route, 0, probe, length);
            }
        }
        if let Some(sequence) = heartbeat {
            turn.send_control(keys, route, 0, Control::Heartbeat(Heartbeat { path, sequence }), 0);
        }
    }

    /// Probes on a path that does not answer would only find that nothing passes.
    fn is_probed(&self) -> bool {
        matches!(self.live.stage(), Stage::Up | Stage::Trying)
    }

    /// The state of the path, if it differs from what was reported last.
    pub fn report(&mut self, now: Instant) -> Option<PathState> {
        let (before, at) = self.reported;
        let state = self.state();
        let changed = match (before, state) {
            (PathState::Up { rtt: old, mtu: from, loss: before }, PathState::Up { rtt, mtu, loss }) => {
                let apart = |one, two| one > two * 2 + Duration::from_millis(1);
                let other_quality = apart(rtt, old) || apart(old, rtt) || before != loss;
                let is_due = if self.live.is_site_link {
                    now >= at + LINK_REPORTS
                } else {
                    other_quality && now >= at + QUALITY_REPORTS
                };
                is_due || (self.mtu.is_settled() && from != mtu)
            }
            _ => before != state,
        };
        if !changed {
            return None;
        }
        match (before, state) {
            (PathState::Suspect, PathState::Up { .. }) => self.mtu.recheck(now),
            (_, PathState::Down) => self.mtu.restart(self.route.as_ref().map_or(0, Route::overhead), now),
            _ => {}
        }
        self.reported = (state, now);
        Some(state)
    }

    fn state(&self) -> PathState {
        match self.live.stage() {
            Stage::Trying => PathState::Trying,
            Stage::Up => {
                PathState::Up { rtt: self.live.shown_rtt(), mtu: self.mtu.usable(), loss: self.live.loss() }
            }
            Stage::Suspect => PathState::Suspect,
            Stage::Down => PathState::Down,
        }
    }

    /// What is known of the path.
    pub fn counters(&self) -> PathCounters {
        PathCounters {
            path: self.path,
            state: self.state(),
            to: self.route.as_ref().map(|route| route.to),
            misses: self.live.misses(),
            shrunk: self.mtu.shrunk(),
        }
    }
}
