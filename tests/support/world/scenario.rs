//! Generates a world from a seed, injects faults, and checks that it recovers.

use std::fmt;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use weft_sleeve::keys::KeyLimits;

use super::World;
use super::events::HostId;
use super::faults::key;
use super::features::Features;
use super::host::Host;
use super::network::Network;
use super::paths::{Paths, Traffic, pairs};
use super::policies::Policies;
use super::recovery::ANSWER_TIMEOUT;
use super::router::Launch;
use super::unlike::Unlike;
use super::workload::Operation;
use crate::Founding;

/// The time to converge after the last fault. A peer that has long been unreachable is dialled only
/// once a minute.
pub(super) const RECOVERY: Duration = Duration::from_secs(120);
/// After convergence, no packet may be lost for this long, even while routers upgrade to better
/// datapaths.
const WELL: Duration = Duration::from_secs(40);
/// The time for traffic to move off a lossy link. A link that was lossy is shunned for 30 s after
/// it has recovered.
pub(super) const AVOIDANCE: Duration = Duration::from_secs(45);
/// One in this many worlds uses real handshakes and signatures.
const REAL_KEYS: u64 = 16;

/// The parameters for generating worlds.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// The fewest hosts.
    pub least: usize,
    /// The most hosts. Small worlds are drawn more often.
    pub most: usize,
    /// The longest time with faults.
    pub troubled: Duration,
    /// Whether the hosts are divided among several sites.
    pub sites: bool,
    /// Whether disks acknowledge writes that they discard. This must cause an invariant violation.
    pub lying_disks: bool,
    /// Whether the cluster has network policies.
    pub policies: Policies,
    /// Print what happens while it happens.
    pub verbose: bool,
}

/// The statistics of a successful run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// How many hosts there were.
    pub hosts: usize,
    /// How many containers were started.
    pub containers: usize,
    /// Packets and TCP segments delivered.
    pub packets: u64,
    /// The number of events executed.
    pub steps: u64,
    /// The virtual time from the last fault to convergence.
    pub recovered: Duration,
    /// Messages of containers that arrived more than once.
    pub doubled: u64,
    /// Messages of containers that were routed natively.
    pub native: u64,
}

/// A failed run.
#[derive(Clone, Debug)]
pub struct SeedFailure {
    /// The seed that reproduces the failure.
    pub seed: u64,
    /// What broke.
    pub what: String,
    /// When, in virtual time.
    pub at: Duration,
    /// The events that preceded the failure.
    pub journal: Vec<String>,
}

impl fmt::Display for SeedFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.journal {
            writeln!(f, "{line}")?;
        }
        write!(f, "seed {} after {:?}: {}", self.seed, self.at, self.what)
    }
}

/// Runs the world of one seed.
///
/// # Errors
/// When an invariant is violated, or the cluster does not converge in time after the last fault.
pub fn run(seed: u64, shape: Shape) -> Result<Outcome, Box<SeedFailure>> {
    let (mut world, drawn) = draw(seed, shape);
    world.verbose = shape.verbose;
    world.begin_policies(shape.policies);
    if shape.policies == Policies::Changing && seed.is_multiple_of(2) {
        world
            .network
            .after(Duration::from_secs(1), World::change_vips);
    }
    world
        .hosts
        .iter_mut()
        .for_each(|host| host.verbose = shape.verbose);
    match run_phases(&mut world) {
        Ok(recovered) => Ok(Outcome {
            hosts: world.hosts.len(),
            containers: world.containers.len(),
            packets: world.packets,
            steps: world.steps,
            recovered,
            doubled: world.traffic.doubled,
            native: world.traffic.native,
        }),
        Err(what) => {
            let journal = std::iter::once(drawn)
                .chain(world.journal.iter().cloned())
                .collect();
            Err(Box::new(SeedFailure {
                seed,
                what,
                at: world.now(),
                journal,
            }))
        }
    }
}

/// Runs the fault phase and the recovery. Returns the recovery time.
fn run_phases(world: &mut World) -> Result<Duration, String> {
    world.run_for(world.faults.until)?;
    world.end_all_faults();
    let recovered = world.recover_until(RECOVERY, World::unreached)?;
    if world.faults.has_lossy_link {
        world.run_for(AVOIDANCE)?;
    }
    let began = world.now();
    world.traffic.well_since = Some(began);
    world.run_for(WELL)?;
    world.is_busy = false;
    let ended = world.now();
    if let Some(lost) = world.ask_each_other(ANSWER_TIMEOUT)? {
        return Err(format!("without any fault, {lost}"));
    }
    if let Some((sent, lost)) = world.traffic.unanswered(began..ended).first() {
        return Err(format!(
            "without any fault, {lost:?} was not answered, which was sent after {sent:?}"
        ));
    }
    world.check_datapaths()?;
    world.check_members()?;
    world.check_mtus()?;
    world.check_routes()?;
    world.await_short_paths()?;
    Ok(recovered)
}

#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
pub(super) fn epoch() -> Instant {
    Instant::now()
}

