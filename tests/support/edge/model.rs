//! What the guides promise, after any changes. It shares no code with the product.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::story::Change;
use super::traffic::{Answer, Probe, RESOLVER, Stream};
use super::world::{
    Addresses, Client, Entrance, Host, MACHINE_PORT, Service, VIP, VISITOR, Version, World,
    is_private,
};

/// The resolvers that Docker and `weft attach` give a container.
const DOCKERS_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const WEFTS_RESOLVER: Ipv4Addr = Ipv4Addr::new(169, 254, 32, 53);

/// A promise to users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Law {
    ClientAddress,
    ChosenAddress,
    Office,
    PublicPort,
    SteadyClients,
    OpenAsAsked,
    Connections,
    Status,
}

impl fmt::Display for Law {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::ClientAddress => "a backend sees its client's own address",
            Self::ChosenAddress => "containers leave by the address that was chosen, and no other",
            Self::Office => "what works in the office without an egress works with one",
            Self::PublicPort => "datagrams from a published port leave with that port",
            Self::SteadyClients => "steady UDP clients are answered again",
            Self::OpenAsAsked => "ports are open and closed as the operator has asked",
            Self::Connections => "a connection outlasts what does not concern it",
            Self::Status => "no host reports an error in the end",
        })
    }
}

/// One container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Instance {
    /// No other container of the story has it.
    pub(super) name: String,
    pub(super) service: Service,
    pub(super) host: Host,
    pub(super) is_one_off: bool,
}

/// What a probe must find, once the routers have settled.
#[derive(Clone, Debug, Default)]
pub(super) struct Expected {
    /// The server that answers; none may if this is `None`.
    pub(super) server: Option<String>,
    /// The address that the server sees, if that is promised.
    pub(super) client: Option<IpAddr>,
    /// The port that the server sees, if that is promised.
    port: Option<u16>,
    /// Whether silence is right too.
    pub(super) is_optional: bool,
}

impl Expected {
    fn answer(server: &str, client: Option<IpAddr>) -> Self {
        Self {
            server: Some(server.to_owned()),
            client,
            ..Self::default()
        }
    }

    fn optional_if(mut self, is_optional: bool) -> Self {
        self.is_optional |= is_optional;
        self
    }
}

impl fmt::Display for Expected {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(server) = &self.server else {
            return formatter.write_str("silence");
        };
        formatter.write_str(server)?;
        if let Some(client) = self.client {
            write!(formatter, " seeing {client}")?;
        }
        if let Some(port) = self.port {
            write!(formatter, " port {port}")?;
        }
        formatter.write_str(if self.is_optional { ", or silence" } else { "" })
    }
}

/// A probe from a machine or a container, and its right outcome.
#[derive(Clone, Debug)]
pub(super) struct Flow {
    pub(super) from: String,
    pub(super) probe: Probe,
    pub(super) expected: Expected,
    /// The law that a wrong or missing answer breaks.
    law: Law,
    /// Whether a connection stays open for as long as the model has this flow.
    pub(super) lasts: bool,
}

impl fmt::Display for Flow {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {:?}", self.from, self.probe)
    }
}

impl Flow {
    fn new(law: Law, from: &str, probe: Probe, expected: Expected) -> Self {
        Self {
            from: from.to_owned(),
            probe,
            expected,
            law,
            lasts: false,
        }
    }

    /// Returns the law that this outcome of the probe breaks.
    pub(super) fn judge(&self, outcome: Option<&Answer>) -> Option<Law> {
        let expected = &self.expected;
        let Some(answer) = outcome else {
            return (expected.server.is_some() && !expected.is_optional).then_some(self.law);
        };
        let (address, port) = answer.client.map(|seen| (seen.ip(), seen.port())).unzip();
        if expected.server.as_ref() != Some(&answer.server) {
            Some(Law::OpenAsAsked)
        } else if expected.client.is_some() && expected.client != address {
            let is_inbound = matches!(self.law, Law::OpenAsAsked | Law::SteadyClients);
            Some(if is_inbound {
                Law::ClientAddress
            } else {
                self.law
            })
        } else {
            (expected.port.is_some() && expected.port != port).then_some(Law::PublicPort)
        }
    }
}

