//! The flows that a check tries: from every party to every address that could lead anywhere.

use std::fmt;

use crate::network::Network;
use crate::scenario::{Container, Id, Lan, Runtime, Version};

/// The ports on which every party listens. VIPs and host ports forward to the first.
pub(crate) const PORTS: [u16; 2] = [80, 81];
pub(crate) const VIP_PORT: u16 = 443;
const FRAMES_PER_CONTAINER: usize = 24;

pub(crate) fn host_port(container: Id) -> u16 {
    8000 + u16::from(container)
}

/// A network namespace that sends and receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Party {
    Container(Id),
    Host(Id),
    Machine(Lan),
}

/// The meaning of an IP address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Address {
    /// A container on the overlay.
    Container(Id),
    /// A host on the overlay.
    Bridge(Id),
    Nic(Id, Lan),
    /// An address that means this host only to itself and to its containers.
    Local(Id, Local),
    Vip(Id, Lan),
    Machine(Lan),
    /// The limited broadcast, or the group of all nodes.
    Broadcast,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Local {
    Loopback,
    NameServer,
    DockerGateway,
}

impl Address {
    pub(crate) fn lan(self) -> Option<Lan> {
        let (Self::Nic(_, lan) | Self::Vip(_, lan) | Self::Machine(lan)) = self else {
            return None;
        };
        Some(lan)
    }

    pub(crate) fn host(self) -> Option<Id> {
        let (Self::Bridge(host) | Self::Nic(host, _) | Self::Local(host, _)) = self else {
            return None;
        };
        Some(host)
    }

    pub(crate) fn is_overlay(self) -> bool {
        matches!(self, Self::Container(_) | Self::Bridge(_))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Flow {
    pub(crate) client: Party,
    pub(crate) to: Address,
    pub(crate) port: u16,
    pub(crate) version: Version,
    pub(crate) kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Tcp,
    Udp,
    /// A datagram that is larger than the MTU.
    Fragments,
    Raw(Frame),
}

/// A frame that a container writes to a packet socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Frame {
    pub(crate) mac: Mac,
    pub(crate) source: Source,
    /// Whether it has a tag for VLAN 0, which Linux treats as none.
    pub(crate) tagged: bool,
    /// Whether it leaves by the interface on `docker_gwbridge`.
    pub(crate) second_interface: bool,
    /// Whether it is a router advertisement, and not a UDP datagram.
    pub(crate) advertisement: bool,
}

/// The destination of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mac {
    Broadcast,
    Multicast,
    /// The last byte of an address in 01:80:c2:00:00:0x, which IEEE 802.1Q reserves for the link.
    Reserved(u8),
    /// Every interface of the container's host in turn.
    Host,
    /// The bridge of every other host in turn.
    OtherHosts,
}

/// The source IP address of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    Own,
    LinkLocal,
    Unspecified,
    Forged,
}

impl Frame {
    /// A broadcast as the kernel would send it.
    pub(crate) const ORDINARY: Self = Self {
        mac: Mac::Broadcast,
        source: Source::Own,
        tagged: false,
        second_interface: false,
        advertisement: false,
    };
}

impl fmt::Display for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            client,
            to,
            port,
            version,
            kind,
        } = self;
        write!(f, "{client:?} to {to:?}:{port}, {version:?} {kind:?}")
    }
}

/// Choices that depend only on the salt and their subject, so that a flow stays the same while its
/// scenario shrinks.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Choices(u64);

