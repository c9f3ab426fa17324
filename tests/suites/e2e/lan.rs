//! Ingress and egress between containers and the LAN of their hosts.
//!
//! ```text
//!   web ── host1     web ── host2     web ── host3
//!           │ │              │ │              │ │
//!   segment 0 ┼──────────────┴─┼──────────────┴─┼───            the mesh
//!   segment 1 ┴────────────────┴────────────────┴─── outside    the LAN
//! ```

mod deploy;
mod docker;
pub(crate) mod egress;
mod invalid;
pub(crate) mod publish;
mod rented;
mod snat;
pub(crate) mod visits;

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::Result;
use weft_tests::{Container, Fabric, Host, deadline, host};

use visits::Greeter;

const SECOND: Duration = Duration::from_secs(1);
const SOON: Duration = Duration::from_secs(10);
/// A free address of the LAN.
const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 99, 1, 50));
/// Its IPv6 counterpart, and the flags with which containers have IPv6.
const VIP6: &str = "2001:db8:1::50";
const WITH_IPV6: [&str; 2] = ["--ipv6-prefix", "fd00:32::/96"];

/// Hosts in one mesh, and a machine that is only in their LAN.
struct Site {
    hosts: Vec<Host>,
    outside: Host,
    containers: Vec<(Container, Greeter)>,
    flags: Vec<&'static str>,
}

impl Site {
    /// With a secret, frames travel by sleeve.
    fn new(
        fabric: &Fabric,
        size: usize,
        secret: Option<&str>,
        flags: &[&'static str],
    ) -> Result<Self> {
        let hosts = (1..=size).map(|number| fabric.host_on(&format!("host{number}"), &[0, 1]));
        let (mut hosts, outside) = (
            hosts.collect::<Result<Vec<_>>>()?,
            fabric.host_on("outside", &[1])?,
        );
        for (number, machine) in (1..).zip(hosts.iter().chain([&outside])) {
            machine
                .netns()
                .ip(&format!("addr add 2001:db8:1::{number}/64 dev eth1 nodad"))?;
        }
        for host in &mut hosts {
            secret
                .into_iter()
                .for_each(|secret| host.set_secret(secret));
            // Before Linux 6.17, IPv6 can be forwarded only by all interfaces or none.
            host.netns().run(|| {
                let is_old = !std::fs::exists("/proc/sys/net/ipv6/conf/all/force_forwarding")?;
                Ok(std::fs::write(
                    "/proc/sys/net/ipv6/conf/all/forwarding",
                    if is_old { "1" } else { "0" },
                )?)
            })?;
        }
        host::mesh(&mut hosts, flags)?;
        host::wait_all_on(
            &hosts,
            if secret.is_some() {
                "sleeve"
            } else {
                "fastpath"
            },
        )?;
        Ok(Self {
            hosts,
            outside,
            containers: Vec::new(),
            flags: flags.to_vec(),
        })
    }

    /// Attaches a container with this name to a host. It greets as `NAME-on-HOST`.
    fn attach(&mut self, fabric: &Fabric, at: usize, name: &str) -> Result<usize> {
        let full = format!("{name}-on-{}", self.hosts[at].name());
        let mut container = fabric.container(&format!("{name}{}", self.containers.len()))?;
        let greeter = Greeter::start(container.netns(), &full)?;
        self.hosts[at].attach_with(&mut container, &["--name", name])?;
        self.containers.push((container, greeter));
        Ok(self.containers.len() - 1)
    }

    fn attach_everywhere(&mut self, fabric: &Fabric, name: &str) -> Result<()> {
        (0..self.hosts.len()).try_for_each(|at| self.attach(fabric, at, name).map(drop))
    }

    fn container(&self, number: usize) -> &Container {
        &self.containers[number].0
    }

    /// The hosts that have the VIP on an interface.
    fn owners(&self) -> Result<Vec<usize>> {
        let mut owners = Vec::new();
        for (at, host) in self.hosts.iter().enumerate() {
            if host
                .netns()
                .ip("-o addr show dev eth1")?
                .contains(&format!(" {VIP}/32"))
            {
                owners.push(at);
            }
        }
        Ok(owners)
    }

    /// Waits until exactly one host has it.
    fn owner(&self, limit: Duration) -> Result<usize> {
        let only = || Ok(<[usize; 1]>::try_from(self.owners()?).ok());
        Ok(deadline::until("one host has the address", limit, only)?.0[0])
    }

    /// Waits until the VIP has moved to one host that `is_expected`. An answer at the VIP does not
    /// show that, because the former owner serves clients until it has released the VIP.
    fn wait_owner(&self, is_expected: impl Fn(usize) -> bool) -> Result<usize> {
        let moved = || {
            Ok(<[usize; 1]>::try_from(self.owners()?)
                .ok()
                .filter(|[owner]| is_expected(*owner)))
        };
        Ok(deadline::until("the address moves to the expected host", SOON, moved)?.0[0])
    }

    /// Waits until exactly one host has a new VIP and all routers name it as the owner. On a busy
    /// machine two hosts may claim the VIP at once, and the one that yields may be the first to
    /// show it.
    fn first_owner(&self) -> Result<usize> {
        let agreed = || {
            let owner = self.owner(SOON)?;
            for host in &self.hosts {
                let status = host.status()?;
                let named = [
                    &status["published"][0]["host"],
                    &status["egress"][0]["host"],
                ];
                if !named.iter().any(|name| **name == self.hosts[owner].name()) {
                    return Ok(None);
                }
            }
            Ok(Some(owner))
        };
        Ok(deadline::until("all routers name the owner", SOON, agreed)?.0)
    }

    /// Checks for a while that the VIP stays on this host and appears on no other.
    fn stays_on(&self, owner: usize, time: Duration) -> Result<()> {
        deadline::throughout("the address stays", time, || Ok(self.owners()? == [owner]))
    }

    /// Simulates a power loss: the host goes silent without notice, and its kernel loses the VIP.
    fn power_off(&mut self, fabric: &Fabric, at: usize) -> Result<()> {
        fabric.silence(&self.hosts[at])?;
        self.hosts[at].kill()?;
        self.hosts[at]
            .netns()
            .ip(&format!("addr del {VIP}/32 dev eth1"))
            .map(drop)
    }

    fn launch_again(&mut self, at: usize) -> Result<()> {
        self.hosts[at].launch(&self.flags)?;
        host::settle(&mut self.hosts)
    }
}
