//! The topology that every system is measured on: two hosts on one link, with a container behind
//! each.
//!
//! ```text
//!   c1 ── host1 ── eth0 ════════════ eth0 ── host2 ── c2          one veth pair, MTU 1500
//! ```

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use weft_tests::process::Process;
use weft_tests::traffic::wait_reaches;
use weft_tests::wan::{Edge, Sites, Wan, two_sites};
use weft_tests::{Container, Fabric, Host, deadline};

/// How the link handles GSO packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cable {
    /// They cross whole, which favours systems that produce large packets.
    Whole,
    /// The sender segments them, and each segment is received separately.
    Wire,
    /// The sender segments them, and the receiver coalesces them with GRO, as a NIC driver does.
    Nic,
}

/// Two hosts, two containers and the processes of a system. Everything vanishes when this is
/// dropped.
#[derive(Debug)]
pub(crate) struct Stage {
    pub(crate) daemons: Vec<Process>,
    pub(crate) hosts: Vec<Host>,
    pub(crate) containers: Vec<Container>,
    /// The WAN between the hosts, if they are in different sites.
    pub(crate) wan: Option<Wan>,
    /// The `uplink-rate` that the first host gets as a gateway, in Mbit/s.
    pub(crate) uplink_megabits: Option<u32>,
    /// The `downlink-rate` that the second host gets as a gateway, in Mbit/s.
    pub(crate) downlink_megabits: Option<u32>,
    pub(crate) fabric: Fabric,
}

impl Stage {
    /// Two hosts without a firewall, on one link. The containers are not connected yet.
    pub(crate) fn new() -> Result<Self> {
        let fabric = Fabric::new()?;
        let hosts = fabric.hosts(2)?;
        for host in &hosts {
            host.netns().ip("link del dev eth0")?;
        }
        let far = hosts[1].netns().name();
        hosts[0].netns().ip(&format!(
            "link add name eth0 type veth peer name eth0 netns {far}"
        ))?;
        for host in &hosts {
            host.netns().ip("link set dev eth0 mtu 1500 up")?;
            host.netns()
                .ip(&format!("addr add {}/24 dev eth0", host.address()))?;
            set_bridge_netfilter(host, false)?;
        }
        Self::between(fabric, hosts, None)
    }

    /// Two hosts with public addresses in two sites.
    pub(crate) fn far() -> Result<Self> {
        Self::sites(2)
    }

    /// The same, with a host behind NAT in each further site.
    pub(crate) fn sites(count: u8) -> Result<Self> {
        let fabric = Fabric::new()?;
        let hosts = (0..count).map(|site| fabric.host_on(&format!("host{}", site + 1), &[site]));
        let hosts = hosts.collect::<Result<Vec<_>>>()?;
        let wan = Wan::new(&fabric, &hosts)?;
        wan.set_edge(1, Edge::Public)?;
        Self::between(fabric, hosts, Some(wan))
    }

    /// Two sites that run Weft, with the containers on hosts behind the gateways. All four hosts
    /// have rules like Docker's.
    pub(crate) fn behind_gateways(one_way: Duration) -> Result<Self> {
        let fabric = Fabric::new()?;
        let sites = Sites {
            hosts: 2,
            gateways: 1,
            udp: &[6783],
            distance: one_way,
        };
        let (hosts, wan) = two_sites(&fabric, sites)?;
        let mut stage = Self::between(fabric, hosts, Some(wan))?;
        stage.add_docker_rules()?;
        let behind = [&stage.hosts[1], &stage.hosts[3]];
        for (host, container) in behind.into_iter().zip(&mut stage.containers) {
            host.attach(container)?;
        }
        let from = stage.containers[0].netns();
        wait_reaches(from, stage.containers[1].address(), Duration::from_secs(20))?;
        Ok(stage)
    }

    fn between(fabric: Fabric, hosts: Vec<Host>, wan: Option<Wan>) -> Result<Self> {
        let containers = vec![fabric.container("c1")?, fabric.container("c2")?];
        Ok(Self {
            daemons: Vec::new(),
            hosts,
            containers,
            wan,
            uplink_megabits: None,
            downlink_megabits: None,
            fabric,
        })
    }

