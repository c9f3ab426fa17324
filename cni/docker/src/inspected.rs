//! Derives from Docker's description of a running container what the router must know of it, and
//! what its sandbox needs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weft_api::{
    Attachment, DockerHeartbeat, Health, Listing, Registration, Request, RuntimeNames,
    best_name_first,
};

use crate::ids::short;
use crate::link::{self, Link, Placement};
use crate::members::{Container, Neighbours};
use crate::networks::Networks;
use crate::routing::Connections;
use crate::sandbox::{Described, Details};

/// A container that Docker has described.
pub(crate) struct Inspected {
    pub(crate) container: Container,
    /// When Docker last sent it a stop signal.
    pub(crate) stopping_since: Option<Instant>,
    /// In Docker's order.
    endpoints: Vec<Endpoint>,
    /// What the router has accepted, by the `netns` of the attachment.
    registered: BTreeMap<String, Registration>,
    /// The `netns` of the attachments whose labels this process has sent.
    labelled: BTreeSet<String>,
    /// The listings that this process has sent, by the `netns` of the attachment.
    listings: BTreeMap<String, Listing>,
}

/// A container's connection to a Weft network.
struct Endpoint {
    /// The router's view, as of the last scan.
    attachment: Attachment,
    names: RuntimeNames,
    /// With the health yet to be filled in.
    registration: Registration,
}

impl Inspected {
    pub(crate) fn new(container: Container) -> Self {
        Self {
            container,
            stopping_since: None,
            endpoints: Vec::new(),
            registered: BTreeMap::new(),
            labelled: BTreeSet::new(),
            listings: BTreeMap::new(),
        }
    }

    /// Takes a later description of the same container.
    pub(crate) fn refresh(&mut self, container: Container) {
        if container.netns_paths() == self.container.netns_paths() {
            self.container = container;
        } else {
            *self = Self::new(container); // It has restarted.
        }
    }

    /// Returns the attachments of its endpoints, as of the last scan.
    pub(crate) fn attachments(&self) -> impl Iterator<Item = &Attachment> + Clone {
        self.endpoints.iter().map(|endpoint| &endpoint.attachment)
    }

    /// Forgets what the router has accepted.
    pub(crate) fn forget_router(&mut self) {
        self.registered.clear();
        self.labelled.clear();
        self.listings.clear();
    }

    /// Pairs the container's connections with the router's attachments, given by their `netns`.
    pub(crate) fn handle_scan(
        &mut self,
        attachments: &BTreeMap<&str, &Attachment>,
        networks: &Networks,
        now: Instant,
    ) {
        let connections = self.container.weft_connections(networks);
        let has_shared = connections.iter().any(|(_, network)| !network.is_private);
        let mut common = Registration {
            is_internal: self.container.is_only_on(&networks.internal),
            ..Registration::default()
        };
        if connections.len() > 1 {
            let names = connections.iter().map(|(_, network)| network.name.clone());
            common.networks = names.collect();
            common.container = Some(short(self.container.id()).to_owned());
        }

        let is_new = self.endpoints.is_empty();
        self.endpoints.clear();
        for (netns, network) in connections {
            let found = attachments.get(netns.as_str());
            let Some((attachment, names)) = found.zip(self.container.names(&netns)) else {
                continue;
            };
            // Only the router remembers a stop that began before this process did.
            if is_new && attachment.health == Health::Stopping {
                self.stopping_since = Some(now);
            }
            let registration = Registration {
                aliases: names.aliases.clone(),
                network_only: names.network_only.clone(),
                network: Some(network.name.clone()),
                is_private: network.is_private,
                also_shared: network.is_private && has_shared,
                ..common.clone()
            };
            self.endpoints.push(Endpoint {
                attachment: Attachment::clone(attachment),
                names,
                registration,
            });
        }
        let is_kept = |netns: &String| attachments.contains_key(netns.as_str());
        self.registered.retain(|netns, _| is_kept(netns));
        self.labelled.retain(is_kept);
        self.listings.retain(|netns, _| is_kept(netns));
    }

    /// Returns the requests that the router needs, in order. The registrations of all endpoints go
    /// first: names open a port, and lead VIPs and DNS to a container that may not be ready.
    pub(crate) fn requests(&self, now: Instant) -> Vec<Request> {
        let is_stopping = self.stopping_since.is_some_and(|since| {
            now.saturating_duration_since(since) < self.container.stop().limit()
        });
        let health = if is_stopping {
            Health::Stopping
        } else {
            self.container.health()
        };
        let all = self.endpoints.iter();
        let registrations = all.clone().filter_map(|one| self.register(one, health));
        registrations
            .chain(all.clone().filter_map(|one| self.set_names(one)))
            .chain(all.filter_map(|endpoint| self.set_listing(endpoint)))
            .collect()
    }

