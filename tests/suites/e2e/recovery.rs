//! What a router gets back from its peers after a lost or older state, and what it has on disk to
//! find them.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weft_tests::policies::file::{WEB, apply, two_hosts};
use weft_tests::traffic::{reaches, wait_reaches};
use weft_tests::{Host, deadline, host, scenario};

use super::policy_gaps::shell;
use super::policy_permits::{CUT, HEAL, lose_state};

const LIMIT: Duration = Duration::from_secs(60);

/// Waits until `peer` has received this name of a container.
fn wait_known(peer: &Host, name: &str) -> Result<()> {
    let is_known = || {
        Ok(peer
            .expect(&["status", "names", "-o", "json"])?
            .contains(&format!("\"{name}\"")))
    };
    deadline::until_true("the peer has the name", LIMIT, is_known).map(drop)
}

fn wait_open_as(host: &Host, name: &str) -> Result<Value> {
    host.wait_status("the container is open and has its name", LIMIT, |status| {
        status["attachments"][0]["names"] == json!([name])
            && status["policies"]["closed"] == json!([])
    })
}

#[test]
fn names_come_back_after_a_lost_state_a_lost_identity_and_starts_without_a_peer() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, [web, _front, other]) = two_hosts(fabric)?;
        let peer = hosts[1].address().to_string();
        apply(fabric, &hosts[1], WEB)?;
        wait_known(&hosts[1], "web")?;
        for keeps_identity in [true, false] {
            lose_state(&mut hosts[0])?;
            if !keeps_identity {
                std::fs::remove_dir_all(hosts[0].state_dir())?;
            }
            // These starts raise the incarnation above that of the former record.
            shell(&hosts[0], CUT)?;
            for _ in 0..3 {
                hosts[0].launch(&[&peer])?;
                hosts[0].wait_answers()?;
                hosts[0].kill()?;
            }
            shell(&hosts[0], HEAL)?;
            hosts[0].launch(&[&peer])?;
            wait_open_as(&hosts[0], "web")?;
            wait_reaches(web.netns(), other.address(), LIMIT)?;
            ensure!(!reaches(other.netns(), web.address())?);
            wait_known(&hosts[1], "web")?;
        }
        Ok(())
    })
}

/// Any member can copy a lease from another's record. This test copies it from the host veth
/// instead.
#[test]
fn recovery_takes_no_name_from_a_strangers_record() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        host::mesh(&mut hosts, &[])?;
        // Of two equal leases, that of the lower peer name wins.
        hosts.sort_by_cached_key(|host| host.peer_name().ok());
        let [owner, stranger, witness] = &mut hosts[..] else {
            anyhow::bail!("three hosts")
        };
        let [mut web, mut copy] = [fabric.container("web")?, fabric.container("copy")?];
        let address = owner.attach_with(&mut web, &["--id", "web", "--name", "web"])?;
        wait_known(witness, "web")?;
        stranger.allocated("synced")?;
        let veths: Value =
            serde_json::from_str(&owner.netns().ip("-json link show master weft type veth")?)?;
        let mut veths = veths.as_array().into_iter().flatten();
        let veth = veths
            .find(|veth| veth["ifalias"].to_string().contains("/link@"))
            .context("no host veth")?;
        let [name, mac, group, alias] =
            ["ifname", "address", "group", "ifalias"].map(|key| &veth[key]);
        let inner_mac = &owner.status()?["attachments"][0]["mac"];
        let netns = copy.netns().name();

        stranger.terminate()?;
        std::fs::remove_file(stranger.state_dir().join("directory"))?;
        shell(stranger, CUT)?;
        let forge = format!(
            "set -e; ip link add {name} address {mac} group {group} \
              type veth peer name eth0 address {inner_mac} netns {netns}
            ip link set {name} alias {alias} master weft up
            ip -n {netns} addr add {address}/12 dev eth0; ip -n {netns} link set eth0 up"
        );
        shell(stranger, &forge)?;
        let peer = witness.address().to_string();
        stranger.launch(&[&peer])?;
        stranger.wait_status("it has adopted the copy", LIMIT, |status| {
            status["attachments"][0].is_object()
        })?;
        stranger.attach_with(&mut copy, &["--id", "web", "--name", "renamed"])?;
        let mut marker = fabric.container("marker")?;
        stranger.attach_with(&mut marker, &["--name", "marker"])?;
        shell(stranger, HEAL)?;
        wait_known(witness, "marker")?;
        stranger.kill()?;

        owner.kill()?;
        std::fs::remove_dir_all(owner.state_dir())?;
        owner.launch(&[&peer])?;
        wait_open_as(owner, "web").map(drop)
    })
}

#[test]
fn a_container_that_was_renamed_after_a_backup_keeps_its_later_identity() -> Result<()> {
    scenario(|fabric| {
        let (mut hosts, [mut web, ..]) = two_hosts(fabric)?;
        let state = hosts[0].state_dir().display().to_string();
        // The copy has the incarnation of the last run, so the next start looks like any other.
        hosts[0].freeze()?;
        shell(&hosts[0], &format!("cp -a {state} {state}.copy"))?;
        hosts[0].thaw()?;
        hosts[0].attach_with(&mut web, &["--name", "shop", "--label", "tier=back"])?;
        wait_known(&hosts[1], "shop")?;
        hosts[0].kill()?;
        shell(
            &hosts[0],
            &format!("rm -r {state} && mv {state}.copy {state}"),
        )?;
        hosts[0].launch(&[])?;
        let status = wait_open_as(&hosts[0], "shop")?;
        ensure!(
            status["attachments"][0]["labels"] == json!({"tier": "back"}),
            "{status:#}"
        );
        Ok(())
    })
}

#[test]
fn a_founder_that_is_killed_at_once_remembers_who_has_joined_and_who_was_removed() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        let founder = hosts[0].address().to_string();
        hosts[0].launch(&[])?;
        hosts[0].found()?;
        hosts[1].launch(&[&founder])?;
        hosts[2].launch(&[&founder])?;
        hosts[0].wait_reaches(&["host2", "host3"], LIMIT)?;
        // This reply waits for every write that is due.
        hosts[0].allocated("first")?;
        Host::kill_all(&mut hosts)?;
        hosts[0].launch(&[])?;
        hosts[0].wait_answers()?;
        let connections = hosts[0].status()?["connections"].to_string();
        ensure!(
            hosts[1..]
                .iter()
                .all(|peer| connections.contains(&peer.address().to_string())),
            "{connections}"
        );

        hosts[0].expect(&["peer", "remove", "--force", "host3"])?;
        hosts[0].kill()?;
        hosts[0].launch(&[])?;
        hosts[0].wait_answers()?;
        let status = hosts[0].status()?;
        ensure!(
            host::peer(&status, "host2").is_some() && host::peer(&status, "host3").is_none(),
            "{status:#}"
        );
        Ok(())
    })
}
