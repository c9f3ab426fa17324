//! The names by which containers find each other.
//!
//! A name belongs to a *group*: the Compose project or Kubernetes namespace of its container, or what `--group` says. The *full
//! name* of `db` in the group `shop` is `db.shop`. Routers keep and exchange only full names, so two groups never share one.

use std::net::Ipv4Addr;

/// Where every router answers its containers' questions about names: UDP and TCP port 53. The address is the same on every
/// host, so a container's resolver setting is right wherever the container runs.
pub const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 32, 53);

/// The domain of the containers' names: the container `web` is `web.weft.internal`.
pub const DNS_DOMAIN: &str = "weft.internal";

/// How the namespace of an attachment begins if it is a container of Docker. Such a container gets its names just after its start.
pub const DOCKER_NETNS: &str = "docker/";

/// The longest label of a domain name, in bytes (RFC 1035).
const LABEL_LIMIT: usize = 63;

/// Returns the name of a container as it is kept, in small letters. `None` if it cannot be one: it must be a single label of
/// letters, digits, hyphens and underscores, without a hyphen at either end.
pub fn container_name(name: &str) -> Option<String> {
    let letter = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let fits = (1..=LABEL_LIMIT).contains(&name.len()) && name.bytes().all(letter);
    (fits && !name.starts_with('-') && !name.ends_with('-')).then(|| name.to_ascii_lowercase())
}

/// Returns the full name of a container: `NAME.GROUP`, or only `NAME` if it is in no group.
pub fn full_name(name: &str, group: Option<&str>) -> String {
    group.map_or_else(|| name.to_owned(), |group| format!("{name}.{group}"))
}

/// Splits a full name into the name and its group.
pub fn split_name(full: &str) -> (&str, Option<&str>) {
    full.split_once('.').map_or((full, None), |(name, group)| (name, Some(group)))
}

/// Returns a full name in small letters; `None` unless [`container_name`] accepts both its parts.
pub fn parse_full_name(full: &str) -> Option<String> {
    full.splitn(2, '.').all(|part| container_name(part).is_some()).then(|| full.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_one_label_in_small_letters() {
        assert_eq!(container_name("Web-1").as_deref(), Some("web-1"));
        assert_eq!(container_name("my_app").as_deref(), Some("my_app"));
        for bad in ["", "web.example", "-web", "web-", "web 1", "wéb", &"x".repeat(64)] {
            assert_eq!(container_name(bad), None, "{bad}");
        }
    }
}
