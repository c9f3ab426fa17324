//! Draws a scenario from a seed: a small network, and then a few changes with a check after each.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::flows::PORTS;
use crate::network::Network;
use crate::scenario::{
    Announcement, Block, Container, Datapath, Disruption, Egress, Host, Id, Lan, Name, Namespace,
    Peer, Policy, Rule, Runtime, Scenario, Service, Settings, Site, Step, Vip,
};

/// The first host has Docker if the seed is a multiple of this. Docker costs more CPU time than all
/// the rest.
const SEEDS_PER_DOCKER: u64 = 5;
/// Of this many seeds, the first has the guide's layout, and the second a routed back LAN in each
/// site.
const SEEDS_PER_LAYOUT: u64 = 3;
const CHANGES: usize = 2;

pub(crate) fn scenario(seed: u64) -> Scenario {
    let mut rng = StdRng::seed_from_u64(seed);
    let datapath = [Datapath::Fastpath, Datapath::Native, Datapath::Sleeve][rng.random_range(0..3)];
    let layout =
        [None, Some(Layout::Guide), Some(Layout::BackLans)][(seed % SEEDS_PER_LAYOUT) as usize];
    let secret = layout.is_some() || datapath == Datapath::Sleeve || rng.random_bool(0.4);
    let settings = Settings {
        salt: seed,
        datapath,
        secret,
        ipv6: rng.random(),
    };
    let mut draw = Draw {
        rng,
        network: Network::new(settings),
        steps: Vec::new(),
        id: 0,
    };

    for site in [Site::East, Site::West] {
        draw.add(1..=1, |draw| {
            let docker = site == Site::East && seed.is_multiple_of(SEEDS_PER_DOCKER);
            let host = draw.host();
            // Docker's second interface needs a loose check, as `weft status` says.
            let host = Host {
                docker,
                rp_filter: if docker { 2 } else { host.rp_filter },
                ..host
            };
            Step::Join(layout.map_or(host, |layout| Host {
                site,
                second_nic: layout == Layout::BackLans,
                ..host
            }))
        });
    }
    draw.add(0..=1, |draw| Step::Join(draw.host()));
    draw.add(2..=3, Draw::attach);
    draw.add(0..=1, Draw::policy);
    draw.add(0..=2, Draw::publish);
    draw.add(0..=1, Draw::egress);
    if let Some(layout) = layout {
        let front = layout == Layout::Guide;
        for host in [1, 2] {
            draw.add(1..=1, |draw| {
                Step::Announce(Announcement {
                    host,
                    front,
                    masquerade: draw.rng.random_bool(0.7),
                })
            });
        }
    }
    draw.add(0..=1, Draw::announce);
    draw.add(0..=2, |draw| Step::Save(draw.any_host().id));
    draw.add(1..=2, Draw::attach);
    draw.add(0..=2, Draw::policy);
    draw.steps.push(Step::Check);
    for _ in 0..CHANGES {
        draw.add(1..=1, Draw::change);
        draw.steps.push(Step::Check);
    }
    draw.add(1..=1, |draw| draw.hardship(seed));
    draw.steps.push(Step::Check);
    Scenario {
        settings,
        steps: draw.steps,
    }
}

/// Which LANs the gateways of two sites announce.
#[derive(Clone, Copy, PartialEq)]
enum Layout {
    /// Each has one NIC, and announces that LAN.
    Guide,
    BackLans,
}

struct Draw {
    rng: StdRng,
    network: Network,
    steps: Vec<Step>,
    /// The number of whatever the current step creates.
    id: Id,
}

impl Draw {
    /// Adds some steps of one kind, as far as the network admits them.
    fn add(&mut self, count: std::ops::RangeInclusive<u8>, draw: impl Fn(&mut Self) -> Step) {
        const TRIES: usize = 50;
        for _ in 0..self.rng.random_range(count) {
            self.id += 1;
            let admitted =
                (0..TRIES).find_map(|_| Some(draw(self)).filter(|step| self.network.admits(step)));
            if let Some(step) = admitted {
                self.network.apply(&step);
                self.steps.push(step);
            }
        }
    }

    fn change(&mut self) -> Step {
        let host = self.any_host().id;
        let earlier = self.rng.random_range(1..self.id);
        // A removal has more weight, because few of them are admitted.
        match self.rng.random_range(0..29) {
            0 => Step::Join(self.host()),
            1 => self.attach(),
            2 | 3 => self.policy(),
            4 | 5 => self.publish(),
            6 => self.egress(),
            7..=9 => self.announce(),
            10 => Step::Disrupt(host, Disruption::Restart),
            11 | 12 => Step::Disrupt(host, Disruption::Reload),
            13 => Step::Disrupt(host, Disruption::Reboot),
            14 | 15 if self.network.announcement(host).is_some() => {
                Step::Disrupt(host, Disruption::Reinstall)
            }
            16 | 17 => Step::Detach(earlier),
            18..=21 => Step::Remove(earlier),
            22 => Step::Disrupt(host, Disruption::Conntrack),
            23 | 24 => Step::Disrupt(host, Disruption::Wreck),
            _ => Step::Unpublish(earlier),
        }
    }

