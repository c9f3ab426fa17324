//! When other software changes a host, the router reverts the change, or `weft status` reports it
//! with a command to fix it.
//!
//! ```text
//!   near ── host1 ──┬── host2 ── far      all the damage is done on host1, which is exposed
//!                outside                  the default gateway of host1
//! ```
//!
//! With `--nocapture`, these tests print the outages that `tests/faults.md` lists.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::host::{first_address, mesh, wait_all_on};
use weft_tests::problems::{Code, follow_remedy, in_status, wait_ended, wait_problem};
use weft_tests::traffic::{Pinger, wait_reaches};
use weft_tests::{Container, Fabric, Host, Netns, deadline, kernel, scenario};

/// Well below the 30 s between periodic reconcile passes, and enough for a busy machine.
const LIMIT: Duration = Duration::from_secs(6);
/// Makes the interface of a VPN.
pub(crate) const VPN: &str =
    "ip link add vpn0 type veth peer name vpn1; ip link set vpn1 up; ip link set vpn0 up";

/// Runs a command of the shell in a namespace.
pub(crate) fn shell(netns: &Netns, command: &str) -> Result<String> {
    netns
        .execute(
            Command::new("sh").args(["-ec", command]),
            "",
            Duration::from_secs(20),
        )?
        .success(command)
}

struct Site {
    hosts: Vec<Host>,
    near: Container,
    far: Container,
    outside: Host,
    gateway: Ipv4Addr,
}

impl Site {
    fn new(fabric: &Fabric) -> Result<Self> {
        let mut hosts = fabric.hosts(2)?;
        let outside = fabric.host("outside")?;
        shell(
            hosts[0].netns(),
            &format!("{VPN}; ip route replace default via {}", outside.address()),
        )?;
        // A newer kernel would lock the ruleset.
        kernel::pretend_old_kernel(&mut hosts[0])?;
        mesh(&mut hosts, &["--ipv6-prefix", "fd00:32::/96"])?;
        let gateway = first_address(&hosts[0].expect(&["expose"])?)?;
        let (mut near, mut far) = (fabric.container("near")?, fabric.container("far")?);
        hosts[0].attach(&mut near)?;
        hosts[1].attach(&mut far)?;
        wait_all_on(&hosts, "fastpath")?;
        let site = Self {
            hosts,
            near,
            far,
            outside,
            gateway,
        };
        site.works()?;
        Ok(site)
    }

    fn targets(&self) -> [Ipv4Addr; 4] {
        [
            self.far.address(),
            self.gateway,
            weft_api::DNS_ADDRESS,
            self.outside.address(),
        ]
    }

    fn works(&self) -> Result<()> {
        for target in self.targets() {
            wait_reaches(self.near.netns(), target, LIMIT)?;
        }
        let gateway6 = Ipv6Addr::from(0xfd00_0032_u128 << 96 | u128::from(self.gateway.to_bits()));
        wait_reaches(self.near.netns(), gateway6, LIMIT).map(drop)
    }

    fn run(&self, command: &str) -> Result<String> {
        shell(self.hosts[0].netns(), command)
    }

    /// Does damage, and waits until the command `proof` succeeds and containers work.
    fn repairs(&mut self, damage: &str, proof: &str) -> Result<()> {
        let pulse = |target| Pinger::start(self.near.netns(), target, Duration::from_millis(20));
        let pulses = self.targets().map(pulse);
        // The router is frozen, so that the test sees the damage before the router does.
        self.hosts[0].freeze()?;
        let damaged = self.run(&format!("{damage}; ! ({proof})"));
        self.hosts[0].thaw()?;
        damaged.context("no damage was done")?;
        let took = deadline::until_true(proof, LIMIT, || Ok(self.run(proof).is_ok()))
            .context(damage.to_owned())?;
        self.works().context(damage.to_owned())?;
        let mut gap = Duration::ZERO;
        for pulse in pulses {
            gap = gap.max(pulse?.finish()?.longest_gap());
        }
        println!("{damage}: put right after {took:.2?}, longest silence {gap:.2?}");
        Ok(())
    }
}

#[test]
fn settings_that_weft_relies_on_are_restored() -> Result<()> {
    scenario(|fabric| {
        let mut site = Site::new(fabric)?;
        for (setting, wrong) in [
            ("ipv4/conf/weft/forwarding", 0),
            ("ipv4/conf/eth0/forwarding", 0),
            ("ipv4/conf/weft/arp_ignore", 8),
            ("ipv6/conf/weft/disable_ipv6", 1),
        ] {
            let file = format!("/proc/sys/net/{setting}");
            site.repairs(
                &format!("echo {wrong} >{file}"),
                &format!("grep -v {wrong} {file}"),
            )?;
        }
        site.repairs(
            "sysctl -w net.ipv4.ip_forward=1 net.ipv4.ip_forward=0",
            "grep 1 /proc/sys/net/ipv4/conf/eth0/forwarding",
        )
    })
}

