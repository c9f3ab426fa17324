//! `weft-kube launch`: runs the router as a child, restarts it at once, and hands the node from pod
//! to pod.
//!
//! ```text
//!  check the settings ─► Successor ─► on trial ── passes ──► serving ◄───────────┐
//!                                      ▲   │ fails              │ a successor    │ it fails,
//!                 no other pod is left │   ▼                    ▼ asks           │ or dies
//!                                    LastResort              Standby ────────────┘
//! ```
//!
//! During a rollout a node has two pods, and the one that runs the router "has the node"
//! (`handover.rs`). The new router is on trial until it has worked as well as the old one
//! (`trial.rs`). Meanwhile the old pod stands by, and reports ready: otherwise Kubernetes would
//! delete it and go on to the next node.

use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::FutureExt as _;
use nix::sys::signal::{self, SIGTERM};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::signal::unix::Signal;
use tokio::time::{Instant, sleep, timeout};
use weft_api::{Client, Request, Response, Status};
use weft_kube::trial::{Predecessor, Trial, Verdict};

use super::handover::{Handover, Role};
use super::launcher::Launcher;
use super::pod_directory::PodDirectory;
use super::probe::Probe;
use super::router::Router;

/// The longest interval between two checks of the router.
const INTERVAL: Duration = Duration::from_secs(1);
/// The shortest one, while the router starts.
const START_INTERVAL: Duration = Duration::from_millis(20);
/// How long the router may take to answer a call, or to stop.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A router that has not answered for this long is killed.
const SILENCE_LIMIT: Duration = Duration::from_secs(60);
/// How long a deleted pod waits for its replacement. The manifest's grace period is longer.
const LINGER: Duration = Duration::from_secs(10);
/// After this many runs in a row that were shorter than [`SHORT_RUN`], each start waits for
/// [`INTERVAL`].
const QUICK_RESTARTS: u32 = 10;
const SHORT_RUN: Duration = Duration::from_secs(10);

/// Why this pod stops running the router.
enum Release {
    /// Kubernetes has deleted this pod.
    Terminated,
    /// Another pod has asked for the node.
    Replaced,
    /// The router has failed its trial for this reason, and a standby can take over.
    Failed(String),
}

/// One process of the router.
struct Run {
    start: Instant,
    last_answer: Option<Instant>,
}

impl Run {
    /// The time until the next check. It grows gradually, because a router finds some problems just
    /// after its first answer.
    fn interval(&self) -> Duration {
        match self.last_answer {
            Some(_) => (self.start.elapsed() / 2).clamp(START_INTERVAL, INTERVAL),
            None => START_INTERVAL,
        }
    }
}

/// The first process of the router's container.
pub(crate) struct Supervisor {
    launcher: Launcher,
    pod: PodDirectory,
    handover: Handover,
    probe: Probe,
    socket: PathBuf,
    router: Router,
    terminated: Signal,
    /// When a terminated pod stops waiting for its replacement.
    deadline: Option<Instant>,
    /// `None` once the router has passed.
    trial: Option<Trial>,
    /// How often the router has exited with a failure in this container. The router gets it in
    /// `WEFT_POD_CRASHES`, and exports it as a metric.
    crashes: u64,
    /// The number of runs in a row that were shorter than [`SHORT_RUN`].
    short_runs: u32,
}

impl Supervisor {
    pub(crate) fn new(
        launcher: Launcher,
        pod: PodDirectory,
        socket: PathBuf,
        terminated: Signal,
    ) -> Result<Self> {
        // An earlier container of this pod may have left its symlink to the router's socket.
        pod.unlink_router()?;
        Ok(Self {
            probe: Probe::serve(&pod.probe_socket())?,
            handover: Handover::beside(&socket),
            router: Router::new(socket.clone()),
            launcher,
            pod,
            socket,
            terminated,
            deadline: None,
            trial: Some(Trial::new(None, Instant::now().into_std())),
            crashes: 0,
            short_runs: 0,
        })
    }

