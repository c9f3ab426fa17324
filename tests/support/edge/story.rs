//! What happens at the edge, and how a seed draws it.

use std::fmt;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::model::Model;
use super::world::{Client, Entrance, Host, Service, World};

/// Something that the operator does, or that happens to a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Removes the service's container, and starts a new one on this host.
    Deploy(Service, Host),
    /// Starts a container of the mail service with `docker-compose run`, in place of the last one.
    RunOneOff(Host),
    /// Publishes the service's TCP port and its UDP ports.
    Publish(Service, Entrance),
    /// Undoes [`Self::Publish`].
    Unpublish(Service, Entrance),
    /// Sets, changes or removes the service's egress.
    Egress(Service, Option<Entrance>),
    /// Applies a policy that admits only the other clients, or removes it.
    Ban(Option<Client>),
    /// Applies a policy that keeps all containers from the office's LAN, or removes it.
    Fence(bool),
    /// Creates a network of Docker's bridge driver.
    CreateNetwork(Host, u8),
    /// Undoes [`Self::CreateNetwork`].
    RemoveNetwork(Host, u8),
    /// Sets the host's routed subnets, and approves them.
    Announce(Host, Vec<String>),
    /// Shuts the host down in order, and boots it with a stateful firewall.
    Reboot(Host),
    /// Gives the host a new host name, and restarts its router.
    Rename(Host),
    /// Stops the host's router for some seconds.
    Stop(Host),
    /// Kills the host's router, and starts it after some seconds.
    Kill(Host),
    /// Flushes the host's ruleset.
    Flush(Host),
    /// Flushes the host's ruleset while its router is stopped.
    StopAndFlush(Host),
    /// From now on, the host's kernel rejects all additions to the egress rules.
    Reject(Host),
    /// Undoes [`Self::Reject`].
    Accept(Host),
    /// A second server joins with the nickname vps1.
    TwinJoins,
    /// The second server uninstalls Weft.
    TwinLeaves,
    /// The admin removes the first server, which goes on running.
    TwinTakesOver,
    /// Installs this build on a host that has the baseline.
    Upgrade(Host),
    /// Installs the baseline.
    RollBack(Host),
}

/// A world, and the steps that are taken in it. The laws are checked after each step.
#[derive(Clone, Debug)]
pub struct Story {
    /// What stays the same.
    pub world: World,
    /// The changes of each step.
    pub steps: Vec<Vec<Change>>,
}

impl Story {
    /// This many seeds in a row, from a multiple of it on, have every kind of episode.
    pub const ROUND: u64 = 4;

    /// Draws a story.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let mut deck = EPISODES;
        deck.shuffle(&mut StdRng::seed_from_u64(!(seed / Self::ROUND)));
        let dealt = (0..).zip(deck);
        let hand = dealt.filter(|(number, _)| number % Self::ROUND == seed % Self::ROUND);

        let mut author = Author::new(seed);
        author.open();
        for (_, episode) in hand {
            episode(&mut author);
        }
        let last = author.pick(&EPISODES);
        last(&mut author);
        author.finish()
    }

    /// Draws a story that begins on the baseline. One host after the other is upgraded, and later
    /// rolled back. An even seed begins both with the servers, and an odd one with the office.
    #[must_use]
    pub fn draw_upgrade(seed: u64) -> Self {
        let mut author = Author::new(seed);
        // The baseline lacks `weft join --no-dial`.
        author.model.world.only_office_dials = false;
        author.open();
        // One service has an egress host, which lets the baseline keep its visitors' addresses.
        let service = Service::NAMED[usize::from(seed % 4 >= 2)];
        author.step([Change::Publish(service, Entrance::Vps1)]);
        author.confine(service, &[Entrance::Vps1]);

        let mut sides = [[Host::Vps1, Host::Vps2], OFFICE];
        if !seed.is_multiple_of(2) {
            sides.reverse();
        }
        for switch in [Change::Upgrade, Change::RollBack] {
            for mut side in sides {
                side.shuffle(&mut author.random);
                side.into_iter()
                    .for_each(|host| author.step([switch(host)]));
                // Each mixture of builds stores entries or starts a container. It is not Docker's,
                // whose new MAC address the baseline's IPv6 misses for half a minute.
                let episode = author.pick(&[
                    Author::move_the_game,
                    Author::change_the_entrances,
                    Author::change_an_egress,
                ]);
                episode(&mut author);
            }
        }
        author.finish()
    }

    /// Whether a host needs Docker.
    pub(super) fn uses_docker(&self, host: Host) -> bool {
        self.steps.iter().flatten().any(|change| {
            [Service::Mail, Service::Blog]
                .into_iter()
                .any(|service| *change == Change::Deploy(service, host))
        })
    }
}

impl fmt::Display for Story {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "{:?}", self.world)?;
        let mut steps = (1..).zip(&self.steps);
        steps.try_for_each(|(number, step)| writeln!(formatter, "step {number}: {step:?}"))
    }
}

