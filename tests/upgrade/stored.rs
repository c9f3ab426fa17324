//! A cluster that one build's own `weft init` and `weft join` have set up, with every kind of thing
//! that a user of the baseline can store. Hosts change their build as the guide says: by that
//! build's `weft init`.
//!
//! host1 and host2 are admins, and host3 is a member. host4 comes and goes.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weft_tests::{Machine, deadline, scenario};

use crate::SOON;
use crate::builds::{Build, Builds};
use crate::checks::{select, wait_unchanged};

const POLICY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy,
  metadata: {name: db}, spec: {podSelector: {matchLabels: {tier: data}},
  ingress: [{from: [{podSelector: {matchLabels: {name: web}}}]}]}}";

/// Stops a router, and waits for its end.
const STOP: &str = "lock=/var/lib/weft/lock; kill $(cat $lock); flock $lock true";

/// The commands that store something, each with the index of its host.
const SET_UP: &[(usize, &str)] = &[
    (
        0,
        "$weft init --ipv6-prefix fd00:32::/96 --trusted-subnets 192.0.2.0/24 --mtu 1400",
    ),
    (0, "echo \"$policy\" | weft policy apply -"),
    (0, "weft secret rotate"),
    (0, "weft secret retire"),
    (
        1,
        "ssh host1 weft token --admin | $weft join - --trusted-subnets 192.0.2.0/24",
    ),
    (
        2,
        "ip route replace 198.51.100.0/24 dev eth0
        ssh host1 weft token | $weft join - --routed-subnets 198.51.100.0/24",
    ),
    (3, "ssh host1 weft token | $weft join -"),
    (0, "weft route 198.51.100.0/24 host3"),
    (0, "weft peer remove --force host4"),
    (0, "weft token --reusable --ttl 30d >/root/reusable"),
    (
        0,
        "weft token revoke $(weft token -o json | tee /root/revoked | jq -r .id)",
    ),
    (0, "ip netns add web; weft attach web --name web --name www"),
    (0, "weft ipam claim --id claimed 10.32.0.77"),
    (1, "weft ipam allocate --id allocated"),
    (1, "weft expose"),
    (1, "weft peer add 192.0.2.3"),
    (1, "ip netns add stranger; weft attach stranger"),
    (
        2,
        "ip netns add db; weft attach db --address 10.32.0.5 --label tier=data",
    ),
    (0, "weft publish 192.0.2.50:80 web:8080"),
    (1, "weft egress db 192.0.2.51"),
    (0, "weft publish 192.0.2.50:5000-5010/udp web:6000"),
    (0, "weft publish host2:25 web:2525"),
    (1, "weft publish host3:27015-27020/udp db:27015"),
    (0, "weft egress web host2"),
    (0, "weft name nas 192.168.1.50"),
    (1, "weft name '*.apps.example' 192.168.1.60"),
    (
        0,
        "echo '{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy,
          metadata: {name: fence}, spec: {tier: Admin, priority: 1, subject: {namespaces: {}},
          egress: [{action: Deny, to: [{nodes: {}}]}]}}' | weft policy apply -",
    ),
    (1, "weft init --flow-cache false"),
];

/// What this build refuses, but must keep.
const ONLY_THE_BASELINE: &[(usize, &str)] = &[(
    0,
    "echo '{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy,
      metadata: {name: host-bits}, spec: {tier: Admin, priority: 2, subject: {namespaces: {}},
      egress: [{action: Deny, to: [{networks: [203.0.113.5/24]}]}]}}' | weft policy apply -",
)];

/// What shows the stored things: a command, the list in its JSON, and the keys that must stay.
const LISTS: &[(&str, &str, &[&str])] = &[
    (
        "status",
        "/attachments",
        &["id", "mac", "addresses", "names", "labels", "state"],
    ),
    ("status", "/peers", &["name", "nickname", "role"]),
    ("status names", "", &["names", "addresses", "peer"]),
    // An admin that binds an entry of the baseline to its peer becomes its author.
    ("entries", "/entries", &["name", "value"]),
    ("publish", "/published", &["address", "port", "to"]),
    ("egress", "/egress", &["address", "name"]),
    ("route", "/routes", &["subnet", "host"]),
    ("token list", "/tokens", &["id", "state", "expires"]),
];
/// The values of the status that must stay.
const VALUES: [&str; 8] = [
    "/peer/name",
    "/peer/role",
    "/peer/bridge_addresses",
    "/peer/site",
    "/cluster_id",
    "/exposed",
    "/mtu",
    "/ipam/used",
];

pub(crate) fn shell(machine: &Machine, weft: &Path, line: &str) -> Result<String> {
    let weft = weft.display();
    let script = format!("set -o pipefail; weft={weft} policy='{POLICY}'; {line}");
    machine.run(&script, "")?.success(line)
}

/// Repeats a command until the cluster is ready for it.
pub(crate) fn persist(machine: &Machine, weft: &Path, line: &str) -> Result<()> {
    deadline::until(line, SOON, || shell(machine, weft, line).map(Some)).map(drop)
}

/// What a host shows of the stored things, by the command that shows them.
type Stored = BTreeMap<String, Value>;

fn stored_on_members(machines: &[Machine]) -> Result<Vec<Stored>> {
    machines[..3].iter().map(stored).collect()
}