    /// Runs until the pod is deleted. Fails if the router cannot start, so that the kubelet shows
    /// why.
    pub(crate) async fn run(mut self) -> Result<()> {
        self.probe
            .set_unready("waiting for the container `kube` to read the cluster: see its log");
        tokio::select! {
            saved = self.launcher.files.wait_for_settings() => saved?,
            _ = self.terminated.recv() => return Ok(()),
        }
        self.launcher.check()?;

        let mut role = Role::Successor;
        let mut own_settings = None;
        loop {
            let _lock = tokio::select! {
                lock = self.handover.acquire(role, &self.pod) => lock?,
                _ = self.terminated.recv() => return Ok(()),
            };
            // The node has come back from another pod. That pod has overwritten the saved settings,
            // and its settings may be why it failed.
            if let Some(own) = &own_settings
                && let Err(error) = self.launcher.files.restore(own)
            {
                tracing::warn!("{error:#}");
            }

            let release = self.serve().await;
            self.pod.unlink_router()?;
            own_settings = self.launcher.files.snapshot().ok();
            role = match release? {
                Release::Terminated => return Ok(()),
                Release::Replaced if self.trial.is_none() => self.stand_by(),
                Release::Replaced => self.give_up("another pod has asked for the node"),
                Release::Failed(reason) => self.give_up(&reason),
            };
            // A deleted pod does not wait for the node again.
            if self.deadline.is_some() {
                return Ok(());
            }
        }
    }

    fn stand_by(&self) -> Role {
        tracing::info!("a new pod takes over the node; this one stands by");
        self.probe.set_ready();
        Role::Standby
    }

    /// Makes this pod unready. It takes the node again only if no other pod is left, because each
    /// attempt may interrupt the node's traffic.
    fn give_up(&self, reason: &str) -> Role {
        let text = format!(
            "this pod has given the node back: {reason}; roll back, or delete this pod to try again"
        );
        tracing::error!("{text}");
        self.probe.set_unready(text);
        Role::LastResort
    }

    /// Keeps a router running for as long as this pod has the node.
    async fn serve(&mut self) -> Result<Release> {
        tracing::info!("this pod runs the router of the node");
        self.stop_unsupervised().await;
        if self.trial.is_some() {
            let predecessor = self.handover.predecessor();
            self.trial = Some(Trial::new(predecessor, Instant::now().into_std()));
        } else {
            self.handover.forget_predecessor();
        }
        self.pod.link_router(&self.socket)?;

        loop {
            let mut child = Command::from(self.launcher.command()?)
                .env("WEFT_POD_CRASHES", self.crashes.to_string())
                .kill_on_drop(true)
                .spawn()
                .context("cannot start the router")?;
            let mut run = Run {
                start: Instant::now(),
                last_answer: None,
            };
            let exit = tokio::select! {
                exit = child.wait() => exit?,
                release = self.watch(&mut run) => {
                    if let Some(release) = release? {
                        self.save_predecessor().await;
                        stop(&mut child).await?;
                        return Ok(release);
                    }
                    tracing::error!(
                        "the router has not answered for {SILENCE_LIMIT:?}: killing it"
                    );
                    child.start_kill()?;
                    child.wait().await?
                }
            };

            if let Some(release) = self.handle_exit(exit, &run) {
                return Ok(release);
            }
            if let Some(release) = self.poll_release() {
                return Ok(release);
            }
            self.back_off(exit, &run).await?;
        }
    }

    /// Delays the restart of a router that keeps ending. Fails if it does not even answer.
    async fn back_off(&mut self, exit: ExitStatus, run: &Run) -> Result<()> {
        self.short_runs = if run.start.elapsed() < SHORT_RUN {
            self.short_runs.saturating_add(1)
        } else {
            0
        };
        if self.short_runs > QUICK_RESTARTS {
            ensure!(
                run.last_answer.is_some(),
                "the router does not start ({exit})"
            );
            sleep(INTERVAL).await;
        }
        Ok(())
    }

    /// Stops a router that runs although this pod holds the lock. That happens if the old pod has
    /// no `--pod-dir`, and so takes no part in the handover.
    async fn stop_unsupervised(&self) {
        let Ok(status) = self.status().await else {
            return;
        };
        self.handover.save_predecessor(&Predecessor::from(&status));
        let client = Client::new(&self.socket).within(TIMEOUT);
        if client.call(&Request::Stop).is_ok() {
            client.wait_for_end(TIMEOUT);
        }
    }

    /// Saves the baseline for the next pod's trial. A silent router leaves an empty one: without
    /// any, the next router would pass as soon as it works.
    async fn save_predecessor(&self) {
        let predecessor = match self.status().await {
            Ok(status) => Predecessor::from(&status),
            Err(_) => Predecessor::default(),
        };
        self.handover.save_predecessor(&predecessor);
    }

    /// Checks the router until this pod must release the node; `None` if the router hangs.
    /// Cancel-safe.
    async fn watch(&mut self, run: &mut Run) -> Result<Option<Release>> {
        loop {
            sleep(run.interval()).await;
            if let Some(verdict) = self.check(run).await?
                && let Some(release) = self.handle_verdict(verdict)
            {
                return Ok(Some(release));
            }
            if let Some(release) = self.poll_release() {
                return Ok(Some(release));
            }
            let silence = run.last_answer.unwrap_or(run.start).elapsed();
            if silence > SILENCE_LIMIT {
                return Ok(None);
            }
        }
    }

