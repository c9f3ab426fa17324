//! `weft ping`: tests the reachability of a peer or container, and reports the datapath, relays and
//! RTT.
//!
//! To ping a peer, the router sends probes over the same path as container traffic. To ping a
//! container, the CLI sends ICMP echo requests from a temporary network namespace that is attached
//! like any other container, and joins the target's network.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use anyhow::Context as _;
use serde::Serialize;
use weft_api::{
    ApiError, Client, Datapath, Endpoint, ErrorCode, Request, Response, parse_full_name, split_name,
};

use super::{Context, error::CliError, status, table::printable};
use crate::{
    exit_code::ExitCode,
    io::temp_container::{self, Pinger},
};
use weft_router::io::clock;

/// Timeout for each reply.
const TIMEOUT_MS: u64 = 1_000;
/// The interval between requests.
const INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of warm-up pings to a container, which are not counted in the result. They are
/// needed because peers initially have no return path to the temporary namespace.
const WARM_UP_PINGS: u32 = 5;

/// The summary of all requests of one `weft ping` run.
#[derive(Debug, Serialize)]
struct Summary {
    /// The destination peer name or container address.
    to: String,
    /// The destination peer, or the peer that hosts the destination container.
    peer: String,
    /// The datapath to the peer; `None` for a local container, or if none is known to work.
    datapath: Option<Datapath>,
    /// The relays on the path, in order.
    path: Vec<String>,
    sent: u32,
    received: u32,
    /// The mean RTT in microseconds; `None` if there was no reply.
    rtt_us: Option<u64>,
    /// Whether the destination is a container on another peer.
    #[serde(skip)]
    is_remote: bool,
    /// The verdict of the network policies, if they deny the requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    denial: Option<String>,
}

pub(super) fn run(context: &mut Context<'_>, to: &str, count: u32) -> Result<ExitCode, CliError> {
    let address = match to.parse::<IpAddr>() {
        Ok(address) => Some(address),
        Err(_) => resolve(context, to)?,
    };
    let summary = match address {
        Some(address) => container(context, address, count)?,
        None => peer(context, to, count)?,
    };
    if context.json {
        context.output.json(&summary)?;
    } else if summary.received > 0 {
        context.output.text(&summary.text())?;
    }

    if let Some(denial) = &summary.denial {
        let text = format!(
            "no reply from {to}: pings are {denial}; `weft policy test` checks other traffic"
        );
        return Err(ApiError::failed(text).into());
    }
    if summary.received == 0 {
        let is_hidden = |peer: &weft_api::Peer| {
            !peer.exposed && address.is_some_and(|address| peer.bridge_addresses.contains(&address))
        };
        if status::get(context)?.peers.iter().any(is_hidden) {
            let peer = &summary.peer;
            let text = format!("no reply from {to}: {peer} is not exposed; use `weft ping {peer}`");
            return Err(ApiError::failed(text).into());
        }
        let path_text = match summary.datapath {
            Some(_) => format!(" over {}", summary.path_text()),
            None if summary.is_remote => {
                format!(
                    ": no working datapath to {}; see `weft status`",
                    summary.peer
                )
            }
            None => String::new(),
        };
        return Err(ApiError::failed(format!("no reply from {to}{path_text}")).into());
    }
    Ok(ExitCode::Done)
}

