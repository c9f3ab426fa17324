//! With another firewall on the host, either containers work, or `weft status` names the chain and
//! a command to fix it.
//!
//! ```text
//!      c1 ── host1 (with the firewall) ──┬── host2 ── c2
//!                                     gateway
//! ```

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::problems::{Code, Problem, in_doctor, in_status};
use weft_tests::process::Process;
use weft_tests::traffic::wait_reaches;
use weft_tests::{Container, Fabric, Host, System, deadline, host, scenario};

const SOON: Duration = Duration::from_secs(20);
/// The `nft` rules that allow traffic between routers.
const ROUTERS: &str = "ct state established,related accept; iif lo accept; meta l4proto { icmp, \
                       icmpv6 } accept; meta l4proto . th dport { tcp . 6783, udp . 6783, udp . \
                       6784 } accept;";

struct Site {
    system: System,
    hosts: Vec<Host>,
    containers: Vec<Container>,
    _gateway: Host,
}

impl Site {
    /// The router of host1 has only the capabilities of the systemd unit, and starts before D-Bus.
    fn new(fabric: &Fabric) -> Result<Self> {
        let mut hosts = fabric.hosts(2)?;
        let gateway = fabric.host("gateway")?;
        let bus = System::bus_address(&hosts[0]);
        hosts[0].set_environment("DBUS_SYSTEM_BUS_ADDRESS", &bus);
        hosts[0].set_under(&[
            "setpriv",
            "--no-new-privs",
            "--bounding-set=-all,+net_admin,+net_raw,+net_bind_service",
        ]);
        hosts[0]
            .netns()
            .ip(&format!("route add default via {}", gateway.address()))?;
        host::mesh(&mut hosts, &["--ipv6-prefix", "fd00:32::/96"])?;
        let system = System::boot(fabric, &hosts[0])?;
        system.run("echo 1 > /proc/sys/net/ipv6/conf/all/forwarding")?;
        let containers = host::attach_each(fabric, &hosts)?;
        Ok(Self {
            system,
            hosts,
            containers,
            _gateway: gateway,
        })
    }

    fn exposed(fabric: &Fabric) -> Result<Self> {
        let site = Self::new(fabric)?;
        site.hosts[0].expect(&["expose"])?;
        site.wait_works()?;
        Ok(site)
    }

    /// What `weft status` says about firewalls.
    fn problems(&self) -> Result<Vec<Problem>> {
        let all = in_status(&self.hosts[0])?;
        Ok(all
            .into_iter()
            .filter(|problem| problem.code == Code::FirewallDrops)
            .collect())
    }

    /// Checks that the test packets of this check of `weft doctor` are lost.
    fn loses(&self, check: &str) -> Result<()> {
        let found = in_doctor(&self.hosts[0])?;
        ensure!(
            found
                .iter()
                .any(|one| one.code == Code::TestPacketsLost && one.subject == check),
            "{found:#?}"
        );
        Ok(())
    }

    /// Waits until no chain is reported, and the packets of `weft doctor` arrive.
    fn wait_works(&self) -> Result<()> {
        let works = || {
            let problems = self.problems()?;
            ensure!(problems.is_empty(), "{problems:#?}");
            let doctor = self.hosts[0].weft(&["doctor"])?;
            ensure!(
                doctor.code == 0
                    && doctor.stdout.lines().any(|line| line.contains("can ping")
                        && line.ends_with(" on host2, and TCP passes")),
                "{}",
                doctor.stdout
            );
            Ok(true)
        };
        deadline::until_true("everything works", SOON, works).map(drop)
    }

    /// Waits for a problem with this chain whose commands begin with `start`, and runs them in the
    /// host's system.
    fn follow_advice(&self, chain: &str, start: &str) -> Result<()> {
        let is_it = |problem: &&Problem| {
            let first = problem.remedy.commands.first();
            problem.subject.starts_with(chain)
                && first.is_some_and(|first| first.to_string().starts_with(start))
        };
        let (problem, took) = deadline::until(chain, SOON, || {
            let problems = self.problems()?;
            problems
                .iter()
                .find(is_it)
                .cloned()
                .map(Some)
                .with_context(|| format!("{problems:#?}"))
        })?;
        println!("after {took:.1?}: {}: {}", problem.message, problem.remedy);
        for command in &problem.remedy.commands {
            self.system.run(&command.to_string())?;
        }
        self.wait_works()
            .with_context(|| format!("after {}", problem.remedy))
    }
}

