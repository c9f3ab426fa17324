//! Tells the labels that a container was given from those of its image. Docker merges them.
//!
//! An image's labels grant a container nothing, and never choose its namespace, which decides what
//! DNS names and policies apply. The namespace comes from the Compose project label, and `docker
//! compose build` puts that into the image too. So the project counts only if something shows that
//! it was given when the container was created.

use std::collections::BTreeSet;

use serde::Deserialize;
use weft_api::{ContainerLabels, IgnoredOption};

use super::{Container, PROJECT};

/// The start of the keys of Compose's labels.
const COMPOSE: &str = "com.docker.compose.";
/// Compose sets this label on every container, together with the project.
const CONFIG_HASH: &str = "com.docker.compose.config-hash";
/// Compose 2 also records the ID of the image, or since version 5.4 that of its manifest. Both are
/// hashes over the image's labels, so an image cannot carry them as a label. A match therefore
/// proves that the label was set on the container.
const IMAGE_ID: &str = "com.docker.compose.image";

/// An image in the Docker API.
#[derive(Debug, Deserialize)]
pub(crate) struct Image {
    #[serde(rename = "Config")]
    config: Option<Config>,
    #[serde(rename = "Manifests")]
    manifests: Option<Vec<Manifest>>,
}

#[derive(Debug, Deserialize)]
struct Manifest {
    #[serde(rename = "ID")]
    digest: String,
}

/// The manifest from which a container was created.
#[derive(Debug, Deserialize)]
pub(super) struct Descriptor {
    digest: String,
}

/// What a container has from its image.
#[derive(Debug, Default)]
pub(super) struct Inherited {
    /// Whether the image was there to compare with.
    is_certain: bool,
    /// The keys of the labels.
    labels: BTreeSet<String>,
    /// The Compose project, whose label has been removed.
    project: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Config {
    #[serde(rename = "Labels")]
    labels: Option<ContainerLabels>,
}

impl Image {
    fn label(&self, key: &str) -> Option<&str> {
        let labels = self.config.as_ref()?.labels.as_ref()?;
        labels.get(key).map(String::as_str)
    }
}

impl Container {
    pub(crate) fn image_id(&self) -> &str {
        &self.image
    }

    pub(crate) fn image_name(&self) -> &str {
        &self.config.image
    }

    /// Whether the container was created from a manifest of this image, and so has its labels.
    pub(crate) fn has_manifest_of(&self, image: &Image) -> bool {
        let mut manifests = image.manifests.iter().flatten();
        let own = self.manifest.as_ref();
        own.is_some_and(|own| manifests.any(|manifest| manifest.digest == own.digest))
    }

    /// Finds the labels that may come from the image, and removes the project if it is one of them.
    /// `image` is `None` if Docker no longer has it. Any label may then be the image's, but the
    /// container keeps the namespace that the router `remembers` for it.
    pub(crate) fn compare_with(&mut self, image: Option<&Image>, remembers: Option<&str>) {
        let is_own = |key: &str| match (self.label(key), image) {
            (Some(own), Some(image)) => image.label(key) != Some(own),
            _ => false,
        };
        let manifest = self.manifest.as_ref().map(|own| own.digest.as_str());
        let names_image = self
            .label(IMAGE_ID)
            .is_some_and(|id| id == self.image || Some(id) == manifest);
        let is_remembered =
            image.is_none() && remembers.is_some() && self.namespace().as_deref() == remembers;
        let is_of_compose = names_image
            || is_own(CONFIG_HASH)
            || (is_remembered && self.label(CONFIG_HASH).is_some());
        let has_project = is_of_compose || is_remembered || is_own(PROJECT);
        let is_given = |key: &str| {
            is_own(key)
                || (is_of_compose && key.starts_with(COMPOSE))
                || (has_project && key == PROJECT)
        };

        // An empty label that the image lacks is the container's own, too.
        let is_inherited = |(key, value): &(&String, &String)| {
            !is_given(key) && image.is_none_or(|image| image.label(key) == Some(value.as_str()))
        };
        let all = self.config.labels.iter().flatten();
        let labels = all.filter(is_inherited).map(|(key, _)| key.clone());
        self.inherited = Inherited {
            is_certain: image.is_some(),
            labels: labels.collect(),
            project: None,
        };
        if !has_project && self.label(PROJECT).is_some() {
            let labels = self.config.labels.as_mut();
            self.inherited.project = labels.and_then(|labels| labels.remove(PROJECT));
        }
    }

