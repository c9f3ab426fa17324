//! Remembers the addresses of the Docker and Podman containers that have stopped, so that each gets
//! its own again.
//!
//! The addresses are free meanwhile, but the allocator gives them to other containers last, because
//! a peer that has missed the stop would mistake the new user of an address for the old one.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use weft_api::{StoppedContainer, is_short_id, split_name};

use super::attachments::Attachment;
use super::{Containers, names};
use crate::peers::addresses::Addresses;

/// The most stopped containers that are remembered. The allocator avoids as many addresses.
const LIMIT: usize = 256;

impl Containers {
    /// Returns the stopped containers whose addresses can be allocated from `within`, by default
    /// the whole range.
    pub(crate) fn stopped(
        &self,
        within: Option<Ipv4Net>,
        addresses: &Addresses,
    ) -> impl Iterator<Item = &StoppedContainer> {
        let is_free = addresses
            .allocator
            .as_ref()
            .map(|allocator| allocator.allocatable(within));
        self.host.stopped.iter().filter(move |stopped| {
            is_free
                .as_ref()
                .is_some_and(|is_free| is_free(stopped.address))
        })
    }

    /// Returns the address that a starting container had before, if it is free.
    pub(super) fn former_address(
        &self,
        starting: &Attachment,
        within: Option<Ipv4Net>,
        addresses: &Addresses,
    ) -> Option<Ipv4Addr> {
        let id = short_id(starting)?;
        self.stopped(within, addresses)
            .find(|stopped| stopped.id == id)
            .map(|stopped| stopped.address)
    }

    pub(super) fn note_stopped(&mut self, ended: &Attachment) {
        // A start that failed before Docker named the container leaves the address with its last
        // user.
        if ended.awaits_docker() {
            return;
        }
        let Some(address) = ended.addresses.first().map(Ipv4Net::addr) else {
            return;
        };

        let id = short_id(ended);
        let all = &mut self.host.stopped;
        // A container has an address on each of its networks.
        let registration = &ended.registration;
        let is_of_other_network = |stopped: &StoppedContainer| {
            let other = stopped.network.as_ref();
            other != registration.network.as_ref()
                && other.is_some_and(|other| registration.networks.contains(other))
        };
        all.retain(|stopped| {
            let is_own = Some(stopped.id.as_str()) == id;
            stopped.address != address && (!is_own || is_of_other_network(stopped))
        });
        if let Some(id) = id {
            all.push(StoppedContainer {
                id: id.to_owned(),
                address,
                namespace: names::namespace(&ended.names).map(str::to_owned),
                network: ended.registration.network.clone(),
            });
        }
        all.drain(..all.len().saturating_sub(LIMIT));
    }
}

/// Returns the ID that a container keeps across restarts. The Docker plugin sends it only as one of
/// the container's names.
fn short_id(container: &Attachment) -> Option<&str> {
    if container.is_podman() {
        // A short ID is the first 12 digits of the full one.
        return container.key.id.get(..12);
    }
    let is_alias = |name: &str| {
        container
            .registration
            .network_only
            .iter()
            .any(|alias| alias == name)
    };
    let mut names = container.names.iter().map(|full| split_name(full).0);
    names.find(|name| container.is_docker() && is_short_id(name) && !is_alias(name))
}