#[test]
fn routes_and_addresses_of_the_bridge_are_restored() -> Result<()> {
    scenario(|fabric| {
        let mut site = Site::new(fabric)?;
        let routed = "ip route get 10.32.7.7 | grep weft";
        site.repairs("ip route flush dev weft", routed)?;
        site.repairs(
            "ip -6 route flush dev weft",
            "ip -6 route show dev weft | grep fd00:32",
        )?;
        site.repairs("ip address flush dev weft", routed)?;
        site.repairs("ip link set weft down", routed)?;
        site.repairs(
            "ip address add fe80::7/64 dev weft",
            "! ip address show weft | grep fe80::7/",
        )?;
        site.repairs(
            "ip route replace 10.32.0.0/12 dev vpn0",
            "ip route show 10.32.0.0/12 dev weft | grep .",
        )?;
        site.run("ip route show dev vpn0 | grep 10.32.0.0/12")
            .context("the route of the VPN was removed")?;
        site.hosts[0].expect(&["expose", "172.30.0.1/24"])?;
        site.hosts[0].expect(&["hide"])?;
        let left = site.run("ip route show dev weft")?;
        ensure!(
            !left.contains("172.30"),
            "routes have outlived their addresses: {left}"
        );
        Ok(())
    })
}

#[test]
fn interfaces_entries_and_rules_are_restored() -> Result<()> {
    scenario(|fabric| {
        let mut site = Site::new(fabric)?;
        let far = site.far.address();
        kernel::wait_for_fdb(site.hosts[0].netns(), &site.far)?;
        deadline::until_true("the host has the neighbour entry", LIMIT, || {
            let entry = site.run(&format!("ip neighbour show {far} dev weft"))?;
            Ok(entry.contains("PERMANENT"))
        })?;
        let mac = site.run(&format!("ip neighbour show {far} dev weft | cut -d' ' -f3"))?;
        let entry = format!("{} dev weft-vx", mac.trim());
        site.repairs(
            &format!("bridge fdb del {entry} master"),
            &format!("bridge fdb | grep '{} .*master'", mac.trim()),
        )?;
        site.repairs(
            "ip neighbour flush dev weft nud all",
            &format!("ip neighbour show {far} | grep PERMANENT"),
        )?;
        site.repairs("nft flush ruleset", "nft list ruleset | grep hostports/")?;
        site.repairs(
            "ip link set weft mtu 1300",
            "ip link show weft | grep 'mtu 1450'",
        )?;
        site.repairs(
            "ip link set group 0x77656674 nomaster",
            "ip link show master weft | grep wv",
        )?;
        site.repairs("ip link delete weft-vx", "ip link show weft-vx")?;
        site.repairs("ip link delete weft", "ip link show master weft | grep wv")
    })
}

#[test]
fn containers_learn_that_the_bridge_has_its_mac_address_back() -> Result<()> {
    scenario(|fabric| {
        let mut site = Site::new(fabric)?;
        let wrong = "02:00:00:00:00:07";
        // The other router is frozen too, or it would soon declare the path to the first one down.
        site.hosts.iter_mut().try_for_each(Host::freeze)?;
        site.run(&format!("ip link set weft address {wrong}"))?;
        site.near.netns().flush_neighbours()?;
        site.works()?;
        let believed = |near: &Container| {
            anyhow::Ok(near.netns().ip("neighbour show")?.matches(wrong).count())
        };
        ensure!(
            believed(&site.near)? >= 3,
            "the container has not learned the wrong address"
        );
        site.hosts.iter_mut().try_for_each(Host::thaw)?;
        let took = deadline::until_true("the container is notified", LIMIT, || {
            Ok(believed(&site.near)? == 0)
        })?;
        println!("another MAC address: put right after {took:.2?}");
        site.works()
    })
}

#[test]
fn what_belongs_to_others_is_reported_with_a_command_that_helps() -> Result<()> {
    scenario(|fabric| {
        let site = Site::new(fabric)?;
        let host = &site.hosts[0];
        ensure!(follow_remedy(host, Code::Sysctl)?.subject == "net.ipv6.conf.all.forwarding");
        site.run("ip address add 192.0.2.9/24 dev weft")?;
        follow_remedy(host, Code::ForeignAddress)?;
        site.run("ip address add 192.0.2.9/24 dev vpn0")?;
        let forwards = || {
            Ok(site
                .run("grep 1 /proc/sys/net/ipv4/conf/vpn0/forwarding")
                .is_ok())
        };
        deadline::until_true("the new NIC forwards", LIMIT, forwards)?;
        for name in ["all.arp_ignore=2", "vpn0.forwarding=0"] {
            site.run(&format!("sysctl -w net.ipv4.conf.{name}"))?;
            follow_remedy(host, Code::Sysctl)?;
            site.works()?;
        }
        let everything =
            "ip route add default dev vpn0 table 52; ip rule add to 10.32.0.0/12 lookup 52";
        for damage in [everything, "ip -6 rule add to fd00::/8 prohibit"] {
            site.run(damage)?;
            follow_remedy(host, Code::RouteDiverted)?;
            site.works()?;
        }
        for (damage, cure) in [
            (
                "ip route add blackhole 10.44.0.0/24",
                "ip route delete 10.44.0.0/24",
            ),
            (
                "ip route add 10.32.0.0/24 dev vpn0",
                "ip route delete 10.32.0.0/24",
            ),
            (
                "ip route add 10.40.0.0/13 dev vpn0",
                "ip link set vpn0 down",
            ),
        ] {
            site.run(damage)?;
            wait_problem(host, Code::RouteOverlap)?;
            let found = in_status(host)?;
            ensure!(
                found.iter().all(|one| one.code != Code::RouteDiverted),
                "no rule helps: {found:#?}"
            );
            site.run(cure)?;
            wait_ended(host, Code::RouteOverlap)?;
        }
        site.run("ip link add stray type veth; ip link set stray group 0x77656674")?;
        follow_remedy(host, Code::LeftoverInterface)?;
        site.works()
    })
}
