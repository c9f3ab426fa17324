//! The relevant fields of Node objects, and the router settings that are derived from them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde_json::json;
use weft_api::{Code, Problem};
use weft_program::value::switch;

use crate::resources::Resources;

/// The annotation with the name of the peer that runs on a node.
pub const PEER_ANNOTATION: &str = "weft.dev/peer";
/// The label with the site of a node.
const SITE_LABEL: &str = "weft.dev/site";
/// The label that marks a node as a gateway to other sites.
const GATEWAY_LABEL: &str = "weft.dev/gateway";

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Node {
    /// The node's `InternalIP`, used within its site.
    pub internal: Option<IpAddr>,
    /// The node's `ExternalIP`, if any, used from other sites.
    pub external: Option<IpAddr>,
    /// The name of the peer that runs on the node; `None` until the node is annotated.
    pub peer: Option<String>,
    /// The value of the node's `weft.dev/site` label, if any.
    pub site: Option<String>,
    /// Whether the node is a gateway to other sites.
    pub gateway: bool,
    /// What the node's condition `NetworkUnavailable` says.
    pub network: Network,
    /// When the Node object was created, as Unix time in seconds.
    pub created: i64,
    /// What the node offers to pods.
    pub allocatable: Resources,
    /// Whether its kubelet has stopped reporting.
    pub is_down: bool,
}

/// The condition `NetworkUnavailable` of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Network {
    /// Weft has not set it.
    #[default]
    Unknown,
    /// The router has joined the cluster.
    Available,
    /// The router has joined the cluster, but does not run.
    Down,
    /// The node has a new router, which has not joined yet.
    Joining,
    /// The router has the state of another cluster.
    OtherCluster,
}

impl Node {
    /// The name of the node's peer, if that has joined the cluster.
    pub fn member(&self) -> Option<&str> {
        match self.network {
            Network::Available | Network::Down => self.peer.as_deref(),
            Network::Unknown | Network::Joining | Network::OtherCluster => None,
        }
    }

    /// Creates a node with the site and gateway role from its labels.
    pub fn labelled<'a>(label: impl Fn(&str) -> Option<&'a str>) -> Self {
        Self {
            site: label(SITE_LABEL)
                .filter(|site| !site.is_empty())
                .map(str::to_owned),
            gateway: label(GATEWAY_LABEL).is_some_and(|value| switch(value) != Ok(false)),
            ..Self::default()
        }
    }
}

/// All nodes of the cluster by name.
pub type Nodes = BTreeMap<String, Node>;

/// The settings that all routers of the cluster share.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The routers' port, for TCP and QUIC.
    pub port: u16,
    /// The default site, used for nodes that have no `weft.dev/site` label.
    pub site: String,
    /// Peers outside this cluster.
    pub others: Vec<String>,
}

impl Settings {
    /// The site that a node is in.
    pub fn site<'a>(&'a self, node: &'a Node) -> &'a str {
        node.site.as_deref().unwrap_or(&self.site)
    }

    /// The addresses that the router on this node dials: all nodes of its site and, if it is a
    /// gateway, the gateways of other sites. Once it has joined, it skips the nodes that have never
    /// had a router, which the DaemonSet may exclude.
    pub fn targets(&self, name: &str, here: &Node, nodes: &Nodes) -> Vec<String> {
        let in_cluster = nodes
            .iter()
            .filter(|(other, _)| *other != name)
            .filter(|(_, node)| node.peer.is_some() || here.member().is_none())
            .filter_map(|(_, node)| self.target(here, node));
        // QUIC connects sites, which only gateways do.
        let external = self
            .others
            .iter()
            .filter(|other| here.gateway || !other.starts_with("quic://"));
        in_cluster.chain(external.cloned()).collect()
    }

    /// The address at which `here` dials `node`, if it does.
    fn target(&self, here: &Node, node: &Node) -> Option<String> {
        if self.site(node) == self.site(here) {
            Some(SocketAddr::new(node.internal?, self.port).to_string())
        } else if node.gateway && here.gateway {
            let address = SocketAddr::new(node.external.or(node.internal)?, self.port);
            Some(format!("quic://{address}"))
        } else {
            None
        }
    }

