//! Tests of the container names that the DNS server and the other routers receive.

use weft_dns::Named;

use super::*;
use crate::containers::budget::unpublished;
use crate::containers::entries::Container;

/// Returns the containers last sent to the DNS server, each as its names and addresses.
fn sent_to_dns(outputs: Vec<Output>) -> Option<Vec<String>> {
    let words = |container: Arc<Named>| {
        let addresses = container.addresses.iter().map(ToString::to_string);
        container
            .names
            .iter()
            .cloned()
            .chain(addresses)
            .collect::<Vec<_>>()
            .join(" ")
    };
    let mut sent_to_dns = outputs.into_iter().filter_map(|output| {
        let Output::Names(_, containers) = output else {
            return None;
        };
        Some(containers)
    });
    sent_to_dns
        .next_back()
        .map(|containers| containers.into_iter().map(words).collect())
}

fn named(names: &[&str]) -> Request {
    Request::SetNames {
        id: "c1".into(),
        names: names.iter().map(ToString::to_string).collect(),
        labels: [("app".into(), "shop".into())].into(),
        image_labels: [].into(),
    }
}

#[test]
fn a_container_has_the_name_of_its_namespace_until_it_is_given_others() {
    let mut bench = Bench::new();
    bench.attach("c1");
    assert_eq!(sent_to_dns(bench.quiet()).unwrap(), ["c1 10.32.0.2"]);
    bench.call(named(&["Web", "db"]));
    assert_eq!(sent_to_dns(bench.quiet()).unwrap(), ["db web 10.32.0.2"]);
    assert_eq!(
        bench.node.status(bench.now).attachments[0].names,
        ["db", "web"]
    );
    bench.attach("c1");
    assert_eq!(
        sent_to_dns(bench.quiet()),
        None,
        "attaching again changes nothing"
    );
    assert_eq!(bench.node.status(bench.now).attachments[0].labels.len(), 1);
    bench.call(Request::Detach {
        id: Some("c1".into()),
        netns: String::new(),
        netns_inode: None,
    });
    assert!(sent_to_dns(bench.quiet()).unwrap().is_empty());
    bench.call(named(&["web"]));
    assert_eq!(words(&bench.quiet()), ["no"]);
}

#[test]
fn a_container_keeps_its_names_and_labels_over_a_restart_and_one_that_is_gone_does_not() {
    let mut bench = Bench::new();
    bench.attached("c1");
    bench.attached("c2");
    bench.call(named(&["web"]));
    bench.quiet();
    let mut state = State::decode(&bench.node.state().encode()).unwrap();
    state
        .attachments
        .retain(|attachment| attachment.key.id == "c1");
    let again = Bench::with(state);
    let named = again
        .node
        .peers
        .network
        .mesh
        .own_record()
        .entries
        .readable::<Container>();
    assert_eq!(
        named
            .flat_map(|(_, container)| container.names)
            .collect::<Vec<_>>(),
        ["web"]
    );
    let kept = &again.node.status(again.now).attachments[0];
    assert_eq!(
        (kept.names.join(" "), kept.labels["app"].as_str()),
        ("web".to_owned(), "shop")
    );
}

#[test]
fn containers_with_too_many_labels_are_left_out_whole_and_reported() {
    let mut bench = Bench::new();
    // The first exceeds the limit for a container. Nine of the other eleven fit into the limit for
    // a host.
    for (number, count) in [500].into_iter().chain([320; 11]).enumerate() {
        let id = format!("greedy{number}");
        bench.attached(&id);
        let labels = (0..count)
            .map(|key| (format!("k{key:062}"), "v".repeat(63)))
            .collect();
        bench.call(Request::SetNames {
            names: vec![id.clone()],
            id,
            labels,
            image_labels: [].into(),
        });
        bench.quiet();
    }
    bench.attach("c1");
    let sent_to_dns = sent_to_dns(bench.quiet()).unwrap();
    assert!(
        sent_to_dns
            .iter()
            .any(|container| container.starts_with("c1 "))
    );
    let details = bench
        .node
        .peers
        .network
        .mesh
        .own_record()
        .entries
        .readable::<Container>();
    assert_eq!((sent_to_dns.len(), details.count()), (10, 10));
    bench.assert_problem(Code::LabelsTooLarge);
    let left_out: Vec<_> =
        unpublished(&bench.node.local.containers, &bench.node.peers.network.mesh)
            .map(|one| one.subject)
            .collect();
    assert!(
        left_out.len() == 3 && left_out.contains(&"greedy0".to_owned()),
        "{left_out:?}"
    );
}
