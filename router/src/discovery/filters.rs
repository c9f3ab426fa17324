//! The `filters` parameter of Docker's Engine API.
//!
//! An object must match every filter, and one of the values of each. Only `label` needs all its
//! values. A filter on something that the routers do not know, such as volumes, is refused.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use regex_lite::{Regex, RegexBuilder};
use serde::Deserialize;
use weft_fastpath::nat::Protocol;

use super::catalogue::{Container, Event, protocol};
use super::documents::{DRIVER, SCOPE, attributes};
use super::request::RequestError;

/// The most regular expressions in a request, and the size of each once it is compiled, in bytes.
const PATTERN_LIMIT: usize = 256;
const PATTERN_SIZE_LIMIT: usize = 32 << 10;

const STATES: [&str; 7] = [
    "created",
    "restarting",
    "running",
    "removing",
    "paused",
    "exited",
    "dead",
];
const HEALTH: [&str; 4] = ["starting", "healthy", "unhealthy", "none"];

/// The values of one filter. Clients send either form.
#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    Set(BTreeMap<String, bool>),
    List(Vec<String>),
}

/// The values of each filter, by its name.
#[derive(Debug, Default)]
struct Filters(BTreeMap<String, Vec<String>>);

impl Filters {
    /// Parses the parameter, which may have only the `known` filters.
    fn parse(json: &str, known: &[&str]) -> Result<Self, RequestError> {
        if json.is_empty() {
            return Ok(Self::default());
        }
        let all: Option<BTreeMap<String, Values>> = serde_json::from_str(json).map_err(|_| {
            let text = r#"invalid filters: write them in JSON, as in {"label": ["a=b"]}"#;
            RequestError::Invalid(text.to_owned())
        })?;
        let mut filters = Self::default();
        for (name, values) in all.unwrap_or_default() {
            if !known.contains(&name.as_str()) {
                return Err(RequestError::Invalid(format!(
                    "invalid filter '{name}': Weft's discovery socket has {}",
                    known.join(", ")
                )));
            }
            let values = match values {
                Values::Set(set) => set.into_keys().collect(),
                Values::List(list) => list,
            };
            filters.0.insert(name, values);
        }
        Ok(filters)
    }

    fn values(&self, name: &str) -> &[String] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// Whether the filter is absent, or one of its values `matches`.
    fn admits(&self, name: &str, matches: impl Fn(&str) -> bool) -> bool {
        let values = self.values(name);
        values.is_empty() || values.iter().any(|value| matches(value))
    }

    /// Whether each value of `label`, `KEY` or `KEY=VALUE`, is among the labels that `get` has.
    fn admits_labels<'a>(&self, get: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.values("label")
            .iter()
            .all(|label| match label.split_once('=') {
                Some((key, value)) => get(key) == Some(value),
                None => get(label).is_some(),
            })
    }

    /// Converts the values of a filter. `expected` describes those that `parse` takes.
    fn parsed<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Vec<T>, RequestError> {
        let invalid = |value: &str| {
            RequestError::Invalid(format!("invalid filter '{name}={value}': give {expected}"))
        };
        let values = self.values(name).iter();
        values
            .map(|value| parse(value).ok_or_else(|| invalid(value)))
            .collect()
    }

    fn check_among(&self, name: &str, known: &[&str]) -> Result<(), RequestError> {
        let expected = format!("one of {}", known.join(", "));
        self.parsed(name, &expected, |value| {
            known.contains(&value).then_some(())
        })
        .map(drop)
    }

    /// Compiles the values of `name`, which match any part of a name.
    fn name_patterns(&self) -> Result<Vec<Regex>, RequestError> {
        if self.values("name").len() > PATTERN_LIMIT {
            let text = format!("invalid filter 'name': give at most {PATTERN_LIMIT} values");
            return Err(RequestError::Invalid(text));
        }
        self.parsed("name", "a short regular expression", |pattern| {
            let mut builder = RegexBuilder::new(pattern);
            builder.size_limit(PATTERN_SIZE_LIMIT).build().ok()
        })
    }
}

/// The filters of `/containers/json`.
#[derive(Debug)]
pub(super) struct ContainerFilter {
    filters: Filters,
    names: Vec<Regex>,
    exposed: Vec<(RangeInclusive<u16>, Protocol)>,
}

impl ContainerFilter {
    pub(super) fn parse(json: &str) -> Result<Self, RequestError> {
        let known = [
            "before", "exited", "expose", "health", "id", "is-task", "label", "name", "network",
            "since", "status",
        ];
        let filters = Filters::parse(json, &known)?;
        filters.check_among("status", &STATES)?;
        filters.check_among("health", &HEALTH)?;
        filters.check_among("is-task", &["true", "false"])?;
        filters.parsed("exited", "an exit code", |code| code.parse::<i64>().ok())?;
        Ok(Self {
            names: filters.name_patterns()?,
            exposed: filters.parsed("expose", "PORT[-PORT][/PROTOCOL]", port_range)?,
            filters,
        })
    }