#[test]
fn a_table_made_by_hand_is_named_and_the_command_helps() -> Result<()> {
    scenario(|fabric| {
        let site = Site::exposed(fabric)?;
        let closed = format!("policy drop; {ROUTERS}");
        for (family, hook, rules, chain) in [
            (
                "inet",
                "forward",
                "ct state established accept; ct status dnat accept; reject;",
                "first",
            ),
            (
                "ip",
                "forward",
                "policy drop; tcp dport { 22, 80-90 } accept;",
                "first",
            ),
            (
                "ip",
                "forward",
                "iifname weft oifname != weft counter jump ending;",
                "ending",
            ),
            (
                "ip6",
                "forward",
                "iifname vmap { eth0 : accept, * : goto ending };",
                "ending",
            ),
            ("inet", "input", &closed, "first"),
            ("ip", "input", "udp dport 6784 drop;", "first"),
            ("inet", "output", &closed, "first"),
            (
                "ip",
                "prerouting",
                "ip saddr { 10.32.0.0/11, 172.16.0.0/12 } jump ending;",
                "ending",
            ),
            ("bridge", "forward", "policy drop;", "first"),
            (
                "bridge",
                "input",
                "ether type arp accept; goto ending;",
                "ending",
            ),
        ] {
            site.system.run(&format!(
                "nft 'table {family} mine {{ chain ending {{ tcp dport 22 return; drop; }}; \
                 chain first {{ type filter hook {hook} priority 5; {rules} }}; }}'"
            ))?;
            site.follow_advice(&format!("chain {chain} in table {family} mine"), "nft")
                .context(rules.to_owned())?;
            site.system
                .run(&format!("nft delete table {family} mine"))?;
        }
        Ok(())
    })
}

fn iptables_is_named(program: &str) -> Result<()> {
    scenario(|fabric| {
        let site = Site::exposed(fabric)?;
        let input = ":INPUT DROP [0:0]\n\
             -A INPUT -m state --state ESTABLISHED -j ACCEPT\n\
             -A INPUT -p tcp --dport 6783 -j ACCEPT\n\
             -A INPUT -p udp -m multiport --dports 123,6781:6783 -j ACCEPT\n\
             -A INPUT -i lo -j ACCEPT";
        let forward =
            ":LAST - [0:0]\n-A FORWARD -j LAST\n-A LAST -i eth+ -j RETURN\n-A LAST -j REJECT";
        let program6 = program.replace("ip", "ip6");
        for (program, table, rules, chain) in [
            (program, "filter", input, "INPUT"),
            (program, "filter", forward, "LAST"),
            (
                program,
                "mangle",
                "-A OUTPUT -d 10.0.0.0/8 ! -o eth0 -j DROP",
                "OUTPUT",
            ),
            (&program6, "filter", forward, "LAST"),
        ] {
            site.system.run(&format!(
                "echo '*{table}\n{rules}\nCOMMIT' | {program}-restore -w"
            ))?;
            site.follow_advice(
                &format!("chain {chain} in table {table} of {program}"),
                program,
            )?;
            site.system.run(&format!(
                "{program} -w -P INPUT ACCEPT; {program} -w -t {table} -F"
            ))?;
        }
        Ok(())
    })
}

#[test]
fn a_chain_of_iptables_nft_is_named_and_the_command_helps() -> Result<()> {
    iptables_is_named("iptables-nft")
}

#[test]
fn a_chain_of_iptables_legacy_is_named_and_the_command_helps() -> Result<()> {
    iptables_is_named("iptables-legacy")
}

/// Rules of the kinds that Docker and kube-proxy write.
const DOCKER_AND_KUBE_PROXY: &str = "*filter
:FORWARD DROP [0:0]
:DOCKER - [0:0]
:DOCKER-USER - [0:0]
:KUBE-FIREWALL - [0:0]
:KUBE-SERVICES - [0:0]
-A INPUT -j KUBE-FIREWALL
-A OUTPUT -j KUBE-FIREWALL
-A FORWARD -m conntrack --ctstate NEW -j KUBE-SERVICES
-A FORWARD -m conntrack --ctstate INVALID -j DROP
-A FORWARD -m mark --mark 0x4000/0x4000 -j ACCEPT
-A FORWARD -j DOCKER-USER
-A FORWARD -j DOCKER
-A DOCKER-USER -j RETURN
-A DOCKER ! -i docker0 -o docker0 -j DROP
-A KUBE-FIREWALL ! -s 127.0.0.0/8 -d 127.0.0.0/8 -m conntrack \
  ! --ctstate RELATED,ESTABLISHED,DNAT -j DROP
