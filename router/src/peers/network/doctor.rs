//! The `weft doctor` checks of the paths to other peers.
//!
//! Peers with the same problem share a line, because a blocked port usually affects many at once.

mod advice;

use std::collections::BTreeMap;
use std::time::Instant;

use weft_api::{Code, Finding, Severity};
use weft_gossip::{ConnectionView, PeerName, Record, Target, TransportKind};

use super::Network;
use super::joining::{is_at, is_unanswered};
use super::naming::resolve;
use super::status::{Reach, bad_links_here, connections};
use crate::peers::datapath;
use crate::peers::entries::RelayedPeer;
use crate::peers::{Electorate, SPLIT_ADVICE};
use advice::{Advice, HOSTS};

/// The maximum number of peers that are listed by name in one line of `weft doctor`.
const NAMED: usize = 5;

const TRY_AGAIN: &str = "run `weft doctor` again in a moment";
const SAME_SITE: &str = "if both hosts are in the same site, launch both routers with the same --site";
const CHECK_LINK: &str = "check that the gateways of both sites are running and that UDP packets of 1280 bytes pass between them; both sites keep working and reconnect automatically";
/// The placeholder in advice texts for the arguments of `weft peer remove`.
const PEER_NAME: &str = "NAME";
const SAME_SECRET: &str = "launch both routers with the same secret (--secret-file or WEFT_SECRET)";

const RAISE_MTU: &str =
    "raise the MTU of the path between the gateways to at least 1280 bytes; the port is open";

/// A problem with a peer: severity, description and advice.
type PeerProblem = (Severity, String, String);

/// Returns one line per healthy peer and one per problem.
pub(crate) fn lines(network: &Network, electorate: Electorate, now: Instant) -> Vec<Finding> {
    let connections = connections(network, now);
    let errors: BTreeMap<&str, &str> =
        connections.iter().filter_map(|one| Some((one.peer.as_deref()?, one.error.as_deref()?))).collect();
    let relayed = network.forwarding.datapaths.relayed();
    let mut lines = Vec::new();
    let mut problems: BTreeMap<PeerProblem, (Vec<String>, Vec<PeerName>)> = BTreeMap::new();
    let cut_off = network.unreachable_sites();
    let mut peers: Vec<_> =
        network.mesh.records().filter(|peer| !cut_off.contains_key(peer.site.as_str())).collect();
    peers.sort_by_key(|peer| &peer.nickname);
    for peer in peers {
        let (id, name) = (peer.name, peer.nickname.clone());
        let known = network.forwarding.datapaths.peer(id);
        if network.is_other_cluster(id) {
            continue; // The `addresses` check reports a peer of another cluster; the path is not at fault.
        }
        let problem = match known.filter(|_| network.mesh.reaches(id)) {
            // This peer is known from the previous run, and the first dial since startup has not finished yet.
            None if network.mesh.lost_since(id).is_none()
                && !errors.contains_key(id.to_string().as_str()) =>
            {
                Some(dialled())
            }
            None => {
                let kernel_forwards = network.is_reached_by_kernel(id);
                let site = network.is_in_other_site(id).then_some(peer.site.as_str());
                Some(silent(kernel_forwards, site, errors.get(id.to_string().as_str()).copied(), electorate))
            }
            Some(known) => datapath_problem(network, peer, known, relayed.contains(&id), now),
        };
        match problem {
            Some(problem) => {
                let (names, peers) = problems.entry(problem).or_default();
                names.push(name);
                peers.push(id);
            }
            None => lines.push(Finding::passed("peer", format!("{name}: {}", path_text(network, id)))),
        }
    }
    // A target that is this router itself is not a problem, because all hosts may share one peer list.
    for target in network.mesh.connections().filter(is_unanswered) {
        if cut_off.values().flatten().any(|router| is_dial_to(network, &target, router)) {
            continue; // The `link` line for the unreachable site already covers this target.
        }
        let error = target.error.filter(|_| target.unreachable);
        let problem = unanswered(&target.address, error.as_deref());
        problems.entry(problem).or_default().0.push(target.address);
    }
    lines.extend(problems.into_iter().rev().map(|((severity, finding, advice), (names, peers))| {
        let text = format!("{}: {finding}", list(&names));
        let advice =
            advice.replace(PEER_NAME, &removal_arguments(network, &peers)).replace(HOSTS, &list(&names));
        let line = match severity {
            Severity::Error => Finding::error(Code::Other, "peer", text, advice),
            Severity::Warning => Finding::warning(Code::Other, "peer", text, advice),
        };
        line.about(peers)
    }));
    for (site, routers) in &cut_off {
        let dials = network
            .mesh
            .connections()
            .filter(|dial| routers.iter().any(|router| is_dial_to(network, dial, router)));
        let error = dials.filter_map(|dial| dial.error).find(|error| refusal_advice(error).is_some());
        lines.push(cut_off_line(site, routers, error.as_deref()));
    }
    lines.extend(link_lines(network));
    lines
}