/// Generates a world and a one-line description of it.
fn draw(seed: u64, shape: Shape) -> (World, String) {
    let mut rng = StdRng::seed_from_u64(seed);
    // The least of three numbers: small worlds are more frequent.
    let hosts = (0..3)
        .map(|_| rng.random_range(shape.least..=shape.most))
        .min()
        .unwrap_or(shape.least);
    let farthest = Duration::from_micros([300, 2_000, 40_000][rng.random_range(0..3_usize)]);
    let launch = draw_launch(seed, hosts, shape.sites, &mut rng);
    let paths = Paths::new(hosts, Duration::from_micros(50)..=farthest, rng.random());
    let without_vxlan = rng
        .random_ratio(1, 4)
        .then(|| rng.random_range(0..hosts))
        .filter(|_| launch.sleeve);
    // A generator of its own, so that the other draws of a seed do not depend on these.
    let mut unlike = StdRng::seed_from_u64(!seed);
    let has_mtus = unlike.random();
    let has_subnets = unlike.random_ratio(1, 3);
    let zero = epoch();
    let host = |host: HostId| {
        let mut launch = launch.clone();
        launch.features = launch.features.of(host, &mut rng);
        launch.features.unlike = Unlike::draw(has_mtus, has_subnets, &mut unlike);
        launch.has_vxlan = without_vxlan != Some(host);
        launch.peers.retain(|peer| *peer != host);
        let clock = zero + Duration::from_secs(1_000) * u32::try_from(host).unwrap_or_default();
        let mut host = Host::new(launch, format!("host{host}"), key(host, 0), clock);
        host.disk.lies = shape.lying_disks;
        host
    };
    let all = (0..hosts).map(host).collect();
    let mut world = World::new(all, Network::new(paths, rng.random()), rng.random());
    world.faults.until = rng.random_range(Duration::from_secs(2)..shape.troubled);
    world.faults.pause = Duration::from_millis([200, 1_000, 4_000][rng.random_range(0..3_usize)]);
    world.faults.peers_go = true;
    let blocked = block_for_good(&mut world, &launch, &mut rng);
    world.connect_sites();
    let lossy = world.draw_lossy_link();
    world.traffic.has_ipv6 = launch.features.container_ipv6;
    world
        .network
        .after(Duration::from_secs(1), World::check_strangers);
    world.is_busy = true;
    world.network.after(Duration::from_secs(1), World::talk);
    world
        .network
        .after(Duration::from_millis(500), World::draw_fault);
    for host in 0..hosts {
        let start = Duration::from_millis(rng.random_range(0..3_000));
        world.network.after(start, move |world| world.start(host));
        world.invite(host);
        for _ in 0..rng.random_range(1..4) {
            let later = Duration::from_millis(rng.random_range(0..5_000));
            world.network.after(start + later, move |world| {
                world.run_operation(Operation::Create(host))
            });
        }
    }
    let founder = if launch.features.has_members {
        0
    } else {
        rng.random_range(0..hosts)
    };
    world.run_operation(Operation::Found(founder));
    let until = world.faults.until;
    let drawn = format!(
        "{hosts} hosts, {launch:?}, no VXLAN on {without_vxlan:?}, {blocked}, lossy for good: \
         {lossy:?}, faults until {until:?}"
    );
    (world, drawn)
}

/// Draws how the routers of a world are launched.
fn draw_launch(seed: u64, hosts: usize, sites: bool, rng: &mut StdRng) -> Launch {
    let range = ["10.32.0.0/16", "10.32.0.0/22", "10.32.0.0/24"][rng.random_range(0..3_usize)];
    let often = KeyLimits {
        age: Duration::from_secs(20),
        datagrams: 500,
    };
    let founding = Founding::draw(seed);
    let mut launch = Launch {
        range: range.parse().expect("this is a network"),
        founding,
        voters: (founding == Founding::Election).then_some(hosts),
        remove_after: None,
        secret: rng.random(),
        trusted: rng.random(),
        peers: if rng.random_ratio(1, 3) {
            vec![0]
        } else {
            (0..hosts).collect()
        },
        fastpath: rng.random_ratio(3, 4),
        sleeve: true,
        has_vxlan: true,
        ipv6: rng.random_ratio(1, 4),
        key_limits: if rng.random_ratio(1, 4) {
            often
        } else {
            KeyLimits::default()
        },
        real_keys: seed.is_multiple_of(REAL_KEYS),
        entropy: None,
        features: Features::draw(hosts, sites, rng),
    };
    launch.features.has_members &= launch.secret && founding == Founding::OneHost;
    launch.sleeve =
        sites || !(launch.fastpath && launch.allows_clear_text() && rng.random_ratio(1, 6));
    launch
}

/// In some worlds, permanently blocks all or some traffic between some pairs of hosts. The first
/// host of each site stays reachable by all. Returns a description.
fn block_for_good(world: &mut World, launch: &Launch, rng: &mut StdRng) -> String {
    let (traffic, words) = match rng.random_range(0..8) {
        0 => (Traffic::ALL, "nothing passes"),
        1 => (Traffic::UDP, "no UDP passes"),
        2 => (&[Traffic::Sleeve][..], "no sleeve passes"),
        3 => (&[Traffic::Native][..], "nothing passes natively"),
        _ => return "all paths open".to_owned(),
    };
    if !launch.sleeve {
        return "all paths open".to_owned();
    }
    // Losing a first host would partition the rest, and no peer may be removed during a partition.
    world.faults.peers_go = false;
    let share = rng.random_range(1..6);
    let is_first = |host: &HostId| world.sites.is_first(*host);
    let chosen =
        pairs(world.hosts.len()).filter(|(from, to)| from < to && !is_first(from) && !is_first(to));
    let chosen: Vec<(HostId, HostId)> = chosen.filter(|_| rng.random_ratio(share, 6)).collect();
    for (from, to) in &chosen {
        world.network.paths.block((*from, *to), traffic);
        world.network.paths.block((*to, *from), traffic);
    }
    format!("{words} between {chosen:?}")
}
