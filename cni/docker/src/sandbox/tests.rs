//! Plays random orders of `Join`, `Leave`, late scans, slow workers and restarts of the plugin,
//! against a model of Docker and of one container's kernel.
//!
//! The model has interfaces, routes, rules and the stub's settings. It has no nftables, no IPv6,
//! and no container that changes its own routing: `routing/tests.rs` does that.

use std::collections::VecDeque;

use proptest::collection::vec;
use proptest::prelude::*;

use super::schedule::{REPORT_AFTER, RESYNC_INTERVAL};
use super::*;
use crate::routing::tests::{Kernel, NAMES, address, endpoint, members};

const KEY: &str = "/run/docker/netns/1";
const ID: &str = "container";

#[derive(Clone, Copy, Debug)]
enum Event {
    /// Docker joins or leaves a network, once it has added the last interface.
    Toggle(usize),
    /// Docker adds the interface of the last `Join`, and creates the namespace if need be.
    Place,
    /// A scan reads Docker, and one delivers what it has read.
    Read,
    Deliver,
    /// A worker takes the sandbox if it is due, and one finishes.
    Take,
    Finish,
    Member(u8),
    Restrict(bool),
    /// The container deletes Weft's tables.
    Delete,
    Restart,
    Wait(u64),
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        4 => (0..NAMES.len()).prop_map(Event::Toggle),
        2 => Just(Event::Place),
        2 => Just(Event::Read),
        2 => Just(Event::Deliver),
        4 => Just(Event::Take),
        4 => Just(Event::Finish),
        3 => (2..5_u8).prop_map(Event::Member),
        1 => any::<bool>().prop_map(Event::Restrict),
        1 => Just(Event::Delete),
        1 => Just(Event::Restart),
        2 => (0..100_u64).prop_map(Event::Wait),
    ];
    vec(event, 0..60)
}

struct World {
    sandboxes: Sandboxes,
    now: Instant,
    /// Docker's ID of the container's endpoint on each of its networks.
    joined: BTreeMap<usize, String>,
    serial: u64,
    /// The network whose interface Docker is about to add.
    awaited: Option<usize>,
    /// `None` until Docker has created the namespace. Version 28 does so before the first `Join`.
    kernel: Option<Kernel>,
    stub: Option<Resolver>,
    scans: VecDeque<BTreeMap<usize, String>>,
    taken: Option<Desired>,
    hosts: BTreeSet<u8>,
    is_restricted: bool,
    /// Whether only a resync can notice that something is missing.
    is_damaged: bool,
    error: Option<&'static str>,
}

fn with_id(network: usize, id: &str, placement: Placement) -> Endpoint {
    let mut endpoint = endpoint(network, placement);
    endpoint.link.endpoint = id.to_owned();
    endpoint
}

