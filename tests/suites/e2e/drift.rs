//! Whatever another program deletes of Weft's routes, routing rules, VIPs, tc filters and sysctls
//! comes back, and what belongs to others stays. The oracle is what `ip`, `tc` and `sysctl` listed
//! before.
//!
//! ```text
//!   LAN with a VIP ── host1, with `web` and a VPN ── host2 ── routed subnet
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use weft_tests::host::first_address;
use weft_tests::{Fabric, Machine, deadline, scenario, seeds};

/// Two resyncs.
const LIMIT: Duration = Duration::from_secs(65);
const POLICY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: a},
  spec: {podSelector: {}, ingress: [{}]}}";
/// Tailscale's rule, with an exit node.
const VPN: &str = "set -e; ip link add vpn0 up type veth peer vpn1; ip link set vpn1 up
    ip route add throw 192.0.2.0/24 table 52
    for ip in 'ip -4' 'ip -6'; do
        $ip route add default dev vpn0 table 52; $ip rule add priority 5270 lookup 52
    done";
/// Objects of other programs, as close to Weft's as they can be.
const FOREIGN: &str = "set -e
    for table in $(ip rule | grep -oE 'lookup [0-9]{9,}' | cut -c8- | sort -u); do
        ip route add unreachable 203.0.113.0/24 table $table
        ip rule add priority 678 from 203.0.113.1 lookup $table
    done
    tc filter add dev weft ingress pref 7 handle 9 bpf da bytecode '1,6 0 0 4294967295'";
/// Prints a line for each object, which is also the command that deletes it.
const OBJECTS: &str = r#"
    for ip in 'ip -4' 'ip -6'; do
        $ip route show table all | grep -E 'table [0-9]{9,}|metric [0-9]{10}' |
            sed -E "s/ (onlink|linkdown|pref medium)//g; s/^/$ip route del /"
        $ip rule | grep -vE '^(0|32766|32767):' |
            sed -E "s/^([0-9]+):\s/$ip rule del priority \1 /; s/ \[.*\]//"
    done
    ip -4 -o address show dev lan | awk '/ deprecated / { print "ip address del", $4, "dev lan" }'
    for link in $(ip -o link | awk -F '[:@ ]+' '{ print $2 }'); do for hook in ingress egress; do
        tc filter show dev $link $hook | grep -oE 'pref 7 bpf .*handle \w+' |
            awk -v del="tc filter del dev $link $hook pref 7 handle" \
                '{ print del, $NF, "bpf # place", $NF == "0x9" ? 0 : ++place }'
    done; done
    sysctl net.ipv4.conf.weft.forwarding | sed -n 's/\(.*\) = 1/sysctl -w \1=0/p'"#;

fn objects(host: &Machine) -> Result<BTreeSet<String>> {
    Ok(host.shell(OBJECTS)?.lines().map(str::to_owned).collect())
}

fn is_foreign(object: &str) -> bool {
    let marks = ["203.0.113.", "priority 5270", "handle 0x9 "];
    marks.iter().any(|mark| object.contains(mark))
}

fn wait_route(host: &Machine, query: &str, expected: &str) -> Result<()> {
    deadline::until(&format!("{query} leads to {expected}"), LIMIT, || {
        let route = host.shell(&format!("ip route get {query}"))?;
        ensure!(route.contains(expected), "{route}");
        Ok(Some(()))
    })
    .map(drop)
}

fn has_plan(host: &Machine) -> Result<bool> {
    Ok(!host.shell("./weft doctor --plan")?.contains("nothing"))
}

