//! Watches how full this node is, and carries out [`weft_kube::room`].

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use weft_kube::resources::Resources;
use weft_kube::room::{self, FULL_LABEL, Label, Occupancy, Pod};

use super::api_server::{ApiServer, with_timeout};
use super::error_log::ErrorLog;
use super::list_watch::{Failure, Selection, Watches};
use super::pod_directory::PodDirectory;
use super::scheduled_pod::{self, NAME_LABEL, ScheduledPod, WEFT};
use super::watch_cache::WatchCache;

/// The interval between two passes while nothing changes.
const INTERVAL: Duration = Duration::from_secs(5);
/// How often a pod that keeps its successor waiting lists all Weft pods and nodes.
const REVIEW_INTERVAL: Duration = Duration::from_secs(15);

type PodCache = WatchCache<ScheduledPod, Option<Pod>>;

/// Labels this pod while its node is full, and makes it give way to a successor there.
pub(crate) struct RoomController {
    pub(crate) api: ApiServer,
    pub(crate) watches: Watches,
    pub(crate) node: String,
    /// The name of this pod.
    pub(crate) name: String,
    pub(crate) directory: PodDirectory,
    /// What the node offers; `None` until that is known.
    pub(crate) allocatable: watch::Receiver<Option<Resources>>,
    /// Whether this pod gives way.
    pub(crate) gives_way: watch::Sender<bool>,
}

/// What the passes of a [`RoomController`] remember.
#[derive(Default)]
struct Memory {
    label: Label,
    /// The Weft pods without a node. They are watched only while this node is full.
    waiting: Option<PodCache>,
    /// The successor that was last reviewed, when, and whether it was worth trying.
    review: Option<(Pod, Instant, bool)>,
}

impl RoomController {
    /// Never returns.
    pub(crate) async fn serve(mut self) -> Infallible {
        let selection = Selection {
            fields: Some(format!("spec.nodeName={}", self.node)),
            ..Selection::all::<ScheduledPod>(&scheduled_pod::kind())
        };
        let mut local = WatchCache::selecting(&self.watches, selection, scheduled_pod::read);
        let mut memory = Memory::default();
        let mut error_log = ErrorLog::default();
        let mut next = Instant::now();
        loop {
            let changed = tokio::select! {
                changed = local.changed() => changed,
                changed = changed(memory.waiting.as_mut()) => changed,
                Ok(()) = self.allocatable.changed() => Ok(Vec::new()),
                () = sleep_until(next) => Ok(Vec::new()),
            };
            next = Instant::now() + INTERVAL;
            let result = match changed {
                Ok(_) => self.reconcile(&local, &mut memory).await,
                Err(failure) => Err(failure.into()),
            };
            if let Err(error) = result {
                error_log.log(format!("a rollout may preempt a pod here: {error:#}"));
            }
        }
    }

    async fn reconcile(&self, local: &PodCache, memory: &mut Memory) -> Result<()> {
        let own_key = format!("{}/{}", self.watches.client.default_namespace(), self.name);
        let allocatable = self.allocatable.borrow().clone();
        let (Some(allocatable), Some(Some(own))) = (&allocatable, local.get(&own_key)) else {
            return Ok(());
        };
        let others = local.all.iter().flatten();
        let others = others.filter(|(key, _)| **key != own_key);
        let node = Occupancy {
            allocatable,
            own,
            others: others.filter_map(|(_, pod)| pod.as_ref()).collect(),
        };

        let is_full = memory.label.update(&node, Instant::now().into_std());
        if is_full != own.is_labelled {
            self.set_label(&self.name, is_full).await?;
        }
        let mut successor = None;
        if is_full || self.directory.is_giving_way() {
            let waiting = memory.waiting.get_or_insert_with(|| self.watch_waiting());
            let Some(waiting) = &waiting.all else {
                return Ok(());
            };
            let mut waiting = waiting.values().flatten();
            successor = waiting.find(|pod| pod.node == self.node).cloned();
        } else {
            memory.waiting = None;
        }
        let gives_way = match successor {
            // Its label keeps it away from this pod, even if the node has room again.
            Some(successor) if successor.is_labelled => true,
            Some(successor) if node.makes_room_for(&successor) => {
                let is_worth_trying = self.is_worth_trying(&successor, memory).await?;
                if is_worth_trying {
                    self.set_label(&successor.name, true).await?;
                }
                is_worth_trying
            }
            Some(_) | None => false,
        };
        if gives_way != *self.gives_way.borrow() {
            tracing::info!(gives_way, "this node has no room for two Weft pods");
            self.gives_way.send_replace(gives_way);
        }
        self.directory.set_giving_way(gives_way)
    }

    fn watch_waiting(&self) -> PodCache {
        let pods = scheduled_pod::api(&self.watches.client);
        let selection = Selection {
            path: pods.resource_url().to_owned(),
            fields: Some("spec.nodeName=".to_owned()),
            labels: Some(format!("{NAME_LABEL}={WEFT}")),
        };
        WatchCache::selecting(&self.watches, selection, scheduled_pod::read)
    }

    async fn is_worth_trying(&self, successor: &Pod, memory: &mut Memory) -> Result<bool> {
        if let Some((reviewed, at, verdict)) = &memory.review
            && reviewed == successor
            && (*verdict || at.elapsed() < REVIEW_INTERVAL)
        {
            return Ok(*verdict);
        }
        let pods = scheduled_pod::list(&self.watches.client, WEFT).await?;
        let verdict = room::is_worth_trying(successor, &pods, &self.api.list().await?);
        memory.review = Some((successor.clone(), Instant::now(), verdict));
        Ok(verdict)
    }

    /// Patches the status subresource, through which no token can change a pod's containers.
    async fn set_label(&self, name: &str, is_full: bool) -> Result<()> {
        let labels = json!({FULL_LABEL: is_full.then_some("true")});
        let patch = Patch::Merge(json!({"metadata": {"labels": labels}}));
        let pods = scheduled_pod::api(&self.watches.client);
        with_timeout(pods.patch_status(name, &PatchParams::default(), &patch))
            .await
            .context("cannot label a pod; if that is forbidden, apply Weft's manifest again")?;
        Ok(())
    }
}

async fn changed(cache: Option<&mut PodCache>) -> Result<Vec<String>, Failure> {
    match cache {
        Some(cache) => cache.changed().await,
        None => std::future::pending().await,
    }
}
