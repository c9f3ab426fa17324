//! The machines and the services of the edge, and their addresses.
//!
//! ```text
//!   visitor ── internet ──┬── vps1, twin      203.0.113.10 and .30
//!                 │       └── vps2            192.0.2.20, perhaps by 1:1 NAT
//!               router                        198.18.1.N stands for 192.168.1.N
//!       ┌─────────┴──────────────────┐
//!   office1, office2, laptop, VIP    camera, resolver
//!   192.168.1.0/24                   a second private subnet
//! ```
//!
//! Each machine of the office has a public address of its own, so the visitor can tell by which
//! one a packet has left.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// An IP version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Version {
    V4,
    V6,
}

impl Version {
    pub(super) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() {
            Self::V4
        } else {
            Self::V6
        }
    }
}

/// An address of each IP version.
#[derive(Clone, Copy, Debug)]
pub(super) struct Addresses(pub(super) Ipv4Addr, pub(super) Ipv6Addr);

impl Addresses {
    /// Returns the addresses `PREFIX.LAST` and `2001:db8:NETWORK::LAST`.
    const fn new([a, b, c]: [u8; 3], network: u16, last: u8) -> Self {
        Self(
            Ipv4Addr::new(a, b, c, last),
            Ipv6Addr::new(0x2001, 0xdb8, network, 0, 0, 0, 0, last as u16),
        )
    }

    pub(super) fn get(self, version: Version) -> IpAddr {
        match version {
            Version::V4 => self.0.into(),
            Version::V6 => self.1.into(),
        }
    }

    /// Returns the addresses of the router in the same networks.
    pub(super) fn gateway(self) -> Self {
        let [a, b, c, _] = self.0.octets();
        let six = self.1.to_bits() & !0xffff | 254;
        Self(Ipv4Addr::new(a, b, c, 254), Ipv6Addr::from_bits(six))
    }

    /// Returns what the internet sees of these addresses.
    pub(super) fn public(self) -> Self {
        match self.0.octets() {
            [192, 168, 1, last] => Self(Ipv4Addr::new(198, 18, 1, last), self.1),
            [10, 0, 0, last] => Self(Ipv4Addr::new(192, 0, 2, last), self.1),
            _ => self,
        }
    }
}

const LAN: [u8; 3] = [192, 168, 1];
pub(super) const VIP: Addresses = Addresses::new(LAN, 0xa, 50);
pub(super) const VISITOR: Addresses = Addresses::new([198, 51, 100], 5, 7);
/// The office's router, on its line to the internet.
pub(super) const UPLINK: Addresses = Addresses::new([198, 18, 0], 2, 2);
/// The port on which the clients' machines answer.
pub(super) const MACHINE_PORT: u16 = 7000;

/// A host that runs Weft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    /// The office's gateway, and the only admin.
    Office1,
    /// The office's other host.
    Office2,
    /// A rented server, which has no containers.
    Vps1,
    /// A rented server in another site.
    Vps2,
    /// The server that joins with the nickname of `Vps1`.
    Twin,
}

impl Host {
    pub(super) const ALL: [Self; 5] = [
        Self::Office1,
        Self::Office2,
        Self::Vps1,
        Self::Vps2,
        Self::Twin,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Office1 => "office1",
            Self::Office2 => "office2",
            Self::Vps1 => "vps1",
            Self::Vps2 => "vps2",
            Self::Twin => "twin",
        }
    }

    pub(super) fn is_in_office(self) -> bool {
        matches!(self, Self::Office1 | Self::Office2)
    }
}

/// A machine without Weft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Client {
    /// On the internet.
    Visitor,
    /// In the LAN of the office's hosts.
    Laptop,
    /// In the office's second subnet, without access to the internet.
    Camera,
}

impl Client {
    pub(super) const ALL: [Self; 3] = [Self::Visitor, Self::Laptop, Self::Camera];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Visitor => "visitor",
            Self::Laptop => "laptop",
            Self::Camera => "camera",
        }
    }
}

/// An address at which ports are published, or by which containers leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Entrance {
    /// That of the host with the nickname vps1.
    Vps1,
    /// That of vps2.
    Vps2,
    /// That of office1.
    Office1,
    /// A VIP in the office's LAN.
    Vip,
}

impl Entrance {
    pub(super) const ALL: [Self; 4] = [Self::Vps1, Self::Vps2, Self::Office1, Self::Vip];

    pub(super) fn is_in_office(self) -> bool {
        matches!(self, Self::Office1 | Self::Vip)
    }
}

/// What runs in containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    /// A service of a Compose project. Its ports change their numbers when they are published.
    Mail,
    /// A namespace of `weft attach`. Its UDP ports keep their numbers.
    Game,
    /// A service of another Compose project, which no command ever names.
    Blog,
}

