//! `weft doctor`: the router checks the host and the paths to its peers, and the client sends test packets. If the
//! router is not running, the client checks the host itself.

mod packets;

use std::{fs, io::ErrorKind, net::Ipv4Addr, path::Path};

use weft_api::{ApiError, Code, Diagnosis, ErrorCode, Finding, Remedy, Request, Response};

use super::{
    Context,
    args::RouterFlags,
    error::CliError,
    launch::{NEEDS_ROOT, has_cap_net_admin},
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
            (Diagnosis::new(without_router(&error, &context.socket, router)?, ""), String::new())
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
    for problem in &diagnosis.problems {
        table.row([problem.severity.as_str().to_owned(), problem.code.to_string(), problem.message.clone()]);
        for line in remedy_lines(&problem.remedy, nickname) {
            table.row([String::new(), String::new(), line]);
        }
    }
    table.render(&[])
}

/// Formats a remedy's text and its commands. A command for another host than `nickname` names that host.
pub(crate) fn remedy_lines(remedy: &Remedy, nickname: &str) -> impl Iterator<Item = String> {
    let commands = remedy.commands.iter().map(move |command| match command.host == nickname {
        true => format!("$ {command}"),
        false => format!("{}$ {command}", command.host),
    });
    [format!("→ {}", remedy.text)].into_iter().chain(commands)
}

/// Runs the checks that need no router.
fn without_router(error: &ApiError, socket: &Path, router: &RouterFlags) -> Result<Vec<Finding>, CliError> {
    let ports = Ports::new(router.port, router.vxlan_port)?;
    let mut lines = vec![
        Finding::error(
            Code::Other,
            "router",
            &error.message,
            format!("{}; or set --socket", crate::setup::start_advice()),
        ),
        socket_file(socket),
        permission(),
        state(&router.state_dir),
    ];
    lines.extend(
        host::Listening { listen: None, ports, sleeve: true, fastpath: false, taken: Default::default() }
            .free_lines(),
    );
    lines.push(host::clock_line());
    Ok(lines)
}

fn socket_file(socket: &Path) -> Finding {
    let shown = socket.display();
    match fs::symlink_metadata(socket) {
        Ok(_) => Finding::warning(
            Code::Other,
            "socket",
            format!("{shown} is a stale socket of a stopped router"),
            "no action needed: the next launch replaces it",
        ),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Finding::passed("socket", format!("{shown} is free"))
        }
        Err(error) => Finding::error(
            Code::Other,
            "socket",
            format!("{shown}: {error}"),
            "choose another path with --socket",
        ),
    }
}

fn permission() -> Finding {
    match has_cap_net_admin() {
        true => Finding::passed("permission", "this user has CAP_NET_ADMIN"),
        false => Finding::warning(Code::Other, "permission", "this user lacks CAP_NET_ADMIN", NEEDS_ROOT),
    }
}

fn state(dir: &Path) -> Finding {
    let shown = dir.display();
    match store::inspect(dir) {
        Ok(store::Condition::Empty) => {
            Finding::passed("state", format!("{shown} holds no state yet; the first launch creates it"))
        }
        Ok(store::Condition::Intact) => Finding::passed("state", format!("{shown} is readable")),
        Ok(store::Condition::Damaged(note)) => Finding::warning(
            Code::Other,
            "state",
            format!("{shown}: {note}"),
            "the next launch uses the previous generation; see its log",
        ),
        Ok(store::Condition::InUse(pid)) => Finding::error(
            Code::Other,
            "state",
            format!("{shown} is in use by a router (pid {pid}) that is not listening on this socket"),
            "set --socket to that router's socket, or stop it",
        ),
        Err(error) => Finding::error(
            Code::Other,
            "state",
            error.to_string(),
            "make the directory readable, or set --state-dir",
        ),
    }
}
