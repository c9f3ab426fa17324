//! A Pod object with the fields that say where it runs, what it takes there, and whether it works.

use anyhow::Result;
use k8s_openapi::api::core::v1;
use kube::api::{ApiResource, ListParams, Object};
use kube::{Api, Client, ResourceExt as _};
use weft_kube::room::{FULL_LABEL, Pod, PodSpec};

use super::api_server::with_timeout;

/// The label with which the manifests name their pods.
pub(super) const NAME_LABEL: &str = "app.kubernetes.io/name";
/// Its value for the routers' pods.
pub(super) const WEFT: &str = "weft";

pub(super) type ScheduledPod = Object<PodSpec, v1::PodStatus>;

pub(super) fn kind() -> ApiResource {
    ApiResource::erase::<v1::Pod>(&())
}

/// The pods in the namespace of this pod.
pub(super) fn api(client: &Client) -> Api<ScheduledPod> {
    Api::default_namespaced_with(client.clone(), &kind())
}

/// Lists the pods of that namespace with this value of [`NAME_LABEL`].
pub(super) async fn list(client: &Client, name: &str) -> Result<Vec<Pod>> {
    let selector = ListParams::default().labels(&format!("{NAME_LABEL}={name}"));
    let pods = with_timeout(api(client).list(&selector)).await?;
    Ok(pods.iter().filter_map(read).collect())
}

/// Converts a pod; `None` if it has ended, or is for no particular node.
pub(super) fn read(object: &ScheduledPod) -> Option<Pod> {
    let status = object.status.as_ref();
    let phase = status.and_then(|status| status.phase.as_deref());
    if matches!(phase, Some("Succeeded" | "Failed")) {
        return None;
    }
    let conditions = status.and_then(|status| status.conditions.as_ref());
    let mut conditions = conditions.into_iter().flatten();
    let label = |name| object.labels().get(name).map(String::as_str);
    Some(Pod {
        name: object.name_any(),
        node: object.spec.node()?.to_owned(),
        requests: object.spec.demands.requests(),
        is_weft: label(NAME_LABEL) == Some(WEFT),
        is_labelled: label(FULL_LABEL).is_some(),
        revision: label("controller-revision-hash")
            .unwrap_or_default()
            .to_owned(),
        created: object
            .creation_timestamp()
            .map(|time| time.0.as_second())
            .unwrap_or_default(),
        is_scheduled: object.spec.node_name.is_some(),
        is_ready: conditions.any(|one| one.type_ == "Ready" && one.status == "True"),
    })
}
