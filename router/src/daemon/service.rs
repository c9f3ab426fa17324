//! Talks to systemd, if it started the router; see `sd_notify(3)`.

use sd_notify::NotifyState;
use tokio::time::{Interval, MissedTickBehavior, interval};

use crate::io::or_never;

/// How often the watchdog is fed within its timeout.
const FEEDS: u32 = 4;

/// Notifies systemd. `Ready` means that the API is up; IPAM may still wait for peers.
pub(super) fn notify_service_manager(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot notify the service manager (NOTIFY_SOCKET)");
    }
}

/// The timer for the unit's `WatchdogSec`. The control loop polls it, so systemd restarts a router whose loop hangs.
pub(super) struct Watchdog(Option<Interval>);

impl Watchdog {
    pub(super) fn new() -> Self {
        let period = sd_notify::watchdog_enabled().map(|timeout| timeout / FEEDS);
        Self(period.filter(|period| !period.is_zero()).map(|period| {
            let mut timer = interval(period);
            timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
            timer
        }))
    }

    /// Waits until the watchdog is due, and feeds it. Never completes without a watchdog. Cancel safe.
    pub(super) async fn feed(&mut self) {
        or_never(self.0.as_mut().map(Interval::tick)).await;
        notify_service_manager(NotifyState::Watchdog);
    }
}
