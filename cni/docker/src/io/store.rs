//! Shares the [`Sandboxes`] between threads, and hands those that are due to the workers.

use std::path::Path;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::sandbox::{Desired, Sandboxes};

#[derive(Debug, Default)]
pub(crate) struct Store {
    sandboxes: Mutex<Sandboxes>,
    changed: Condvar,
    /// Held by the one idle worker that waits for the next deadline.
    leader: Mutex<()>,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

impl Store {
    pub(super) fn read(&self) -> MutexGuard<'_, Sandboxes> {
        lock(&self.sandboxes)
    }

    /// Changes the sandboxes. `change` also gets the time.
    pub(super) fn edit<T>(&self, change: impl FnOnce(&mut Sandboxes, Instant) -> T) -> T {
        let result = change(&mut self.read(), now());
        self.changed.notify_all();
        result
    }

    /// Waits until a sandbox is due, and takes it.
    pub(super) fn take_next(&self) -> Desired {
        let _leader = lock(&self.leader);
        let mut sandboxes = self.read();
        loop {
            let now = now();
            if let Some(desired) = sandboxes.poll_due(now) {
                return desired;
            }
            let deadline = sandboxes.poll_timeout();
            let pause = deadline.map_or(Duration::MAX, |at| at.saturating_duration_since(now));
            let woken = self.changed.wait_timeout(sandboxes, pause);
            (sandboxes, _) = woken.unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Takes all of one sandbox, once no worker has it.
    pub(super) fn take(&self, key: &Path) -> Option<Desired> {
        let is_busy = |sandboxes: &mut Sandboxes| sandboxes.is_busy(key);
        let woken = self.changed.wait_while(self.read(), is_busy);
        let mut sandboxes = woken.unwrap_or_else(PoisonError::into_inner);
        sandboxes.handle_outdated(key, now());
        sandboxes.take(key, now())
    }
}
