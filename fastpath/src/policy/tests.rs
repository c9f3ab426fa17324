//! Tests the nftables changes when containers and policies change. `weft-tests` checks what the
//! rules allow.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Value, json};
use weft_nftables::{Expression, TableChange, TableState};
use weft_policy::{Kind, Networks, Object, Objects, Pod, labels};

use super::*;

thread_local! {
    /// Each test is one router.
    static MARKS: Marks = Marks::new(1);
}

/// The containers 10.0.0.1 and so on. Half of them are called "even", the others "odd".
fn objects(count: u8, policies: &[(&str, Value)]) -> Objects {
    let pod = |at: u8| Pod {
        name: format!("c{at}"),
        labels: labels([("name", if at.is_multiple_of(2) { "even" } else { "odd" })]),
        addresses: [[10, 0, 0, at].into()].into(),
        ..Pod::default()
    };
    let policy = |(name, spec): &(&str, Value)| Object {
        kind: Kind::NetworkPolicy,
        namespace: String::new(),
        name: (*name).to_owned(),
        spec: spec.clone(),
    };
    Objects {
        pods: (1..=count).map(pod).collect(),
        policies: policies.iter().map(policy).collect(),
        ..Objects::default()
    }
}

fn member(at: u8) -> Member {
    Member {
        addresses: [[10, 0, 0, at].into()].into(),
        other_ports: Vec::new(),
        endpoints: vec![u32::from(at) - 1],
    }
}

fn local(at: u8) -> Fact {
    Fact::Local(format!("wv{at}"), member(at))
}

fn compile(objects: &Objects, facts: &[Fact]) -> Compiler {
    Compiler::new(
        &BridgeName::default(),
        &Networks::default(),
        &objects.resolve(),
        facts,
        &MARKS.with(Marks::clone),
    )
}

/// Returns the enforcement for a host that runs the containers in `here`.
fn enforcement(objects: &Objects, here: &[u8]) -> Enforcement {
    let facts = Vec::from_iter(here.iter().copied().map(local));
    compile(objects, &facts).enforcement().clone()
}

fn plan(wanted: &Enforcement, stage: Stage, found: Option<&Table>) -> Vec<TableChange> {
    let part = wanted.rules(stage).map(|rules| rules.whole(found));
    ruleset::plan(stage.table, vec![(stage, part)], Table::default(), found)
}

/// Applies the plan to a model of the kernel, and returns it as text, without the version bump that
/// every change has.
fn step(found: &mut [TableState; 2], wanted: &Enforcement) -> Vec<String> {
    let changes = found.iter().all(|state| state.table.is_some()) && !wanted.is_empty();
    let mut lines = Vec::new();
    for (stage, state) in [pipeline::POLICY_FORWARD, pipeline::POLICY_FRAMES]
        .into_iter()
        .zip(found)
    {
        for change in plan(wanted, stage, state.table.as_ref()) {
            lines.push(change.to_string());
            state.after(&change);
        }
        // A dump leaves the elements of dynamic sets out.
        let sets = state.table.iter_mut().flat_map(|one| one.sets.values_mut());
        for set in sets.filter(|set| set.is_dynamic()) {
            set.elements = Default::default();
        }
        assert_eq!(plan(wanted, stage, state.table.as_ref()), []);
    }
    let is_version = |line: &mut String| {
        line.contains(" current: ") || line == "rules for packets: rewrite forward"
    };
    let version: Vec<String> = lines.extract_if(.., is_version).collect();
    assert_eq!(version.len(), if changes { 3 } else { 0 }, "{version:?}");
    lines
}

fn isolate(name: &str, by: &str) -> Value {
    let selector = |name: &str| json!({"matchLabels": {"name": name}});
    json!({"podSelector": selector(name), "ingress": [{"from": [{"podSelector": selector(by)}]}]})
}

#[test]
fn where_no_container_is_selected_there_is_nothing() {
    let policies = [("odd", isolate("odd", "even"))];
    assert!(enforcement(&objects(4, &policies), &[2, 4]).is_empty());
    assert!(enforcement(&objects(4, &[]), &[1, 2]).is_empty());
    let enforcement = enforcement(&objects(4, &policies), &[1, 2]);
    assert!(enforcement.isolates("wv1") && !enforcement.isolates("wv2"));
    assert_eq!(enforcement.count(), 1);
}

