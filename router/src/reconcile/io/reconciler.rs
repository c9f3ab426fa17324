//! The reconciler: the task that keeps the kernel in the desired state.
//!
//! ```text
//!  updates ────────────────────────┬──► Changed ──► apply ──► status ──► the job queued after
//!  netlink notifications, timers ──┘                                     these updates, if any
//! ```
//!
//! Queued updates are applied as one batch, so removing two hundred containers takes hardly longer
//! than removing one. The other jobs are one-off operations, such as connecting a container.
//!
//! The event loop must never wait for the reconciler, so the job queue is unbounded; in practice
//! the numbers of peers and calls limit it. The reconciler may wait for the event loop.

mod apply;
mod drops;
mod entries;
mod flow_cache;
mod inspect;
mod latch;
mod monitors;
mod routing;
mod tables;

use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use weft_api::{ApiError, Descriptors, Diagnosis, Finding, Response};
use weft_cache::Cache;
use weft_fastpath::{Component, ContainerLink, Fastpath, KernelNotification, PortId, attach};
use weft_gossip::io::supervisor::Supervised;

use super::firewall_watch::{FirewallReport, FirewallWatch};
use super::host::Listening;
use crate::api::CallId;
use crate::reconcile::{
    Changed, DesiredKernel, Inspection, KernelReport, KernelStatus, KernelUpdate,
};
pub use apply::apply_first;
use apply::{apply, check_interfaces};
use drops::Drops;
use entries::{EntryUpkeep, Step};
use monitors::{Monitors, Wakeup};
pub(crate) use tables::disable_unguarded_vxlan;

/// The capacity of the channel to the event loop. When it is full, the reconciler waits.
const ANSWERS: usize = 256;
/// The delay before a resync after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long to keep the FDB entries that the previous run left for peers that are not known yet. If
/// one of those peers still exists, its gossip record arrives within this time.
const INHERITED_TIMEOUT: Duration = Duration::from_secs(60);
/// How long one pass may take before it counts as a hang. Large transactions are slow, the kernel's
/// locks may be busy, and traffic flows meanwhile.
const LONGEST_PASS: Duration = Duration::from_secs(60);

/// A message to the reconciler.
#[derive(Debug)]
pub enum Job {
    /// Merge this update into the desired state and apply it.
    Update(KernelUpdate),
    /// Connect a container, using the given descriptors of its network namespace.
    Connect(CallId, Box<ContainerLink>, Descriptors),
    /// Run the host checks for a diagnostic call and reply. The path MTU is checked towards the
    /// given peer addresses.
    Inspect(CallId, Inspection, Vec<IpAddr>),
    /// Look at all that has changed in the kernel until now, report, and then answer with this
    /// number.
    CatchUp(u64),
    /// Remove all of Weft's kernel objects, and exit.
    Teardown(CallId),
}

/// A message from the reconciler.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most messages are the large one")]
pub enum Answer {
    /// A report for the control plane.
    Report(KernelReport),
    /// The answer to a call.
    Inspected(CallId, Result<Response, ApiError>),
    /// The reports before this one cover the [`Job::CatchUp`] with this number.
    CaughtUp(u64),
    /// The teardown has finished, with these errors.
    TornDown(CallId, Vec<String>),
}

