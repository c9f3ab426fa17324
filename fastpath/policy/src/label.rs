//! The syntax of labels, and the labels of a container outside Kubernetes.
//!
//! The syntax is that of Kubernetes:
//! <https://kubernetes.io/docs/concepts/overview/working-with-objects/labels/>.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::Protocol;
use crate::object::{Labels, NamedPort};

/// The prefix of a label that names a port: `port.weft.internal/dns=53/udp`.
pub(crate) const PORT_PREFIX: &str = "port.weft.internal/";

/// Replaces a label value that Kubernetes would reject. `*` is invalid too, so no valid selector
/// can match it by value.
const OTHER_VALUE: &str = "*";

/// Precedes the key of a label that comes from an image, so that no valid selector names it. Such
/// keys sort before all valid ones.
const IMAGE_MARK: char = '!';

/// The longest "word" in bytes: a label's value, or its key without the prefix.
const WORD_LIMIT: usize = 63;
const SUBDOMAIN_LIMIT: usize = 253;
/// The longest port name, in bytes (RFC 6335).
const PORT_NAME_LIMIT: usize = 15;

/// The labels of a container.
pub type ContainerLabels = BTreeMap<String, String>;

/// Labels in one allocation, for the indexes that hold those of the whole cluster. A map would take
/// ten times as much.
///
/// The text is `key=value,` for each label. No selectable label contains `=` or `,`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PackedLabels(Box<str>);

impl PackedLabels {
    /// Packs the [selectable](selectable_labels) part of these labels.
    pub fn new(labels: &ContainerLabels) -> Self {
        let pairs = labels.iter().filter_map(|(key, value)| {
            Some([key, "=", selectable_value(unmarked(key), value)?, ","])
        });
        Self(pairs.flatten().collect::<Vec<&str>>().concat().into())
    }

    /// Returns the keys and values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .split_terminator(',')
            .filter_map(|pair| pair.split_once('='))
    }

    /// Returns the labels that [`mark_image_labels`] has marked, without that mark.
    pub fn of_image(&self) -> impl Iterator<Item = (&str, &str)> {
        self.iter()
            .filter_map(|(key, value)| Some((key.strip_prefix(IMAGE_MARK)?, value)))
    }

    /// Returns the ports that the labels of a container name.
    pub fn ports(&self) -> impl Iterator<Item = NamedPort> {
        self.iter()
            .filter_map(|(key, value)| named_port(key, value))
    }
}

/// Marks the labels with these keys as those of the container's image. They may isolate the
/// container, but grant it nothing.
pub fn mark_image_labels(labels: &ContainerLabels, keys: &BTreeSet<String>) -> ContainerLabels {
    let mark = |(key, value): (&String, &String)| {
        let mark = keys.contains(key).then_some(IMAGE_MARK);
        (mark.into_iter().chain(key.chars()).collect(), value.clone())
    };
    labels.iter().map(mark).collect()
}

/// Returns a key without the mark of [`mark_image_labels`].
pub(crate) fn unmarked(key: &str) -> &str {
    key.strip_prefix(IMAGE_MARK).unwrap_or(key)
}

/// Returns the labels as if those of the image were the container's own; `None` if it has none.
pub(crate) fn with_image(labels: &Labels) -> Option<Labels> {
    labels.keys().next()?.strip_prefix(IMAGE_MARK)?;
    let mut all = Labels::new();
    for (key, values) in labels {
        let known = all.entry(unmarked(key).to_owned()).or_default();
        known.extend(values.iter().cloned());
    }
    Some(all)
}

/// Why a label is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// The key is invalid.
    #[error(
        "{0:?} is not a valid label key: use 1 to 63 letters, digits, '-', '_' and '.', with a \
         letter or digit at both ends, optionally after a prefix such as example.com/"
    )]
    Key(String),
    /// The value is invalid.
    #[error(
        "{0:?} is not a valid label value: use at most 63 letters, digits, '-', '_' and '.', with \
         a letter or digit at both ends"
    )]
    Value(String),
    /// The label has the prefix of a named port, but does not define one.
    #[error(
        "{0:?} does not name a port: write it like {PORT_PREFIX}http=8080 or \
         {PORT_PREFIX}dns=53/udp"
    )]
    Port(String),
}

/// Checks a label that a user gives to a container.
///
/// # Errors
/// Kubernetes would reject the key or the value, or the label is a malformed named port. The value
/// of a named port may contain `/`, unlike in Kubernetes.
pub fn check_label(key: &str, value: &str) -> Result<(), LabelError> {
    check_key(key)?;
    if !key.starts_with(PORT_PREFIX) {
        return check_value(value);
    }
    named_port(key, value)
        .map(drop)
        .ok_or_else(|| LabelError::Port(format!("{key}={value}")))
}

/// Reduces arbitrary labels, such as Docker's, to what a valid selector can tell apart.
///
/// No selector can name an invalid key, so such a label is dropped. No selector can name an invalid
/// value either, but `Exists` matches its key, so the value is replaced by `*`. Every valid
/// selector therefore matches the result if and only if it matches `labels`.
pub fn selectable_labels(labels: &ContainerLabels) -> ContainerLabels {
    let reduce = |(key, value): (&String, &String)| {
        Some((key.clone(), selectable_value(key, value)?.to_owned()))
    };
    labels.iter().filter_map(reduce).collect()
}