-A KUBE-FIREWALL -m mark --mark 0x8000/0x8000 -j DROP
-A KUBE-SERVICES -d 10.96.0.1 -p tcp --dport 443 -j REJECT
COMMIT";

#[test]
fn rules_that_let_our_packets_pass_are_not_reported() -> Result<()> {
    scenario(|fabric| {
        let site = Site::exposed(fabric)?;
        for program in ["iptables-nft", "iptables-legacy"] {
            site.system.run(&format!(
                "echo '{DOCKER_AND_KUBE_PROXY}' | {program}-restore -w"
            ))?;
        }
        let harmless = [
            "policy drop; ct state established accept; iif weft accept;",
            "policy drop; ct state vmap { established : accept, invalid : drop }; iifname { weft, \
             lo } accept;",
            "policy drop; meta length > 0 accept;",
            "ip daddr . meta l4proto . th dport vmap { 10.96.0.1 . tcp . 443 : drop };",
            "ip saddr { 10.0.0.0/11, 10.48.0.0/12 } drop; limit rate over 100000/second drop;",
            "meta mark set 1;",
            "meta mark != 1 drop;",
        ];
        for (number, rules) in harmless.iter().enumerate() {
            site.system.run(&format!(
                "nft 'table inet mine {{ chain c{number} {{ type filter hook forward priority \
                 {number}; {rules} }}; }}'"
            ))?;
        }
        site.system.run(
            "nft 'table inet off { flags dormant; chain c { type filter hook input priority 0; \
             drop; }; }'",
        )?;
        site.wait_works()?;
        deadline::throughout("nothing is reported", Duration::from_secs(1), || {
            Ok(site.problems()?.is_empty())
        })
    })
}

#[test]
fn containers_resolve_behind_ufw_which_is_named_for_the_rest() -> Result<()> {
    scenario(|fabric| {
        let site = Site::exposed(fabric)?;
        site.system
            .run("ufw allow 6783; ufw allow 6784; ufw --force enable")?;
        site.wait_works()?;
        site.system.run("ufw default reject && ufw reload")?;
        site.wait_works()?;
        site.system.run("ufw default deny")?;
        site.system.run("ufw delete allow 6784")?;
        site.follow_advice("chain INPUT", "ufw prepend allow in to any port 6784")?;
        site.system.run("ufw route deny from 10.0.0.0/8")?;
        site.follow_advice("chain ufw-user-forward", "ufw route")
    })
}

const IS_TRUSTED: &str = "firewall-cmd --zone=trusted --query-interface=weft";

fn start_firewalld(system: &System) -> Result<Process> {
    let firewalld = system.start("firewalld --nofork --nopid --log-target console")?;
    system.wait("firewall-cmd --state")?;
    Ok(firewalld)
}

#[test]
fn firewalld_trusts_the_bridge_from_its_start_until_a_reset() -> Result<()> {
    scenario(|fabric| {
        let site = Site::new(fabric)?;
        let (system, from, to) = (
            &site.system,
            site.containers[0].netns(),
            site.containers[1].address(),
        );
        system.run("firewall-offline-cmd --add-port=6783/tcp --add-port=6783-6784/udp")?;
        let firewalld = start_firewalld(system)?;
        system.wait(IS_TRUSTED)?;
        wait_reaches(from, to, SOON)?;
        site.wait_works()?;

        system.run("firewall-cmd --reload")?;
        site.wait_works()?;
        drop(firewalld);
        let _firewalld = start_firewalld(system)?;
        system.wait(IS_TRUSTED)?;
        site.wait_works()?;

        site.hosts[0].expect(&["reset", "--yes"])?;
        ensure!(
            system
                .run("firewall-cmd --zone=trusted --list-interfaces")?
                .trim()
                .is_empty()
        );
        Ok(())
    })
}