    /// Gives the hosts bridge netfilter, conntrack and NAT, as Docker and Kubernetes do.
    pub(crate) fn add_docker_rules(&self) -> Result<()> {
        let rules = "table ip docker {
            chain ports { }
            chain in { type nat hook prerouting priority -100; fib daddr type local jump ports; }
            chain own { type nat hook output priority -100; fib daddr type local jump ports; }
            chain out { type nat hook postrouting priority 100; iifname docker0 masquerade; }
            chain across { type filter hook forward priority 0; ct state established accept; }
        }\n";
        for host in &self.hosts {
            set_bridge_netfilter(host, true)?;
            run(host, "nft -f -", rules)?;
        }
        Ok(())
    }

    /// Changes the link's offloads while the system runs.
    pub(crate) fn set_cable(&self, cable: Cable) -> Result<()> {
        let segments = if cable == Cable::Whole { 65_535 } else { 1 };
        // A veth applies GRO only if its peer has TSO off.
        let features = if cable == Cable::Nic {
            "tso off gro on"
        } else {
            "tso on gro off"
        };
        for host in &self.hosts {
            let nic = format!("eth{}", host.address().octets()[2]);
            host.netns()
                .ip(&format!("link set dev {nic} gso_max_segs {segments}"))?;
            run(host, &format!("ethtool -K {nic} {features}"), "")?;
        }
        Ok(())
    }

    /// Gives the container of a host the interface `eth0` with this address in a /24. The other end
    /// is `port` on the host.
    pub(crate) fn plug_in(&mut self, index: usize, address: &str, mtu: u16) -> Result<()> {
        let (host, container) = (self.hosts[index].netns(), &mut self.containers[index]);
        let inside = container.netns().name();
        host.ip(&format!(
            "link add name port mtu {mtu} up type veth peer name eth0 mtu {mtu} netns {inside}"
        ))?;
        container
            .netns()
            .ip(&format!("addr add {address}/24 dev eth0"))?;
        container.netns().ip("link set dev eth0 up")?;
        container.set_address(address.parse()?);
        Ok(())
    }

    /// Puts each container into a subnet of its own ([`Self::subnet`]), with its host as the
    /// router.
    pub(crate) fn route_containers(&mut self, mtu: u16) -> Result<()> {
        for index in [0, 1] {
            self.plug_in(index, &format!("10.77.{index}.2"), mtu)?;
            self.containers[index]
                .netns()
                .ip(&format!("route add default via 10.77.{index}.1"))?;
            let host = self.hosts[index].netns();
            host.ip(&format!("addr add 10.77.{index}.1/24 dev port"))?;
            host.run(|| {
                std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").context("cannot forward")
            })?;
        }
        Ok(())
    }

    /// The subnet behind a host.
    pub(crate) fn subnet(index: usize) -> String {
        format!("10.77.{index}.0/24")
    }
}

fn set_bridge_netfilter(host: &Host, is_on: bool) -> Result<()> {
    for family in ["ip", "ip6", "arp"] {
        let key = format!("net.bridge.bridge-nf-call-{family}tables");
        // Without the module, it is off.
        let line = if is_on {
            format!("sysctl {key}=1")
        } else {
            format!("sysctl --ignore {key}=0")
        };
        run(host, &line, "")?;
    }
    Ok(())
}

/// Runs a space-separated command on a host, and returns its output.
pub(crate) fn run(host: &Host, words: &str, input: &str) -> Result<String> {
    let mut split = words.split_whitespace();
    let mut command = Command::new(split.next().unwrap_or_default());
    host.netns()
        .execute(command.args(split), input, Duration::from_secs(20))?
        .success(words)
}

impl Drop for Stage {
    /// Lets the daemons remove their files.
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            if daemon.signal(Signal::SIGTERM).is_ok() {
                deadline::happens_within(Duration::from_millis(500), || {
                    matches!(daemon.ended(), Ok(Some(_)))
                });
            }
        }
    }
}
