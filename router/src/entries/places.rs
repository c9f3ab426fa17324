//! Turns the arguments of `weft publish` and `weft egress` into the parts of their entries. The
//! commands and `weft apply` do that alike, by the router's status.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::{ApiError, Status};
use weft_gossip::{PeerName, is_private};

use super::arguments::NamedPort;
use crate::vip::entries::Published;
use crate::vip::ports::{Place, Ports};

/// Returns the value of the entry that publishes these ports, bound to no peer.
///
/// # Errors
/// The backend has a range of another length.
pub fn backend(ports: &Ports, backend: NamedPort, is_local: bool) -> Result<Published, String> {
    let NamedPort(name, port, last) = backend;
    if let Some(last) = last.filter(|last| last - port != ports.last - ports.first) {
        return Err(format!(
            "{ports} and {port}-{last} differ in length; give only the backend's first port"
        ));
    }
    Ok(Published {
        name,
        port,
        is_local,
        peer: None,
    })
}

/// Returns the place that the user means, and the peer if the user has picked one.
///
/// # Errors
/// The place may mean several hosts.
pub fn resolve(typed: &Place, status: &Status) -> Result<(Place, Option<PeerName>), ApiError> {
    let place = by_nickname(typed.clone(), status)?;
    let peer = chosen_peer(typed, &place, status);
    Ok((place, peer))
}

/// Like [`resolve`], for a place at which ports are to open.
///
/// # Errors
/// Also if they would open at a public address that the user has not named.
pub fn resolve_published(
    typed: &Place,
    status: &Status,
) -> Result<(Place, Option<PeerName>), ApiError> {
    let (place, peer) = resolve(typed, status)?;
    if let (Place::Vip(address), Place::Host(host)) = (typed, &place) {
        check_is_not_widened(*address, host, status)?;
    }
    Ok((place, peer))
}

/// Replaces an address or the peer name of a host by its nickname. Anything else is left for the
/// router to judge.
fn by_nickname(place: Place, status: &Status) -> Result<Place, ApiError> {
    let own = &status.peer;
    let peers = status.peers.iter();
    let peers = peers.map(|peer| (&peer.nickname, &peer.name, &peer.underlay_addresses));
    let hosts = peers.chain([(&own.nickname, &own.name, &own.underlay_addresses)]);
    let meant = hosts.filter(|(nickname, name, addresses)| match &place {
        Place::Host(word) => *name == word || nickname.eq_ignore_ascii_case(word),
        Place::Vip(address) => addresses.contains(address),
    });
    let nicknames: BTreeSet<&str> = meant.map(|(nickname, ..)| nickname.as_str()).collect();

    let published = status.published.iter().map(|line| line.address);
    let mut vips = published.chain(status.egress.iter().map(|line| line.address));
    let is_exact = match &place {
        Place::Host(word) => nicknames.contains(word.as_str()),
        Place::Vip(address) => vips.any(|vip| vip == *address),
    };
    match Vec::from_iter(nicknames)[..] {
        _ if is_exact => Ok(place),
        [] => Ok(place),
        [only] => Ok(Place::Host(only.to_owned())),
        ref several => {
            let several = several.join(", ");
            Err(ApiError::failed(format!(
                "{place} may mean any of {several}; specify one of these"
            )))
        }
    }
}

/// Returns the peer that the user has picked by its peer name or address, which tell hosts of one
/// nickname apart. `resolved` is the result of [`by_nickname`] for `typed`.
fn chosen_peer(typed: &Place, resolved: &Place, status: &Status) -> Option<PeerName> {
    if typed == resolved {
        return None;
    }
    let own = &status.peer;
    let peers = status.peers.iter();
    let peers = peers.map(|peer| (&peer.name, &peer.underlay_addresses, peer.reachable));
    let hosts = peers.chain([(&own.name, &own.underlay_addresses, true)]);
    let mut meant = hosts.filter(|(name, addresses, is_reachable)| match typed {
        Place::Host(word) => *name == word,
        // A server that was installed anew has the address of its dead predecessor.
        Place::Vip(address) => *is_reachable && addresses.contains(address),
    });
    match [meant.next(), meant.next()] {
        [Some((name, ..)), None] => name.parse().ok(),
        _ => None,
    }
}

/// Refuses a private address of a host that has a public one too, where its ports would also open.
fn check_is_not_widened(address: IpAddr, host: &str, status: &Status) -> Result<(), ApiError> {
    let peers = status.peers.iter().map(|peer| &peer.underlay_addresses);
    let hosts = peers.chain([&status.peer.underlay_addresses]);
    let mut all = hosts.filter(|own| own.contains(&address)).flatten();
    match all.find(|own| is_private(address) && !is_private(**own)) {
        Some(public) => Err(ApiError::failed(format!(
            "{address} is an address of {host}, which may also open the port at {public}; \
             specify {host} if you want that, or else an unused LAN address"
        ))),
        None => Ok(()),
    }
}
