//! Runs the recipes that `SECURITY.md` refers to, line by line from `docs/key-rotation.md`.
//!
//! ```text
//!   web ── host1 ──┬── host2 ── other        a policy isolates web
//!                host3                       joins later, and is compromised
//! ```

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weft_tests::host::binary;
use weft_tests::policies::file::{WEB, apply};
use weft_tests::problems::{Code, wait_ended, wait_problem};
use weft_tests::traffic::{reaches, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, scenario};

const GUIDE: &str = include_str!("../../../docs/key-rotation.md");
const SECURITY: &str = include_str!("../../../SECURITY.md");
const SOON: Duration = Duration::from_secs(30);
/// The exit code of a command that is safe to try again.
const NOT_NOW: i32 = 4;

const ROTATE_SECRET: &str = "Rotate the cluster secret";
const REPLACE_SECRET: &str = "Replace the secret at once";
const REPLACE_CA: &str = "Add or replace the CA key";
const REMOVE_CA: &str = "Remove the CA";
const REVOKE_HOST: &str = "Revoke a compromised host";
const REMOVE_HOST: &str = "Remove a compromised host";

/// The sections of the guide, each with its title and its blocks of commands.
fn sections() -> impl Iterator<Item = (&'static str, Vec<&'static str>)> {
    let sections = GUIDE.split("\n## ").skip(1).filter_map(|section| section.split_once('\n'));
    sections.map(|(title, text)| {
        (title, text.split("```").filter_map(|part| part.strip_prefix("console")).collect())
    })
}

fn blocks(title: &str) -> Result<Vec<&'static str>> {
    Ok(sections().find(|(found, _)| *found == title).with_context(|| format!("no section '{title}'"))?.1)
}

/// Two trusted hosts, each with a directory that stands for its `/etc/weft`.
struct Cluster<'a> {
    fabric: &'a Fabric,
    hosts: Vec<Host>,
    web: Container,
    other: Container,
}

impl<'a> Cluster<'a> {
    /// Starts the cluster with a policy, a published service and an egress address. Also returns the third host.
    fn new(fabric: &'a Fabric) -> Result<(Self, Host)> {
        let mut hosts = fabric.hosts(3)?;
        let third = hosts.pop().context("three hosts")?;
        let secret = third.expect(&["secret", "generate"])?;
        let mut cluster =
            Self { fabric, hosts, web: fabric.container("web")?, other: fabric.container("other")? };
        for at in 0..2 {
            let etc = cluster.etc(at);
            fs::create_dir(&etc)?;
            fs::write(etc.join("secret"), &secret)?;
            fs::write(etc.join("weft.toml"), format!("peers = ['{}']\n", cluster.hosts[1 - at].address()))?;
            launch(&mut cluster.hosts[at], &etc)?;
        }
        cluster.hosts.iter_mut().try_for_each(|host| host.wait_ready().map(drop))?;
        cluster.hosts[0].attach_with(&mut cluster.web, &["--name", "web"])?;
        cluster.hosts[1].attach_with(&mut cluster.other, &["--name", "other"])?;
        wait_reaches(cluster.other.netns(), cluster.web.address(), SOON)?;
        apply(fabric, &cluster.hosts[0], WEB)?;
        cluster.hosts[0].expect(&["publish", "10.99.0.50:80", "web:80"])?;
        cluster.hosts[0].expect(&["egress", "billing", "10.99.0.51"])?;
        cluster.hosts.iter().try_for_each(|host| wait_entries(host, &[], false))?;
        Ok((cluster, third))
    }

    fn etc(&self, at: usize) -> PathBuf {
        self.fabric.home().join(format!("etc{at}"))
    }

    fn follow(&mut self, title: &str) -> Result<()> {
        blocks(title)?.into_iter().try_for_each(|block| self.run(block, true))?;
        self.check_policy()
    }

