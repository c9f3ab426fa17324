//! Runs the recipes for the secret, line by line from `docs/hosts.md` and `docs/security.md`.
//!
//! ```text
//!   web ── host1 ──┬── host2 ── shop        a policy isolates web, and shop has a VIP
//!                host3 ── stolen            compromised
//! ```

use anyhow::{Result, ensure};
use weft_tests::problems::{Code, find, wait_problem};
use weft_tests::{deadline, scenario};

use crate::guide::page::{section, shell_with_input};
use crate::membership::{
    SOON, Server, Workload, arrives, cluster, servers, wait_arrives, without_loss,
};

const GUIDE: &str = "docs/hosts.md";
const REMOVE_HOST: &str = "Remove a compromised host";
const ROTATE: &str = "Rotate the cluster secret";
const ROTATE_WITH_FILES: &str = "Rotate the secret with files";

/// Stands in for `systemctl reload weft`, and returns when the router has reloaded.
const RELOAD: &str =
    "count() { grep -c 'configuration reloaded' /var/log/weft.log; }; before=$(count)
    kill -HUP $(cat /var/lib/weft/lock); while [ $(count) = $before ]; do sleep 0.05; done";

/// Types the commands of a section on its `host1` and `host2`. Each must succeed at the first
/// attempt.
fn follow(page: &str, title: &str, hosts: [&Server<'_>; 2]) -> Result<()> {
    let shared = hosts[0]
        .host()
        .socket()
        .with_file_name("new.secret")
        .display()
        .to_string();
    for step in section(page, &format!("## {title}"))? {
        if title == ROTATE_WITH_FILES && step.command.starts_with("sed -i 2d") {
            deadline::until_true("host1 knows that host2 has the new secret", SOON, || {
                let problem = find(hosts[0].host(), Code::RotationUnfinished)?;
                Ok(problem.is_some_and(|problem| !problem.subject.contains("host2")))
            })?;
        }
        let line = step
            .command
            .replace("systemctl reload weft", RELOAD)
            .replace("new.secret", &shared);
        let line = line.replace("/media/vault", "/root");
        let (input, line) = match line
            .strip_prefix("ssh host1 ")
            .and_then(|rest| rest.split_once(" | "))
        {
            Some((remote, local)) => (shell_with_input(&hosts[0].machine, remote, "")?, local),
            None => (String::new(), &*line),
        };
        let named = match step.host.as_deref() {
            None => &hosts[..],
            Some("host1") => &hosts[..1],
            Some(_) => &hosts[1..],
        };
        named
            .iter()
            .try_for_each(|host| shell_with_input(&host.machine, line, &input).map(drop))?;
    }
    Ok(())
}

#[test]
fn every_recipe_has_a_test_and_the_security_policy_refers_to_no_other() {
    const SECURITY: &str = include_str!("../../../SECURITY.md");
    let tested = [ROTATE, ROTATE_WITH_FILES];
    let sections = include_str!("../../../docs/hosts.md").split("\n## ");
    let recipes = sections.filter(|text| text.starts_with("Rotate") && text.contains("```console"));
    assert_eq!(
        Vec::from_iter(recipes.filter_map(|text| text.lines().next())),
        tested
    );
    let anchors = [REMOVE_HOST, ROTATE, ROTATE_WITH_FILES]
        .map(|title| title.to_lowercase().replace(' ', "-"));
    for link in SECURITY.split("docs/hosts.md#").skip(1) {
        assert!(
            anchors
                .iter()
                .any(|anchor| link.starts_with(&format!("{anchor})"))),
            "{link:.40}"
        );
    }
    assert!(
        !SECURITY.contains("```"),
        "commands belong in the guide, where they are run"
    );
}

/// Follows a recipe while `host3` has the old secret.
fn rotate(title: &str) -> Result<()> {
    scenario(|fabric| {
        let [admin, member, thief] = &cluster(fabric, "")?;
        thief.weft(&format!("join {}", admin.weft("token --admin")?))?;
        let workload = Workload::new(admin, [admin, member])?;
        let stolen = thief.attach("stolen")?;
        wait_arrives(&stolen, &workload.shop)?;
        without_loss(&workload.web, &workload.shop, || {
            follow(GUIDE, title, [admin, member])?;
            member.wait_peers(&["host1"])?;
            deadline::until_true("the thief is out", SOON, || {
                Ok(!arrives(&stolen, &workload.shop)?)
            })?;
            wait_problem(admin.host(), Code::SecretMismatch)?;
            follow(GUIDE, REMOVE_HOST, [admin, member])
        })?;
        thief.wait_refused("other-secret")?;
        admin.wait_healthy()?;
        member.wait_healthy()?;
        workload.check()
    })
}

#[test]
fn a_rotation_with_members_loses_no_ping_and_shuts_out_a_stolen_admin() -> Result<()> {
    rotate(ROTATE)
}

#[test]
fn a_rotation_turns_encryption_on() -> Result<()> {
    scenario(|fabric| {
        let [admin, member, stranger] = &cluster(fabric, "--secret-file none")?;
        let workload = Workload::new(admin, [admin, member])?;
        let outside = stranger.attach("outside")?;
        wait_arrives(&outside, &workload.shop)?;
        follow(GUIDE, ROTATE, [admin, member])?;
        member.host().wait_datapath(admin.host(), "sleeve", SOON)?;
        stranger.wait_refused("other-secret")?;
        workload.check()?;
        ensure!(
            !arrives(&outside, &workload.shop)?,
            "a host without the secret still gets packets in"
        );
        Ok(())
    })
}

#[test]
fn a_rotation_with_files_loses_no_ping() -> Result<()> {
    rotate(ROTATE_WITH_FILES)
}

#[test]
fn the_secret_can_be_kept_off_all_hosts() -> Result<()> {
    const KEY: &str = "--key-file /root/secret";
    scenario(|fabric| {
        let [founder, member, new] = &servers(fabric)?;
        founder.weft("init")?;
        member.join(founder, "")?;
        let workload = Workload::new(founder, [founder, member])?;
        follow(
            "docs/security.md",
            "Keep the secret off all hosts",
            [founder, member],
        )?;
        workload.check()?;

        new.weft(&format!("join {}", founder.weft(&format!("token {KEY}"))?))?;
        founder.wait_peers(&["host2", "host3"])?;
        founder.says(&format!("peer authorize {KEY}"), 0, "authorized host3")?;
        [founder, member, new]
            .into_iter()
            .try_for_each(Server::wait_healthy)?;
        founder.says(
            &format!("peer remove --force host3 {KEY}"),
            0,
            "locked it out",
        )?;
        new.wait_refused("revoked")?;
        founder.weft("policy remove --all --key-file - < /root/secret")?;
        wait_arrives(&workload.shop, &workload.web)?;
        founder.says("token", 1, "--key-file")?;
        ensure!(
            !founder.stores(&founder.shell("cat /root/secret")?)?,
            "the router has stored the secret"
        );
        Ok(())
    })
}
