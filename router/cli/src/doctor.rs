//! `weft doctor`: the router checks the host and the paths to its peers, and the client sends test packets. If the
//! router is not running, the client checks the host itself.

mod packets;

use std::{fs, io::ErrorKind, net::Ipv4Addr, path::Path};

use weft_api::{ApiError, DoctorLine, ErrorCode, Request, Response, Severity};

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
    let lines = match context.client.call(&Request::Status) {
        Ok(Response::Status(status)) => {
            // Send the test packets first. If a new firewall rule drops them, the router has time to detect that rule
            // before its own checks are requested.
            let tried = packets::lines(&context.client, &status, outside);
            // This makes the router read sleeve's drop counters, which its checks use.
            crate::status::get(context)?;
            let Response::Doctor(lines) = context.call(&Request::Doctor)? else {
                return Err(CliError::Unexpected);
            };
            [lines, tried].concat()
        }
        Ok(_) => return Err(CliError::Unexpected),
        Err(error) if error.code == ErrorCode::NoRouter => without_router(&error, &context.socket, router)?,
        Err(error) => return Err(error.into()),
    };
    if context.json {
        context.output.json(&lines)?;
    } else {
        context.output.text(&text(&lines))?;
    }
    Ok(if lines.iter().all(|line| line.ok) { ExitCode::Done } else { ExitCode::Failed })
}

/// Formats one line per check, with its advice below.
fn text(lines: &[DoctorLine]) -> String {
    let mut table = Table::new(["", "CHECK", "RESULT"]);
    for line in lines {
        let verdict = match (line.ok, line.severity) {
            (false, _) | (true, Severity::Error) => "error",
            (true, Severity::Warning) => "warning",
            (true, Severity::Skipped) => "skipped",
            (true, Severity::Info) => "ok",
        };
        table.row([verdict.to_owned(), line.check.clone(), line.message.clone()]);
        if let Some(advice) = &line.advice {
            table.row([String::new(), String::new(), format!("→ {advice}")]);
        }
    }
    table.render(&[])
}

/// Runs the checks that need no router.
fn without_router(
    error: &ApiError,
    socket: &Path,
    router: &RouterFlags,
) -> Result<Vec<DoctorLine>, CliError> {
    let ports = Ports::new(router.port, router.vxlan_port)?;
    let mut lines = vec![
        DoctorLine::error(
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

fn socket_file(socket: &Path) -> DoctorLine {
    let shown = socket.display();
    match fs::symlink_metadata(socket) {
        Ok(_) => DoctorLine::warning(
            "socket",
            format!("{shown} is a stale socket of a stopped router"),
            "no action needed: the next launch replaces it",
        ),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            DoctorLine::fine("socket", format!("{shown} is free"))
        }
        Err(error) => {
            DoctorLine::error("socket", format!("{shown}: {error}"), "choose another path with --socket")
        }
    }
}

fn permission() -> DoctorLine {
    match has_cap_net_admin() {
        true => DoctorLine::fine("permission", "this user has CAP_NET_ADMIN"),
        false => DoctorLine::warning("permission", "this user lacks CAP_NET_ADMIN", NEEDS_ROOT),
    }
}

fn state(dir: &Path) -> DoctorLine {
    let shown = dir.display();
    match store::inspect(dir) {
        Ok(store::Condition::Empty) => {
            DoctorLine::fine("state", format!("{shown} holds no state yet; the first launch creates it"))
        }
        Ok(store::Condition::Intact) => DoctorLine::fine("state", format!("{shown} is readable")),
        Ok(store::Condition::Damaged(note)) => DoctorLine::warning(
            "state",
            format!("{shown}: {note}"),
            "the next launch uses the previous generation; see its log",
        ),
        Ok(store::Condition::InUse(pid)) => DoctorLine::error(
            "state",
            format!("{shown} is in use by a router (pid {pid}) that is not listening on this socket"),
            "set --socket to that router's socket, or stop it",
        ),
        Err(error) => {
            DoctorLine::error("state", error.to_string(), "make the directory readable, or set --state-dir")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_finding_is_followed_by_its_advice() {
        let lines = [
            DoctorLine::fine("clock", "in step with 2 peers"),
            DoctorLine::warning("mtu", "1400 on eth0", "nothing, unless you expected more"),
            DoctorLine::error("port", "UDP 6784 is taken", "free it"),
        ];
        let expected = "
           CHECK  RESULT
  ok       clock  in step with 2 peers
  warning  mtu    1400 on eth0
                  → nothing, unless you expected more
  error    port   UDP 6784 is taken
                  → free it
";
        assert_eq!(text(&lines), expected[1..]);
    }
}
