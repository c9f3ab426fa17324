//! Finds the options of a container that Docker has accepted, but that do not work on a Weft
//! network.
//!
//! Docker passes most of them to no driver, so they cannot be refused. They become warnings in
//! `weft status`.

use std::collections::BTreeSet;

use weft_api::{DNS_ADDRESS, IgnoredOption};

use super::{Connection, Container, PROJECT, SERVICE};

/// The only option of an endpoint that Docker applies itself, since version 27.
const SYSCTLS: &str = "com.docker.network.endpoint.sysctls";

/// The other containers and the networks of this host.
pub(crate) struct Neighbours<'a> {
    pub(crate) containers: Vec<&'a Container>,
    /// The names of the networks that were created with `--internal`.
    pub(crate) internal_networks: &'a BTreeSet<String>,
}

impl Container {
    /// Returns the options that do not work for the endpoint `of`, as in [`Self::names`].
    pub(crate) fn ignored_options(
        &self,
        of: &str,
        neighbours: &Neighbours<'_>,
    ) -> Vec<IgnoredOption> {
        let Some((_, connection)) = self.connection(of) else {
            return Vec::new();
        };
        let found = [
            self.link(connection, neighbours),
            self.late_resolver(),
            self.ignored_project(),
            self.closed_ports(neighbours),
            link_local_address(connection),
            driver_option(connection),
            gateway_priority(connection),
        ];
        found.into_iter().flatten().collect()
    }

    /// Finds a Compose service that is meant for Weft, because it has the router's DNS server, but
    /// is on none of the `weft_networks`. Returns Docker's name for the container, and the finding.
    pub(crate) fn left_out(
        &self,
        weft_networks: &BTreeSet<String>,
    ) -> Option<(String, IgnoredOption)> {
        let is_meant = self.namespace().is_some() && self.uses_router_dns();
        let is_left_out = self
            .settings
            .networks
            .keys()
            .all(|name| !weft_networks.contains(name));
        let network = self
            .settings
            .networks
            .keys()
            .next()
            .filter(|_| is_meant && is_left_out)?;
        let ignored = IgnoredOption {
            option: format!("--network {network}"),
            reason: "it is no Weft network, so the containers of other hosts cannot reach this one"
                .to_owned(),
            remedy: "put the service on a network with `driver: weft`, or remove its `dns` if it \
                     needs none"
                .to_owned(),
        };
        Some((self.name.clone(), ignored))
    }

    /// Finds a link whose alias only Docker knows, so that it ends when the target moves to another
    /// host.
    fn link(&self, connection: &Connection, neighbours: &Neighbours<'_>) -> Option<IgnoredOption> {
        let links = connection
            .links
            .iter()
            .flatten()
            .filter_map(|link| link.split_once(':'));
        let mut links = links.map(|(target, alias)| (last_part(target), last_part(alias)));
        let (target, alias) = links.find(|&(target, alias)| {
            let found = neighbours
                .containers
                .iter()
                .find(|one| last_part(&one.name) == target);
            alias != target && !found.is_some_and(|one| one.has_alias(alias))
        })?;
        Some(IgnoredOption {
            option: format!("--link {target}:{alias}"),
            reason: format!("{alias} resolves only while both containers are on one host"),
            remedy: format!(
                "remove the link, and give {target} `--network-alias {alias}` (in a Compose file: \
                 aliases)"
            ),
        })
    }

    /// Whether this is an alias of the container, or one that Compose adds to each link:
    /// `[PROJECT-]SERVICE-NUMBER`.
    fn has_alias(&self, name: &str) -> bool {
        let numbered = || {
            let project = self.label(PROJECT)?;
            let service = self.label(SERVICE)?;
            let number = self.label("com.docker.compose.container-number")?;
            let names = [
                format!("{service}-{number}"),
                format!("{project}-{service}-{number}"),
            ];
            Some(
                names
                    .iter()
                    .any(|one| one.replace('_', "-") == name.replace('_', "-")),
            )
        };
        let mut aliases = self
            .settings
            .networks
            .values()
            .flat_map(|one| one.aliases.iter().flatten());
        name == self.config.hostname
            || aliases.any(|alias| alias == name)
            || numbered() == Some(true)
    }

    /// Finds a resolver that is asked before the router's. Its NXDOMAIN ends the lookup.
    fn late_resolver(&self) -> Option<IgnoredOption> {
        let first = self.host_config.dns.as_ref()?.first()?;
        (self.uses_router_dns() && first.parse() != Ok(DNS_ADDRESS)).then(|| IgnoredOption {
            option: format!("--dns {DNS_ADDRESS}"),
            reason: format!(
                "{first} is asked first, and does not know the containers of other hosts"
            ),
            remedy: format!(
                "list {DNS_ADDRESS} first; it forwards other names to the host's resolvers"
            ),
        })
    }

