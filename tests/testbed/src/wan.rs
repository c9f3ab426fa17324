//! Two sites and what lies between them: a long way, a firewall, and a router that hides one site behind its own address.
//!
//! ```text
//!   segment 0: 10.99.0.0/24 ── .254 ─┤ fabric ├─ .254 ── segment 1: 10.99.1.0/24
//!                                    │        │
//!                                   here ⇄ there          two TUN devices: a thread carries packets from one to the
//!                                                         other, late, and loses some
//! ```
//!
//! What comes from segment 1 has the address 10.99.0.254 when it arrives on segment 0, as behind any home router.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::fabric::Fabric;
use crate::host::{Host, settle};
use crate::netns::Netns;
use crate::traffic::Background;
use crate::{deadline, sys};

/// How many packets may be on their way in one direction: half a second at a gigabit.
const ON_THE_WAY: usize = 50_000;
/// Packets read from one side before the other gets its turn.
const AT_ONCE: usize = 64;

/// A packet on its way: when it arrives, its number, at which end, and its bytes.
type Packet = Reverse<(Instant, u64, usize, Vec<u8>)>;

/// The way between segments 0 and 1 of a fabric.
#[derive(Debug)]
pub struct Wan {
    netns: Netns,
    distance: Arc<Distance>,
    rules: Mutex<Rules>,
    _relay: Background<()>,
}

/// How far apart the sites are.
#[derive(Debug, Default)]
struct Distance {
    microseconds: AtomicU32,
    lost_per_mille: AtomicU32,
}

/// What the firewall lets through, and behind which address.
#[derive(Debug)]
struct Rules {
    udp: Option<Vec<u16>>,
    public: u8,
    /// Connections known before do not count after this number has changed.
    zone: u16,
}

impl Wan {
    /// Joins segments 0 and 1 of a fabric, on which these hosts stand.
    ///
    /// # Errors
    /// When the kernel refuses a device, a route or a rule.
    pub fn new(fabric: &Fabric, hosts: &[Host]) -> Result<Self> {
        let netns = fabric.netns().clone();
        let ends = netns.run(|| {
            let here = sys::open_tun("here").context("no TUN device")?;
            let there = sys::open_tun("there").context("no TUN device")?;
            std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
            for interface in ["all", "default", "here", "there", "seg0", "seg1"] {
                std::fs::write(format!("/proc/sys/net/ipv4/conf/{interface}/rp_filter"), "0")?;
            }
            Ok([here, there])
        })?;
        for (segment, device, other) in [(0, "here", 1), (1, "there", 0)] {
            netns.ip(&format!("addr add 10.99.{segment}.254/24 dev seg{segment}"))?;
            netns.ip(&format!("link set dev {device} up txqueuelen 10000"))?;
            let table = 100 + segment;
            netns.ip(&format!("route add default dev {device} table {table}"))?;
            netns.ip(&format!("rule add iif seg{segment} to 10.99.{other}.0/24 lookup {table}"))?;
        }
        for host in hosts {
            let [_, _, segment, _] = host.address().octets();
            host.netns().ip(&format!("route add default via 10.99.{segment}.254"))?;
        }
        let distance = Arc::new(Distance::default());
        let far = Arc::clone(&distance);
        let relay = Background::start(|stop| std::thread::spawn(move || carry(ends, &far, &stop)));
        let rules = Mutex::new(Rules { udp: None, public: 254, zone: 1 });
        let wan = Self { netns, distance, rules, _relay: relay };
        wan.change(|_| {})?;
        Ok(wan)
    }

    /// Lets only UDP to these ports through, and what answers it.
    ///
    /// # Errors
    /// When `nft` refuses.
    pub fn allow_only(&self, udp: &[u16]) -> Result<()> {
        self.change(|rules| rules.udp = Some(udp.to_vec()))
    }

    /// Gives the hidden site another public address, so that nobody knows its connections any more.
    ///
    /// # Errors
    /// When `nft` refuses.
    pub fn move_public_address(&self) -> Result<()> {
        let public = {
            let mut rules = self.rules.lock().unwrap_or_else(PoisonError::into_inner);
            rules.public -= 1;
            rules.zone += 1;
            rules.public
        };
        self.netns.ip(&format!("addr add 10.99.0.{public}/24 dev seg0"))?;
        self.change(|_| {})
    }

    /// Moves the sites apart: so much time in each direction, and so many packets of a thousand lost.
    pub fn set_distance(&self, time: Duration, lost_per_mille: u32) {
        let microseconds = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        self.distance.microseconds.store(microseconds, Ordering::Relaxed);
        self.distance.lost_per_mille.store(lost_per_mille, Ordering::Relaxed);
    }

    /// Makes the way too narrow for larger IP packets. Senders are told, as by any honest router.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn set_mtu(&self, mtu: u16) -> Result<()> {
        ["here", "there"]
            .iter()
            .try_for_each(|device| self.netns.ip(&format!("link set dev {device} mtu {mtu}")).map(drop))
    }

    fn change(&self, edit: impl FnOnce(&mut Rules)) -> Result<()> {
        let text = {
            let mut rules = self.rules.lock().unwrap_or_else(PoisonError::into_inner);
            edit(&mut rules);
            rules.text()
        };
        let mut nft = Command::new("nft");
        self.netns.execute(nft.args(["-f", "-"]), &text, Duration::from_secs(10))?.success("nft")?;
        Ok(())
    }
}

