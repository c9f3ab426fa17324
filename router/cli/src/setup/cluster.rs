//! Founds or joins the cluster through a router that has just started, and waits for the result.

use std::time::Duration;

use weft_api::{ApiError, Code, ConnectionState, DialError, ErrorCode, Request, Status};
use weft_gossip::Target;
use weft_router::io::clock;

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

/// Waits for one of `peers` to answer. If they `are_guessed`, the router forgets those that stay silent: a token lists
/// addresses that not every host can reach, and `weft status` would report them for ever.
pub(super) fn join(context: &Context<'_>, peers: &[String], are_guessed: bool) -> Result<Answer, CliError> {
    let targets = peers.iter().filter_map(|peer| peer.parse::<Target>().ok());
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

    let before = status(context)?;
    if !is_connected(&before) && targets.iter().any(|target| !before.targets.contains(target)) {
        context.call(&Request::PeerAdd { peers: targets.clone(), replace: false })?;
    }
    let status = wait(context, ANSWER_TIMEOUT, |status| {
        is_connected(status) || errors(status).into_iter().filter(is_refusal).count() == targets.len()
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
        return Err(ApiError::failed(format!("cannot join through {target}: {reason}")).into());
    }
    if are_guessed {
        let status = wait(context, GRACE, |status| errors(status).is_empty())?;
        let silent: Vec<String> = errors(&status).into_iter().map(|(target, _)| target).collect();
        if !silent.is_empty() && silent.len() < targets.len() {
            context.call(&Request::PeerForget { peers: silent })?;
        }
    }
    let status = wait(context, READY_TIMEOUT, |status| status.ready)?;
    let id = status.cluster_id.unwrap_or_default();
    Ok(Answer::Member(format!("{} joined the cluster {id}", status.peer.nickname)))
}
