//! Nodes join, change and leave, in virtual time.

use std::net::IpAddr;

use serde_json::json;

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

/// The peer name for a node: `pa` runs on `a`, `pb` on `b`, and so on.
fn peer(node: &str) -> String {
    format!("p{node}")
}

/// A cluster as seen by the controller on one node.
struct Scene {
    controller: Controller,
    nodes: Nodes,
    status: Status,
    affiliation: Affiliation,
    now: Instant,
}

impl Scene {
    /// A converged cluster of these nodes, all reachable, seen from the first.
    fn new(names: &[&str]) -> Self {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let now = Instant::now();
        let me = names[0];
        let settings = Settings {
            port: 6783,
            site: "default".to_owned(),
            others: Vec::new(),
        };
        let status = serde_json::from_value(json!({
            "version": "test",
            "ready": true,
            "encryption": true,
            "targets": [],
            "connections": [],
            "attachments": [],
            "peer": {
                "name": peer(me),
                "nickname": me,
                "incarnation": 1,
                "role": "admin",
                "site": "default",
            },
            "peers": [],
            "exposed": ["10.32.0.1/12"],
            "ipam": {
                "state": "ready",
                "reason": null,
                "range": null,
                "owned": 0,
                "used": 0,
                "owners": [],
            },
        }));
        let controller = Controller::new(me.to_owned(), settings, String::new(), BTreeSet::new());
        let mut scene = Self {
            controller,
            nodes: Nodes::new(),
            status: status.unwrap(),
            affiliation: Affiliation::Ours,
            now,
        };
        names.iter().for_each(|name| scene.join(name));
        scene.decide();
        assert_eq!(scene.decide(), []);
        scene
    }

    /// Adds a node whose router is up and named by its Node object.
    fn join(&mut self, name: &str) {
        let last = u8::try_from(self.nodes.len() + 1).unwrap();
        let internal = Some(IpAddr::from([10, 0, 0, last]));
        let node = Node {
            internal,
            peer: Some(peer(name)),
            network: Network::Available,
            ..Node::labelled(|_| None)
        };
        self.nodes.insert(name.to_owned(), node);
        if peer(name) != self.status.peer.name {
            self.know(&peer(name), true);
        }
    }

    /// Adds this peer to the router's status.
    fn know(&mut self, name: &str, reachable: bool) {
        self.status.peers.retain(|peer| peer.name != name);
        let peer = json!({
            "name": name,
            "nickname": name,
            "role": "admin",
            "site": "default",
            "reachable": reachable,
            "hops": null,
            "via": null,
            "links": [],
        });
        self.status
            .peers
            .push(serde_json::from_value(peer).unwrap());
    }

    /// Makes the peer of a node unreachable.
    fn lose(&mut self, name: &str) {
        self.know(&peer(name), false);
    }

    fn decide(&mut self) -> Vec<Action> {
        self.controller
            .decide(&self.nodes, &self.status, self.affiliation, self.now)
    }

    /// Advances time until a removal is requested, and returns its peers.
    fn removed_within(&mut self, time: Duration) -> Option<BTreeSet<String>> {
        let end = self.now + time;
        while self.now < end {
            let removal = |action| {
                if let Action::RemoveLost(peers) = action {
                    Some(peers)
                } else {
                    None
                }
            };
            if let Some(peers) = self.decide().into_iter().find_map(removal) {
                return Some(peers);
            }
            self.now += self.controller.interval();
        }
        None
    }
}

#[test]
fn a_new_node_is_dialled_and_a_changed_address_too() {
    let mut scene = Scene::new(&["a", "b"]);
    scene.join("c");
    let targets = |addresses: &[&str]| {
        Action::SetTargets(addresses.iter().map(ToString::to_string).collect())
    };
    assert!(
        scene
            .decide()
            .contains(&targets(&["10.0.0.2:6783", "10.0.0.3:6783"]))
    );
    assert_eq!(scene.decide(), []);
    scene.nodes.get_mut("b").unwrap().internal = Some(IpAddr::from([10, 0, 0, 9]));
    let actions = scene.decide();
    assert!(actions.contains(&targets(&["10.0.0.9:6783", "10.0.0.3:6783"])));
    let saved = scene
        .controller
        .settings
        .file("a", &scene.nodes["a"], &scene.nodes);
    assert!(
        saved.contains("10.0.0.9:6783") && actions.contains(&Action::SaveSettings(saved)),
        "{actions:?}"
    );
}

