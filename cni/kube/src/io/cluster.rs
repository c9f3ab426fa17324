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

use super::api_server::{ApiServer, with_timeout};
use super::error_log::ErrorLog;
use super::files::Files;
use super::router::Router;

/// The annotation that names the founder. Unlike the data of an immutable ConfigMap, it can change.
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
        let error_log = ErrorLog::default();
        Self {
            api,
            files,
            rules,
            record: None,
            version: None,
            read_at: None,
            has_restarted: false,
            error_log,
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
        let step = self.next_step(nodes, status).await.unwrap_or_else(|error| {
            self.error_log.log(format!("{error:#}"));
            None
        });
        (
            self.rules.affiliation(self.record.as_ref(), nodes, status),
            step,
        )
    }

    async fn next_step(&mut self, nodes: &Nodes, status: &Status) -> Result<Option<Step>> {
        let is_recent = self.read_at.is_some_and(|at| at.elapsed() < INTERVAL);
        let has_step = |this: &Self| {
            this.rules
                .next_step(this.record.as_ref(), nodes, status)
                .is_some()
        };
        if !is_recent || !status.ready || self.record.is_none() || has_step(self) {
            self.read().await?;
        }
        if !has_step(self) {
            return Ok(None);
        }
        // The watch may lag, and a step cannot be undone.
        let step = self
            .rules
            .next_step(self.record.as_ref(), &self.api.list().await?, status);
        Ok(step.filter(|step| *step != Step::Restart || !self.has_restarted))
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
                let metadata = json!({"resourceVersion": self.version, "annotations": {FOUNDER: status.peer.name}});
                let claim = Patch::Merge(json!({"metadata": metadata}));
                with_timeout(
                    self.config_maps()
                        .patch(CONFIG_MAP, &PatchParams::default(), &claim),
                )
                .await?;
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
            if self
                .rules
                .configured
                .as_ref()
                .is_some_and(|configured| configured != id)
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
        // Use `apply` because RBAC can restrict it to one resource name, which is not possible for
        // `create`.
        let record = Patch::Apply(json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CONFIG_MAP}, "immutable": true, "data": {"id": id},
        }));
        with_timeout(self.config_maps().patch(
            CONFIG_MAP,
            &PatchParams::apply("weft-kube"),
            &record,
        ))
        .await?;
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
    is_valid
        .then(|| text.to_ascii_lowercase())
        .ok_or("a cluster ID has 32 hex digits")
}

fn parse(found: &ConfigMap) -> Result<Record> {
    let id = found
        .data
        .as_ref()
        .and_then(|data| parse_id(data.get("id")?).ok());
    let id =
        id.with_context(|| format!("the ConfigMap {CONFIG_MAP} has no valid `id`: delete it"))?;
    Ok(Record {
        id,
        founder: found.annotations().get(FOUNDER).cloned(),
    })
}
