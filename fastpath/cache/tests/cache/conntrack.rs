//! The same connections, drawn from a seed, in a world with the cache and in one without. Once they
//! rest, conntrack must have the same state and timeout for each, and they must still work.
//!
//! Two things may differ. Without a router, an entry may last longer. And conntrack cannot tell
//! whether a reset was exact, so it may wait for minutes before it forgets that connection.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Shutdown};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::socket::{setsockopt, sockopt};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use weft_testbed::deadline;

use crate::world::{Connection, LIMIT, SERVICE, World, address, seeds, sh};

const CONNECTIONS: u16 = 40;
const FIRST_PORT: u16 = 6000;
/// The kernel's timeouts in seconds, with the hour that Weft gives a half-closed connection.
const TIMEOUTS: [u32; 4] = [120, 300, 3600, 432_000];
const UNACKNOWLEDGED: u32 = 300;

#[test]
fn conntrack_ends_up_the_same_while_the_router_runs() -> Result<()> {
    compare_all(Router::Runs)
}

#[test]
fn conntrack_ends_up_the_same_after_a_restart() -> Result<()> {
    compare_all(Router::Restarts)
}

#[test]
fn conntrack_forgets_nothing_sooner_after_the_routers_death() -> Result<()> {
    compare_all(Router::Dies)
}

/// What happens to the routers while the connections are busy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Router {
    Runs,
    Restarts,
    Dies,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Traffic {
    Requests,
    /// The server sends more than the client reads, whose window closes again and again.
    SlowReader,
    /// The same, and the client loses some segments.
    Loss,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    Rest,
    /// The end with this index shuts its sending side down.
    HalfClose(usize),
    Close,
    Reset,
}

#[derive(Debug)]
struct Plan {
    address: IpAddr,
    server: usize,
    port: u16,
    traffic: Traffic,
    ending: Ending,
}

impl Plan {
    fn draw(rng: &mut StdRng, port: u16) -> Result<Self> {
        use Ending::{Close, HalfClose, Reset, Rest};
        use Traffic::{Loss, Requests, SlowReader};
        let is_ipv6: bool = rng.random();
        let (address, server) = match rng.random_range(0..4) {
            0 | 1 => (SERVICE[usize::from(is_ipv6)].parse()?, 1),
            other => (address(other - 1, is_ipv6), other - 1),
        };
        let endings = [Rest, Rest, Rest, HalfClose(0), HalfClose(1), Close, Reset];
        Ok(Self {
            address,
            server,
            port,
            traffic: [Requests, SlowReader, SlowReader, Loss][rng.random_range(0..4)],
            ending: *endings.choose(rng).context("no endings")?,
        })
    }
}

/// A conntrack entry.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Tracked {
    state: String,
    /// The one of [`TIMEOUTS`] from which it counts down.
    timeout: u32,
    /// Its tuples and its mark.
    identity: String,
}

/// The entries by host and server port, without those that a reset has closed.
type Table = BTreeMap<(usize, u16), Tracked>;

fn compare_all(router: Router) -> Result<()> {
    seeds()?.try_for_each(|seed| compare(seed, router).with_context(|| format!("WEFT_SEED={seed}")))
}