/// Whether a dial is meant for this router of another site.
fn is_dial_to(network: &Network, dial: &ConnectionView, router: &Record) -> bool {
    let has_address = |target: Target| is_at(&network.mesh, router, &target);
    match dial.peer {
        Some(peer) => peer == router.name,
        None => dial.transport == TransportKind::Quic && dial.address.parse().is_ok_and(has_address),
    }
}

/// The advice about unreachable peers for a router without a majority, which may itself be the one that is cut off.
pub(crate) fn minority_advice(Electorate { size, reachable }: Electorate) -> String {
    format!(
        "check this host's network, and start the routers that are down; {reachable} of {size} routers are no majority and cannot tell a dead host from a partition"
    )
}

/// Returns the `weft peer remove` arguments that select these unreachable peers.
pub(crate) fn removal_arguments(network: &Network, peers: &[PeerName]) -> String {
    if peers.len() > NAMED {
        return "--silent".to_owned();
    }
    let word = |peer: &PeerName| {
        let nickname = network.nickname(*peer);
        let is_clear = nickname != network.settings.nickname
            && resolve(&network.mesh, &nickname, [].into_iter()).ok() == Some(*peer);
        if is_clear { nickname } else { peer.to_string() }
    };
    peers.iter().map(word).collect::<Vec<_>>().join(" ")
}

/// Describes a working path: its datapath, its relays and its MTU.
fn path_text(network: &Network, peer: PeerName) -> String {
    let reach = Reach::of(peer, &network.forwarding.datapaths);
    let mut text = reach.datapath.map_or_else(String::new, |datapath| datapath.to_string());
    if !reach.path.is_empty() {
        let relays: Vec<String> = reach.path.iter().map(|relay| network.nickname(*relay)).collect();
        text.push_str(&format!(" through {}", relays.join(", ")));
    }
    if let Some(mtu) = reach.mtu {
        text.push_str(&format!(", path MTU {mtu}"));
    }
    text
}

/// Returns a warning for each bad link of this site.
fn link_lines(network: &Network) -> impl Iterator<Item = Finding> {
    bad_links_here(network).map(|(here, there, quality)| {
        let finding = match quality.loss {
            0 => format!("is much slower than another link: its RTT is {} ms", quality.round_trip),
            loss => format!("has about {loss} % packet loss"),
        };
        let text = format!(
            "the link from {} to {} in site {} {finding}",
            network.nickname(here),
            there.nickname,
            there.site
        );
        let advice =
            "check the uplinks of both gateways; meanwhile traffic uses a better link, if there is one";
        Finding::warning(Code::Other, "link", text, advice).about([here, there.name])
    })
}

fn finding(severity: Severity, text: impl Into<String>, advice: impl Into<String>) -> PeerProblem {
    (severity, text.into(), advice.into())
}

fn dialled() -> PeerProblem {
    finding(Severity::Warning, "is being dialled", TRY_AGAIN)
}

/// Returns the `weft doctor` line for a site with no reachable router.
fn cut_off_line(site: &str, routers: &[&Record], error: Option<&str>) -> Finding {
    let mut names: Vec<String> = routers.iter().map(|router| router.nickname.clone()).collect();
    names.sort();
    let text = format!("the link to site {site} is down, so there is no answer from {}", list(&names));
    let line = match error.zip(error.and_then(refusal_advice)) {
        Some((error, advice)) => Finding::error(Code::Other, "link", format!("{text} ({error})"), advice),
        None => Finding::error(Code::Other, "link", text, CHECK_LINK),
    };
    line.about(routers.iter().map(|router| router.name))
}

/// Diagnoses an unreachable peer. `kernel_forwards` is true if its kernel still forwards frames. `other_site` is the
/// peer's site if the peer is in a remote site, where this router cannot determine whether the host is down.
fn silent(
    kernel_forwards: bool,
    other_site: Option<&str>,
    error: Option<&str>,
    electorate: Electorate,
) -> PeerProblem {
    let advice = match (error.and_then(refusal_advice), other_site) {
        (Some(advice), _) => advice.to_owned(),
        (None, Some(site)) => {
            format!("run `weft status` on a gateway of site {site} to diagnose this peer")
        }
        (None, None) if !electorate.is_majority_reachable() => minority_advice(electorate),
        (None, None) => format!(
            "start its router; or run `weft peer remove {PEER_NAME}`, but only if the host is gone for good"
        ),
    };
    if kernel_forwards {
        let text = "the router does not answer, but its kernel still forwards frames";
        return finding(Severity::Warning, text, advice);
    }
    let cause = error.map_or_else(String::new, |error| format!(" ({error})"));
    finding(Severity::Error, format!("does not answer{cause}"), advice)
}

