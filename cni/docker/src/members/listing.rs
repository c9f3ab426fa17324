//! Describes a container for the discovery socket, if it opts in.
//!
//! Labels can hold secrets, and the socket shows them on every host. So only a label that the
//! container was given opts in, and never one of its image.

use std::time::UNIX_EPOCH;

use weft_api::{DISCOVER_LABEL, IgnoredOption, Listing};

use super::Container;

impl Container {
    /// Returns the container's listing for `endpoint`, a placeholder from `ids::netns`.
    pub(crate) fn listing(&self, endpoint: &str) -> Option<Listing> {
        let listing = Listing::of(self.config.labels.as_ref()?)?;
        if self.image_labels().contains(DISCOVER_LABEL) {
            return None;
        }
        let (network, _) = self.connection(endpoint)?;
        let created = humantime::parse_rfc3339(&self.created).ok();
        let created = created.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let ports = self.config.exposed.iter().flatten();
        Some(Listing {
            id: self.id.clone(),
            name: self.name.trim_start_matches('/').to_owned(),
            image: self.config.image.clone(),
            created: created.unwrap_or_default().as_secs(),
            network: network.clone(),
            ports: ports.map(|(port, _)| port.clone()).collect(),
            has_health_check: self.state.has_check(),
            ..listing
        })
    }

    /// Reports a label that does not opt in, although the user may have meant it to.
    pub(super) fn ignored_opt_in(&self) -> Option<IgnoredOption> {
        let value = self.label(DISCOVER_LABEL)?;
        let (reason, remedy) = match Listing::is_requested_by(value) {
            None => (
                "its value is no boolean, so the discovery socket does not list the container",
                "set it to `true` or `false`".to_owned(),
            ),
            Some(true) if self.has_image() && self.image_labels().contains(DISCOVER_LABEL) => (
                "the image has this label, so the discovery socket does not list the container",
                format!(
                    "to opt in, give the container the value `{}`; to stay out, `false`",
                    if value == "1" { "true" } else { "1" }
                ),
            ),
            Some(_) => return None,
        };
        Some(IgnoredOption {
            option: format!("--label {DISCOVER_LABEL}"),
            reason: reason.to_owned(),
            remedy,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn container(of_image: &Value, value: &str) -> Container {
        let container = json!({"Id": "c1", "Name": "/web", "Created": "2001-09-09T01:46:40.5Z",
            "Config": {"Image": "nginx", "ExposedPorts": {"80/tcp": {}},
                "Labels": {DISCOVER_LABEL: value, "rule": "Host(`a`)", "tier": "front"}},
            "NetworkSettings": {"Networks": {"Proxy": {"EndpointID": "e1"}}}});
        let mut container: Container = from_value(container).unwrap();
        let image = from_value(json!({"Config": {"Labels": of_image}})).unwrap();
        container.compare_with(Some(&image), None);
        container
    }

    #[test]
    fn a_listing_has_what_the_routers_lack() {
        let expected = Listing {
            id: "c1".to_owned(),
            name: "web".to_owned(),
            image: "nginx".to_owned(),
            created: 1_000_000_000,
            network: "Proxy".to_owned(),
            labels: [("rule".to_owned(), "Host(`a`)".to_owned())].into(),
            ports: ["80/tcp".to_owned()].into(),
            has_health_check: false,
        };
        let listing = container(&Value::Null, "true").listing("docker/e1");
        assert_eq!(listing, Some(expected));
    }

    #[test]
    fn only_the_containers_own_label_opts_in_and_a_doubtful_one_is_reported() {
        let opted_in = json!({DISCOVER_LABEL: "true"});
        for (of_image, value, is_listed, is_reported) in [
            (&Value::Null, "True", true, false),
            (&Value::Null, "false", false, false),
            (&Value::Null, "yes", false, true),
            (&opted_in, "true", false, true),
            (&opted_in, "1", true, false),
        ] {
            let container = container(of_image, value);
            assert_eq!(container.listing("docker/e1").is_some(), is_listed);
            assert_eq!(container.ignored_opt_in().is_some(), is_reported);
        }
    }
}
