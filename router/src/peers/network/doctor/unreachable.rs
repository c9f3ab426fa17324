//! The sites, peers and dial targets that do not answer, or that refuse this router.
//!
//! A *target* is an address to dial, at which no peer need be known yet. *Hints* are the targets
//! that came in the join token. A dial is *refused* if its error shows that a router runs there,
//! which TCP's "connection refused" does not.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_api::{Code, Finding, Installation, Problem, Remedy};
use weft_gossip::{
    ConnectionError, ConnectionState, ConnectionView, PeerName, Record, Refusal, Target,
    TransportKind, is_private,
};

use super::{NAMED, Network, list};
use crate::peers::Electorate;
use crate::peers::network::joining::{is_at, is_unanswered};

/// How long the first dial to a peer may take before its silence is a problem.
const FIRST_DIAL: Duration = Duration::from_secs(5);

const CHECK_LINK: &str = "check that the gateways of both sites are running and that UDP packets \
                          of 1280 bytes pass between them; both sites keep working and reconnect \
                          automatically";

/// Returns one problem for each site, peer and target.
pub(super) fn lines(network: &Network, electorate: Electorate, now: Instant) -> Vec<Finding> {
    let mesh = &network.mesh;
    let dials: Vec<ConnectionView> = mesh
        .connections()
        .filter(|view| view.session.is_none())
        .collect();
    let mut silent: Vec<&Record> = mesh
        .records()
        .filter(|record| !mesh.reaches(record.name))
        .collect();
    silent.sort_by_key(|record| &record.nickname);
    let mut dials_to: BTreeMap<PeerName, Vec<&ConnectionView>> = BTreeMap::new();
    let mut problems = Vec::from_iter(network.suspension_problems(now));
    let absent: Vec<&Record> = silent.iter().copied().chain(mesh.suspended()).collect();
    for dial in &dials {
        if let Some(peer) = dial.peer.or_else(|| peer_at_target(network, dial, &absent)) {
            dials_to.entry(peer).or_default().push(dial);
        }
    }

    problems.extend(target_problems(network));
    let dials_to = |record: &Record| dials_to.get(&record.name).map_or(&[][..], Vec::as_slice);
    // A peer that was never reached gets the time for a first dial, unless it has refused one.
    let is_awaited = |record: &Record| {
        let is_new = mesh.lost_since(record.name).is_none()
            && mesh.silent_for(record.name, now) < FIRST_DIAL;
        is_new && refused(network, &record.nickname, dials_to(record)).is_none()
    };

    let mut lines = Vec::new();
    let cut_off = network.unreachable_sites();
    for record in silent {
        if network.is_other_cluster(record.name) {
            continue;
        }
        if is_awaited(record) {
            lines.push(Finding::skipped(
                "peer",
                format!("{} is being dialled", record.nickname),
            ));
        } else if !cut_off.contains_key(record.site.as_str()) {
            problems.push(
                peer_problem(network, record, dials_to(record), electorate).about([record.name]),
            );
        }
    }

    for (site, routers) in cut_off {
        if routers
            .iter()
            .any(|router| !is_awaited(router) && !network.is_other_cluster(router.name))
        {
            let dials: Vec<_> = routers
                .iter()
                .flat_map(|router| dials_to(router))
                .copied()
                .collect();
            problems.push(site_problem(network, site, &routers, &dials));
        }
    }
    // A refused inbound dial from another site is `NoGateway` too, and one report is enough.
    if problems
        .iter()
        .all(|problem| problem.code != Code::NoGateway)
    {
        problems.extend(network.refused_site_problem());
    }
    lines.extend(merge(problems).map(Finding::from));
    lines
}

/// Reports the targets at which no peer is known.
pub(crate) fn target_problems(network: &Network) -> Vec<Problem> {
    let mesh = &network.mesh;
    let silent = mesh.records().filter(|record| !mesh.reaches(record.name));
    let absent: Vec<&Record> = silent.chain(mesh.suspended()).collect();
    let unknown =
        unanswered(network).filter(|dial| peer_at_target(network, dial, &absent).is_none());
    let hints = Vec::from_iter(mesh.hints().iter().map(ToString::to_string));
    let mut problems: Vec<_> = unknown
        .filter_map(|dial| target_problem(network, &dial))
        .collect();
    // The silent addresses of a token are reported together, by `hint_problem`.
    problems.retain(|problem| {
        problem.code != Code::TargetUnreachable || !hints.contains(&problem.subject)
    });
    problems.extend(hint_problem(network, &hints));
    problems
}

