//! Founds or joins the cluster through a router that has just started, and waits for the result.

use std::time::Duration;

use weft_api::{
    ApiError, Code, Connection, ConnectionState, DialError, Problem, Request, Response, Role,
    Status,
};
use weft_router::io::clock;

use super::plan::{Plan, STALE_TOKEN};
use super::secrets::Offer;
use super::token::JoinToken;
use crate::peer::status;
use crate::{Context, error::CliError};

/// How long `weft join` waits for a peer to answer. It covers several dials.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a member may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long `weft init` waits for a majority of its peers. After that, the command stops waiting,
/// and the host that later completes the majority founds the cluster.
const ELECTION_TIMEOUT_MS: u64 = 60_000;
/// How long the errors of a router that has just started may take to end: it waits as long for its
/// peers.
const SETTLING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the router takes to report another firewall: a poll of 400 ms, and 200 ms to confirm.
const DETECTION_TIME: Duration = Duration::from_millis(700);
/// The interval between status polls.
const INTERVAL: Duration = Duration::from_millis(100);

/// An outcome after which the router keeps running.
pub(super) enum Answer {
    /// The router is a member of the cluster. Holds lines for the user.
    Member(Vec<String>),
    /// The router will become a member without another command on this host.
    Pending(ApiError),
    /// The router waits to be dialled, as the user has asked. Holds the line that says how.
    AwaitsDial(String),
}

/// Polls the status until it satisfies `is_done` or the time is over, and returns the last one.
pub(super) fn wait(
    context: &Context<'_>,
    timeout: Duration,
    is_done: impl Fn(&Status) -> bool,
) -> Result<Status, CliError> {
    let deadline = clock::now() + timeout;
    loop {
        match status(context) {
            Ok(status) if is_done(&status) || clock::now() >= deadline => return Ok(status),
            Err(error) if !error.is_router_unavailable() || clock::now() >= deadline => {
                return Err(error);
            }
            Ok(_) | Err(_) => clock::pause(INTERVAL),
        }
    }
}

/// Returns the status once no problem `is_error`, or it has had time to lose those of a start.
pub(super) fn settled_status(
    context: &Context<'_>,
    is_changed: bool,
    is_error: impl Fn(&Problem) -> bool,
) -> Result<Status, CliError> {
    if is_changed {
        clock::pause(DETECTION_TIME);
    }
    let is_clean = |status: &Status| !status.problems.iter().any(&is_error);
    let mut status = wait(context, SETTLING_TIMEOUT, is_clean)?;
    crate::ports::name_holders(&mut status.problems);
    Ok(status)
}

/// Checks that the router runs and has bound its ports. A successful start does not prove that,
/// because only a first launch fails on a port in use.
pub(super) fn check_ports(context: &Context<'_>) -> Result<(), CliError> {
    // `Plan` is only a barrier. The reconciler answers it after its first report, which is what
    // puts unbound ports into the status.
    context.call(&Request::Plan)?;
    let mut problems = status(context)?.problems;
    crate::ports::name_holders(&mut problems);
    let unbound = problems.into_iter().find(|problem| {
        problem.is_error()
            && matches!(
                problem.code,
                Code::PortUnavailable | Code::ListenAddressMissing
            )
    });
    match unbound {
        Some(problem) => Err(ApiError::failed(problem.message).into()),
        None => Ok(()),
    }
}

/// Returns the first status of a router that may still be starting.
fn await_start(context: &Context<'_>) -> Result<Status, CliError> {
    wait(context, READY_TIMEOUT, |_| true)
}

/// Sends a request to a router that may still be starting.
fn call(context: &Context<'_>, request: &Request) -> Result<Response, CliError> {
    await_start(context)?;
    context.call(request)
}

/// Founds the cluster if its ID is new. Without an ID, the router joins its peers' cluster, or
/// founds one with a majority of them. With an older ID it only joins, because it may have lost its
/// state while other hosts own the addresses.
pub(super) fn found(context: &Context<'_>, plan: &Plan) -> Result<Answer, CliError> {
    if plan.founds {
        call(context, &Request::Found { force: true })?;
    }
    if await_start(context)?.cluster_id.is_none() {
        // Bootstrapping the IPAM ring runs the election that founds a cluster.
        let prime = Request::Prime {
            timeout_ms: ELECTION_TIMEOUT_MS,
        };
        if let Err(error) = context.client.call(&prime) {
            let message = format!("the router runs, but has no cluster yet: {error}");
            return Ok(Answer::Pending(ApiError::not_now(message)));
        }
    }

    // The given secret has no key in common with the host's former one, so a peer must accept it.
    if plan.offer == Offer::Unrelated {
        let status = wait(context, ANSWER_TIMEOUT, is_connected)?;
        if !is_connected(&status) {
            let message = "no peer has the given secret; `weft secret rotate` starts a new one";
            return Err(ApiError::failed(message).into());
        }
    }

    let status = wait(context, READY_TIMEOUT, |status| status.ready)?;
    if !status.ready {
        let reason = status.ipam.reason.as_deref().unwrap_or("see `weft status`");
        return Ok(Answer::Pending(ApiError::not_now(format!(
            "the router runs, but is not ready: {reason}"
        ))));
    }
    Ok(describe(&status, plan))
}