/// What the operator has asked for, and what has happened.
#[derive(Clone, Debug)]
pub(super) struct Model {
    pub(super) world: World,
    pub(super) containers: Vec<Instance>,
    pub(super) published: BTreeSet<(Service, Entrance)>,
    pub(super) egress: BTreeMap<Service, Entrance>,
    pub(super) banned: Option<Client>,
    pub(super) has_fence: bool,
    /// The host that the entries for vps1 belong to.
    pub(super) first_server: Host,
    /// The hosts that run the baseline, which promises less.
    pub(super) on_baseline: BTreeSet<Host>,
    pub(super) is_rejecting: bool,
    /// The service that has its egress VIP only for IPv4 yet. That command has ended its egress
    /// host for both IP versions.
    half_set: Option<Service>,
    /// The service whose egress the baseline is changing, which lets a few datagrams escape.
    unjudged: Option<Service>,
    routes_the_office: bool,
    changes: usize,
}

impl Model {
    pub(super) fn new(world: World, starts_on_baseline: bool) -> Self {
        let hosts = Host::ALL.into_iter().filter(|host| *host != Host::Twin);
        Self {
            world,
            containers: Vec::new(),
            published: BTreeSet::new(),
            egress: BTreeMap::new(),
            banned: None,
            has_fence: false,
            first_server: Host::Vps1,
            on_baseline: hosts.filter(|_| starts_on_baseline).collect(),
            is_rejecting: false,
            half_set: None,
            unjudged: None,
            routes_the_office: false,
            changes: 0,
        }
    }

    pub(super) fn apply(&mut self, change: &Change) {
        self.changes += 1;
        match *change {
            Change::Deploy(service, host) => self.replace(service, host, false),
            Change::RunOneOff(host) => self.replace(Service::Mail, host, true),
            Change::Publish(service, entrance) => _ = self.published.insert((service, entrance)),
            Change::Unpublish(service, entrance) => _ = self.published.remove(&(service, entrance)),
            Change::Egress(service, Some(exit)) => _ = self.egress.insert(service, exit),
            Change::Egress(service, None) => _ = self.egress.remove(&service),
            Change::Ban(client) => self.banned = client,
            Change::Fence(is_up) => self.has_fence = is_up,
            Change::Announce(host, _) => self.routes_the_office |= host.is_in_office(),
            Change::Reboot(host) => {
                let survives = |other: &Instance| other.host != host || !other.is_one_off;
                self.containers.retain(survives);
            }
            Change::Reject(_) => self.is_rejecting = true,
            Change::Accept(_) => self.is_rejecting = false,
            Change::TwinTakesOver => self.first_server = Host::Twin,
            Change::Upgrade(host) => _ = self.on_baseline.remove(&host),
            Change::RollBack(host) => _ = self.on_baseline.insert(host),
            Change::CreateNetwork(..)
            | Change::RemoveNetwork(..)
            | Change::Rename(_)
            | Change::Stop(_)
            | Change::Kill(_)
            | Change::Flush(_)
            | Change::StopAndFlush(_)
            | Change::TwinJoins
            | Change::TwinLeaves => {}
        }
    }

    /// Returns a further model that may be in effect during the last change, if that was an egress.
    pub(super) fn halfway(&self, change: &Change) -> Option<Self> {
        let Change::Egress(service, exit) = *change else {
            return None;
        };
        let mut model = self.clone();
        model.half_set = (exit == Some(Entrance::Vip)).then_some(service);
        model.unjudged = (!self.on_baseline.is_empty()).then_some(service);
        Some(model)
    }

