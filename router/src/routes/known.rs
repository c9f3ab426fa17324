//! What a router remembers about routed subnets, so that one without an announcer does not take the
//! default route.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use ipnet::IpNet;
use weft_gossip::{PeerName, Record};

/// The part of the subnet routes that is kept on disk.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SavedRoutes {
    /// The subnets that were admitted and not withdrawn since, each with the announcer that was
    /// last in use.
    pub(crate) known: BTreeMap<IpNet, Announcer>,
    /// The subnets of this host for which it has had a route other than the default route.
    pub(crate) linked: BTreeSet<IpNet>,
    /// The known subnets that this site's underlay reaches without the overlay; see
    /// `Routes::is_served`.
    pub(crate) served: BTreeSet<IpNet>,
    /// The known subnets that lie within a network of this host.
    pub(crate) on_link: BTreeSet<IpNet>,
    /// Where the Kubernetes API server listens. No route applies to it.
    pub(crate) api_servers: BTreeSet<SocketAddr>,
}

impl SavedRoutes {
    /// Returns the known subnets that the underlay of this host does not serve.
    pub(crate) fn remote(&self) -> impl Iterator<Item = IpNet> {
        let known = self.known.keys().copied();
        known.filter(|subnet| !self.served.contains(subnet) && !self.on_link.contains(subnet))
    }
}

/// A router that announces a subnet, or did so.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Announcer {
    pub(crate) peer: PeerName,
    /// The incarnation (run) of the router in which it announced the subnet. Only a record of a
    /// later one withdraws the subnet by omitting it. An older record, as may be read from disk
    /// after a crash, does not.
    pub(crate) incarnation: u64,
    pub(crate) nickname: String,
    pub(crate) site: String,
}

impl Announcer {
    pub(super) fn of(record: &Record) -> Self {
        Self {
            peer: record.name,
            incarnation: record.incarnation.0,
            nickname: record.nickname.clone(),
            site: record.site.clone(),
        }
    }
}
