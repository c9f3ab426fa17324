//! `weft init`, `weft token`, `weft join` and `weft uninstall` on hosts without systemd.
//!
//! `guide.rs` and `lan/docker.rs` run the lines of the README, and `tests/package/archive.sh` covers systemd.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_api::{Code, Diagnosis};
use weft_tests::{Machine, deadline, scenario};

use crate::guide::page::shell;

const SOON: Duration = Duration::from_secs(30);
/// Lists the files, links and processes that Weft may leave on a machine.
const TRACES: &str = "find /etc /run /usr/local/bin /var/lib /var/log -name '*weft*'
    ip -brief link | grep weft; nft list tables | grep weft; pgrep --runstates D,R,S weft; true";
/// Prints the settings, the secret and the router's pid.
const IDENTITY: &str = "cat /etc/weft/weft.toml /etc/weft/secret /var/lib/weft/lock";

/// Runs the binary under test, which is not installed yet, and checks its exit code. Returns all that it has printed.
fn weft(machine: &Machine, arguments: &str, input: &str, code: i32) -> Result<String> {
    let outcome = machine.run(&format!("./weft {arguments}"), input)?;
    ensure!(outcome.code == code, "weft {arguments} should exit with {code}: {outcome:?}");
    Ok(outcome.stdout + &outcome.stderr)
}

/// Runs the commands for a problem of `weft doctor`, which must then be gone.
fn follow_remedy(machine: &Machine, code: Code) -> Result<()> {
    let find = || -> Result<_> {
        let found: Diagnosis = serde_json::from_str(&machine.run("./weft doctor -o json", "")?.stdout)?;
        Ok(found.problems.into_iter().find(|problem| problem.code == code))
    };
    for command in find()?.context("the problem is not reported")?.remedy.commands {
        shell(machine, &command.to_string())?;
    }
    ensure!(find()?.is_none(), "{code} stays");
    Ok(())
}

fn refused(machine: &Machine, arguments: &str, input: &str, code: i32, reason: &str) -> Result<()> {
    let said = weft(machine, arguments, input, code)?;
    ensure!(said.contains(reason), "weft {arguments} should say {reason:?}: {said}");
    Ok(())
}

fn check_is_clean(machine: &Machine) -> Result<()> {
    let traces = shell(machine, TRACES)?;
    ensure!(traces.is_empty(), "{} still has\n{traces}", machine.host().name());
    Ok(())
}

fn stop_router(machine: &Machine) -> Result<()> {
    shell(machine, "kill $(cat /var/lib/weft/lock)")?;
    let has_ended = || {
        Ok(machine.run("flock --nonblock /var/lib/weft/lock true && ! pgrep -r D,R,S weft", "")?.code == 0)
    };
    deadline::until_true("the router has ended", SOON, has_ended).map(drop)
}

#[test]
fn the_commands_can_be_repeated_reveal_no_secret_and_are_undone_by_uninstall() -> Result<()> {
    scenario(|fabric| {
        let hosts = Machine::several(fabric, 2)?;
        let mut printed = weft(&hosts[0], "init --range 10.48.0.0/16", "", 0)?;
        let token = weft(&hosts[0], "token", "", 0)?;
        printed += &weft(&hosts[1], "join -", &token, 0)?;
        ensure!(weft(&hosts[1], "ipam allocate --id one", "", 0)?.starts_with("10.48."));

        for (host, again) in hosts.iter().zip(["init", "join -"]) {
            let before = shell(host, IDENTITY)?;
            printed += &weft(host, again, &token, 0)?;
            refused(host, "init --mtu 1300", "", 1, "already set up")?;
            ensure!(shell(host, IDENTITY)? == before, "`weft {again}` has changed the host");
            ensure!(shell(host, "stat -c %a /etc/weft/secret")? == "600\n");
            printed += &shell(host, "cat /var/log/weft.log /etc/weft/weft.toml; ps axeww; weft report")?;
        }
        let secret = shell(&hosts[1], "cat /etc/weft/secret")?;
        let digits = &secret.trim_start_matches("weft-secret-")[..32];
        ensure!(token.contains(digits) && !printed.contains(digits), "the secret is revealed:\n{printed}");

        stop_router(&hosts[1])?;
        refused(&hosts[1], "status", "", 3, "`weft init`")?;
        refused(&hosts[1], "launch --config /dev/null", "", 2, "was made with a secret")?;
        refused(&hosts[1], "launch --config /dev/null --check", "", 2, "was made with a secret")?;
        refused(&hosts[1], "uninstall", "", 3, "must run")?;
        follow_remedy(&hosts[1], Code::NoRouter)?;

        for host in hosts.iter().rev() {
            deadline::until_true("the host leaves", SOON, || weft(host, "uninstall", "", 0).map(|_| true))?;
            check_is_clean(host)?;
            let is_alone = || Ok(!hosts[0].run("./weft peer list", "")?.stdout.contains("host2"));
            deadline::until_true("host1 forgets host2", SOON, is_alone)?;
        }
        Ok(())
    })
}

#[test]
fn a_failed_attempt_leaves_the_host_as_it_was() -> Result<()> {
    scenario(|fabric| {
        let hosts = Machine::several(fabric, 2)?;
        weft(&hosts[0], "init", "", 0)?;
        let token = weft(&hosts[0], "token", "", 0)?;

        refused(&hosts[1], "join -", &token[..token.len() - 9], 2, "mistyped or truncated")?;
        check_is_clean(&hosts[1])?;
        refused(&hosts[1], "init --range 192.0.2.0/24", "", 1, "this host is unchanged")?;
        check_is_clean(&hosts[1])?;

        // The token outlives its cluster, and the new cluster on that host refuses its secret.
        weft(&hosts[0], "uninstall", "", 0)?;
        weft(&hosts[0], "init", "", 0)?;
        refused(&hosts[1], "join -", &token, 1, "secrets differ")?;
        check_is_clean(&hosts[1])?;

        let before = shell(&hosts[0], IDENTITY)?;
        refused(&hosts[0], "join -", &token, 1, "belongs to another cluster")?;
        ensure!(shell(&hosts[0], IDENTITY)? == before, "the host of another cluster has changed");
        Ok(())
    })
}
