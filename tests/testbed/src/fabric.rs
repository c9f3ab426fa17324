//! The underlay network between hosts, with fault injection.
//!
//! ```text
//!   host1            host2            host3          hosts: namespaces, MTU 1500,
//!     │ eth0           │ eth0           │ eth0              eth<S> = 10.99.<S>.<N>/24
//!   ──┴────────────────┴────────────────┴──────      seg0: a bridge in the fabric's own namespace
//!        every fault is an nftables rule here
//! ```
//!
//! Each segment is a separate bridge. A host on two segments reaches both, but nothing is forwarded
//! between them. Links carry no GSO packets (`gso_max_segs 1`), so packets have their wire size and
//! size limits apply as on a physical network. Hosts never see the rules: to them a fault is silent
//! packet loss.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use crate::container::Container;
use crate::host::Host;
use crate::netns::Netns;

/// The name prefix of the harness's directories. The pid follows it.
const PREFIX: &str = "weftt";

static SERIAL: AtomicU32 = AtomicU32::new(0);

/// An underlay with its namespaces, its faults, and the directory for state and logs.
#[derive(Debug)]
pub struct Fabric {
    netns: Netns,
    home: PathBuf,
    hosts: AtomicU8,
    faults: Mutex<Faults>,
}

/// The active faults. The ruleset is regenerated from them on every change.
#[derive(Debug, Default)]
struct Faults {
    cut: BTreeSet<(String, String)>,
    one_way: BTreeSet<(String, String)>,
    silent: BTreeSet<String>,
    blocked_udp: BTreeSet<u16>,
    blocked_directions: BTreeSet<(String, String, u16)>,
    without_udp: BTreeSet<(String, String)>,
    largest_udp: Option<u16>,
    largest_packet: Option<u16>,
    lost_per_mille: u16,
    segments: BTreeMap<String, Vec<u8>>,
}

impl Fabric {
    /// Makes an underlay with one segment and no host.
    ///
    /// # Errors
    /// When namespaces, bridges or the directory cannot be made.
    pub fn new() -> Result<Self> {
        Self::in_directory(&std::env::temp_dir())
    }

    /// Makes an underlay of which nothing outlives this process, however that ends.
    ///
    /// Its namespaces and files are in a `/run` that only the calling thread and its children see.
    ///
    /// # Errors
    /// When this process may not create namespaces, or there is no `weft` binary.
    pub fn private() -> Result<Self> {
        let none: Option<&str> = None;
        let binary = crate::host::binary()?;
        let binaries = binary.parent().context("the binary has no directory")?;
        unshare(CloneFlags::CLONE_NEWNS)
            .context("namespaces need root: see tests/scripts/as-root.sh")?;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
        let directory = std::fs::File::open(binaries)?;
        mount(
            Some("tmpfs"),
            "/run",
            Some("tmpfs"),
            MsFlags::empty(),
            Some("mode=755"),
        )?;
        // Desktops mount disks in /run/media.
        if binaries.starts_with("/run") {
            let hidden = format!("/proc/self/fd/{}", directory.as_raw_fd());
            let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
            std::fs::create_dir_all(binaries)?;
            mount(Some(hidden.as_str()), binaries, none, flags, none)?;
        }
        Self::in_directory(Path::new("/run"))
    }

    fn in_directory(parent: &Path) -> Result<Self> {
        let serial = SERIAL.fetch_add(1, Ordering::Relaxed);
        let home = parent.join(format!("{PREFIX}{}-{serial}", std::process::id()));
        let _ = std::fs::remove_dir_all(&home);
        std::fs::create_dir_all(&home)
            .with_context(|| format!("cannot make {}", home.display()))?;
        let netns = Netns::create("fabric")?;
        Ok(Self {
            netns,
            home,
            hosts: AtomicU8::new(0),
            faults: Mutex::default(),
        })
    }

    /// Where state, sockets and logs of all hosts live.
    pub fn home(&self) -> &Path {
        &self.home
    }

    /// The namespace that all frames between hosts cross. Capture here.
    pub fn netns(&self) -> &Netns {
        &self.netns
    }

    /// Adds a host on segment 0.
    ///
    /// # Errors
    /// When the kernel refuses a link.
    pub fn host(&self, name: &str) -> Result<Host> {
        self.host_on(name, &[0])
    }

    /// Adds `count` hosts, `host1` and so on, on segment 0.
    ///
    /// # Errors
    /// When the kernel refuses a link.
    pub fn hosts(&self, count: usize) -> Result<Vec<Host>> {
        (1..=count)
            .map(|number| self.host(&format!("host{number}")))
            .collect()
    }