#[test]
fn a_zone_that_the_administrator_has_chosen_stays_and_is_named() -> Result<()> {
    scenario(|fabric| {
        let site = Site::exposed(fabric)?;
        let _firewalld = start_firewalld(&site.system)?;
        site.system.wait(IS_TRUSTED)?;
        let settled = || Ok(!site.problems()?.iter().any(Problem::is_error));
        deadline::until_true("only the ports of routers are closed", SOON, settled)?;
        site.follow_advice("chain filter_", "firewall-cmd --zone=public --add-port")?;
        site.system
            .run("firewall-cmd --zone=work --change-interface=eth0")?;
        site.follow_advice("chain filter_", "firewall-cmd --zone=work --add-port")?;
        site.system.run(
            "firewall-cmd --permanent --zone=block --add-interface=weft; firewall-cmd --reload",
        )?;
        site.loses("names")?;
        site.follow_advice("chain filter_IN_block", "firewall-cmd --zone=trusted")
    })
}

#[test]
fn the_zone_of_the_package_admits_containers_without_a_call_by_the_router() -> Result<()> {
    scenario(|fabric| {
        let site = Site::exposed(fabric)?;
        let zone = concat!(env!("CARGO_MANIFEST_DIR"), "/../packages/weft-zone.xml");
        site.system
            .run(&format!("install -D {zone} /etc/firewalld/zones/weft.xml"))?;
        site.system
            .run("firewall-offline-cmd --add-port=6783/tcp --add-port=6783-6784/udp")?;
        let _firewalld = start_firewalld(&site.system)?;
        site.system
            .wait("firewall-cmd --zone=weft --query-interface=weft")?;
        site.wait_works()
    })
}

/// Checks that the machine of a routed LAN reaches a container, also after a reload of firewalld.
fn routes_beside_firewalld(has_package: bool) -> Result<()> {
    scenario(|fabric| {
        let mut site = Site::exposed(fabric)?;
        site.hosts[0].terminate()?;
        site.hosts[0].launch(&[
            "--ipv6-prefix=fd00:32::/96",
            "--routed-subnets=10.99.0.0/24",
        ])?;
        let machine = fabric.host("machine")?;
        machine.netns().ip(&format!(
            "route add default via {}",
            site.hosts[0].address()
        ))?;
        if has_package {
            let packages = concat!(env!("CARGO_MANIFEST_DIR"), "/../packages");
            site.system.run(&format!(
                "install -D {packages}/weft-zone.xml /etc/firewalld/zones/weft.xml"
            ))?;
            site.system.run(&format!(
                "install -D {packages}/weft-policy.xml /etc/firewalld/policies/to-weft.xml"
            ))?;
        }
        site.system
            .run("firewall-offline-cmd --add-port=6783/tcp --add-port=6783-6784/udp")?;
        let _firewalld = start_firewalld(&site.system)?;
        if !has_package {
            site.system.wait(IS_TRUSTED)?;
            site.follow_advice("chain filter_", "sh -c")?;
        }
        site.system.run("firewall-cmd --reload")?;
        wait_reaches(machine.netns(), site.containers[1].address(), SOON)?;
        site.wait_works()
    })
}

#[test]
fn the_policy_of_the_package_lets_firewalld_forward_from_a_routed_lan() -> Result<()> {
    routes_beside_firewalld(true)
}

#[test]
fn the_remedy_for_a_routed_lan_outlasts_a_reload_of_firewalld() -> Result<()> {
    routes_beside_firewalld(false)
}

#[test]
fn the_installer_of_the_daemonset_configures_firewalld_without_any_capability() -> Result<()> {
    scenario(|fabric| {
        let system = System::boot(fabric, &fabric.host("host1")?)?;
        let _firewalld = start_firewalld(&system)?;
        let weft = host::binary()?;
        let installer = system.start(&format!(
            "setpriv --bounding-set=-all {weft:?} cni install --stay --bin-dir=/run/bin \
             --conf-dir=/run/conf"
        ))?;
        system.wait(IS_TRUSTED)?;
        drop(installer);
        // A router in another network namespace is not on firewalld's host.
        system.run(&format!(
            "unshare --net {weft:?} reset --force; {IS_TRUSTED}"
        ))?;
        system
            .run(&format!("{weft:?} reset --force; ! {IS_TRUSTED}"))
            .map(drop)
    })
}
