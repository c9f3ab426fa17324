//! The reconciler: the task that keeps the kernel in the desired state.
//!
//! ```text
//!  updates ────────────────────────┬──► Changed ──► apply ──► status ──► the job queued after these updates, if any
//!  netlink notifications, timers ──┘
//! ```
//!
//! Queued updates are applied as one batch, so removing two hundred containers takes hardly longer
//! than removing one. The other jobs are one-off operations, such as connecting a container.
//!
//! The event loop must never wait for the reconciler, so the job queue is unbounded; in practice
//! the numbers of peers and calls limit it. The reconciler may wait for the event loop.

mod drops;
mod entries;
mod inspect;
mod monitors;
mod routing;
mod tables;

use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use weft_api::{ApiError, Descriptors, Diagnosis, Finding, Problem, Response, Severity};
use weft_fastpath::{
    Component, ContainerLink, EntryChanges, Error, Fastpath, Fdb, KernelNotification, PortId,
    Problems, Underlay, UplinkPort, attach,
};
use weft_gossip::io::supervisor::Supervised;

use super::firewall_watch::{FirewallReport, FirewallWatch};
use super::host::Listening;
use crate::api::CallId;
use crate::reconcile::{
    Changed, DesiredKernel, Inspection, KernelReport, KernelStatus, KernelUpdate,
};
use drops::Drops;
use entries::EntryUpkeep;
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
) -> std::io::Result<(mpsc::UnboundedSender<Job>, mpsc::Receiver<Answer>)> {
    let (jobs, inbox) = mpsc::unbounded_channel();
    let (outbox, answers) = mpsc::channel(ANSWERS);
    let mut status = KernelStatus::default();
    status.problems.set(
        Component::Sockets,
        listening.taken.problems(&desired.local.host),
    );
    let reconciler = Reconciler {
        drops: Drops::new(&fastpath.firewall),
        fastpath,
        desired,
        // The daemon has just compared the entries.
        changed: Changed {
            entries: false,
            ..Changed::everything()
        },
        entries: EntryUpkeep::new(),
        firewall_revision: None,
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
    desired: DesiredKernel,
    /// The parts of the kernel state that may differ from `desired`.
    changed: Changed,
    /// The last reported status.
    status: KernelStatus,
    listening: Listening,
    monitors: Monitors,
    entries: EntryUpkeep,
    /// The revision of other firewalls that our rules take into account, if any.
    firewall_revision: Option<u32>,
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
                Some(Job::Teardown(call)) => return self.tear_down(call).await,
                Some(Job::Update(_)) | None => {}
            }
            // Not `biased`, so that a burst of jobs cannot starve the correction of drift.
            tokio::select! {
                Some(next) = inbox.recv() => job = Some(next),
                wakeup = self.monitors.next(&self.desired) => self.handle_wakeup(wakeup).await,
                step = self.entries.next() => {
                    let mut status = self.status.clone();
                    self.entries.run(step, &self.fastpath, &self.desired, &mut status.problems).await;
                    self.report_status(status).await;
                }
                () = supervised.answer_pings() => {}
            }
        }
    }

    /// Applies the changed parts of the desired state, and reports the result.
    async fn apply_changes(&mut self, mut status: KernelStatus) {
        let changed = std::mem::take(&mut self.changed);
        if (changed.tables || changed.links) && !changed.other_firewalls {
            // New rules may need others in the FORWARD chains. These follow with the notification.
            self.firewall_revision = None;
        }
        let may_differ = apply(&mut self.fastpath, &self.desired, &changed, &mut status).await;
        self.entries
            .dump_if(may_differ, &self.fastpath, &mut status.problems)
            .await;
        self.report_status(status).await;
    }

    /// Reports the status if it has changed, and schedules a retry if a component that Weft owns
    /// has failed.
    async fn report_status(&mut self, status: KernelStatus) {
        if status.problems.iter().any(|(part, _)| part.is_ours()) {
            self.monitors.resync_within(RETRY_INTERVAL);
        }
        if status != self.status {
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
            let made = attach(
                &mut self.fastpath,
                link,
                descriptors.netns.as_fd(),
                descriptors.netlink,
            )
            .await;
            result = made.map_err(|error| error.to_string());
        }
        self.report(KernelReport::Attached(
            call,
            result.map_err(ApiError::failed),
        ))
        .await;
    }

    /// Checks that a container's policies, anti-spoofing rules and published ports, if it has any,
    /// are in the kernel.
    fn check_rules(&self, link: &ContainerLink) -> Result<(), String> {
        let port = PortId::new(&link.id, &link.ifname).map_err(|error| error.to_string())?;
        let host_veth = self.fastpath.bridge().host_veth(&port);
        let enforcement = &self.desired.local.enforcement;
        let is_closed = enforcement
            .permits()
            .is_some_and(|permits| !permits.ports.contains(&host_veth));
        if is_closed || enforcement.isolates(&host_veth) {
            self.status.check(Component::Policies)?;
        }
        if self
            .desired
            .local
            .rules
            .spoof_checks
            .contains_key(&host_veth)
        {
            let checked = self.status.check(Component::PortRules);
            checked.map_err(|error| {
                format!("the container cannot be limited to its own addresses: {error}")
            })?;
        }
        if self
            .desired
            .local
            .rules
            .nat
            .containers
            .get(&host_veth)
            .is_some_and(|own| !own.ports.is_empty())
        {
            self.status.check(Component::HostPorts)?;
        }
        Ok(())
    }

    /// Adds the host checks to a diagnostic call's result, and sends the reply.
    async fn inspect(&mut self, call: CallId, mut inspection: Inspection, peers: &[IpAddr]) {
        if let Inspection::Doctor(lines) = &mut inspection {
            self.refresh_doctor_lines(lines).await;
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
    async fn refresh_doctor_lines(&mut self, diagnosis: &mut Diagnosis) {
        let changed = Changed {
            settings: true,
            routes: true,
            inner_mtus: true,
            ..Changed::default()
        };
        let mut status = self.status.clone();
        apply(&mut self.fastpath, &self.desired, &changed, &mut status).await;
        let (before, after) = (self.status.lines(), status.lines());
        self.report_status(status).await;
        let [before, after] =
            [before, after].map(|lines| Diagnosis::new(lines, &self.desired.local.host.nickname));
        diagnosis
            .problems
            .retain(|one| after.problems.contains(one) || !before.problems.contains(one));
        let new = after
            .problems
            .into_iter()
            .filter(|one| !before.problems.contains(one));
        diagnosis.add(new.map(Finding::from), &self.desired.local.host.nickname);
    }

    async fn tear_down(&mut self, call: CallId) {
        let errors = self.fastpath.teardown().await.errors;
        self.send(Answer::TornDown(
            call,
            errors.iter().map(ToString::to_string).collect(),
        ))
        .await;
    }

    /// Handles a notification or a timer. Most of them only mark parts of the kernel as changed.
    async fn handle_wakeup(&mut self, wakeup: Wakeup) {
        match wakeup {
            Wakeup::Notifications(all) => all.into_iter().for_each(|notification| {
                self.desired
                    .handle_notification(notification, &mut self.changed)
            }),
            Wakeup::Nftables => {
                let before = std::mem::replace(
                    &mut self.firewall_revision,
                    self.fastpath.firewall.foreign_revision(),
                );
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
            Wakeup::Resync => {
                let entries = self.entries.is_due(&self.desired, &self.status.problems);
                // Leave routes out of the resync: a host may have a million routes, and route
                // notifications are reliable.
                self.changed = Changed {
                    routes: false,
                    entries,
                    ..Changed::everything()
                };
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
        self.changed.vips = self
            .fastpath
            .vips
            .renew(&host.rules.vips, |held| held.needs_router)
            .await
            .is_err();
        for report in self
            .drops
            .read(&mut self.fastpath.firewall, &host.enforcement)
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

/// Applies the whole desired state before the reconciler starts. `found` has the entries that the
/// previous run left.
///
/// # Errors
/// Fails if the entries cannot be read again. Every other failure is a problem in the status.
pub async fn apply_first(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    mut found: Fdb,
) -> Result<KernelStatus, Error> {
    let mut status = KernelStatus::default();
    if apply(
        fastpath,
        desired,
        &Changed {
            entries: false,
            ..Changed::everything()
        },
        &mut status,
    )
    .await
    {
        found = fastpath.entries.dump().await?.finish().await?;
    }
    entries::compare_entries(fastpath, desired, found, &mut status.problems).await;
    Ok(status)
}

/// Applies the desired state to the changed parts of the kernel, and updates their status. A part
/// that fails does not stop the others. The order is fixed:
///
/// 1. Container links are removed or taken down, while their anti-spoofing rules and policies are
///    still in place.
/// 2. VIPs move, because clients are waiting. Their rules were written earlier.
/// 3. Our nftables tables: the source filter before the VXLAN device, and a container's rules
///    before its link.
/// 4. Interfaces, addresses and FDB entries.
/// 5. New permits, once the rules are written and the bridge passes packets to them.
/// 6. Native routing, which needs the interfaces.
/// 7. Host prerequisites: other firewalls, addresses, routes and sysctls.
///
/// Returns whether the FDB and neighbour entries may still differ, which takes a dump to find out.
async fn apply(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    changed: &Changed,
    status: &mut KernelStatus,
) -> bool {
    disconnect_ports(fastpath, changed, &mut status.problems).await;
    if changed.vips && !changed.links {
        write_vips(fastpath, desired, status).await;
    }
    let mut is_unguarded = false;
    let mut writes_tables =
        shares_have_changed(fastpath, changed) || changed.tables || changed.links;
    if changed.settings {
        writes_tables |= fastpath.firewall.update_saved_ruleset();
    }
    writes_tables |= routing::observe(fastpath, desired, changed, status).await;
    // If a partial write fails, the full write reports the error.
    if changed.backends && !writes_tables {
        writes_tables = status.problems.of(Component::Policies).is_some()
            || tables::write_backends(fastpath, desired).is_err();
    } else if changed.address_sets && !writes_tables {
        writes_tables = tables::write_address_sets(fastpath, desired).is_err();
    }
    if writes_tables {
        tables::write(fastpath, desired, &mut status.problems);
        is_unguarded = status.has_vxlan && status.problems.of(Component::SourceFilter).is_some();
    }
    if writes_tables || changed.backends {
        delete_stale_flows(fastpath, desired).await;
    }
    let mut lacks_entries = false;
    // Skip the incremental FDB update while the VXLAN device is missing: all FDB entries are
    // written when the device is created.
    let changes = desired.entry_changes(changed);
    if changes != EntryChanges::default() && status.problems.of(Component::Fastpath).is_none() {
        lacks_entries = fastpath.entries.write(&changes).await.is_err();
    }
    // A link sync also removes the VXLAN device if its source filter is missing, and recreates the
    // device if FDB entries could not be written.
    let mut entries_may_differ = changed.entries;
    if changed.links || is_unguarded || lacks_entries {
        if write_links(fastpath, desired, status).await {
            fastpath.native.uplinks_changed();
            entries_may_differ = true;
        }
        if lacks_entries {
            entries_may_differ |= fastpath.write_entries(&changes).await.is_err();
        }
        write_vips(fastpath, desired, status).await;
    }
    if writes_tables {
        tables::grant_permits(fastpath, desired, status);
        if status.check(Component::Policies).is_ok() {
            status.vips.clone_from(&desired.local.rules.vips.closed);
        }
    }
    routing::keep_guard(fastpath, desired, changed, &mut status.problems).await;
    correct_arp_caches(fastpath, desired, changed).await;
    discover_interfaces(fastpath, desired, changed, status).await;
    write_native(fastpath, desired, changed, status).await;
    maintain_prerequisites(fastpath, desired, changed, &mut status.problems).await;
    if changed.inner_mtus {
        let problems = match fastpath.inspector().inner_mtus().await {
            Ok(actual) => desired.local.mtu_problems(&actual),
            Err(error) => vec![Problem {
                severity: Severity::Warning,
                ..error.into()
            }],
        };
        status.problems.set(Component::InnerMtu, problems);
    }
    entries_may_differ
}

/// Removes or takes down container links. `weft doctor` lists a link that cannot be removed as a
/// leftover.
async fn disconnect_ports(fastpath: &mut Fastpath, changed: &Changed, problems: &mut Problems) {
    problems.set(
        Component::Removal,
        fastpath.detach_all(&changed.gone).await.into_values(),
    );
    for port in changed.down.difference(&changed.gone) {
        if let Err(error) = fastpath.set_port_up(&port.id, &port.ifname, false).await {
            tracing::warn!(%port, %error, "failed to take down a container's bridge port");
        }
    }
}

/// Corrects the ARP caches of the containers and of the host, where addresses may have moved.
async fn correct_arp_caches(fastpath: &Fastpath, desired: &DesiredKernel, changed: &Changed) {
    for (address, mac) in &changed.neighbours {
        fastpath.announce_neighbour(&desired.local.links, *address, *mac);
    }
    let unpinned = desired.unpinned_macs(changed);
    if !unpinned.is_empty()
        && let Err(error) = fastpath.entries.forget_resolved(&unpinned).await
    {
        tracing::warn!(%error, "failed to remove old ARP entries; the next resync tries again");
    }
}

/// Whether conntrack occupancy has crossed a threshold, which changes the per-container limits.
fn shares_have_changed(fastpath: &mut Fastpath, changed: &Changed) -> bool {
    let have_changed = changed.settings && fastpath.firewall.update_conntrack_limits();
    fastpath.discovery.is_due |= have_changed;
    have_changed
}

/// Deletes the conntrack entries that contradict the current NAT rules.
async fn delete_stale_flows(fastpath: &mut Fastpath, desired: &DesiredKernel) {
    let firewall = &mut fastpath.firewall;
    if let Err(error) = firewall
        .conntrack
        .delete_stale(&desired.local.rules, &firewall.routing)
        .await
    {
        tracing::warn!(%error, "failed to delete stale conntrack entries; connections may outlive \
                                their container");
    }
}

/// Compares all interfaces and addresses with the desired state, and corrects the differences.
/// Returns whether the bridge or an uplink was changed or has recovered, so that it may lack
/// entries.
async fn write_links(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    status: &mut KernelStatus,
) -> bool {
    let health = |status: &KernelStatus| {
        [Component::Bridge, Component::Fastpath].map(|part| status.problems.of(part).is_none())
    };
    let before = health(status);
    let no_filter = status.problems.of(Component::SourceFilter).cloned();
    let result = fastpath
        .converge_links(&desired.interfaces(no_filter.is_none()))
        .await;
    if let Ok(report) = &result
        && desired.vni.is_some()
    {
        let obstacle = no_filter.or_else(|| {
            report
                .no_vxlan
                .get(&Underlay::V4)
                .cloned()
                .map(Problem::from)
        });
        status.has_vxlan = obstacle.is_none();
        status.problems.set(
            Component::Fastpath,
            obstacle.map(|cause| desired.vxlan_problem(cause)),
        );
        if let Some(error) = report.no_vxlan.get(&Underlay::V6)
            && status.has_vxlan
        {
            tracing::warn!(%error, "VXLAN is unavailable for IPv6 peers");
        }
    }
    let bridge = fastpath.bridge();
    let has_entries = |link: &str| {
        link == bridge.as_str()
            || UplinkPort::ALL
                .iter()
                .any(|port| bridge.uplink(*port) == link)
    };
    let was_changed = result
        .iter()
        .flat_map(|report| &report.changes.links)
        .any(|change| has_entries(change.link()));
    status.problems.set(Component::Bridge, result.err());
    if let Ok(underlay) = fastpath.inspector().underlay().await {
        status.underlay = Some(underlay);
    }
    status.links = fastpath.attached_links().await.ok().map(Vec::from_iter);
    was_changed || health(status) != before
}

async fn write_vips(fastpath: &mut Fastpath, desired: &DesiredKernel, status: &mut KernelStatus) {
    let result = fastpath.vips.converge(&desired.local.rules.vips).await;
    status.nics = match &result {
        Ok(nics) => nics.clone(),
        Err(_) => fastpath.vips.nics().await.ok(),
    };
    status.problems.set(Component::VipAddresses, result.err());
    let result = fastpath
        .subnets
        .converge(&desired.local.rules.subnets)
        .await;
    status.problems.set(Component::SubnetRoutes, result.err());
}

/// Discovers the containers' non-Weft interfaces after a link change. Policies, conntrack limits
/// and VIPs need the addresses of those interfaces, which are assigned after the link appears, so
/// discovery is repeated at the next poll.
async fn discover_interfaces(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    changed: &Changed,
    status: &mut KernelStatus,
) {
    let has_rules = desired.local.enforcement.has_tables()
        || desired.local.rules.vips.has_ingress_or_egress()
        || !desired.local.rules.subnets.routes.is_empty();
    let needs_addresses = has_rules || fastpath.firewall.conntrack_limits().is_some();
    let discovery = &mut fastpath.discovery;
    if changed.links || (changed.settings && std::mem::take(&mut discovery.is_due)) {
        match discovery.scan(needs_addresses).await {
            Ok(found) => status.others = found,
            Err(error) => {
                tracing::warn!(%error, "failed to list the containers' non-Weft interfaces")
            }
        }
    }
    discovery.is_due |= needs_addresses && (changed.links || changed.tables);
}

/// Writes or removes the native routing rules. Native routing requires VXLAN for the packets that
/// it does not carry.
async fn write_native(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    changed: &Changed,
    status: &mut KernelStatus,
) {
    if !changed.native() {
        return;
    }
    if status.has_vxlan
        && !changed.entries
        && let Some([before, after]) = desired.native_change(changed)
        && let Some(nic) = fastpath.native.update(&before, &after).await
    {
        status.nic = Some(nic);
        return;
    }
    match desired.native() {
        Some(native) if status.has_vxlan => {
            let nic = fastpath.native.converge(&native).await;
            status.nic = nic.clone().ok();
            status.problems.set(Component::Native, nic.err());
        }
        Some(_) => {}
        None => {
            if let Err(error) = fastpath.native.remove() {
                tracing::warn!(%error, "failed to remove the native routing rules; natively routed \
                                        packets are still accepted");
            }
        }
    }
}

/// Maintains the host prerequisites that Weft does not own: other firewalls, addresses, routes and
/// sysctls.
async fn maintain_prerequisites(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    changed: &Changed,
    problems: &mut Problems,
) {
    if changed.other_firewalls {
        let report = fastpath
            .firewall
            .forward
            .converge(&desired.local.rules)
            .await;
        problems.set(Component::OtherFirewalls, report.unmet);
    }
    let (prerequisites, needs) = (&mut fastpath.prerequisites, desired.needs());
    let or_error =
        |found: Result<Vec<Problem>, Error>| found.unwrap_or_else(|error| vec![error.into()]);
    if changed.links {
        problems.set(
            Component::OtherAddresses,
            or_error(prerequisites.keep_addresses(&needs).await),
        );
    }
    // The kernel sends no notification for IPv4 routes that are removed with their interface.
    if changed.routes || changed.links {
        problems.set(
            Component::RangeGuard,
            prerequisites.guard_ranges(&needs).await.err(),
        );
    }
    if changed.routes || (changed.links && problems.of(Component::Routes).is_some()) {
        problems.set(
            Component::Routes,
            or_error(prerequisites.keep_routes(&needs).await),
        );
    }
    if changed.settings || changed.links {
        routing::keep_forwarding(fastpath, desired, &needs, problems).await;
        let warnings = fastpath.firewall.warnings();
        problems.set(
            Component::Settings,
            fastpath
                .prerequisites
                .keep_settings(&needs)
                .await
                .into_iter()
                .chain(warnings),
        );
    }
}
