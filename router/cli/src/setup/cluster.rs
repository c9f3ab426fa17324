//! Founds or joins the cluster through a router that has just started, and waits for the result.

use std::time::Duration;

use weft_api::{
    ApiError, Code, Connection, ConnectionState, DialError, Request, Response, Role, Severity,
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
/// How long `weft init` waits for a majority of its peers. After that, the host that completes it
/// founds the cluster.
const ELECTION_TIMEOUT_MS: u64 = 60_000;
/// The interval between status polls.
const INTERVAL: Duration = Duration::from_millis(100);

/// An outcome after which the router keeps running.
pub(super) enum Answer {
    /// The router is a member of the cluster. Holds lines for the user.
    Member(Vec<String>),
    /// The router will become a member without another command on this host.
    Pending(ApiError),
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

/// Checks that the router runs and has bound its ports. One that has run on the host before also
/// starts without them.
pub(super) fn check_ports(context: &Context<'_>) -> Result<(), CliError> {
    // These problems come with the reconciler's first report, which precedes its answer to any
    // call.
    context.call(&Request::Plan)?;
    let mut problems = status(context)?.problems;
    crate::ports::name_holders(&mut problems);
    let mut errors = problems
        .into_iter()
        .filter(|problem| problem.severity == Severity::Error);
    match errors.find(|problem| {
        matches!(
            problem.code,
            Code::PortUnavailable | Code::ListenAddressMissing
        )
    }) {
        Some(problem) => Err(ApiError::failed(problem.message).into()),
        None => Ok(()),
    }
}

/// Sends a request to a router that may still be starting.
fn call(context: &Context<'_>, request: &Request) -> Result<Response, CliError> {
    wait(context, READY_TIMEOUT, |_| true)?;
    context.call(request)
}

/// Founds the cluster if its ID is new. Without an ID, the router joins its peers' cluster, or
/// founds one with a majority of them. With an older ID it only joins, because it may have lost its
/// state while other hosts own the addresses.
pub(super) fn found(context: &Context<'_>, plan: &Plan) -> Result<Answer, CliError> {
    if plan.founds {
        call(context, &Request::Found { force: true })?;
    }
    let has_cluster = wait(context, READY_TIMEOUT, |_| true)?.cluster_id.is_some();
    if !has_cluster
        && let Err(error) = context.client.call(&Request::Prime {
            timeout_ms: ELECTION_TIMEOUT_MS,
        })
    {
        return Ok(Answer::Pending(ApiError::not_now(format!(
            "the router runs, but has no cluster yet: {error}"
        ))));
    }
    if plan.offer == Offer::Unrelated
        && !is_connected(&wait(context, ANSWER_TIMEOUT, is_connected)?)
    {
        return Err(ApiError::failed(
            "no peer has the given secret; `weft secret rotate` starts a new one",
        )
        .into());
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

pub(super) fn is_connected(status: &Status) -> bool {
    status.peers.iter().any(|peer| peer.reachable)
        && status
            .connections
            .iter()
            .any(|connection| connection.state == ConnectionState::Established)
}

/// Waits until an admin has authorized the router, unless none is reachable. Fails if it has
/// decided otherwise.
fn await_admin(context: &Context<'_>, token: &JoinToken) -> Result<(), CliError> {
    let deadline = clock::now() + ANSWER_TIMEOUT;
    let request = Request::Join {
        keys: token.keys(),
        hints: Vec::new(),
    };
    while context.call(&request)? == (Response::Joined { authorized: false })
        && clock::now() < deadline
    {
        let status = status(context)?;
        let has_no_admin = status
            .problems
            .iter()
            .any(|problem| problem.code == Code::NoAdmin)
            || status.ready
                && status.peer.role == Role::Member
                && status.peers.iter().all(|peer| peer.role == Role::Member);
        if has_no_admin {
            break;
        }
        clock::pause(INTERVAL);
    }
    Ok(())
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
    call(
        context,
        &Request::Join {
            keys,
            hints: plan.hints.clone(),
        },
    )?;
    let is_answered = |status: &Status| {
        is_connected(status) || dials(status).next().is_some() && dials(status).all(is_refused)
    };
    let mut status = wait(context, ANSWER_TIMEOUT, is_answered)?;
    if plan.uses_token && is_connected(&status) {
        await_admin(context, token)?;
        status = wait(context, ANSWER_TIMEOUT, is_answered)?;
    }
    if is_connected(&status) {
        return Ok(describe(
            &wait(context, READY_TIMEOUT, |status| status.ready)?,
            plan,
        ));
    }
    let Some(refused) = dials(&status).find(|dial| is_refused(dial)) else {
        let mut problems = status.problems.iter();
        let reason = match problems
            .find(|one| matches!(one.code, Code::PathTooSmall | Code::TargetUnreachable))
        {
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

/// Returns the connections, except those that have led back to this router.
fn dials(status: &Status) -> impl Iterator<Item = &Connection> {
    status
        .connections
        .iter()
        .filter(|connection| connection.state != ConnectionState::Failed)
}

fn is_refused(dial: &Connection) -> bool {
    dial.error_code.is_some_and(DialError::is_refusal)
}
