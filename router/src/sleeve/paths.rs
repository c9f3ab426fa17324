//! The paths to one peer: each is measured separately, and one of them is in use.

mod measured;

pub use measured::MeasuredPath;

use super::{
    keys::Keys,
    liveness::Stage,
    outbox::Outbox,
    path::Path,
    piece::{Control, Heartbeat, Probe},
    route::{Addresses, Route},
};
use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};
use weft_gossip::PeerName;

/// All measured paths to one peer.
pub struct MeasuredPaths {
    peer: PeerName,
    /// When the data half began: idle heartbeats of all peers are counted from here.
    epoch: Instant,
    all: Vec<MeasuredPath>,
    measured: Vec<Path>,
    used: Option<Path>,
    /// The place of the path in use.
    used_at: Option<usize>,
    next_number: u8,
}

impl MeasuredPaths {
    /// No paths yet.
    pub fn new(peer: PeerName, epoch: Instant) -> Self {
        Self { peer, epoch, all: Vec::new(), measured: Vec::new(), used: None, used_at: None, next_number: 0 }
    }

    /// Measures exactly these paths and the one in use.
    pub fn measure(&mut self, paths: Vec<Path>, addresses: &Addresses, now: Instant) {
        self.measured = paths;
        self.arrange(addresses, now);
    }

    /// Frames take this path from now on. It may have shrunk while it carried nothing large, so they go in small datagrams
    /// until larger ones are known to pass, which takes a round trip.
    pub fn use_path(&mut self, path: Option<Path>, addresses: &Addresses, now: Instant) {
        let changed = std::mem::replace(&mut self.used, path) != path;
        self.arrange(addresses, now);
        if let Some(used) = self.in_use().filter(|used| changed && used.mtu.is_settled()) {
            used.mtu.restart(used.route.as_ref().map_or(0, Route::overhead), now);
        }
    }

    fn arrange(&mut self, addresses: &Addresses, now: Instant) {
        let Self { measured, used, .. } = self;
        self.all.retain(|known| measured.contains(&known.path) || *used == Some(known.path));
        for path in measured.iter().copied().chain(*used) {
            if !self.all.iter().any(|known| known.path == path) {
                self.next_number = self.next_number.wrapping_add(1);
                self.all.push(MeasuredPath::new(path, self.next_number, self.epoch, now));
            }
        }
        self.used_at = self.all.iter().position(|known| Some(known.path) == self.used);
        self.readdress(addresses, now);
    }

    /// Some peer has another address. Returns whether it is the first hop of a path.
    pub fn readdress(&mut self, addresses: &Addresses, now: Instant) -> bool {
        let mut changed = false;
        for known in &mut self.all {
            let route = addresses.route(known.path, self.peer);
            if known.route != route {
                known.mtu.restart(route.as_ref().map_or(0, Route::overhead), now);
                known.route = route;
                changed = true;
            }
        }
        changed
    }

    /// The path in use.
    pub fn used(&self) -> Option<Path> {
        self.used
    }

    /// The path in use, with everything known of it.
    pub fn in_use(&mut self) -> Option<&mut MeasuredPath> {
        self.all.get_mut(self.used_at?)
    }

    /// The path without relays, if there is one.
    pub fn straight(&mut self) -> Option<&mut MeasuredPath> {
        self.all.iter_mut().find(|known| known.path.is_straight())
    }

    /// All paths.
    pub fn iter(&self) -> impl Iterator<Item = &MeasuredPath> {
        self.all.iter()
    }

    /// All paths, to be changed.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut MeasuredPath> {
        self.all.iter_mut()
    }

    /// Whether there are paths and none of them works.
    pub fn are_down(&self) -> bool {
        !self.all.is_empty() && self.all.iter().all(|known| known.live.stage() == Stage::Down)
    }

    /// Sends a heartbeat on every path at once.
    pub fn ask(&mut self, now: Instant) {
        self.all.iter_mut().for_each(|known| known.live.ask(now));
    }

    /// The peer answered a heartbeat or a probe. Returns the round trip of a heartbeat on the path in use.
    pub fn answered(&mut self, answer: Control, now: Instant) -> Option<Duration> {
        let used = self.used;
        match answer {
            Control::Echo(Heartbeat { path, sequence }) => {
                let known = self.numbered(path)?;
                known.live.echoed(sequence, now).filter(|_| Some(known.path) == used)
            }
            Control::ProbeEcho(Probe { path, round, size }) => {
                self.numbered(path)?.mtu.answered(round, size, now);
                None
            }
            Control::Heartbeat(_) | Control::Probe(_) | Control::LaneProbe(_) | Control::LaneEcho(_) => None,
        }
    }

    fn numbered(&mut self, number: u8) -> Option<&mut MeasuredPath> {
        self.all.iter_mut().find(|known| known.number == number)
    }

    /// An IP packet of this size to this hop was refused as too large.
    pub fn refused(&mut self, to: SocketAddr, size: u16, now: Instant) {
        let leads_there =
            |known: &&mut MeasuredPath| known.route.as_ref().is_some_and(|route| route.to == to);
        self.all.iter_mut().filter(leads_there).for_each(|known| known.mtu.refused(size, now));
    }

    /// When [`MeasuredPaths::timeout`] is due.
    pub fn deadline(&self) -> Option<Instant> {
        self.all.iter().map(MeasuredPath::deadline).min()
    }

    /// Sends the heartbeats and probes that are due.
    pub fn timeout(&mut self, keys: &mut Keys, out: &mut Outbox, now: Instant) {
        let mut failing = false;
        if let Some(known) = self.in_use() {
            let before = known.live.stage();
            known.timeout(keys, out, now);
            failing = before == Stage::Up && known.live.stage() == Stage::Suspect;
        }
        let used = self.used;
        for known in self.all.iter_mut().filter(|known| Some(known.path) != used) {
            if failing {
                // By the time the path in use is down, it is known which of the others work.
                known.live.ask(now);
            }
            known.timeout(keys, out, now);
        }
    }
}
