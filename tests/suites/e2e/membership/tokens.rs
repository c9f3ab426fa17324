//! What a token admits, and for how long.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weft_tests::{deadline, scenario};

use super::{SOON, cluster, servers};
use crate::setup::{changes, check_is_clean};

#[test]
fn an_expired_used_or_revoked_token_and_a_wrong_clock_are_named_and_change_nothing() -> Result<()> {
    scenario(|fabric| {
        let [admin, member, new] = &servers(fabric)?;
        admin.weft("init")?;
        let expired = admin.weft("token --ttl 1s")?;
        let used = admin.weft("token")?;
        member.weft(&format!("join {used}"))?;
        let revoked: Value = serde_json::from_str(&admin.weft("token -o json")?)?;
        admin.weft(&format!("token revoke {}", revoked["id"]))?;
        deadline::until_true("no token is open", SOON, || {
            Ok(!member.weft("token list")?.contains("open"))
        })?;
        let fresh = admin.weft("token")?;
        ensure!(!changes(&member.machine, "./weft join -", &fresh)?);

        for (token, clock, reason) in [
            (&*expired, "+0", "the token expired"),
            // The peers go by their own clocks.
            (&expired, "-2m", "the token expired"),
            (&used, "+0", "already used by host2"),
            (
                revoked["token"].as_str().context("no token")?,
                "+0",
                "the token was revoked",
            ),
            (&fresh, "-1d", "a clock is wrong"),
            (&fresh, "+1d", "correct the clock"),
        ] {
            let outcome = new.machine.run(
                &format!("faketime --exclude-monotonic -f {clock} ./weft join -"),
                token,
            )?;
            ensure!(
                outcome.code == 1 && outcome.stderr.contains(reason),
                "expected {reason:?}: {outcome:?}"
            );
            check_is_clean(&new.machine)?;
        }
        new.weft(&format!("join {fresh}"))?;
        admin.wait_peers(&["host2", "host3"])?;
        admin.wait_healthy()
    })
}

#[test]
fn only_an_admin_token_hands_over_the_secret() -> Result<()> {
    scenario(|fabric| {
        let [admin, member] = &cluster(fabric, "")?;
        let secret = admin.shell("cat /etc/weft/secret")?;
        let digits = &secret.trim_start_matches("weft-secret-")[..32];
        ensure!(
            !member.stores(&secret)? && !admin.weft("token")?.contains(digits),
            "a member has the secret"
        );

        let issued = admin.machine.run("./weft token --admin", "")?;
        ensure!(
            issued.stdout.contains(digits) && issued.stderr.contains("cannot be taken back"),
            "{issued:?}"
        );
        member.weft(&format!("join {}", issued.stdout))?;
        ensure!(member.stores(&secret)?);
        admin
            .host()
            .wait_status("host2 is an admin", SOON, |status| {
                status["peers"][0]["role"] == "admin"
            })?;
        member.says(
            "peer remove --force host1",
            1,
            "`weft secret rotate` locks it out",
        )
    })
}

#[test]
fn a_fresh_token_repairs_a_wrong_secret_file() -> Result<()> {
    scenario(|fabric| {
        let [admin, member] = &cluster(fabric, "")?;
        for mistake in ["./weft secret generate >", "echo words >", "rm"] {
            member.stop()?;
            member.shell(&format!("{mistake} /etc/weft/secret"))?;
            member.join(admin, "")?;
            member.wait_healthy()?;
        }
        Ok(())
    })
}