#[test]
fn a_new_container_is_a_few_elements_and_a_policy_is_a_few_chains() {
    let (odd, even) = (
        ("odd", isolate("odd", "even")),
        ("even", isolate("even", "odd")),
    );
    let mut found = <[TableState; 2]>::default();
    let first = step(
        &mut found,
        &enforcement(&objects(3, std::slice::from_ref(&odd)), &[1]),
    );
    assert!(first[0].starts_with("create the rules for packets"));
    assert_eq!(first.len(), 2);
    // A remote container joins the group that may connect.
    let elsewhere = step(
        &mut found,
        &enforcement(&objects(4, std::slice::from_ref(&odd)), &[1]),
    );
    assert!(
        elsewhere.len() == 1 && elsewhere[0].ends_with(": 10.0.0.4"),
        "{elsewhere:?}"
    );
    // Another local container reuses the same chains.
    let here = step(
        &mut found,
        &enforcement(&objects(4, std::slice::from_ref(&odd)), &[1, 3]),
    );
    assert!(
        here.len() == 5 && here.iter().all(|line| line.contains("add to")),
        "{here:?}"
    );
    // Another policy adds chains. The existing chains keep their counters.
    let more = step(
        &mut found,
        &enforcement(&objects(4, &[odd.clone(), even]), &[1, 2, 3]),
    );
    assert_eq!(more[0], "rules for packets: add 4 chains and 1 sets");
    assert!(
        !more
            .iter()
            .any(|line| line.contains("remove") || line.contains("replace")),
        "{more:?}"
    );
    let less = step(&mut found, &enforcement(&objects(4, &[odd]), &[1, 3]));
    assert!(
        less.contains(&"rules for packets: remove 4 chains and 1 sets".to_owned()),
        "{less:?}"
    );
    assert_eq!(
        step(&mut found, &Enforcement::default()),
        [
            "delete the rules for packets",
            "delete the rules for frames"
        ]
    );
}

#[test]
fn policies_that_come_back_do_not_trust_what_they_have_allowed_before() {
    let objects = objects(2, &[("odd", isolate("odd", "even"))]);
    let mut found = <[TableState; 2]>::default();
    step(&mut found, &enforcement(&objects, &[1]));
    let first = found[0].table.clone().unwrap();
    assert_eq!(
        plan(
            &enforcement(&objects, &[1]),
            pipeline::POLICY_FORWARD,
            Some(&first)
        ),
        [],
        "the same policies keep their mark"
    );
    step(&mut found, &Enforcement::default());
    step(&mut found, &enforcement(&objects, &[1]));
    assert_ne!(
        found[0].table.as_ref().unwrap().sets["current"],
        first.sets["current"]
    );
}

#[test]
fn the_same_link_decides_for_a_shared_address_whatever_the_policies_say() {
    let alias = IpAddr::from([172, 18, 0, 2]);
    let link = |at| {
        let mut member = member(at);
        member.addresses.insert(alias);
        Fact::Local(format!("wv{at}"), member)
    };
    for port in 1..20 {
        let mut odd = isolate("odd", "even");
        odd["ingress"][0]["ports"] = json!([{"port": port}]);
        let objects = objects(2, &[("odd", odd), ("even", isolate("even", "odd"))]);
        let compiler = compile(&objects, &[link(2), link(1)]);
        let table = compiler.enforcement().packets_to_write().unwrap();
        assert_eq!(
            ingress_chain(&table, alias),
            ingress_chain(&table, [10, 0, 0, 2].into())
        );
    }
}

fn ingress_chain(table: &Table, address: IpAddr) -> String {
    let mut jumps = table.sets["ingress-4-to"].elements.iter();
    let found = jumps.find_map(|element| {
        let Element::Chain(own, name) = element else {
            return None;
        };
        (own == address).then_some(name)
    });
    found.unwrap().into()
}