    /// Runs a block of commands. In a rolling restart, the policy is checked after each router.
    fn run(&mut self, block: &str, is_rolling: bool) -> Result<()> {
        for (prompt, line) in block.lines().filter_map(|line| line.trim().split_once(" # ")) {
            for at in if prompt == "each" { 0..2 } else { 0..1 } {
                if line == "systemctl reload weft" {
                    super::reload::hang_up(&mut self.hosts[at])?;
                    continue;
                }
                if line != "systemctl restart weft" {
                    self.shell(at, line)?;
                    continue;
                }
                let etc = self.etc(at);
                self.hosts[at].terminate()?;
                launch(&mut self.hosts[at], &etc)?;
                self.hosts[at].wait_status("it has started", SOON, |_| true)?;
                if is_rolling {
                    self.check_policy()?;
                }
            }
        }
        Ok(())
    }

    fn shell(&self, at: usize, line: &str) -> Result<()> {
        let line = line.replace("/etc/weft", &self.etc(at).display().to_string());
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("weft() {{ \"$0\" \"$@\"; }}; {line}")]).arg(binary()?);
        shell.current_dir(self.fabric.home()).env("WEFT_SOCKET", self.hosts[at].socket());
        shell.env("WEFT_CONFIG", "/dev/null");
        let ran = || {
            Ok(Some(self.hosts[at].netns().execute(&mut shell, "", SOON)?).filter(|ran| ran.code != NOT_NOW))
        };
        deadline::until(&line, SOON, ran)?.0.success(&line).map(drop)
    }

    /// Checks that the two hosts are connected, and that only the policy keeps `other` from `web`.
    fn check_policy(&self) -> Result<()> {
        wait_reaches(self.web.netns(), self.other.address(), SOON)?;
        ensure!(!reaches(self.other.netns(), self.web.address())?, "the policy has lapsed");
        Ok(())
    }

    /// Starts the third host with the settings of the second.
    fn join(&self, third: &mut Host) -> Result<()> {
        launch(third, &self.etc(1))?;
        third.wait_status("it has started", SOON, |_| true).map(drop)
    }
}

fn launch(host: &mut Host, etc: &std::path::Path) -> Result<()> {
    let [config, secret] = ["weft.toml", "secret"].map(|name| etc.join(name).display().to_string());
    host.launch(&["--config", &config, "--secret-file", &secret])
}

/// Waits until a host has exactly the entries of [`Cluster::new`] and `more`, and its status agrees with their state.
fn wait_entries(host: &Host, more: &[&str], await_signature: bool) -> Result<()> {
    let ours = ["policy/default/web", "publish/10.99.0.50:80/tcp", "egress/billing/ipv4"];
    let wanted: BTreeSet<_> =
        ours.iter().chain(more).map(|name| (Some(*name), Some(await_signature))).collect();
    deadline::until_true(&format!("{} has {wanted:?}", host.name()), SOON, || {
        let listed: Value = serde_json::from_str(&host.expect(&["entries", "-o", "json"])?)?;
        let entries = listed["entries"].as_array().context("no entries")?.iter();
        Ok(wanted == entries.map(|one| (one["name"].as_str(), one["awaits_signature"].as_bool())).collect())
    })?;
    match await_signature {
        true => wait_problem(host, Code::EntriesUnsigned).map(drop),
        false => wait_ended(host, Code::EntriesUnsigned),
    }
}

fn wait_refused(host: &Host, reason: &str) -> Result<()> {
    let has_it = |all: &Vec<Value>| all.iter().any(|connection| connection["error_code"] == reason);
    host.wait_status(reason, SOON, |status| status["connections"].as_array().is_some_and(has_it)).map(drop)
}

#[test]
fn every_recipe_has_a_test_and_the_security_policy_refers_to_no_other() {
    let tested = [ROTATE_SECRET, REPLACE_SECRET, REPLACE_CA, REMOVE_CA, REVOKE_HOST, REMOVE_HOST];
    let written: Vec<_> =
        sections().filter(|(_, blocks)| !blocks.is_empty()).map(|(title, _)| title).collect();
    assert_eq!(written, tested);
    let anchors = tested.map(|title| title.to_lowercase().replace(' ', "-"));
    for link in SECURITY.split("docs/key-rotation.md#").skip(1) {
        assert!(anchors.iter().any(|anchor| link.starts_with(&format!("{anchor})"))), "{link:.40}");
    }
    assert!(!SECURITY.contains("```"), "commands belong in the guide, where they are run");
}

