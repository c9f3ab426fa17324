//! A cluster with a CA: the secret alone is not enough to join, and a revoked peer is disconnected within seconds.
//!
//! ```text
//!   c1 ── host1 ──┬── host2 ── c2
//!         c3 ── host3   thief       the thief knows the secret
//! ```

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_tests::host::{attach_each, peer, settle, wait_all_on};
use weft_tests::traffic::{ping, wait_reaches};
use weft_tests::{Fabric, Host, deadline, scenario};

const SECOND: Duration = Duration::from_secs(1);
const SECRET: &str = "known to the thief";

/// The CA. It is on no host of the cluster: only its signed entries get there.
struct Ca {
    host: Host,
    key: PathBuf,
    public: String,
}

impl Ca {
    fn new(fabric: &Fabric) -> Result<Self> {
        let (host, key) = (fabric.host("ca")?, fabric.home().join("ca.key"));
        std::fs::write(&key, host.expect(&["ca", "generate"])?)?;
        let public = host.expect(&["ca", "public", path(&key)?])?.trim().to_owned();
        Ok(Self { host, key, public })
    }

    /// Signs an entry for the router with this key, and submits it to a router of the cluster.
    fn signs(&self, verb: &str, router: &str, told: &Host) -> Result<String> {
        let status = told.status()?;
        let cluster = status["cluster_id"].as_str().context("no cluster ID")?;
        let flags = ["--print", "--cluster-id", cluster, "--key-file", path(&self.key)?];
        let signed = self.host.expect(&[&["peer", verb, router], &flags[..]].concat())?;
        told.expect(&["peer", verb, signed.trim()])
    }
}

fn path(path: &Path) -> Result<&str> {
    path.to_str().context("a path of ours")
}

/// The public key of an unauthorized router, taken from the error message.
fn key_of(host: &Host) -> Result<String> {
    let told = |status: &Value| {
        let error = status["connections"][0]["error"].as_str()?;
        Some(error.split_once("weft peer authorize ")?.1.get(..64)?.to_owned())
    };
    let status = host.wait_status("it is refused", 10 * SECOND, |status| told(status).is_some())?;
    told(&status).context("no key")
}

/// Starts a host of a cluster with this CA.
fn launch(host: &mut Host, ca: &Ca, peers: &[&str]) -> Result<()> {
    let flags = ["--ca", ca.public.as_str(), "--range", "10.32.0.0/24", "--init", "consensus=1"];
    host.launch(&[&flags[..], peers].concat())
}

/// Three hosts that the CA has authorized.
fn cluster(fabric: &Fabric, ca: &Ca) -> Result<Vec<Host>> {
    let mut hosts = fabric.hosts(3)?;
    let first = hosts[0].address().to_string();
    for host in &mut hosts {
        host.set_secret(SECRET);
    }
    launch(&mut hosts[0], ca, &[])?;
    hosts[0].wait_ready()?;
    // The first host has no peer to submit to, so it authorizes itself with the CA key.
    hosts[0].expect(&["peer", "authorize", "--key-file", path(&ca.key)?])?;
    for host in &mut hosts[1..] {
        launch(host, ca, &[&first])?;
    }
    for at in [1, 2] {
        let key = key_of(&hosts[at])?;
        ca.signs("authorize", &key, &hosts[0])?;
    }
    settle(&mut hosts)?;
    Ok(hosts)
}

