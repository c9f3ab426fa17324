//! The task that keeps the kernel as the control half wishes it.
//!
//! ```text
//!  wishes ─────────────┐
//!  news of the kernel ─┼──► what may differ ──► apply ──► outcome ──► the order that came after these wishes, if any
//!  timers ─────────────┘
//! ```
//!
//! Wishes that wait are applied together, so removing two hundred containers takes hardly longer than removing one. Orders are
//! only for what cannot be repeated.
//!
//! The control loop must never wait for this task, so its queue is unbounded; the numbers of peers and of calls limit it. This
//! task may wait for the control loop.

mod apply;
mod inspect;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use weft_api::{ApiError, Descriptors, DoctorLine, Response};
use weft_fastpath::{AddressChange, ContainerLink, DropCounts, Fastpath, Part, PortId};

use super::clock;
use super::firewall_watch::{Finding, FirewallWatch};
use super::host::Places;
use crate::node::{CallId, Changed, DesiredKernel, Inspection, KernelReport, Outcome, Wish};
pub use apply::apply;
use watch::{Change, Watch};

/// The capacity of the queue of answers. When it is full, this task waits for the control loop.
const ANSWERS: usize = 256;
/// How often the kernel is compared with the desired state even without a notification: some changes send none.
const CONVERGE_INTERVAL: Duration = Duration::from_secs(30);
/// How soon the comparison is repeated after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long the forwarding entries of unknown peers stay that an earlier run has left. If such a peer still exists, its
/// record arrives within this time.
const INHERITED_TIMEOUT: Duration = Duration::from_secs(60);
/// How often we read what the kernel sends no news of: settings, full tables, and what network policies have dropped.
const POLL_INTERVAL: Duration = Duration::from_millis(800);

/// How many refused connections are reported each time. The rest of a flood is only counted, as packets.
const REFUSED_LIMIT: usize = 100;

/// A message to the kernel task: a wish, or one of three orders.
#[derive(Debug)]
pub enum Job {
    /// Bring the kernel to this state, and keep it there.
    Wish(Wish),
    /// Connect a container, whose namespace has these descriptors.
    Connect(CallId, Box<ContainerLink>, Descriptors),
    /// Add what only the host knows, and answer the call. The MTU is measured towards these addresses of peers.
    Inspect(CallId, Inspection, Vec<IpAddr>),
    /// Remove everything that Weft has made in the kernel, and end.
    Teardown(CallId),
}

/// A message of the kernel task.
#[derive(Debug)]
pub enum Answer {
    /// Something that the control half must know.
    Report(KernelReport),
    /// The answer to a call.
    Inspected(CallId, Result<Response, ApiError>),
    /// Everything was removed, except for these errors.
    TornDown(CallId, Vec<String>),
}

