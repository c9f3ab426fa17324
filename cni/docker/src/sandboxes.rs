//! What the plugin sets up in a container's network namespace, which Docker calls its *sandbox*.
//!
//! Before version 28, Docker can configure only a starting container's first Weft interface. The
//! plugin configures the *further* ones, and adds a stub resolver.
//!
//! Both must be ready when the container starts, but Docker describes a container only afterwards.
//! So [`Sandboxes`] collects what its requests reveal, until `reconcile` takes over.

use std::collections::BTreeMap;

use ipnet::IpNet;
use weft_api::{Attachment, DOCKER_NETNS};

use crate::dns::Resolver;
use crate::driver::attachment_id;

/// A container's interface on one Weft network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Link {
    /// Docker's ID of the endpoint, in its short form.
    pub(crate) endpoint: String,
    pub(crate) mac: String,
    /// The IPv4 address, and then the IPv6 one if there is any.
    pub(crate) addresses: Vec<IpNet>,
}

impl Link {
    /// The start of an interface's name while it is on the host.
    pub(crate) const HOST_PREFIX: &str = "wd";

    pub(crate) fn of(attachment: &Attachment) -> Self {
        Self {
            endpoint: attachment.netns.replace(DOCKER_NETNS, ""),
            mac: attachment.mac.clone(),
            addresses: attachment.addresses.clone(),
        }
    }

    /// Returns the name of the interface before it moves into the container. Linux limits names to
    /// 15 bytes.
    pub(crate) fn host_ifname(&self) -> String {
        format!("{}{}", Self::HOST_PREFIX, self.endpoint)
    }
}

/// The desired state of a sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Setup {
    /// The interfaces to configure, unless Docker has done so.
    pub(crate) links: Vec<Link>,
    /// `None` leaves it as it is.
    pub(crate) resolver: Option<Resolver>,
}

/// An endpoint that `reconcile` has not seen yet.
#[derive(Clone, Debug)]
pub(crate) struct NewEndpoint {
    pub(crate) link: Link,
    /// Whether its container has been given DNS servers. Docker does not say for an internal
    /// network.
    pub(crate) has_dns_servers: bool,
    pub(crate) joined: Option<Joined>,
}

/// An endpoint's place in its sandbox.
#[derive(Clone, Debug)]
pub(crate) struct Joined {
    /// The path of the sandbox.
    pub(crate) sandbox: String,
    pub(crate) is_further: bool,
    /// Whether the router has a DNS server.
    pub(crate) has_dns: bool,
}

/// The new endpoints, by their short IDs.
#[derive(Debug, Default)]
pub(crate) struct Sandboxes(BTreeMap<String, NewEndpoint>);

impl Sandboxes {
    pub(crate) fn insert(&mut self, endpoint: NewEndpoint) {
        self.0.insert(endpoint.link.endpoint.clone(), endpoint);
    }

    pub(crate) fn remove(&mut self, endpoint: &str) -> Option<NewEndpoint> {
        self.0.remove(endpoint)
    }

    pub(crate) fn has(&self, endpoint: &str) -> bool {
        self.0.contains_key(endpoint)
    }

    /// Whether the attachment with this id is new, and carries its container's own connections.
    pub(crate) fn is_first(&self, id: &str) -> bool {
        self.0.values().any(|endpoint| {
            let joined = endpoint.joined.as_ref();
            joined.is_some_and(|joined| !joined.is_further)
                && attachment_id(&endpoint.link.mac) == id
        })
    }

    /// Returns what to set up in a sandbox; `None` if it has no new endpoint.
    pub(crate) fn setup(&self, sandbox: &str) -> Option<Setup> {
        let members = self.0.values().filter_map(|endpoint| {
            let joined = endpoint.joined.as_ref()?;
            (joined.sandbox == sandbox).then_some((endpoint, joined))
        });
        let members = Vec::from_iter(members);
        if members.is_empty() {
            return None;
        }

        let resolver = Resolver {
            is_enabled: members.iter().any(|(_, joined)| joined.has_dns),
            addresses: Resolver::addresses_of(members.iter().map(|(one, _)| &one.link)),
            has_servers: members.iter().any(|(one, _)| one.has_dns_servers),
            ..Resolver::default()
        };
        let further = members.iter().filter(|(_, joined)| joined.is_further);
        Some(Setup {
            links: further.map(|(one, _)| one.link.clone()).collect(),
            resolver: Some(resolver),
        })
    }
}