/// Reports that no router answers at any address of the token.
fn hint_problem(network: &Network, addresses: &[String]) -> Option<Problem> {
    let hints = network.mesh.hints();
    let (scheme, protocol) = match hints.first()?.transport() {
        TransportKind::Quic => ("quic://", "UDP"),
        TransportKind::Tcp => ("", "TCP"),
    };

    // `Failed` means that the address leads to this very router, as can happen where two clouds
    // have the same private range.
    let is_futile = |dial: ConnectionView| {
        dial.state == ConnectionState::Failed || (dial.unreachable && !is_refused(network, &dial))
    };
    let are_all_futile = network
        .mesh
        .connections()
        .filter(|dial| addresses.contains(&dial.address))
        .all(is_futile);
    if !are_all_futile {
        return None;
    }

    let add = network
        .settings
        .host
        .weft(["peer", "add", &format!("{scheme}ADDRESS")]);
    let check = format!("check that a router runs there, and that its {protocol} port is open");
    let tried = list(addresses);
    let are_all_private = hints
        .iter()
        .filter_map(Target::address)
        .all(|hint| is_private(hint.ip()));
    let mut dials = network.mesh.connections();
    let is_withheld = dials.any(|dial| dial.error == Some(ConnectionError::Withheld));
    let (text, remedy) = if are_all_private && is_withheld {
        (
            format!(
                "the token has only private addresses ({tried}), which are not dialled from a \
                 public one by the default route"
            ),
            format!(
                "run `{add}` with an address at which this host reaches that one, or there with \
                 this host's address"
            ),
        )
    } else if are_all_private {
        (
            format!("the token has only private addresses ({tried}), and none answers"),
            format!(
                "from another network, run `{add}` with the public address of that host; otherwise \
                 {check}"
            ),
        )
    } else {
        (
            format!("no address of the token answers ({tried})"),
            format!("{check}, or run `{add}` with another"),
        )
    };
    Some(Problem::error(Code::TargetUnreachable, tried, text, remedy))
}

/// Whether a target has not answered since the start.
pub(crate) fn awaits_target(network: &Network) -> bool {
    unanswered(network).next().is_some()
}

/// Returns the dials to targets that have not answered since the start.
fn unanswered(network: &Network) -> impl Iterator<Item = ConnectionView> {
    let mesh = &network.mesh;
    let reachable: Vec<&Record> = mesh
        .records()
        .filter(|record| mesh.reaches(record.name))
        .collect();
    // An address is no problem while its host is reachable by another path.
    let is_spare = move |dial: &ConnectionView| {
        let record = peer_at_target(network, dial, &reachable).and_then(|peer| mesh.record(peer));
        record.is_some_and(|record| has_port_of(record, dial)) && !is_refused(network, dial)
    };
    mesh.connections()
        .filter(move |dial| dial.session.is_none() && is_unanswered(dial) && !is_spare(dial))
}

/// Whether a dial goes to a port on which the peer listens. Another port at the peer's address
/// may be forwarded to another host.
fn has_port_of(record: &Record, dial: &ConnectionView) -> bool {
    let Ok(target) = dial.address.parse::<Target>() else {
        return false;
    };
    match dial.transport {
        TransportKind::Quic => record.gateway == Some(target.port()),
        TransportKind::Tcp => record
            .contacts()
            .iter()
            .any(|contact| contact.port() == target.port()),
    }
}

/// Finds the peer at a target that has not answered since the start.
fn peer_at_target(network: &Network, dial: &ConnectionView, among: &[&Record]) -> Option<PeerName> {
    let target: Target = dial.address.parse().ok()?;
    let is_meant = |record: &&&Record| {
        let is_named = target.host().split('.').next() == Some(record.nickname.as_str());
        // Sites may use the same private addresses, so a QUIC target matches only peers of other
        // sites, and a TCP target only those of ours.
        network.is_in_other_site(record.name) == (dial.transport == TransportKind::Quic)
            && (is_named || is_at(&network.mesh, record, &target))
    };
    among.iter().find(is_meant).map(|record| record.name)
}

