//! Plays queries through a stub's decisions, while a model of the router comes and goes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;

const A: u8 = 1;
const TXT: u8 = 16;
/// What the router reports for a container, and a name by which a client asks for it.
const NAMES: [(&str, &str); 5] = [
    ("db.shop", "db.shop"),
    ("web", "web.front"),
    ("*.apps.example", "a.b.apps.example"),
    ("api.shop", "nearest.api.shop"),
    ("local", "local"),
];

fn query(id: u8, name: &str, kind: u8) -> Vec<u8> {
    let mut query = vec![0, id, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len()).unwrap());
        query.extend(label.bytes());
    }
    query.extend([0, 0, kind, 0, 1]);
    query
}

struct Stub {
    resolver: Resolver,
    memory: Memory,
    names: Names,
    now: Instant,
}

impl Stub {
    #[expect(
        clippy::disallowed_methods,
        reason = "any instant serves as the start of virtual time"
    )]
    fn new() -> Self {
        Self {
            resolver: Resolver {
                subnets: vec!["10.32.0.9/12".parse().unwrap()],
                networks: ["front".to_owned()].into(),
                link_aliases: ["sql".to_owned(), "a.b".to_owned()].into(),
                is_restricted: Some(false),
                ..Resolver::default()
            },
            memory: Memory::default(),
            names: Names::default(),
            now: Instant::now(),
        }
    }

    fn tick(&mut self) -> Instant {
        self.now += Duration::from_millis(1);
        self.now
    }

    fn ask(&mut self, query: &[u8], verdict: Option<DnsVerdict>) -> Next {
        let asked = Asked {
            query,
            question: Question::of(query).unwrap(),
            by_tcp: false,
            at: self.tick(),
        };
        let is_local = || asked.question.name == "local";
        (self.memory).next(&self.resolver, &asked, verdict, &self.names, is_local)
    }
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Starts(usize),
    Asks(usize),
    Stops,
    /// The router is back, and has forgotten the containers of other hosts.
    Returns,
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let name = || 0..NAMES.len();
    let event = prop_oneof![
        name().prop_map(Event::Starts),
        name().prop_map(Event::Asks),
        select(&[Event::Stops, Event::Returns][..]),
    ];
    vec(event, 0..30)
}

proptest! {
    #[test]
    fn a_name_that_weft_has_had_never_goes_outside_and_all_others_do(events in events()) {
        let mut stub = Stub::new();
        let mut router = Some(BTreeSet::new());
        let mut had = BTreeSet::new();
        let mut last_answers = BTreeMap::new();
        for (id, event) in (0..).zip(events) {
            let now = stub.tick();
            match (event, &mut router) {
                (Event::Starts(at), Some(known)) => {
                    known.insert(at);
                    had.insert(at);
                    stub.names.handle_reported(vec![NAMES[at].0.to_owned()], now);
                }
                (Event::Stops, Some(_)) => {
                    router = None;
                    stub.names.handle_away(now);
                }
                (Event::Returns, None) => {
                    router = Some(BTreeSet::new());
                    stub.names.handle_reported(Vec::new(), now);
                }
                (Event::Asks(at), known) => {
                    let name = NAMES[at].1;
                    let spelling = if id % 2 == 0 { name.to_uppercase() } else { name.to_owned() };
                    let query = query(id, &spelling, A);
                    let verdict = known.as_ref().map(|known| {
                        if !known.contains(&at) {
                            return DnsVerdict::Foreign;
                        }
                        last_answers.insert(at, id);
                        DnsVerdict::Answer([&query[..], &[id]].concat())
                    });
                    let expected = match last_answers.get(&at) {
                        Some(last) => Next::Respond([&query[..], &[*last]].concat()),
                        None if had.contains(&at) && name != "local" => Next::Fail,
                        None => Next::Docker,
                    };
                    prop_assert_eq!(stub.ask(&query, verdict), expected, "{}", name);
                }
                _ => {}
            }
        }
    }
}

#[test]
fn without_the_router_only_what_it_would_have_answered_fails() {
    let mut stub = Stub::new();
    let names = ["mail.example", "hidden.example"].map(str::to_owned);
    stub.names.handle_reported(names.into(), stub.now);
    let hidden = query(1, "hidden.example", A);
    assert_eq!(stub.ask(&hidden, Some(DnsVerdict::Foreign)), Next::Docker);
    let now = stub.tick();
    stub.names.handle_away(now);
    for (name, kind, expected) in [
        ("mail.example", A, Next::Fail),
        ("mail.example", TXT, Next::Docker),
        ("hidden.example", A, Next::Docker),
        ("any.weft.internal", TXT, Next::Fail),
        ("7.0.32.10.in-addr.arpa", 12, Next::Fail),
        ("7.0.0.10.in-addr.arpa", 12, Next::Docker),
    ] {
        assert_eq!(stub.ask(&query(2, name, kind), None), expected, "{name}");
    }
}

#[test]
fn only_the_whole_alias_of_a_link_is_left_to_docker() {
    let mut stub = Stub::new();
    for (name, is_link) in [
        ("SQL", true),
        ("a.b", true),
        ("sql.org", false),
        ("a", false),
    ] {
        let next = stub.ask(&query(1, name, A), Some(DnsVerdict::Answer(Vec::new())));
        assert_eq!(next == Next::Docker, is_link, "{name}");
    }
}

#[test]
fn docker_forwards_no_restricted_query_from_the_host_even_while_the_router_is_away() {
    let next = |has_servers, is_restricted, verdict| {
        let resolver = Resolver {
            has_servers,
            is_restricted,
            ..Resolver::default()
        };
        resolver.next(verdict)
    };
    let restricted = || Some(DnsVerdict::Restricted);
    assert_eq!(next(false, Some(false), restricted()), Next::Router);
    assert_eq!(next(false, Some(true), None), Next::Router);
    assert_eq!(next(false, None, None), Next::Router);
    assert_eq!(next(false, Some(false), None), Next::Docker);
    assert_eq!(next(true, Some(true), restricted()), Next::Docker);
    assert_eq!(next(false, None, Some(DnsVerdict::Foreign)), Next::Docker);
}
