//! Runs random containers on Docker's bridge driver and on Weft, changes them in the same ways, and
//! compares who reaches whom and what each name leads to.
//!
//! ```text
//!   oracle: all containers, on bridges          host1 ── Weft ── host2: each has some of them
//! ```
//!
//! All seeds share the daemons and the networks. `WEFT_SEED` is the first, and `WEFT_SEEDS` says
//! how many.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener};
use std::thread;

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use weft_tests::dns::{Resolver, ask_docker, use_local_resolver};
use weft_tests::docker::IMAGE;
use weft_tests::host::mesh;
use weft_tests::{Docker, Host, deadline, scenario};

use super::{CREATE, EXTERNAL, Running, SERVICES, words};

const CONTAINERS: usize = 4;
const CHANGES: usize = 3;
/// Each network, with its options on Weft and on the bridge driver. One shared network alone means
/// the same as a private one.
const NETWORKS: [(&str, &str, &str); 4] = [
    ("front", "", ""),
    ("back", "--subnet 10.32.0.0/13", ""),
    ("closed", "--internal", "--internal"),
    ("edge", "--subnet 10.32.0.0/12", ""),
];
/// An empty label stands for no project.
const PROJECTS: [&str; 4] = ["", "shop", "shop", "blog"];
const ALIASES: [&str; 3] = ["db", "web", "cache"];
const LAUNCH: [&str; 2] = ["--ipv6-prefix", "fd00:32::/96"];

fn pick<T: Copy>(all: &[T], random: &mut StdRng) -> T {
    all[random.random_range(0..all.len())]
}

/// A container. It is called `c0` and so on, by its position.
#[derive(Debug)]
struct Drawn {
    host: usize,
    project: &'static str,
    /// Its alias on each of its networks.
    networks: BTreeMap<&'static str, &'static str>,
}

impl Drawn {
    fn new(random: &mut StdRng) -> Self {
        let count = pick(&[1, 1, 2, 3], random);
        let connection = |_| (pick(&NETWORKS, random).0, pick(&ALIASES, random));
        Self {
            networks: (0..count).map(connection).collect(),
            host: random.random_range(0..2),
            project: pick(&PROJECTS, random),
        }
    }

    fn commands(&self, at: usize) -> Vec<String> {
        let mut networks = self.networks.iter();
        let create = networks.next().map(|(network, alias)| {
            format!(
                "create --name c{at} --stop-timeout 0 --label com.docker.compose.project={} \
                 --network {network} --network-alias {alias} {IMAGE} /bin/sleep 1000",
                self.project
            )
        });
        let connect = |(network, alias)| format!("network connect --alias {alias} {network} c{at}");
        let all = create.into_iter().chain(networks.map(connect));
        all.chain([format!("start c{at}")]).collect()
    }

    /// Draws a change, and returns its command. A container keeps at least one network.
    fn change(&mut self, at: usize, random: &mut StdRng) -> String {
        let (network, ..) = pick(&NETWORKS, random);
        let own = pick(&Vec::from_iter(self.networks.keys().copied()), random);
        if self.networks.len() > 1 && random.random_bool(0.5) {
            self.networks.remove(own);
            format!("network disconnect {own} c{at}")
        } else if self.networks.contains_key(network) {
            format!("restart c{at}")
        } else {
            let alias = pick(&ALIASES, random);
            self.networks.insert(network, alias);
            format!("network connect --alias {alias} {network} c{at}")
        }
    }
}

/// An address: the position of its container, and the name of its network.
type Endpoint = (usize, String);

/// What the containers see. A client is given by its position.
#[derive(Debug, Default)]
struct Seen {
    reached: BTreeSet<(usize, Endpoint)>,
    answers: BTreeMap<(usize, String), BTreeSet<Endpoint>>,
    /// The clients that reach a server on the hosts' LAN.
    external: BTreeSet<usize>,
}

/// The containers on Weft, or on the bridges.
struct Side(Vec<Running>);

impl Side {
    fn find(all: &[Drawn], dockers: [&Docker; 2]) -> Result<Self> {
        let find = |(at, one): (usize, &Drawn)| Running::find(dockers[one.host], &format!("c{at}"));
        all.iter()
            .enumerate()
            .map(find)
            .collect::<Result<_>>()
            .map(Self)
    }