/// Starts the reconciler on its own thread, because nftables transactions block in the system call
/// and are slow for large policies. The thread exits when the returned receiver is dropped; runtime
/// shutdown waits for the thread.
///
/// # Errors
/// Fails if its runtime cannot be created, which means that the process is out of file descriptors.
pub fn spawn(
    fastpath: Fastpath,
    desired: DesiredKernel,
    listening: Listening,
    firewalls: FirewallWatch,
    cache: Cache,
) -> std::io::Result<(mpsc::UnboundedSender<Job>, mpsc::Receiver<Answer>)> {
    let (jobs, inbox) = mpsc::unbounded_channel();
    let (outbox, answers) = mpsc::channel(ANSWERS);
    let mut status = KernelStatus::default();
    status.problems.set(
        Component::Sockets,
        listening.taken.problems(&desired.local.host),
    );
    status
        .problems
        .set(Component::FlowCache, flow_cache::problem(&cache));
    flow_cache::set_peers(&cache, &desired);
    let reconciler = Reconciler {
        drops: Drops::new(&fastpath.firewall),
        fastpath,
        cache,
        desired,
        // `apply_first` has just compared the FDB and neighbour entries.
        changed: Changed {
            entries: false,
            ..Changed::everything()
        },
        entries: EntryUpkeep::new(),
        firewall_revision: None,
        is_forward_due: false,
        status,
        listening,
        monitors: Monitors::new(firewalls),
        inherited_until: Instant::now() + INHERITED_TIMEOUT,
        outbox,
    };
    let outbox = reconciler.outbox.clone();
    let work = async move {
        tokio::select! {
            biased;
            () = outbox.closed() => {}
            () = reconciler.run(inbox) => {}
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    tokio::task::spawn_blocking(move || runtime.block_on(work));
    Ok((jobs, answers))
}

struct Reconciler {
    fastpath: Fastpath,
    cache: Cache,
    desired: DesiredKernel,
    /// The parts of the kernel state that may differ from `desired`.
    changed: Changed,
    /// The last reported status.
    status: KernelStatus,
    listening: Listening,
    monitors: Monitors,
    entries: EntryUpkeep,
    /// The last value of `Firewall::foreign_revision`, which changes when another process writes to
    /// nftables. With `None`, the next notification counts as such a write.
    firewall_revision: Option<u32>,
    /// Whether the notification of our own transaction must trigger a check of the FORWARD chains
    /// of other firewalls.
    is_forward_due: bool,
    drops: Drops,
    /// When the FDB entries that an earlier run left for unknown peers expire.
    inherited_until: Instant,
    outbox: mpsc::Sender<Answer>,
}

impl Reconciler {
    async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<Job>) {
        let supervised = Supervised::task("the reconciler", LONGEST_PASS);
        self.start().await;
        let mut job = inbox.try_recv().ok();
        loop {
            let mut status = self.status.clone();
            while let Some(Job::Update(update)) = job {
                status.applied = update.generation;
                self.desired.add(update, &mut self.changed);
                job = inbox.try_recv().ok();
            }
            self.apply_changes(status).await;
            // Jobs run in order, so a container's rules are already applied when its `Connect` job
            // runs.
            match job.take() {
                Some(Job::Connect(call, link, descriptors)) => {
                    self.connect(call, &link, descriptors).await
                }
                Some(Job::Inspect(call, inspection, peers)) => {
                    self.inspect(call, inspection, &peers).await
                }
                Some(Job::CatchUp(number)) => self.catch_up(number).await,
                Some(Job::Teardown(call)) => return self.tear_down(call).await,
                Some(Job::Update(_)) | None => {}
            }
            // Not `biased`, so that a burst of jobs cannot starve the correction of drift.
            tokio::select! {
                Some(next) = inbox.recv() => job = Some(next),
                wakeup = self.monitors.next(&self.desired) => self.handle_wakeup(wakeup).await,
                step = self.entries.next() => self.maintain_entries(step).await,
                () = supervised.answer_pings() => {}
            }
        }
    }

    /// Applies the changed parts of the desired state, and reports the result.
    async fn apply_changes(&mut self, mut status: KernelStatus) {
        let mut changed = std::mem::take(&mut self.changed);
        if flow_cache::has_other_peers(&changed) {
            flow_cache::set_peers(&self.cache, &self.desired);
        }
        check_interfaces(&mut self.fastpath, &self.desired, &mut changed).await;
        // New rules may need new accept rules in the FORWARD chains of other firewalls.
        self.is_forward_due |= (changed.tables || changed.links) && !changed.other_firewalls;
        let may_differ = apply(&mut self.fastpath, &self.desired, &changed, &mut status).await;
        self.entries
            .dump_if(may_differ, &self.fastpath, &mut status.problems)
            .await;
        self.report_status(status).await;
    }

    /// Runs one step of the comparison or refresh of the FDB, and reports the result.
    async fn maintain_entries(&mut self, step: Step) {
        let mut status = self.status.clone();
        self.entries
            .run(step, &self.fastpath, &self.desired, &mut status.problems)
            .await;
        self.report_status(status).await;
    }

    /// Reports the status if it has changed, and schedules a retry if a component that Weft owns
    /// has failed.
    async fn report_status(&mut self, status: KernelStatus) {
        // Every pass ends here, and may have changed a verdict or a path.
        self.cache.invalidate();
        if status.problems.iter().any(|(part, _)| part.is_ours()) {
            self.monitors.resync_within(RETRY_INTERVAL);
        }
        if status != self.status {
            // The list of links is a snapshot, which later reports must not repeat.
            self.status = KernelStatus {
                links: None,
                ..status.clone()
            };
            self.report(KernelReport::Applied(status)).await;
        }
    }

    /// Connects a container and reports the result. Fails if the container's firewall rules are not
    /// installed.
    async fn connect(&mut self, call: CallId, link: &ContainerLink, descriptors: Descriptors) {
        let mut result = self.check_rules(link);
        if result.is_ok() {
            let netns = descriptors.netns.as_fd();
            let attached = attach(&mut self.fastpath, link, netns, descriptors.netlink).await;
            result = attached.map_err(|error| error.to_string());
        }
        if result.is_ok() {
            latch::cover_port(&mut self.fastpath, &self.desired, link).await;
        }
        let result = result.map_err(ApiError::failed);
        self.report(KernelReport::Attached(call, result)).await;
    }

    /// Checks that a container's policies, anti-spoofing rules and published ports, if it has any,
    /// are in the kernel.
    fn check_rules(&self, link: &ContainerLink) -> Result<(), String> {
        let port = PortId::new(&link.id, &link.ifname).map_err(|error| error.to_string())?;
        let host_veth = self.fastpath.bridge().host_veth(&port);
        let enforcement = &self.desired.local.enforcement;
        let rules = &self.desired.local.rules;

        let is_closed = enforcement
            .permits()
            .is_some_and(|permits| !permits.ports.contains(&host_veth));
        if is_closed || enforcement.isolates(&host_veth) {
            self.status.check(Component::Policies)?;
        }
        if rules.spoof_checks.contains_key(&host_veth) {
            let checked = self.status.check(Component::PortRules);
            checked.map_err(|error| {
                format!("the container cannot be limited to its own addresses: {error}")
            })?;
        }
        let nat = rules.nat.containers.get(&host_veth);
        if nat.is_some_and(|own| !own.ports.is_empty()) {
            self.status.check(Component::HostPorts)?;
        }
        Ok(())
    }

    /// Adds the host checks to a diagnostic call's result, and sends the reply.
    async fn inspect(&mut self, call: CallId, mut inspection: Inspection, peers: &[IpAddr]) {
        if let Inspection::Doctor(lines, reported) = &mut inspection {
            self.refresh_doctor_lines(lines, reported.clone()).await;
        }
        let result = inspect::answer(
            &self.fastpath,
            &self.desired,
            self.listening,
            inspection,
            peers,
        )
        .await;
        self.send(Answer::Inspected(call, result)).await;
    }

    /// Refreshes the lines of `weft doctor`, because the user may have just changed a sysctl, a
    /// route or an MTU.
    async fn refresh_doctor_lines(&mut self, diagnosis: &mut Diagnosis, before: Vec<Finding>) {
        let changed = Changed {
            settings: true,
            routes: true,
            inner_mtus: true,
            ..Changed::default()
        };
        let mut status = self.status.clone();
        apply(&mut self.fastpath, &self.desired, &changed, &mut status).await;
        let after = status.lines();
        self.report_status(status).await;

        // The diagnosis also has the control plane's problems, so only the difference is applied.
        let nickname = &self.desired.local.host.nickname;
        let before = Diagnosis::new(before, nickname);
        let after = Diagnosis::new(after, nickname);
        diagnosis
            .problems
            .retain(|one| after.problems.contains(one) || !before.problems.contains(one));
        let new = after
            .problems
            .into_iter()
            .filter(|one| !before.problems.contains(one));
        diagnosis.add(new.map(Finding::from), nickname);
    }

    /// Handles the pending notifications and reads the sysctls, because the user may have just
    /// changed the kernel.
    async fn catch_up(&mut self, number: u64) {
        for wakeup in self.monitors.pending() {
            self.handle_wakeup(wakeup).await;
        }
        self.changed.settings = true;
        // The discovery of interfaces relies on its repeat at the next poll.
        let is_discovery_due = self.fastpath.discovery.is_due;
        self.apply_changes(self.status.clone()).await;
        self.fastpath.discovery.is_due |= is_discovery_due;
        self.send(Answer::CaughtUp(number)).await;
    }

    async fn tear_down(&mut self, call: CallId) {
        let errors = self.fastpath.teardown().await.errors;
        self.cache.invalidate();
        let errors = errors.iter().map(ToString::to_string).collect();
        self.send(Answer::TornDown(call, errors)).await;
    }

    /// Handles a notification or a timer. Most of them only mark parts of the kernel as changed.
    async fn handle_wakeup(&mut self, wakeup: Wakeup) {
        match wakeup {
            Wakeup::Notifications(all) => {
                for notification in all {
                    if let KernelNotification::FilterRemoved(index) = notification {
                        self.fastpath.filters.observe(Some(index)).await;
                    }
                    self.desired
                        .handle_notification(notification, &mut self.changed);
                }
            }
            Wakeup::Nftables => {
                self.changed.other_firewalls |= std::mem::take(&mut self.is_forward_due);
                // Our own transactions cause notifications too, but leave this revision as it is.
                let before = self.firewall_revision;
                self.firewall_revision = self.fastpath.firewall.foreign_revision();
                if before.is_none() || before != self.firewall_revision {
                    self.desired
                        .handle_notification(KernelNotification::Firewall, &mut self.changed);
                }
            }
            Wakeup::Learned(macs) => {
                self.report(KernelReport::Learned {
                    macs,
                    is_complete: false,
                })
                .await
            }
            Wakeup::LearnedUnknown => self.report_all_learned().await,
            Wakeup::Firewalls(FirewallReport::Suspected) => self.changed.other_firewalls = true,
            Wakeup::Firewalls(FirewallReport::Confirmed(problems)) => {
                self.status.problems.set(Component::OtherChains, problems);
                self.report(KernelReport::Applied(self.status.clone()))
                    .await;
            }
            Wakeup::Firewalls(FirewallReport::Volatile(rules)) => {
                self.cache.restrain(rules.established, rules.unanswered);
            }
            Wakeup::Resync => {
                let entries = self.entries.is_due(&self.desired, &self.status.problems);
                // Leave routes out of the resync: a host may have a million routes, and route
                // notifications are reliable.
                self.changed = Changed {
                    routes: false,
                    entries,
                    ..Changed::everything()
                };
                self.fastpath.filters.observe(None).await;
                self.prepare_resync().await;
            }
            Wakeup::Refresh => self.entries.begin_refresh(&self.desired),
            Wakeup::Poll => self.poll().await,
        }
    }

    async fn start(&mut self) {
        if let Err(error) = self.fastpath.move_to_this_runtime() {
            tracing::warn!(%error, "failed to move netlink I/O to the reconciler thread; kernel \
                                    updates will be slower");
        }
        self.prepare_resync().await;
    }

    /// Opens any closed monitors, and drops the inherited FDB entries once they have expired.
    async fn prepare_resync(&mut self) {
        if self.monitors.open(&self.fastpath) {
            self.report_all_learned().await;
        }
        if self.inherited_until <= Instant::now() {
            self.desired.forget_inherited(&mut self.changed);
        }
    }

    /// Polls the state for which the kernel sends no notifications.
    async fn poll(&mut self) {
        let host = &self.desired.local;
        self.changed.settings = true;
        self.changed.inner_mtus = self.status.problems.of(Component::InnerMtu).is_some();
        // A VIP that works only while the router runs has a short address lifetime, so that the
        // kernel removes it if the process dies. Each poll renews it.
        let vips = &self.fastpath.vips;
        let renewal = vips.renew(&host.rules.vips, |held| held.needs_router).await;
        self.changed.vips = renewal.is_err();

        let firewall = &mut self.fastpath.firewall;
        for report in self
            .drops
            .read(firewall, &host.enforcement, &self.status.problems)
        {
            self.report(report).await;
        }
    }

    /// Reports all MAC addresses that the bridge has learned on local ports.
    async fn report_all_learned(&mut self) {
        match self.fastpath.entries.learned().await {
            Ok(all) => {
                let macs = all.into_keys().map(|mac| (mac, true)).collect();
                self.report(KernelReport::Learned {
                    macs,
                    is_complete: true,
                })
                .await;
            }
            Err(error) => {
                tracing::debug!(%error, "failed to list the learned MAC addresses");
                self.monitors.list_learned_after(RETRY_INTERVAL);
            }
        }
    }

    async fn report(&self, report: KernelReport) {
        self.send(Answer::Report(report)).await;
    }

    async fn send(&self, answer: Answer) {
        // The channel is closed only when the event loop has exited.
        let _ = self.outbox.send(answer).await;
    }
}
