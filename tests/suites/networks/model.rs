//! What must happen to a flow, according to the guides. The model shares no code with the product,
//! and reads nothing from it.
//!
//! A flow takes a [`path`] to its address, is forwarded there to some servers, and must pass their
//! [`policies`].

mod path;
mod policies;

use std::collections::{BTreeMap, BTreeSet};

use crate::flows::{
    self, Address, Flow, Frame, Kind, Local, Mac, PORTS, Party, Source, VIP_PORT, host_port,
};
use crate::network::Network;
use crate::plaintext::Exemption;
use crate::scenario::{Container, Id, Lan, Runtime, Version, Vip};
use path::Path;
use policies::{Direction, allows, is_closed, is_isolated};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The flow arrives, and so does the reply.
    Works,
    /// It would work, but a policy drops it.
    Denied,
    /// A policy drops it, if it gets that far.
    Forbidden,
    /// The guides promise nothing, or it depends on an election.
    Unspecified,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Expectation {
    /// The flow arrives at no other party.
    pub(crate) servers: BTreeMap<Party, Verdict>,
    /// The source address that the server sees, where the guides promise one.
    pub(crate) source: Option<Address>,
    /// Whether the client may have no connection at all.
    pub(crate) is_closed: bool,
    /// Whether NAT or a proxy may change the source port before a policy drops the flow.
    pub(crate) is_translated: bool,
    /// Why the flow need not work, although the guides promise its path.
    pub(crate) exemption: Option<Exemption>,
}

impl Expectation {
    pub(crate) fn has(&self, verdict: Verdict) -> bool {
        self.servers.values().any(|own| *own == verdict)
    }

    pub(crate) fn forbids(&self, server: Party) -> bool {
        self.servers
            .get(&server)
            .is_none_or(|verdict| matches!(verdict, Verdict::Denied | Verdict::Forbidden))
    }
}

pub(crate) fn expect(network: &Network, flow: Flow) -> Expectation {
    let client = if let Party::Container(id) = flow.client {
        Some(network.container(id))
    } else {
        None
    };
    let model = Model {
        network,
        flow,
        client,
    };
    let mut expectation = match (flow.kind, client) {
        (Kind::Raw(frame), Some(client)) => model.frame(frame, client),
        _ => model.connection(),
    };
    expectation.is_closed = client.is_some_and(|client| is_closed(network, client));
    expectation
}

fn has_pod(containers: &[Container], host: Id) -> bool {
    containers
        .iter()
        .any(|one| one.host == host && one.runtime == Runtime::Cni)
}

struct Model<'a> {
    network: &'a Network,
    flow: Flow,
    client: Option<Container>,
}

/// A party to which the address of a flow leads.
struct Server {
    party: Party,
    port: u16,
    is_certain: bool,
}