    /// Reports the nodes of its site that have the same `InternalIP` as the node `name`.
    /// `is_reachable` takes a peer name.
    pub fn shared_address(
        &self,
        name: &str,
        nodes: &Nodes,
        is_reachable: impl Fn(&str) -> bool,
    ) -> Option<Problem> {
        let here = nodes.get(name)?;
        let address = here.internal?;
        let others = nodes.iter().filter(|(other, node)| {
            *other != name && node.internal == here.internal && self.site(node) == self.site(here)
        });
        let others: Vec<_> = others.collect();
        let (first, _) = others.first()?;
        let text = format!(
            "{} nodes, such as {name} and {first}, have the InternalIP {address}, so this router \
             dials itself instead of them",
            others.len() + 1
        );
        let remedy = "start each kubelet with a `--node-ip` at which the other nodes reach it; \
                      delete a Node whose machine is gone";
        let reaches_all = others
            .iter()
            .all(|(_, node)| node.peer.as_deref().is_some_and(&is_reachable));
        let problem = if reaches_all {
            Problem::warning
        } else {
            Problem::error
        };
        Some(problem(Code::NodeAddressShared, address, text, remedy))
    }

    /// Reports the sites that are cut off from the others, because they have no gateway.
    pub fn sites_without_gateway(&self, nodes: &Nodes) -> Vec<Problem> {
        let routers = || nodes.values().filter(|node| node.peer.is_some());
        let mut sites: BTreeSet<&str> = routers().map(|node| self.site(node)).collect();
        if sites.len() < 2 {
            return Vec::new();
        }
        for gateway in nodes.values().filter(|node| node.gateway) {
            sites.remove(self.site(gateway));
        }
        let problem = |site: &str| {
            let text = format!(
                "site {site} has no node with the label {GATEWAY_LABEL}, so its pods reach no \
                 other site"
            );
            let remedy = format!(
                "run `kubectl label node NODE {GATEWAY_LABEL}=true` for a node of that site"
            );
            Problem::error(Code::NoGateway, site, text, remedy)
        };
        sites.into_iter().map(problem).collect()
    }

    /// Renders the node-specific config file for `weft launch`.
    pub fn file(&self, name: &str, here: &Node, nodes: &Nodes) -> String {
        // Strings and arrays have the same syntax in JSON and TOML.
        let site = json!(self.site(here));
        let peers = json!(self.targets(name, here, nodes));
        let gateway = here.gateway;
        format!("site = {site}\ngateway = {gateway}\npeers = {peers}\n")
    }
}

#[cfg(test)]
mod tests {
    use weft_testbed::assert_problem;

    use super::*;

    fn node(last: u8, site: &str, gateway: bool) -> Node {
        let internal = Some(IpAddr::from([10, 0, 0, last]));
        Node {
            internal,
            site: Some(site.into()),
            gateway,
            ..Node::default()
        }
    }

    #[test]
    fn nodes_of_a_site_with_one_address_are_reported() {
        let settings = Settings {
            port: 6783,
            site: "paris".to_owned(),
            others: Vec::new(),
        };
        let twin = Node {
            peer: Some("pb".to_owned()),
            ..node(1, "paris", false)
        };
        let nodes = [
            ("a", node(1, "paris", false)),
            ("b", twin),
            ("c", node(1, "tokyo", false)),
        ];
        let nodes = Nodes::from(nodes.map(|(name, node)| (name.to_owned(), node)));
        let problem = assert_problem(
            settings.shared_address("a", &nodes, |_| false),
            Code::NodeAddressShared,
        );
        assert!(problem.is_error());
        assert!(
            problem
                .message
                .starts_with("2 nodes, such as a and b, have the InternalIP 10.0.0.1")
        );
        assert!(
            !settings
                .shared_address("a", &nodes, |peer| peer == "pb")
                .unwrap()
                .is_error()
        );
        assert_eq!(settings.shared_address("c", &nodes, |_| false), None);
    }