    fn register(&self, endpoint: &Endpoint, health: Health) -> Option<Request> {
        let known = &endpoint.attachment;
        let registration = Registration {
            health,
            ..endpoint.registration.clone()
        };
        // A router that has crashed may have lost what it had accepted.
        let is_current = self.registered.get(&known.netns) == Some(&registration)
            && known.health == health
            && known.network == registration.network
            && known.networks == registration.networks;
        (!is_current).then(|| Request::Register {
            id: known.id.clone(),
            registration,
        })
    }

    fn set_names(&self, endpoint: &Endpoint) -> Option<Request> {
        let known = &endpoint.attachment;
        let names = &endpoint.names.full;
        // Without the image, the router knows better which labels are the image's.
        let has_labels = self.labelled.contains(&known.netns) || !self.container.has_image();
        let is_current = has_labels && known.names.iter().eq(&best_name_first(names));
        (!is_current).then(|| Request::SetNames {
            id: known.id.clone(),
            names: Vec::from_iter(names.clone()),
            labels: self.container.labels().0,
            image_labels: self.container.image_labels(),
        })
    }

    fn set_listing(&self, endpoint: &Endpoint) -> Option<Request> {
        let known = &endpoint.attachment;
        let listing = self.container.listing(&known.netns)?;
        (self.listings.get(&known.netns) != Some(&listing)).then(|| Request::SetListing {
            id: known.id.clone(),
            listing: Box::new(listing),
        })
    }

    /// Notes that the router has accepted one of [`Self::requests`].
    pub(crate) fn handle_accepted(&mut self, request: &Request) {
        for Endpoint { attachment, .. } in &mut self.endpoints {
            if let Request::Register { id, registration } = request
                && *id == attachment.id
            {
                attachment.health = registration.health;
                let netns = attachment.netns.clone();
                self.registered.insert(netns, registration.clone());
            } else if let Request::SetNames { id, names, .. } = request
                && *id == attachment.id
            {
                let (_, not_selectable) = self.container.labels();
                tracing::info!(
                    id,
                    ?names,
                    ?not_selectable,
                    "registered container names and labels"
                );
                self.labelled.insert(attachment.netns.clone());
            } else if let Request::SetListing { id, listing } = request
                && *id == attachment.id
            {
                let netns = attachment.netns.clone();
                self.listings.insert(netns, Listing::clone(listing));
            }
        }
    }

    /// Describes the container's sandbox; `None` if it has no attachment.
    pub(crate) fn describe(&self, neighbours: &Neighbours<'_>, has_dns: bool) -> Option<Described> {
        let first = self.endpoints.first()?;
        let [key, process] = self.container.netns_paths();
        Some(Described {
            key,
            connections: self.connections(neighbours.networks),
            has_dns,
            has_dns_servers: self.container.has_dns_servers(),
            details: Details {
                id: first.attachment.id.clone(),
                process,
                is_internal: first.registration.is_internal,
                link_aliases: self.container.link_aliases(neighbours),
                names: self.container.docker_names(),
            },
        })
    }

    /// Adds the container's findings to a heartbeat.
    pub(crate) fn report(&self, neighbours: &Neighbours<'_>, heartbeat: &mut DockerHeartbeat) {
        self.report_options(neighbours, heartbeat);
        let ports = self.container.published_ports();
        if let Some(first) = self.endpoints.first().filter(|_| !ports.is_empty()) {
            heartbeat.ports.insert(first.attachment.id.clone(), ports);
        }
    }

    fn connections(&self, networks: &Networks) -> Connections {
        let on_weft = self.container.weft_connections(networks).into_iter();
        let endpoints = on_weft.filter_map(|(netns, network)| {
            let mut attachments = self.endpoints.iter().map(|one| &one.attachment);
            Some(link::Endpoint {
                link: Link::of(attachments.find(|one| one.netns == netns)?),
                network: network.clone(),
                // An earlier run of the plugin may have left it on the host.
                placement: Placement::Plugin,
            })
        });
        Connections {
            endpoints: endpoints.collect(),
            ports: self.container.container_ports(),
            ids: self.container.endpoint_ids(),
        }
    }

    fn report_options(&self, neighbours: &Neighbours<'_>, heartbeat: &mut DockerHeartbeat) {
        // What concerns the whole container is reported once.
        let mut options = Vec::new();
        let mut names = BTreeSet::new();
        for endpoint in &self.endpoints {
            let Attachment { id, netns, .. } = &endpoint.attachment;
            if self.container.has_static_address(netns) {
                heartbeat.with_static_address.insert(id.clone());
            }
            let paths = self.container.netns_paths();
            heartbeat.namespaces.insert(id.clone(), paths.into());
            let unusable = &endpoint.names.unusable - &names;
            if !unusable.is_empty() {
                names.extend(unusable.clone());
                heartbeat.unusable_names.insert(id.clone(), unusable);
            }
            let mut ignored = self.container.ignored_options(netns, neighbours);
            ignored.retain(|option| !options.contains(option));
            if !ignored.is_empty() {
                options.extend(ignored.clone());
                heartbeat.ignored_options.insert(id.clone(), ignored);
            }
        }
    }
}
