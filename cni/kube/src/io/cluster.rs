//! Reads and writes the ConfigMap that records the cluster ID, and applies the steps of
//! [`weft_kube::cluster`].

use std::time::Duration;

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt as _};
use serde_json::json;
use tokio::time::Instant;
use weft_api::{Problem, Request, Status};
use weft_kube::cluster::{Affiliation, CONFIG_MAP, NewId, Record, Rules, Step};
use weft_kube::node::Nodes;

use super::api_server::{ApiServer, record_once, with_timeout};
use super::error_log::ErrorLog;
use super::files::Files;
use super::router::Router;

/// The annotation that names the founder, the one peer that may create IPAM's address ring. Unlike
/// the data of an immutable ConfigMap, it can change.
const FOUNDER: &str = "weft.dev/founder";
/// How often a ready router is compared with the ConfigMap again.
const INTERVAL: Duration = Duration::from_secs(30);

/// Keeps this node's router in the recorded cluster.
pub(crate) struct ClusterController {
    api: ApiServer,
    files: Files,
    rules: Rules,
    /// The record as last read, which stays valid while the API server is down.
    record: Option<Record>,
    /// The `resourceVersion` of that record.
    version: Option<String>,
    read_at: Option<Instant>,
    /// Whether the router was restarted to get the ID. Prevents a loop if it is launched without
    /// the saved one.
    has_restarted: bool,
    error_log: ErrorLog,
}

impl ClusterController {
    pub(crate) fn new(api: ApiServer, files: Files, rules: Rules) -> Self {
        Self {
            api,
            files,
            rules,
            record: None,
            version: None,
            read_at: None,
            has_restarted: false,
            error_log: ErrorLog::default(),
        }
    }

    /// Saves the ID for the router's first start, if it is known. The caller retries on error.
    pub(crate) async fn prepare(&mut self, nodes: &Nodes) -> Result<()> {
        self.read().await?;
        match self.rules.new_id(nodes, None) {
            Some(id) if self.record.is_none() => self.create(id).await,
            _ => Ok(()),
        }
    }

    /// Returns the router's affiliation, and the step that is due. Without the API server, no step
    /// is due.
    pub(crate) async fn check(
        &mut self,
        nodes: &Nodes,
        status: &Status,
    ) -> (Affiliation, Option<Step>) {
        let step = match self.next_step(nodes, status).await {
            Ok(step) => step,
            Err(error) => {
                self.error_log.log(format!("{error:#}"));
                None
            }
        };
        let affiliation = self.rules.affiliation(self.record.as_ref(), nodes, status);
        (affiliation, step)
    }

    async fn next_step(&mut self, nodes: &Nodes, status: &Status) -> Result<Option<Step>> {
        let is_recent = self.read_at.is_some_and(|at| at.elapsed() < INTERVAL);
        let is_settled =
            status.ready && self.record.is_some() && self.step(nodes, status).is_none();
        if !is_recent || !is_settled {
            self.read().await?;
        }
        if self.step(nodes, status).is_none() {
            return Ok(None);
        }

        // The watch may lag, and a step cannot be undone, so a fresh list must confirm it.
        let nodes = self.api.list().await?;
        match self.step(&nodes, status) {
            Some(Step::Restart) if self.has_restarted => Ok(None),
            step => Ok(step),
        }
    }

    /// The step that follows from the record as last read.
    fn step(&self, nodes: &Nodes, status: &Status) -> Option<Step> {
        self.rules.next_step(self.record.as_ref(), nodes, status)
    }

    pub(crate) async fn apply(
        &mut self,
        step: Step,
        router: &Router,
        status: &Status,
    ) -> Result<()> {
        match step {
            Step::Record(id) => self.create(id).await?,
            Step::Restart => {
                tracing::info!("restarting the router with the cluster ID");
                router.call(Request::Stop).await?;
                self.has_restarted = true;
            }
            Step::Reset => {
                let cluster = status.cluster_id.as_deref();
                tracing::warn!(
                    cluster,
                    "discarding the state of another cluster, because this node has no pods"
                );
                router.call(Request::Reset { force: true }).await?;
            }
            Step::Claim => {
                // The `resourceVersion` makes the patch a compare-and-swap.
                let claim = Patch::Merge(json!({
                    "metadata": {
                        "resourceVersion": self.version,
                        "annotations": {FOUNDER: status.peer.name},
                    },
                }));
                let params = PatchParams::default();
                with_timeout(self.config_maps().patch(CONFIG_MAP, &params, &claim)).await?;
            }
            Step::Found => {
                tracing::info!("founding the ring, because no node has one");
                router.call(Request::Found { force: true }).await?;
            }
        }
        Ok(())
    }

    /// Logs and returns why a node of another cluster takes no pods.
    pub(crate) fn problem(&mut self, status: &Status) -> Option<Problem> {
        let problem = self.rules.problem(self.record.as_ref()?, status);
        self.error_log
            .log(format!("{}: {}", problem.message, problem.remedy));
        Some(problem)
    }

    /// Reads the record, and saves its ID for the router's next start.
    async fn read(&mut self) -> Result<()> {
        let found = with_timeout(self.config_maps().get_opt(CONFIG_MAP)).await;
        let found = found.with_context(|| format!("cannot read the ConfigMap {CONFIG_MAP}"))?;
        let record = found.as_ref().map(parse).transpose()?;
        if let Some(Record { id, .. }) = &record {
            if self.files.cluster_id()? != *id {
                self.files.save_cluster_id(id)?;
            }
            if let Some(configured) = &self.rules.configured
                && configured != id
            {
                self.error_log.log(format!(
                    "WEFT_CLUSTER_ID is ignored, because the ConfigMap {CONFIG_MAP} names {id}: \
                     unset it, or delete that ConfigMap to move all nodes to the other cluster"
                ));
            }
        }
        self.record = record;
        self.version = found.and_then(|found| found.resource_version());
        self.read_at = Some(Instant::now());
        Ok(())
    }

    /// Creates the record. Fails if another ID was recorded first.
    async fn create(&mut self, id: NewId) -> Result<()> {
        let id = match id {
            NewId::Random => format!("{:032x}", rand::random::<u128>()),
            NewId::Given(id) => id,
        };
        record_once(self.api.client(), CONFIG_MAP, serde_json::json!({"id": id})).await?;
        tracing::info!("recorded the cluster ID {id}");
        self.read().await
    }

    fn config_maps(&self) -> Api<ConfigMap> {
        Api::default_namespaced(self.api.client())
    }
}

/// Parses a cluster ID into the form that the router shows.
pub(crate) fn parse_id(text: &str) -> Result<String, &'static str> {
    let is_valid = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !is_valid {
        return Err("a cluster ID has 32 hex digits");
    }
    Ok(text.to_ascii_lowercase())
}

fn parse(found: &ConfigMap) -> Result<Record> {
    let id = found
        .data
        .as_ref()
        .and_then(|data| parse_id(data.get("id")?).ok())
        .with_context(|| format!("the ConfigMap {CONFIG_MAP} has no valid `id`: delete it"))?;
    Ok(Record {
        id,
        founder: found.annotations().get(FOUNDER).cloned(),
    })
}