    fn replace(&mut self, service: Service, host: Host, is_one_off: bool) {
        self.containers
            .retain(|other| (other.service, other.is_one_off) != (service, is_one_off));
        let kind = if is_one_off { "job" } else { service.name() };
        self.containers.push(Instance {
            name: format!("{kind}{}", self.changes),
            service,
            host,
            is_one_off,
        });
    }

    fn backend(&self, service: Service) -> Option<&Instance> {
        let mut all = self.containers.iter();
        all.find(|container| container.service == service && !container.is_one_off)
    }

    pub(super) fn host_of(&self, service: Service) -> Host {
        let backend = self.backend(service);
        backend.expect("the first step deploys each service").host
    }

    fn addresses(&self, entrance: Entrance) -> Addresses {
        match entrance {
            Entrance::Vps1 => self.world.host(self.first_server),
            Entrance::Vps2 => self.world.host(Host::Vps2),
            Entrance::Office1 => self.world.host(Host::Office1),
            Entrance::Vip => VIP,
        }
    }

    /// Returns the address from which the internet hears a container.
    fn source(&self, container: &Instance, version: Version) -> IpAddr {
        let is_set = version == Version::V4 || self.half_set != Some(container.service);
        let addresses = match self.egress.get(&container.service).filter(|_| is_set) {
            Some(exit) => self.addresses(*exit),
            None => self.world.host(container.host),
        };
        addresses.public().get(version)
    }

    /// Whether the internet may ever hear a container from this address. Docker's own containers
    /// leave untranslated while its rules are flushed, which matters only if they have an egress.
    pub(super) fn may_leave_by(&self, name: &str, address: IpAddr) -> bool {
        let mut named = self.containers.iter().filter(|other| other.name == name);
        named.any(|container| {
            let is_free = !self.egress.contains_key(&container.service);
            address == self.source(container, Version::of(address))
                || self.unjudged == Some(container.service)
                || (is_free && container.service.project().is_some() && is_private(address))
        })
    }

    /// Whether a change may break the open connections to the server with this name.
    pub(super) fn may_break(&self, change: &Change, server: &str) -> bool {
        if let Change::RollBack(host) = *change {
            // The baseline cannot return the replies to a client that has kept its address.
            let mut all = self.containers.iter();
            return all.any(|container| container.name == server && container.host == host);
        }
        // With the baseline, a backend's replies depend on its egress too.
        let uses_egress = server == Client::Visitor.name() || !self.on_baseline.is_empty();
        matches!(
            change,
            Change::Reboot(_) | Change::Reject(_) | Change::TwinTakesOver
        ) || (uses_egress && matches!(change, Change::Egress(..)))
    }

    /// Returns everything that is compared at rest.
    pub(super) fn flows(&self) -> Vec<Flow> {
        let mut flows = Vec::new();
        for &version in self.world.versions() {
            for service in Service::NAMED {
                flows.extend(self.inbound(service, version));
                flows.extend(self.inner_flows(service, version));
            }
            for container in &self.containers {
                flows.extend(self.outbound(container, version));
                flows.extend(self.in_office(container, version));
            }
        }
        flows
    }