/// Resolves a container name to its IPv4 address. Returns `None` if `name` is a peer's nickname, or
/// no container has it. The caller then pings it as a peer.
fn resolve(context: &Context<'_>, name: &str) -> Result<Option<IpAddr>, CliError> {
    let status = status::get(context)?;
    if status.peer.nickname == name || status.peers.iter().any(|peer| peer.nickname == name) {
        return Ok(None);
    }
    let Some(name) = parse_full_name(name) else {
        return Ok(None);
    };
    let endpoints = endpoints(context)?;
    let found = endpoints
        .iter()
        .filter(|endpoint| endpoint.names.contains(&name));
    let mut addresses = found.flat_map(|endpoint| &endpoint.addresses).copied();
    if let Some(address) = addresses.find(IpAddr::is_ipv4) {
        return Ok(Some(address));
    }

    // The user may have left the namespace out.
    let names = endpoints
        .iter()
        .flat_map(|endpoint| &endpoint.names)
        .map(String::as_str);
    let in_namespaces: BTreeSet<&str> = names
        .filter(|full| matches!(split_name(full), (own, Some(_)) if own == name))
        .collect();
    if in_namespaces.is_empty() {
        return Ok(None);
    }
    let offered = printable(&Vec::from_iter(in_namespaces).join(" or "));
    Err(ApiError::failed(format!(
        "no peer or container is called {name}; did you mean {offered}?"
    ))
    .into())
}

fn endpoints(context: &Context<'_>) -> Result<Vec<Endpoint>, CliError> {
    let Response::Endpoints(endpoints) = context.call(&Request::Endpoints)? else {
        return Err(CliError::Unexpected);
    };
    Ok(endpoints)
}