/// Merges the problems that have the same remedy if there are many, as after a partition. Keeps all
/// their commands.
fn merge(problems: Vec<Problem>) -> impl Iterator<Item = Problem> {
    let mut groups: BTreeMap<_, Vec<Problem>> = BTreeMap::new();
    for problem in problems {
        groups
            .entry((problem.code, problem.severity, problem.remedy.text.clone()))
            .or_default()
            .push(problem);
    }

    groups.into_values().flat_map(|mut group| {
        if group.len() > NAMED {
            let others = group.split_off(1);
            let first = &mut group[0];
            let subjects: Vec<String> = others.iter().map(|other| other.subject.clone()).collect();
            first.message = format!("{}; the same goes for {}", first.message, list(&subjects));
            first.subject = format!("{}, {}", first.subject, subjects.join(", "));
            for other in others {
                first.peers.extend(other.peers);
                first.remedy.commands.extend(other.remedy.commands);
            }
        }
        group
    })
}

/// Whether the error of a dial shows that a router runs there.
fn is_refused(network: &Network, dial: &ConnectionView) -> bool {
    let error = dial.error.as_ref();
    error.is_some_and(|error| network.refusal_advice(error).is_some())
}

/// Reports the first of these dials whose error shows that a router runs there.
fn refused(network: &Network, subject: &str, dials: &[&ConnectionView]) -> Option<Problem> {
    dials.iter().find_map(|dial| {
        let error = dial.error.as_ref()?;
        let (code, remedy) = network.refusal_advice(error)?;
        let place = if subject == dial.address {
            String::new()
        } else {
            format!(" at {}", dial.address)
        };
        Some(Problem::error(
            code,
            subject,
            format!("{subject}{place}: {error}"),
            remedy,
        ))
    })
}

fn site_problem(
    network: &Network,
    site: &str,
    routers: &[&Record],
    dials: &[&ConnectionView],
) -> Problem {
    let mut names: Vec<String> = routers
        .iter()
        .map(|router| router.nickname.clone())
        .collect();
    names.sort();
    let mut addresses: Vec<String> = dials.iter().map(|dial| dial.address.clone()).collect();
    addresses.sort();
    addresses.dedup();
    let tried = if addresses.is_empty() {
        String::new()
    } else {
        format!(" (tried {})", list(&addresses))
    };
    let text = format!(
        "the link to site {site} is down, so there is no answer from {}",
        list(&names)
    );
    let problem = match refused(network, site, dials) {
        Some(cause) => Problem {
            message: format!("{text} ({})", cause.message),
            ..cause
        },
        None => Problem::error(Code::SiteUnreachable, site, text + &tried, CHECK_LINK),
    };
    problem.about(routers.iter().map(|router| router.name))
}

fn peer_problem(
    network: &Network,
    record: &Record,
    dials: &[&ConnectionView],
    electorate: Electorate,
) -> Problem {
    let name = &record.nickname;
    if let Some(mut problem) = refused(network, name, dials) {
        if problem.code == Code::SecretMismatch {
            problem.remedy.text +=
                ". If another host has taken over the address, use `weft peer remove` instead";
        }
        return problem;
    }

    let failed = dials
        .iter()
        .find_map(|dial| Some((&dial.address, dial.error.as_ref()?)));
    let tried = match (failed, record.addresses().first()) {
        (Some((address, error)), _) => format!(" at {address} ({error})"),
        (None, Some(address)) => format!(" at {address}"),
        (None, None) => String::new(),
    };
    let remedy = removal_remedy(network, &[record.name], electorate);
    let has_successor = *name == network.settings.nickname
        || network
            .mesh
            .records()
            .any(|other| other.nickname == *name && network.mesh.reaches(other.name));
    if has_successor {
        let text = format!(
            "{name} ({}) does not answer{tried}, and another router has its nickname: the host was \
             probably reinstalled",
            record.name
        );
        return Problem::error(Code::PeerUnreachable, name, text, remedy);
    }
    if network.is_reached_by_kernel(record.name) {
        let text = format!(
            "{name}: the router does not answer{tried}, but its kernel still forwards frames"
        );
        return Problem::warning(Code::PeerUnreachable, name, text, remedy);
    }

    Problem::error(
        Code::PeerUnreachable,
        name,
        format!("{name} does not answer{tried}"),
        remedy,
    )
}

