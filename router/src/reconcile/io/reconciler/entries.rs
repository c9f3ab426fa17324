//! The work on FDB and neighbour entries that grows with the cluster, arranged so that containers
//! do not wait for it.
//!
//! A *comparison* dumps the kernel's entries on another thread, and corrects the differences. A
//! *refresh* rewrites dynamic FDB entries before they age out, a few peers at a time.

use std::time::Duration;

use tokio::time::Instant;
use weft_fastpath::{Component, Dump, Error, Fastpath, Fdb, Problems, RemoteId};

use crate::io::or_never;
use crate::reconcile::DesiredKernel;

/// The pause between two periodic comparisons, for each remote endpoint. With up to 6,000
/// endpoints, it fits into the 30 s between resyncs, so each resync compares.
const PAUSE_PER_ENDPOINT: Duration = Duration::from_millis(5);
/// The number of peers whose entries are refreshed in one step.
const REFRESHED_AT_ONCE: usize = 8;

/// A piece of work that is ready.
pub(super) enum Step {
    /// Compare the result of a dump with the desired state.
    Compare(Result<Fdb, Error>),
    /// Refresh the entries of the next peers.
    Refresh,
}

/// The comparison and the refresh in progress.
pub(super) struct EntryUpkeep {
    dump: Option<Dump>,
    /// Whether the kernel may have changed since the last dump began.
    needs_dump: bool,
    dumped_at: Instant,
    /// The peers that the current refresh has yet to reach.
    unrefreshed: Vec<RemoteId>,
}

impl EntryUpkeep {
    pub(super) fn new() -> Self {
        Self {
            dump: None,
            needs_dump: false,
            dumped_at: Instant::now(),
            unrefreshed: Vec::new(),
        }
    }

    /// Whether a resync must include the entries. It may skip them, because netlink reports
    /// removals at once, and only added or altered entries wait for a comparison.
    pub(super) fn is_due(&self, desired: &DesiredKernel, problems: &Problems) -> bool {
        let endpoints = u32::try_from(desired.remotes.entries().ports.len()).unwrap_or(u32::MAX);
        let has_failed = |part| problems.of(part).is_some();
        self.dumped_at.elapsed() >= PAUSE_PER_ENDPOINT * endpoints
            || [Component::Bridge, Component::Fastpath, Component::Fdb]
                .into_iter()
                .any(has_failed)
    }

    /// Starts a dump if the entries `may_differ`, or could at an earlier call while another dump
    /// was running.
    pub(super) async fn dump_if(
        &mut self,
        may_differ: bool,
        fastpath: &Fastpath,
        problems: &mut Problems,
    ) {
        self.needs_dump |= may_differ;
        if self.needs_dump && self.dump.is_none() {
            self.needs_dump = false;
            self.dumped_at = Instant::now();
            match fastpath.entries.dump().await {
                Ok(dump) => self.dump = Some(dump),
                Err(error) => problems.set(Component::Fdb, [error]),
            }
        }
    }

    /// Starts to rewrite the FDB entries that would otherwise age out.
    pub(super) fn begin_refresh(&mut self, desired: &DesiredKernel) {
        if self.unrefreshed.is_empty() {
            self.unrefreshed.extend(desired.remotes.peers().keys());
        }
    }

    /// Waits for the next step. Cancel safe.
    pub(super) async fn next(&mut self) -> Step {
        if !self.unrefreshed.is_empty() {
            return Step::Refresh;
        }
        let found = or_never(self.dump.as_mut().map(Dump::finish)).await;
        self.dump = None;
        Step::Compare(found)
    }

    /// Carries out a step from [`Self::next`]. Unlike that, it must not be cancelled.
    pub(super) async fn run(
        &mut self,
        step: Step,
        fastpath: &Fastpath,
        desired: &DesiredKernel,
        problems: &mut Problems,
    ) {
        match step {
            // An interface may have been recreated during the dump. Another dump is due, which
            // reports the error if it lasts.
            Step::Compare(Err(_)) if self.needs_dump => {}
            Step::Compare(Err(error)) => problems.set(Component::Fdb, [error]),
            Step::Compare(Ok(found)) => compare_entries(fastpath, desired, found, problems).await,
            Step::Refresh => {
                let remaining = self.unrefreshed.len().saturating_sub(REFRESHED_AT_ONCE);
                let peers = self.unrefreshed.split_off(remaining);
                let entries = desired.remotes.entries_of(&peers);
                if let Err(error) = fastpath.entries.refresh(&entries).await {
                    tracing::debug!(%error, "failed to refresh FDB entries");
                    self.needs_dump = true;
                }
            }
        }
    }
}

/// Corrects the differences between the desired FDB and neighbour entries and those that a dump has
/// `found`.
pub(super) async fn compare_entries(
    fastpath: &Fastpath,
    desired: &DesiredKernel,
    found: Fdb,
    problems: &mut Problems,
) {
    // If the bridge could not be set up, the interface of that name may belong to another program,
    // so leave its entries alone.
    if problems.of(Component::Bridge).is_none() {
        let has_filter = problems.of(Component::SourceFilter).is_none();
        let links = desired.links(has_filter);
        let result = fastpath.converge_entries(&links, found).await;
        problems.set(Component::Fdb, result.err());
    }
}
