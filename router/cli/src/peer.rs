//! `weft peer`: adds, forgets, removes and lists peers.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_api::{
    ApiError, Code, Connection, ConnectionState, DialError, ErrorCode, Request, Response, Status,
};
use weft_gossip::Target;

use super::{
    Context,
    args::{PeerAdd, PeerCommand, PeerForget, PeerRemove, Section},
    error::CliError,
    status,
};
use crate::exit_code::ExitCode;
use weft_router::io::clock;

/// How long `weft peer add` waits for a peer to respond.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between status polls while `weft peer add` waits for its dials.
const INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn run(context: &mut Context<'_>, command: PeerCommand) -> Result<ExitCode, CliError> {
    match command {
        PeerCommand::Add(arguments) => add(context, &arguments),
        PeerCommand::Forget(arguments) => forget(context, &arguments),
        PeerCommand::Remove(arguments) => remove(context, &arguments),
        PeerCommand::Authorize(signing) => {
            context.call_and_show(&signing.read()?.wrap(Request::PeerAuthorize))
        }
        PeerCommand::List => status::run(context, Some(Section::Peers)),
    }
}

/// Adds peer addresses to dial, and waits for each result. Addresses that lead to another cluster
/// are removed again.
pub(super) fn add(context: &mut Context<'_>, arguments: &PeerAdd) -> Result<ExitCode, CliError> {
    let targets = addresses(&arguments.peers);
    let before = status(context)?.targets;
    let request = Request::PeerAdd {
        peers: targets.clone(),
        replace: arguments.replace,
    };
    context.call(&request)?;
    let (status, mut results) = wait(context, &targets)?;

    let is_foreign = |target: &String| dial_error(&status, target) == Some(DialError::OtherCluster);
    if targets.iter().any(is_foreign) {
        // Restore the former targets, plus the new ones that lead to no other cluster. After
        // `--replace`, none of the new ones stay.
        let mut peers = before;
        if !arguments.replace {
            peers.extend(targets.iter().filter(|target| !is_foreign(target)).cloned());
        }
        context.call(&Request::PeerAdd {
            peers,
            replace: true,
        })?;
        let outcome = if arguments.replace || targets.iter().all(is_foreign) {
            "Nothing was changed"
        } else {
            "This address was not added"
        };
        for (target, result) in targets.iter().zip(&mut results) {
            if is_foreign(target) {
                *result = Err(other_cluster(&status, target, outcome));
            }
        }
    }

    let connected = results
        .iter()
        .filter_map(|result| result.as_ref().ok())
        .cloned();
    context.show(Response::Done(connected.collect()))?;

    let errors: Vec<ApiError> = results.into_iter().filter_map(Result::err).collect();
    // `Failed` sorts before `NotNow`, so one refusal decides the exit code.
    let codes = errors.iter().map(|error| error.code);
    let Some(code) = codes.min_by_key(|code| *code as u8) else {
        return Ok(ExitCode::Done);
    };
    let message = errors
        .into_iter()
        .map(|error| error.message)
        .collect::<Vec<_>>()
        .join("; ");
    Err(ApiError { code, message }.into())
}

pub(super) fn tokens(context: &Context<'_>) -> Result<Vec<weft_api::ListedToken>, CliError> {
    let Response::Tokens(tokens) = context.call(&Request::TokenList)? else {
        return Err(CliError::Unexpected);
    };
    Ok(tokens)
}

/// Fetches the status for polling. Unlike [`status::get`], this waits for no fresh counters, and
/// diagnoses no outage.
pub(super) fn status(context: &Context<'_>) -> Result<Status, CliError> {
    let Response::Status(status) = context.call(&Request::Status)? else {
        return Err(CliError::Unexpected);
    };
    Ok(*status)
}

/// A success message, or the reason why a dial has not connected. The error code is `Failed` if the
/// peer refuses the session, and `NotNow` if it does not respond.
type DialResult = Result<String, ApiError>;

/// Waits for the results of all dials. Returns them with the status that shows them.
fn wait(context: &Context<'_>, targets: &[String]) -> Result<(Status, Vec<DialResult>), CliError> {
    let deadline = clock::now() + ANSWER_TIMEOUT;
    loop {
        let status = status(context)?;
        let results: Vec<_> = targets
            .iter()
            .map(|target| result(&status, target))
            .collect();
        let is_pending =
            |result: &DialResult| matches!(result, Err(error) if error.code == ErrorCode::NotNow);
        if clock::now() >= deadline || !results.iter().any(is_pending) {
            return Ok((status, results));
        }
        clock::pause(INTERVAL);
    }
}

/// Returns the dial to a target; `None` if the target's peer was already connected.
fn dial<'a>(status: &'a Status, target: &str) -> Option<&'a Connection> {
    status
        .connections
        .iter()
        .find(|connection| connection.address == target)
}

fn dial_error(status: &Status, target: &str) -> Option<DialError> {
    dial(status, target)?.error_code
}

