//! The cache's thread, which attaches the programs and answers their requests, and the handle by
//! which the router reaches it.

mod admissions;
mod hooks;
mod netlink;
pub(crate) mod programs;
mod sys;

use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::AsFd as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use caps::{CapSet, Capability};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::entry::Counters;
use crate::{Bridge, busy};
use admissions::Admissions;
use hooks::Hooks;
use programs::{Programs, Shared, Unavailable};

/// The mean time between two answers to requests, after a burst. A pool opens its connections at
/// once.
const REQUEST_INTERVAL: Duration = Duration::from_micros(300);
const REQUEST_BURST: u32 = 1000;
/// The most answers before the thread looks at the interfaces again.
const REQUESTS_AT_ONCE: u32 = 32;
/// The shortest time between two looks at the interfaces.
const SURVEY_INTERVAL: Duration = Duration::from_millis(100);

/// A handle to the cache. If the cache is off, its methods do nothing.
#[derive(Clone, Default)]
pub struct Cache(Arc<OnceLock<Result<Arc<Running>, Unavailable>>>);

struct Running {
    shared: Arc<Shared>,
    entries: AtomicUsize,
}

impl Cache {
    /// Returns why the cache is off, if it is. Waits while the programs are being loaded, which
    /// takes some 50 ms.
    pub fn unavailable(&self) -> Option<&Unavailable> {
        self.0.wait().as_ref().err()
    }

    /// Ends all entries. Call it after each change to the kernel that may alter a verdict or a
    /// path, before the change counts as applied. It costs each flow one miss.
    pub fn invalidate(&self) {
        if let Some(running) = self.running() {
            running.shared.invalidate();
        }
    }

    /// Returns what the programs have counted.
    pub fn counters(&self) -> Counters {
        let running = self.running();
        running.map_or_else(Counters::default, |one| one.shared.counters())
    }

    /// Returns the number of admitted flows. Each is one direction of a connection.
    pub fn entries(&self) -> usize {
        let running = self.running();
        running.map_or(0, |one| one.entries.load(Ordering::Relaxed))
    }

    fn running(&self) -> Option<&Running> {
        self.0.get()?.as_deref().ok()
    }
}

/// Owns the cache's thread. Dropping it detaches the programs.
pub struct Service {
    cache: Cache,
    /// The thread ends when the pipe is closed.
    thread: Option<(PipeWriter, JoinHandle<()>)>,
}

impl Service {
    /// Starts the cache for a bridge in the calling thread's network namespace, as far as the host
    /// allows it. The bridge need not exist yet. With `None`, the cache is off.
    ///
    /// The calling thread loses `CAP_BPF` at once, and the cache's thread once it has loaded the
    /// programs.
    ///
    /// # Errors
    /// Fails if the kernel refuses to start a thread, or to drop the capability.
    pub fn start(bridge: Option<Bridge>) -> io::Result<Self> {
        let cache = Cache::default();
        let state = Arc::clone(&cache.0);
        let (stopped, stop) = io::pipe()?;
        let work = move || {
            let programs = bridge.ok_or(Unavailable::Disabled);
            let programs = programs.and_then(|bridge| Ok((bridge, Programs::load()?)));
            let worker = drop_capability()
                .map_err(Unavailable::failed)
                .and_then(|()| {
                    let (bridge, programs) = programs?;
                    Worker::new(bridge, programs).map_err(Unavailable::failed)
                });
            let running = worker.as_ref().map(|worker| Arc::clone(&worker.running));
            state.get_or_init(|| running.map_err(Unavailable::clone));
            if let Ok(worker) = worker {
                worker.run(&stopped);
            }
        };
        let thread = std::thread::Builder::new().name("weft-cache".to_owned());
        let thread = Some((stop, thread.spawn(work)?));
        drop_capability()?;
        Ok(Self { cache, thread })
    }

    /// Returns the handle.
    pub fn cache(&self) -> &Cache {
        &self.cache
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            // A panic has been printed already.
            let _ = thread.join();
        }
    }
}

fn drop_capability() -> io::Result<()> {
    for set in [CapSet::Effective, CapSet::Permitted] {
        caps::drop(None, set, Capability::CAP_BPF).map_err(io::Error::other)?;
    }
    Ok(())
}

struct Worker {
    running: Arc<Running>,
    programs: Programs,
    hooks: Hooks,
    admissions: Admissions,
}

impl Worker {
    fn new(bridge: Bridge, programs: Programs) -> io::Result<Self> {
        let shared = Arc::clone(&programs.shared);
        shared.change(|settings| settings.own_marks = bridge.marks);
        Ok(Self {
            running: Arc::new(Running {
                shared,
                entries: AtomicUsize::new(0),
            }),
            programs,
            hooks: Hooks::new(bridge)?,
            admissions: Admissions::open()?,
        })
    }

    #[expect(clippy::disallowed_methods, reason = "this loop is the cache's clock")]
    fn run(mut self, stopped: &PipeReader) {
        let mut next_count = Instant::now();
        let mut next_survey = next_count;
        let mut paid_until = next_count;
        loop {
            let now = Instant::now();
            if next_count <= now {
                next_count = now + busy::INTERVAL;
                self.hooks.count_packets(&self.programs.shared.counters());
                self.admissions.end_leases(Some(now));
            }
            if self.hooks.is_due() && next_survey <= now {
                next_survey = now + SURVEY_INTERVAL;
                self.hooks.converge(&mut self.programs);
            }
            paid_until = paid_until.max(now) + REQUEST_INTERVAL * self.answer_requests(now);
            let entries = self.admissions.count();
            self.running.entries.store(entries, Ordering::Relaxed);
            let credit = now + REQUEST_INTERVAL * REQUEST_BURST;
            std::thread::sleep(paid_until.saturating_duration_since(credit));

            let is_due = self.hooks.is_due();
            let deadline = if is_due { next_survey } else { next_count };
            if !self.wait(stopped, deadline.saturating_duration_since(Instant::now())) {
                break;
            }
        }
        self.programs.shared.change(|settings| settings.paused = 1);
        self.admissions.end_leases(None);
    }

    /// Returns how many there were.
    fn answer_requests(&mut self, now: Instant) -> u32 {
        let mut answered = 0;
        while answered < REQUESTS_AT_ONCE
            && let Some(request) = self.programs.next_request()
        {
            answered += 1;
            if !self.hooks.is_like_a_probe(&request)
                && self.hooks.is_forwarded(&request)
                && self.admissions.admit(&request, now)
            {
                self.programs.grant(&request);
            }
        }
        answered
    }

    /// Waits for a request or a change of an interface. Returns false if the thread must end.
    fn wait(&self, stopped: &PipeReader, limit: Duration) -> bool {
        let all = [stopped.as_fd(), self.programs.requests()].into_iter();
        let all = all.chain(self.hooks.changes());
        let mut all = Vec::from_iter(all.map(|one| PollFd::new(one, PollFlags::POLLIN)));
        let limit = PollTimeout::try_from(limit + Duration::from_millis(1));
        // A signal only causes one more round.
        let _ = poll(&mut all, limit.unwrap_or(PollTimeout::MAX));
        all[0].any() == Some(false)
    }
}
