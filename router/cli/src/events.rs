//! `weft events`: streams changes to peers, datapaths, containers and drop counters.
//!
//! The client polls the status several times a second and prints the differences. The first
//! snapshot is printed in full, as context for later events. The router also reports recently
//! detached containers, because a container may be attached and detached between two polls.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use serde::Serialize;
use weft_api::{
    Attachment, AttachmentState, DeniedConnection, Metrics, Peer, Request, Response, Status,
};

use super::{
    Context,
    error::CliError,
    policy,
    table::{printable, spaced},
};
use crate::exit_code::ExitCode;
use weft_router::io::clock;

/// The polling interval.
const INTERVAL: Duration = Duration::from_millis(250);

/// A difference between two snapshots, printed as one line.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Event {
    /// The kind of object: `router`, `peer`, `container`, `address` or `drop`.
    kind: &'static str,
    /// The name of the object.
    name: String,
    /// A description of the change.
    event: String,
    /// The details of a connection that a policy denied.
    #[serde(skip_serializing_if = "Option::is_none")]
    connection: Option<DeniedConnection>,
}

/// An event and its time, as one line of JSON.
#[derive(Serialize)]
struct Line<'a> {
    time: &'a str,
    #[serde(flatten)]
    event: &'a Event,
}

/// Prints events until stdout is closed.
pub(super) fn run(context: &mut Context<'_>) -> Result<ExitCode, CliError> {
    let mut before = snapshot(context)?;
    let first = &before.status;
    // Against this baseline, everything in the first snapshot is a change, even the readiness.
    let baseline = Status {
        ready: !first.ready,
        peers: Vec::new(),
        attachments: Vec::new(),
        drops: BTreeMap::new(),
        container_drops: Vec::new(),
        published: Vec::new(),
        egress: Vec::new(),
        ..first.clone()
    };
    show(context, &changes(&baseline, first))?;

    let mut known_denials = policy::denials(context)?;
    let mut is_responding = true;
    while !context.output.is_closed() {
        clock::pause(INTERVAL);
        let name = &before.status.peer.nickname;
        let polled = snapshot(context).and_then(|now| Ok((now, policy::denials(context)?)));
        let (now, denials) = match polled {
            Ok(polled) => polled,
            Err(error) if error.is_router_unavailable() => {
                if is_responding {
                    show(context, &[Event::new("router", name, "is not responding")])?;
                }
                is_responding = false;
                continue;
            }
            Err(error) => return Err(error),
        };
        if !is_responding {
            let event = Event::new("router", name, "is responding again");
            show(context, &[event])?;
        }
        is_responding = true;

        show(context, &take_detached(&mut before, &now))?;
        show(context, &changes(&before.status, &now.status))?;
        // The router sends the denials sorted, which the binary search relies on.
        let new = denials
            .iter()
            .filter(|denial| known_denials.binary_search(denial).is_err());
        show(context, &new.map(denial).collect::<Vec<_>>())?;
        before = now;
        known_denials = denials;
    }
    Ok(ExitCode::Done)
}

fn snapshot(context: &Context<'_>) -> Result<Box<Metrics>, CliError> {
    let Response::Metrics(mut metrics) = context.call(&Request::Metrics)? else {
        return Err(CliError::Unexpected);
    };
    // Docker names a container a moment after attaching it. Report it then, so that the event has
    // the name.
    metrics
        .status
        .attachments
        .retain(|one| !(one.is_docker() && one.names.is_empty()));
    Ok(metrics)
}

fn show(context: &mut Context<'_>, events: &[Event]) -> Result<(), CliError> {
    let time = clock::timestamp();
    for event in events {
        if context.json {
            context.output.json_line(&Line { time: &time, event })?;
        } else {
            let Event {
                kind, name, event, ..
            } = event;
            let seconds = time.split('.').next().unwrap_or_default();
            context.output.text(&format!(
                "{seconds}Z  {kind:<9}  {}  {}\n",
                printable(name),
                printable(event)
            ))?;
        }
    }
    Ok(())
}

impl Event {
    fn new(kind: &'static str, name: &str, event: impl Into<String>) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            event: event.into(),
            connection: None,
        }
    }
}

