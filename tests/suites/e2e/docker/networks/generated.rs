//! Runs random containers on Docker's bridge driver and on Weft, changes them in the same ways, and
//! compares what they observe: who reaches whom and from which address, by TCP and UDP, what each
//! name and published port leads to, and which addresses and connections outlast the changes. Some
//! hosts have a firewall like ufw's. Some containers have their own DNS server, MAC address,
//! routing rules or firewall.
//!
//! It does not compare TTLs, the order of addresses, or the names of interfaces. Between two shared
//! networks, which bridges keep apart, it checks only that TCP connects.
//!
//! ```text
//!   oracle: all containers, on bridges          host1 ── Weft ── host2: each has some of them
//! ```
//!
//! All seeds share the daemons and the networks. `WEFT_SEED` is the first, and `WEFT_SEEDS` says
//! how many.

mod habits;
mod names;
mod servers;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::thread;

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use weft_api::Attachment;
use weft_tests::dns::{Resolver, ask_docker, use_local_resolver};
use weft_tests::docker::IMAGE;
use weft_tests::host::mesh;
use weft_tests::{Docker, Host, Netns, deadline, scenario};

use super::{CREATE, EXTERNAL, Running, SERVICES, SOON, words};
use crate::policy_gaps::shell;
use habits::Habit;
use names::{ALIASES, ONE_HOP};
use servers::{Connection, PORT, Server};

const CONTAINERS: usize = 4;
const CHANGES: usize = 3;
/// Each network, with its options on Weft and on the bridge driver.
const NETWORKS: [(&str, &str, &str); 5] = [
    ("front", "", ""),
    ("back", "--subnet 10.32.0.0/13", ""),
    ("closed", "--internal", "--internal"),
    ("edge", "--subnet 10.32.0.0/12", ""),
    ("stage", "--subnet 10.32.0.0/12", ""),
];
/// A network of the bridge driver also beside Weft's, on the first host.
const LOCAL: &str = "local";
/// What ufw admits once the mesh is allowed. A seed draws the policy for all else.
const FIREWALL: &str = "iptables -A INPUT -i lo -j ACCEPT
    iptables -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
    iptables -A INPUT -p tcp --dport 6783 -j ACCEPT
    iptables -A INPUT -p udp --dport 6783:6784 -j ACCEPT";
const RELOAD: &str =
    "rules=$(iptables-save); nft flush ruleset; echo \"$rules\" | iptables-restore";
const VIP: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 50);
/// An empty label stands for no project.
const PROJECTS: [&str; 4] = ["", "shop", "shop", "blog"];
/// The first bytes of MAC addresses, among them those of Weft's containers and bridges, and those
/// beside the reserved ones.
const MAC_PREFIXES: [&str; 6] = ["00:16", "02:57", "06:78", "0a:58", "0e:00", "fe:ff"];
const LAUNCH: [&str; 2] = ["--ipv6-prefix", "fd00:32::/96"];

fn pick<T: Copy>(all: &[T], random: &mut StdRng) -> T {
    all[random.random_range(0..all.len())]
}

/// Whether a network's containers reach those of the other such network, unlike on bridges.
fn is_shared(network: &str) -> bool {
    matches!(network, "edge" | "stage")
}

/// A container. It is called `c0` and so on, by its position.
#[derive(Debug)]
struct Drawn {
    host: usize,
    project: &'static str,
    /// Its alias on each of its networks.
    networks: BTreeMap<&'static str, &'static str>,
    /// Whether the server of its published port listens only on the address of its first network,
    /// as on that of its host name.
    binds_one: bool,
    /// The argument of `--dns`.
    dns: Option<Ipv4Addr>,
    hostname: Option<&'static str>,
    /// Its Compose service.
    service: Option<&'static str>,
    mac: Option<String>,
    habit: Habit,
}

/// Returns the host's port that the container at this position publishes.
fn published(at: usize) -> u16 {
    8000 + u16::try_from(at).expect("there are few containers")
}

/// What a change does to the addresses and connections of its container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    Nothing,
    Leaves(&'static str),
    Restarts,
}

