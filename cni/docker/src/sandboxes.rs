//! What the plugin sets up in a container's network namespace, which Docker calls its *sandbox*.
//!
//! Docker refuses a second interface in one subnet, so it configures only a container's first Weft
//! interface. The plugin configures the *further* ones, and sends DNS queries to the router.
//!
//! Both must be ready when the container starts, but Docker describes a container only afterwards.
//! So [`Sandboxes`] collects what its requests reveal, until `reconcile` takes over.

use std::collections::BTreeMap;

use ipnet::IpNet;
use weft_api::{Attachment, DOCKER_NETNS};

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

/// Who answers the DNS queries that a container sends to Docker's resolver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resolver {
    Docker,
    Router,
    /// The router, and Docker's resolver is out of reach also on its real ports.
    OnlyRouter,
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
    /// Whether nothing is known that speaks against redirecting the container's DNS queries.
    pub(crate) may_redirect: bool,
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
            (joined.sandbox == sandbox).then_some((&endpoint.link, joined))
        });
        let members = Vec::from_iter(members);
        if members.is_empty() {
            return None;
        }

        let in_favour = members.iter().filter(|(_, joined)| joined.may_redirect);
        let resolver = match in_favour.count() {
            0 => None,
            // Policies may restrict the container, which is not known yet.
            count if count == members.len() => Some(Resolver::OnlyRouter),
            // An earlier endpoint may have had the queries redirected.
            _ => Some(Resolver::Docker),
        };
        let further = members.iter().filter(|(_, joined)| joined.is_further);
        Some(Setup {
            links: further.map(|(link, _)| Link::clone(link)).collect(),
            resolver,
        })
    }
}