    /// Asks the router for its health. Returns a verdict while it is on trial, and otherwise
    /// updates the readiness probe. The answer lists why the router is not ready (`obstacles`).
    async fn check(&mut self, run: &mut Run) -> Result<Option<Verdict>> {
        let answer = timeout(TIMEOUT, self.router.call(Request::Health)).await;
        let Ok(Ok(Response::Done(obstacles))) = answer else {
            return Ok(self.handle_outage("the router does not answer".to_owned()));
        };
        run.last_answer = Some(Instant::now());

        // This mark lets the container `plugin` install our CNI plugin. The old plugin must stay
        // while a standby may bring the old router back. Without a standby, new pods need not wait
        // for the end of the trial.
        if obstacles.is_empty() && (self.trial.is_none() || !self.handover.has_standby()) {
            self.pod.mark_serving()?;
        }
        if self.trial.is_none() {
            match obstacles.first() {
                None => self.probe.set_ready(),
                Some(obstacle) => self.probe.set_unready(obstacle),
            }
            return Ok(None);
        }

        let status = match self.status().await {
            Ok(status) => status,
            Err(error) => return Ok(self.handle_outage(error.to_string())),
        };
        let Some(trial) = &mut self.trial else {
            return Ok(None);
        };
        let verdict = trial.handle_status(&status, Instant::now().into_std());
        Ok(Some(verdict))
    }

    async fn status(&self) -> Result<Status> {
        timeout(TIMEOUT, self.router.status())
            .await
            .context("the router does not answer")?
    }

    fn handle_outage(&mut self, reason: String) -> Option<Verdict> {
        self.probe.set_unready(&reason);
        let trial = self.trial.as_mut()?;
        Some(trial.handle_outage(reason, Instant::now().into_std()))
    }

    fn handle_verdict(&mut self, verdict: Verdict) -> Option<Release> {
        match verdict {
            Verdict::Failed(reason) if self.handover.has_standby() => {
                return Some(Release::Failed(reason));
            }
            // Without a standby, a router that has failed is better than none.
            Verdict::Failed(reason) | Verdict::Pending(reason) => self.probe.set_unready(reason),
            Verdict::Passed => {
                self.trial = None;
                self.handover.forget_predecessor();
                self.probe.set_ready();
            }
        }
        None
    }

    /// Reports the router's exit to the probe and the trial. Exit code 0 is no crash: the router
    /// was asked to restart, or was reset.
    fn handle_exit(&mut self, exit: ExitStatus, run: &Run) -> Option<Release> {
        let reason = format!("the router has ended ({exit})");
        if !exit.success() {
            self.crashes += 1;
            let text = format!(
                "{reason}, which is crash {} of this container",
                self.crashes
            );
            tracing::error!("{text}");
            self.probe.record_event(text);
        }
        let verdict = self.handle_outage(reason.clone())?;
        // A trial tolerates one crash, but only of a router that had come up.
        let is_broken = !exit.success() && (run.last_answer.is_none() || self.crashes > 1);
        if is_broken {
            return self.handle_verdict(Verdict::Failed(reason));
        }
        self.handle_verdict(verdict)
    }

    /// Returns whether Kubernetes or another pod wants this one to stop its router.
    fn poll_release(&mut self) -> Option<Release> {
        self.poll_sigterm();
        // A deleted pod need not wait for a replacement if a standby can take over.
        if let Some(deadline) = self.deadline
            && (deadline <= Instant::now() || self.handover.has_standby())
        {
            return Some(Release::Terminated);
        }
        self.handover.has_successor().then_some(Release::Replaced)
    }

    /// Sets the deadline at the first SIGTERM.
    fn poll_sigterm(&mut self) {
        if self.deadline.is_some() {
            return;
        }
        if self.terminated.recv().now_or_never().is_some() {
            tracing::info!(
                "this pod is ending; its router waits up to {LINGER:?} for a replacement"
            );
            self.deadline = Some(Instant::now() + LINGER);
        }
    }
}

/// Stops the router, which saves the records of its peers for the next one.
async fn stop(child: &mut Child) -> Result<()> {
    if let Some(pid) = child.id() {
        signal::kill(Pid::from_raw(pid.try_into()?), SIGTERM)?;
    }
    if timeout(TIMEOUT, child.wait()).await.is_err() {
        child.kill().await?;
    }
    Ok(())
}
