//! Decides which request keeps a watch cache equal to the API server, and knows the cache's age.
//!
//! ```text
//!   List ──► Watch ──► Read ── silent after an interruption ──► Confirm
//!    ▲         ▲        │ ▲                                       │  │
//!    │         └─ ends ─┘ └──────── the server has our version ───┘  │
//!    └────────────── 410 Gone, or the server is behind our version ──┘
//! ```
//!
//! As in client-go, a list is paged, a throttled page is repeated after its `Retry-After`, a watch
//! resumes at the last version, and 410 starts a new list. client-go also lists after most other
//! errors. Every node runs this, so here an interruption costs at most a question for the server's
//! version. That question is needed: after a restore of etcd, the API server accepts a watch from
//! a version in its future, and sends nothing.

use std::time::{Duration, Instant};

/// The time after which the server ends a watch, in seconds.
pub const WATCH_SECONDS: u32 = 30;
/// How long the server may send nothing before its connection counts as dead.
pub const SILENCE_LIMIT: Duration = Duration::from_secs(35);
/// The age at which a cache is stale. A working watch is renewed every [`WATCH_SECONDS`].
pub const MAX_AGE: Duration = Duration::from_secs(45);
/// A watch that ends sooner was interrupted, as by a restart of the server.
const FULL_WATCH: Duration = Duration::from_secs(28);
/// How long an interrupted watch may take to bring an event or 410, which save the question.
const FIRST_EVENT: Duration = Duration::from_secs(1);
/// The pause after an error. There is no backoff, so that nodes converge quickly after an outage.
const RETRY: Duration = Duration::from_secs(2);
/// The longest `Retry-After` that is obeyed.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// How often a page may fail before its list starts over. Its token may be from before a restore.
const PAGE_ATTEMPTS: u32 = 3;
/// After this many silent watches in a row, it proves nothing that the server accepts another.
const STALL_LIMIT: u32 = 2;

/// What the caller must do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Get the page with this continue token, or the first page of a consistent list.
    List(Option<String>),
    /// Open a watch from this resource version.
    Watch(String),
    /// Wait at most this long for the next event of the open watch.
    Read(Duration),
    /// Ask for the server's resource version, and keep the watch open.
    Confirm,
}

/// The result of a [`Step`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A page of a list.
    Page {
        /// The resource version of the list.
        version: String,
        /// The token of the next page; `None` in the last one.
        next: Option<String>,
    },
    /// The server has accepted the watch.
    Accepted,
    /// An event or a bookmark with this resource version.
    Event(String),
    /// The watch has sent nothing in the time allowed.
    Silent,
    /// The server has ended the watch.
    Ended,
    /// The server's current resource version.
    Version(String),
    /// 410: the server no longer has the version of the watch or of the list.
    Expired,
    /// 429, with its `Retry-After` if it has one.
    Throttled(Option<Duration>),
    /// Any other error, such as a timeout or a closed connection.
    Failed,
}

/// Whether the server's history continues the one that the cache has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum History {
    /// Nothing says otherwise.
    Continued,
    /// etcd was restored. Other caches must list too: the server may have passed their versions.
    Rewound,
}

/// The state of one list and watch.
#[derive(Debug)]
pub struct Reflector {
    step: Step,
    due: Instant,
    /// The resource version that the cache has.
    version: String,
    /// Whether the server is known to have that version. Any interruption may hide a restore.
    is_confirmed: bool,
    /// When the open watch was accepted.
    opened: Instant,
    renewed: Instant,
    page_failures: u32,
    stalls: u32,
}

impl Reflector {
    /// Starts with a list.
    pub fn new(now: Instant) -> Self {
        Self {
            step: Step::List(None),
            due: now,
            version: String::new(),
            is_confirmed: false,
            opened: now,
            renewed: now,
            page_failures: 0,
            stalls: 0,
        }
    }

    /// The next step, and the earliest time for it.
    pub fn poll_step(&self) -> (Step, Instant) {
        (self.step.clone(), self.due)
    }

    /// When the server last confirmed the cache.
    pub fn renewed(&self) -> Instant {
        self.renewed
    }

    /// Starts a new list, because the cache is suspect.
    pub fn relist(&mut self) {
        self.step = Step::List(None);
        self.page_failures = 0;
    }

    /// Handles the result of the current step.
    pub fn handle(&mut self, outcome: Outcome, now: Instant) -> History {
        match outcome {
            Outcome::Page { version, next } => self.handle_page(version, next, now),
            Outcome::Accepted => {
                self.opened = now;
                self.step = Step::Read(FIRST_EVENT);
                if self.is_confirmed {
                    self.confirm(now);
                }
            }
            Outcome::Event(version) => {
                self.version = version;
                self.stalls = 0;
                self.confirm(now);
            }
            Outcome::Silent if !self.is_confirmed => self.step = Step::Confirm,
            Outcome::Silent => {
                self.stalls = self.stalls.saturating_add(1);
                self.resume(now);
            }
            Outcome::Ended if now < self.opened + FULL_WATCH => self.resume(now),
            Outcome::Ended => {
                self.stalls = 0;
                self.step = Step::Watch(self.version.clone());
            }
            Outcome::Version(theirs) if is_behind(&theirs, &self.version) => {
                self.relist();
                return History::Rewound;
            }
            Outcome::Version(_) => self.confirm(now),
            Outcome::Expired => {
                self.relist();
                self.due = now + RETRY;
            }
            Outcome::Throttled(pause) => {
                self.resume(now);
                self.due = now + pause.unwrap_or(RETRY).clamp(FIRST_EVENT, LONGEST_PAUSE);
            }
            Outcome::Failed => {
                self.resume(now);
                self.due = now + RETRY;
                self.page_failures += u32::from(matches!(self.step, Step::List(_)));
                if self.page_failures >= PAGE_ATTEMPTS {
                    self.relist();
                }
            }
        }
        History::Continued
    }

    fn handle_page(&mut self, version: String, next: Option<String>, now: Instant) {
        self.is_confirmed |= self.step == Step::List(None);
        self.page_failures = 0;
        if next.is_some() {
            self.step = Step::List(next);
            return;
        }
        self.step = Step::Watch(version.clone());
        self.version = version;
        if self.is_confirmed {
            self.renewed = now;
        }
    }

    /// Goes on reading a watch whose version the server has.
    fn confirm(&mut self, now: Instant) {
        self.is_confirmed = true;
        self.step = Step::Read(SILENCE_LIMIT);
        if self.stalls < STALL_LIMIT {
            self.renewed = now;
        }
    }

    /// Repeats the page, or opens the watch again, after an interruption.
    fn resume(&mut self, now: Instant) {
        self.is_confirmed = false;
        if !matches!(self.step, Step::List(_)) {
            self.step = Step::Watch(self.version.clone());
            self.due = now.max(self.opened + RETRY);
        }
    }
}

/// Compares two resource versions of one kind. Those that are no numbers have no order.
fn is_behind(theirs: &str, ours: &str) -> bool {
    let number = |version: &str| version.parse::<u128>().ok();
    let both = number(theirs).zip(number(ours));
    both.is_some_and(|(theirs, ours)| theirs < ours)
}

#[cfg(test)]
mod tests;