/// Starts the task on a thread of its own: nftables answers within the system call, which for large policies takes long.
/// The task ends when the receiver is dropped, and the current runtime waits for that at its own end.
///
/// # Errors
/// When the process may open no more files.
pub fn spawn(
    fastpath: Fastpath,
    desired: DesiredKernel,
    places: Places,
    firewalls: FirewallWatch,
) -> std::io::Result<(mpsc::UnboundedSender<Job>, mpsc::Receiver<Answer>)> {
    let (jobs, inbox) = mpsc::unbounded_channel();
    let (outbox, answers) = mpsc::channel(ANSWERS);
    let now = Instant::now();
    let mut outcome = Outcome::default();
    outcome.problems.set(Part::Sockets, places.taken.problems());
    let refused = fastpath.firewall.refused().unwrap_or_default();
    let task = Task {
        fastpath,
        desired,
        places,
        watch: Watch::default(),
        firewalls,
        outbox,
        outcome,
        converge_at: now,
        refresh_at: now + Fastpath::REFRESH_INTERVAL,
        inherited_until: now + INHERITED_TIMEOUT,
        dropped: DropCounts::new(),
        refused,
        poll_at: now + POLL_INTERVAL,
    };
    let outbox = task.outbox.clone();
    let work = async move {
        tokio::select! {
            biased;
            () = outbox.closed() => {}
            () = task.run(inbox) => {}
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    tokio::task::spawn_blocking(move || runtime.block_on(work));
    Ok((jobs, answers))
}

struct Task {
    fastpath: Fastpath,
    desired: DesiredKernel,
    places: Places,
    watch: Watch,
    firewalls: FirewallWatch,
    outbox: mpsc::Sender<Answer>,
    /// What was reported last.
    outcome: Outcome,
    /// When everything is next compared with the desired state.
    converge_at: Instant,
    refresh_at: Instant,
    /// Until when the entries of unknown peers stay that an earlier run has left.
    inherited_until: Instant,
    /// What network policies have dropped, as last counted.
    dropped: DropCounts,
    /// The connections that they had refused lately then.
    refused: BTreeSet<(u8, SocketAddr, SocketAddr)>,
    poll_at: Instant,
}

impl Task {
    async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<Job>) {
        if let Err(error) = self.fastpath.move_to_this_runtime() {
            tracing::warn!(%error, "changes of the kernel will be slower");
        }
        let mut changed = self.begin_comparison().await;
        let mut job = inbox.try_recv().ok();
        loop {
            let mut newest = self.outcome.applied;
            while let Some(Job::Wish(wish)) = job {
                newest = wish.number;
                self.desired.take(wish, &mut changed);
                job = inbox.try_recv().ok();
            }
            self.apply(newest, &std::mem::take(&mut changed)).await;
            match job.take() {
                Some(Job::Connect(call, link, descriptors)) => {
                    let result = self.connect(&link, descriptors).await;
                    self.report(KernelReport::Attached(call, result)).await;
                }
                Some(Job::Inspect(call, mut inspection, peers)) => {
                    if let Inspection::Doctor(lines) = &mut inspection {
                        self.look_again(lines).await;
                    }
                    let result =
                        inspect::answer(&self.fastpath, &self.desired, self.places, inspection, &peers).await;
                    self.send(Answer::Inspected(call, result)).await;
                }
                Some(Job::Teardown(call)) => {
                    let errors = self.fastpath.teardown().await.errors;
                    return self
                        .send(Answer::TornDown(call, errors.iter().map(ToString::to_string).collect()))
                        .await;
                }
                Some(Job::Wish(_)) | None => {}
            }
            // Without `biased`, a storm of containers does not keep repairs waiting.
            tokio::select! {
                next = inbox.recv() => match next {
                    Some(next) => job = Some(next),
                    None => return,
                },
                change = self.watch.changed() => match change {
                    Change::News(all) => all.into_iter().for_each(|news| self.desired.note(news, &mut changed)),
                    Change::Address(change) => self.report_address(change).await,
                },
                Some(finding) = self.firewalls.next(&self.desired) => match finding {
                    Finding::Suspected => changed.other_firewalls = true,
                    Finding::Confirmed(problems) => {
                        self.outcome.problems.set(Part::OtherChains, problems);
                        self.report(KernelReport::Applied(self.outcome.clone())).await;
                    }
                },
                () = sleep_until(self.converge_at) => {
                    // A host may have a million routes, and news of them is reliable.
                    changed = Changed { routes: false, ..self.begin_comparison().await };
                }
                () = sleep_until(self.refresh_at) => self.refresh().await,
                () = sleep_until(self.poll_at) => {
                    self.poll_at = Instant::now() + POLL_INTERVAL;
                    changed.settings = true;
                    changed.lan = self.fastpath.lan.renew(&self.desired.local.rules.lan, |held| held.needs_router).await.is_err();
                    self.count().await;
                }
            }
        }
    }

    /// Prepares the regular comparison, for which everything counts as changed.
    async fn begin_comparison(&mut self) -> Changed {
        self.converge_at = Instant::now() + CONVERGE_INTERVAL;
        if self.watch.open(&self.fastpath) {
            self.report_address(AddressChange::Lost).await;
        }
        if self.inherited_until <= Instant::now() {
            self.desired.forget_inherited();
        }
        Changed::everything()
    }

    /// Applies what has changed up to this wish, and reports the outcome unless it is the same as before.
    async fn apply(&mut self, wish: u64, changed: &Changed) {
        let mut outcome = Outcome { applied: wish, ..self.outcome.clone() };
        apply(&mut self.fastpath, &self.desired, changed, &mut outcome).await;
        if outcome.problems.iter().any(|(part, _)| part.is_ours()) {
            self.converge_at = self.converge_at.min(Instant::now() + RETRY_INTERVAL);
        }
        if outcome != self.outcome {
            self.outcome = Outcome { links: None, ..outcome.clone() };
            self.report(KernelReport::Applied(outcome)).await;
        }
    }

    /// Brings lines of `weft doctor` up to date. Whoever calls it may have changed a setting or a route a moment ago.
    async fn look_again(&mut self, lines: &mut Vec<DoctorLine>) {
        let before = self.outcome.lines();
        self.apply(self.outcome.applied, &Changed { settings: true, routes: true, ..Changed::default() })
            .await;
        let after = self.outcome.lines();
        lines.retain(|line| after.contains(line) || !before.contains(line));
        lines.extend(after.into_iter().filter(|line| !before.contains(line)));
    }

    /// Connects a container, unless its network policies or its lock are not in force.
    async fn connect(&mut self, link: &ContainerLink, descriptors: Descriptors) -> Result<(), String> {
        let port = PortId::new(&link.id, &link.ifname).map_err(|error| error.to_string())?;
        let host_end = self.fastpath.bridge().host_end(&port);
        if self.desired.local.isolation.isolates(&host_end) {
            self.outcome.problems.check(Part::Policies)?;
        }
        if self.desired.local.rules.locks.contains_key(&host_end) {
            let locked = self.outcome.problems.check(Part::PortRules);
            locked
                .map_err(|error| format!("the container cannot be limited to its own addresses: {error}"))?;
        }
        if self.desired.local.rules.nat.containers.get(&host_end).is_some_and(|own| !own.ports.is_empty()) {
            self.outcome.problems.check(Part::HostPorts)?;
        }
        let made = self.fastpath.attach(link, descriptors.netns.as_fd(), descriptors.netlink).await;
        made.map(drop).map_err(|error| error.to_string())
    }

    /// Reports what the network policies have dropped since the last time.
    async fn count(&mut self) {
        if self.desired.local.isolation.is_empty() {
            return;
        }
        let Ok(counts) = self.fastpath.firewall.dropped(Part::Policies) else { return };
        let mut more = BTreeMap::new();
        for ((chain, reason), count) in &counts {
            // The rules of a chain that was written again have begun at zero.
            let before = self.dropped.get(&(chain.clone(), reason.clone())).filter(|before| *before <= count);
            let new = count - before.copied().unwrap_or_default();
            if new > 0 {
                *more.entry(reason.clone()).or_default() += new;
            }
        }
        self.dropped = counts;
        // A connection that the kernel has forgotten is a new one when it comes again.
        if !more.is_empty() || !self.refused.is_empty() {
            self.report_refused().await;
        }
        if !more.is_empty() {
            self.report(KernelReport::Dropped(more)).await;
        }
    }

    /// Reports the connections that were refused for the first time.
    async fn report_refused(&mut self) {
        let Ok(refused) = self.fastpath.firewall.refused() else { return };
        let before = std::mem::replace(&mut self.refused, refused);
        let connections: Vec<_> = self.refused.difference(&before).take(REFUSED_LIMIT).copied().collect();
        if !connections.is_empty() {
            self.report(KernelReport::Refused { time: clock::timestamp(), connections }).await;
        }
    }

    /// Reports an address that the bridge has learned or forgotten on a local port, or all of them if news was lost.
    async fn report_address(&self, change: AddressChange) {
        match change {
            AddressChange::Learned { mac, port: _ } => {
                self.report(KernelReport::Learned { mac, there: true }).await
            }
            AddressChange::Forgotten { mac } => {
                self.report(KernelReport::Learned { mac, there: false }).await
            }
            AddressChange::Lost => {
                for mac in self.fastpath.learned().await.unwrap_or_default().into_keys() {
                    self.report(KernelReport::Learned { mac, there: true }).await;
                }
            }
        }
    }

    /// Writes the forwarding entries again that the kernel would otherwise remove because of their age.
    async fn refresh(&mut self) {
        self.refresh_at = Instant::now() + Fastpath::REFRESH_INTERVAL;
        if let Err(error) = self.fastpath.refresh(&self.desired.links(true)).await {
            tracing::debug!(%error, "forwarding entries cannot be refreshed");
            self.converge_at = Instant::now();
        }
    }

    async fn report(&self, report: KernelReport) {
        self.send(Answer::Report(report)).await;
    }

    async fn send(&self, answer: Answer) {
        // The queue is closed only when the control loop has ended.
        let _ = self.outbox.send(answer).await;
    }
}
