//! The cache's thread, which watches the interfaces and answers the programs' requests, and the
//! handle by which the router reaches it.

mod admissions;
mod hooks;
mod netlink;
pub(crate) mod programs;
mod sys;

use std::collections::BTreeSet;
use std::io::{self, PipeReader, PipeWriter};
use std::net::Ipv4Addr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use caps::{CapSet, Capability};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::Bridge;
use crate::entry::Counters;
use admissions::Admissions;
use hooks::Hooks;
use programs::{Maps, Pause, Programs, Unavailable};

/// How often leases end, and the programs hear that the router is alive.
const TICK: Duration = Duration::from_secs(1);
/// The mean time between two answers to requests, after a burst. A pool opens its connections at
/// once.
const REQUEST_INTERVAL: Duration = Duration::from_micros(300);
const REQUEST_BURST: u32 = 1000;
/// The most answers before the thread looks at the interfaces again.
const REQUESTS_AT_ONCE: u32 = 32;
/// The shortest time between two looks at the interfaces.
const SURVEY_INTERVAL: Duration = Duration::from_millis(100);

/// A handle to the cache. If the cache is unavailable, its methods do nothing.
#[derive(Clone)]
pub struct Cache(Arc<State>);

/// What the handles share with the thread.
struct State {
    maps: Result<Arc<Maps>, Unavailable>,
    /// The thread ends when the pipe is closed. It has the lock while it must not be interrupted.
    alive: Mutex<Option<PipeWriter>>,
    /// Keeps the thread from taking that lock again and again.
    is_stopping: AtomicBool,
    entries: AtomicUsize,
    peers: Mutex<BTreeSet<Ipv4Addr>>,
    /// Describes the rule of another firewall that pauses the cache.
    rule: Mutex<Option<String>>,
    needs_replies: AtomicBool,
}

impl Cache {
    /// Returns why the programs are not loaded, if they are not.
    pub fn unavailable(&self) -> Option<&Unavailable> {
        self.0.maps.as_ref().err()
    }

    /// Returns why the cache is off, if it is: it is unavailable, or [restrained](Self::restrain).
    pub fn reason(&self) -> Option<String> {
        let unavailable = self.unavailable().map(ToString::to_string);
        unavailable.or_else(|| lock(&self.0.rule).clone())
    }

    /// Ends all entries. Call it after each change to the kernel that may alter a verdict or a
    /// path, before the change counts as applied. It costs each flow one miss.
    pub fn invalidate(&self) {
        if let Ok(maps) = &self.0.maps {
            maps.change(|_| {});
        }
    }

    /// Says which packets other firewalls must see. With the description of a `rule`, all of them.
    /// With `needs_replies`, those of the flows that conntrack has seen no reply to.
    pub fn restrain(&self, rule: Option<String>, needs_replies: bool) {
        let Ok(maps) = &self.0.maps else { return };
        self.0.needs_replies.store(needs_replies, Ordering::Relaxed);
        let mut known = lock(&self.0.rule);
        match (&*known, &rule) {
            (None, Some(reason)) => tracing::info!(reason, "the flow cache is off"),
            (Some(_), None) => tracing::info!("the flow cache is on again"),
            _ => {}
        }
        maps.pause(Pause::Firewall, rule.is_some());
        *known = rule;
    }

    /// Names the hosts to which the VXLAN device sends. Their NICs get programs within a second.
    pub fn set_peers(&self, peers: BTreeSet<Ipv4Addr>) {
        *lock(&self.0.peers) = peers;
    }

    /// Returns what the programs have counted.
    pub fn counters(&self) -> Counters {
        let maps = self.0.maps.as_ref();
        maps.map_or_else(|_| Counters::default(), |maps| maps.counters())
    }

    /// Returns the number of admitted flows. Each is one direction of a connection.
    pub fn entries(&self) -> usize {
        self.0.entries.load(Ordering::Relaxed)
    }

    /// Ends the cache for good. No packet hits afterwards, and the process may exit at once.
    pub fn stop(&self) {
        self.0.is_stopping.store(true, Ordering::Relaxed);
        let mut alive = lock(&self.0.alive);
        *alive = None;
        if let Ok(maps) = &self.0.maps {
            maps.change(|settings| settings.until = 0);
        }
    }
}

/// The running cache. Dropping it [stops](Cache::stop) the cache.
pub struct Service {
    cache: Cache,
    port_programs: Option<[OwnedFd; 2]>,
}

