//! `weft status`: prints the router's status as text or JSON, once or every second.

mod health;
mod overview;
mod text;

#[cfg(test)]
pub(super) use text::tests::status as sample;
pub(super) use text::{or_nothing, relays, round_trip};

use std::time::Duration;

use weft_api::{ApiError, Client, Endpoint, ErrorCode, Request, Response, Status};

use super::{Context, args::Section, error::CliError, outage, ports, table};
use crate::exit_code::ExitCode;
use crate::value::Timeout;
use weft_router::io::clock;

/// The refresh interval of `--watch`.
const INTERVAL: Duration = Duration::from_secs(1);
/// The polling interval of `--wait`.
const WAIT_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for fresh counters from the data plane.
const COUNTERS_TIMEOUT: Duration = Duration::from_secs(2);

/// Prints the status or one section of it.
pub(super) fn run(
    context: &mut Context<'_>,
    section: Option<Section>,
) -> Result<ExitCode, CliError> {
    let status = get(context)?;
    show(context, &status, section)?;
    Ok(ExitCode::Done)
}

/// Prints the status every second until stdout is closed.
pub(super) fn watch(
    context: &mut Context<'_>,
    section: Option<Section>,
) -> Result<ExitCode, CliError> {
    // The first call must succeed. Later ones may fail while the router restarts.
    let mut status: Result<Status, CliError> = Ok(get(context)?);
    while !context.output.is_closed() {
        if !context.json && table::terminal_width().is_some() {
            context.output.clear()?;
        }
        match status {
            Ok(status) => show(context, &status, section)?,
            Err(error) if error.is_router_unavailable() => context.output.error(&error.to_string()),
            Err(error) => return Err(error),
        }
        clock::pause(INTERVAL);
        status = get(context);
    }
    Ok(ExitCode::Done)
}

/// Waits until the cluster is healthy, also across a restart of the router, and prints the last
/// status.
pub(super) fn wait(
    context: &mut Context<'_>,
    section: Option<Section>,
    limit: Timeout,
) -> Result<ExitCode, CliError> {
    let deadline = clock::now() + Duration::from_millis(limit.as_millis());
    loop {
        let client = context.client.clone().within(COUNTERS_TIMEOUT);
        let answer = fetch(&client);
        let is_late = deadline <= clock::now();
        match answer {
            Ok(status) => match health::obstacle(&status) {
                None => return show(context, &status, section).map(|()| ExitCode::Done),
                Some(obstacle) if is_late => {
                    show(context, &status, section)?;
                    let message = format!("the cluster is not healthy: {obstacle}");
                    context.output.error(&table::printable(&message));
                    return Ok(ExitCode::Failed);
                }
                Some(_) => {}
            },
            Err(error) if !error.is_router_unavailable() => return Err(error),
            // A timeout always exits with 1, so the error loses its own exit code.
            Err(error) if is_late => return Err(anyhow::anyhow!("{error}").into()),
            Err(_) => {}
        }
        clock::pause(WAIT_INTERVAL);
    }
}

/// Fetches the status with current counters. If the router does not answer, the error says why.
pub(super) fn get(context: &Context<'_>) -> Result<Status, CliError> {
    let client = context.client.clone().within(outage::STATUS_TIMEOUT);
    read(request(&client).map_err(|error| outage::explain(context, error))?)
}

/// Fetches the status through `client`.
pub(super) fn fetch(client: &Client) -> Result<Status, CliError> {
    read(request(client)?)
}

/// Asks for the status by `Request::Metrics`, which first fetches the data plane's counters. Falls
/// back to stale counters if the data plane is too busy to respond.
fn request(client: &Client) -> Result<Response, ApiError> {
    let short_timeout = client.clone().within(COUNTERS_TIMEOUT);
    match short_timeout.call(&Request::Metrics) {
        Err(error) if error.code == ErrorCode::NotNow => client.call(&Request::Status),
        answer => answer,
    }
}

/// Takes the status from either response that has one, and names the holders of ports in it.
fn read(response: Response) -> Result<Status, CliError> {
    let mut status = if let Response::Metrics(metrics) = response {
        metrics.status
    } else if let Response::Status(status) = response {
        *status
    } else {
        return Err(CliError::Unexpected);
    };
    ports::name_holders(&mut status.problems);
    Ok(status)
}

/// Fetches the named containers of all hosts, sorted by name.
fn named(client: &Client) -> Result<Vec<Endpoint>, CliError> {
    let Response::Endpoints(mut endpoints) = client.call(&Request::Endpoints)? else {
        return Err(CliError::Unexpected);
    };
    endpoints.retain(|endpoint| !endpoint.names.is_empty());
    endpoints
        .sort_by(|one, other| (&one.names, &one.nickname).cmp(&(&other.names, &other.nickname)));
    Ok(endpoints)
}

fn show(
    context: &mut Context<'_>,
    status: &Status,
    section: Option<Section>,
) -> Result<(), CliError> {
    let output = &mut context.output;
    if context.json {
        return match section {
            None => output.json(status),
            Some(Section::Connections) => output.json(&status.connections),
            Some(Section::Peers) => output.json(&status.peers),
            Some(Section::Ipam) => output.json(&status.ipam),
            Some(Section::Targets) => output.json(&status.targets),
            Some(Section::Attachments) => output.json(&status.attachments),
            Some(Section::Names) => output.json(&named(&context.client)?),
        };
    }
    output.text(&match section {
        None => overview::overview(status),
        Some(Section::Connections) => text::connections(status),
        Some(Section::Peers) => text::peers(status),
        Some(Section::Ipam) => text::ipam(status),
        Some(Section::Targets) => text::targets(status),
        Some(Section::Attachments) => text::attachments(status),
        Some(Section::Names) => text::names(&named(&context.client)?),
    })
}
