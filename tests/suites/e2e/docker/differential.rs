//! Runs random containers on Docker's bridge driver and on Weft's shared networks, and compares
//! what their names and restarts lead to.
//!
//! ```text
//!   reference: all containers, on bridges          host1 ── Weft ── host2: each has some of them
//! ```
//!
//! All seeds share the daemons and the networks. `WEFT_SEED` is the first, and `WEFT_SEEDS` says
//! how many.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use weft_tests::dns::{Resolver, ask_docker, use_local_resolver};
use weft_tests::docker::IMAGE;
use weft_tests::host::mesh;
use weft_tests::{Docker, Netns, deadline, scenario};

use super::{SOON, enter, words};

const CONTAINERS: usize = 4;
const NETWORKS: [&str; 2] = ["prod", "staging"];
const PROJECTS: [Option<&str>; 3] = [None, Some("shop"), Some("bank")];
const NAMES: [&str; 5] = ["db", "web", "one", "two", "three"];
const ALIASES: [&str; 5] = ["db", "db", "web", "db.bank", "login.example.com"];
/// What the hosts' resolvers answer for every name.
const EXTERNAL: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);

/// The positions of some containers.
type Set = BTreeSet<usize>;

#[derive(Debug)]
struct Drawn {
    host: usize,
    network: &'static str,
    project: Option<&'static str>,
    name: &'static str,
    alias: &'static str,
    /// Whether the alias is a Compose service.
    is_service: bool,
    hostname: Option<&'static str>,
}

impl Drawn {
    fn new(name: &'static str, random: &mut StdRng) -> Self {
        let project = PROJECTS[random.random_range(0..PROJECTS.len())];
        let alias = ALIASES[random.random_range(0..ALIASES.len())];
        Self {
            host: random.random_range(0..2),
            network: NETWORKS[usize::from(random.random_bool(0.3))],
            project,
            name,
            alias,
            is_service: project.is_some() && !alias.contains('.') && random.random_bool(0.5),
            hostname: ALIASES
                .get(random.random_range(0..2 * ALIASES.len()))
                .copied(),
        }
    }

    fn options(&self) -> String {
        let Self {
            name,
            network,
            alias,
            ..
        } = self;
        let mut options = vec![format!(
            "--name {name} --network {network} --network-alias {alias}"
        )];
        options.extend(
            self.project
                .map(|project| format!("--label com.docker.compose.project={project}")),
        );
        options.extend(
            self.is_service
                .then(|| format!("--label com.docker.compose.service={alias}")),
        );
        options.extend(
            self.hostname
                .map(|hostname| format!("--hostname {hostname}")),
        );
        options.join(" ")
    }

    fn has_name(&self, name: &str) -> bool {
        self.name == name || self.is_service && self.alias == name
    }

    fn has_name_or_alias(&self, name: &str) -> bool {
        self.name == name || self.alias == name || self.hostname == Some(name)
    }
}

/// Applies the table of `docs/dns.md` to the answer that the client gets on a bridge.
fn by_the_guide(all: &[Drawn], client: &Drawn, query: &str, on_bridge: &Set) -> Set {
    let such =
        |test: &dyn Fn(usize) -> bool| (0..all.len()).filter(|at| test(*at)).collect::<Set>();
    let name = query.trim_end_matches(".weft.internal");
    let is_project =
        |suffix| name != query || all.iter().any(|other| other.project == Some(suffix));
    let rows = match name
        .rsplit_once('.')
        .filter(|(_, suffix)| is_project(*suffix))
    {
        Some((short, project)) => vec![
            such(&|at| all[at].project == Some(project) && all[at].has_name_or_alias(short)),
            such(&|at| {
                all[at].project == Some(project) && name == query && on_bridge.contains(&at)
            }),
        ],
        None => vec![
            such(&|at| {
                let is_own = client.project.is_some() && all[at].project == client.project;
                is_own && (on_bridge.contains(&at) || all[at].has_name(name))
            }),
            on_bridge.clone(),
            such(&|at| all[at].project.is_none() && all[at].has_name(name)),
        ],
    };
    let found = rows
        .into_iter()
        .find(|row| !row.is_empty())
        .unwrap_or_default();
    let is_kept = |container: &Drawn, other: &Drawn| {
        (container.project == other.project || container.project.is_none())
            && (container.network == other.network || container.network == client.network)
    };
    such(&|at| found.contains(&at) && found.iter().all(|other| is_kept(&all[at], &all[*other])))
}

/// The containers of a seed on one of the two sides.
struct Side {
    running: Vec<(Netns, Ipv4Addr)>,
    /// Those that have another address after their restart.
    moved: Set,
}

