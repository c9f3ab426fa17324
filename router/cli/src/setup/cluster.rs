//! Founds or joins the cluster through a router that has just started, and waits for the result.

use std::time::Duration;

use weft_api::{ApiError, Code, ConnectionState, DialError, ErrorCode, Request, Severity, Status};
use weft_gossip::Target;
use weft_router::io::clock;

use super::plan::{Plan, STALE_TOKEN};
use crate::peer::{self, status};
use crate::{Context, error::CliError};

/// How long `weft join` waits for a peer to answer. It covers several dials.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the other addresses of a token may take once one has answered.
const GRACE: Duration = Duration::from_secs(2);
/// How long a member may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval between status polls.
const INTERVAL: Duration = Duration::from_millis(100);

/// An outcome after which the router keeps running.
pub(super) enum Answer {
    /// The router is a member of the cluster. Holds a line for the user.
    Member(String),
    /// The router will become a member without another command on this host.
    Pending(ApiError),
}

/// Polls the status until it satisfies `is_done` or the time is over, and returns the last one.
fn wait(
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

/// Founds the cluster if its ID `is_new`. A router with an older ID must not, because it may have lost its state while
/// other hosts own the addresses.
pub(super) fn found(context: &Context<'_>, is_new: bool) -> Result<Answer, CliError> {
    if is_new {
        let deadline = clock::now() + READY_TIMEOUT;
        while let Err(error) = context.call(&Request::Found { force: true }) {
            if !error.is_router_unavailable() || clock::now() >= deadline {
                return Err(error);
            }
            clock::pause(INTERVAL);
        }
    }
    let status = wait(context, READY_TIMEOUT, |status| status.ready)?;
    if !status.ready {
        let reason = status.ipam.reason.as_deref().unwrap_or("see `weft status`");
        return Ok(Answer::Pending(ApiError::not_now(format!(
            "the router runs, but is not ready: {reason}"
        ))));
    }
    let verb = if is_new { "founded" } else { "already belongs to" };
    let id = status.cluster_id.unwrap_or_default();
    Ok(Answer::Member(format!("{} {verb} the cluster {id}", status.peer.nickname)))
}

/// Waits for a peer to answer. If the plan's peers are guessed, the router forgets those that stay silent: a token lists
/// addresses that not every host can reach, and `weft status` would report them for ever.
pub(super) fn join(context: &Context<'_>, plan: &Plan) -> Result<Answer, CliError> {
    let targets = plan.peers.iter().filter_map(|peer| peer.parse::<Target>().ok());
    let targets: Vec<String> = targets.map(|target| target.to_string()).collect();
    let errors = |status: &Status| -> Vec<(String, ApiError)> {
        let error = |target: &String| Some((target.clone(), peer::result(status, target).err()?));
        targets.iter().filter_map(error).collect()
    };
    let is_connected = |status: &Status| {
        status.peers.iter().any(|peer| peer.reachable)
            && status.connections.iter().any(|connection| connection.state == ConnectionState::Established)
    };
    let is_refusal = |(_, error): &(String, ApiError)| error.code == ErrorCode::Failed;

    // A member that has just restarted needs no new targets.
    let before = wait(context, GRACE, |status| plan.is_first || is_connected(status))?;
    if !is_connected(&before) && targets.iter().any(|target| !before.targets.contains(target)) {
        context.call(&Request::PeerAdd { peers: targets.clone(), replace: false })?;
    }
    let status = wait(context, ANSWER_TIMEOUT, |status| {
        let refusals = errors(status).into_iter().filter(is_refusal).count();
        is_connected(status) || refusals > 0 && refusals == targets.len()
    })?;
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
        // The CA authorizes this router by its key, so the router must stay.
        if peer::dial_error(&status, target) == Some(DialError::NotAuthorized) {
            return Ok(Answer::Pending(refusal.clone()));
        }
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
    let id = status.cluster_id.unwrap_or_default();
    let verb = if plan.is_first { "joined" } else { "already belongs to" };
    Ok(Answer::Member(format!("{} {verb} the cluster {id}", status.peer.nickname)))
}