    /// Applies `before` and `since` to all containers, newest first. `find` looks one up.
    pub(super) fn narrow(
        &self,
        mut all: Vec<Arc<Container>>,
        find: impl Fn(&str) -> Result<Arc<Container>, RequestError>,
    ) -> Result<Vec<Arc<Container>>, RequestError> {
        let position = |name: &str| -> Result<_, RequestError> {
            let Some(word) = self.filters.values(name).last() else {
                return Ok(None);
            };
            let found = find(word)?;
            Ok(all.iter().position(|other| Arc::ptr_eq(other, &found)))
        };
        let start = position("before")?.map_or(0, |at| at + 1);
        let end = position("since")?.unwrap_or(all.len());
        all.truncate(end);
        all.drain(..start.min(end));
        Ok(all)
    }

    /// Applies the other filters.
    pub(super) fn admits(&self, container: &Container) -> bool {
        let filters = &self.filters;
        let has_name =
            |name: &Regex| name.is_match(&container.name) || name.is_match(container.bare_name());
        let exposes = |(range, wanted): &(RangeInclusive<u16>, Protocol)| {
            let mut ports = container.ports.iter();
            ports.any(|(port, protocol)| protocol == wanted && range.contains(port))
        };
        let is_on = |word: &str| {
            let mut interfaces = container.interfaces.iter();
            interfaces.any(|on| on.network == word || on.network_id.starts_with(word))
        };
        filters.admits("id", |start| container.id.starts_with(start))
            && filters.admits("status", |state| state == container.state())
            && filters.admits("health", |word| {
                word == container.health().unwrap_or("none")
            })
            && filters.admits("network", is_on)
            && filters.admits("is-task", |word| word == "false")
            && filters.values("exited").is_empty()
            && filters.admits_labels(|key| container.labels.get(key).map(String::as_str))
            && (self.exposed.is_empty() || self.exposed.iter().any(exposes))
            && (self.names.is_empty() || self.names.iter().any(has_name))
    }
}

fn port_range(text: &str) -> Option<(RangeInclusive<u16>, Protocol)> {
    let (range, name) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let range = first.parse().ok()?..=last.parse().ok()?;
    (!range.is_empty()).then_some((range, protocol(name)?))
}

/// The filters of `/networks`.
#[derive(Debug)]
pub(super) struct NetworkFilter {
    filters: Filters,
    names: Vec<Regex>,
}

impl NetworkFilter {
    pub(super) fn parse(json: &str) -> Result<Self, RequestError> {
        let filters = Filters::parse(json, &["driver", "id", "name", "scope", "type"])?;
        filters.check_among("type", &["builtin", "custom"])?;
        Ok(Self {
            names: filters.name_patterns()?,
            filters,
        })
    }

    pub(super) fn admits(&self, name: &str, id: &str) -> bool {
        let filters = &self.filters;
        filters.admits("driver", |driver| driver == DRIVER)
            && filters.admits("id", |part| id.contains(part))
            && filters.admits("scope", |scope| scope == SCOPE)
            && filters.admits("type", |kind| kind == "custom")
            && (self.names.is_empty() || self.names.iter().any(|pattern| pattern.is_match(name)))
    }
}

/// The filters of `/events`.
#[derive(Debug)]
pub(super) struct EventFilter(Filters);

impl EventFilter {
    pub(super) fn parse(json: &str) -> Result<Self, RequestError> {
        let known = ["container", "event", "image", "label", "scope", "type"];
        Filters::parse(json, &known).map(Self)
    }

    pub(super) fn admits(&self, event: &Event) -> bool {
        let Self(filters) = self;
        let container = &*event.container;
        let is_action = |word: &str| {
            word == event.action || Some(word) == event.action.split_once(':').map(|(verb, _)| verb)
        };
        let is_container = |start: &str| {
            container.id.starts_with(start) || container.bare_name().starts_with(start)
        };
        let is_image = |word: &str| {
            let rest = container.image.strip_prefix(word);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with([':', '@']))
        };
        let attributes = attributes(container);
        filters.admits("type", |kind| kind == "container")
            && filters.admits("scope", |scope| scope == "local")
            && filters.admits("event", is_action)
            && filters.admits("container", is_container)
            && filters.admits("image", is_image)
            && filters.admits_labels(|key| attributes.get(key).copied())
    }
}