impl Drawn {
    fn new(random: &mut StdRng, lan: Ipv4Addr) -> Self {
        let mut drawn = Self {
            networks: BTreeMap::new(),
            host: random.random_range(0..2),
            project: pick(&PROJECTS, random),
            binds_one: random.random_bool(0.5),
            dns: random.random_bool(0.25).then_some(lan),
            hostname: random.random_bool(0.3).then(|| pick(&ALIASES, random)),
            service: None,
            mac: random.random_bool(0.5).then(|| {
                let rest = random.random::<[u8; 4]>().map(|byte| format!("{byte:02x}"));
                format!("{}:{}", pick(&MAC_PREFIXES, random), rest.join(":"))
            }),
            habit: pick(&Habit::ALL, random),
        };
        for _ in 0..pick(&[1, 2, 2, 3], random) {
            let network = drawn.pick_network(random);
            drawn.networks.insert(network, pick(&ALIASES, random));
        }
        let is_service = !drawn.project.is_empty() && random.random_bool(0.5);
        let mut aliases = drawn.networks.values().copied();
        drawn.service = aliases.find(|alias| is_service && !alias.contains('.'));
        drawn
    }

    fn pick_network(&self, random: &mut StdRng) -> &'static str {
        if self.host == 0 && random.random_bool(0.15) {
            return LOCAL;
        }
        pick(&NETWORKS, random).0
    }

    /// Returns the network that has the default route on the bridge driver.
    fn first_network(&self) -> Option<&'static str> {
        self.networks.keys().copied().find(|name| *name != "closed")
    }

    fn commands(&self, at: usize) -> Vec<String> {
        let mut networks = self.networks.iter();
        let create = networks.next().map(|(network, alias)| {
            let ports = format!("{}:{PORT}", published(at));
            let options = [
                self.dns.map(|server| format!("--dns {server}")),
                self.hostname.map(|name| format!("--hostname {name}")),
                self.service
                    .map(|name| format!("--label com.docker.compose.service={name}")),
                self.mac.as_ref().map(|mac| format!("--mac-address {mac}")),
            ];
            format!(
                "create --name c{at} --stop-timeout 0 --label com.docker.compose.project={} \
                 -p {ports} -p {ports}/udp {} \
                 --network {network} --network-alias {alias} {IMAGE} /bin/sleep 1000",
                self.project,
                Vec::from_iter(options.into_iter().flatten()).join(" ")
            )
        });
        let connect = |(network, alias)| format!("network connect --alias {alias} {network} c{at}");
        let all = create.into_iter().chain(networks.map(connect));
        all.chain([format!("start c{at}")]).collect()
    }

    /// Draws a change, and returns its commands. A container keeps at least one network.
    fn change(&mut self, at: usize, random: &mut StdRng) -> (Vec<String>, Effect) {
        let network = self.pick_network(random);
        let own = pick(&Vec::from_iter(self.networks.keys().copied()), random);
        if self.networks.len() > 1 && random.random_bool(0.4) {
            self.networks.remove(own);
            let command = format!("network disconnect {own} c{at}");
            (vec![command], Effect::Leaves(own))
        } else if !self.networks.contains_key(network) {
            let alias = pick(&ALIASES, random);
            self.networks.insert(network, alias);
            let command = format!("network connect --alias {alias} {network} c{at}");
            (vec![command], Effect::Nothing)
        } else if random.random_bool(0.3) {
            (vec![format!("restart c{at}")], Effect::Restarts)
        } else if random.random_bool(0.4) {
            let commands = ["stop", "start"].map(|verb| format!("{verb} c{at}"));
            (commands.into(), Effect::Restarts)
        } else {
            let removal = vec![format!("rm --force c{at}")];
            ([removal, self.commands(at)].concat(), Effect::Restarts)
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
    /// The types for which each client gets an outside answer about a public name.
    forwarded: Vec<BTreeSet<u16>>,
}

/// The address from which each server sees each client that reaches it.
type Sources = BTreeMap<(usize, Endpoint), Option<Endpoint>>;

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
                    if endpoint.0 != at && has_version(&endpoint, version) {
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

    /// Waits until a container's main table has the subnet of each of its addresses.
    fn wait_subnets(&self, at: usize) -> Result<()> {
        let Running { netns, addresses } = &self.0[at];
        let has_all = || {
            let routes = netns.ip("-4 route")?;
            let words = routes.split_whitespace();
            let is_source = |own: &Ipv4Addr| words.clone().any(|word| word == own.to_string());
            ensure!(addresses.values().all(is_source), "{routes}");
            Ok(true)
        };
        deadline::until_true(&format!("c{at} has its subnets"), SOON, has_all).map(drop)
    }

    fn address(&self, (at, network): &Endpoint) -> Option<Ipv4Addr> {
        self.0[*at].addresses.get(network).copied()
    }

    fn serve_all_addresses(&self) -> Result<Vec<Server>> {
        let start = |one: &Running| Server::start(&one.netns, None);
        self.0.iter().map(start).collect()
    }

    fn sources(
        &self,
        reached: &BTreeSet<(usize, Endpoint)>,
        version: fn(Ipv4Addr) -> IpAddr,
    ) -> Result<Sources> {
        let servers = self.serve_all_addresses()?;
        let mut sources = Sources::new();
        for (client, to) in reached {
            let address = version(self.address(to).context("no address")?);
            let source = servers[to.0].source(&self.0[*client].netns, (address, PORT).into());
            let source = source.with_context(|| format!("from {client} to {to:?}"))?;
            let mut endpoints = self.endpoints().into_iter();
            let from = endpoints.find(|(address, _)| version(*address) == source);
            sources.insert((*client, to.clone()), from.map(|(_, endpoint)| endpoint));
        }
        Ok(sources)
    }

    /// Opens a connection from each container to each address on one of its networks.
    fn connect_all(&self) -> Result<BTreeMap<(usize, Endpoint), Connection>> {
        let servers = self.serve_all_addresses()?;
        let mut connections = BTreeMap::new();
        for (at, client) in self.0.iter().enumerate() {
            for (address, to) in self.endpoints() {
                if to.0 != at && client.addresses.contains_key(&to.1) {
                    let connection = servers[to.0].connect(&client.netns, (address, PORT).into());
                    connections.insert((at, to), connection?);
                }
            }
        }
        Ok(connections)
    }

    /// Returns the address from which the server of a container's published port sees a client of
    /// `to`.
    fn source_by_port(
        &self,
        (at, drawn): (usize, &Drawn),
        client: &Netns,
        to: impl Into<SocketAddr>,
    ) -> Result<IpAddr> {
        let container = &self.0[at];
        let network = drawn.first_network().filter(|_| drawn.binds_one);
        let address = network.map(|network| container.addresses[network]);
        Server::start(&container.netns, address)?.source(client, to.into())
    }

    /// `option` is the data of the EDNS options.
    fn look(&self, lan: Ipv4Addr, option: &str) -> Result<Seen> {
        let endpoints = self.endpoints();
        let mut seen = Seen {
            reached: self.reached(IpAddr::V4)?,
            ..Seen::default()
        };
        let names = names::queries();
        for (at, client) in self.0.iter().enumerate() {
            seen.external
                .extend(client.connects(lan, 80)?.then_some(at));
            // Docker's own resolver passes options on before version 29.
            let is_on_weft = client.addresses.keys().any(|network| network != LOCAL);
            let option = if is_on_weft { option } else { "bridged!" };
            let forwarded = names::forwarded_types(&client.netns, option)?;
            seen.forwarded.push(forwarded);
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

/// Only Weft's networks have IPv6.
fn has_version((_, network): &Endpoint, version: fn(Ipv4Addr) -> IpAddr) -> bool {
    network != LOCAL || version(VIP).is_ipv4()
}

/// Returns the cells in which a client on one shared network reaches an address on another.
fn across_shared(all: &[Drawn], side: &Side) -> BTreeSet<(usize, Endpoint)> {
    let is_on_shared = |at: &usize| all[*at].networks.keys().any(|name| is_shared(name));
    let mut cells = BTreeSet::new();
    for client in (0..all.len()).filter(is_on_shared) {
        let servers = side.endpoints().into_values();
        let servers = servers.filter(|(at, network)| *at != client && is_shared(network));
        cells.extend(servers.map(|server| (client, server)));
    }
    cells
}

/// Repeats a `connect` that has failed because Docker 20.10 has not restored the interfaces of a
/// container without a gateway.
fn run_as_the_guide_says(docker: &Docker, command: &str) -> Result<()> {
    let mut result = words(docker, command);
    for _ in 0..NETWORKS.len() {
        let is_taken = |error: &anyhow::Error| format!("{error:#}").contains("error renaming");
        if command.starts_with("network connect") && result.as_ref().is_err_and(is_taken) {
            result = words(docker, command);
        }
    }
    result.map(drop)
}

/// Two hosts with Weft, and the oracle. The hosts' LAN also has a web server and a resolver.
struct Lab {
    hosts: Vec<Host>,
    dockers: Vec<Docker>,
    /// Those of the two hosts with Weft, and that of the LAN.
    resolvers: Vec<Resolver>,
    lan: Host,
    /// The VIP's port for the current seed, and the position of its backend.
    vip: (u16, usize),
}

impl Lab {
    /// Runs commands on Weft and on the oracle at once. Each has the position of its container.
    fn run(&self, all: &[Drawn], commands: &[(usize, String)]) -> Result<()> {
        let run_on = |host: usize| {
            let mut own = commands
                .iter()
                .filter(|(at, _)| host == 2 || all[*at].host == host);
            own.try_for_each(|(_, command)| run_as_the_guide_says(&self.dockers[host], command))
        };
        thread::scope(|scope| {
            let runs = [0, 1, 2].map(|host| scope.spawn(move || run_on(host)));
            runs.into_iter()
                .try_for_each(|run| run.join().ok().context("a run has panicked")?)
        })
    }

    /// Compares the two sides, and returns them, the oracle first.
    fn compare(&self, all: &[Drawn]) -> Result<[Side; 2]> {
        let lan = self.lan.address();
        let bridge = Side::find(all, [&self.dockers[2]; 2])?;
        let weft = Side::find(all, [&self.dockers[0], &self.dockers[1]])?;
        // Weft's containers may get their further routes a moment after `network connect`.
        for (at, drawn) in all.iter().enumerate() {
            weft.wait_subnets(at)?;
            drawn.habit.run(&bridge.0[at].netns)?;
            drawn.habit.run(&weft.0[at].netns)?;
        }
        let agree = || {
            let (expected, seen) = thread::scope(|scope| {
                let oracle = scope.spawn(|| bridge.look(lan, "oracle!!"));
                let seen = weft.look(lan, ONE_HOP);
                (oracle.join(), seen)
            });
            let expected = expected.ok().context("the oracle has panicked")??;
            let seen = seen?;
            ensure!(
                seen.external == expected.external,
                "{seen:?}, not {expected:?}"
            );
            let sources = bridge.sources(&expected.reached, IpAddr::V4)?;
            let by_ipv6 = (ipv6 as fn(_) -> _, &weft.reached(ipv6)?);
            for (version, reached) in [by_ipv6, (IpAddr::V4, &seen.reached)] {
                let mut expected = &expected.reached | &across_shared(all, &weft);
                expected.retain(|(_, to)| has_version(to, version));
                let (more, fewer) = (reached - &expected, &expected - reached);
                ensure!(
                    more.is_empty() && fewer.is_empty(),
                    "in {}, Weft allows {more:?} and denies {fewer:?}",
                    version(Ipv4Addr::new(10, 32, 0, 0))
                );
                let mut as_on_bridges = reached.clone();
                as_on_bridges.retain(|cell| sources.contains_key(cell));
                for (cell, source) in weft.sources(&as_on_bridges, version)? {
                    ensure!(source == sources[&cell], "{cell:?} sees {source:?}");
                }
            }
            self.compare_ports(all, &bridge, &weft)?;
            for (query, found) in &seen.answers {
                names::check(all, query, found, &expected.answers[query])?;
            }
            // Docker 20.10 forwards some queries of a container with only internal networks.
            for at in (0..CONTAINERS).filter(|at| all[*at].first_network().is_some()) {
                let [types, on_bridge] = [&seen, &expected].map(|side| &side.forwarded[at]);
                ensure!(
                    types == on_bridge,
                    "c{at} forwards {types:?}, not {on_bridge:?}"
                );
            }
            Ok(Some(()))
        };
        deadline::until("Weft agrees with the bridges", SERVICES, agree)?;
        let heard = self
            .resolvers
            .iter()
            .map(|resolver| resolver.heard(ONE_HOP));
        ensure!(
            heard.sum::<usize>() == 0,
            "an EDNS option has been passed on"
        );
        self.wait_attachments(all)?;
        Ok([bridge, weft])
    }

    /// Waits until each router has one attachment for each of Docker's endpoints, and no other.
    fn wait_attachments(&self, all: &[Drawn]) -> Result<()> {
        for (at, host) in self.hosts[..2].iter().enumerate() {
            let here = all.iter().filter(|drawn| drawn.host == at);
            let networks = here.flat_map(|drawn| drawn.networks.keys());
            let count = networks.filter(|network| **network != LOCAL).count();
            deadline::until_true("the router has Docker's endpoints", SERVICES, || {
                let attachments = host.status()?["attachments"].take();
                let attachments: Vec<Attachment> = serde_json::from_value(attachments)?;
                let is_whole = |own: &Attachment| own.is_docker() && !own.names.is_empty();
                let is_right = attachments.len() == count && attachments.iter().all(is_whole);
                ensure!(is_right, "{attachments:?}");
                Ok(true)
            })?;
        }
        Ok(())
    }

    /// Checks that the LAN reaches by a published port, and by the VIP, what it does on a bridge.
    fn compare_ports(&self, all: &[Drawn], bridge: &Side, weft: &Side) -> Result<()> {
        let lan = self.lan.netns();
        for one @ (at, drawn) in all.iter().enumerate() {
            let first = drawn.first_network();
            let Some(network) = first.filter(|_| drawn.habit.answers_outside()) else {
                continue;
            };
            let port_of = |host: usize| (self.hosts[host].address(), published(at));
            let expected = bridge
                .source_by_port(one, lan, port_of(2))
                .context("on a bridge")?;
            let source = weft.source_by_port(one, lan, port_of(drawn.host))?;
            ensure!(source == expected, "the port of c{at} sees {source}");
            if at == self.vip.1 && network != LOCAL {
                weft.source_by_port(one, lan, (VIP, self.vip.0))?;
            }
        }
        Ok(())
    }

    fn publish(&mut self, at: usize, drawn: &Drawn) -> Result<()> {
        self.vip = (self.vip.0 + 1, at);
        let name = format!("c{at}.{}", drawn.project);
        let backend = format!("{}:{PORT}", name.trim_end_matches('.'));
        for protocol in ["tcp", "udp"] {
            let port = format!("{VIP}:{}/{protocol}", self.vip.0);
            self.hosts[0].expect(&["publish", &port, &backend])?;
        }
        Ok(())
    }

    /// Restarts a plugin, a router with or without its state, or Docker with `live-restore`, or
    /// reloads a firewall. The seeds take turns at these.
    fn disturb(&mut self, seed: u64, host: usize) -> Result<()> {
        match seed % 5 {
            0 => self.dockers[host].restart_plugin(),
            kind @ (1 | 4) => {
                let peer = self.hosts[1 - host].address().to_string();
                self.hosts[host].terminate()?;
                for name in ["state", "state.previous"].iter().filter(|_| kind == 1) {
                    std::fs::remove_file(self.hosts[host].state_dir().join(name))?;
                }
                self.hosts[host].launch(&[&LAUNCH[..], &[&peer]].concat())?;
                self.hosts[host].wait_ready().map(drop)
            }
            2 => {
                self.dockers[host].restart()?;
                let answers = || words(&self.dockers[host], "version").map(Some);
                deadline::until("Docker answers", SERVICES, answers).map(drop)
            }
            _ => shell(&self.hosts[host], RELOAD).map(drop),
        }
    }

    fn play(&mut self, seed: u64) -> Result<()> {
        let mut random = StdRng::seed_from_u64(seed);
        for host in &self.hosts {
            let policy = pick(&["ACCEPT", "DROP"], &mut random);
            shell(host, &format!("iptables -P INPUT {policy}"))?;
        }
        let lan = self.lan.address();
        let mut all = Vec::from_iter((0..CONTAINERS).map(|_| Drawn::new(&mut random, lan)));
        let mut commands = Vec::new();
        for (at, one) in all.iter().enumerate() {
            commands.extend(one.commands(at).into_iter().map(|command| (at, command)));
        }
        self.run(&all, &commands)?;
        let backend = random.random_range(0..CONTAINERS);
        self.publish(backend, &all[backend])?;
        let before = self.compare(&all).with_context(|| format!("{all:?}"))?;
        let connections = [before[0].connect_all()?, before[1].connect_all()?];

        self.disturb(seed, all[backend].host)?;
        self.wait_attachments(&all)?;
        let mut changes = Vec::new();
        let mut effects = Vec::new();
        for _ in 0..CHANGES {
            let at = random.random_range(0..CONTAINERS);
            let (commands, effect) = all[at].change(at, &mut random);
            changes.extend(commands.into_iter().map(|command| (at, command)));
            effects.push((at, effect));
        }
        let history = || format!("{all:?} after {changes:?}");
        self.run(&all, &changes).with_context(history)?;
        let [_, after] = self.compare(&all).with_context(history)?;

        let has_left = |at: usize, network: &str| {
            let is_leaving = |effect| matches!(effect, Effect::Leaves(left) if left == network);
            let mut all = effects.iter();
            all.any(|(own, effect)| *own == at && is_leaving(*effect))
        };
        for (address, endpoint) in before[1].endpoints() {
            let is_kept = endpoint.1 != LOCAL && !has_left(endpoint.0, &endpoint.1);
            ensure!(
                !is_kept || after.address(&endpoint) == Some(address),
                "{endpoint:?} has lost {address}: {}",
                history()
            );
        }
        for (cell @ (client, (server, network)), on_bridge) in &connections[0] {
            let is_kept = |at| !has_left(at, network) && !effects.contains(&(at, Effect::Restarts));
            if is_kept(*client) && is_kept(*server) {
                let lives = || Ok(on_bridge.is_alive() && connections[1][cell].is_alive());
                deadline::until_true(&format!("{cell:?} goes on"), SOON, lives)
                    .with_context(history)?;
            }
        }
        let removals = (0..CONTAINERS).map(|at| (at, format!("rm --force c{at}")));
        self.run(&all, &Vec::from_iter(removals))
    }
}

#[test]
fn containers_observe_what_they_do_on_bridges() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        let mut dockers = Vec::new();
        let mut resolvers = Vec::new();
        for host in &mut hosts {
            shell(host, FIREWALL)?;
            let resolver = use_local_resolver(fabric, host)?;
            resolvers.push(Resolver::start(host, Ipv4Addr::LOCALHOST, EXTERNAL)?);
            dockers.push(Docker::start_with(
                fabric,
                host,
                &resolver,
                &["--live-restore"],
            )?);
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
        for at in [0, 2] {
            // By default it would have the addresses of the other host's gateway bridge.
            let create = format!("network create --subnet 172.30.0.0/16 {LOCAL}");
            words(&dockers[at], &create)?;
        }

        let outside = fabric.host("lan")?;
        resolvers[2] = Resolver::start(&outside, outside.address(), EXTERNAL)?;
        let server = outside
            .netns()
            .run(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;
        server.set_nonblocking(true)?;
        let mut lab = Lab {
            hosts,
            dockers,
            resolvers,
            lan: outside,
            vip: (9000, 0),
        };
        weft_tests::seeds(1..4).try_for_each(|seed| {
            // Make room in the server's backlog.
            while server.accept().is_ok() {}
            lab.play(seed).with_context(|| format!("WEFT_SEED={seed}"))
        })
    })
}