    /// Returns the flows of all clients to a service's public ports, open or not.
    fn inbound(&self, service: Service, version: Version) -> Vec<Flow> {
        let mut flows = Vec::new();
        let mut roaming = Vec::new();
        for entrance in Entrance::ALL {
            for client in Client::ALL {
                let (own, at) = (self.world.client(client), self.addresses(entrance));
                let (own, at) = match (client, entrance.is_in_office()) {
                    (Client::Camera, false) => continue,
                    (Client::Laptop | Client::Camera, true) => (own, at),
                    (Client::Visitor, _) | (Client::Laptop, false) => (own.public(), at.public()),
                };
                let expected = self.reception(service, entrance, client, own.get(version));
                let flow = |law, probe| Flow::new(law, client.name(), probe, expected.clone());
                let tcp = SocketAddr::new(at.get(version), service.public_tcp_port());
                let udp = SocketAddr::new(at.get(version), service.public_udp_port());
                flows.push(Flow {
                    // A VIP may move while its owner's router is away.
                    lasts: entrance != Entrance::Vip,
                    ..flow(Law::OpenAsAsked, Probe::Tcp(tcp))
                });
                flows.push(flow(Law::OpenAsAsked, Probe::Udp(udp)));
                if client == Client::Visitor {
                    let mut steady = flow(Law::SteadyClients, Probe::Steady(udp));
                    // The baseline never stops translating a flow that it once has.
                    steady
                        .expected
                        .client
                        .take_if(|_| !self.on_baseline.is_empty());
                    flows.push(steady);
                    if expected.server.is_some() && self.on_baseline.is_empty() {
                        roaming.push(flow(Law::SteadyClients, Probe::Roaming(udp)));
                    }
                }
            }
        }
        flows.extend(roaming.into_iter().cycle().nth(self.changes));

        if self.first_server != Host::Twin {
            let twin = self.world.host(Host::Twin).get(version);
            let probe = Probe::Tcp(SocketAddr::new(twin, service.public_tcp_port()));
            let visitor = Client::Visitor.name();
            flows.push(Flow::new(
                Law::OpenAsAsked,
                visitor,
                probe,
                Expected::default(),
            ));
        }
        flows
    }

    /// Returns what a client with this address finds at an entrance.
    fn reception(
        &self,
        service: Service,
        entrance: Entrance,
        client: Client,
        address: IpAddr,
    ) -> Expected {
        let is_open = self.published.contains(&(service, entrance)) && self.banned != Some(client);
        let Some(backend) = self.backend(service).filter(|_| is_open) else {
            return Expected::default();
        };
        // The baseline keeps the address only for a visitor of the backend's egress host.
        let baseline_keeps_it = client == Client::Visitor
            && !entrance.is_in_office()
            && self.egress.get(&service) == Some(&entrance)
            && (service.project().is_none() || (address.is_ipv4() && self.world.rp_filter != 1));
        let is_kept = !self.is_rejecting && (self.on_baseline.is_empty() || baseline_keeps_it);
        Expected::answer(&backend.name, is_kept.then_some(address)).optional_if(self.is_rejecting)
    }

    /// Returns the flows of the backend and of its host to the backend's own public ports.
    fn inner_flows(&self, service: Service, version: Version) -> Vec<Flow> {
        let is_unrestricted = self.banned.is_none() && !self.has_fence && !self.is_rejecting;
        let Some(backend) = self.backend(service).filter(|_| is_unrestricted) else {
            return Vec::new();
        };
        let mut flows = Vec::new();
        for (_, entrance) in self.published.iter().filter(|(other, _)| *other == service) {
            let mut at = self.addresses(*entrance);
            let is_near = match entrance {
                Entrance::Vps1 => false,
                Entrance::Vps2 => backend.host == Host::Vps2,
                Entrance::Office1 | Entrance::Vip => backend.host.is_in_office(),
            };
            if !is_near {
                at = at.public();
            }
            let probe = Probe::Tcp(SocketAddr::new(at.get(version), service.public_tcp_port()));
            let flow = |from, is_optional| {
                let expected = Expected::answer(&backend.name, None).optional_if(is_optional);
                Flow::new(Law::OpenAsAsked, from, probe, expected)
            };
            flows.push(flow(backend.host.name(), false));
            // See "A client may reach only the backends on the VIP's owner" in the limitations.
            let leaves_by_vip = self.egress.get(&service) == Some(&Entrance::Vip);
            let is_optional = leaves_by_vip || !self.has_access(backend, version);
            flows.push(flow(&backend.name, is_optional));
        }
        flows
    }