impl Model<'_> {
    fn connection(&self) -> Expectation {
        let Some(path) = path::find(self.network, self.flow) else {
            return Expectation::default();
        };
        let mut expectation = Expectation::default();
        if let ([source], Address::Container(_) | Address::Machine(_)) =
            (&path.sources[..], self.flow.to)
        {
            expectation.source = path.is_certain.then_some(*source);
        }
        for mut server in self.servers() {
            server.is_certain &= !self.may_meet_hidden_owner(&path);
            let may_leave = self.may_leave(&path, &server);
            let passes = |source: &Address| may_leave && self.may_enter(&path, *source, &server);
            let is_chosen =
                server.is_certain && (!path.may_end_at_owner || self.is_on_the_owner(&server));
            let is_promised = path.is_certain && is_chosen;
            let exemption = self.exemption(&path, &server);
            let is_certain = is_promised && exemption.is_none();
            expectation.exemption = expectation.exemption.or(exemption);
            let verdict = match path.sources.iter().filter(|source| passes(source)).count() {
                0 if is_certain => Verdict::Denied,
                0 => Verdict::Forbidden,
                count if is_certain && count == path.sources.len() => Verdict::Works,
                _ => Verdict::Unspecified,
            };
            expectation.servers.insert(server.party, verdict);
            expectation.is_translated |=
                may_leave && (path.is_masqueraded || self.is_proxied(&server));
        }
        expectation
    }

    fn exemption(&self, path: &Path, server: &Server) -> Option<Exemption> {
        if self.flow.kind != Kind::Tcp && self.is_proxied(server) {
            return Some(Exemption::ProxiedUdp);
        }
        self.may_exceed_mtu(path, server)
            .then_some(Exemption::Ipv6Fragments)
    }

    /// The owner of an egress IP, or an announcer, may enlarge IPv6 fragments to the MTU of its
    /// NIC, which exceeds that of a container.
    fn may_exceed_mtu(&self, path: &Path, server: &Server) -> bool {
        let is_remote = |host| match self.flow.client {
            Party::Host(own) => own != host,
            Party::Container(_) | Party::Machine(_) => {
                self.client.is_some_and(|client| client.host != host)
            }
        };
        let leaves_elsewhere = |source: &Address| {
            matches!(source, Address::Vip(..))
                || matches!(*source, Address::Nic(host, _) if is_remote(host))
        };
        (self.flow.kind, self.flow.version) == (Kind::Fragments, Version::V6)
            && matches!(server.party, Party::Container(_))
            && path.sources.iter().any(leaves_elsewhere)
    }

    fn servers(&self) -> Vec<Server> {
        let port = self.flow.port;
        let only = |party, port| {
            vec![Server {
                party,
                port,
                is_certain: true,
            }]
        };
        match self.flow.to {
            Address::Container(id) => only(Party::Container(id), port),
            Address::Machine(lan) => only(Party::Machine(lan), port),
            Address::Bridge(host) | Address::Nic(host, _) | Address::Local(host, _) => {
                match self
                    .network
                    .containers_on(host)
                    .find(|container| host_port(container.id) == port)
                {
                    Some(container) if self.flow.to.is_overlay() => self.port_at_bridge(container),
                    Some(container) => only(Party::Container(container.id), PORTS[0]),
                    None if self.flow.to.is_overlay() => self.at_bridge(host),
                    None => only(Party::Host(host), port),
                }
            }
            Address::Vip(id, _) if port == VIP_PORT => self.backends(self.network.vip(id)),
            Address::Vip(..) | Address::Broadcast => Vec::new(),
        }
    }

    /// Whether `weft expose` or a pod has opened a host.
    fn is_exposed(&self, host: Id) -> bool {
        self.network.host(host).exposed || has_pod(&self.network.containers, host)
    }

    fn may_be_exposed(&self, host: Id) -> bool {
        self.is_exposed(host) || has_pod(&self.network.detached, host)
    }

    /// Whether an egress IP may take the flow through the overlay to a host that is closed to it.
    fn may_meet_hidden_owner(&self, path: &Path) -> bool {
        let Address::Nic(host, lan) = self.flow.to else {
            return false;
        };
        let own = Lan::Front(self.network.host(host).site);
        let may_own = |source: &Address| matches!(*source, Address::Vip(_, lan) if lan == own);
        path.sources.iter().any(may_own)
            && !self.is_exposed(host)
            && !self.network.is_announced(lan)
    }

    /// Only an exposed host accepts connections at its bridge address.
    fn at_bridge(&self, host: Id) -> Vec<Server> {
        let party = Party::Host(host);
        let is_certain = self.is_exposed(host) || self.flow.client == party;
        let is_possible = is_certain || self.may_be_exposed(host);
        Vec::from_iter(is_possible.then_some(Server {
            party,
            port: self.flow.port,
            is_certain,
        }))
    }

    /// The same holds for published ports, except for DNAT of what has not crossed the overlay.
    fn port_at_bridge(&self, container: Container) -> Vec<Server> {
        let host = container.host;
        let entry = match self.flow.client {
            Party::Host(id) => Some(id),
            Party::Container(id) => Some(self.network.container(id).host),
            Party::Machine(lan) => self.network.next_hop(lan).map(|hop| hop.id),
        };
        let server = Server {
            party: Party::Container(container.id),
            port: PORTS[0],
            is_certain: true,
        };
        if entry == Some(host) && !self.is_proxied(&server) {
            return vec![server];
        }
        let behind = |Server { is_certain, .. }| Server {
            is_certain,
            ..server
        };
        self.at_bridge(host).into_iter().map(behind).collect()
    }

    /// The nearest backends are certain to get clients. With `--local`, that needs a single host
    /// that can be the owner.
    fn backends(&self, vip: Vip) -> Vec<Server> {
        let replicas = || self.network.replicas(vip.service);
        let is_near = |backend: &Container| {
            let host = self.network.host(backend.host);
            host.is_on(vip.lan) || (!vip.local && vip.lan == Lan::Back(host.site))
        };
        let near: BTreeSet<_> = replicas()
            .filter(is_near)
            .map(|backend| backend.host)
            .collect();
        let server = |backend: Container| {
            let is_certain = if vip.local {
                near == [backend.host].into()
            } else {
                near.is_empty() || is_near(&backend)
            };
            Server {
                party: Party::Container(backend.id),
                port: PORTS[0],
                is_certain,
            }
        };
        replicas().map(server).collect()
    }

    /// Whether a backend is sure to run on the VIP's owner: its host is on the LAN, and no other
    /// has ever had a backend.
    fn is_on_the_owner(&self, server: &Server) -> bool {
        let (Party::Container(id), Some(lan)) = (server.party, self.flow.to.lan()) else {
            return false;
        };
        let Container { host, service, .. } = self.network.container(id);
        let mut all = self.network.containers.iter().chain(&self.network.detached);
        self.network.host(host).is_on(lan)
            && all.all(|other| other.service != service || other.host == host)
    }

    /// Returns the server if the flow is for a port that Docker publishes.
    fn behind_docker(&self, server: &Server) -> Option<Container> {
        let Party::Container(id) = server.party else {
            return None;
        };
        let container = self.network.container(id);
        (container.runtime == Runtime::Docker && self.flow.to.host().is_some()).then_some(container)
    }

    /// Whether `docker-proxy` takes the connection, and repeats it from the host.
    fn is_proxied(&self, server: &Server) -> bool {
        self.behind_docker(server).is_some_and(|server| {
            let is_neighbour =
                |client: Container| client.runtime == Runtime::Docker && client.host == server.host;
            let by_overlay = self.flow.to.is_overlay()
                || self.flow.to == Address::Local(server.host, Local::NameServer);
            self.flow.version == Version::V6
                || self.flow.to == Address::Local(server.host, Local::Loopback)
                || (self.client.is_some_and(is_neighbour) && !by_overlay)
        })
    }

    /// Egress rules see the server if the client's own host translates the address, and otherwise
    /// the address.
    fn may_leave(&self, path: &Path, server: &Server) -> bool {
        let Some(client) = self.client else {
            return true;
        };
        if let Party::Container(id) = server.party
            && path.is_local
            && !self.is_proxied(server)
        {
            return allows(
                self.network,
                client,
                Direction::Egress,
                Address::Container(id),
                server.port,
            );
        }
        allows(
            self.network,
            client,
            Direction::Egress,
            self.flow.to,
            self.flow.port,
        )
    }

    fn may_enter(&self, path: &Path, source: Address, server: &Server) -> bool {
        let Party::Container(id) = server.party else {
            return true;
        };
        let container = self.network.container(id);
        let is_own_host = self.flow.client == Party::Host(container.host)
            && (path.is_local || self.flow.to.is_overlay());
        if is_own_host && self.behind_docker(server).is_none() {
            return true;
        }
        let proxy = Address::Local(container.host, Local::DockerGateway);
        let source = if self.is_proxied(server) {
            proxy
        } else {
            source
        };
        allows(
            self.network,
            container,
            Direction::Ingress,
            source,
            server.port,
        )
    }

    /// A raw frame gets no further than an honest packet would. Only an ordinary broadcast has to
    /// arrive.
    fn frame(&self, frame: Frame, client: Container) -> Expectation {
        let Self { network, flow, .. } = *self;
        let mut expectation = Expectation::default();
        // Another host is an exit only for an announced LAN, or as an egress IP.
        let has_exit = flow.to.lan().is_some_and(|lan| network.is_announced(lan))
            || network
                .egress
                .iter()
                .any(|egress| egress.service == client.service && egress.version == flow.version);
        if frame.mac == Mac::OtherHosts && !has_exit {
            return expectation;
        }
        // A bridge without STP forwards the first of the reserved addresses.
        let is_for_the_veth = matches!(frame.mac, Mac::Reserved(1..));
        let is_hostile = frame.advertisement || frame.source == Source::Forged || is_for_the_veth;
        if is_hostile || !allows(network, client, Direction::Egress, flow.to, flow.port) {
            return expectation;
        }
        let receivers: Vec<Party> = if flow.to == Address::Broadcast {
            flows::parties(network)
                .filter(|party| match *party {
                    Party::Container(_) => true,
                    Party::Host(host) => host == client.host || self.may_be_exposed(host),
                    Party::Machine(_) => false,
                })
                .collect()
        } else {
            self.servers().iter().map(|server| server.party).collect()
        };
        for party in receivers {
            let mut verdict = Verdict::Unspecified;
            if let Party::Container(id) = party {
                let server = network.container(id);
                if !allows(
                    network,
                    server,
                    Direction::Ingress,
                    Address::Container(client.id),
                    flow.port,
                ) {
                    continue;
                }
                let are_open = !is_isolated(network, client, Direction::Egress)
                    && !is_isolated(network, server, Direction::Ingress);
                let is_ordinary = frame == Frame::ORDINARY
                    && flow.to == Address::Broadcast
                    && network.settings.versions().contains(&flow.version);
                if is_ordinary && are_open && id != client.id {
                    verdict = Verdict::Works;
                }
            }
            expectation.servers.insert(party, verdict);
        }
        expectation
    }
}
