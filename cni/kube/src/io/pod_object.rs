//! A Pod object with only the fields that `weft-kube` reads.
//!
//! `kube::api::Object` parses `managedFields` too, which takes most of the time and memory of a
//! pod.

use std::borrow::Cow;
use std::collections::BTreeMap;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::{Resource, ResourceExt as _};
use serde::{Deserialize, Deserializer};
use weft_kube::pods::{self, CachedPod, PodSpec, PodStatus};
use weft_kube::unsupported::BANDWIDTH_ANNOTATIONS;

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct PodObject {
    #[serde(deserialize_with = "metadata")]
    metadata: ObjectMeta,
    spec: PodSpec,
    #[serde(default)]
    status: PodStatus,
}

impl PodObject {
    /// Converts the object for the cache; `None` if the pod needs no address. `node` is the name of
    /// this node.
    pub(crate) fn read(&self, node: &str) -> Option<Box<CachedPod>> {
        let mut pod = CachedPod::new(self.labels(), &self.spec, &self.status)?;
        let annotation = self
            .annotations()
            .get(pods::FIXED_ANNOTATION)
            .map(String::as_str);
        let is_stateful = self
            .owner_references()
            .iter()
            .any(|owner| owner.kind == "StatefulSet");
        pod.fixed = pods::fixed_address(
            &self.namespace()?,
            &self.name_any(),
            annotation,
            is_stateful,
        );
        if *pod.node == *node {
            pod.local_uid = self.uid();
            pod.is_shaped = BANDWIDTH_ANNOTATIONS
                .iter()
                .any(|name| self.annotations().contains_key(*name));
        }
        Some(Box::new(pod))
    }
}

/// Deserializes only the fields that are used, into the `ObjectMeta` that [`Resource`] requires.
fn metadata<'de, D: Deserializer<'de>>(fields: D) -> Result<ObjectMeta, D::Error> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Metadata {
        name: Option<String>,
        namespace: Option<String>,
        uid: Option<String>,
        resource_version: Option<String>,
        labels: Option<BTreeMap<String, String>>,
        annotations: Option<BTreeMap<String, String>>,
        owner_references: Option<Vec<OwnerReference>>,
    }

    let metadata = Metadata::deserialize(fields)?;
    Ok(ObjectMeta {
        name: metadata.name,
        namespace: metadata.namespace,
        uid: metadata.uid,
        resource_version: metadata.resource_version,
        labels: metadata.labels,
        annotations: metadata.annotations,
        owner_references: metadata.owner_references,
        ..ObjectMeta::default()
    })
}

impl Resource for PodObject {
    type DynamicType = ();
    type Scope = NamespaceResourceScope;

    fn kind((): &()) -> Cow<'_, str> {
        "Pod".into()
    }

    fn group((): &()) -> Cow<'_, str> {
        "".into()
    }

    fn version((): &()) -> Cow<'_, str> {
        "v1".into()
    }

    fn plural((): &()) -> Cow<'_, str> {
        "pods".into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}