    fn closed_ports(&self, neighbours: &Neighbours<'_>) -> Option<IgnoredOption> {
        let config = &self.host_config;
        let publishes =
            config.publishes_all || config.ports.as_ref().is_some_and(|ports| !ports.is_empty());
        let is_internal = self
            .settings
            .networks
            .keys()
            .all(|name| neighbours.internal_networks.contains(name));
        (publishes && is_internal).then(|| IgnoredOption {
            option: "--publish".to_owned(),
            reason: "Docker opens no ports for an internal network".to_owned(),
            remedy: "remove the ports, or use a network without --internal".to_owned(),
        })
    }
}

fn link_local_address(connection: &Connection) -> Option<IgnoredOption> {
    let address = connection
        .requested
        .as_ref()?
        .link_local
        .as_ref()?
        .first()?;
    Some(IgnoredOption {
        option: format!("--link-local-ip {address}"),
        reason: "a container may send only from the addresses that Weft has given it".to_owned(),
        remedy: "remove it (in a Compose file: link_local_ips), and use --ip for a fixed address"
            .to_owned(),
    })
}

fn driver_option(connection: &Connection) -> Option<IgnoredOption> {
    let key = connection
        .driver_options
        .as_ref()?
        .keys()
        .find(|key| *key != SYSCTLS)?;
    Some(IgnoredOption {
        option: format!("driver-opt {key}"),
        reason: "Weft's driver has no options".to_owned(),
        remedy: "remove it (in a Compose file: driver_opts or interface_name)".to_owned(),
    })
}

fn gateway_priority(connection: &Connection) -> Option<IgnoredOption> {
    (connection.gateway_priority > 0).then(|| IgnoredOption {
        option: "gw-priority".to_owned(),
        reason: "a Weft network has no gateway".to_owned(),
        remedy: "remove it (in a Compose file: gw_priority)".to_owned(),
    })
}

/// Docker writes some names as paths: `/db`, or `/web/db` for the alias of a link.
fn last_part(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the ignored options of a container with this endpoint, beside the service `db` of a
    /// Compose project.
    fn ignored(mut endpoint: Value) -> Vec<String> {
        let labels = json!({PROJECT: "shop", "com.docker.compose.service": "db", "com.docker.compose.container-number": "1"});
        let db = json!({"Name": "/postgres", "Config": {"Labels": labels},
            "NetworkSettings": {"Networks": {"n": {"EndpointID": "e2", "Aliases": ["db"]}}}});
        let db: Container = serde_json::from_value(db).unwrap();
        endpoint["EndpointID"] = json!("e1");
        let web = json!({"Name": "/web", "NetworkSettings": {"Networks": {"n": endpoint}}});
        let web: Container = serde_json::from_value(web).unwrap();
        let neighbours = Neighbours {
            containers: vec![&db],
            internal_networks: &BTreeSet::new(),
        };
        web.ignored_options("docker/e1", &neighbours)
            .into_iter()
            .map(|one| one.option)
            .collect()
    }

    #[test]
    fn a_link_is_reported_only_if_it_adds_a_name_that_the_user_chose() {
        let harmless = [
            "far",
            "far:far",
            "postgres:db",
            "postgres:db-1",
            "postgres:shop_db_1",
        ];
        assert!(ignored(json!({"Links": harmless})).is_empty());
        assert_eq!(
            ignored(json!({"Links": ["postgres:db", "/postgres:/web/sql"]})),
            ["--link postgres:sql"]
        );
        assert_eq!(ignored(json!({"Links": ["far:db"]})), ["--link far:db"]);
    }

    #[test]
    fn only_a_compose_service_with_our_resolver_is_reported_for_lacking_a_weft_network() {
        let is_reported = |labels: Value, dns: &str, other: &str| {
            let networks = json!({"back": {"EndpointID": "e1"}, other: {"EndpointID": ""}});
            let db = json!({"Name": "/db", "Config": {"Labels": labels}, "HostConfig": {"Dns": [dns]},
                "NetworkSettings": {"Networks": networks}});
            let db: Container = serde_json::from_value(db).unwrap();
            db.left_out(&["weft".to_owned()].into()).is_some()
        };
        assert!(is_reported(
            json!({PROJECT: "shop"}),
            "169.254.32.53",
            "front"
        ));
        assert!(
            !is_reported(json!({PROJECT: "shop"}), "169.254.32.53", "weft"),
            "it is still starting"
        );
        assert!(!is_reported(json!({PROJECT: "shop"}), "192.0.2.9", "front"));
        assert!(
            !is_reported(json!({}), "169.254.32.53", "front"),
            "it may be meant for `weft attach`"
        );
    }

    #[test]
    fn the_endpoint_options_of_later_dockers_are_reported_unless_docker_applies_them() {
        assert!(ignored(json!({"DriverOpts": {SYSCTLS: "a=1"}, "GwPriority": -1})).is_empty());
        assert_eq!(ignored(json!({"GwPriority": 1})), ["gw-priority"]);
    }
}
