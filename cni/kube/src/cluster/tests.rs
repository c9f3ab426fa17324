//! What the router `pa` on the node `a` does in each state of the cluster.

use serde_json::json;

use super::*;
use crate::node::Network;

struct Scene {
    rules: Rules,
    record: Option<Record>,
    nodes: Nodes,
    status: Status,
}

impl Scene {
    /// The nodes `a` to `c`, of which these are members. The router has the recorded ID, and knows
    /// nothing else.
    fn new(members: &str) -> Self {
        let node = |(name, last): (&str, u8)| {
            let network = if members.contains(name) {
                Network::Available
            } else {
                Network::Unknown
            };
            let internal = Some(IpAddr::from([10, 0, 0, last]));
            (
                name.to_owned(),
                Node {
                    internal,
                    peer: Some(format!("p{name}")),
                    network,
                    ..Node::default()
                },
            )
        };
        let status = serde_json::from_value(json!({
            "version": "test",
            "ready": false,
            "encryption": true,
            "targets": [],
            "connections": [],
            "attachments": [],
            "peer": {
                "name": "pa",
                "nickname": "a",
                "incarnation": 1,
                "role": "admin",
                "site": "default",
            },
            "peers": [],
            "cluster_id": "ours",
            "ipam": {
                "state": "waiting",
                "reason": null,
                "range": null,
                "owned": 0,
                "used": 0,
                "owners": [],
            },
        }));
        Self {
            rules: Rules {
                node: "a".to_owned(),
                configured: None,
                peers: Vec::new(),
            },
            record: Some(Record {
                id: "ours".to_owned(),
                founder: None,
            }),
            nodes: ["a", "b", "c"].into_iter().zip(1..).map(node).collect(),
            status: status.unwrap(),
        }
    }

    fn know(&mut self, name: &str) {
        let peer = json!({
            "name": name,
            "nickname": name,
            "role": "admin",
            "site": "default",
            "reachable": false,
            "hops": null,
            "via": null,
            "links": [],
        });
        self.status
            .peers
            .push(serde_json::from_value(peer).unwrap());
    }

    fn set_founder(&mut self, peer: &str) {
        self.record.as_mut().unwrap().founder = Some(peer.to_owned());
    }

    fn decide(&self) -> (Affiliation, Option<Step>) {
        let record = self.record.as_ref();
        (
            self.rules.affiliation(record, &self.nodes, &self.status),
            self.rules.next_step(record, &self.nodes, &self.status),
        )
    }
}

fn record(id: &str) -> Step {
    Step::Record(NewId::Given(id.to_owned()))
}

#[test]
fn only_the_router_that_the_record_names_founds_a_new_cluster() {
    let mut scene = Scene::new("");
    assert_eq!(scene.rules.new_id(&scene.nodes, None), Some(NewId::Random));
    assert_eq!(scene.decide(), (Affiliation::Ours, Some(Step::Claim)));
    scene.set_founder("pa");
    assert_eq!(scene.decide().1, Some(Step::Found));
    scene.set_founder("pb");
    assert_eq!(scene.decide().1, None);
    scene.nodes.remove("b");
    assert_eq!(scene.decide().1, Some(Step::Claim));
    scene.nodes.get_mut("a").unwrap().peer = None;
    assert_eq!(
        scene.decide().1,
        None,
        "the others would take the claim for a stale one"
    );
}

#[test]
fn no_ring_is_founded_until_the_last_member_is_gone() {
    let mut scene = Scene::new("b");
    for founder in ["pa", "pb", "a deleted node"] {
        scene.set_founder(founder);
        assert_eq!(scene.decide(), (Affiliation::Ours, None));
    }
    // The node has rebooted without its disk.
    scene.nodes.get_mut("b").unwrap().network = Network::Joining;
    assert_eq!(scene.decide().1, Some(Step::Claim));
}

#[test]
fn the_state_of_another_cluster_is_discarded_only_without_pods() {
    let mut scene = Scene::new("abc");
    scene.status.cluster_id = Some("theirs".to_owned());
    assert_eq!(scene.decide(), (Affiliation::Other, Some(Step::Reset)));
    let pod = json!({
        "id": "1",
        "netns": "/run/netns/1",
        "interface": "eth0",
        "mac": "",
        "addresses": [],
        "state": "ok",
    });
    scene
        .status
        .attachments
        .push(serde_json::from_value(pod).unwrap());
    assert_eq!(scene.decide(), (Affiliation::Other, None));
    let message = scene
        .rules
        .problem(scene.record.as_ref().unwrap(), &scene.status)
        .message;
    assert!(
        message.contains("cluster theirs") && message.contains("names ours"),
        "{message}"
    );
}

#[test]
fn a_running_cluster_without_a_record_keeps_the_id_of_most_members() {
    let mut scene = Scene::new("abc");
    scene.record = None;
    assert_eq!(scene.rules.new_id(&scene.nodes, None), None);
    scene.know("a peer of another cluster");
    assert_eq!(scene.decide(), (Affiliation::Ours, None));
    scene.know("pb");
    assert_eq!(scene.decide(), (Affiliation::Ours, Some(record("ours"))));
}

#[test]
fn a_reused_machine_does_not_give_a_new_cluster_its_id() {
    for (members, step) in [("", Some(Step::Record(NewId::Random))), ("b", None)] {
        let mut scene = Scene::new(members);
        scene.record = None;
        assert_eq!(scene.decide(), (Affiliation::Unknown, step));
    }
}

#[test]
fn a_router_that_has_started_without_the_id_gets_it() {
    let mut scene = Scene::new("");
    scene.status.cluster_id = None;
    assert_eq!(scene.decide(), (Affiliation::Unknown, Some(Step::Restart)));
}

#[test]
fn nodes_with_outside_peers_join_those_and_never_found() {
    let mut scene = Scene::new("");
    scene.rules.peers = ["10.0.0.2", "quic://10.0.0.3:6783", "c:6783"]
        .map(str::to_owned)
        .to_vec();
    assert_eq!(scene.decide().1, Some(Step::Claim), "these are nodes");
    scene.rules.peers.push("quic://192.0.2.1".to_owned());
    assert_eq!(scene.decide().1, None);
    scene.record = None;
    assert_eq!(scene.decide(), (Affiliation::Ours, None));
    scene.nodes.get_mut("a").unwrap().network = Network::Available;
    assert_eq!(scene.decide().1, Some(record("ours")));
    scene.rules.configured = Some("given".to_owned());
    assert_eq!(scene.decide().1, Some(record("given")));
}
