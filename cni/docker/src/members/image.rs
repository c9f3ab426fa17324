//! Keeps an image from choosing the namespace of its containers. The namespace comes from the
//! Compose project label, and decides which DNS names and policies apply.
//!
//! Docker merges the labels of the image into those of a container, and `docker compose build` puts
//! the project among them. So the project counts only if a label shows that it was given when the
//! container was created.

use serde::Deserialize;
use weft_api::{ContainerLabels, IgnoredOption};

use super::{Container, PROJECT};

/// Compose sets this label on every container, together with the project.
const CONFIG_HASH: &str = "com.docker.compose.config-hash";
/// Compose 2 also records the ID of the image. That is a hash over the image's labels, so an image
/// cannot carry its own ID as a label. A match therefore proves that the label was set on the
/// container.
const IMAGE_ID: &str = "com.docker.compose.image";

/// An image in the Docker API.
#[derive(Debug, Deserialize)]
pub(crate) struct Image {
    #[serde(rename = "Config")]
    config: Option<Config>,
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
    /// Returns the ID of the container's image, if the project may come from there.
    pub(crate) fn image_to_compare(&self) -> Option<&str> {
        let is_from_compose = self.label(IMAGE_ID) == Some(self.image.as_str());
        if self.label(PROJECT).is_none() || is_from_compose {
            return None;
        }
        Some(&self.image)
    }

    /// Removes the project if it may come from the image, which is `None` if Docker no longer has
    /// it.
    pub(crate) fn drop_inherited_project(&mut self, image: Option<&Image>) {
        let differs_from_image = |key| match (self.label(key), image) {
            (Some(own), Some(image)) => image.label(key) != Some(own),
            _ => false,
        };
        if differs_from_image(PROJECT) || differs_from_image(CONFIG_HASH) {
            return;
        }
        if let Some(labels) = &mut self.config.labels {
            self.inherited_project = labels.remove(PROJECT);
        }
    }

    /// Reports a project that was dropped, because the user may have meant it: a `--label` with the
    /// same value as the image's cannot be told from an inherited one.
    pub(super) fn ignored_project(&self) -> Option<IgnoredOption> {
        let namespace = weft_api::project_namespace(self.inherited_project.as_ref()?);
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

    fn has_namespace(of_image: &Value, merged: &Value) -> bool {
        let container = json!({"Name": "/a", "Image": "sha256:1", "Config": {"Labels": merged},
            "NetworkSettings": {"Networks": {}}});
        let mut container: Container = from_value(container).unwrap();
        if container.image_to_compare().is_some() {
            container.drop_inherited_project(Some(
                &from_value(json!({"Config": {"Labels": of_image}})).unwrap(),
            ));
        }
        container.namespace().is_some()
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