/// Says what to do about unreachable peers. Each command removes one of them, by its name: a
/// reinstalled host has the same nickname.
fn removal_remedy(network: &Network, peers: &[PeerName], electorate: Electorate) -> Remedy {
    // Only the routers of a site can tell a dead host there from a failed link.
    let local: Vec<&PeerName> = peers
        .iter()
        .filter(|peer| !network.is_in_other_site(**peer))
        .collect();
    if local.is_empty() {
        return Remedy::new(
            "see the status of a gateway in that site; if none is reachable, restore the link. If \
             the host is gone for good, run `weft peer remove` in that site",
        );
    }

    let host = &network.settings.host;
    let is_member = !network.mesh.can_sign();
    let Electorate { size, reachable } = electorate;
    let rejoin = match host.installation {
        Installation::Service | Installation::Manual { .. } if reachable == 1 => {
            " If other hosts have replaced them, give `weft peer add` the address of one."
        }
        Installation::Service | Installation::Manual { .. } | Installation::DaemonSet { .. } => "",
    };
    let minority = format!(
        "check this host's network, and start the routers that are down; {reachable} of {size} \
         routers are no majority and cannot tell a dead host from a partition.{rejoin} Only if a \
         host is gone for good,"
    );
    let (text, flags): (String, &[&str]) = match (electorate.is_majority_reachable(), is_member) {
        (true, false) => (
            "start the router; or, only if it is gone for good, remove it".to_owned(),
            &[],
        ),
        (true, true) => (
            "start the router; or, only if it is gone for good, remove it after 30 s of silence"
                .to_owned(),
            &[],
        ),
        (false, false) => (
            format!(
                "{minority} remove it by force, on one host: if it still runs, addresses can be \
                 allocated twice"
            ),
            &["--force"],
        ),
        (false, true) => {
            return Remedy::new(format!("{minority} run `weft peer remove` on an admin"));
        }
    };
    let remove = |peer: &PeerName| {
        host.weft([&["peer", "remove"], flags, &[peer.to_string().as_str()]].concat())
    };
    Remedy {
        text,
        commands: local.into_iter().map(remove).collect(),
    }
}

/// Diagnoses a target at which no peer is known. Most refusals count at once, and other errors only
/// after a second of failed dials (`unreachable`), because the router there may still be starting.
fn target_problem(network: &Network, dial: &ConnectionView) -> Option<Problem> {
    let address = &dial.address;
    let error = dial.error.as_ref()?;
    if let Some(mut problem) = refused(network, address, &[dial]) {
        problem.remedy.text += &network.unless_mistaken(address);
        // During a rotation, the first dial may try the wrong one of this router's secrets.
        if *error == ConnectionError::Secret && !dial.unreachable {
            return None;
        }
        return Some(problem);
    }

    // `Network::split_problem` reports another cluster, for both directions at once.
    if !dial.unreachable || matches!(error, ConnectionError::Refused(Refusal::OtherCluster(..))) {
        return None;
    }
    let host = &network.settings.host;
    let check = match (error, dial.transport) {
        (ConnectionError::Unresolved(_), _) => {
            "correct the host name, or use an IP address".to_owned()
        }
        (_, TransportKind::Quic) => format!(
            "check that the remote router runs and is a gateway ({}), that the address is correct, \
             and that its UDP port is open",
            host.setting("gateway")
        ),
        (_, TransportKind::Tcp) => {
            "check that the remote router runs, that the address is correct, and that its TCP port \
             is open"
                .to_owned()
        }
    };
    let remedy = match host.installation {
        // The targets are made from the Node objects and `WEFT_PEERS`.
        Installation::DaemonSet { .. } => Remedy::new(format!(
            "{check}; if it is gone for good, delete its Node, or its entry in WEFT_PEERS"
        )),
        // Without its only target, a router stays alone, or even founds a cluster of its own.
        _ if network.mesh.cluster_id().is_none() || network.mesh.records().next().is_none() => {
            Remedy::new(format!(
                "{check}; if no router will answer there, give `weft peer add` the address of a \
                 member of the cluster, and then forget this one"
            ))
            .with(host.weft(["peer", "forget", address]))
        }
        Installation::Service | Installation::Manual { .. } => Remedy::new(format!(
            "{check}; or, if no router will answer there, forget the address"
        ))
        .with(host.weft(["peer", "forget", address])),
    };
    Some(Problem::error(
        Code::TargetUnreachable,
        address,
        format!("{address}: {error}"),
        remedy,
    ))
}