/// Returns the current result of a dial.
fn result(status: &Status, target: &str) -> DialResult {
    let dialled = dial(status, target);
    let error = dialled
        .and_then(|connection| connection.error.as_deref())
        .unwrap_or_default();
    match dialled.map(|connection| connection.state) {
        Some(
            ConnectionState::Connecting | ConnectionState::Retrying | ConnectionState::Unknown,
        ) => {
            let text = format!("{target}: {error}; the router keeps trying");
            Err(match dial_error(status, target) {
                None => ApiError::not_now(format!(
                    "{target} has not responded yet; the router keeps trying"
                )),
                Some(code) if code.is_refusal() => ApiError::failed(text),
                Some(_) => ApiError::not_now(text),
            })
        }
        Some(ConnectionState::Failed) => Ok(format!("{target} is this router itself")),
        Some(ConnectionState::Established) | None => {
            let name = dialled.and_then(|connection| connection.nickname.as_deref());
            Ok(match name {
                Some(name) => format!("connected to {name} ({target})"),
                None => format!("connected to {target}"),
            })
        }
    }
}

/// The error for a dial that has reached another cluster, which cannot be merged with this one.
fn other_cluster(status: &Status, target: &str, outcome: &str) -> ApiError {
    let error = dial(status, target)
        .and_then(|connection| connection.error.as_deref())
        .unwrap_or_default();
    let split = status
        .problems
        .iter()
        .find(|one| matches!(one.code, Code::StrayHost | Code::OtherCluster));
    let remedy = split.map_or_else(String::new, |split| format!("; {}", split.remedy));
    ApiError::failed(format!("{target}: {error}. {outcome}{remedy}"))
}

pub(super) fn forget(
    context: &mut Context<'_>,
    arguments: &PeerForget,
) -> Result<ExitCode, CliError> {
    let known = status(context)?.targets;
    let all = addresses(&arguments.peers).into_iter();
    let (peers, absent): (Vec<_>, Vec<_>) = all.partition(|peer| known.contains(peer));
    let changed = !peers.is_empty();
    let Response::Done(mut messages) = context.call(&Request::PeerForget { peers })? else {
        return Err(CliError::Unexpected);
    };
    for peer in absent {
        messages.push(format!(
            "{peer} is not a dial target; `weft status targets` lists them"
        ));
    }
    context.show(Response::Written { changed, messages })
}

pub(super) fn remove(
    context: &mut Context<'_>,
    arguments: &PeerRemove,
) -> Result<ExitCode, CliError> {
    let key_file = arguments.signing.read()?;
    let mut names: Vec<String> = arguments.names.iter().map(ToString::to_string).collect();
    let named = names.len();
    if arguments.unreachable {
        names.extend(unreachable(context)?);
    }
    if names.is_empty() {
        return Err(
            ApiError::failed("no peer was removed: all peers of this site are reachable").into(),
        );
    }

    let mut lines = Vec::new();
    let mut removed = Vec::new();
    let mut result = Ok(ExitCode::Done);
    for (position, name) in names.into_iter().enumerate() {
        let request = key_file.wrap(Request::PeerRemove {
            name,
            force: arguments.force,
            // Only the hosts that the user has named are locked out.
            may_return: position >= named,
        });
        match context.call(&request) {
            Ok(Response::Removed { peer, messages }) => {
                removed.push(peer);
                lines.extend(messages);
            }
            Ok(_) => result = Err(CliError::Unexpected),
            Err(error) => result = Err(error),
        }
        if result.is_err() {
            break;
        }
    }

    // A later failure must not hide which hosts are locked out already.
    if !context.json {
        context.output.lines(&lines)?;
    } else if !removed.is_empty() {
        context
            .output
            .json(&serde_json::json!({ "removed": removed, "messages": lines }))?;
    }
    result
}

/// Returns the unreachable peers of this site, and the hosts that own addresses but are missing
/// from the list of peers.
fn unreachable(context: &Context<'_>) -> Result<BTreeSet<String>, CliError> {
    let Status {
        peer: me,
        peers,
        ipam,
        problems,
        ..
    } = status(context)?;
    let mut names: BTreeSet<String> = ipam.owners.into_iter().map(|owner| owner.peer).collect();
    names.retain(|name| *name != me.name && peers.iter().all(|peer| peer.name != *name));
    // A host that lacks the current secret or an authorization is missing from the peers too. But
    // it may be running, in any site, so it keeps its addresses.
    for problem in problems {
        if matches!(problem.code, Code::SecretMismatch | Code::NotAuthorized) {
            names.retain(|name| !problem.peers.contains(name));
        }
    }

    for peer in peers {
        if !peer.reachable && peer.site == me.site {
            names.insert(peer.name);
        }
    }
    Ok(names)
}

fn addresses(peers: &[Target]) -> Vec<String> {
    peers.iter().map(ToString::to_string).collect()
}