    /// Adds a host with an interface on each of the `segments`.
    ///
    /// # Errors
    /// When the kernel refuses a link.
    pub fn host_on(&self, name: &str, segments: &[u8]) -> Result<Host> {
        let number = self.hosts.fetch_add(1, Ordering::Relaxed) + 1;
        let netns = Netns::create(name)?;
        let mut addresses = Vec::new();
        for segment in segments {
            let bridge = format!("seg{segment}");
            if self.netns.ip(&format!("link show dev {bridge}")).is_err() {
                self.netns.ip(&format!(
                    "link add name {bridge} type bridge forward_delay 0 mcast_snooping 0"
                ))?;
                self.netns.ip(&format!("link set dev {bridge} up"))?;
            }
            let address = Ipv4Addr::new(10, 99, *segment, number);
            let (port, eth, inside) = (port(name, *segment), format!("eth{segment}"), netns.name());
            self.netns.ip(&format!(
                "link add name {port} type veth peer name {eth} netns {inside}"
            ))?;
            self.netns
                .ip(&format!("link set dev {port} master {bridge} up"))?;
            netns.ip(&format!("link set dev {eth} gso_max_segs 1 up"))?;
            netns.ip(&format!("addr add {address}/24 dev {eth}"))?;
            addresses.push(address);
        }
        self.faults()
            .segments
            .insert(name.to_owned(), segments.to_vec());
        Host::new(name, netns, addresses, &self.home)
    }

    /// Routes between segments 0 and 1, and makes the fabric the default gateway of `hosts`.
    ///
    /// # Errors
    /// When the kernel refuses an address or a route.
    pub fn route(&self, hosts: &[Host]) -> Result<()> {
        for segment in [0, 1] {
            self.netns
                .ip(&format!("addr add 10.99.{segment}.254/24 dev seg{segment}"))?;
        }
        self.netns
            .run(|| Ok(std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")?))?;
        for host in hosts {
            let [_, _, segment, _] = host.address().octets();
            host.netns()
                .ip(&format!("route add default via 10.99.{segment}.254"))?;
        }
        Ok(())
    }

    /// A container that is not attached to anything yet: a namespace with only a loopback.
    ///
    /// # Errors
    /// When the namespace cannot be made.
    pub fn container(&self, name: &str) -> Result<Container> {
        Container::new(name)
    }

    /// Drops all traffic between two hosts, in both directions.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn cut(&self, one: &Host, other: &Host) -> Result<()> {
        self.change(|faults| {
            faults
                .cut
                .insert((one.name().to_owned(), other.name().to_owned()));
        })
    }

    /// Undoes [`Self::cut`] for two hosts.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn reconnect(&self, one: &Host, other: &Host) -> Result<()> {
        self.change(|faults| {
            faults
                .cut
                .remove(&(one.name().to_owned(), other.name().to_owned()));
            faults
                .cut
                .remove(&(other.name().to_owned(), one.name().to_owned()));
        })
    }

    /// Drops IPv4 packets from one host to another, in that direction only.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn block_one_way(&self, from: &Host, to: &Host) -> Result<()> {
        self.change(|faults| {
            faults
                .one_way
                .insert((from.name().to_owned(), to.name().to_owned()));
        })
    }

    /// Partitions two groups of hosts from each other.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn partition(&self, left: &[&Host], right: &[&Host]) -> Result<()> {
        self.change(|faults| {
            for one in left {
                for other in right {
                    faults
                        .cut
                        .insert((one.name().to_owned(), other.name().to_owned()));
                }
            }
        })
    }

    /// Drops all traffic to and from a host, so that its peers see only timeouts.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn silence(&self, host: &Host) -> Result<()> {
        self.change(|faults| {
            faults.silent.insert(host.name().to_owned());
        })
    }

    /// Runs `ip link set` with these arguments on a host's switch port in one segment.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn set_port(&self, host: &Host, segment: u8, words: &str) -> Result<()> {
        self.netns
            .ip(&format!(
                "link set dev {} {words}",
                port(host.name(), segment)
            ))
            .map(drop)
    }

    /// Drops UDP to these ports.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn block_udp(&self, ports: &[u16]) -> Result<()> {
        self.change(|faults| faults.blocked_udp.extend(ports))
    }

    /// Drops UDP to this port from one host to another, in that direction only.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn block_udp_one_way(&self, from: &Host, to: &Host, port: u16) -> Result<()> {
        self.change(|faults| {
            faults
                .blocked_directions
                .insert((from.name().to_owned(), to.name().to_owned(), port));
        })
    }

    /// Drops all UDP between two hosts, in both directions. TCP passes.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn block_all_udp(&self, one: &Host, other: &Host) -> Result<()> {
        self.change(|faults| {
            faults
                .without_udp
                .insert((one.name().to_owned(), other.name().to_owned()));
            faults
                .without_udp
                .insert((other.name().to_owned(), one.name().to_owned()));
        })
    }

    /// Drops UDP datagrams with more payload than this.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn limit_udp(&self, payload: u16) -> Result<()> {
        self.change(|faults| faults.largest_udp = Some(payload))
    }

    /// Drops IP packets longer than `length` bytes without an ICMP error: a path MTU black hole.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn limit_packet(&self, length: u16) -> Result<()> {
        self.change(|faults| faults.largest_packet = Some(length))
    }

    /// Drops this many packets per thousand, at random.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn lose(&self, per_mille: u16) -> Result<()> {
        self.change(|faults| faults.lost_per_mille = per_mille)
    }

    /// Removes all faults.
    ///
    /// # Errors
    /// When `nft` fails.
    pub fn heal(&self) -> Result<()> {
        self.change(|faults| {
            *faults = Faults {
                segments: std::mem::take(&mut faults.segments),
                ..Faults::default()
            };
        })
    }

    fn faults(&self) -> std::sync::MutexGuard<'_, Faults> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, edit: impl FnOnce(&mut Faults)) -> Result<()> {
        let rules = {
            let mut faults = self.faults();
            edit(&mut faults);
            faults.rules()
        };
        let mut nft = Command::new("nft");
        self.netns
            .execute(nft.args(["-f", "-"]), &rules, Duration::from_secs(10))?
            .success("nft")?;
        Ok(())
    }

    /// The tail of every log, to print when a test fails.
    pub fn logs(&self) -> String {
        const LINES: usize = 60;
        let mut all = String::new();
        let Ok(entries) = std::fs::read_dir(&self.home) else {
            return all;
        };
        let mut logs: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
        logs.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
        logs.sort();
        for log in logs {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            let tail = lines
                .get(lines.len().saturating_sub(LINES)..)
                .unwrap_or_default();
            let name = log.file_name().unwrap_or_default().to_string_lossy();
            let _ = writeln!(
                all,
                "--- the end of {name} ({} lines)\n{}",
                lines.len(),
                tail.join("\n")
            );
        }
        all
    }
}

