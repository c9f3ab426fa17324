//! Validates a change of cluster entries as a whole, against the state that would result.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use weft_api::{ApiError, parse_full_name};
use weft_gossip::ClusterEntry;

use super::{Origin, kinds};
use crate::api::Failure;
use crate::containers::index::NameIndex;
use crate::peers::network::Network;
use crate::vip::VipController;
use crate::vip::entries::Published;
use crate::vip::ports::{Place, Ports};

/// The most ports about which one call asks hosts at a time. A host answers no more than these.
const OPEN_INQUIRIES: usize = 64;

/// Why a change is not made, or not yet.
pub(crate) struct Objection {
    /// The name of the entry that is at fault, if a single one is.
    pub(crate) entry: Option<String>,
    pub(crate) failure: Failure,
}

impl<F: Into<Failure>> From<F> for Objection {
    fn from(failure: F) -> Self {
        Self {
            entry: None,
            failure: failure.into(),
        }
    }
}

/// One attempt to validate a change, with all that an entry may depend on.
pub(crate) struct Check<'a> {
    pub(super) names: &'a NameIndex,
    pub(super) network: &'a Network,
    vips: &'a mut VipController,
    /// When the API call that submits the entries arrived.
    since: Instant,
    now: Instant,
    /// The ports that the change publishes, or with `None` removes.
    published: BTreeMap<Ports, Option<Published>>,
    /// Those of them that would overlap others, each with one of these.
    overlaps: BTreeMap<Ports, Ports>,
    open_inquiries: usize,
    /// The names in the change that no container has.
    unknown_names: BTreeSet<String>,
}

impl<'a> Check<'a> {
    pub(crate) fn new(
        names: &'a NameIndex,
        network: &'a Network,
        vips: &'a mut VipController,
        since: Instant,
        now: Instant,
    ) -> Self {
        Self {
            names,
            network,
            vips,
            since,
            now,
            published: BTreeMap::new(),
            overlaps: BTreeMap::new(),
            open_inquiries: 0,
            unknown_names: BTreeSet::new(),
        }
    }

    /// Validates the entries, and returns hints for the user. While some wait for other hosts, the
    /// rest are validated too, so that all waits overlap.
    pub(crate) fn run(mut self, entries: &[ClusterEntry]) -> Result<Vec<String>, Objection> {
        let ports = entries.iter().filter_map(Ports::read);
        self.published = BTreeMap::from_iter(ports.filter_map(|(at, to)| Some((at, to.ok()?))));
        self.overlaps = self.vips.overlaps(&self.published);

        let mut wait = None;
        for entry in entries {
            let kind = kinds::cluster_kind(entry.kind());
            let kind = kind.filter(|kind| kind.origin() != Origin::Kubernetes);
            let result = kind.and_then(|kind| kind.check(entry, &mut self));
            let Err(failure) = result.unwrap_or_else(|| Err(unreadable(entry).into())) else {
                continue;
            };
            let objection = Objection {
                entry: Some(super::name(entry)),
                failure,
            };
            if !matches!(objection.failure, Failure::NotYet(_)) {
                return Err(objection);
            }
            wait.get_or_insert(objection);
        }
        wait.map_or_else(|| Ok(self.hints()), Err)
    }

    fn hints(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for name in &self.unknown_names {
            lines.push(format!("no container is called {name} yet"));
            if let Some(full) = self.names.in_a_namespace(name) {
                lines.push(format!("to name a container in a namespace, write {full}"));
            }
        }
        lines
    }

    /// Validates the name of the containers that an entry is for.
    pub(super) fn container_name(&mut self, name: &str) -> Result<(), ApiError> {
        if parse_full_name(name).as_deref() != Some(name) {
            let text = format!("'{name:.80}' is not a valid container name");
            return Err(ApiError::usage(text));
        }
        if !self.names.has(name) {
            self.unknown_names.insert(name.to_owned());
        }
        Ok(())
    }

    /// Succeeds if an address is a VIP, or is free to become one.
    pub(super) fn vip(&mut self, address: IpAddr) -> Result<(), Failure> {
        self.vips
            .check_address(address, self.since, self.network, self.now)
    }

    /// Succeeds if these ports of the change may be published.
    pub(super) fn ports(&mut self, ports: &Ports) -> Result<(), Failure> {
        let Some(Some(to)) = self.published.get(ports) else {
            let text = format!("{} is no valid range", ports.socket().escape_debug());
            return Err(ApiError::usage(text).into());
        };
        let overlapped = self.overlaps.get(ports);
        let is_of_host = matches!(ports.at, Place::Host(_));
        if is_of_host && overlapped.is_none() && self.open_inquiries == OPEN_INQUIRIES {
            return Err(Failure::NotYet(format!("{ports} has yet to be checked")));
        }
        let result =
            self.vips
                .check_ports(ports, to, overlapped, self.since, self.network, self.now);
        if is_of_host && matches!(result, Err(Failure::NotYet(_))) {
            self.open_inquiries += 1;
        }
        result
    }
}

fn unreadable(entry: &ClusterEntry) -> ApiError {
    ApiError::usage(format!(
        "the router cannot take {:.200}: it is too large, or comes from another version of Weft",
        super::name(entry)
    ))
}