    fn endpoints(&self) -> BTreeMap<Ipv4Addr, Endpoint> {
        let mut endpoints = BTreeMap::new();
        for (at, container) in self.0.iter().enumerate() {
            for (network, address) in &container.addresses {
                endpoints.insert(*address, (at, network.clone()));
            }
        }
        endpoints
    }

    /// Connects from each container to each address of the others, as `version` writes it.
    fn reached(&self, version: fn(Ipv4Addr) -> IpAddr) -> Result<BTreeSet<(usize, Endpoint)>> {
        let listen = |one: &Running| one.netns.run(|| Ok(TcpListener::bind("[::]:80")?));
        let _servers = self.0.iter().map(listen).collect::<Result<Vec<_>>>()?;
        thread::scope(|scope| {
            let mut attempts = Vec::new();
            for (at, client) in self.0.iter().enumerate() {
                for (address, endpoint) in self.endpoints() {
                    if endpoint.0 != at {
                        let attempt = scope.spawn(move || client.connects(version(address), 80));
                        attempts.push(((at, endpoint), attempt));
                    }
                }
            }
            let mut reached = BTreeSet::new();
            for (cell, attempt) in attempts {
                if attempt.join().ok().context("a client has panicked")?? {
                    reached.insert(cell);
                }
            }
            Ok(reached)
        })
    }

    fn look(&self, lan: Ipv4Addr) -> Result<Seen> {
        let endpoints = self.endpoints();
        let mut seen = Seen {
            reached: self.reached(IpAddr::V4)?,
            ..Seen::default()
        };
        let own_names = (0..CONTAINERS).map(|at| format!("c{at}"));
        let names = Vec::from_iter(own_names.chain(ALIASES.map(str::to_owned)));
        for (at, client) in self.0.iter().enumerate() {
            seen.external
                .extend(client.connects(lan, 80)?.then_some(at));
            for name in &names {
                let mut found = BTreeSet::new();
                for address in ask_docker(&client.netns, name)? {
                    ensure!(address == EXTERNAL || endpoints.contains_key(&address));
                    found.extend(endpoints.get(&address).cloned());
                }
                seen.answers.insert((at, name.clone()), found);
            }
        }
        Ok(seen)
    }
}

fn ipv6(address: Ipv4Addr) -> IpAddr {
    Ipv6Addr::from_bits(0xfd00_0032 << 96 | u128::from(address.to_bits())).into()
}

/// Checks an answer. It is the bridge's, unless several projects have the alias on the client's
/// networks. Docker then mixes them, while Weft prefers the client's own.
fn is_right(
    all: &[Drawn],
    (client, name): &(usize, String),
    found: &BTreeSet<Endpoint>,
    on_bridge: &BTreeSet<Endpoint>,
) -> bool {
    let client = &all[*client];
    let mut holders = BTreeSet::new();
    for (at, one) in all.iter().enumerate() {
        for (network, alias) in &one.networks {
            if alias == name && client.networks.contains_key(network) {
                holders.insert((at, (*network).to_owned()));
            }
        }
    }
    let projects =
        |set: &BTreeSet<Endpoint>| BTreeSet::from_iter(set.iter().map(|(at, _)| all[*at].project));
    if projects(&holders).len() < 2 {
        return found == on_bridge;
    }
    let has_own = !client.project.is_empty() && projects(&holders).contains(client.project);
    found.is_subset(&holders)
        && projects(found).len() < 2
        && (!has_own || projects(found).contains(client.project))
}

/// Two hosts with Weft, and the oracle. The hosts' LAN also has a web server.
struct Lab {
    hosts: Vec<Host>,
    dockers: Vec<Docker>,
    lan: Ipv4Addr,
}

impl Lab {
    /// Runs commands on Weft and on the oracle at once. Each has the position of its container.
    fn run(&self, all: &[Drawn], commands: &[(usize, String)]) -> Result<()> {
        let run_on = |host: usize| {
            let mut own = commands
                .iter()
                .filter(|(at, _)| host == 2 || all[*at].host == host);
            own.try_for_each(|(_, command)| words(&self.dockers[host], command).map(drop))
        };
        thread::scope(|scope| {
            let runs = [0, 1, 2].map(|host| scope.spawn(move || run_on(host)));
            runs.into_iter()
                .try_for_each(|run| run.join().ok().context("a run has panicked")?)
        })
    }

