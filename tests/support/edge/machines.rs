//! The hosts that run Weft: how they join, stop, boot and lose their rules.

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::story::Story;
use super::underlay::{network_of, segment};
use super::world::{Host, World};
use crate::docker::InstalledDocker;
use crate::flaky::compile_library;
use crate::{Fabric, Machine, deadline};

/// How long a command is repeated while the cluster is not ready for it.
const SOON: Duration = Duration::from_secs(20);

const STOP_DOCKER: &str =
    "pid=$(cat /run/docker.pid); kill $pid; tail -s 0.1 --pid=$pid -f /dev/null
    pid=$(ss -xlp src /run/docker/plugins/weft.sock | grep -oP 'pid=\\K\\d+')
    kill $pid; tail -s 0.1 --pid=$pid -f /dev/null";
const START_PLUGIN: &str = "setsid weft-docker </dev/null &>>/var/log/weft-docker.log &";

/// Removes all that a boot would not find. `$nic` is the host's NIC.
const EMPTY_KERNEL: &str = "ip link set $nic down
    for link in $(ip -brief link | cut -d' ' -f1 | cut -d@ -f1 | grep -vx \"lo\\|$nic\"); do
      ip link del $link || true
    done
    tc qdisc del dev $nic clsact || true
    ip address flush dev $nic
    for ip in 'ip -4' 'ip -6'; do
      $ip rule flush; $ip rule add priority 32766 table main
      for type in unreachable blackhole throw; do $ip route flush table all type $type; done
    done
    sysctl -qw net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding={1,0}
    nft flush ruleset; conntrack -F; rm -rf /run/weft";

/// Like every stateful firewall, it turns conntrack on before Weft starts.
const FIREWALL: &str = "nft 'table inet firewall {
    chain input { type filter hook input priority filter; ct state invalid drop; }; }'";

/// As a reload of the firewall, after which Docker gets its rules back.
const FLUSH: &str = "iptables-save >/run/rules; nft flush ruleset; iptables-restore </run/rules";

const DESCRIBE: &str = "set -x +e; weft status; weft publish; weft egress; ip address; ip rule
    ip -6 rule; ip route show table all; ip neighbour; nft list ruleset; conntrack -L
    for name in $(ls /run/netns); do
      nsenter --net=/run/netns/$name sh -xc 'ip address; ip rule; ip -6 rule
        ip route show table all; nft list ruleset; conntrack -L'
    done
    cat /var/log/weft*.log";

/// The machines of a story.
#[derive(Debug)]
pub(super) struct Machines {
    world: World,
    machines: BTreeMap<Host, Machine>,
    /// After the machines, which must end before their cgroups are removed.
    dockers: BTreeMap<Host, InstalledDocker>,
    /// See `reject.c`.
    library: PathBuf,
}

/// Calls `work` for all items at once, and returns the results in their order.
pub(super) fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let work = &work;
        let spawn = |item| scope.spawn(move || work(item));
        let threads = Vec::from_iter(items.into_iter().map(spawn));
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|result| result.unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    })
}

impl Machines {
    /// Boots all machines, and sets up the cluster with this `weft`. The twin does not join.
    pub(super) fn start(fabric: &Fabric, story: &Story, weft: &Path) -> Result<Self> {
        let mut all = Self {
            world: story.world.clone(),
            machines: BTreeMap::new(),
            dockers: BTreeMap::new(),
            library: compile_library(fabric, "reject", include_str!("reject.c"))?,
        };
        for host in Host::ALL {
            let machine = fabric.host_on(host.name(), &[segment(host)])?;
            all.machines.insert(host, Machine::start(fabric, machine)?);
        }
        in_parallel(Host::ALL, |host| all.prepare(host))?;
        let with_docker = Host::ALL
            .into_iter()
            .filter(|host| story.uses_docker(*host));
        let dockers = in_parallel(with_docker, |host| {
            Ok((host, InstalledDocker::start(fabric, all.get(host))?))
        })?;
        all.dockers.extend(dockers);

        let mut flags = all.site_flags(Host::Office1);
        if all.world.has_ipv6 {
            flags += " --ipv6-prefix fd00:32::/96";
        }
        all.run(Host::Office1, &format!("{} init {flags}", weft.display()))?;
        let others = [Host::Office2, Host::Vps1, Host::Vps2];
        in_parallel(others, |host| all.join(host, weft))?;
        Ok(all)
    }