impl Side {
    /// Starts the containers, stops some of them, and starts those again in the same order.
    fn play(all: &[Drawn], restarted: &[usize], dockers: [&Docker; 2], dns: &str) -> Result<Self> {
        let mut side = Self {
            running: Vec::new(),
            moved: Set::new(),
        };
        for container in all {
            let docker = dockers[container.host];
            words(
                docker,
                &format!(
                    "run -d {dns} {} {IMAGE} /bin/sleep 1000",
                    container.options()
                ),
            )?;
            let (netns, address) = enter(docker, container.name)?;
            let has_started =
                || Ok(dns.is_empty() || ask_docker(&netns, &own_name(address))? == [address]);
            deadline::until_true("the router knows the container", SOON, has_started)?;
            side.running.push((netns, address));
        }
        for &at in restarted {
            words(
                dockers[all[at].host],
                &format!("stop -t 0 {}", all[at].name),
            )?;
        }
        for &at in restarted {
            words(dockers[all[at].host], &format!("start {}", all[at].name))?;
            let again = enter(dockers[all[at].host], all[at].name)?;
            side.moved
                .extend((again.1 != side.running[at].1).then_some(at));
            side.running[at] = again;
        }
        Ok(side)
    }

    fn resolve(&self, client: usize, name: &str) -> Result<Set> {
        let addresses = ask_docker(&self.running[client].0, name)?
            .into_iter()
            .filter(|found| *found != EXTERNAL);
        let position = |found| {
            self.running
                .iter()
                .position(|(_, address)| *address == found)
        };
        addresses
            .map(|found| position(found).with_context(|| format!("{name} is {found}, a stranger")))
            .collect()
    }
}

fn own_name(address: Ipv4Addr) -> String {
    format!("ip-{address}").replace('.', "-")
}

fn compare(all: &[Drawn], bridge: &Side, weft: &Side) -> Result<()> {
    let names = BTreeSet::from_iter(ALIASES.into_iter().chain(["one"]));
    for (at, client) in all.iter().enumerate() {
        for name in &names {
            let qualified = if name.contains('.') {
                ".shop.weft.internal"
            } else {
                ".shop"
            };
            for suffix in ["", ".prod", ".weft.internal", qualified] {
                let query = format!("{name}{suffix}");
                let on_bridge = bridge.resolve(at, query.trim_end_matches(".weft.internal"))?;
                let expected = by_the_guide(all, client, &query, &on_bridge);
                let found = weft.resolve(at, &query)?;
                ensure!(
                    found == expected,
                    "for container {at}, {query} is {found:?}; on a bridge {on_bridge:?}; by the \
                     guide {expected:?}"
                );
            }
        }
    }
    Ok(())
}

fn play(seed: u64, dockers: &[Docker]) -> Result<()> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut names = NAMES;
    names.shuffle(&mut random);
    let all = Vec::from_iter(
        names[..CONTAINERS]
            .iter()
            .map(|name| Drawn::new(name, &mut random)),
    );
    let mut restarted = Vec::from_iter(0..CONTAINERS);
    restarted.shuffle(&mut random);
    restarted.truncate(random.random_range(0..=2));

    let bridge = Side::play(&all, &restarted, [&dockers[2]; 2], "")?;
    let weft = Side::play(
        &all,
        &restarted,
        [&dockers[0], &dockers[1]],
        "--dns 169.254.32.53",
    )?;
    ensure!(
        weft.moved.is_empty(),
        "{:?} have new addresses, and on a bridge {:?}",
        weft.moved,
        bridge.moved
    );
    deadline::until("the names agree", SOON, || {
        compare(&all, &bridge, &weft).map(Some)
    })
    .with_context(|| format!("{all:?}"))?;
    for container in &all {
        words(
            &dockers[container.host],
            &format!("rm --force {}", container.name),
        )?;
    }
    words(
        &dockers[2],
        &format!("rm --force {}", names[..CONTAINERS].join(" ")),
    )
    .map(drop)
}

#[test]
fn names_lead_where_they_do_on_a_bridge_or_where_the_guide_says() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        let mut dockers = Vec::new();
        for host in &mut hosts {
            let resolver = use_local_resolver(fabric, host)?;
            Resolver::start(host, Ipv4Addr::LOCALHOST, EXTERNAL)?;
            dockers.push(Docker::start_with_resolver(fabric, host, &resolver)?);
        }
        mesh(&mut hosts[..2], &[])?;
        for (docker, driver) in dockers.iter().zip([
            "weft --ipam-driver weft --subnet 10.32.0.0/12",
            "weft --ipam-driver weft --subnet 10.32.0.0/12",
            "bridge",
        ]) {
            docker.wait()?;
            for network in NETWORKS {
                words(docker, &format!("network create -d {driver} {network}"))?;
            }
        }
        weft_tests::seeds(1..3)
            .try_for_each(|seed| play(seed, &dockers).with_context(|| format!("WEFT_SEED={seed}")))
    })
}