impl World {
    #[expect(
        clippy::disallowed_methods,
        reason = "any instant serves as the start of virtual time"
    )]
    fn new(has_namespace: bool) -> Self {
        let mut world = Self {
            sandboxes: Sandboxes::default(),
            now: Instant::now(),
            joined: BTreeMap::new(),
            serial: 0,
            awaited: None,
            kernel: has_namespace.then(Kernel::default),
            stub: None,
            scans: VecDeque::new(),
            taken: None,
            hosts: BTreeSet::new(),
            is_restricted: false,
            is_damaged: false,
            error: None,
        };
        world.hear_router();
        world
    }

    fn hear_router(&mut self) {
        self.serial += 1;
        let mut members = members(&self.hosts);
        members.version = self.serial;
        self.sandboxes.handle_members(members, self.now);
        let restricted = self.is_restricted.then(|| ID.to_owned());
        let restricted = restricted.into_iter().collect();
        self.sandboxes.handle_restricted(restricted, self.now);
    }

    fn join(&mut self, network: usize) {
        self.serial += 1;
        let id = format!("e{}", self.serial);
        let is_further = self.kernel.is_none() && !self.joined.is_empty();
        let placement = if is_further {
            Placement::Plugin
        } else {
            self.awaited = Some(network);
            Placement::Awaited
        };
        let joined = Joined {
            paths: vec![KEY.into()],
            endpoint: with_id(network, &id, placement),
            ports: BTreeSet::new(),
            has_dns: true,
            has_dns_servers: false,
        };
        self.joined.insert(network, id);
        self.sandboxes.handle_join(joined, self.now);
        if self.kernel.is_some() {
            self.finish();
            self.sandboxes.handle_outdated(Path::new(KEY), self.now);
            self.taken = self.sandboxes.take(Path::new(KEY), self.now);
            self.finish();
        }
    }

    fn place(&mut self) {
        if let Some(network) = self.awaited.take() {
            let kernel = self.kernel.get_or_insert_default();
            assert!(kernel.add_interface(network), "Docker refuses {network}");
        }
    }

    fn toggle(&mut self, network: usize) {
        if self.kernel.is_some() || self.joined.contains_key(&network) {
            self.place();
        }
        let Some(id) = self.joined.remove(&network) else {
            return self.join(network);
        };
        self.sandboxes.handle_leave(&id, self.now);
        let kernel = self.kernel.as_mut().unwrap();
        kernel.remove_interface(network);
    }

    fn deliver(&mut self) {
        let Some(read) = self.scans.pop_front() else {
            return;
        };
        let endpoints = read
            .iter()
            .map(|(at, id)| with_id(*at, id, Placement::Plugin));
        let mut described = Described {
            key: KEY.into(),
            has_dns: true,
            ..Described::default()
        };
        described.connections.endpoints = endpoints.collect();
        ID.clone_into(&mut described.details.id);
        if !read.is_empty() {
            self.sandboxes.handle_described(described, self.now);
        }
        let found = read.into_values().collect();
        self.sandboxes.handle_scanned(&found, self.now);
    }

    /// Does what `io/sandbox.rs` does with the sandbox that was taken.
    fn finish(&mut self) {
        let Some(desired) = self.taken.take() else {
            return;
        };
        let routing = &desired.routing;
        let endpoints = &routing.connections.endpoints;
        let mut outcome = Outcome::default();
        match (&mut self.kernel, &desired.scope, self.error) {
            (.., Some(error)) => drop(outcome.failures.insert(Part::Routing, error.to_owned())),
            (None, ..) => outcome.is_urgent = true,
            (Some(kernel), Scope::Members(members), _) => {
                kernel.apply(routing.plan_members(members, &kernel.0));
            }
            (Some(kernel), Scope::All, _) => {
                self.stub = (!endpoints.is_empty()).then(|| desired.resolver.clone());
                for (network, id) in &self.joined {
                    let mut further = endpoints.iter().filter(|own| own.id() == id);
                    if further.any(|own| own.placement == Placement::Plugin) {
                        assert_ne!(self.awaited, Some(*network), "it takes Docker's interface");
                        kernel.add_address(*network);
                    }
                }
                kernel.apply(routing.plan(&kernel.0));
                let present = endpoints
                    .iter()
                    .filter(|own| kernel.0.ifindex(&own.link).is_some());
                outcome.present = present.map(|own| own.id().to_owned()).collect();
                outcome.is_ready = outcome.present.len() == endpoints.len();
                outcome.is_urgent = endpoints.len() > 1 && routing.awaited(&kernel.0).count() > 0;
            }
        }
        self.sandboxes.handle_outcome(&desired, outcome, self.now);
    }

    fn play(&mut self, event: Event) {
        match event {
            Event::Toggle(network) => self.toggle(network),
            Event::Place => self.place(),
            // Docker describes no container while it changes its networks.
            Event::Read if self.awaited.is_some() => {}
            Event::Read => self.scans.push_back(self.joined.clone()),
            Event::Deliver => self.deliver(),
            Event::Take => {
                let due = self.sandboxes.poll_due(self.now);
                assert!(due.is_none() || self.taken.is_none(), "it has two writers");
                self.taken = due.or(self.taken.take());
            }
            Event::Finish => self.finish(),
            Event::Member(host) => {
                self.hosts = &self.hosts ^ &[host].into();
                self.hear_router();
            }
            Event::Restrict(is_restricted) => {
                self.is_restricted = is_restricted;
                self.hear_router();
            }
            Event::Delete => {
                let routes = self.kernel.iter_mut().map(|kernel| &mut kernel.0.routes);
                routes.for_each(|routes| routes.retain(|route| route.table == 254));
                self.is_damaged = true;
            }
            Event::Restart => {
                self.place();
                self.sandboxes = Sandboxes::default();
                self.scans.clear();
                self.taken = None;
                self.stub = None;
                self.hear_router();
            }
            Event::Wait(milliseconds) => self.now += Duration::from_millis(milliseconds),
        }
    }

    /// Lets the workers run for some time. Returns the scope of each look.
    fn run(&mut self, time: Duration) -> Vec<Scope> {
        let end = self.now + time;
        let mut looks = Vec::new();
        self.finish();
        while let Some(at) = self.sandboxes.poll_timeout().filter(|at| *at <= end) {
            self.now = self.now.max(at);
            self.play(Event::Take);
            looks.push(self.taken.as_ref().unwrap().scope.clone());
            assert!(looks.len() < 1000, "it never rests");
            self.finish();
        }
        self.now = end;
        looks
    }

    /// Lets Docker finish, delivers the late scans and a current one, and lets the workers rest.
    fn settle(&mut self) {
        self.place();
        self.play(Event::Read);
        while !self.scans.is_empty() {
            self.deliver();
        }
        let resync = RESYNC_INTERVAL * u32::from(self.is_damaged);
        self.run(resync + Duration::from_secs(2));
    }

    fn check(&self) {
        let known = self.sandboxes.endpoints(Path::new(KEY)).iter();
        assert!(known.map(Endpoint::id).eq(self.joined.values()));
        let Some(first) = self.joined.keys().next() else {
            assert!(self.stub.is_none() && self.sandboxes.by_key.is_empty());
            return;
        };
        let stub = self.stub.as_ref().unwrap();
        assert_eq!(stub.subnets.len(), self.joined.len());
        assert_eq!(stub.is_restricted, Some(self.is_restricted));
        let kernel = self.kernel.as_ref().unwrap();
        for network in self.joined.keys() {
            for host in 2..5 {
                let expected = if self.hosts.contains(&host) {
                    network
                } else {
                    first
                };
                assert_eq!(
                    kernel.look_up(None, address(*network, host)),
                    Some(*expected)
                );
            }
            let bound = Some(address(*network, 1));
            assert_eq!(kernel.look_up(bound, address(3, 9)), Some(*network));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn every_order_ends_in_the_same_sandbox(has_namespace: bool, events in events()) {
        let mut world = World::new(has_namespace);
        let mut has_forgotten = false;
        for event in events {
            world.play(event);
            has_forgotten |= matches!(event, Event::Restart);
            // No scan returns an endpoint that has left, or removes one that has joined.
            let known = world.sandboxes.endpoints(Path::new(KEY)).iter();
            let known = BTreeSet::from_iter(known.map(Endpoint::id));
            let joined = BTreeSet::from_iter(world.joined.values().map(String::as_str));
            prop_assert!(known == joined || (has_forgotten && known.is_subset(&joined)));
        }
        world.settle();
        world.check();
    }
}

fn on_two_networks() -> World {
    let mut world = World::new(true);
    (0..2).for_each(|network| world.toggle(network));
    world.settle();
    world
}

#[test]
fn a_new_member_costs_one_route_and_a_quiet_container_one_look_in_each_resync() {
    let mut world = on_two_networks();
    world.play(Event::Member(2));
    let only = Scope::Members([address(1, 2)].into());
    assert_eq!(world.run(RESYNC_INTERVAL), [only, Scope::All]);
    world.check();
}

#[test]
fn a_failure_is_reported_while_it_lasts() {
    let mut world = on_two_networks();
    world.error = Some("no memory");
    world.play(Event::Member(2));
    world.run(REPORT_AFTER / 2);
    assert_eq!(world.sandboxes.failures().count(), 0);
    world.run(REPORT_AFTER);
    let failures = Vec::from_iter(world.sandboxes.failures());
    assert_eq!(failures, [(ID, Part::Routing, "no memory")]);
    world.error = None;
    world.run(REPORT_AFTER);
    assert_eq!(world.sandboxes.failures().count(), 0);
    world.check();
}
