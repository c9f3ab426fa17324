//! Finds the options of a container that Docker has accepted, but that do not work on a Weft
//! network.
//!
//! Docker passes most of them to no driver, so they cannot be refused. They become warnings in
//! `weft status`.

use std::collections::BTreeSet;

use weft_api::IgnoredOption;

use super::{Connection, Container, NUMBER, PROJECT, SERVICE};
use crate::networks::Networks;

/// The only option of an endpoint that Docker applies itself, since version 27.
const SYSCTLS: &str = "com.docker.network.endpoint.sysctls";

/// The other containers and the networks of this host.
pub(crate) struct Neighbours<'a> {
    pub(crate) containers: Vec<&'a Container>,
    pub(crate) networks: &'a Networks,
}

impl Neighbours<'_> {
    /// Whether the container with this name exists, and has this alias.
    fn has_alias(&self, name: &str, alias: &str) -> bool {
        self.containers
            .iter()
            .find(|container| last_part(&container.name) == name)
            .is_some_and(|container| container.has_alias(alias))
    }
}

impl Container {
    /// Returns the options that do not work for `endpoint`, a placeholder from `ids::netns`.
    pub(crate) fn ignored_options(
        &self,
        endpoint: &str,
        neighbours: &Neighbours<'_>,
    ) -> Vec<IgnoredOption> {
        let Some((_, connection)) = self.connection(endpoint) else {
            return Vec::new();
        };
        let found = [
            self.link(connection, neighbours),
            self.ignored_project(),
            self.ignored_opt_in(),
            self.closed_ports(neighbours),
            link_local_address(connection),
            driver_option(connection),
            gateway_priority(connection),
        ];
        found.into_iter().flatten().collect()
    }

    /// Returns the names that the container's links give it, and that only Docker knows.
    pub(crate) fn link_aliases(&self, neighbours: &Neighbours<'_>) -> BTreeSet<String> {
        let connections = self.settings.networks.values();
        let links = connections.flat_map(|connection| new_aliases(connection, neighbours));
        links.map(|(_, alias)| alias.to_owned()).collect()
    }

    /// Finds a Compose service that is meant for Weft, because it has the router's DNS server, but
    /// is on none of the `weft_networks`. Returns Docker's name for the container, and the finding.
    pub(crate) fn left_out(
        &self,
        weft_networks: &BTreeSet<String>,
    ) -> Option<(String, IgnoredOption)> {
        let networks = &self.settings.networks;
        let is_meant_for_weft = self.namespace().is_some() && self.uses_router_dns();
        let is_on_weft = networks.keys().any(|name| weft_networks.contains(name));
        if !is_meant_for_weft || is_on_weft {
            return None;
        }

        let network = networks.keys().next()?;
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

    /// Finds a link whose alias only Docker knows, so that it stops resolving when the target moves
    /// to another host.
    fn link(&self, connection: &Connection, neighbours: &Neighbours<'_>) -> Option<IgnoredOption> {
        let (target, alias) = new_aliases(connection, neighbours).next()?;
        Some(IgnoredOption {
            option: format!("--link {target}:{alias}"),
            reason: format!("{alias} resolves only while both containers are on one host"),
            remedy: format!(
                "remove the link, and give {target} `--network-alias {alias}` (in a Compose file: \
                 aliases)"
            ),
        })
    }

    /// Whether this is the host name or an alias of the container.
    fn has_alias(&self, name: &str) -> bool {
        let mut aliases = self
            .settings
            .networks
            .values()
            .flat_map(|one| one.aliases.iter().flatten());
        name == self.config.hostname
            || aliases.any(|alias| alias == name)
            || self.has_compose_alias(name)
    }

    /// Whether this is an alias that Compose adds to each link: `[PROJECT-]SERVICE-NUMBER`.
    fn has_compose_alias(&self, name: &str) -> bool {
        let (Some(project), Some(service), Some(number)) =
            (self.label(PROJECT), self.label(SERVICE), self.label(NUMBER))
        else {
            return false;
        };
        // Compose 1 joins the parts with underscores.
        let name = name.replace('_', "-");
        let aliases = [
            format!("{service}-{number}"),
            format!("{project}-{service}-{number}"),
        ];
        aliases.iter().any(|alias| alias.replace('_', "-") == name)
    }

    fn closed_ports(&self, neighbours: &Neighbours<'_>) -> Option<IgnoredOption> {
        let config = &self.host_config;
        let publishes =
            config.publishes_all || config.ports.as_ref().is_some_and(|ports| !ports.is_empty());
        if !publishes || !self.is_only_on(&neighbours.networks.internal) {
            return None;
        }
        Some(IgnoredOption {
            option: "--publish".to_owned(),
            reason: "Docker opens no ports for an internal network".to_owned(),
            remedy: "remove the ports, or use a network without --internal".to_owned(),
        })
    }
}

/// Returns the target and the alias of each link whose target lacks that name.
fn new_aliases<'a>(
    connection: &'a Connection,
    neighbours: &Neighbours<'_>,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    let links = connection.links.iter().flatten();
    links
        .filter_map(|link| link.split_once(':'))
        .map(|(target, alias)| (last_part(target), last_part(alias)))
        .filter(move |&(target, alias)| alias != target && !neighbours.has_alias(target, alias))
}

fn link_local_address(connection: &Connection) -> Option<IgnoredOption> {
    let requested = connection.requested.as_ref()?;
    let address = requested.link_local.as_ref()?.first()?;
    Some(IgnoredOption {
        option: format!("--link-local-ip {address}"),
        reason: "a container may send only from the addresses that Weft has given it".to_owned(),
        remedy: "remove it (in a Compose file: link_local_ips), and use --ip for a fixed address"
            .to_owned(),
    })
}

fn driver_option(connection: &Connection) -> Option<IgnoredOption> {
    let options = connection.driver_options.as_ref()?;
    let key = options.keys().find(|key| *key != SYSCTLS)?;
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
        let labels = json!({
            PROJECT: "shop",
            "com.docker.compose.service": "db",
            "com.docker.compose.container-number": "1",
        });
        let db = json!({"Name": "/postgres", "Config": {"Labels": labels},
            "NetworkSettings": {"Networks": {"n": {"EndpointID": "e2", "Aliases": ["db"]}}}});
        let db: Container = serde_json::from_value(db).unwrap();
        endpoint["EndpointID"] = json!("e1");
        let web = json!({"Name": "/web", "NetworkSettings": {"Networks": {"n": endpoint}}});
        let web: Container = serde_json::from_value(web).unwrap();
        let neighbours = Neighbours {
            containers: vec![&db],
            networks: &Networks::default(),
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
            let db = json!({
                "Name": "/db",
                "Config": {"Labels": labels},
                "HostConfig": {"Dns": [dns]},
                "NetworkSettings": {"Networks": networks},
            });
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