    #[test]
    fn labels_say_where_a_node_is() {
        let labels = |list: &'static [(&str, &str)]| {
            Node::labelled(move |name| {
                list.iter()
                    .find(|(known, _)| *known == name)
                    .map(|(_, value)| *value)
            })
        };
        assert_eq!(labels(&[]), Node::default());
        let gateway = labels(&[(SITE_LABEL, "paris"), (GATEWAY_LABEL, "")]);
        assert_eq!(
            (gateway.site.as_deref(), gateway.gateway),
            (Some("paris"), true)
        );
        assert!(!labels(&[(GATEWAY_LABEL, "false")]).gateway);
        assert!(!labels(&[(GATEWAY_LABEL, "False")]).gateway);
        assert!(!labels(&[(GATEWAY_LABEL, "no")]).gateway);
    }

    #[test]
    fn a_member_dials_no_node_that_has_never_had_a_router() {
        let settings = Settings {
            port: 6783,
            site: "paris".to_owned(),
            others: Vec::new(),
        };
        let member = |last| Node {
            peer: Some(format!("p{last}")),
            network: Network::Available,
            ..node(last, "paris", false)
        };
        let nodes = [
            ("a", member(1)),
            ("b", member(2)),
            ("c", node(3, "paris", false)),
        ];
        let nodes = Nodes::from(nodes.map(|(name, node)| (name.to_owned(), node)));
        let targets = |name: &str| settings.targets(name, &nodes[name], &nodes);
        assert_eq!(targets("a"), ["10.0.0.2:6783"]);
        assert_eq!(targets("c"), ["10.0.0.1:6783", "10.0.0.2:6783"]);
    }

    #[test]
    fn a_router_dials_its_site_and_a_gateway_also_the_gateways_of_others() {
        let mut far = node(4, "tokyo", true);
        far.external = Some(IpAddr::from([192, 0, 2, 4]));
        let nodes = Nodes::from([
            ("a".to_owned(), node(1, "paris", true)),
            ("b".to_owned(), node(2, "paris", false)),
            ("c".to_owned(), node(3, "tokyo", false)),
            ("d".to_owned(), far),
            ("e".to_owned(), Node::default()),
        ]);
        let others = ["host9", "quic://far"].map(str::to_owned).to_vec();
        let settings = Settings {
            port: 6783,
            site: "paris".to_owned(),
            others,
        };
        let file = |name: &str| settings.file(name, &nodes[name], &nodes);
        let gateway = r#"site = "paris"
gateway = true
peers = ["10.0.0.2:6783","quic://192.0.2.4:6783","host9","quic://far"]
"#;
        assert_eq!(file("a"), gateway);
        assert!(
            file("b").ends_with("gateway = false\npeers = [\"10.0.0.1:6783\",\"host9\"]\n"),
            "{}",
            file("b")
        );
    }

    #[test]
    fn a_site_without_a_gateway_is_named_once_there_are_two_sites() {
        let settings = Settings {
            port: 6783,
            site: "default".into(),
            others: Vec::new(),
        };
        let named = |nodes: &[(Option<&str>, bool)]| {
            let nodes = (0..).zip(nodes).map(|(number, (site, gateway)): (u8, _)| {
                let node = Node {
                    peer: Some(number.to_string()),
                    site: site.map(str::to_owned),
                    gateway: *gateway,
                    ..Node::default()
                };
                (number.to_string(), node)
            });
            let problems = settings.sites_without_gateway(&nodes.collect());
            Vec::from_iter(problems.into_iter().map(|problem| problem.subject))
        };
        assert!(named(&[(None, false), (None, false)]).is_empty());
        assert_eq!(named(&[(None, false), (Some("paris"), true)]), ["default"]);
        assert!(named(&[(None, false), (None, true), (Some("paris"), true)]).is_empty());
    }
}