fn describe(status: &Status, plan: &Plan) -> Answer {
    let verb = match (plan.founds, plan.is_new) {
        (true, _) => "founded",
        (false, true) => "joined",
        (false, false) => "already belongs to",
    };
    let id = status.cluster_id.as_deref().unwrap_or_default();
    let pending = status
        .problems
        .iter()
        .filter(|problem| problem.code == Code::AuthorizationPending);
    let mut lines = vec![format!("{} {verb} the cluster {id}", status.peer.nickname)];
    lines.extend(pending.map(|problem| format!("{}; {}", problem.message, problem.remedy)));
    Answer::Member(lines)
}

/// Returns the warning for a router that runs unencrypted, with its remedy.
pub(super) fn without_secret(context: &Context<'_>) -> Result<Option<String>, CliError> {
    let mut problems = status(context)?.problems.into_iter();
    let problem = problems.find(|problem| problem.code == Code::NoSecret);
    Ok(problem.map(|problem| format!("warning: {}; {}", problem.message, problem.remedy)))
}

pub(super) fn is_connected(status: &Status) -> bool {
    status.peers.iter().any(|peer| peer.reachable)
        && status
            .connections
            .iter()
            .any(|connection| connection.state == ConnectionState::Established)
}

/// Waits until an admin has authorized the router, unless none is reachable. Fails if the router is
/// rejected. A timeout is no error, because an admin can still authorize it until the token
/// expires.
fn await_admin(context: &Context<'_>, token: &JoinToken) -> Result<(), CliError> {
    let deadline = clock::now() + ANSWER_TIMEOUT;
    let request = Request::Join {
        keys: token.keys(),
        hints: Vec::new(),
    };
    loop {
        // `Join` can be repeated, so it also serves as the poll.
        let is_pending = context.call(&request)? == Response::Joined { authorized: false };
        if !is_pending || clock::now() >= deadline || lacks_admin(&status(context)?) {
            return Ok(());
        }
        clock::pause(INTERVAL);
    }
}

/// Whether no admin can authorize the router now. `NoAdmin` covers only admins that have gone
/// silent, not a cluster that keeps its secret off all hosts, so the roles are checked too.
fn lacks_admin(status: &Status) -> bool {
    let is_reported = status
        .problems
        .iter()
        .any(|problem| problem.code == Code::NoAdmin);
    let has_only_members = status.peer.role == Role::Member
        && status.peers.iter().all(|peer| peer.role == Role::Member);
    is_reported || (status.ready && has_only_members)
}

/// Hands the token to the router, and waits for a peer to answer.
pub(super) fn join(
    context: &Context<'_>,
    plan: &Plan,
    token: &JoinToken,
) -> Result<Answer, CliError> {
    let keys = if plan.uses_token {
        token.keys()
    } else {
        Vec::new()
    };
    let hints = plan.hints.clone();
    call(context, &Request::Join { keys, hints })?;
    if plan.awaits_dial {
        let status = status(context)?;
        if !is_connected(&status) {
            return Ok(Answer::AwaitsDial(how_to_dial(&status, plan)));
        }
    }

    let mut status = wait(context, ANSWER_TIMEOUT, is_answered)?;
    if plan.uses_token && is_connected(&status) {
        await_admin(context, token)?;
        status = wait(context, ANSWER_TIMEOUT, is_answered)?;
    }
    if is_connected(&status) {
        let status = wait(context, READY_TIMEOUT, |status| status.ready)?;
        return Ok(describe(&status, plan));
    }

    let Some(refused) = dials(&status).find(|dial| is_refused(dial)) else {
        let cause = status
            .problems
            .iter()
            .find(|problem| matches!(problem.code, Code::PathTooSmall | Code::TargetUnreachable));
        let reason = match cause {
            Some(cause) => format!(
                "{}; {}. The router keeps trying",
                cause.message, cause.remedy
            ),
            None => "the router keeps trying; see `weft status`".to_owned(),
        };
        return Ok(Answer::Pending(ApiError::not_now(format!(
            "no peer answers yet: {reason}"
        ))));
    };
    let reason = refused.error.as_deref().unwrap_or_default();
    let mut message = format!("cannot join through {}: {reason}", refused.address);
    if refused.error_code == Some(DialError::OtherSecret) {
        message = format!("{message}; {STALE_TOKEN}");
    }
    Err(ApiError::failed(message).into())
}

fn how_to_dial(status: &Status, plan: &Plan) -> String {
    let (dialler, scheme) = match plan.config() {
        Some(config) if config.gateway => ("another site's gateway", "quic://"),
        _ => ("a host of this site", ""),
    };
    format!(
        "{} waits to be dialled; before the token expires, run `weft peer add {scheme}THIS-HOST` \
         on {dialler}",
        status.peer.nickname
    )
}

/// Whether a peer has accepted the router, or all that it dials have refused it.
fn is_answered(status: &Status) -> bool {
    is_connected(status) || (dials(status).next().is_some() && dials(status).all(is_refused))
}

/// Returns the connections, except dials of this router's own address. `Failed` means only that:
/// a refused or unanswered dial is `Retrying`.
fn dials(status: &Status) -> impl Iterator<Item = &Connection> {
    status
        .connections
        .iter()
        .filter(|connection| connection.state != ConnectionState::Failed)
}

fn is_refused(dial: &Connection) -> bool {
    dial.error_code.is_some_and(DialError::is_refusal)
}
