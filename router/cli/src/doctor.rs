//! `weft doctor`: the router checks the host and the paths to its peers, and the client sends test
//! packets. If the router is not running, the client checks the host itself.

mod packets;

use std::{fs, io::ErrorKind, net::Ipv4Addr, os::unix::fs::FileTypeExt as _, path::Path};

use weft_api::{ApiError, Code, Diagnosis, ErrorCode, Finding, Request, Response};

use super::{
    Context,
    args::RouterFlags,
    error::CliError,
    launch::{NEEDS_ROOT, has_cap_net_admin, host_name},
    outage, ports,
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
    let mut nickname = host_name().map(|name| name.to_string()).unwrap_or_default();
    let mut packet_findings = Vec::new();
    let mut answer = context
        .client
        .clone()
        .within(outage::STATUS_TIMEOUT)
        .call(&Request::Status);
    if let Ok(Response::Status(status)) = answer {
        // Send the test packets first. If a new firewall rule drops them, the router has time to
        // detect that rule before its own checks are requested.
        packet_findings = packets::run(&context.client, &status, outside);
        packet_findings.extend(crate::setup::docker_without_plugin(context));
        // Called only for its side effect: it sends `Request::Metrics`, which makes the router
        // fetch the data plane's drop counters. The router's checks use them.
        crate::status::get(context)?;
        nickname = status.peer.nickname;
        answer = context.client.call(&Request::Doctor);
    }

    let diagnosis = match answer {
        Ok(Response::Doctor(mut diagnosis)) => {
            ports::name_holders(&mut diagnosis.problems);
            diagnosis.add(packet_findings, &nickname);
            diagnosis
        }
        Ok(_) => return Err(CliError::Unexpected),
        Err(error) if error.code == ErrorCode::NoRouter => {
            Diagnosis::new(without_router(context, &error, router)?, &nickname)
        }
        Err(error) if error.code == ErrorCode::NotNow => {
            Diagnosis::new([outage::hung(context, &error).into()], &nickname)
        }
        Err(error) => return Err(error.into()),
    };

    if context.json {
        context.output.json(&diagnosis)?;
    } else {
        context.output.text(&text(&diagnosis))?;
    }
    Ok(if diagnosis.problems.iter().any(|one| one.is_error()) {
        ExitCode::Failed
    } else {
        ExitCode::Done
    })
}

/// Formats one line per check, and then each problem with its remedy.
fn text(diagnosis: &Diagnosis) -> String {
    let mut table = Table::new(["", "CHECK", "RESULT"]);
    for check in &diagnosis.checks {
        let verdict = if check.skipped { "skipped" } else { "ok" };
        table.row([
            verdict.to_owned(),
            check.check.clone(),
            check.message.clone(),
        ]);
    }

    let mut sections = Vec::new();
    if !diagnosis.checks.is_empty() {
        sections.push(table.render(&[]));
    }
    if !diagnosis.problems.is_empty() {
        sections.push(crate::problems::text(&diagnosis.problems));
    }
    sections.join("\n")
}

/// Runs the checks that need no router.
fn without_router(
    context: &Context<'_>,
    error: &ApiError,
    router: &RouterFlags,
) -> Result<Vec<Finding>, CliError> {
    let ports = Ports::new(router.port, router.vxlan_port)?;
    let condition = store::inspect(&router.state_dir);
    let socket = &context.socket;
    if let Ok(store::Condition::InUse(pid)) = condition {
        // A router runs, but not (yet) on this socket. The checks below would advise starting a
        // second one, and report the ports of the first as taken.
        let text = format!(
            "a router (pid {pid}) uses {}: wait until it has started, or name its socket with \
             --socket",
            router.state_dir.display()
        );
        let finding = Finding::error(Code::NoRouter, socket.display(), &error.message, text);
        return Ok(vec![finding]);
    }

    let obstacles = outage::obstacles(context);
    let mut findings = vec![
        outage::stopped(context, error, &obstacles).into(),
        socket_file(socket),
        permission(),
    ];
    let condition = store::verify(&router.state_dir).and(condition);
    findings.push(state(&router.state_dir, condition));

    let listening = host::Listening {
        listen: None,
        ports,
        sleeve: true,
        taken: Default::default(),
    };
    for mut finding in listening.free_lines() {
        if let Finding::Problem(problem) = &mut finding {
            // A port that is among the obstacles is reported only once.
            if obstacles
                .iter()
                .any(|obstacle| obstacle.subject == problem.subject)
            {
                continue;
            }
            ports::name_holders(std::slice::from_mut(problem));
        }
        findings.push(finding);
    }
    findings.extend(obstacles.into_iter().map(Finding::from));
    findings.push(host::clock_line());
    Ok(findings)
}

fn socket_file(socket: &Path) -> Finding {
    let shown = socket.display();
    let unusable = |text| {
        Finding::error(
            Code::LaunchHindered,
            &shown,
            text,
            "choose another path for the setting `socket`",
        )
    };
    match fs::symlink_metadata(socket) {
        Ok(file) if file.file_type().is_socket() => Finding::passed(
            "socket",
            format!("{shown} is stale; the next launch replaces it"),
        ),
        Ok(_) => unusable(format!("{shown} exists and is not a socket")),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Finding::passed("socket", format!("{shown} is free"))
        }
        Err(error) => unusable(format!("{shown}: {error}")),
    }
}

fn permission() -> Finding {
    if has_cap_net_admin() {
        return Finding::passed("permission", "this user has CAP_NET_ADMIN");
    }
    let message = "this user lacks CAP_NET_ADMIN";
    Finding::warning(Code::LaunchHindered, "CAP_NET_ADMIN", message, NEEDS_ROOT)
}

fn state(dir: &Path, condition: Result<store::Condition, store::StoreError>) -> Finding {
    let shown = dir.display();
    match condition {
        Ok(store::Condition::Empty) => Finding::passed(
            "state",
            format!("{shown} holds no state yet; the first launch creates it"),
        ),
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