    fn compare(&self, all: &[Drawn]) -> Result<()> {
        let bridge = Side::find(all, [&self.dockers[2]; 2])?;
        let weft = Side::find(all, [&self.dockers[0], &self.dockers[1]])?;
        let agree = || {
            let (expected, seen) = thread::scope(|scope| {
                let oracle = scope.spawn(|| bridge.look(self.lan));
                let seen = weft.look(self.lan);
                (oracle.join(), seen)
            });
            let expected = expected.ok().context("the oracle has panicked")??;
            let seen = seen?;
            ensure!(
                seen.external == expected.external,
                "{seen:?}, not {expected:?}"
            );
            for (version, reached) in [(4, &seen.reached), (6, &weft.reached(ipv6)?)] {
                let (more, fewer) = (reached - &expected.reached, &expected.reached - reached);
                ensure!(
                    more.is_empty() && fewer.is_empty(),
                    "by IPv{version}, Weft allows {more:?} and denies {fewer:?}"
                );
            }
            for (query, found) in &seen.answers {
                let on_bridge = &expected.answers[query];
                ensure!(
                    is_right(all, query, found, on_bridge),
                    "{query:?} is {found:?}, and on a bridge {on_bridge:?}"
                );
            }
            Ok(Some(()))
        };
        deadline::until("Weft agrees with the bridges", SERVICES, agree).map(drop)
    }

    /// Restarts a plugin, a router or neither.
    fn disturb(&mut self, random: &mut StdRng) -> Result<()> {
        let host = random.random_range(0..2);
        match random.random_range(0..3) {
            0 => self.dockers[host].restart_plugin(),
            1 => {
                let peer = self.hosts[1 - host].address().to_string();
                self.hosts[host].terminate()?;
                self.hosts[host].launch(&[&LAUNCH[..], &[&peer]].concat())?;
                self.hosts[host].wait_ready().map(drop)
            }
            _ => Ok(()),
        }
    }

    fn play(&mut self, seed: u64) -> Result<()> {
        let mut random = StdRng::seed_from_u64(seed);
        let mut all = Vec::from_iter((0..CONTAINERS).map(|_| Drawn::new(&mut random)));
        let mut commands = Vec::new();
        for (at, one) in all.iter().enumerate() {
            commands.extend(one.commands(at).into_iter().map(|command| (at, command)));
        }
        self.run(&all, &commands)?;
        self.compare(&all).with_context(|| format!("{all:?}"))?;

        self.disturb(&mut random)?;
        let changes = Vec::from_iter((0..CHANGES).map(|_| {
            let at = random.random_range(0..CONTAINERS);
            (at, all[at].change(at, &mut random))
        }));
        self.run(&all, &changes)?;
        self.compare(&all)
            .with_context(|| format!("{all:?} after {changes:?}"))?;
        let removals = (0..CONTAINERS).map(|at| (at, format!("rm --force c{at}")));
        self.run(&all, &Vec::from_iter(removals))
    }
}

#[test]
fn containers_reach_and_resolve_what_they_do_on_bridges() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        let mut dockers = Vec::new();
        for host in &mut hosts {
            let resolver = use_local_resolver(fabric, host)?;
            Resolver::start(host, Ipv4Addr::LOCALHOST, EXTERNAL)?;
            dockers.push(Docker::start_with_resolver(fabric, host, &resolver)?);
        }
        mesh(&mut hosts[..2], &LAUNCH)?;
        for docker in &dockers {
            docker.wait()?;
        }
        for (network, on_weft, on_bridge) in NETWORKS {
            for docker in &dockers[..2] {
                words(docker, &format!("{CREATE} {on_weft} {network}"))?;
            }
            words(
                &dockers[2],
                &format!("network create {on_bridge} {network}"),
            )?;
        }

        let outside = fabric.host("lan")?;
        let server = outside
            .netns()
            .run(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;
        server.set_nonblocking(true)?;
        let mut lab = Lab {
            hosts,
            dockers,
            lan: outside.address(),
        };
        weft_tests::seeds(1..3).try_for_each(|seed| {
            // Make room in the server's backlog.
            while server.accept().is_ok() {}
            lab.play(seed).with_context(|| format!("WEFT_SEED={seed}"))
        })
    })
}