    /// Whether [`Self::image_labels`] comes from a comparison with the image.
    pub(crate) fn has_image(&self) -> bool {
        self.inherited.is_certain
    }

    /// Returns the keys of the labels that may come from the image.
    pub(crate) fn image_labels(&self) -> BTreeSet<String> {
        self.inherited.labels.clone()
    }

    /// Reports a project that was dropped, because the user may have meant it: a `--label` with the
    /// same value as the image's cannot be told from an inherited one.
    pub(super) fn ignored_project(&self) -> Option<IgnoredOption> {
        let namespace = weft_api::project_namespace(self.inherited.project.as_ref()?);
        Some(IgnoredOption {
            option: format!("--label {PROJECT}"),
            reason: format!(
                "it may come from the image, so the container is not in the namespace {namespace}"
            ),
            remedy: format!(
                "to join it, start the container with Compose, or add `--label \
                 {CONFIG_HASH}=manual`; to stay outside, add `--label {PROJECT}=`"
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Returns a container with these labels. Its image has `of_image`, or is gone.
    fn compared(of_image: Option<&Value>, merged: &Value, remembers: Option<&str>) -> Container {
        let container = json!({"Name": "/a", "Image": "sha256:1", "Config": {"Labels": merged},
            "ImageManifestDescriptor": {"digest": "sha256:2"},
            "NetworkSettings": {"Networks": {}}});
        let mut container: Container = from_value(container).unwrap();
        let image = |labels| from_value(json!({"Config": {"Labels": labels}})).unwrap();
        container.compare_with(of_image.map(image).as_ref(), remembers);
        container
    }

    fn has_namespace(of_image: &Value, merged: &Value) -> bool {
        compared(Some(of_image), merged, None).namespace().is_some()
    }

    #[test]
    fn a_container_keeps_its_namespace_when_its_image_is_gone() {
        let has_namespace = |image_id: &str, remembers| {
            let labels = json!({PROJECT: "shop", CONFIG_HASH: "1", IMAGE_ID: image_id});
            compared(None, &labels, remembers).namespace().is_some()
        };
        assert!(has_namespace("sha256:1", None) && has_namespace("sha256:2", None));
        assert!(has_namespace("", Some("shop")));
        assert!(!has_namespace("sha256:0", None) && !has_namespace("", Some("blog")));
    }

    #[test]
    fn the_labels_of_compose_count_only_if_compose_has_started_the_container() {
        let service = "com.docker.compose.service";
        let built = json!({PROJECT: "shop", service: "web", "name": "front", "tier": "1"});
        let mut merged = built.clone();
        merged["tier"] = json!("2");
        merged["own"] = json!("");
        let inherited =
            |image, merged| Vec::from_iter(compared(image, merged, None).image_labels());
        assert_eq!(inherited(Some(&built), &merged), [PROJECT, service, "name"]);
        let mut started = merged.clone();
        started[IMAGE_ID] = json!("sha256:1");
        assert_eq!(inherited(Some(&built), &started), ["name"]);
        assert_eq!(inherited(None, &started), ["name", "own", "tier"]);
    }

    #[test]
    fn an_image_with_all_labels_of_compose_chooses_no_namespace() {
        let forged = json!({PROJECT: "shop", CONFIG_HASH: "1", IMAGE_ID: "sha256:0"});
        assert!(!has_namespace(&forged, &forged));
        assert!(has_namespace(&Value::Null, &json!({PROJECT: "shop"})));
        for (key, value) in [
            (PROJECT, "blog"),
            (CONFIG_HASH, "2"),
            (IMAGE_ID, "sha256:1"),
        ] {
            let mut merged = forged.clone();
            merged[key] = json!(value);
            assert!(has_namespace(&forged, &merged), "{key}");
        }
    }
}
