//! Sites and the internet between them. Each segment of a fabric is a site, with a firewall and
//! perhaps NAT at its edge.
//!
//! ```text
//!   site 0: 10.99.0.0/24 ── .254 ─┤        ├─ .254 ── site 1: 10.99.1.0/24,
//!                                 │ fabric │          seen from outside as 198.18.1.254
//!                                  internet       a TUN device: a thread reinjects its packets,
//!                                                 with delay and loss
//! ```

mod edge;
mod internet;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::unistd::{Pid, gettid};

use crate::fabric::Fabric;
use crate::host::{Host, settle};
use crate::netns::Netns;
use crate::sys;
use crate::traffic::Background;
pub use edge::Edge;
use edge::Edges;
use internet::Conditions;
pub use internet::{Impairment, Scope};

/// The internet between the segments of a fabric.
#[derive(Debug)]
pub struct Wan {
    netns: Netns,
    conditions: Arc<Mutex<Conditions>>,
    edges: Mutex<Edges>,
    forwarder_thread: Pid,
    _forwarder: Background<()>,
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The number of the site that a private or public address belongs to.
fn site_of(address: Ipv4Addr) -> u8 {
    address.octets()[2]
}

/// The parameters of a token bucket with hardly any burst.
fn fifo(megabits: u32, queue: Duration) -> String {
    format!(
        "rate {megabits}mbit burst 32k latency {}ms",
        queue.as_millis()
    )
}

impl Wan {
    /// Connects the segments of these hosts. Site 0 has public addresses, and all others are behind
    /// NAT.
    ///
    /// # Errors
    /// When the kernel refuses a device, a route or a rule.
    pub fn new(fabric: &Fabric, hosts: &[Host]) -> Result<Self> {
        let netns = fabric.netns().clone();
        let device = netns.run(|| {
            let device = sys::open_tun("internet").context("no TUN device")?;
            std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
            for interface in std::fs::read_dir("/proc/sys/net/ipv4/conf")? {
                std::fs::write(interface?.path().join("rp_filter"), "0")?;
            }
            Ok(device)
        })?;
        netns.ip("link set dev internet up txqueuelen 10000")?;
        netns.ip("route add default dev internet table 100")?;
        netns.ip("route add blackhole 198.18.0.0/16")?;
        let sites: BTreeSet<u8> = hosts.iter().map(|host| site_of(host.address())).collect();
        for site in &sites {
            netns.ip(&format!("addr add 10.99.{site}.254/24 dev seg{site}"))?;
            netns.ip(&format!("rule add iif seg{site} lookup 100"))?;
        }
        for host in hosts {
            host.netns().ip(&format!(
                "route add default via 10.99.{}.254",
                site_of(host.address())
            ))?;
        }
        let conditions = Arc::default();
        let shared = Arc::clone(&conditions);
        let (started, thread) = mpsc::channel();
        let forwarder = Background::start(|stop| {
            std::thread::spawn(move || {
                started.send(gettid())?;
                internet::carry(device, &shared, &stop)
            })
        });
        let wan = Self {
            netns,
            conditions,
            edges: Mutex::new(Edges::new(sites)),
            forwarder_thread: thread.recv()?,
            _forwarder: forwarder,
        };
        wan.change(|_| {})?;
        Ok(wan)
    }

    /// Keeps busy routers from delaying the thread that emulates the internet, which can then take
    /// a whole CPU from them. A benchmark that saturates the machine needs this.
    pub fn outrank_routers(&self) {
        sys::outrank_routers(self.forwarder_thread.as_raw());
    }

    /// Allows into each site only UDP to these ports and replies to its own connections.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn allow_only(&self, udp: &[u16]) -> Result<()> {
        self.change(|edges| edges.open_ports = Some(udp.to_vec()))
    }