/// Pings a peer through the router.
fn peer(context: &Context<'_>, name: &str, count: u32) -> Result<Summary, CliError> {
    let mut summary = Summary::new(name, name);
    let request = Request::Ping {
        peer: name.to_owned(),
        timeout_ms: TIMEOUT_MS,
    };
    let mut round_trips = Vec::new();
    for number in 0..count {
        if number > 0 {
            clock::pause(INTERVAL);
        }
        match context.client.call(&request) {
            Ok(Response::Pong(pong)) => {
                round_trips.push(pong.rtt_us);
                summary.peer = pong.nickname;
                summary.datapath = Some(pong.datapath);
                summary.path = pong.path;
            }
            Ok(_) => return Err(CliError::Unexpected),
            // The router reports a timeout as `NotNow`, so this request counts as lost.
            Err(error) if error.code == ErrorCode::NotNow => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(summary.with(count, &round_trips))
}

/// Pings a container from a temporary container.
fn container(context: &Context<'_>, address: IpAddr, count: u32) -> Result<Summary, CliError> {
    let IpAddr::V4(address) = address else {
        return Err(CliError::Usage(format!(
            "{address}: only IPv4 addresses are supported"
        )));
    };
    let endpoint = find(context, address)?;
    let status = status::get(context)?;
    let mut summary = Summary::new(&address.to_string(), &endpoint.nickname);
    if let Some(peer) = status.peers.iter().find(|peer| peer.name == endpoint.peer) {
        summary.is_remote = true;
        summary.datapath = peer.datapath;
        summary.path = status::relays(&status, peer);
    }

    let id = format!("ping-{}", std::process::id());
    let client = &context.client;
    let (round_trips, denial) = temp_container::run(client, &id, Vec::new(), |_| {
        temp_container::join(client, &id, [&endpoint])?;
        let round_trips = measure(address, count);
        // The router can evaluate the policies only while the temporary container is attached.
        let denial = match &round_trips {
            Ok(replies) if replies.is_empty() => denial(client, &id, address),
            _ => None,
        };
        Ok::<_, ApiError>((round_trips, denial))
    })??;
    summary.denial = denial;
    let round_trips = round_trips.context("cannot send ICMP echo requests")?;
    Ok(summary.with(count, &round_trips))
}

/// Returns the verdict of the network policies if they deny pings from the container with the id
/// `from`.
fn denial(client: &Client, from: &str, to: Ipv4Addr) -> Option<String> {
    let request = Request::PolicyTest {
        from: from.to_owned(),
        to: to.to_string(),
        port: "icmp".to_owned(),
    };
    let Ok(Response::PolicyVerdict(verdict)) = client.call(&request) else {
        return None;
    };
    // `lagging` lists the hosts involved that enforce other policies than this one. With any, the
    // verdict would be a guess.
    (!verdict.allowed && verdict.lagging.is_empty()).then_some(verdict.reason)
}

fn find(context: &Context<'_>, address: Ipv4Addr) -> Result<Endpoint, CliError> {
    let found = endpoints(context)?
        .into_iter()
        .find(|endpoint| endpoint.addresses.contains(&address.into()));
    found.ok_or_else(|| ApiError::failed(format!("no container has the address {address}")).into())
}

/// Sends `count` echo requests, and returns the RTTs of the replies in microseconds.
fn measure(address: Ipv4Addr, count: u32) -> std::io::Result<Vec<u64>> {
    let mut pinger = Pinger::new()?;
    for _ in 0..WARM_UP_PINGS {
        if pinger.ping(address, INTERVAL)?.is_some() {
            break;
        }
    }
    let mut round_trips = Vec::new();
    for number in 0..count {
        if number > 0 {
            clock::pause(INTERVAL);
        }
        if let Some(rtt) = pinger.ping(address, Duration::from_millis(TIMEOUT_MS))? {
            round_trips.push(u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX));
        }
    }
    Ok(round_trips)
}

impl Summary {
    fn new(to: &str, peer: &str) -> Self {
        Self {
            to: to.to_owned(),
            peer: peer.to_owned(),
            datapath: None,
            path: Vec::new(),
            sent: 0,
            received: 0,
            rtt_us: None,
            is_remote: false,
            denial: None,
        }
    }

    fn with(self, sent: u32, round_trips: &[u64]) -> Self {
        let received = u32::try_from(round_trips.len()).unwrap_or(u32::MAX);
        let rtt_us = round_trips.iter().sum::<u64>().checked_div(received.into());
        Self {
            sent,
            received,
            rtt_us,
            ..self
        }
    }

    /// Describes the path: `fastpath`, `sleeve via host2`, or the local bridge.
    fn path_text(&self) -> String {
        match (self.datapath, self.path.as_slice()) {
            (None, _) => "the local bridge".to_owned(),
            (Some(datapath), []) => datapath.to_string(),
            (Some(datapath), relays) => format!("{datapath} via {}", relays.join(", ")),
        }
    }

    /// Formats the result, such as `host2: 3 replies over fastpath, 0.20 ms`.
    fn text(&self) -> String {
        let replies = if self.received == 1 {
            "1 reply".to_owned()
        } else {
            format!("{} replies", self.received)
        };
        let time = self.rtt_us.map_or_else(String::new, |time| {
            format!(", {}", status::round_trip(time))
        });
        let lost = match self.sent - self.received {
            0 => String::new(),
            lost => format!("; {lost} lost"),
        };
        let place = if self.peer == self.to {
            String::new()
        } else {
            format!(" on {}", self.peer)
        };
        format!(
            "{}{place}: {replies} over {}{time}{lost}\n",
            self.to,
            self.path_text()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answer_names_the_datapath_the_relays_and_the_time() {
        let summary = Summary {
            datapath: Some(Datapath::Fastpath),
            ..Summary::new("host2", "host2")
        };
        assert_eq!(
            summary.with(12, &[200; 12]).text(),
            "host2: 12 replies over fastpath, 0.20 ms\n"
        );
        let path = vec!["gate1".to_owned(), "gate2".to_owned()];
        let summary = Summary {
            datapath: Some(Datapath::Sleeve),
            path,
            ..Summary::new("10.32.0.5", "tokyo1")
        };
        assert_eq!(
            summary.with(3, &[180_000]).text(),
            "10.32.0.5 on tokyo1: 1 reply over sleeve via gate1, gate2, 180 ms; 2 lost\n"
        );
        let here = Summary::new("10.32.0.5", "host1")
            .with(2, &[90, 110])
            .text();
        assert_eq!(
            here,
            "10.32.0.5 on host1: 2 replies over the local bridge, 0.10 ms\n"
        );
    }
}