impl Service {
    /// Starts the cache for a bridge in the calling thread's network namespace, as far as the host
    /// allows it. The bridge need not exist yet. With `None`, the cache is off, and only takes over
    /// the conntrack entries that an earlier one has left.
    ///
    /// The calling thread loses `CAP_BPF` and `CAP_PERFMON`, and the cache's thread never has them.
    ///
    /// # Errors
    /// Fails if the kernel refuses to start a thread, or to drop the capabilities.
    pub fn start(bridge: Option<Bridge>) -> io::Result<Self> {
        let loaded = bridge.ok_or(Unavailable::Disabled).and_then(|bridge| {
            let mut programs = Programs::load()?;
            let port_programs = programs.for_ports().map_err(Unavailable::failed)?;
            let hooks = Hooks::new(bridge, programs).map_err(Unavailable::failed)?;
            Ok((hooks, port_programs))
        });
        drop_capabilities()?;

        let maps = loaded.as_ref().map(|(hooks, _)| &hooks.programs.maps);
        let (stopped, alive) = io::pipe()?;
        let state = Arc::new(State {
            maps: maps.cloned().map_err(Unavailable::clone),
            alive: Mutex::new(Some(alive)),
            is_stopping: AtomicBool::new(false),
            entries: AtomicUsize::new(0),
            peers: Mutex::default(),
            rule: Mutex::default(),
            needs_replies: AtomicBool::new(false),
        });
        let (hooks, port_programs) = loaded.ok().unzip();
        let worker = Worker {
            state: Arc::clone(&state),
            hooks,
            admissions: Admissions::open(),
            has_seen_packets: false,
        };
        let thread = std::thread::Builder::new().name("weft-cache".to_owned());
        thread.spawn(move || worker.run(&stopped))?;
        Ok(Self {
            cache: Cache(state),
            port_programs,
        })
    }

    /// Returns the handle.
    pub fn cache(&self) -> &Cache {
        &self.cache
    }

    /// Takes the programs for the ingress and the egress of a port. The caller makes them the last
    /// tc filters, in direct-action mode, of every port of the bridge.
    pub fn take_port_programs(&mut self) -> Option<[OwnedFd; 2]> {
        self.port_programs.take()
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.cache.stop();
    }
}

fn drop_capabilities() -> io::Result<()> {
    for capability in [Capability::CAP_BPF, Capability::CAP_PERFMON] {
        for set in [CapSet::Effective, CapSet::Permitted] {
            caps::drop(None, set, capability).map_err(io::Error::other)?;
        }
    }
    Ok(())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Worker {
    state: Arc<State>,
    /// `None` while the cache is unavailable.
    hooks: Option<Hooks>,
    admissions: Admissions,
    /// Whether the ports have had these programs since the last tick, and not a predecessor's.
    has_seen_packets: bool,
}

impl Worker {
    #[expect(clippy::disallowed_methods, reason = "this loop is the cache's clock")]
    fn run(mut self, stopped: &PipeReader) {
        let mut next_tick = Instant::now();
        let mut next_survey = next_tick;
        let mut paid_until = next_tick;
        self.admissions.adopt(next_tick);
        while self.hooks.is_some() || !self.admissions.is_empty() {
            let now = Instant::now();
            if next_tick <= now {
                next_tick = now + TICK;
                self.tick(now);
            }
            let mut deadline = next_tick;
            if let Some(hooks) = &mut self.hooks {
                if hooks.is_due() && next_survey <= now {
                    next_survey = now + SURVEY_INTERVAL;
                    hooks.converge();
                }
                if hooks.is_due() {
                    deadline = next_survey;
                }
            }
            let answered = self.answer_requests(Instant::now());
            paid_until = paid_until.max(now) + REQUEST_INTERVAL * answered;
            let entries = self.admissions.count();
            self.state.entries.store(entries, Ordering::Relaxed);
            let credit = now + REQUEST_INTERVAL * REQUEST_BURST;
            std::thread::sleep(paid_until.saturating_duration_since(credit));

            if !self.wait(stopped, deadline.saturating_duration_since(Instant::now())) {
                break;
            }
        }
    }

    fn tick(&mut self, now: Instant) {
        let maps = self.state.maps.as_deref().ok();
        if let Some((maps, hooks)) = maps.zip(self.hooks.as_mut()) {
            hooks.tick(&lock(&self.state.peers));
            if let Some(_alive) = &*lock(&self.state.alive) {
                maps.prolong();
            }
        }
        for connection in self.admissions.end_leases(now) {
            // The process must not exit while a connection has no conntrack entry.
            if !self.state.is_stopping.load(Ordering::Relaxed)
                && let Some(_alive) = &*lock(&self.state.alive)
            {
                let holder = maps.filter(|_| self.has_seen_packets);
                self.admissions.release(connection, holder, now);
            }
        }
        self.has_seen_packets |= maps.is_some_and(|maps| maps.counters().misses > 0);
    }

    /// Returns how many there were.
    fn answer_requests(&mut self, now: Instant) -> u32 {
        let Some(hooks) = &mut self.hooks else {
            return 0;
        };
        let needs_reply = self.state.needs_replies.load(Ordering::Relaxed);
        let mut answered = 0;
        while answered < REQUESTS_AT_ONCE
            && let Some(request) = hooks.programs.next_request()
        {
            answered += 1;
            if request.is_reset != 0 {
                self.admissions.note_reset(&request);
            } else if hooks.can_serve(&request) && self.admissions.admit(&request, needs_reply, now)
            {
                hooks.programs.grant(&request);
            }
        }
        answered
    }

    /// Waits for a request or a change of an interface. Returns false if the thread must end.
    fn wait(&self, stopped: &PipeReader, limit: Duration) -> bool {
        let events = self.hooks.iter().flat_map(Hooks::events);
        let all = [stopped.as_fd()].into_iter().chain(events);
        let mut all = Vec::from_iter(all.map(|source| PollFd::new(source, PollFlags::POLLIN)));
        let limit = PollTimeout::try_from(limit + Duration::from_millis(1));
        // A signal only causes one more round.
        let _ = poll(&mut all, limit.unwrap_or(PollTimeout::MAX));
        all[0].any() == Some(false)
    }
}