    /// Sets a site's NAT mode.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn set_edge(&self, site: u8, edge: Edge) -> Result<()> {
        self.change(|edges| edges.site(site).edge = edge)
    }

    /// The address of a host as other sites see it.
    pub fn public_address(&self, host: &Host) -> Ipv4Addr {
        lock(&self.edges)
            .site(site_of(host.address()))
            .outside(host.address())
    }

    /// Restarts a site's NAT: all mappings are lost, and new ones get other ports.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn restart_nat(&self, site: u8) -> Result<()> {
        self.change(|edges| edges.site(site).restarts += 1)
    }

    /// Gives a site's NAT a new public address. Existing mappings keep the old one, which is now
    /// blackholed.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn move_public_address(&self, site: u8) -> Result<()> {
        self.change(|edges| {
            lock(&self.conditions)
                .withdrawn
                .push(edges.site(site).renumber())
        })
    }

    /// Sets the one-way delay and the loss, in packets per thousand, between all sites.
    pub fn set_distance(&self, delay: Duration, lost_per_mille: u32) {
        lock(&self.conditions).everywhere = Impairment {
            delay,
            ..Impairment::losing(lost_per_mille)
        };
    }

    /// Adds an impairment for the selected packets.
    pub fn disturb(&self, scope: Scope, impairment: Impairment) {
        lock(&self.conditions).impairments.push((scope, impairment));
    }

    /// Ends all that [`Self::disturb`] has added.
    pub fn repair(&self) {
        lock(&self.conditions).impairments.clear();
    }

    /// Sets the MTU between sites. Senders of larger packets get ICMP "fragmentation needed".
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn set_mtu(&self, mtu: u16) -> Result<()> {
        self.netns
            .ip(&format!("link set dev internet mtu {mtu}"))
            .map(drop)
    }

    /// Limits what enters a site to this many Mbit/s, behind a queue of 50 ms.
    ///
    /// # Errors
    /// When `tc` fails.
    pub fn limit_rate(&self, site: u8, megabits: u32) -> Result<()> {
        self.shape(
            &format!("seg{site}"),
            &format!("rate {megabits}mbit burst 256k latency 50ms"),
        )
    }

    /// Limits what enters a site to this many Mbit/s, with hardly any burst, behind a FIFO of this
    /// length.
    ///
    /// # Errors
    /// When `tc` fails.
    pub fn limit_rate_with_queue(&self, site: u8, megabits: u32, queue: Duration) -> Result<()> {
        self.shape(&format!("seg{site}"), &fifo(megabits, queue))
    }

    /// Limits only what one site sends to another, like a line of their own, behind a FIFO of this
    /// length.
    ///
    /// # Errors
    /// When `ip` or `tc` fails.
    pub fn limit_line(&self, from: u8, to: u8, megabits: u32, queue: Duration) -> Result<()> {
        // These packets leave through a second port of the site's segment, which has the queue.
        self.netns.ip(&format!(
            "link add name line{to} up type veth peer name end{to}"
        ))?;
        self.netns
            .ip(&format!("link set dev end{to} master seg{to} up"))?;
        self.netns.run(|| {
            Ok(std::fs::write(
                format!("/proc/sys/net/ipv4/conf/line{to}/arp_ignore"),
                "1",
            )?)
        })?;
        self.netns
            .ip(&format!("addr add 10.99.{to}.253/32 dev line{to}"))?;
        self.netns
            .ip(&format!("route add 10.99.{to}.0/24 dev line{to} table 101"))?;
        self.netns.ip(&format!(
            "rule add iif internet from 10.99.{from}.0/24 lookup 101"
        ))?;
        self.shape(&format!("line{to}"), &fifo(megabits, queue))
    }

    fn shape(&self, device: &str, parameters: &str) -> Result<()> {
        let words = format!("qdisc replace dev {device} root tbf {parameters}");
        self.netns
            .execute(
                Command::new("tc").args(words.split(' ')),
                "",
                Duration::from_secs(10),
            )?
            .success("tc")?;
        Ok(())
    }

    fn change(&self, edit: impl FnOnce(&mut Edges)) -> Result<()> {
        let mut edges = lock(&self.edges);
        edit(&mut edges);
        let mut nft = Command::new("nft");
        self.netns
            .execute(
                nft.args(["-f", "-"]),
                &edges.rules(),
                Duration::from_secs(10),
            )?
            .success("nft")?;
        Ok(())
    }
}

/// How two sites are set up.
#[derive(Debug, Clone, Copy)]
pub struct Sites<'a> {
    /// The number of hosts per site.
    pub hosts: usize,
    /// How many of them are gateways.
    pub gateways: usize,
    /// The UDP ports that the firewall between them lets through.
    pub udp: &'a [u16],
    /// The one-way delay between the sites.
    pub distance: Duration,
}

/// Starts two sites with hosts `east1`, `east2`, … and `west1`, `west2`, …, gateways first. West is
/// behind NAT and dials east. `east1` is the only admin. Returns once every host reaches every
/// other.
///
/// # Errors
/// On timeout.
pub fn two_sites(fabric: &Fabric, sites: Sites<'_>) -> Result<(Vec<Host>, Wan)> {
    let size = sites.hosts;
    let mut hosts = Vec::new();
    for (segment, site) in [(0, "east"), (1, "west")] {
        for number in 1..=size {
            hosts.push(fabric.host_on(&format!("{site}{number}"), &[segment])?);
        }
    }
    let wan = Wan::new(fabric, &hosts)?;
    wan.allow_only(sites.udp)?;
    wan.set_distance(sites.distance, 0);
    let first_in_west = hosts[size].address().to_string();
    let (admin, members) = hosts.split_first_mut().context("a site needs a host")?;
    admin.init(&["--site=east", "--gateway"])?;
    for (index, member) in (1..).zip(members) {
        let mut flags = vec![if index < size {
            "--site=east"
        } else {
            "--site=west"
        }];
        if index % size < sites.gateways {
            flags.push("--gateway");
        }
        if index > size {
            flags.push(&first_in_west);
        }
        member.join(admin, &flags)?;
    }
    settle(&mut hosts)?;
    Ok((hosts, wan))
}