#[test]
fn only_authorized_routers_join_and_a_revoked_one_is_out_for_ever() -> Result<()> {
    scenario(|fabric| {
        let ca = Ca::new(fabric)?;
        let mut hosts = cluster(fabric, &ca)?;
        let first = hosts[0].address().to_string();
        let containers = attach_each(fabric, &hosts)?;
        wait_all_on(&hosts, "sleeve")?;
        wait_reaches(containers[0].netns(), containers[2].address(), 5 * SECOND)?;

        let mut thief = fabric.host("thief")?;
        thief.set_secret(SECRET);
        thief.launch(&["--range", "10.32.0.0/24", &first, &hosts[1].address().to_string()])?;
        key_of(&thief)?;
        ensure!(hosts.iter().all(|host| host.status().is_ok_and(|status| peer(&status, "thief").is_none())));
        let removed = hosts[2].weft(&["peer", "remove", "--force", "host2"])?;
        ensure!(removed.code == 1 && removed.stderr.contains("weft peer revoke"), "{removed:?}");

        let name = hosts[2].peer_name()?;
        let said = hosts[1].expect(&["peer", "revoke", "--key-file", path(&ca.key)?, "host3"])?;
        ensure!(said.contains("host3") && said.contains(&name), "{said}");
        for host in &hosts[..2] {
            host.wait_status("host3 is gone and owns nothing", 3 * SECOND, |status| {
                let owners = status["ipam"]["owners"].as_array().cloned().unwrap_or_default();
                peer(status, "host3").is_none() && owners.iter().all(|owner| owner["peer"] != name.as_str())
            })?;
        }
        let answered = ping(containers[0].netns(), containers[2].address(), 2, 56)?.received;
        ensure!(answered == 0, "its container is still heard");
        // Its address is freed, and it cannot rejoin even after losing its state.
        let address = containers[2].address();
        hosts[1].expect(&["ipam", "claim", "--id", "heir", "--timeout", "5s", &address.to_string()])?;
        hosts[2].terminate()?;
        std::fs::remove_file(hosts[2].state_dir().join("directory"))?;
        launch(&mut hosts[2], &ca, &[&first])?;
        hosts[2].wait_status("it is refused", 10 * SECOND, |status| {
            status["connections"][0]["error_code"] == "revoked"
        })?;
        weft_tests::problems::wait_problem(&hosts[2], weft_api::Code::NotAuthorized)?;
        wait_reaches(containers[0].netns(), containers[1].address(), 3 * SECOND).map(drop)
    })
}

#[test]
fn a_dead_host_is_removed_without_the_ca_once_most_routers_have_lost_it_for_half_a_minute() -> Result<()> {
    scenario(|fabric| {
        let ca = Ca::new(fabric)?;
        let mut hosts = cluster(fabric, &ca)?;
        let containers = attach_each(fabric, &hosts)?;
        let (name, address) = (hosts[2].peer_name()?, containers[2].address().to_string());
        hosts[2].kill()?;
        hosts[0].wait_reaches(&["host2"], 10 * SECOND)?;
        let early = hosts[0].weft(&["peer", "remove", "host3"])?;
        ensure!(early.code == 4 && early.stderr.contains("for 30 s"), "{early:?}");
        deadline::until_true("it is removed", 90 * SECOND, || {
            deadline::pause(SECOND);
            Ok(hosts[0].weft(&["peer", "remove", "host3"])?.code == 0)
        })?;
        hosts[1].wait_status("host3 is gone and owns nothing", 15 * SECOND, |status| {
            peer(status, "host3").is_none() && !status["ipam"]["owners"].to_string().contains(&name)
        })?;
        hosts[1].expect(&["ipam", "claim", "--id", "heir", "--timeout", "5s", &address])?;
        // It returns with its old state, and keeps only the address of its container, whose lease is the older.
        let first = hosts[0].address().to_string();
        launch(&mut hosts[2], &ca, &[&first])?;
        hosts[2].wait_status("it has given up its share", 20 * SECOND, |status| {
            // It has only its new block, which is at most half of what a peer has free, and that address.
            status["ipam"]["owned"].as_u64().is_some_and(|owned| owned <= 65)
                && status["attachments"][0]["state"] == "ok"
        })?;
        hosts[1].wait_status("the younger lease has lost", 20 * SECOND, |status| {
            status["ipam"]["duplicates"][0]["settlement"] == "unmanaged"
        })?;
        Ok(())
    })
}