/// Returns the value that selectors see; `None` if they cannot name the key.
fn selectable_value<'a>(key: &str, value: &'a str) -> Option<&'a str> {
    match check_label(key, value) {
        Err(LabelError::Key(_)) => None,
        // A malformed named port may still be a valid label value, which selectors can match.
        Err(_) if check_value(value).is_err() => Some(OTHER_VALUE),
        _ => Some(value),
    }
}

/// Returns the port that a label names, if any. An image may name one, since it decides anyway
/// where its server listens.
pub(crate) fn named_port(key: &str, value: &str) -> Option<NamedPort> {
    let name = unmarked(key)
        .strip_prefix(PORT_PREFIX)
        .filter(|name| is_port_name(name))?;
    let (number, protocol) = value.split_once('/').unwrap_or((value, "tcp"));
    let protocol = Protocol::ALL
        .into_iter()
        .find(|known| known.as_str().eq_ignore_ascii_case(protocol))?;
    // Only the canonical spelling counts: `parse` also accepts `+80` and `080`.
    let port = number
        .parse()
        .ok()
        .filter(|port: &u16| *port != 0 && port.to_string() == number)?;
    Some(NamedPort {
        name: name.to_owned(),
        protocol,
        port,
    })
}

pub(crate) fn check_key(key: &str) -> Result<(), LabelError> {
    let is_valid = match key.split_once('/') {
        Some((prefix, name)) => is_subdomain(prefix) && is_word(name),
        None => is_word(key),
    };
    if is_valid {
        Ok(())
    } else {
        Err(LabelError::Key(key.to_owned()))
    }
}

pub(crate) fn check_value(value: &str) -> Result<(), LabelError> {
    if value.is_empty() || is_word(value) {
        Ok(())
    } else {
        Err(LabelError::Value(value.to_owned()))
    }
}

/// Whether `text` is a lowercase DNS subdomain (RFC 1123), like the name of a Kubernetes object.
pub(crate) fn is_subdomain(text: &str) -> bool {
    text.len() <= SUBDOMAIN_LIMIT && text.split('.').all(is_lowercase_word)
}

/// Whether `text` is a service name (RFC 6335) in lowercase.
pub(crate) fn is_port_name(text: &str) -> bool {
    let has_letter = text.contains(|one: char| one.is_ascii_lowercase());
    text.len() <= PORT_NAME_LIMIT && is_lowercase_word(text) && has_letter && !text.contains("--")
}

fn is_word(text: &str) -> bool {
    text.len() <= WORD_LIMIT && consists_of(text, |one| one.is_ascii_alphanumeric(), "-_.")
}

fn is_lowercase_word(text: &str) -> bool {
    consists_of(
        text,
        |one| one.is_ascii_lowercase() || one.is_ascii_digit(),
        "-",
    )
}

/// Whether `text` starts and ends with a `letter`, and has only such letters and `separators` in
/// between.
fn consists_of(text: &str, letter: fn(char) -> bool, separators: &str) -> bool {
    text.starts_with(letter)
        && text.ends_with(letter)
        && text
            .chars()
            .all(|one| letter(one) || separators.contains(one))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_has_the_syntax_of_kubernetes() {
        for (key, value) in [
            ("app", "db"),
            ("a", ""),
            ("app.kubernetes.io/part-of", "A_b.9"),
        ] {
            assert_eq!(check_label(key, value), Ok(()));
        }
        for key in [
            "",
            "a b",
            "-a",
            "a.",
            "/a",
            "a/",
            "a/b/c",
            "Example.com/a",
            "a..b/c",
            &"k".repeat(64),
        ] {
            assert_eq!(check_label(key, "v"), Err(LabelError::Key(key.to_owned())));
        }
        for value in ["a b", "_a", "a/b", "é", OTHER_VALUE, &"v".repeat(64)] {
            assert_eq!(
                check_label("k", value),
                Err(LabelError::Value(value.to_owned()))
            );
        }
    }

    #[test]
    fn a_label_can_name_a_port() {
        let port = named_port("port.weft.internal/dns", "53/udp").unwrap();
        assert_eq!(
            (port.name.as_str(), port.protocol, port.port),
            ("dns", Protocol::Udp, 53)
        );
        for (name, value) in [
            ("http", "0"),
            ("http", "80/icmp"),
            ("http", "+80"),
            ("80", "80"),
        ] {
            let checked = check_label(&format!("{PORT_PREFIX}{name}"), value);
            assert!(
                matches!(checked, Err(LabelError::Port(_))),
                "{name}={value}"
            );
        }
    }

    #[test]
    fn a_label_keeps_all_that_a_selector_can_name() {
        let owned = |pairs: &[(&str, &str)]| -> ContainerLabels {
            pairs
                .iter()
                .map(|&(key, value)| (key.to_owned(), value.to_owned()))
                .collect()
        };
        let (app, port) = (("app", "db"), ("port.weft.internal/dns", "53/udp"));
        let kept = selectable_labels(&owned(&[
            app,
            port,
            ("url", "https://example.com"),
            ("a[0]", "b"),
        ]));
        assert_eq!(kept, owned(&[app, port, ("url", "*")]));
        assert_eq!(selectable_labels(&kept), kept);
    }
}