#[test]
fn rules_are_not_copied_for_each_container_with_other_policies() {
    let rules: Vec<Value> = (1..=200)
        .map(|port| json!({"ports": [{"port": port}]}))
        .collect();
    let own = (1..=50).map(|at| ("own", isolate(&format!("c{at}"), "none")));
    let mut objects = objects(
        50,
        &own.chain([("all", json!({"ingress": rules}))])
            .collect::<Vec<_>>(),
    );
    objects
        .pods
        .iter_mut()
        .for_each(|pod| pod.labels = labels([("name", pod.name.clone())]));
    let enforcement = enforcement(&objects, &(1..=50).collect::<Vec<_>>());
    let table = enforcement.packets_to_write().unwrap();
    let rules = table.chains.values().flat_map(|chain| &chain.rules);
    assert_eq!(
        rules.filter(|rule| &*rule.comment == "all").count(),
        4 * 200,
        "once for each family and direction"
    );
}

#[test]
fn a_remote_backend_is_enforced_even_if_local_containers_share_a_chain() {
    let rules: Vec<Value> = (1..=20)
        .map(|port| json!({"ports": [{"port": port}]}))
        .collect();
    let objects = objects(
        3,
        &[
            ("all", json!({"ingress": rules})),
            ("own", isolate("even", "none")),
        ],
    );
    let compiler = compile(&objects, &[local(1), local(2), Fact::Backend(member(3))]);
    let enforcement = compiler.enforcement();
    let table = enforcement.packets_to_write().unwrap();
    let chain_of = |at: u8| &table.chains[&ingress_chain(&table, [10, 0, 0, at].into())];
    assert_eq!(chain_of(1), chain_of(2));
    // A shared chain drops only packets to the containers that it was built for.
    let last = chain_of(3).rules.last().unwrap();
    assert_eq!(&*last.comment, "policy-isolated all");
    assert!(
        !last
            .expressions
            .iter()
            .any(|one| matches!(one, Expression::In(_))),
        "{last:?}"
    );
}

proptest! {
    /// Two ports may have the same address with different policies, and so compete for one element
    /// of a map.
    #[test]
    fn patches_lead_to_the_tables_of_a_new_compilation(
        toggles in prop::collection::vec((0..6_u8, 1..=4_u8, 0..4_u32), 1..30),
    ) {
        let policies = [("odd", isolate("odd", "even")), ("even", isolate("even", "odd"))];
        let objects = objects(4, &policies);
        let mut facts = BTreeMap::from([(6, local(1)), (7, local(2))]);
        let all = |facts: &BTreeMap<u8, Fact>| Vec::from_iter(facts.values().cloned());
        let mut compiler = compile(&objects, &all(&facts));
        let mut found = <[TableState; 2]>::default();
        step(&mut found, compiler.enforcement());

        for (port, address, endpoint) in toggles {
            let member = Member { endpoints: vec![endpoint], ..member(address) };
            let before = facts.remove(&port);
            let after = before.is_none().then(|| Fact::Local(format!("port{port}"), member));
            facts.extend(after.clone().map(|fact| (port, fact)));
            let written = compiler.enforcement().clone();
            prop_assert!(compiler.update(before.as_slice(), after.as_slice()).is_some());
            let wanted = compiler.enforcement();
            let afresh = compile(&objects, &all(&facts));
            prop_assert_eq!(wanted, afresh.enforcement());

            let mark = |found: &[TableState]| found[0].table.as_ref().unwrap().sets["current"].clone();
            let old_mark = mark(&found);
            let stages = [pipeline::POLICY_FORWARD, pipeline::POLICY_FRAMES];
            for (stage, state) in stages.into_iter().zip(&mut found) {
                let [new, old] = [wanted, &written].map(|all| all.rules(stage).unwrap());
                let table = state.table.as_ref();
                let patch = ruleset::layer(stage, new.patch(old, table).unwrap());
                for change in ruleset::plan(stage.table, Vec::new(), patch, table) {
                    state.after(&change);
                }
                prop_assert_eq!(plan(wanted, stage, state.table.as_ref()), []);
            }
            prop_assert_eq!(old_mark != mark(&found), wanted.packets != written.packets);
        }
    }
}
