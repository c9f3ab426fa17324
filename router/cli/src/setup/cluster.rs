//! Founds or joins the cluster through a router that has just started, and waits for the result.

use std::time::Duration;

use weft_api::{
    ApiError, Code, ConnectionState, DialError, ErrorCode, Request, Response, Role, Severity, Status,
};
use weft_gossip::Target;
use weft_router::io::clock;

use super::plan::{Plan, STALE_TOKEN};
use super::secrets::Offer;
use super::token::JoinToken;
use crate::peer::{self, status};
use crate::{Context, error::CliError};

/// How long `weft join` waits for a peer to answer. It covers several dials.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the other addresses of a token may take once one has answered.
const GRACE: Duration = Duration::from_secs(2);
/// How long a member may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long `weft init` waits for a majority of its peers. After that, the host that completes it founds the cluster.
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
            Err(error) if !error.is_router_unavailable() || clock::now() >= deadline => return Err(error),
            Ok(_) | Err(_) => clock::pause(INTERVAL),
        }
    }
}

/// Checks that the router runs and has bound its ports. One that has run on the host before also starts without them.
pub(super) fn check_ports(context: &Context<'_>) -> Result<(), CliError> {
    // These problems come with the reconciler's first report, which precedes its answer to any call.
    context.call(&Request::Plan)?;
    let mut problems = status(context)?.problems;
    crate::ports::name_holders(&mut problems);
    let mut errors = problems.into_iter().filter(|problem| problem.severity == Severity::Error);
    match errors.find(|problem| matches!(problem.code, Code::PortUnavailable | Code::ListenAddressMissing)) {
        Some(problem) => Err(ApiError::failed(problem.message).into()),
        None => Ok(()),
    }
}

/// Sends a request to a router that may still be starting.
fn call(context: &Context<'_>, request: &Request) -> Result<Response, CliError> {
    wait(context, READY_TIMEOUT, |_| true)?;
    context.call(request)
}

/// Founds the cluster if its ID is new. Without an ID, the router joins its peers' cluster, or founds one with a majority
/// of them. With an older ID it only joins, because it may have lost its state while other hosts own the addresses.
pub(super) fn found(context: &Context<'_>, plan: &Plan) -> Result<Answer, CliError> {
    if plan.founds {
        call(context, &Request::Found { force: true })?;
    }
    let has_cluster = wait(context, READY_TIMEOUT, |_| true)?.cluster_id.is_some();
    if !has_cluster
        && let Err(error) = context.client.call(&Request::Prime { timeout_ms: ELECTION_TIMEOUT_MS })
    {
        return Ok(Answer::Pending(ApiError::not_now(format!(
            "the router runs, but has no cluster yet: {error}"
        ))));
    }
    if plan.offer == Offer::Unrelated && !is_connected(&wait(context, ANSWER_TIMEOUT, is_connected)?) {
        return Err(
            ApiError::failed("no peer has the given secret; `weft secret rotate` starts a new one").into()
        );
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
    let pending = status.problems.iter().filter(|problem| problem.code == Code::AuthorizationPending);
    let mut lines = vec![format!("{} {verb} the cluster {id}", status.peer.nickname)];
    lines.extend(pending.map(|problem| format!("{}; {}", problem.message, problem.remedy)));
    Answer::Member(lines)
}

pub(super) fn is_connected(status: &Status) -> bool {
    status.peers.iter().any(|peer| peer.reachable)
        && status.connections.iter().any(|connection| connection.state == ConnectionState::Established)
}

/// Waits until an admin has authorized the router, unless none is reachable. Fails if it has decided otherwise.
fn await_admin(context: &Context<'_>, token: &JoinToken) -> Result<(), CliError> {
    let deadline = clock::now() + ANSWER_TIMEOUT;
    while context.call(&token.request())? == (Response::Joined { authorized: false })
        && clock::now() < deadline
    {
        let status = status(context)?;
        let has_no_admin = status.problems.iter().any(|problem| problem.code == Code::NoAdmin)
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

/// Waits for a peer to answer. If the plan's peers are guessed, the router forgets those that stay silent: a token lists
/// addresses that not every host can reach, and `weft status` would report them for ever.
pub(super) fn join(context: &Context<'_>, plan: &Plan, token: &JoinToken) -> Result<Answer, CliError> {
    let targets = plan.peers.iter().filter_map(|peer| peer.parse::<Target>().ok());
    let targets: Vec<String> = targets.map(|target| target.to_string()).collect();
    let errors = |status: &Status| -> Vec<(String, ApiError)> {
        let error = |target: &String| Some((target.clone(), peer::result(status, target).err()?));
        targets.iter().filter_map(error).collect()
    };
    let is_refusal = |(_, error): &(String, ApiError)| error.code == ErrorCode::Failed;

    if plan.uses_token {
        call(context, &token.request())?;
    }
    // A member that has just restarted needs no new targets.
    let before = wait(context, GRACE, |status| plan.is_first || is_connected(status))?;
    if !is_connected(&before) && targets.iter().any(|target| !before.targets.contains(target)) {
        context.call(&Request::PeerAdd { peers: targets.clone(), replace: false })?;
    }
    let is_answered = |status: &Status| {
        let refusals = errors(status).into_iter().filter(is_refusal).count();
        is_connected(status) || refusals > 0 && refusals == targets.len()
    };
    let mut status = wait(context, ANSWER_TIMEOUT, is_answered)?;
    if plan.uses_token && is_connected(&status) {
        await_admin(context, token)?;
        status = wait(context, ANSWER_TIMEOUT, is_answered)?;
    }
    if !is_connected(&status) {
        let errors = errors(&status);
        let Some((target, refusal)) = errors.iter().find(|error| is_refusal(error)) else {
            let cause = status
                .problems
                .iter()
                .find(|problem| matches!(problem.code, Code::PathTooSmall | Code::TargetUnreachable));
            let reason = match (cause, errors.first()) {
                (Some(cause), _) => format!("{}; {}. The router keeps trying", cause.message, cause.remedy),
                (None, Some((_, error))) => error.message.clone(),
                (None, None) => "the router keeps trying".to_owned(),
            };
            return Ok(Answer::Pending(ApiError::not_now(format!("no peer answers yet: {reason}"))));
        };
        let dialled = peer::dial(&status, target);
        let reason = dialled.and_then(|connection| connection.error.as_deref()).unwrap_or(&refusal.message);
        let mut message = format!("cannot join through {target}: {reason}");
        if peer::dial_error(&status, target) == Some(DialError::OtherSecret) {
            message = format!("{message}; {STALE_TOKEN}");
        }
        return Err(ApiError::failed(message).into());
    }
    if plan.has_guessed_peers {
        let status = wait(context, GRACE, |status| errors(status).is_empty())?;
        let silent: Vec<String> = errors(&status).into_iter().map(|(target, _)| target).collect();
        if !silent.is_empty() && silent.len() < targets.len() {
            context.call(&Request::PeerForget { peers: silent })?;
        }
    }
    let status = wait(context, READY_TIMEOUT, |status| status.ready)?;
    Ok(describe(&status, plan))
}
