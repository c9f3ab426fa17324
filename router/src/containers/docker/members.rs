//! Tells `weft-docker` who is on the networks of the local containers that have several, so that it
//! can route each member through the right interface, and which of them are backends.
//!
//! The plugin always has one call waiting, which is answered when the members change. From the
//! answer it also learns that the router has restarted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::{DockerMembers, NetworkMembers, Registration, ReplyRoute};

use crate::containers::Containers;
use crate::containers::index::{Difference, NameIndex};

/// The version of the members, and the networks that it covers.
#[derive(Debug, Default)]
pub(crate) struct MemberFeed {
    run: u64,
    version: u64,
    is_complete: bool,
    /// The networks of the last answer.
    networks: BTreeSet<String>,
    /// Whether one of them may be shared, so that the members of all shared ones count.
    has_shared: bool,
    published: BTreeMap<IpAddr, ReplyRoute>,
}

impl MemberFeed {
    /// `run` is a random number.
    pub(crate) fn new(run: u64) -> Self {
        Self {
            run,
            version: run,
            ..Self::default()
        }
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Notes that gossip has delivered the containers of the other hosts, or has timed out.
    pub(crate) fn handle_caught_up(&mut self) {
        if !self.is_complete {
            self.is_complete = true;
            self.version = self.version.wrapping_add(1);
        }
    }

    /// Follows a change of one host's containers.
    pub(crate) fn handle_difference(&mut self, difference: &Difference, is_local: bool) {
        let changed = difference.added.iter().chain(&difference.removed);
        let mut changed = changed.map(|one| &one.named.registration);
        if changed.any(|one| self.covers(one) || (is_local && !one.networks.is_empty())) {
            self.version = self.version.wrapping_add(1);
        }
    }

    /// Sets the addresses of the Docker containers to which `weft publish` forwards.
    pub(crate) fn set_published(&mut self, published: &BTreeMap<IpAddr, ReplyRoute>) {
        if self.published != *published {
            self.published.clone_from(published);
            self.version = self.version.wrapping_add(1);
        }
    }

    fn covers(&self, registration: &Registration) -> bool {
        let network = registration.network.as_ref();
        network.is_some_and(|name| self.networks.contains(name))
            || (self.has_shared && !registration.is_private)
    }

    /// Answers `Request::DockerMembers`.
    pub(crate) fn answer(&mut self, containers: &Containers, names: &NameIndex) -> DockerMembers {
        let local = containers.iter().map(|one| &one.registration);
        let with_several = Vec::from_iter(local.filter(|one| !one.networks.is_empty()));
        let networks = with_several.iter().flat_map(|one| &one.networks);
        self.networks = networks.cloned().collect();
        self.has_shared = with_several.into_iter().any(Registration::is_on_shared);

        let mut members = DockerMembers {
            run: self.run,
            version: self.version,
            is_complete: self.is_complete,
            published: self.published.clone(),
            ..DockerMembers::default()
        };
        if self.networks.is_empty() {
            return members;
        }
        for named in names.all().map(|one| &one.named) {
            let registration = &named.registration;
            if self.covers(registration) {
                let name = registration.network.clone().unwrap_or_default();
                let network: &mut NetworkMembers = members.networks.entry(name).or_default();
                network.is_private |= registration.is_private;
                network.addresses.extend(named.addresses.iter().copied());
            }
        }
        members
    }
}