fn delete_at_random(fabric: &Fabric, seed: u64) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    let machines = Machine::several(fabric, 2)?;
    let [host, peer] = [0, 1].map(|at| &machines[at]);
    for (machine, address) in [(host, "192.168.11.1/24"), (peer, "192.168.12.1/24")] {
        machine.shell("ip link add lan up type veth peer lan1; ip link set lan1 up")?;
        machine.shell(&format!("ip address add {address} dev lan"))?;
    }
    host.shell("./weft init --ipv6-prefix fd00:32::/96 && ./weft expose")?;
    peer.shell("ssh host1 weft token --admin | ./weft join - --routed-subnets 192.168.12.0/24")?;
    host.shell("ip netns add web && ./weft attach web --name web")?;
    host.shell(&format!("echo '{POLICY}' | ./weft policy apply -"))?;
    host.shell("./weft egress web 192.168.11.50")?;
    host.shell(VPN)?;
    let kinds = [
        "priority 678 ",
        "priority 680 ",
        "priority 5269 ",
        "priority 32765 ",
        "via 10.",
        "throw default",
        "ip address",
        "tc filter",
        "sysctl",
    ];
    deadline::until("the host has each kind of object", LIMIT, || {
        let all = objects(host)?;
        let has = |kind: &&str| all.iter().any(|one| one.contains(kind));
        ensure!(kinds.iter().all(has) && !has_plan(host)?, "{all:#?}");
        Ok(Some(()))
    })?;
    host.shell(FOREIGN)?;

    let before = objects(host)?;
    for share in [0.1, 0.5] {
        let ours = before.iter().filter(|one| !is_foreign(one));
        let chosen = Vec::from_iter(ours.filter(|_| rng.random_bool(share)).cloned());
        let script = format!("set -e\n{}", chosen.join("\n"));
        // The router must not repair anything before all is deleted.
        host.shell("kill -STOP $(cat /var/lib/weft/lock)")?;
        let deleted = host.shell(&script);
        host.shell("kill -CONT $(cat /var/lib/weft/lock)")?;
        deleted?;

        let mut unplanned = BTreeSet::new();
        deadline::until("all is back", LIMIT, || {
            let missing = &before - &objects(host)?;
            let has_plan = has_plan(host)?;
            let after = objects(host)?;
            if !has_plan {
                unplanned.extend(&missing - &after);
            }
            let differences = &before ^ &after;
            ensure!(differences.is_empty() && !has_plan, "{differences:#?}");
            Ok(Some(()))
        })?;
        ensure!(unplanned.is_empty(), "the plan has omitted {unplanned:#?}");
    }

    host.shell("./weft reset --force")?;
    let mut foreign = before;
    foreign.retain(|one| is_foreign(one) && !one.starts_with("tc"));
    let differences = &foreign ^ &objects(host)?;
    ensure!(differences.is_empty(), "after a reset: {differences:#?}");
    Ok(())
}

#[test]
fn deleted_objects_return_and_foreign_ones_stay() -> Result<()> {
    for seed in seeds(0..1) {
        scenario(|fabric| delete_at_random(fabric, seed)).context(format!("seed {seed}"))?;
    }
    Ok(())
}

#[test]
fn a_vpn_keeps_all_of_the_range_that_no_container_uses() -> Result<()> {
    scenario(|fabric| {
        let machines = Machine::several(fabric, 1)?;
        let host = &machines[0];
        host.shell("./weft init --ipv6-prefix fd00:32::/96 && ./weft expose")?;
        let app = first_address(&host.shell("ip netns add app && ./weft attach app")?)?;
        host.shell("ip rule add priority 2000 fwmark 7 prohibit")?;
        let before = host.shell("ip rule; ip -6 rule")?;

        host.shell(VPN)?;
        wait_route(host, &app.to_string(), "dev weft")?;
        wait_route(host, &format!("fd00:32::{app}"), "dev weft")?;
        wait_route(host, "10.37.0.200", "dev vpn0")?;
        host.shell(&format!("ping -c 1 -W 5 {app} && ./weft status --wait"))?;
        ensure!(host.shell(&format!("ip route get {app} mark 7")).is_err());

        host.shell("ip netns add db && ./weft attach db --address 10.37.0.1")?;
        wait_route(host, "10.37.0.1", "dev weft")?;
        host.shell("ip rule del priority 5270; ip -6 rule del priority 5270")?;
        deadline::until_true("the rules are as before", LIMIT, || {
            Ok(host.shell("ip rule; ip -6 rule")? == before)
        })
        .map(drop)
    })
}