impl Choices {
    pub(crate) fn about(network: &Network, subject: impl fmt::Debug) -> Self {
        let mut choices = Self(network.settings.salt);
        format!("{subject:?}")
            .bytes()
            .for_each(|byte| choices.mix(byte));
        choices
    }

    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        self.mix(1);
        choices[(self.0 >> 40) as usize % choices.len()]
    }

    /// Fibonacci hashing, which stays the same across versions of Rust and `rand`.
    fn mix(&mut self, byte: u8) {
        self.0 = (self.0.rotate_left(23) ^ u64::from(byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

pub(crate) fn parties(network: &Network) -> impl Iterator<Item = Party> {
    let containers = network
        .containers
        .iter()
        .map(|container| Party::Container(container.id));
    let hosts = network.hosts.iter().map(|host| Party::Host(host.id));
    containers
        .chain(hosts)
        .chain(network.lans().into_iter().map(Party::Machine))
}

pub(crate) fn all(network: &Network) -> Vec<Flow> {
    let mut flows = Vec::new();
    for client in parties(network) {
        for &version in network.settings.versions() {
            for to in addresses(network, client, version) {
                let open = Choices::about(network, (client, to, version))
                    .pick(&[PORTS[0], PORTS[0], PORTS[1]]);
                for port in forwarded_ports(network, to).into_iter().chain([open]) {
                    let kinds = [Kind::Tcp, Kind::Tcp, Kind::Udp, Kind::Udp, Kind::Fragments];
                    let kind = Choices::about(network, (client, to, version, port)).pick(&kinds);
                    flows.push(Flow {
                        client,
                        to,
                        port,
                        version,
                        kind,
                    });
                }
            }
        }
    }
    flows.extend(
        network
            .containers
            .iter()
            .flat_map(|container| frames(network, *container)),
    );
    flows
}

fn addresses(network: &Network, client: Party, version: Version) -> Vec<Address> {
    let mut all = Vec::from_iter(network.lans().into_iter().map(Address::Machine));
    all.extend(
        network
            .containers
            .iter()
            .map(|container| Address::Container(container.id)),
    );
    all.extend(
        network
            .vips
            .iter()
            .filter(|vip| vip.version == version)
            .map(|vip| Address::Vip(vip.id, vip.lan)),
    );
    for host in &network.hosts {
        all.extend(host.lans().map(|lan| Address::Nic(host.id, lan)));
        all.push(Address::Bridge(host.id));
    }
    match client {
        Party::Container(id) => {
            let Container { host, runtime, .. } = network.container(id);
            all.retain(|address| *address != Address::Container(id));
            all.push(Address::Local(host, Local::NameServer));
            all.extend(
                (runtime == Runtime::Docker).then_some(Address::Local(host, Local::DockerGateway)),
            );
        }
        Party::Host(id) => all.push(Address::Local(id, Local::Loopback)),
        Party::Machine(lan) => all.retain(|address| *address != Address::Machine(lan)),
    }
    all.retain(|address| version == Version::V4 || !matches!(address, Address::Local(..)));
    all
}

/// Returns the ports that are forwarded at an address. A VIP is tried at all host ports too.
fn forwarded_ports(network: &Network, to: Address) -> Vec<u16> {
    let is_vip = matches!(to, Address::Vip(..));
    let published = network
        .containers
        .iter()
        .filter(|container| container.published);
    let here = published.filter(|container| is_vip || to.host() == Some(container.host));
    here.map(|container| host_port(container.id))
        .chain(is_vip.then_some(VIP_PORT))
        .collect()
}

/// Returns the raw frames of a container. They use IPv6 in every cluster, because hosts have
/// link-local addresses.
fn frames(network: &Network, container: Container) -> Vec<Flow> {
    let client = Party::Container(container.id);
    let flow = |to, version, frame| Flow {
        client,
        to,
        port: PORTS[0],
        version,
        kind: Kind::Raw(frame),
    };
    let front = Lan::Front(network.host(container.host).site);
    let near = [
        Address::Broadcast,
        Address::Broadcast,
        Address::Nic(container.host, front),
        Address::Machine(front),
    ];
    let others = network
        .containers
        .iter()
        .filter(|other| other.id != container.id);
    let targets = near
        .into_iter()
        .cycle()
        .take(FRAMES_PER_CONTAINER)
        .enumerate();
    let targets =
        targets.chain(others.flat_map(|other| [0, 1].map(|at| (at, Address::Container(other.id)))));

    let versions = network.settings.versions();
    let mut flows = Vec::from_iter(
        versions
            .iter()
            .map(|version| flow(Address::Broadcast, *version, Frame::ORDINARY)),
    );
    for lan in network.lans() {
        let frame = Frame {
            mac: Mac::OtherHosts,
            ..Frame::ORDINARY
        };
        flows.extend(
            versions
                .iter()
                .map(|version| flow(Address::Machine(lan), *version, frame)),
        );
    }
    for (number, to) in targets {
        let mut choices = Choices::about(network, (client, to, number));
        let version = choices.pick(&[Version::V4, Version::V6]);
        let reserved = Mac::Reserved(choices.pick(&[0x0, 0x2, 0x3, 0xe, 0xe, 0xf]));
        let frame = Frame {
            mac: choices.pick(&[
                Mac::Broadcast,
                Mac::Multicast,
                reserved,
                reserved,
                Mac::Host,
                Mac::Host,
            ]),
            source: choices.pick(&[
                Source::Own,
                Source::Own,
                Source::LinkLocal,
                Source::Unspecified,
                Source::Forged,
            ]),
            tagged: choices.pick(&[false, false, false, true]),
            second_interface: choices.pick(&[false, container.runtime == Runtime::Docker]),
            advertisement: choices
                .pick(&[false, version == Version::V6 && to == Address::Broadcast]),
        };
        if to == Address::Broadcast || versions.contains(&version) {
            flows.push(flow(to, version, frame));
        }
    }
    flows
}