/// Diagnoses the datapath to a reachable peer.
fn datapath_problem(
    network: &Network,
    record: &Record,
    peer: &datapath::Peer,
    relayed: bool,
    now: Instant,
) -> Option<PeerProblem> {
    let datapath::Choice { datapath, reason } = peer.choice();
    let advice = Advice { config: network.forwarding.datapaths.config(), peer: peer.profile() };
    if datapath.is_none() && peer.is_cut_off(now) {
        let advice = advice.about(reason).unwrap_or_else(|| TRY_AGAIN.to_owned());
        return Some(finding(Severity::Error, format!("no working datapath: {reason}"), advice));
    }
    if datapath.is_none() {
        return Some(finding(Severity::Warning, "searching for a working datapath", TRY_AGAIN));
    }
    if relayed {
        // Acks return through the relay too, so each router has tested the direction in which it sends.
        let is_mutual = record.entries.get::<RelayedPeer>(&network.settings.me).is_some();
        let text = "frames are relayed through other hosts, because the direct UDP path is down";
        return Some(finding(Severity::Warning, text, advice.open_sleeve(is_mutual)));
    }
    Some(finding(Severity::Warning, format!("using a fallback datapath: {reason}"), advice.about(reason)?))
}

/// Returns advice if the error shows that the remote router is running and its port is open.
fn refusal_advice(error: &str) -> Option<&'static str> {
    if is_secret(error) {
        Some(SAME_SECRET)
    } else if error.contains("cannot be joined") {
        Some(SPLIT_ADVICE)
    } else if error.contains("joined only by gateways") {
        Some(SAME_SITE)
    } else if error.contains("that QUIC needs") {
        Some(RAISE_MTU)
    } else if error.starts_with("refused: ") || error.starts_with("the other router runs") {
        Some("remove the cause that the message names; the remote router is running, and its port is open")
    } else {
        None
    }
}

/// Diagnoses a target that has never been reached.
fn unanswered(address: &str, error: Option<&str>) -> PeerProblem {
    let Some(error) = error else { return dialled() };
    let advice = if let Some(advice) = refusal_advice(error) {
        advice
    } else if error.contains("resolved") {
        "correct the host name, or use an IP address"
    } else if address.starts_with("quic://") {
        "check that the remote router is running with --gateway, that the address is correct, and that its UDP port is open"
    } else {
        "check that the remote router is running, that the address is correct, and that its TCP port is open"
    };
    finding(Severity::Error, error, format!("{advice}; or drop it with `weft peer forget {address}`"))
}

/// Whether this error reports a secret mismatch.
pub(super) fn is_secret(error: &str) -> bool {
    error.contains("secrets differ")
}

/// Formats names as a short list, such as `host1, host2 and 3 others`.
pub(super) fn list(names: &[String]) -> String {
    match names.split_at_checked(NAMED) {
        Some((first, rest)) if rest.len() > 1 => format!("{} and {} others", first.join(", "), rest.len()),
        Some(_) | None => names.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_of_peers_is_truncated() {
        let names: Vec<String> = (1..=9).map(|number| format!("host{number}")).collect();
        assert_eq!(list(&names[..2]), "host1, host2");
        assert_eq!(list(&names[..6]), "host1, host2, host3, host4, host5, host6");
        assert_eq!(list(&names), "host1, host2, host3, host4, host5 and 4 others");
    }

    #[test]
    fn the_advice_fits_the_cause() {
        let refusal = Some("refused: the sites a and b are joined only by gateways");
        let [majority, minority] = [3, 2].map(|reachable| Electorate { size: 4, reachable });
        assert_eq!(silent(false, None, refusal, majority).2, SAME_SITE);
        assert!(silent(false, None, None, majority).2.contains("weft peer remove"));
        assert!(!silent(false, None, None, minority).2.contains("weft peer remove"));
        assert!(unanswered("192.0.2.1:6783", refusal).2.starts_with(SAME_SITE));
        assert!(unanswered("quic://192.0.2.1:6783", Some("no answer")).2.contains("UDP port"));
        assert!(unanswered("192.0.2.1:6783", Some("no answer")).2.contains("TCP port"));
        assert!(!unanswered("192.0.2.1:6783", Some("refused: not authorized")).2.contains("check"));
    }
}