/// Each adds a few steps that belong together.
const EPISODES: [fn(&mut Author); 16] = [
    Author::move_both_services,
    Author::run_a_job,
    Author::change_the_entrances,
    Author::change_an_egress,
    Author::ban_a_client,
    Author::fence_the_lan,
    Author::remove_a_network,
    Author::withdraw_a_subnet,
    Author::route_the_office,
    Author::reboot_a_server,
    Author::reboot_in_the_office,
    Author::rename_a_host,
    Author::prepare_a_replacement,
    Author::flush_without_a_router,
    Author::disturb_a_host,
    Author::reject_the_egress,
];

const OFFICE: [Host; 2] = [Host::Office1, Host::Office2];
const SERVERS: [Entrance; 2] = [Entrance::Vps1, Entrance::Vps2];
const EXITS: [Entrance; 3] = [Entrance::Vps1, Entrance::Vps2, Entrance::Vip];

/// Draws steps that make sense after those before them.
struct Author {
    random: StdRng,
    model: Model,
    steps: Vec<Vec<Change>>,
}

impl Author {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let world = World {
            has_ipv6: random.random_bool(0.75),
            forwards_ipv6: random.random_bool(0.5),
            rp_filter: [1, 1, 2, 0][random.random_range(0..4)],
            private_range: random.random_range(0..4),
            has_static_route: random.random_bool(0.3),
            has_public_resolver: random.random_bool(0.5),
            has_cloud_nat: random.random_bool(0.5),
            only_office_dials: random.random_bool(0.6),
            trusts_lan: random.random_bool(0.5),
            exposes: random.random_bool(0.6),
            has_bridge_network: random.random_bool(0.3),
            has_old_kernel: random.random_bool(0.3),
        };
        Self {
            random,
            model: Model::new(world, false),
            steps: Vec::new(),
        }
    }

    fn finish(self) -> Story {
        Story {
            world: self.model.world,
            steps: self.steps,
        }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices
            .choose(&mut self.random)
            .expect("each list has a choice")
    }

    fn step(&mut self, changes: impl IntoIterator<Item = Change>) {
        let changes = Vec::from_iter(changes);
        changes.iter().for_each(|change| self.model.apply(change));
        self.steps.push(changes);
    }

    fn deployment(&mut self, service: Service) -> Change {
        let host = match service {
            Service::Game => self.pick(&[Host::Office1, Host::Office2, Host::Vps2]),
            Service::Mail | Service::Blog => self.pick(&OFFICE),
        };
        Change::Deploy(service, host)
    }

    /// Starts the services, whose flows thus exist before the first port or egress does.
    fn open(&mut self) {
        let host = self.pick(&OFFICE);
        let game = self.deployment(Service::Game);
        let of_docker = [Service::Mail, Service::Blog].map(|service| Change::Deploy(service, host));
        self.step(of_docker.into_iter().chain([game]));

        let mut changes = Vec::new();
        for service in Service::NAMED {
            let server = self.pick(&SERVERS);
            let others = Entrance::ALL.into_iter().filter(|other| *other != server);
            let second = self.pick(&Vec::from_iter(others));
            changes.extend([server, second].map(|entrance| Change::Publish(service, entrance)));
            if self.random.random_bool(0.6) {
                let exit = self.pick(&[server, server, EXITS[0], EXITS[1], EXITS[2]]);
                changes.push(Change::Egress(service, Some(exit)));
            }
        }
        self.step(changes);
    }

    /// Gives a service one of these egresses, unless it has one. Returns its container's host.
    fn confine(&mut self, service: Service, exits: &[Entrance]) -> Host {
        if !(self.model.egress.get(&service)).is_some_and(|exit| exits.contains(exit)) {
            let exit = self.pick(exits);
            self.step([Change::Egress(service, Some(exit))]);
        }
        self.model.host_of(service)
    }

    /// Returns a server that publishes a service, if there is one.
    fn busy_server(&mut self) -> Host {
        let entrances = self.model.published.iter().map(|(_, entrance)| *entrance);
        let busy = Vec::from_iter(entrances.filter(|entrance| !entrance.is_in_office()));
        match busy.choose(&mut self.random) {
            Some(Entrance::Vps2) => Host::Vps2,
            Some(_) | None => self.model.first_server,
        }
    }

    fn move_the_game(&mut self) {
        let deployment = self.deployment(Service::Game);
        self.step([deployment]);
    }

    fn move_both_services(&mut self) {
        let deployment = self.deployment(Service::Mail);
        self.step([deployment]);
        self.move_the_game();
    }

    fn run_a_job(&mut self) {
        let host = self.confine(Service::Mail, &EXITS);
        self.step([Change::RunOneOff(host)]);
    }

    fn change_the_entrances(&mut self) {
        let service = self.pick(&Service::NAMED);
        let is_open = |entrance| self.model.published.contains(&(service, entrance));
        let opposite = Entrance::ALL.map(|entrance| {
            if is_open(entrance) {
                Change::Unpublish(service, entrance)
            } else {
                Change::Publish(service, entrance)
            }
        });
        self.step(opposite);
    }

    fn change_an_egress(&mut self) {
        let service = self.pick(&Service::NAMED);
        for _ in 0..2 {
            let mut choices = Vec::from_iter(EXITS.map(Some).into_iter().chain([None]));
            choices.retain(|exit| exit.as_ref() != self.model.egress.get(&service));
            let exit = self.pick(&choices);
            self.step([Change::Egress(service, exit)]);
        }
    }

    fn ban_a_client(&mut self) {
        let client = self.pick(&[Client::Visitor, Client::Laptop]);
        self.step([Change::Ban(Some(client))]);
        if client == Client::Visitor {
            self.step([Change::Ban(None)]);
        }
    }

    fn fence_the_lan(&mut self) {
        self.step([Change::Fence(!self.model.has_fence)]);
    }

    /// Docker gives the networks adjacent subnets. The two projects then swap their addresses on
    /// its gateway bridge.
    fn remove_a_network(&mut self) {
        let host = self.confine(Service::Mail, &SERVERS);
        let first = u8::try_from(self.steps.len() * 3).expect("a story is short");
        self.step((first..first + 3).map(|number| Change::CreateNetwork(host, number)));
        let removed = first + self.pick(&[0, 1]);
        self.step([
            Change::RemoveNetwork(host, removed),
            Change::Deploy(Service::Blog, host),
            Change::Deploy(Service::Mail, host),
        ]);
    }

    fn withdraw_a_subnet(&mut self) {
        let announce = |thirds: &[u8]| {
            let subnets = thirds.iter().map(|third| format!("10.1.{third}.0/24"));
            Change::Announce(Host::Vps2, subnets.collect())
        };
        self.step([announce(&[0, 1, 2])]);
        let deployment = self.deployment(Service::Mail);
        self.step([announce(&[0, 2]), deployment]);
    }

    fn route_the_office(&mut self) {
        let host = self.pick(&OFFICE);
        let [a, b, c] = self.model.world.second_subnet();
        let mut subnets = vec!["192.168.1.0/24".to_owned(), format!("{a}.{b}.{c}.0/24")];
        self.step([Change::Announce(host, subnets.clone())]);
        subnets.remove(self.random.random_range(0..2));
        self.step([Change::Announce(host, subnets)]);
    }

    fn reboot_a_server(&mut self) {
        let server = self.busy_server();
        self.step([Change::Reboot(server)]);
    }

    fn reboot_in_the_office(&mut self) {
        let host = self.confine(Service::Mail, &EXITS);
        self.step([Change::Reboot(host)]);
    }

    fn rename_a_host(&mut self) {
        let server = self.busy_server();
        let host = self.pick(&[server, server, Host::Office1]);
        self.step([Change::Rename(host)]);
    }

    fn prepare_a_replacement(&mut self) {
        if self.model.first_server == Host::Twin {
            return;
        }
        let service = self.pick(&Service::NAMED);
        self.confine(service, &[Entrance::Vps1]);
        self.step([Change::Publish(service, Entrance::Vps1), Change::TwinJoins]);
        self.step([Change::Stop(Host::Vps1)]);
        if self.random.random_bool(0.6) {
            self.step([Change::TwinTakesOver]);
        } else {
            self.step([Change::TwinLeaves]);
        }
    }

    fn flush_without_a_router(&mut self) {
        let service = self.pick(&[Service::Mail, Service::Mail, Service::Game]);
        let host = self.confine(service, &EXITS);
        self.step([Change::StopAndFlush(host)]);
    }

    fn disturb_a_host(&mut self) {
        let server = self.busy_server();
        let kinds: [fn(Host) -> Change; 3] = [Change::Flush, Change::Kill, Change::StopAndFlush];
        for host in [server, self.model.host_of(Service::Mail)] {
            let kind = self.pick(&kinds);
            self.step([kind(host)]);
        }
    }

    fn reject_the_egress(&mut self) {
        let service = self.pick(&[Service::Mail, Service::Mail, Service::Game]);
        let host = self.model.host_of(service);
        let exit = self.pick(&EXITS);
        let mut changes = vec![Change::Reject(host)];
        if !self.model.egress.contains_key(&service) {
            changes.push(Change::Egress(service, Some(exit)));
        } else if self.random.random_bool(0.5) {
            changes.push(Change::StopAndFlush(host));
        }
        changes.push(Change::Deploy(service, host));
        // An egress for a container that stays is a case of its own.
        if changes.len() > 2 && self.random.random_bool(0.5) {
            changes.pop();
        }
        if service == Service::Mail {
            changes.push(Change::Deploy(Service::Blog, host));
        }
        self.step(changes);
        self.step([Change::Accept(host)]);
    }
}