/// Returns the events for containers that were detached between two snapshots. Removes those
/// containers from `before`, so that the snapshot comparison does not report them again.
fn take_detached(before: &mut Metrics, now: &Metrics) -> Vec<Event> {
    let same_run = before.status.peer.incarnation == now.status.peer.incarnation;
    // Each run of the router numbers its detachments anew.
    let seen = match before.detached.last() {
        Some((number, _)) if same_run => *number,
        _ => 0,
    };

    let known = &mut before.status.attachments;
    let mut events = Vec::new();
    for (_, gone) in now.detached.iter().filter(|(number, _)| *number > seen) {
        match known
            .iter()
            .position(|one| one.id == gone.id && one.interface == gone.interface)
        {
            Some(index) => drop(known.remove(index)),
            // It was attached and detached between the two snapshots.
            None => events.extend(container_event(None, Some(gone))),
        }
        events.extend(container_event(Some(gone), None));
    }
    events
}

/// Returns the differences between two status snapshots.
fn changes(before: &Status, now: &Status) -> Vec<Event> {
    let mut events = Vec::new();
    if before.peer.incarnation != now.peer.incarnation {
        events.push(Event::new("router", &now.peer.nickname, "restarted"));
    }
    if before.ready != now.ready {
        let text = if now.ready {
            "is ready"
        } else {
            "is not ready: cannot attach containers"
        };
        events.push(Event::new("router", &now.peer.nickname, text));
    }

    let changed = pairs(&before.peers, &now.peers, |peer| {
        (&peer.nickname, &peer.name)
    });
    events.extend(changed.filter_map(|(before, now)| {
        let name = &now.or(before)?.nickname;
        Some(Event::new("peer", name, peer(before, now)?))
    }));

    let changed = pairs(&before.attachments, &now.attachments, |one| {
        (&one.netns, &one.id, &one.interface)
    });
    events.extend(changed.filter_map(|(before, now)| container_event(before, now)));

    let owners_before = owners(before);
    for (address, owner) in owners(now) {
        if owners_before.get(&address) == Some(&owner) {
            continue;
        }
        let text = match owner.nickname {
            Some(host) => format!("is owned by {host}"),
            None => "has no owner".to_owned(),
        };
        events.push(Event::new("address", &address.to_string(), text));
    }

    events.extend(drops(before, now));
    events
}

/// Returns an event for each drop counter that has grown, with the containers that it concerns.
fn drops(before: &Status, now: &Status) -> Vec<Event> {
    let mut containers: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    let counters = pairs(&before.container_drops, &now.container_drops, |drops| {
        (&drops.container, &drops.reason)
    });
    for (before, now) in counters {
        if before != now
            && let Some(grown) = now
        {
            containers
                .entry(grown.reason)
                .or_default()
                .push(&grown.container);
        }
    }

    let mut events = Vec::new();
    for (reason, count) in &now.drops {
        let more = count.saturating_sub(before.drops.get(reason).copied().unwrap_or_default());
        if more == 0 {
            continue;
        }
        let text = match containers.get(reason) {
            Some(names) => format!("{more} frames of {}", names.join(", ")),
            None => format!("{more} frames"),
        };
        events.push(Event::new("drop", reason.as_str(), text));
    }
    events
}

/// The owner of a VIP, if it has one.
#[derive(PartialEq)]
struct Owner<'a> {
    nickname: Option<&'a str>,
    /// The peer name, which tells hosts with the same nickname apart.
    peer: Option<&'a str>,
}

fn owners(status: &Status) -> BTreeMap<IpAddr, Owner<'_>> {
    let mut owners = BTreeMap::new();
    // A host that stands in for a VIP never hands it over.
    for vip in status
        .published
        .iter()
        .filter(|line| line.fixed_host.is_none())
    {
        let nickname = vip.host.as_deref();
        let peer = vip.peer.as_deref();
        owners.insert(vip.address, Owner { nickname, peer });
    }
    for vip in status
        .egress
        .iter()
        .filter(|line| line.fixed_host.is_none())
    {
        let nickname = vip.host.as_deref();
        let peer = vip.peer.as_deref();
        owners.insert(vip.address, Owner { nickname, peer });
    }
    owners
}