    fn prepare(&self, host: Host) -> Result<()> {
        let mut script = network_of(&self.world, host);
        script += &format!(
            "echo nameserver {} >/etc/resolv.conf\n",
            self.world.resolver()
        );
        if self.world.has_old_kernel {
            script +=
                "echo 6.1.0 >/run/release; mount --bind /run/release /proc/sys/kernel/osrelease";
        }
        self.run(host, &script).map(drop)
    }

    fn site_flags(&self, host: Host) -> String {
        let gateway = self.world.host(Host::Office1);
        let office = if self.world.only_office_dials {
            "--gateway --no-dial".to_owned()
        } else {
            format!("--gateway quic://{}", gateway.public().0)
        };
        let flags = match host {
            Host::Office1 => "--site office --gateway".to_owned(),
            Host::Office2 => format!("--site office {}", gateway.0),
            Host::Vps1 => format!("--site first {office}"),
            Host::Twin => format!("--nickname vps1 --site third {office}"),
            Host::Vps2 => format!("--site second {office}"),
        };
        if host.is_in_office() && self.world.trusts_lan {
            flags + " --trusted-subnets 192.168.1.0/24"
        } else {
            flags
        }
    }

    pub(super) fn join(&self, host: Host, weft: &Path) -> Result<()> {
        let (weft, flags) = (weft.display(), self.site_flags(host));
        let line = format!("ssh office1 weft token | {weft} join - {flags}");
        self.run(host, &line)?;
        self.change_target(host, "add")
    }

    /// Runs `weft peer add` or `weft peer forget` for a host, if the office has to dial it.
    pub(super) fn change_target(&self, host: Host, verb: &str) -> Result<()> {
        if host.is_in_office() || !self.world.only_office_dials {
            return Ok(());
        }
        let address = self.world.host(host).public().0;
        self.order(&format!("weft peer {verb} quic://{address}"))
    }

    pub(super) fn get(&self, host: Host) -> &Machine {
        &self.machines[&host]
    }

    /// Runs a script that must succeed.
    pub(super) fn run(&self, host: Host, script: &str) -> Result<String> {
        let library = self.library.display();
        let whole = format!("set -e; cd /root; export LD_PRELOAD={library}\n{script}");
        let outcome = self.get(host).run(&whole, "")?;
        outcome.success(&format!("{} # {script}", host.name()))
    }

    /// Repeats a command on the admin until the cluster is ready for it.
    pub(super) fn order(&self, line: &str) -> Result<()> {
        deadline::until(line, SOON, || self.run(Host::Office1, line).map(Some)).map(drop)
    }

    /// Sends the router a signal, and waits for its end.
    pub(super) fn stop(&self, host: Host, signal: &str) -> Result<()> {
        let line =
            format!("lock=/var/lib/weft/lock; kill -{signal} $(cat $lock); flock $lock true");
        self.run(host, &line).map(drop)
    }

    pub(super) fn flush(&self, host: Host) -> Result<()> {
        self.run(host, FLUSH).map(drop)
    }

    /// Stops Docker, the plugin and the router, and empties the kernel.
    pub(super) fn shut_down(&self, host: Host) -> Result<()> {
        if self.dockers.contains_key(&host) {
            self.run(host, STOP_DOCKER)?;
        }
        self.stop(host, "TERM")?;
        let script = format!("nic=eth{}; {EMPTY_KERNEL}", segment(host));
        self.run(host, &script).map(drop)
    }

    /// Starts the firewall and the network.
    pub(super) fn power_on(&self, host: Host) -> Result<()> {
        let network = network_of(&self.world, host);
        let script = format!("{FIREWALL}; ip link set eth{} up; {network}", segment(host));
        self.run(host, &script).map(drop)
    }

    /// Starts the router, the plugin and Docker, in the order of their units.
    pub(super) fn start_services(&self, host: Host) -> Result<()> {
        self.run(host, "weft init")?;
        if let Some(docker) = self.dockers.get(&host) {
            self.run(host, START_PLUGIN)?;
            docker.start_daemon(self.get(host))?;
        }
        Ok(())
    }

    /// Saves the kernel state and the logs of each machine and its containers.
    pub(super) fn dump(&self, directory: &Path) -> Result<()> {
        std::fs::create_dir_all(directory).context("WEFT_DUMP")?;
        for (host, machine) in &self.machines {
            let state = machine.run(&format!("exec 2>&1; {DESCRIBE}"), "")?.stdout;
            std::fs::write(directory.join(host.name()), state)?;
        }
        Ok(())
    }
}
