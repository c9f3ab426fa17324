//! `weft secret rotate` and `weft secret retire`: edit the secret file of this host, and reload its
//! router.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use weft_api::{Code, Problem, Response, Role, Status};
use weft_gossip::{ClusterKey, Keyring};
use weft_router::config::format_keys;

use super::service::Service;
use super::settings::Settings;
use super::{Host, NONE, cluster};
use crate::{Context, error::CliError, exit_code::ExitCode, peer, secret};

/// How long the router may take to read its secret file.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);
const NEXT_STEPS: [&str; 6] = [
    "",
    "Run this on every other host that you trust, with --admin for an admin:",
    "",
    "  ssh THIS-HOST weft token | weft join -",
    "",
    "Then `weft secret retire` here ends the old secret, and shuts out the rest.",
];

/// Returns the problem of an unfinished rotation. Its peers are those that lack the new secret.
fn rotation(status: &Status) -> Option<&Problem> {
    status
        .problems
        .iter()
        .find(|problem| problem.code == Code::RotationUnfinished)
}

/// Makes a new secret the current key, and keeps the key in use as the previous one, which is
/// accepted until `retire`. That needs no old secret, so it also replaces a lost one.
pub(crate) fn rotate(context: &mut Context<'_>) -> Result<ExitCode, CliError> {
    let is_started = |status: &Status| status.peer.role == Role::Admin && status.rotating;
    let status = peer::status(context)?;
    if is_started(&status)
        && let Some(problem) = rotation(&status)
    {
        return Err(anyhow!(
            "a rotation is under way: {}; {}",
            problem.message,
            problem.remedy
        )
        .into());
    }

    let new = ClusterKey::Secret(secret::random()?);
    let add_secret = |old: Keyring| {
        // If an admin has left a rotation unfinished, the older key is the one that all hosts have.
        let shared = match old.previous {
            Some(previous) if status.rotating => previous,
            _ => old.current,
        };
        Keyring {
            current: new,
            previous: Some(shared),
        }
    };
    let file = edit(context, add_secret, is_started)?;

    let mut lines = vec![format!(
        "this host is an admin with a new secret; back up {file}"
    )];
    lines.extend(NEXT_STEPS.map(str::to_owned));
    context.show(Response::Done(lines))
}

/// Drops the previous key. The first admin that does so retires it on every host.
pub(crate) fn retire(context: &mut Context<'_>, force: bool) -> Result<ExitCode, CliError> {
    let status = peer::status(context)?;
    let keyring = Host::running(context)?.keyring()?;
    if keyring.is_none_or(|keyring| keyring.previous.is_none()) {
        return context.show(Response::Done(vec![
            "nothing to do: this host has only one secret".to_owned(),
        ]));
    }
    if status.rotating && status.peer.role != Role::Admin {
        return Err(anyhow!(
            "this host lacks the new secret; run the command on an admin that has it"
        )
        .into());
    }
    let left_behind = rotation(&status).filter(|problem| !problem.peers.is_empty());
    if !force && let Some(problem) = left_behind {
        let advice = "run `weft join` there with a new token, or use --force to shut them out";
        return Err(anyhow!("{}; {advice}", problem.message).into());
    }

    let drop_previous = |old: Keyring| Keyring::new(old.current);
    edit(context, drop_previous, |status| !status.rotating)?;
    let mut lines = vec!["retired the old secret".to_owned()];
    if let Some(problem) = left_behind {
        lines.push(format!(
            "shut out {}; `weft peer remove` reclaims the addresses",
            problem.subject
        ));
        lines.push(
            "if the secret was stolen, check `weft entries` for changes of the thief".to_owned(),
        );
    }
    context.show(Response::Done(lines))
}

/// Changes the keys of the running router, and waits until it `is_done`. Returns the path of the
/// secret file.
fn edit(
    context: &Context<'_>,
    change: impl FnOnce(Keyring) -> Keyring,
    is_done: impl Fn(&Status) -> bool,
) -> Result<String, CliError> {
    let (configured, mut installed) = Host::lock(context.config.as_deref())?;
    let host = Host::running(context)?;
    host.check_is_unmanaged()?;
    // Turning encryption on changes `secret-file` in the config file (`configured`). That has no
    // effect if the running router (`host`) has `none` from a flag instead.
    let is_off = host.secret_file() == Path::new(NONE);
    if host.setting("secret-file").is_none()
        || (is_off && configured.setting("secret-file").is_none())
    {
        return Err(anyhow!("the router has no secret file; `weft init` gives it one").into());
    }

    let old = host
        .keyring()?
        .context("the secret file is missing; run `weft join` with a new token")?;
    let file = host.writable_secret_file();
    installed.put(&file, format_keys(change(old).keys()).as_bytes(), 0o600)?;
    if is_off {
        let mut setting = Settings::default();
        setting.set("secret-file", file.display().to_string());
        let text = setting.edit(&configured.text()?)?;
        installed.put(&host.path, text.as_bytes(), 0o644)?;
    }
    installed.commit()?;

    Service::new(&host, &context.socket)?.reload_router()?;
    let status = cluster::wait(context, RELOAD_TIMEOUT, &is_done)?;
    if !is_done(&status) {
        return Err(anyhow!(
            "{} is changed, but the router has not applied it; see `weft status`",
            file.display()
        )
        .into());
    }
    Ok(file.display().to_string())
}