#[test]
fn targets_are_resent_after_a_restart_or_a_failure() {
    let mut scene = Scene::new(&["a", "b"]);
    scene.status.peer.incarnation += 1;
    assert!(matches!(scene.decide()[..], [Action::SetTargets(_)]));
    scene.controller.failed(&Action::SetTargets(Vec::new()));
    assert!(matches!(scene.decide()[..], [Action::SetTargets(_)]));
    assert_eq!(scene.decide(), []);
}

#[test]
fn what_could_not_be_saved_is_saved_later() {
    let mut scene = Scene::new(&["a", "b"]);
    scene
        .controller
        .failed(&Action::SaveMembers(BTreeSet::new()));
    scene
        .controller
        .failed(&Action::SaveSettings(String::new()));
    assert!(matches!(
        scene.decide()[..],
        [Action::SaveMembers(_), Action::SaveSettings(_)]
    ));
    assert_eq!(scene.decide(), []);
}

#[test]
fn the_node_gets_the_peer_name_and_becomes_available_once_the_router_is_ready() {
    let mut scene = Scene::new(&["a", "b"]);
    scene.nodes.insert("a".to_owned(), Node::labelled(|_| None)); // recreated under the same name
    let mark_node = |network| Action::PatchNode {
        peer: peer("a"),
        network,
    };
    scene.status.ready = false;
    assert_eq!(scene.decide().last(), Some(&mark_node(Network::Unknown)));
    scene.nodes.get_mut("a").unwrap().peer = Some(peer("a"));
    assert!(!scene.decide().contains(&mark_node(Network::Unknown)));
    scene.status.ready = true;
    assert_eq!(scene.decide(), [mark_node(Network::Available)]);
}

#[test]
fn a_node_is_unavailable_with_a_new_router_or_one_of_another_cluster() {
    let mut scene = Scene::new(&["a", "b"]);
    let mark_node = |network| Action::PatchNode {
        peer: "new".to_owned(),
        network,
    };
    scene.status.ready = false;
    assert_eq!(scene.decide(), [], "the same router is still a member");
    scene.status.peer.name = "new".to_owned();
    assert_eq!(scene.decide(), [mark_node(Network::Joining)]);
    scene.status.ready = true;
    scene.affiliation = Affiliation::Unknown;
    assert_eq!(scene.decide(), [mark_node(Network::Joining)]);
    scene.affiliation = Affiliation::Other;
    assert_eq!(scene.decide(), [mark_node(Network::OtherCluster)]);
}

#[test]
fn a_router_that_was_reset_gets_a_bridge_address_again() {
    let mut scene = Scene::new(&["a", "b"]);
    scene.status.exposed.clear();
    assert_eq!(scene.decide(), [Action::PrepareForPods]);
}

#[test]
fn a_router_is_restarted_once_when_its_labels_change() {
    let mut scene = Scene::new(&["a", "b"]);
    scene.nodes.get_mut("a").unwrap().site = Some("paris".to_owned());
    let actions = scene.decide();
    assert!(
        matches!(
            actions[..],
            [Action::SaveSettings(_), Action::RestartRouter]
        ),
        "{actions:?}"
    );
    // The router was launched by hand, without the saved settings.
    scene.status.peer.incarnation += 1;
    assert!(!scene.decide().contains(&Action::RestartRouter));
    scene.status.peer.site = "paris".to_owned();
    scene.nodes.get_mut("a").unwrap().gateway = true;
    assert!(scene.decide().contains(&Action::RestartRouter));
}

#[test]
fn a_peer_is_removed_when_its_node_is_deleted_and_its_machine_is_gone() {
    let mut scene = Scene::new(&["a", "b", "c"]);
    scene.lose("b");
    assert_eq!(scene.removed_within(10 * MINUTE), None, "it may come back");
    scene.nodes.remove("b");
    assert_eq!(
        scene.removed_within(Duration::from_secs(1)),
        Some([peer("b")].into())
    );
    // There was no majority. The removal is retried until the router no longer knows the peer.
    assert_eq!(
        scene.removed_within(Duration::from_secs(2)),
        Some([peer("b")].into())
    );
    scene.status.peers.retain(|known| known.name != peer("b"));
    assert_eq!(
        scene.decide(),
        [Action::SaveMembers([peer("a"), peer("c")].into())]
    );
    assert_eq!(scene.removed_within(MINUTE), None);
}