fn stored(machine: &Machine) -> Result<Stored> {
    let read = |command: &str| -> Result<Value> {
        Ok(machine.shell(&format!("weft -o json {command}"))?.parse()?)
    };
    let at = |document: &Value, path: &str| {
        let found = document.pointer(path).cloned();
        found.with_context(|| format!("no {path} in {document}"))
    };
    let mut stored = BTreeMap::new();
    for (command, path, keys) in LISTS {
        let list = select(&at(&read(command)?, path)?, keys)?;
        stored.insert(format!("{command} {path}"), json!(list));
    }
    let status = read("status")?;
    for path in VALUES {
        stored.insert(path.to_owned(), at(&status, path)?);
    }
    let files = "cat /etc/weft/weft.toml; sha256sum /etc/weft/secret /var/lib/weft/identity";
    for command in [files, "weft policy export", "weft status targets"] {
        stored.insert(command.to_owned(), machine.shell(command)?.into());
    }
    Ok(stored)
}

/// Checks that the stored things are also in effect.
fn check_effects(machines: &[Machine], weft: &Path) -> Result<()> {
    let ping = "ping -c 1 -W 1";
    let resolves =
        |name, address| format!("ip netns exec web getent ahostsv4 {name} | grep {address}");
    for (host, line) in [
        (0, format!("ip netns exec web {ping} db")),
        (0, format!("ip netns exec web {ping} fd00:32::10.32.0.5")),
        (0, "ip route get 198.51.100.9 | grep weft".to_owned()),
        (0, "weft ipam lookup --id claimed".to_owned()),
        (0, format!("! ip netns exec web {ping} 192.0.2.2")),
        (0, resolves("nas", "192.168.1.50")),
        (0, resolves("shop.apps.example", "192.168.1.60")),
        (1, "weft ipam lookup --id allocated".to_owned()),
        (1, format!("ip netns exec stranger {ping} www")),
        (1, format!("! ip netns exec stranger {ping} 10.32.0.5")),
    ] {
        persist(&machines[host], weft, &line)?;
    }
    Ok(())
}

/// Gives these hosts a build. If they are several, all routers stop before the first one starts, so
/// that no peer can return what a router fails to read.
pub(crate) fn install(machines: &[Machine], hosts: &[usize], build: &Build) -> Result<()> {
    if hosts.len() > 1 {
        for &host in hosts {
            machines[host].shell(STOP)?;
        }
    }
    for &host in hosts {
        let line = "$weft init && cmp $weft /proc/$(cat /var/lib/weft/lock)/exe";
        shell(&machines[host], &build.weft, line)?;
    }
    Ok(())
}

/// With `build`, host4 stays locked out, and then joins anew with a token of the baseline.
fn check_admission(host4: &Machine, build: &Build) -> Result<()> {
    let run = |line| shell(host4, &build.weft, line);
    let peers = "ssh host1 weft peer list -o json | jq -e 'all(.nickname != \"host4\")'";
    persist(host4, &build.weft, peers).context("the removed host is back")?;
    host4.lose_disk()?;
    let refused = run("ssh host1 jq -r .token /root/revoked | $weft join -");
    ensure!(
        refused
            .as_ref()
            .is_err_and(|error| format!("{error:#}").contains("revoked")),
        "a revoked token gives {refused:?}"
    );
    run("ssh host1 cat /root/reusable | $weft join - && weft uninstall --yes").map(drop)
}

/// Sets the cluster up with a build, and returns what its hosts have stored once they agree.
fn set_up(machines: &[Machine], build: &Build, lines: &[(usize, &str)]) -> Result<Vec<Stored>> {
    for (host, line) in lines {
        persist(&machines[*host], &build.weft, line)?;
    }
    check_effects(machines, &build.weft)?;
    let (found, _) = deadline::until("the hosts agree", SOON, || {
        let found = stored_on_members(machines)?;
        let agree = |key: &str| found.iter().all(|host| host[key] == found[0][key]);
        let is_settled = agree("entries /entries") && agree("status names ");
        Ok((is_settled && stored_on_members(machines)? == found).then_some(found))
    })?;
    Ok(found)
}

/// Changes the builds of some hosts in each step, which must change nothing that is stored.
fn switch(machines: &[Machine], before: &[Stored], steps: &[(&[usize], &Build)]) -> Result<()> {
    let now = || stored_on_members(machines);
    for (hosts, build) in steps {
        install(machines, hosts, build)
            .and_then(|()| wait_unchanged("the hosts have what they had", before, now))
            .and_then(|()| check_effects(machines, &build.weft))
            .with_context(|| format!("after {hosts:?} have changed to {}", build.name))?;
    }
    Ok(())
}

#[test]
fn everything_that_the_baseline_has_stored_outlasts_upgrades_and_rollbacks() -> Result<()> {
    scenario(|fabric| {
        let Builds {
            running: old,
            other: new,
        } = &Builds::find(fabric)?;
        let machines = Machine::several(fabric, 4)?;
        let before = set_up(&machines, old, &[SET_UP, ONLY_THE_BASELINE].concat())?;
        let steps: [(&[usize], &Build); 8] = [
            (&[2], new),
            (&[0], new),
            (&[1], new),
            (&[0, 1, 2], old),
            (&[0, 1, 2], new),
            (&[0], old),
            (&[2], old),
            (&[1], old),
        ];
        switch(&machines, &before, &steps)?;

        // The newcomer has the other build than the admin that lets it in.
        check_admission(&machines[3], new)?;
        install(&machines, &[0], new)?;
        check_admission(&machines[3], old)
    })
}

#[test]
fn the_baseline_reads_the_same_things_if_this_build_has_stored_them() -> Result<()> {
    scenario(|fabric| {
        let Builds {
            running: old,
            other: new,
        } = &Builds::find(fabric)?;
        let machines = Machine::several(fabric, 4)?;
        let before = set_up(&machines, new, SET_UP)?;
        switch(&machines, &before, &[(&[0, 1, 2], old), (&[0, 1, 2], new)])
    })
}