fn compare(seed: u64, router: Router) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(seed * 3 + router as u64);
    let plans = (FIRST_PORT..FIRST_PORT + CONNECTIONS).map(|port| Plan::draw(&mut rng, port));
    let plans = plans.collect::<Result<Vec<_>>>()?;
    let mut cached = Side::new(&plans)?;
    let mut plain = Side::new(&plans)?;
    let at_first = cached.table()?;

    cached.world.start_caches()?;
    deadline::until_true("most connections hit", LIMIT, || {
        plain.work(&plans)?;
        cached.work(&plans)?;
        let mut caches = cached.world.caches();
        Ok(caches.all(|cache| cache.entries() >= plans.len() / 2 && cache.counters().hits > 0))
    })?;
    for _ in 0..rng.random_range(1..30) {
        plain.work(&plans)?;
        cached.work(&plans)?;
    }
    plain.end(&plans)?;
    // The last packets hit, or take the ordinary path.
    let ends_first = seed % 2 == 1;
    if ends_first {
        cached.end(&plans)?;
    }
    match router {
        Router::Runs => {}
        Router::Restarts => cached.world.start_caches()?,
        Router::Dies => cached.world.stop_caches(),
    }
    if !ends_first {
        cached.end(&plans)?;
    }
    // A successor waits for a packet, which shows that the ports have its programs.
    let other = cached
        .world
        .connect_at(address(1, false), 1, FIRST_PORT - 1)?;
    other.echo(b"hello")?;

    wait_for_the_same(&cached, &plain, &plans, router).context("at the rest")?;
    let at_rest = cached.table()?;
    for (key, first) in &at_first {
        let changed = at_rest
            .get(key)
            .filter(|entry| entry.identity != first.identity);
        ensure!(changed.is_none(), "{first:?} has become {changed:?}");
    }
    plain.speak_again(&plans)?;
    cached.speak_again(&plans)?;
    wait_for_the_same(&cached, &plain, &plans, router).context("after one more byte")
}

fn wait_for_the_same(cached: &Side, plain: &Side, plans: &[Plan], router: Router) -> Result<()> {
    let mut differences = Vec::new();
    let result = deadline::until_true("the tables agree", LIMIT, || {
        deadline::pause(Duration::from_millis(300));
        let with = cached.table()?;
        let without = plain.table()?;
        differences.clear();
        for (host, plan) in plans.iter().flat_map(|plan| [(0, plan), (1, plan)]) {
            let with = with.get(&(host, plan.port));
            let without = without.get(&(host, plan.port));
            if !agrees(with, without, plan.ending, router) {
                differences.push(format!("host {host}, {plan:?}: {with:?}, not {without:?}"));
            }
        }
        let is_over = cached.world.caches().all(|cache| cache.entries() == 0);
        Ok(is_over && differences.is_empty())
    });
    result.map(drop).context(differences.join("\n"))
}

fn agrees(
    with: Option<&Tracked>,
    without: Option<&Tracked>,
    ending: Ending,
    router: Router,
) -> bool {
    match (with, without) {
        (None, None) => true,
        (None, Some(_)) => false,
        // The successor has not seen the reset.
        (Some(with), None) => {
            ending == Ending::Reset && (router != Router::Runs || with.timeout <= UNACKNOWLEDGED)
        }
        (Some(with), Some(without)) if router == Router::Dies => {
            with.state == without.state && with.timeout >= without.timeout
        }
        (Some(with), Some(without)) => {
            with.state == without.state && with.timeout == without.timeout
        }
    }
}

/// A world with its connections.
struct Side {
    world: World,
    /// `None` once it is closed.
    connections: Vec<Option<Connection>>,
    /// For each, the bytes that its client has yet to read.
    owed: Vec<usize>,
}

impl Side {
    fn new(plans: &[Plan]) -> Result<Self> {
        let world = World::new()?;
        for host in &world.hosts {
            sh(
                host,
                "echo 3600 >/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait
                 nft add rule inet t drawn ct state new ct mark set 7",
            )?;
        }
        let mut connections = Vec::new();
        let mut lossy = vec![FIRST_PORT - 1];
        for plan in plans {
            let connection = world.connect_at(plan.address, plan.server, plan.port)?;
            setsockopt(&connection.0[0], sockopt::RcvBuf, &16_384)?;
            setsockopt(&connection.0[1], sockopt::SndBuf, &32_768)?;
            connections.push(Some(connection));
            lossy.extend((plan.traffic == Traffic::Loss).then_some(plan.port));
        }
        let ports = Vec::from_iter(lossy.iter().map(u16::to_string)).join(", ");
        let rule = format!("tcp sport {{ {ports} }} numgen inc mod 25 0 drop");
        sh(
            &world.containers[0],
            &format!("nft 'add rule inet t input {rule}'"),
        )?;
        Ok(Self {
            world,
            connections,
            owed: vec![0; plans.len()],
        })
    }