#[test]
fn only_the_lowest_peer_requests_removal_of_a_deleted_but_live_node() {
    // The lowest-ranked peer requests the removal, which is rejected while the node is reachable.
    // The others wait.
    for (first, asked) in [("a", Some([peer("b")].into())), ("c", None)] {
        let mut scene = Scene::new(&[first, "a", "b", "c"]);
        scene.nodes.remove("b");
        assert_eq!(scene.removed_within(MINUTE), asked);
    }
    // The router on the deleted node removes no peer.
    let mut scene = Scene::new(&["b", "a", "c"]);
    scene.nodes.retain(|name, _| name == "a");
    scene.lose("a");
    scene.lose("c");
    assert_eq!(scene.removed_within(MINUTE), None);
}

#[test]
fn a_machine_installed_again_under_the_same_name_replaces_the_old_peer() {
    let mut scene = Scene::new(&["a", "b", "c"]);
    scene.lose("b");
    scene.know("z", true);
    assert_eq!(
        scene.removed_within(MINUTE),
        None,
        "the Node object still names the old one"
    );
    scene.nodes.get_mut("b").unwrap().peer = Some("z".to_owned());
    assert_eq!(
        scene.removed_within(Duration::from_secs(1)),
        Some([peer("b")].into())
    );
}

#[test]
fn a_peer_that_never_was_a_node_of_this_cluster_is_never_removed() {
    let mut scene = Scene::new(&["a", "b"]);
    scene.know("a plain host", false);
    assert_eq!(scene.removed_within(60 * MINUTE), None);
}

#[test]
fn the_lowest_live_peer_removes_and_the_next_one_only_if_that_does_not() {
    let mut scene = Scene::new(&["c", "a", "b", "d"]);
    scene.nodes.remove("d");
    scene.lose("d");
    assert_eq!(
        scene.removed_within(2 * RANK_DELAY),
        None,
        "a and b come first"
    );
    assert_eq!(
        scene.removed_within(Duration::from_secs(1)),
        Some([peer("d")].into())
    );
    let mut scene = Scene::new(&["c", "a", "b", "d"]);
    scene.nodes.remove("d");
    scene.lose("d");
    scene.lose("a");
    scene.lose("b");
    assert_eq!(
        scene.removed_within(Duration::from_secs(1)),
        Some([peer("d")].into())
    );
}

#[test]
fn without_a_majority_a_peer_is_removed_only_if_all_remaining_nodes_answer() {
    let mut scene = Scene::new(&["a", "b", "c", "d"]);
    scene.nodes.retain(|name, _| name == "a" || name == "b");
    ["b", "c", "d"]
        .into_iter()
        .for_each(|name| scene.lose(name));
    assert_eq!(
        scene.decide().last(),
        Some(&Action::RemoveLost([peer("c"), peer("d")].into()))
    );
    scene.know(&peer("b"), true);
    assert_eq!(
        scene.decide().last(),
        Some(&Action::RemoveByForce(peer("c")))
    );
    scene.status.peers.retain(|known| known.name != peer("c"));
    assert_eq!(
        scene.decide().last(),
        Some(&Action::RemoveLost([peer("d")].into())),
        "two of three"
    );
}

#[test]
fn members_survive_a_restart() {
    let mut scene = Scene::new(&["a", "b", "c"]);
    let saved = scene.controller.members.clone();
    let settings = scene.controller.settings.clone();
    scene.controller = Controller::new("a".to_owned(), settings, String::new(), saved);
    scene.nodes.remove("c");
    scene.lose("c"); // while the controller was down
    assert_eq!(
        scene.removed_within(Duration::from_secs(1)),
        Some([peer("c")].into())
    );
}

#[test]
fn a_node_without_a_router_takes_no_pods_but_stays_a_member() {
    let mut scene = Scene::new(&["a", "b"]);
    let mut without_router = |runs_elsewhere| {
        scene.now += OUTAGE_LIMIT;
        scene
            .controller
            .handle_no_router(&scene.nodes, runs_elsewhere, scene.now)
    };
    assert_eq!(
        [true, true, false, true, false].map(&mut without_router),
        [const { None }; 5]
    );
    let patch = |network| Action::PatchNode {
        peer: peer("a"),
        network,
    };
    assert_eq!(without_router(false), Some(patch(Network::Down)));

    scene.nodes.get_mut("a").unwrap().network = Network::Down;
    assert_eq!(scene.nodes["a"].member(), Some("pa"));
    scene.status.ready = false;
    assert_eq!(scene.decide(), []);
    scene.status.ready = true;
    assert_eq!(scene.decide(), [patch(Network::Available)]);
}