    /// Returns the last step. The seeds take turns, so that a few of them cover all kinds.
    fn hardship(&mut self, seed: u64) -> Step {
        let Some(&container) = self.network.containers.choose(&mut self.rng) else {
            return Step::HalfClose;
        };
        let Service(name, namespace) = container.service;
        let closed = Policy {
            id: self.id,
            namespace,
            selects: Some(name),
            ingress: Some(Vec::new()),
            egress: None,
        };
        match seed % 5 {
            1 => Step::Disrupt(container.host, Disruption::Flush),
            2 => Step::Disrupt(container.host, Disruption::Flushes),
            3 => Step::ApplyWithout(container.host, closed),
            4 => Step::Stop(container.id),
            _ => Step::HalfClose,
        }
    }

    fn host(&mut self) -> Host {
        Host {
            id: self.id,
            site: self.pick(&[Site::East, Site::East, Site::West]),
            second_nic: self.rng.random(),
            exposed: self.rng.random_bool(0.6),
            forwards: self.rng.random_bool(0.3),
            docker: false,
            member: self.rng.random_bool(0.7),
            rp_filter: self.pick(&[0, 1, 2, 2]),
        }
    }

    fn attach(&mut self) -> Step {
        let first = self.network.hosts[0];
        let (host, runtime) = if first.docker && self.rng.random() {
            (first, Runtime::Docker)
        } else {
            (
                self.any_host(),
                self.pick(&[Runtime::Attach, Runtime::Cni, Runtime::Cni]),
            )
        };
        let service = self.new_service();
        let published = runtime != Runtime::Attach && self.rng.random_bool(0.7);
        Step::Attach(Container {
            id: self.id,
            host: host.id,
            runtime,
            service,
            published,
        })
    }

    fn policy(&mut self) -> Step {
        let Service(name, namespace) = self.service();
        let selects = self.rng.random_bool(0.6).then_some(name);
        let (ingress, egress) = match self.rng.random_range(0..6) {
            0 => (Some(Vec::new()), Some(Vec::new())),
            1 => (Some(self.rules()), Some(self.rules())),
            2 | 3 => (None, Some(self.rules())),
            _ => (Some(self.rules()), None),
        };
        Step::Apply(Policy {
            id: self.id,
            namespace,
            selects,
            ingress,
            egress,
        })
    }

    fn rules(&mut self) -> Vec<Rule> {
        (0..self.rng.random_range(1..=2))
            .map(|_| self.rule())
            .collect()
    }

    fn rule(&mut self) -> Rule {
        let Service(name, namespace) = self.service();
        let lan = self.lan();
        let block = self.pick(&[
            Block::Overlay,
            Block::Lan(lan),
            Block::Lan(lan),
            Block::Machine(lan),
        ]);
        let peer = match self.rng.random_range(0..9) {
            0 => Peer::Any,
            1 | 2 => Peer::Named(name),
            3 | 4 => Peer::Namespace(namespace),
            5..=7 => Peer::Inside(block),
            _ => Peer::Outside(block),
        };
        Rule(
            peer,
            self.pick(&[None, None, Some(PORTS[0]), Some(PORTS[0]), Some(PORTS[1])]),
        )
    }

    fn publish(&mut self) -> Step {
        let version = self.pick(self.network.settings.versions());
        let local = self.rng.random_bool(0.2);
        Step::Publish(Vip {
            id: self.id,
            lan: self.lan(),
            version,
            service: self.service(),
            local,
        })
    }

    fn egress(&mut self) -> Step {
        let version = self.pick(self.network.settings.versions());
        Step::Egress(Egress {
            id: self.id,
            site: self.any_host().site,
            version,
            service: self.service(),
        })
    }

    fn announce(&mut self) -> Step {
        Step::Announce(Announcement {
            host: self.any_host().id,
            front: self.rng.random_bool(0.3),
            masquerade: self.rng.random_bool(0.7),
        })
    }

    fn new_service(&mut self) -> Service {
        Service(
            self.pick(&[Name::Web, Name::Db, Name::Job]),
            self.pick(&[Namespace::Default, Namespace::Shop]),
        )
    }

    /// Returns the service of some container, if there is one.
    fn service(&mut self) -> Service {
        let container = self.network.containers.choose(&mut self.rng).copied();
        container.map_or_else(|| self.new_service(), |container| container.service)
    }

    fn any_host(&mut self) -> Host {
        self.pick(&self.network.hosts.clone())
    }

    fn lan(&mut self) -> Lan {
        self.pick(&Vec::from_iter(self.network.lans()))
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).expect("there is a choice")
    }
}
