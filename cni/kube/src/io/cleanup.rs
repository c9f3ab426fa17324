//! `weft-kube await-cleanup`, for the chart's uninstall hook: Helm waits for a Job, but not for a
//! DaemonSet.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::apps::v1::DaemonSet;
use kube::Api;
use kube::api::DeleteParams;
use tokio::time::{Instant, sleep};

use super::api_server::{ApiServer, with_timeout};
use super::scheduled_pod;

/// How long the nodes may take. Helm waits for five minutes.
const LIMIT: Duration = Duration::from_mins(4);
const INTERVAL: Duration = Duration::from_secs(2);

/// Waits until the pods of the DaemonSet `name` have cleaned every node that is up. Deletes it in
/// any case, or it would clean the nodes of a later installation.
pub(crate) async fn finish(api: &ApiServer, name: &str) -> Result<()> {
    let daemon_sets = Api::<DaemonSet>::default_namespaced(api.client());
    let deadline = Instant::now() + LIMIT;
    let result = loop {
        let result = check(api, &daemon_sets, name).await;
        if result.is_ok() || deadline <= Instant::now() {
            break result;
        }
        sleep(INTERVAL).await;
    };
    with_timeout(daemon_sets.delete(name, &DeleteParams::background())).await?;
    result.context("the clean-up is incomplete; repeat it with uninstall.yaml")
}

async fn check(api: &ApiServer, daemon_sets: &Api<DaemonSet>, name: &str) -> Result<()> {
    let status = with_timeout(daemon_sets.get(name)).await?.status;
    let status = status.filter(|status| status.observed_generation.is_some());
    let desired = status.context("no controller runs")?;
    let desired = usize::try_from(desired.desired_number_scheduled)?;
    let pods = scheduled_pod::list(&api.client(), name).await?;
    ensure!(pods.len() >= desired, "some nodes have no clean-up pod");

    let nodes = api.list().await?;
    let unfinished = pods.iter().filter(|pod| !pod.is_ready);
    let (up, down): (Vec<_>, Vec<_>) = unfinished
        .map(|pod| pod.node.as_str())
        .partition(|node| nodes.get(*node).is_some_and(|node| !node.is_down));
    ensure!(up.is_empty(), "not finished on {}", up.join(", "));
    if !down.is_empty() {
        tracing::warn!("these nodes are down, and keep Weft: {}", down.join(", "));
    }
    Ok(())
}
