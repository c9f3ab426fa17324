//! Checks the ports that a container wants to publish on this host.

use std::collections::BTreeMap;

use weft_api::ApiError;
use weft_fastpath::nat::{HostPort, PublishedPort, Reserved};

use super::attachments::{Attachment, LinkKey};

/// The maximum number of published ports per container and per host. Each port uses memory and
/// slows down every update.
const CONTAINER_LIMIT: usize = 2048;
const HOST_LIMIT: usize = 16_384;

/// Parses the ports of a request, ignoring exact duplicates.
pub(super) fn parse(texts: &[String], reserved: &Reserved) -> Result<Vec<PublishedPort>, ApiError> {
    if texts.len() > CONTAINER_LIMIT {
        let text = format!(
            "too many published ports ({}): a container may have {CONTAINER_LIMIT}",
            texts.len()
        );
        return Err(ApiError::usage(text));
    }

    let mut ports: Vec<PublishedPort> = Vec::new();
    for text in texts {
        let reject =
            |why: &str| ApiError::usage(format!("port {text:.70} cannot be published: {why}"));
        let new: PublishedPort = text.parse().map_err(reject)?;
        // Port 53 may be published on the wildcard address: the router's DNS server binds only one
        // address.
        let mut own_ports = reserved.mesh.iter().chain(&reserved.local);
        if own_ports.any(|own| own.covers(&new.host)) {
            return Err(reject("the router uses it; choose another port"));
        }
        if ports
            .iter()
            .any(|known| known.host.overlaps(&new.host) && known.container != new.container)
        {
            return Err(reject("it is already mapped to another container port"));
        }
        if !ports.contains(&new) {
            ports.push(new);
        }
    }
    Ok(ports)
}

/// Returns the `wanted` ports that this interface may publish, or fails if another container
/// publishes one of them. The runtime requests the same ports for every interface of a container,
/// but only the first interface gets them.
pub(super) fn claim<'a>(
    key: &LinkKey,
    wanted: &[PublishedPort],
    attachments: impl Iterator<Item = &'a Attachment>,
) -> Result<Vec<PublishedPort>, ApiError> {
    let mut taken: BTreeMap<u16, Vec<(HostPort, &str)>> = BTreeMap::new();
    for owner in attachments.filter(|owner| owner.key != *key) {
        for PublishedPort { host, .. } in owner.ports() {
            taken
                .entry(host.port)
                .or_default()
                .push((*host, &owner.key.id));
        }
    }
    if taken.values().map(Vec::len).sum::<usize>() + wanted.len() > HOST_LIMIT {
        return Err(ApiError::failed(format!(
            "too many published ports: the limit is {HOST_LIMIT} per host"
        )));
    }

    let mut granted = Vec::new();
    for port in wanted {
        let mut same_number = taken.get(&port.host.port).into_iter().flatten();
        match same_number.find(|(other, _)| other.overlaps(&port.host)) {
            None => granted.push(*port),
            Some((_, owner)) if *owner == key.id => {}
            Some((other, owner)) => {
                return Err(ApiError::failed(format!(
                    "{other} is published by {owner} already; choose another port"
                )));
            }
        }
    }
    Ok(granted)
}
