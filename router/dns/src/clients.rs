//! The DNS clients: the namespace of each local container, and the resolvers to which its queries
//! may be forwarded.
//!
//! Queries and responses can tunnel arbitrary data to and from external hosts. The router therefore
//! forwards a query only if the network policies would allow the container to reach that resolver
//! itself.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use weft_policy::{Connection, Policies, Protocol};

use super::{Reach, Scope, Transport};

/// A container of this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Client {
    /// The container's IP addresses, which are the source addresses of its queries.
    pub addresses: Vec<IpAddr>,
    /// Whether anti-spoofing restricts the container to the source addresses in `addresses`.
    pub spoof_check: bool,
    /// The container's namespace (such as its Compose project), in which queried names are looked
    /// up first.
    pub namespace: Option<String>,
    /// The names of the container's Docker or Podman networks, in the runtime's order.
    pub networks: Vec<String>,
    /// The containers that it sees besides those on these networks.
    pub reach: Reach,
    /// Whether the container's names are still pending from Docker. Until they arrive, the
    /// container's namespace is unknown.
    pub awaits_names: bool,
    /// Whether the container's policies are still pending from Kubernetes. Until they arrive, its
    /// queries are not forwarded.
    pub awaits_policies: bool,
    /// Whether the container is denied external access, as on an `--internal` network of Docker.
    /// Its queries are not forwarded.
    pub is_internal: bool,
}

impl Client {
    /// Returns where the container's names are looked up.
    pub(crate) fn scope(&self) -> Scope<'_> {
        Scope {
            namespace: self.namespace.as_deref(),
            networks: &self.networks,
            reach: self.reach,
        }
    }
}

/// All containers of this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Clients {
    by_address: BTreeMap<IpAddr, Arc<Client>>,
    policies: Arc<Policies>,
    /// Cached policy verdicts, keyed by [`Self::account`], resolver and protocol. Large policies
    /// are slow to evaluate. Nothing invalidates an entry, because a change replaces the whole
    /// `Clients`.
    verdicts: BTreeMap<(Option<IpAddr>, SocketAddr, Protocol), bool>,
}

impl Clients {
    /// Indexes the containers by address. `policies` must already include their addresses.
    pub fn new(clients: impl IntoIterator<Item = Client>, policies: Arc<Policies>) -> Self {
        let mut by_address = BTreeMap::new();
        for client in clients.into_iter().map(Arc::new) {
            for address in &client.addresses {
                by_address.insert(*address, Arc::clone(&client));
            }
        }
        Self {
            by_address,
            policies,
            verdicts: BTreeMap::new(),
        }
    }

    /// Returns the container with this address.
    pub fn get(&self, sender: IpAddr) -> Option<&Arc<Client>> {
        self.by_address.get(&sender)
    }

    /// Returns the key for a sender's per-client limits, which is the container's first address.
    /// All unknown senders share the key `None`, so a client cannot evade the limits by spoofing
    /// source addresses.
    pub fn account(&self, sender: IpAddr) -> Option<IpAddr> {
        self.get(sender)?.addresses.first().copied()
    }

    /// Whether a query from this sender may be forwarded to this resolver.
    pub fn may_forward(
        &mut self,
        sender: IpAddr,
        resolver: SocketAddr,
        transport: Transport,
    ) -> bool {
        let protocol = match transport {
            Transport::Udp => Protocol::Udp,
            Transport::Tcp => Protocol::Tcp,
        };
        let key = (self.account(sender), resolver, protocol);
        if let Some(verdict) = self.verdicts.get(&key) {
            return *verdict;
        }
        let verdict = self.evaluate(sender, resolver, protocol);
        self.verdicts.insert(key, verdict);
        verdict
    }

    fn evaluate(&self, sender: IpAddr, resolver: SocketAddr, protocol: Protocol) -> bool {
        let allows = |address: IpAddr, client: &Client| {
            if client.awaits_policies || client.is_internal {
                return false;
            }
            let connection = Connection {
                client: address,
                server: resolver.ip(),
                port: Some((protocol, resolver.port())),
            };
            connection.evaluate(&self.policies).is_ok()
        };
        if let Some(client) = self.get(sender) {
            return allows(sender, client);
        }

        // The source address is unknown, so any container without anti-spoofing could have sent the
        // query. Forward it only if the policies allow every such container to reach the resolver.
        self.by_address
            .iter()
            .filter(|(_, client)| !client.spoof_check)
            .all(|(address, client)| allows(*address, client))
    }
}
