//! A model of the router's reconciler (`reconcile/io/reconciler.rs`). It runs jobs in order, and a
//! full reconcile pass after a change.

use std::time::Duration;

use weft_api::{ApiError, Code, Problem};
use weft_fastpath::{AttachedLink, Component, ContainerLink};
use weft_router::api::CallId;
use weft_router::reconcile::{Changed, KernelReport, KernelStatus, KernelUpdate};

use super::host::{Effect, Host, QUEUE};

/// How long a job takes.
const JOB: Duration = Duration::from_micros(300);
/// The delay of a reconcile pass after a change, and the interval between periodic passes.
const RECONCILE_DELAY: Duration = Duration::from_millis(25);
const UPKEEP_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between passes while the VXLAN device cannot be created.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A job for the reconciler.
#[derive(Debug)]
pub(super) enum Job {
    Update(KernelUpdate),
    Connect(CallId, Box<ContainerLink>),
}

impl Host {
    pub(super) fn send_report(&mut self, report: KernelReport) {
        self.later(QUEUE, |host| {
            host.control(|node, time| node.handle_kernel(report, time))
        });
    }

    /// Queues a job for the reconciler.
    pub(super) fn enqueue(&mut self, job: Job) {
        self.trace(&job);
        if let Some(router) = &mut self.router {
            router.kernel_jobs.push_back(job);
            if !std::mem::replace(&mut router.kernel_is_busy, true) {
                self.next_job();
            }
        }
    }

    /// Starts the next job. Consecutive updates of the desired state are applied together.
    fn next_job(&mut self) {
        let takes = JOB + self.kernel_delay;
        let Some(router) = &mut self.router else {
            return;
        };
        match router.kernel_jobs.pop_front() {
            None => router.kernel_is_busy = false,
            Some(Job::Update(first)) => {
                let mut updates = vec![first];
                while let Some(Job::Update(next)) = router
                    .kernel_jobs
                    .pop_front_if(|job| matches!(job, Job::Update(_)))
                {
                    updates.push(next);
                }
                self.later(takes, |host| {
                    host.apply(updates);
                    host.next_job();
                });
            }
            Some(Job::Connect(call, link)) => {
                // A crash between the two steps leaves a half-created link.
                let half = link.clone();
                self.later(takes / 2, move |host| drop(host.kernel.make_link(&half)));
                self.later(takes, move |host| {
                    let made = host
                        .kernel
                        .make_link(&link)
                        .map(|()| host.kernel.finish_link(&link.id));
                    host.send_report(KernelReport::Attached(call, made.map_err(ApiError::failed)));
                    host.links_changed();
                    host.next_job();
                });
            }
        }
    }

    fn apply(&mut self, updates: Vec<KernelUpdate>) {
        let Some(router) = &mut self.router else {
            return;
        };
        let mut changed = Changed::default();
        for update in updates {
            router.applied = update.generation;
            router.desired.add(update, &mut changed);
        }
        changed
            .gone
            .iter()
            .for_each(|port| self.kernel.remove_link(&port.id));
        changed
            .down
            .iter()
            .for_each(|port| self.kernel.set_port(&port.id, false));
        self.kernel.enforce(&router.desired.local.enforcement);
        // Without the VXLAN device, the next pass writes the entries.
        if !self.launch.fastpath || self.launch.has_vxlan {
            changed.links |= !self
                .kernel
                .change_entries(&changed, &router.desired, self.now);
        }
        if changed.native() {
            self.write_native();
        }
        if !changed.gone.is_empty() || !changed.down.is_empty() {
            self.links_changed();
        }
        if changed.links {
            self.reconcile()
        } else {
            self.send_report(self.status(None))
        }
    }

    /// Returns the report about the last kernel update.
    fn status(&self, links: Option<Vec<AttachedLink>>) -> KernelReport {
        let applied = self.router.as_ref().map_or(0, |router| router.applied);
        let has_vxlan = self.launch.fastpath && self.launch.has_vxlan;
        let mut status = KernelStatus {
            applied,
            has_vxlan,
            links,
            nic: self.nic(),
            ..KernelStatus::default()
        };
        if let Some(router) = &self.router {
            status.policy_hash = router.desired.local.policy_hash;
            status.vips = router.desired.local.rules.vips.translated();
            status.nics = self.lan_nics();
        }
        if self.launch.fastpath && !has_vxlan {
            status.problems.set(
                Component::Fastpath,
                [Problem::error(Code::VxlanFailed, "weft-vx", "no VXLAN", "")],
            );
        }
        KernelReport::Applied(status)
    }

    /// Schedules a reconcile pass after a change to container links.
    pub(super) fn links_changed(&mut self) {
        self.effects.push_back(Effect::LinksChanged);
        let router = self.router.as_mut();
        if router.is_some_and(|router| !std::mem::replace(&mut router.reconcile_scheduled, true)) {
            self.later(RECONCILE_DELAY, Self::reconcile);
        }
    }

    /// Runs a full reconcile pass and reports the result to the control plane.
    fn reconcile(&mut self) {
        let Some(router) = &mut self.router else {
            return;
        };
        router.reconcile_scheduled = false;
        if let Err(error) = self
            .kernel
            .converge(&router.desired, self.launch.has_vxlan, self.now)
        {
            return self.effects.push_back(Effect::Broken(error));
        }
        self.write_native();
        self.send_report(self.status(Some(self.kernel.attached_links())));
        self.effects.push_back(Effect::LinksChanged);
    }

    /// Periodic work: reconciles, refreshes FDB entries and saves the peer directory.
    pub(super) fn run_periodic_work(&mut self) {
        self.reconcile();
        let time = self.time();
        let Some(router) = &mut self.router else {
            return;
        };
        self.kernel
            .refresh(&router.desired.links(self.launch.has_vxlan), self.now);
        if let Some(directory) = router.node.poll_directory(time) {
            self.disk.directory = directory;
        }
        let whole = self.launch.has_vxlan || !self.launch.fastpath;
        self.later(
            if whole {
                UPKEEP_INTERVAL
            } else {
                RETRY_INTERVAL
            },
            Self::run_periodic_work,
        );
    }
}
