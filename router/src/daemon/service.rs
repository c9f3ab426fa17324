//! Talks to systemd, if it started the router; see `sd_notify(3)`.

use std::convert::Infallible;

use sd_notify::NotifyState;
use tokio::time::{Interval, MissedTickBehavior, interval};
use weft_gossip::io::supervisor;

use crate::io::or_never;

/// How many times the watchdog is fed per `WatchdogSec`. More feeds leave more slack for a late
/// one, but each wakes the supervised threads.
const FEEDS: u32 = 8;
/// How long the control loop may wait for the disk, in microseconds. It is systemd's default limit
/// for a start.
const DISK_TIMEOUT: u32 = 90_000_000;

/// Notifies systemd. `Ready` means that the API is up; IPAM may still wait for peers.
pub(super) fn notify_service_manager(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot notify the service manager (NOTIFY_SOCKET)");
    }
}

/// The timer for the unit's `WatchdogSec`. The control loop polls it, and it pings the other
/// threads, so systemd restarts a router if any of them hangs. The state writer is exempt, because
/// a restart cures no slow disk.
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

    /// Feeds the watchdog until a thread has died, and returns its name. Cancel safe.
    pub(super) async fn supervise(&mut self) -> &'static str {
        tokio::select! {
            thread = supervisor::died() => thread,
            never = or_never(self.0.as_mut().map(feed)) => match never {},
        }
    }

    /// Extends the timeout until the next feed. Call it before the control loop uses the disk.
    pub(super) fn allow_for_disk(&self) {
        if self.0.is_some() {
            notify_service_manager(NotifyState::ExtendTimeoutUsec(DISK_TIMEOUT));
        }
    }
}

impl Drop for Watchdog {
    /// The router saves its state after the control loop, and again if it restarts to bind a freed
    /// port.
    fn drop(&mut self) {
        self.allow_for_disk();
    }
}

async fn feed(timer: &mut Interval) -> Infallible {
    loop {
        timer.tick().await;
        match supervisor::ping(timer.period()).first() {
            None => notify_service_manager(NotifyState::Watchdog),
            Some(thread) => {
                tracing::warn!(
                    "{thread} does not respond; systemd restarts the router if that lasts"
                )
            }
        }
    }
}