    /// Whether a container is promised external access by its own host.
    fn has_access(&self, container: &Instance, version: Version) -> bool {
        match container.service.project() {
            Some(_) => version == Version::V4,
            None => self.world.exposes && (version == Version::V4 || self.world.forwards_ipv6),
        }
    }

    /// Returns the flows of a container to the internet.
    fn outbound(&self, container: &Instance, version: Version) -> Vec<Flow> {
        let service = container.service;
        let has_egress = self.egress.contains_key(&service);
        let has_default_route = service.project().is_none() && self.world.exposes;
        let is_promised = self.has_access(container, version) || (has_egress && has_default_route);
        let is_optional = !is_promised || (has_egress && self.is_rejecting);
        let source = self.source(container, version);
        let expected =
            Expected::answer(Client::Visitor.name(), Some(source)).optional_if(is_optional);
        let flow = |probe| Flow::new(Law::ChosenAddress, &container.name, probe, expected.clone());

        let visitor = SocketAddr::new(VISITOR.get(version), MACHINE_PORT);
        let mut flows = vec![
            Flow {
                lasts: self.egress.get(&service) != Some(&Entrance::Vip),
                ..flow(Probe::Tcp(visitor))
            },
            flow(Probe::Beacon(Stream::NewSockets, version)),
            flow(Probe::Beacon(Stream::OneSocket, version)),
        ];
        if !container.is_one_off {
            let mut entrances = self.published.iter().filter(|(other, _)| *other == service);
            let leaves_by_entrance = entrances.any(|(_, entrance)| {
                // Docker translates what leaves by its bridges.
                let is_dockers = !has_egress && service.project().is_some();
                !is_dockers && self.addresses(*entrance).public().get(version) == source
            });
            let keeps_port =
                leaves_by_entrance && self.on_baseline.is_empty() && !self.is_rejecting;
            let mut from_port = flow(Probe::Beacon(Stream::ServersSocket, version));
            from_port.expected.port = keeps_port.then_some(service.public_udp_port());
            flows.push(from_port);
        }
        flows
    }

    /// Returns the flows of a container to the machines of its office, and its lookups.
    fn in_office(&self, container: &Instance, version: Version) -> Vec<Flow> {
        if !container.host.is_in_office() {
            return Vec::new();
        }
        let exit = self.egress.get(&container.service);
        let is_optional =
            !self.has_access(container, version) || (exit.is_some() && self.is_rejecting);
        let is_cut_off = exit.is_some() && !self.on_baseline.is_empty();
        // A subnet route takes precedence over an egress IP, and its announcer masquerades.
        let source = match exit {
            _ if self.routes_the_office => None,
            Some(Entrance::Vip) => Some(VIP.get(version)),
            Some(_) | None => Some(self.world.host(container.host).get(version)),
        };
        let flow = |probe, expected| Flow::new(Law::Office, &container.name, probe, expected);
        let visit = |machine: Client| {
            let address = self.world.client(machine).get(version);
            let expected = match machine {
                Client::Laptop if self.has_fence => Expected::default(),
                Client::Laptop => Expected::answer(machine.name(), source),
                Client::Camera | Client::Visitor => {
                    Expected::answer(machine.name(), source).optional_if(is_cut_off)
                }
            };
            let probe = Probe::Tcp(SocketAddr::new(address, MACHINE_PORT));
            flow(probe, expected.optional_if(is_optional))
        };
        let mut flows = vec![visit(Client::Laptop), visit(Client::Camera)];
        if version == Version::V4 {
            let own = match container.service.project() {
                Some(_) => DOCKERS_RESOLVER,
                None => WEFTS_RESOLVER,
            };
            let expected = Expected::answer(RESOLVER, None).optional_if(is_optional || is_cut_off);
            let lookup = |resolver| flow(Probe::Lookup(resolver), expected.clone());
            flows.extend([own, self.world.resolver()].map(lookup));
        }
        flows
    }
}
