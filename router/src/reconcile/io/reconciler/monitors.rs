//! The reconciler's event sources other than jobs: netlink notifications, MAC addresses learned on
//! local ports, the firewall watcher and timers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use weft_fastpath::{
    AddressChange, AddressMonitor, Fastpath, KernelEntries, KernelNotification, MacAddr, Monitor,
};

use crate::io::or_never;
use crate::reconcile::DesiredKernel;
use crate::reconcile::io::firewall_watch::{FirewallReport, FirewallWatch};

/// The interval of the full resync, which catches changes that send no notification.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// The poll interval for state without notifications: sysctls, table occupancy and drop counters.
const POLL_INTERVAL: Duration = Duration::from_millis(800);
/// The minimum interval between two reports of learned MAC addresses, so that a flood of them comes
/// in batches.
const LEARNED_INTERVAL: Duration = Duration::from_millis(100);

/// The event that woke the reconciler.
#[derive(Debug)]
pub(super) enum Wakeup {
    /// Netlink notifications about objects that we own or rely on.
    Notifications(BTreeSet<KernelNotification>),
    /// An nftables table has changed, possibly by our own transaction.
    Nftables,
    /// The bridge has learned (true) or forgotten these MAC addresses on local ports.
    Learned(BTreeMap<MacAddr, bool>),
    /// Notifications about learned MAC addresses were lost.
    LearnedUnknown,
    /// The firewall watcher has a report.
    Firewalls(FirewallReport),
    /// The full resync is due.
    Resync,
    /// FDB entries that would otherwise age out are due for a refresh.
    Refresh,
    /// Kernel state that has no netlink notifications is due to be polled.
    Poll,
}

/// The monitors and the timers. A netlink monitor is `None` before it is first opened and after an
/// error.
pub(super) struct Monitors {
    links: Option<Monitor>,
    nftables: Option<Monitor>,
    addresses: Option<AddressMonitor>,
    /// The unreported changes of learned MAC addresses; `None` if some were lost.
    learned: Option<BTreeMap<MacAddr, bool>>,
    /// The earliest time to report them.
    learned_at: Instant,
    firewalls: FirewallWatch,
    resync_at: Instant,
    refresh_at: Instant,
    poll_at: Instant,
}

impl Monitors {
    pub(super) fn new(firewalls: FirewallWatch) -> Self {
        let now = Instant::now();
        Self {
            links: None,
            nftables: None,
            addresses: None,
            learned: Some(BTreeMap::new()),
            learned_at: now,
            firewalls,
            resync_at: now + RESYNC_INTERVAL,
            refresh_at: now + KernelEntries::REFRESH_INTERVAL,
            poll_at: now + POLL_INTERVAL,
        }
    }

    /// Opens any closed monitors. Returns whether changes of learned MAC addresses may have been
    /// missed. If opening fails, the periodic resync still finds all changes.
    pub(super) fn open(&mut self, fastpath: &Fastpath) -> bool {
        if self.links.is_none() {
            self.links = Monitor::of_links().ok();
        }
        if self.nftables.is_none() {
            self.nftables = Monitor::of_firewall().ok();
        }
        let missed = self.addresses.is_none();
        if missed {
            self.addresses = AddressMonitor::open(fastpath).ok();
        }
        missed
    }

    /// Schedules the next resync no later than `time` from now.
    pub(super) fn resync_within(&mut self, time: Duration) {
        self.resync_at = self.resync_at.min(Instant::now() + time);
    }

    /// Schedules [`Wakeup::LearnedUnknown`], and ignores single changes until then.
    pub(super) fn list_learned_after(&mut self, time: Duration) {
        self.learned = None;
        self.learned_at = Instant::now() + time;
    }

    /// Adds a change to the next [`Wakeup::Learned`].
    fn collect(&mut self, change: &AddressChange) {
        let Some(learned) = &mut self.learned else {
            return;
        };
        match change {
            AddressChange::Learned { mac, .. } => _ = learned.insert(*mac, true),
            AddressChange::Forgotten { mac } => _ = learned.insert(*mac, false),
            // All learned addresses must be listed anew. Wait until the queued notifications are
            // discarded, or they would be applied on top of the newer list.
            AddressChange::Lost => self.list_learned_after(LEARNED_INTERVAL),
        }
    }

    /// Returns the notifications that [`Self::next`] is still collecting. That also finds a monitor
    /// that has failed.
    pub(super) fn pending(&mut self) -> Vec<Wakeup> {
        let take = |monitor: &mut Option<Monitor>| {
            let pending = monitor.as_mut()?.pending().ok();
            pending.filter(|all| !all.is_empty())
        };
        let links = take(&mut self.links).map(Wakeup::Notifications);
        let nftables = take(&mut self.nftables).map(|_| Wakeup::Nftables);
        links.into_iter().chain(nftables).collect()
    }

    /// Waits for the next event. Cancel safe.
    pub(super) async fn next(&mut self, desired: &DesiredKernel) -> Wakeup {
        loop {
            let has_learned = self.learned.as_ref().is_none_or(|macs| !macs.is_empty());
            let address_change = or_never(self.addresses.as_mut().map(AddressMonitor::next));
            let error = tokio::select! {
                result = or_never(self.links.as_mut().map(Monitor::changed)) => match result {
                    Ok(notification) => return Wakeup::Notifications(notification),
                    Err(error) => { self.links = None; error }
                },
                result = or_never(self.nftables.as_mut().map(Monitor::changed)) => match result {
                    Ok(_) => return Wakeup::Nftables,
                    Err(error) => { self.nftables = None; error }
                },
                result = address_change => match result {
                    Ok(change) => { self.collect(&change); continue }
                    Err(error) => { self.addresses = None; error }
                },
                () = expiry(&mut self.learned_at, LEARNED_INTERVAL), if has_learned => {
                    return match self.learned.replace(BTreeMap::new()) {
                        Some(macs) => Wakeup::Learned(macs),
                        None => Wakeup::LearnedUnknown,
                    };
                }
                Some(report) = self.firewalls.next(desired) => return Wakeup::Firewalls(report),
                () = expiry(&mut self.resync_at, RESYNC_INTERVAL) => return Wakeup::Resync,
                () = expiry(&mut self.refresh_at, KernelEntries::REFRESH_INTERVAL) => {
                    return Wakeup::Refresh;
                }
                () = expiry(&mut self.poll_at, POLL_INTERVAL) => return Wakeup::Poll,
            };
            tracing::warn!(
                %error,
                "netlink monitor failed; it will be reopened at the next resync"
            );
        }
    }
}

/// Waits until `timer` expires, then rearms it with `interval`.
async fn expiry(timer: &mut Instant, interval: Duration) {
    sleep_until(*timer).await;
    *timer = Instant::now() + interval;
}
