//! Keeps the queue of a slow *downlink* short: the link on which a gateway receives from other
//! sites. That queue builds before the packets reach the gateway, so the senders must pace them.
//!
//! ```text
//!  gateway A: Downlinks ──▶ uplink ──╮
//!                                    ├──▶ slow downlink ──▶ gateway C: Divider
//!  gateway B: Downlinks ──▶ uplink ──╯                            │
//!                 ▲                                               │
//!                 ╰────────── a share for each sender ────────────╯
//! ```
//!
//! Each sender paces to the rate that the receiver has published. While several send at once, the
//! receiver gives each its max-min fair share. A share expires by itself, so a single sender and an
//! idle link need no messages.

use crate::{
    queue::{Dequeued, Packet, Shaper},
    rate::Rate,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};
use weft_gossip::PeerName;

/// How often the shares are computed, and how long one is valid.
const INTERVAL: Duration = Duration::from_millis(200);
const LIFETIME: Duration = Duration::from_secs(1);
/// The whole downlink, in thousandths, which are the unit of shares.
const WHOLE: u16 = 1000;
/// A larger share than this is not worth a message: it is within the margin that a shaper leaves.
const NEARLY_WHOLE: u16 = 980;
/// A sender is assumed to want this many thousandths of what it has used, so that it has room to
/// grow.
const HEADROOM: u128 = 1250;

/// The queues in front of the downlinks of other sites' gateways.
#[derive(Default)]
pub(super) struct Downlinks {
    /// Perturbs the flow hashes.
    pub seed: u64,
    all: BTreeMap<PeerName, (Rate, Shaper)>,
    /// The gateways for which packets wait. This saves a scan of `all`, which has hundreds of
    /// entries on a hub.
    waiting: BTreeSet<PeerName>,
}

impl Downlinks {
    /// Sets the rate of a gateway. A change discards its queue, but happens only if the gateway has
    /// restarted or left.
    pub(super) fn set_rate(&mut self, gateway: PeerName, rate: Option<Rate>, now: Instant) {
        if self.all.get(&gateway).map(|(known, _)| *known) == rate {
            return;
        }
        self.all.remove(&gateway);
        self.waiting.remove(&gateway);
        if let Some(rate) = rate {
            // No backlog reaches this threshold: the shaper of the uplink watches the NIC.
            let mut shaper = Shaper::new(usize::MAX, now);
            shaper.set_seed(self.seed);
            shaper.set_rate(rate);
            self.all.insert(gateway, (rate, shaper));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn shaper(&self, gateway: PeerName) -> Option<&Shaper> {
        self.all.get(&gateway).map(|(_, shaper)| shaper)
    }

    /// Queues a packet, or returns it if the gateway has no rate.
    pub(super) fn push(
        &mut self,
        gateway: PeerName,
        packet: Packet,
        now: Instant,
        out: &mut Dequeued,
    ) -> Option<Packet> {
        let Some((_, shaper)) = self.all.get_mut(&gateway) else {
            return Some(packet);
        };
        shaper.push(packet, now, out);
        self.waiting.insert(gateway);
        None
    }

    /// Accounts for bytes that go onto the link to a gateway.
    pub(super) fn count(&mut self, gateway: PeerName, bytes: usize, now: Instant) {
        if let Some((_, shaper)) = self.all.get_mut(&gateway) {
            shaper.count(bytes, now);
        }
    }

    /// Returns when [`Downlinks::release`] is next due.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.waiting
            .iter()
            .filter_map(|gateway| self.shaper(*gateway)?.deadline())
            .min()
    }

    /// Moves the packets that may be sent now to `out`. `last_share` returns what a gateway has
    /// granted, and when.
    pub(super) fn release(
        &mut self,
        last_share: impl Fn(PeerName) -> Option<(u16, Instant)>,
        now: Instant,
        out: &mut Dequeued,
    ) {
        self.waiting.retain(|gateway| {
            let Some((rate, shaper)) = self.all.get_mut(gateway) else {
                return false;
            };
            if shaper.deadline().is_some_and(|due| due <= now) {
                let share = last_share(*gateway).filter(|(_, granted)| now < *granted + LIFETIME);
                shaper.set_rate(rate.part(share.map_or(WHOLE, |(share, _)| share)));
                // The socket backlog is given as 0, because only the rate limits this shaper.
                shaper.release(0, now, out);
            }
            !shaper.is_empty()
        });
    }
}

/// Divides this gateway's downlink among the gateways that send to it.
pub(super) struct Divider {
    rate: Rate,
    divided_at: Instant,
    /// The bytes received from each gateway until then.
    received: BTreeMap<PeerName, u64>,
}

impl Divider {
    pub(super) fn new(rate: Rate, now: Instant) -> Self {
        Self {
            rate,
            divided_at: now,
            received: BTreeMap::new(),
        }
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        now >= self.divided_at + INTERVAL
    }

    /// Takes the bytes received from each gateway so far. Returns the shares of those that could
    /// soon exceed them.
    pub(super) fn divide(
        &mut self,
        received: BTreeMap<PeerName, u64>,
        now: Instant,
    ) -> Vec<(PeerName, u16)> {
        let elapsed = now.saturating_duration_since(self.divided_at).max(INTERVAL);
        let capacity = self.rate.bytes_per_second() as u128 * elapsed.as_millis() / 1000;
        let mut demands = Vec::new();
        for (gateway, total) in &received {
            let bytes = total.saturating_sub(self.received.get(gateway).copied().unwrap_or(0));
            let demand = u16::try_from(u128::from(bytes) * HEADROOM / capacity).unwrap_or(WHOLE);
            if demand > 0 {
                demands.push((demand, *gateway));
            }
        }

        demands.sort_unstable();
        self.received = received;
        self.divided_at = now;
        let mut shares = Vec::new();
        for &(demand, gateway) in &demands {
            let share = fair_share(gateway, &demands);
            let could_soon_exceed = demand >= share / 4;
            if share <= NEARLY_WHOLE && could_soon_exceed {
                shares.push((gateway, share));
            }
        }
        shares
    }
}

/// Returns what a gateway would get if it wanted everything. `demands` are in ascending order, and
/// include its own.
fn fair_share(gateway: PeerName, demands: &[(u16, PeerName)]) -> u16 {
    let senders = u16::try_from(demands.len()).unwrap_or(u16::MAX);
    let others = demands.iter().filter(|(_, other)| *other != gateway);
    // Each of the others takes its demand, but at most an equal part of what is left.
    let mut left = WHOLE;
    for ((demand, _), unserved) in others.zip((1..=senders).rev()) {
        left -= (left / unserved).min(*demand);
    }
    left
}
