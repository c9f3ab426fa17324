//! The baseline carries the entries on that only this build can read.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::Value;
use weft_tests::{Machine, deadline, scenario};

use crate::SOON;
use crate::builds::Builds;
use crate::checks::select;
use crate::stored::{STOP, install, persist, shell};

const SET_UP: &[(usize, &str)] = &[
    (0, "$weft init"),
    (1, "ssh host1 weft token --admin | $weft join -"),
    (0, "weft publish host1:25 smtp:25"),
    (0, "weft publish host1:27015-27020/udp game:27015"),
    (0, "weft egress smtp host1"),
    (0, "weft name nas 192.168.1.50"),
    (0, "weft name '*.apps.example' 192.168.1.60"),
    (
        0,
        "echo '{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy,
          metadata: {name: fence}, spec: {tier: Admin, priority: 1, subject: {namespaces: {}},
          egress: [{action: Deny, to: [{nodes: {}}]}]}}' | weft policy apply -",
    ),
];

fn entries(machine: &Machine) -> Result<BTreeSet<String>> {
    let listed: Value = machine.shell("weft -o json entries")?.parse()?;
    select(&listed["entries"], &["name", "value", "author"])
}

#[test]
fn the_entries_of_the_edge_pass_through_hosts_of_the_baseline() -> Result<()> {
    scenario(|fabric| {
        let Builds {
            running: old,
            other: new,
        } = &Builds::find(fabric)?;
        let machines = Machine::several(fabric, 3)?;
        for (host, line) in SET_UP {
            persist(&machines[*host], &new.weft, line)?;
        }
        let before = entries(&machines[0])?;
        ensure!(before.len() >= SET_UP.len() - 2, "{before:?}");
        let wait = |machine: &Machine| {
            let has_all = || Ok(entries(machine)? == before);
            deadline::until_true("it has all entries", SOON, has_all).map(drop)
        };
        wait(&machines[1])?;

        // The baseline reads them from its disk, and is the only source for a new host.
        // It is not ready with a policy that it cannot read, so its `init` fails.
        for machine in &machines[..2] {
            machine.shell(STOP)?;
        }
        for machine in &machines[..2] {
            let line = "$weft init; cmp $weft /proc/$(cat /var/lib/weft/lock)/exe";
            shell(machine, &old.weft, line)?;
        }
        let join = "ssh host1 weft token --admin | $weft join -";
        persist(&machines[2], &new.weft, join)?;
        wait(&machines[2])?;

        machines[2].shell(STOP)?;
        install(&machines, &[0, 1], new)?;
        machines[..2].iter().try_for_each(wait)
    })
}