    /// Gives each connection one turn of its traffic.
    fn work(&mut self, plans: &[Plan]) -> Result<()> {
        let mut piece = [0; 5000];
        let or_nothing = |moved: std::io::Result<usize>| match moved {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
            moved => moved,
        };
        let connections = self.connections.iter_mut().flatten();
        for ((plan, connection), owed) in plans.iter().zip(connections).zip(&mut self.owed) {
            if plan.traffic == Traffic::Requests {
                (0..4).try_for_each(|_| connection.echo(b"hello"))?;
                continue;
            }
            let [client, server] = &mut connection.0;
            client.set_nonblocking(true)?;
            server.set_nonblocking(true)?;
            for _ in 0..4 {
                *owed += or_nothing(server.write(&piece))?;
            }
            for _ in 0..3 {
                *owed -= or_nothing(client.read(&mut piece))?;
            }
            client.set_nonblocking(false)?;
            server.set_nonblocking(false)?;
        }
        Ok(())
    }

    /// Lets the clients read all that was sent, and ends each connection as planned.
    fn end(&mut self, plans: &[Plan]) -> Result<()> {
        sh(&self.world.containers[0], "nft flush chain inet t input")?;
        for ((plan, slot), owed) in plans.iter().zip(&mut self.connections).zip(&self.owed) {
            let Connection(mut ends) = slot.take().context("it has ended")?;
            let read = ends[0].read_exact(&mut vec![0; *owed]);
            read.with_context(|| format!("{plan:?} stalls"))?;
            match plan.ending {
                Ending::Rest => *slot = Some(Connection(ends)),
                Ending::HalfClose(end) => {
                    ends[end].shutdown(Shutdown::Write)?;
                    *slot = Some(Connection(ends));
                }
                Ending::Close => {}
                // With unread bytes, a close is a reset.
                Ending::Reset => {
                    ends[1].write_all(b"unread")?;
                    ends[0].peek(&mut [0])?;
                }
            }
        }
        Ok(())
    }

    fn speak_again(&self, plans: &[Plan]) -> Result<()> {
        for (plan, connection) in plans.iter().zip(&self.connections) {
            let Some(Connection(ends)) = connection else {
                continue;
            };
            let sender = usize::from(plan.ending != Ending::HalfClose(1));
            (&ends[sender]).write_all(b"?")?;
            let read = (&ends[1 - sender]).read_exact(&mut [0]);
            read.with_context(|| format!("{plan:?} is broken"))?;
        }
        Ok(())
    }

    fn table(&self) -> Result<Table> {
        let mut table = Table::new();
        for (host, netns) in self.world.hosts.iter().enumerate() {
            let listed = sh(
                netns,
                "for ip in ipv4 ipv6; do conntrack -Lp tcp -f $ip; done",
            )?;
            for line in listed.lines() {
                let words = Vec::from_iter(line.split_whitespace());
                let [_, _, seconds, state, rest @ ..] = words.as_slice() else {
                    continue;
                };
                let port = rest.iter().find_map(|word| word.strip_prefix("dport="));
                let seconds: u32 = seconds.parse()?;
                let timeout = TIMEOUTS.into_iter().find(|timeout| seconds <= *timeout);
                let identity = rest.iter().filter(|word| !word.starts_with("use="));
                let entry = Tracked {
                    state: (*state).to_owned(),
                    timeout: timeout.unwrap_or(seconds),
                    identity: Vec::from_iter(identity.copied()).join(" "),
                };
                if entry.state != "CLOSE" || seconds > 10 {
                    table.insert((host, port.context("no port")?.parse()?), entry);
                }
            }
        }
        Ok(table)
    }
}