fn denial(denied: &DeniedConnection) -> Event {
    let DeniedConnection {
        from,
        to,
        port,
        policy,
        direction,
        ..
    } = denied;
    let text = format!("→ {to} {port} denied by {policy} ({direction})");
    Event {
        connection: Some(denied.clone()),
        ..Event::new("drop", from, text)
    }
}

/// Pairs the entries of two lists by key (a full outer join).
fn pairs<'a, T, K: Ord>(
    before: &'a [T],
    now: &'a [T],
    key: impl Fn(&'a T) -> K,
) -> impl Iterator<Item = (Option<&'a T>, Option<&'a T>)> {
    let mut pairs: BTreeMap<K, (Option<&T>, Option<&T>)> = BTreeMap::new();
    for item in before {
        pairs.entry(key(item)).or_default().0 = Some(item);
    }
    for item in now {
        pairs.entry(key(item)).or_default().1 = Some(item);
    }
    pairs.into_values()
}

/// Describes the most significant change to a peer, if any.
fn peer(before: Option<&Peer>, now: Option<&Peer>) -> Option<String> {
    let Some(now) = now else {
        return Some("has left".to_owned());
    };
    let state = |peer: &Peer| (peer.reachable, peer.datapath, peer.path.clone());
    if before.is_some_and(|before| state(before) == state(now)) {
        return None;
    }
    let reason = now
        .reason
        .as_deref()
        .map_or_else(String::new, |reason| format!(" ({reason})"));
    Some(match (now.reachable, now.datapath) {
        (false, Some(datapath)) if datapath.is_kernel() => {
            "is unreachable, but its kernel datapath is still up".to_owned()
        }
        (false, _) => "is unreachable".to_owned(),
        (true, None) => format!("is connected, but has no working datapath{reason}"),
        (true, Some(datapath)) if datapath.is_kernel() => format!("is reachable over {datapath}"),
        (true, Some(datapath)) if now.path.is_empty() => {
            format!("is reachable over {datapath}{reason}")
        }
        (true, Some(datapath)) => format!("is reachable over {datapath} via relays{reason}"),
    })
}

fn container_event(before: Option<&Attachment>, now: Option<&Attachment>) -> Option<Event> {
    let name = now.or(before)?.display_name();
    Some(Event::new("container", &name, container(before, now)?))
}

fn container(before: Option<&Attachment>, now: Option<&Attachment>) -> Option<String> {
    let Some(now) = now else {
        return Some("was detached".to_owned());
    };
    let state = |one: &Attachment| (one.addresses.clone(), one.state);
    if before.is_some_and(|before| state(before) == state(now)) {
        return None;
    }
    let addresses = spaced(&now.addresses);
    Some(match now.state {
        AttachmentState::Ok => format!("is attached with {addresses}"),
        AttachmentState::Unknown => {
            format!("has {addresses}, in a state that this version does not know")
        }
        AttachmentState::Conflict => {
            format!("is blocked by an address conflict: another host uses {addresses}")
        }
    })
}

#[cfg(test)]
mod tests {
    use weft_api::Datapath;

    use super::*;
    use crate::status::sample;

    /// The events between two snapshots, one per line.
    fn between(before: &Status, now: &Status) -> String {
        let lines = changes(before, now).into_iter().map(
            |Event {
                 kind, name, event, ..
             }| format!("{kind} {name} {event}"),
        );
        lines.collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn an_unchanged_status_yields_no_events() {
        assert_eq!(between(&sample(), &sample()), "");
    }

    #[test]
    fn peer_container_and_drop_changes_yield_events() {
        let (mut before, mut now) = (sample(), sample());
        now.peers[0].datapath = Some(Datapath::Sleeve);
        now.peers[0].reason = Some("VXLAN does not get through".to_owned());
        now.peers[1].reachable = false;
        now.peers.remove(2);
        before.attachments.clear();
        now.drops.insert(weft_api::DropReason::NoPath, 12);
        let expected = "peer host2 is reachable over sleeve (VXLAN does not get through)
peer host5 is unreachable
peer host6 has left
container /run/netns/c1 is attached with 10.32.0.1/12
drop no-path 2 frames";
        assert_eq!(between(&before, &now), expected);
        assert_eq!(
            between(&now, &before).lines().last(),
            Some("container /run/netns/c1 was detached")
        );
    }
}