/// How two sites are set up.
#[derive(Debug, Clone, Copy)]
pub struct Sites<'a> {
    /// The hosts in each.
    pub hosts: usize,
    /// How many of them are gateways.
    pub gateways: usize,
    /// The UDP ports that the firewall between them lets through.
    pub udp: &'a [u16],
    /// How long a packet takes from one to the other.
    pub distance: Duration,
}

/// Starts two sites: hosts `east1` and so on, and `west1` and so on, the gateways first. The west is hidden behind the address of
/// its router and dials the east. Returns when everybody reaches everybody.
///
/// # Errors
/// When that does not come true in time.
pub fn two_sites(fabric: &Fabric, secret: &str, sites: Sites<'_>) -> Result<(Vec<Host>, Wan)> {
    let size = sites.hosts;
    let mut hosts = Vec::new();
    for (segment, site) in [(0, "east"), (1, "west")] {
        for number in 1..=size {
            let mut host = fabric.host_on(&format!("{site}{number}"), &[segment])?;
            host.set_secret(secret);
            hosts.push(host);
        }
    }
    let wan = Wan::new(fabric, &hosts)?;
    wan.allow_only(sites.udp)?;
    wan.set_distance(sites.distance, 0);
    let addresses: Vec<String> = hosts.iter().map(|host| host.address().to_string()).collect();
    let (east, west) = addresses.split_at(size);
    let far: Vec<String> =
        east.iter().take(sites.gateways).map(|address| format!("quic://{address}")).collect();
    for (index, host) in hosts.iter_mut().enumerate() {
        let (site, near, place) =
            if index < size { ("east", east, index) } else { ("west", west, index - size) };
        let mut words = vec!["--site", site];
        words.extend(near.iter().filter(|address| **address != addresses[index]).map(String::as_str));
        if place < sites.gateways {
            words.push("--gateway");
            words.extend(far.iter().filter(|_| site == "west").map(String::as_str));
        }
        host.launch(&words)?;
    }
    settle(&mut hosts)?;
    Ok((hosts, wan))
}

impl Rules {
    /// The whole ruleset as one transaction. A packet passes this namespace twice, once on each side of the long way; only the
    /// side of segment 0 knows connections. What stays within a segment may pass here, too, because bridges ask this filter.
    fn text(&self) -> String {
        let ports =
            self.udp.as_ref().map(|ports| ports.iter().map(u16::to_string).collect::<Vec<_>>().join(", "));
        let firewall = ports.map(|ports| {
            format!(
                "meta iifname . meta oifname {{ \"seg0\" . \"seg0\", \"seg1\" . \"seg1\" }} accept\n\
                 iifname \"there\" accept\noifname \"there\" accept\nct state established accept\n\
                 udp dport {{ {ports} }} accept\nicmp type destination-unreachable accept\ndrop\n"
            )
        });
        let Self { public, zone, .. } = self;
        format!(
            "add table ip wan\ndelete table ip wan\ntable ip wan {{\n\
             chain first {{\ntype filter hook prerouting priority raw; policy accept;\n\
             iifname {{ \"there\", \"seg1\" }} notrack\niifname {{ \"here\", \"seg0\" }} ct zone set {zone}\n}}\n\
             chain public {{\ntype nat hook postrouting priority srcnat; policy accept;\n\
             iifname \"here\" oifname \"seg0\" snat to 10.99.0.{public}\n}}\n\
             chain between {{\ntype filter hook forward priority filter; policy accept;\n{}}}\n}}\n",
            firewall.unwrap_or_default()
        )
    }
}

/// Carries packets between the two devices until it is told to stop.
fn carry(mut ends: [File; 2], distance: &Distance, stop: &AtomicBool) -> Result<()> {
    let mut random = StdRng::seed_from_u64(1);
    let mut on_the_way: BinaryHeap<Packet> = BinaryHeap::new();
    let (mut buffer, mut number) = (vec![0; 65_536], 0);
    while !stop.load(Ordering::Relaxed) {
        let due = on_the_way.peek().map(|Reverse((at, ..))| at.saturating_duration_since(deadline::now()));
        let pause = due.unwrap_or(Duration::from_millis(50)).min(Duration::from_millis(50));
        if !pause.is_zero() {
            let mut fds = [0, 1].map(|end: usize| PollFd::new(ends[end].as_fd(), PollFlags::POLLIN));
            poll(&mut fds, PollTimeout::try_from(pause)?)?;
        }
        let delay = Duration::from_micros(distance.microseconds.load(Ordering::Relaxed).into());
        let lost = distance.lost_per_mille.load(Ordering::Relaxed);
        for from in [0, 1] {
            for _ in 0..AT_ONCE {
                let length = match ends[from].read(&mut buffer) {
                    Ok(length) => length,
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    Err(error) => return Err(error.into()),
                };
                if random.random_range(0..1000) < lost || on_the_way.len() >= ON_THE_WAY {
                    continue;
                }
                number += 1;
                let packet = buffer[..length].to_vec();
                on_the_way.push(Reverse((deadline::now() + delay, number, 1 - from, packet)));
            }
        }
        let now = deadline::now();
        while on_the_way.peek().is_some_and(|Reverse((at, ..))| *at <= now) {
            let Some(Reverse((_, _, to, packet))) = on_the_way.pop() else { break };
            let _ = ends[to].write(&packet); // a full queue is a loss like any other
        }
    }
    Ok(())
}