impl Drop for Fabric {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.home);
    }
}

/// Removes the directories of test processes that have exited.
pub(crate) fn sweep() {
    remove_homes(|pid| !Path::new("/proc").join(pid.to_string()).exists());
}

/// Removes the directories of the current process.
pub(crate) fn sweep_own() {
    remove_homes(|pid| pid == std::process::id());
}

fn remove_homes(of: impl Fn(u32) -> bool) {
    let Ok(entries) = std::fs::read_dir(std::env::temp_dir()) else {
        return;
    };
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let pid = name
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split('-').next()?.parse().ok());
        if pid.is_some_and(&of) {
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}

/// The name of a host's switch port on a segment.
fn port(host: &str, segment: u8) -> String {
    format!("{host}s{segment}")
}

impl Faults {
    fn ports(&self, host: &str) -> Vec<String> {
        self.segments
            .get(host)
            .into_iter()
            .flatten()
            .map(|segment| port(host, *segment))
            .collect()
    }

    /// The whole ruleset as one transaction.
    fn rules(&self) -> String {
        const UDP_HEADER: u16 = 8;
        let mut rules = String::from(
            "add table bridge fabric\n\
             delete table bridge fabric\n\
             table bridge fabric {\n\
             chain between {\n\
             type filter hook forward priority 0; policy accept;\n",
        );
        let mut rule = |text: String| {
            let _ = writeln!(rules, "{text} drop");
        };
        for (one, other) in &self.cut {
            for left in self.ports(one) {
                for right in self.ports(other) {
                    rule(format!("iifname \"{left}\" oifname \"{right}\""));
                    rule(format!("iifname \"{right}\" oifname \"{left}\""));
                }
            }
        }
        for (from, to) in &self.one_way {
            for left in self.ports(from) {
                for right in self.ports(to) {
                    rule(format!(
                        "iifname \"{left}\" oifname \"{right}\" ether type ip"
                    ));
                }
            }
        }
        for port in self.silent.iter().flat_map(|host| self.ports(host)) {
            rule(format!("iifname \"{port}\""));
            rule(format!("oifname \"{port}\""));
        }
        for port in &self.blocked_udp {
            rule(format!("udp dport {port}"));
        }
        for (from, to, udp) in &self.blocked_directions {
            for left in self.ports(from) {
                for right in self.ports(to) {
                    rule(format!(
                        "iifname \"{left}\" oifname \"{right}\" udp dport {udp}"
                    ));
                }
            }
        }
        for (from, to) in &self.without_udp {
            for left in self.ports(from) {
                for right in self.ports(to) {
                    rule(format!(
                        "iifname \"{left}\" oifname \"{right}\" meta l4proto udp"
                    ));
                }
            }
        }
        if let Some(payload) = self.largest_udp {
            rule(format!("udp length > {}", payload + UDP_HEADER));
        }
        if let Some(length) = self.largest_packet {
            rule(format!("meta length > {length}"));
        }
        match self.lost_per_mille {
            0 => {}
            part @ 1..1000 => rule(format!("numgen random mod 1000 < {part}")),
            _ => rule(String::new()),
        }
        rules.push_str("}\n}\n");
        rules
    }
}