#[test]
fn entries_stay_in_force_while_the_ca_key_is_added_replaced_and_removed() -> Result<()> {
    scenario(|fabric| {
        let (mut cluster, mut third) = Cluster::new(fabric)?;
        let [key, old] = ["ca.key", "old.key"].map(|name| fabric.home().join(name).display().to_string());
        let [authorize, restart, renew] = blocks(REPLACE_CA)?[..] else {
            anyhow::bail!("expected three steps")
        };

        cluster.run(authorize, true)?;
        cluster.run(restart, true)?;
        // A host that joins before the renewal inherits the entries. It learns the cluster ID from the refusal.
        cluster.join(&mut third)?;
        wait_refused(&third, "not-authorized")?;
        third.expect(&["peer", "authorize", "--key-file", &key])?;
        cluster.hosts.iter().chain([&third]).try_for_each(|host| wait_entries(host, &[], true))?;
        cluster.run(renew, true)?;
        cluster.hosts.iter().chain([&third]).try_for_each(|host| wait_entries(host, &[], false))?;

        let revocation = format!("revocation/{}", third.peer_name()?);
        cluster.hosts[0].wait_reaches(&["host2", "host3"], SOON)?;
        cluster.follow(REVOKE_HOST)?;
        wait_refused(&third, "revoked")?;
        wait_entries(&cluster.hosts[1], &[&revocation], false)?;

        fs::rename(&key, &old)?;
        cluster.run(authorize, true)?;
        cluster.run(restart, true)?;
        let refused = cluster.hosts[0].weft(&["policy", "remove", "default", "--key-file", &old])?;
        ensure!(refused.code == 1 && refused.stderr.contains("signed by its CA"), "{refused:?}");
        cluster.hosts.iter().try_for_each(|host| wait_entries(host, &[&revocation], true))?;
        cluster.run(renew, true)?;
        cluster.hosts.iter().try_for_each(|host| wait_entries(host, &[&revocation], false))?;

        cluster.follow(REMOVE_CA)?;
        third.terminate()?;
        cluster.join(&mut third)?;
        wait_refused(&third, "revoked")?;
        cluster.hosts.iter().try_for_each(|host| wait_entries(host, &[&revocation], false))
    })
}

#[test]
fn the_secret_is_rotated_and_a_compromised_host_is_removed_with_all_that_it_wrote() -> Result<()> {
    scenario(|fabric| {
        let (mut cluster, mut third) = Cluster::new(fabric)?;
        let before = fs::read_to_string(cluster.etc(0).join("secret"))?;
        cluster.follow(ROTATE_SECRET)?;
        ensure!(
            !fs::read_to_string(cluster.etc(1).join("secret"))?.contains(before.trim()),
            "the old secret is still valid"
        );

        cluster.join(&mut third)?;
        wait_entries(&third, &[], false)?;
        let backdoor = fabric.home().join("backdoor.yaml");
        fs::write(
            &backdoor,
            WEB.replace("name: front", "name: other").replace("      ports: [{port: 80}]\n", ""),
        )?;
        third.expect(&["policy", "apply", "--name", "backdoor", &backdoor.display().to_string()])?;
        wait_reaches(cluster.other.netns(), cluster.web.address(), SOON)?;

        for block in [blocks(REPLACE_SECRET)?, blocks(REMOVE_HOST)?].concat() {
            cluster.run(block, false)?;
        }
        cluster.hosts.iter().try_for_each(|host| wait_entries(host, &[], false))?;
        wait_refused(&third, "other-secret")?;
        cluster.check_policy()
    })
}
