//! Finds the threads of this process that have died or hang. It is in this crate because the
//! router, sleeve and DNS crates all depend on it.
//!
//! A long-lived thread or task holds a [`Supervised`]. If it panics, [`died`] completes. The main
//! loop may also [`ping`] the threads, and each answers from its own loop. Without pings, an idle
//! thread never wakes up.
//!
//! This module only detects. The router exits when a thread has died, and stops feeding systemd's
//! watchdog while one hangs.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::{Notify, watch};

/// The supervised threads. One leaves the list by dropping its [`Supervised`].
static THREADS: Mutex<Vec<Weak<Thread>>> = Mutex::new(Vec::new());
/// The name of a thread that has died.
static DEAD: LazyLock<watch::Sender<Option<&'static str>>> = LazyLock::new(watch::Sender::default);

struct Thread {
    name: &'static str,
    grace: Duration,
    /// The number of pings since the last answer. Unlike a clock, it stands still while the process
    /// is suspended.
    unanswered: AtomicU32,
    wake: Box<dyn Fn() + Send + Sync>,
}

/// Keeps a thread or a task under supervision until it is dropped.
pub struct Supervised {
    thread: Arc<Thread>,
    pinged: Arc<Notify>,
}

impl Supervised {
    /// Supervises a task that polls [`Self::answer_pings`], and may be busy for `grace` in between.
    /// `name` is the subject of a message, such as "the reconciler".
    pub fn task(name: &'static str, grace: Duration) -> Self {
        let pinged = Arc::new(Notify::new());
        let sender = Arc::clone(&pinged);
        Self {
            thread: register(name, grace, move || sender.notify_one()),
            pinged,
        }
    }

    /// Supervises a thread that calls [`Self::answer`] after each call of `wake`, which must not
    /// block.
    pub fn thread(name: &'static str, wake: impl Fn() + Send + Sync + 'static) -> Self {
        Self {
            thread: register(name, Duration::ZERO, wake),
            pinged: Arc::default(),
        }
    }

    /// Supervises a thread that may wait for another program for any time. Only its death is found.
    pub fn blocking(name: &'static str) -> Self {
        Self::task(name, Duration::MAX)
    }

    /// Answers all pings so far.
    pub fn answer(&self) {
        self.thread.unanswered.store(0, Ordering::Relaxed);
    }

    /// Answers pings for as long as it is polled. Never completes. Cancel safe.
    pub async fn answer_pings(&self) {
        loop {
            self.answer();
            self.pinged.notified().await;
        }
    }

    /// Reports the death of a thread whose work has ended without a panic.
    pub(super) fn report_death(&self) {
        DEAD.send_replace(Some(self.thread.name));
    }
}

impl Drop for Supervised {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.report_death();
        }
    }
}

fn threads() -> MutexGuard<'static, Vec<Weak<Thread>>> {
    THREADS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn register(
    name: &'static str,
    grace: Duration,
    wake: impl Fn() + Send + Sync + 'static,
) -> Arc<Thread> {
    let thread = Arc::new(Thread {
        name,
        grace,
        unanswered: AtomicU32::new(0),
        wake: Box::new(wake),
    });
    let mut threads = threads();
    threads.retain(|thread| thread.strong_count() > 0);
    threads.push(Arc::downgrade(&thread));
    thread
}

/// Runs `work` under supervision. It counts as hung while its thread is blocked.
pub async fn supervise(name: &'static str, work: impl Future<Output = ()>) {
    let supervised = Supervised::task(name, Duration::ZERO);
    tokio::select! {
        () = supervised.answer_pings() => {}
        () = work => {}
    }
}

/// Pings every thread, and returns the names of those whose answer is overdue. `interval` is the
/// time between two calls.
pub fn ping(interval: Duration) -> Vec<&'static str> {
    let mut overdue = Vec::new();
    for thread in threads().iter().filter_map(Weak::upgrade) {
        let unanswered = thread.unanswered.fetch_add(1, Ordering::Relaxed);
        if interval.saturating_mul(unanswered) > thread.grace {
            overdue.push(thread.name);
        }
        (thread.wake)();
    }
    overdue
}

/// Waits until a thread has died, and returns its name. Cancel safe.
pub async fn died() -> &'static str {
    let mut dead = DEAD.subscribe();
    let name = dead
        .wait_for(Option::is_some)
        .await
        .ok()
        .and_then(|name| *name);
    name.expect("a static sender is never dropped")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_silent_thread_is_overdue_after_its_grace_until_it_answers_or_ends() {
        let supervised = Supervised::task("silent", SECOND);
        let is_overdue = || ping(SECOND).contains(&"silent");
        assert_eq!(
            [is_overdue(), is_overdue(), is_overdue()],
            [false, false, true]
        );
        supervised.answer();
        assert_eq!(
            [is_overdue(), is_overdue(), is_overdue()],
            [false, false, true]
        );
        drop(supervised);
        assert!(!is_overdue());
    }

    #[tokio::test]
    async fn a_panic_is_a_death_and_a_return_is_not() {
        tokio::spawn(supervise("panics", async { panic!("on purpose") }))
            .await
            .unwrap_err();
        supervise("returns", async {}).await;
        assert_eq!(tokio::time::timeout(SECOND, died()).await, Ok("panics"));
    }
}
