//! `weft doctor`: the router checks the host and the paths to its peers, and the client sends test packets. If the
//! router is not running, the client checks the host itself.

mod packets;

use std::{fs, io::ErrorKind, net::Ipv4Addr, os::unix::fs::FileTypeExt as _, path::Path};

use weft_api::{ApiError, Code, Diagnosis, ErrorCode, Finding, Remedy, Request, Response};

use super::{
    Context,
    args::RouterFlags,
    error::CliError,
    launch::{NEEDS_ROOT, has_cap_net_admin, host_name},
    table::Table,
};
use crate::exit_code::ExitCode;
use weft_router::config::Ports;
use weft_router::reconcile::io::host;
use weft_router::store::io as store;

pub(super) fn run(
    context: &mut Context<'_>,
    router: &RouterFlags,
    outside: Option<Ipv4Addr>,
) -> Result<ExitCode, CliError> {
    let (diagnosis, nickname) = match context.client.call(&Request::Status) {
        Ok(Response::Status(status)) => {
            // Send the test packets first. If a new firewall rule drops them, the router has time to detect that rule
            // before its own checks are requested.
            let tried = packets::lines(&context.client, &status, outside);
            // This makes the router read sleeve's drop counters, which its checks use.
            crate::status::get(context)?;
            let Response::Doctor(mut diagnosis) = context.call(&Request::Doctor)? else {
                return Err(CliError::Unexpected);
            };
            diagnosis.add(tried, &status.peer.nickname);
            (diagnosis, status.peer.nickname)
        }
        Ok(_) => return Err(CliError::Unexpected),
        Err(error) if error.code == ErrorCode::NoRouter => {
            let nickname = host_name().map(|name| name.to_string()).unwrap_or_default();
            (Diagnosis::new(without_router(&error, &context.socket, router)?, &nickname), nickname)
        }
        Err(error) => return Err(error.into()),
    };
    if context.json {
        context.output.json(&diagnosis)?;
    } else {
        context.output.text(&text(&diagnosis, &nickname))?;
    }
    Ok(if diagnosis.problems.iter().any(|one| one.is_error()) { ExitCode::Failed } else { ExitCode::Done })
}

/// Formats one line per check, and then each problem with its remedy. `nickname` names this host.
fn text(diagnosis: &Diagnosis, nickname: &str) -> String {
    let mut table = Table::new(["", "CHECK", "RESULT"]);
    for check in &diagnosis.checks {
        let verdict = if check.skipped { "skipped" } else { "ok" };
        table.row([verdict.to_owned(), check.check.clone(), check.message.clone()]);
    }
    let mut text = table.render(&[]);
    if !diagnosis.problems.is_empty() {
        text.push('\n');
        text.push_str(&crate::problems::text(&diagnosis.problems, nickname));
    }
    text
}

/// Runs the checks that need no router.
fn without_router(error: &ApiError, socket: &Path, router: &RouterFlags) -> Result<Vec<Finding>, CliError> {
    let ports = Ports::new(router.port, router.vxlan_port)?;
    let condition = store::inspect(&router.state_dir);
    let absent = |remedy| Finding::error(Code::NoRouter, socket.display(), &error.message, remedy);
    if let Ok(store::Condition::InUse(pid)) = condition {
        // A second router must not be started, and the first one has the ports.
        let text = format!(
            "a router (pid {pid}) uses {}: wait until it has started, or name its socket with --socket",
            router.state_dir.display()
        );
        return Ok(vec![absent(Remedy::new(text))]);
    }
    let mut lines = vec![
        absent(crate::setup::start_advice()),
        socket_file(socket),
        permission(),
        state(&router.state_dir, store::verify(&router.state_dir).and(condition)),
    ];
    lines.extend(
        host::Listening { listen: None, ports, sleeve: true, taken: Default::default() }.free_lines(),
    );
    lines.push(host::clock_line());
    Ok(lines)
}

fn socket_file(socket: &Path) -> Finding {
    let shown = socket.display();
    let unusable = |text| {
        Finding::error(Code::LaunchHindered, &shown, text, "choose another path for the setting `socket`")
    };
    match fs::symlink_metadata(socket) {
        Ok(file) if file.file_type().is_socket() => {
            Finding::passed("socket", format!("{shown} is stale; the next launch replaces it"))
        }
        Ok(_) => unusable(format!("{shown} exists and is not a socket")),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Finding::passed("socket", format!("{shown} is free"))
        }
        Err(error) => unusable(format!("{shown}: {error}")),
    }
}

fn permission() -> Finding {
    match has_cap_net_admin() {
        true => Finding::passed("permission", "this user has CAP_NET_ADMIN"),
        false => Finding::warning(
            Code::LaunchHindered,
            "CAP_NET_ADMIN",
            "this user lacks CAP_NET_ADMIN",
            NEEDS_ROOT,
        ),
    }
}

fn state(dir: &Path, condition: Result<store::Condition, store::StoreError>) -> Finding {
    let shown = dir.display();
    match condition {
        Ok(store::Condition::Empty) => {
            Finding::passed("state", format!("{shown} holds no state yet; the first launch creates it"))
        }
        Ok(store::Condition::Intact | store::Condition::InUse(_)) => {
            Finding::passed("state", format!("{shown} is readable"))
        }
        Ok(store::Condition::Damaged(note)) => Finding::warning(
            Code::LaunchHindered,
            &shown,
            format!("{shown}: {note}"),
            "the next launch uses the previous generation; see its log",
        ),
        Err(error @ (store::StoreError::Identity { .. } | store::StoreError::Version { .. })) => {
            Finding::error(
                Code::LaunchHindered,
                &shown,
                error.to_string(),
                "correct that; until then the router refuses to start",
            )
        }
        Err(error) => Finding::error(
            Code::LaunchHindered,
            &shown,
            error.to_string(),
            "run this as root; if that fails too, repair the directory",
        ),
    }
}