impl Service {
    /// Those that commands name.
    pub(super) const NAMED: [Self; 2] = [Self::Mail, Self::Game];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Mail => "mail",
            Self::Game => "game",
            Self::Blog => "blog",
        }
    }

    /// The Compose project, unless it is attached.
    pub(super) fn project(self) -> Option<&'static str> {
        match self {
            Self::Mail => Some("edge"),
            Self::Game => None,
            Self::Blog => Some("other"),
        }
    }

    /// The port on which it listens, for TCP and UDP.
    pub(super) fn port(self) -> u16 {
        match self {
            Self::Mail => 2525,
            Self::Game => 27018,
            Self::Blog => 8080,
        }
    }

    pub(super) fn public_tcp_port(self) -> u16 {
        match self {
            Self::Mail => 25,
            Self::Game | Self::Blog => 443,
        }
    }

    /// The port in the middle of its published range.
    pub(super) fn public_udp_port(self) -> u16 {
        match self {
            Self::Mail => 5003,
            Self::Game | Self::Blog => self.port(),
        }
    }
}

/// What stays the same throughout a story.
#[derive(Clone, Debug, Default)]
pub struct World {
    /// Whether containers have IPv6. The machines always have it.
    pub has_ipv6: bool,
    /// Whether the hosts' own settings forward IPv6.
    pub forwards_ipv6: bool,
    /// The `rp_filter` of all hosts, which their containers inherit.
    pub rp_filter: u8,
    /// Which of the four private ranges has the office's second subnet.
    pub private_range: usize,
    /// Whether the office's hosts have a route for that subnet, besides their default route.
    pub has_static_route: bool,
    /// Whether the office's resolver has an address that is not private. It is behind the office's
    /// router either way.
    pub has_public_resolver: bool,
    /// Whether vps2 has a private IPv4 address, which its provider translates.
    pub has_cloud_nat: bool,
    /// Whether the office forwards no port for Weft, so that only it can dial.
    pub only_office_dials: bool,
    /// Whether the office's hosts use fastpath between them.
    pub trusts_lan: bool,
    /// Whether hosts are exposed before they attach a container.
    pub exposes: bool,
    /// Whether the mail service also has a network of Docker's bridge driver.
    pub has_bridge_network: bool,
    /// Whether the kernel calls itself Linux 6.1, on which a router locks no table.
    pub has_old_kernel: bool,
}

impl World {
    pub(super) fn versions(&self) -> &'static [Version] {
        if self.has_ipv6 {
            &[Version::V4, Version::V6]
        } else {
            &[Version::V4]
        }
    }

    /// Returns the first three bytes of the office's second subnet.
    pub(super) fn second_subnet(&self) -> [u8; 3] {
        [[192, 168, 20], [10, 20, 0], [172, 29, 20], [100, 64, 20]][self.private_range]
    }

    /// Returns the addresses on a host's NIC.
    pub(super) fn host(&self, host: Host) -> Addresses {
        match host {
            Host::Office1 => Addresses::new(LAN, 0xa, 1),
            Host::Office2 => Addresses::new(LAN, 0xa, 2),
            Host::Vps1 => Addresses::new([203, 0, 113], 3, 10),
            Host::Twin => Addresses::new([203, 0, 113], 3, 30),
            Host::Vps2 if self.has_cloud_nat => Addresses::new([10, 0, 0], 4, 20),
            Host::Vps2 => Addresses::new([192, 0, 2], 4, 20),
        }
    }

    /// Returns the addresses on a client's NIC.
    pub(super) fn client(&self, client: Client) -> Addresses {
        match client {
            Client::Visitor => VISITOR,
            Client::Laptop => Addresses::new(LAN, 0xa, 100),
            Client::Camera => {
                let [a, b, c] = self.second_subnet();
                let unique_local = Ipv6Addr::new(0xfd00, 0x20, 0, 0, 0, 0, 0, 5);
                Addresses(Ipv4Addr::new(a, b, c, 5), unique_local)
            }
        }
    }

    /// Returns the address of the office's resolver, which runs on the camera's machine.
    pub(super) fn resolver(&self) -> Ipv4Addr {
        if self.has_public_resolver {
            Ipv4Addr::new(198, 18, 20, 53)
        } else {
            self.client(Client::Camera).0
        }
    }

    /// Returns the public UDP ports of all services at all hosts and at the VIP.
    pub(super) fn public_udp_ports(&self) -> Vec<SocketAddr> {
        let hosts = Host::ALL.into_iter().filter(|host| *host != Host::Office2);
        let mut ports = Vec::new();
        for addresses in hosts.map(|host| self.host(host)).chain([VIP]) {
            for &version in self.versions() {
                let address = addresses.public().get(version);
                let at = |service: Service| SocketAddr::new(address, service.public_udp_port());
                ports.extend(Service::NAMED.map(at));
            }
        }
        ports
    }
}

/// Whether servers commonly trust this address: RFC 1918, RFC 6598, RFC 4193, or link-local.
pub(super) fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => {
            let is_shared = matches!(address.octets(), [100, 64..128, ..]);
            address.is_private() || address.is_link_local() || is_shared
        }
        IpAddr::V6(address) => address.is_unique_local() || address.is_unicast_link_local(),
    }
}
