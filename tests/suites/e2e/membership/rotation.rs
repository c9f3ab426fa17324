//! A new secret, against a thief who has the old one, and in a DaemonSet.

use std::fs;

use anyhow::{Result, ensure};
use weft_api::Client;
use weft_policy::Policies;
use weft_tests::host::{attach_each, settle};
use weft_tests::policies::kube;
use weft_tests::problems::{Code, wait_ended, wait_problem};
use weft_tests::{Host, deadline, scenario};

use super::{SOON, Workload, arrives, cluster, wait_arrives, without_loss};

#[test]
fn a_retired_secret_changes_nothing_through_a_host_that_was_off() -> Result<()> {
    scenario(|fabric| {
        let [admin, late, thief] = &cluster(fabric, "")?;
        thief.weft(&format!("join {}", admin.weft("token --admin")?))?;
        let workload = Workload::new(admin, [late, admin])?;
        let stolen = thief.attach("stolen")?;
        let entries = admin.weft("entries")?;
        late.stop()?;
        thief.stop()?;
        admin.weft("secret rotate")?;
        admin.weft("secret retire --force")?;

        late.launch("")?;
        thief.launch("")?;
        thief.wait_peers(&["host2"])?;
        thief.weft("policy remove --all")?;
        thief.weft("egress stolen 10.99.0.66")?;
        wait_arrives(&stolen, &workload.web)?;

        late.join(admin, "")?;
        late.wait_peers(&["host1"])?;
        deadline::until_true("host2 enforces the admin's policy again", SOON, || {
            Ok(late.weft("entries")? == entries
                && late.host().status()?["policies"]["lagging"][0].is_null())
        })?;
        workload.check()?;
        ensure!(
            admin.weft("entries")? == entries && late.weft("entries")? == entries,
            "the thief's changes stay"
        );
        ensure!(
            !arrives(&stolen, &workload.shop)? && !arrives(&workload.web, &stolen)?,
            "the thief is a member"
        );
        Ok(())
    })
}

#[test]
fn a_rotation_carries_over_neither_a_namesake_nor_an_open_token() -> Result<()> {
    scenario(|fabric| {
        let [admin, member, stranger] = &cluster(fabric, "--nickname twin")?;
        let leaked = admin.weft("token --reusable")?;
        stranger.stop()?;
        admin.weft("secret rotate")?;
        member.join(admin, "")?;
        admin.weft("secret retire --force")?;
        stranger.launch("")?;
        stranger.wait_refused("other-secret")?;
        stranger.says(&format!("join {leaked}"), 1, "the token is stale")?;

        // The public key of the new secret is not enough either.
        stranger.stop()?;
        stranger.write(
            "/etc/weft/secret",
            &member.shell("head -n 1 /etc/weft/secret")?,
        )?;
        stranger.launch("")?;
        stranger.wait_refused("not-authorized")?;
        wait_arrives(&member.attach("theirs")?, &admin.attach("ours")?)
    })
}

#[test]
fn entries_stay_in_force_on_a_member_that_drops_the_old_key_before_any_admin() -> Result<()> {
    scenario(|fabric| {
        let [admin, member] = &cluster(fabric, "")?;
        let workload = Workload::new(admin, [member, member])?;
        admin.weft("secret rotate")?;
        member.join(admin, "")?;
        admin.stop()?;
        member.shell("sed -i 2d /etc/weft/secret; kill -HUP $(cat /var/lib/weft/lock)")?;
        wait_problem(member.host(), Code::EntriesUnsigned)?;
        workload.check()?;
        admin.launch("")?;
        admin.wait_peers(&["host2"])?;
        admin.weft("secret retire")?;
        member.wait_healthy()?;
        workload.check()
    })
}

/// Replaces the secret file as the kubelet does, and returns its path.
fn deliver(host: &Host, secret: &str) -> Result<String> {
    let [new, file] = ["secret.new", "secret"].map(|name| host.socket().with_file_name(name));
    fs::write(&new, secret)?;
    fs::rename(&new, &file)?;
    Ok(file.display().to_string())
}

#[test]
fn managed_routers_follow_a_secret_that_is_replaced_in_one_step_without_loss() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let old = hosts[0].expect(&["secret", "generate"])?;
        let new = hosts[0].expect(&["secret", "generate"])?;
        let first = hosts[0].address().to_string();
        let launch = |host: &mut Host, secret| {
            host.launch(&[
                "--managed",
                "--secret-file",
                &deliver(host, secret)?,
                &first,
            ])
        };
        hosts.iter_mut().try_for_each(|host| launch(host, &old))?;
        hosts[0].found()?;
        settle(&mut hosts)?;
        for host in &hosts {
            Client::new(host.socket()).call(&kube::replace(Policies::default()))?;
        }
        let pods = attach_each(fabric, &hosts)?;

        without_loss(&pods[0], &pods[1], || {
            deliver(&hosts[0], "a passphrase")?;
            wait_problem(&hosts[0], Code::ConfigNotApplied)?;
            deliver(&hosts[0], &new)?;
            ensure!(wait_problem(&hosts[0], Code::RotationUnfinished)?.subject == "host2");
            wait_ended(&hosts[0], Code::ConfigNotApplied)?;
            deliver(&hosts[1], &new)?;
            hosts
                .iter()
                .try_for_each(|host| wait_ended(host, Code::RotationUnfinished))
        })?;
        hosts[1].terminate()?;
        launch(&mut hosts[1], &new)?;
        wait_arrives(&pods[0], &pods[1])?;
        let mut thief = fabric.host("thief")?;
        launch(&mut thief, &old)?;
        wait_problem(&thief, Code::SecretMismatch).map(drop)
    })
}
