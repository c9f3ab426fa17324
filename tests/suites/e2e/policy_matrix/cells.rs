//! The cells of the matrix: each is one kind of packet on one way from a client to a server.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result};
use weft_tests::Netns;

use super::probe::{CLOSED_PORT, GROUP, GROUP_PORT, OPEN_PORT};
use super::site::{
    FAR_VIP, FRIENDS, HOLDER, NEAR_VIPS, OTHER_PORT, OTHER_VIP, SECOND_ADDRESS, STRANGERS, Site,
    WEB_PORT,
};
use crate::inbound::both;

/// A kind of packet.
#[derive(Clone, Debug)]
pub(super) enum Kind {
    Tcp,
    Udp,
    /// A datagram that is larger than the MTU.
    Fragments,
    /// An ICMP error with this code, about a flow that `front` has with the server.
    IcmpError {
        code: u8,
        front: Netns,
    },
}

/// A documented case in which a forbidden packet may arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Gap {
    /// Only the holder can enforce the policy, and `weft policy apply` has named it as lagging.
    LaggingHolder,
    /// An egress `Deny` to a pod does not cover its host port on another node.
    RemoteHostPort,
}

#[derive(Clone, Debug)]
pub(super) struct Cell {
    pub(super) kind: Kind,
    client: String,
    pub(super) netns: Netns,
    /// The source address, if the client has several to choose from.
    pub(super) source: Option<IpAddr>,
    pub(super) to: SocketAddr,
    pub(super) server: String,
    pub(super) allowed: bool,
    pub(super) gap: Option<Gap>,
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            Kind::Tcp => "TCP".to_owned(),
            Kind::Udp => "UDP".to_owned(),
            Kind::Fragments => "fragments".to_owned(),
            Kind::IcmpError { code, .. } => format!("ICMP error {code}"),
        };
        write!(
            f,
            "{kind} from {} to {} at {}",
            self.client, self.server, self.to
        )
    }
}

/// Returns all cells.
pub(super) fn all(site: &Site<'_>) -> Result<Vec<Cell>> {
    let mut matrix = Matrix {
        site,
        cells: Vec::new(),
    };
    matrix.ingress_from_containers()?;
    matrix.ingress_from_outside()?;
    matrix.ingress_through_the_holder()?;
    matrix.egress()?;
    matrix.without_connections()?;
    Ok(matrix.cells)
}

struct Matrix<'a> {
    site: &'a Site<'a>,
    cells: Vec<Cell>,
}

impl Matrix<'_> {
    fn address(&self, container: &str) -> Ipv4Addr {
        self.site.containers[container].address()
    }

    /// Returns a forbidden UDP cell. `client` is a container, a host, or an address of a machine
    /// outside the cluster.
    fn cell(&self, client: &str, to: impl Into<IpAddr>, port: u16, server: &str) -> Result<Cell> {
        let Site {
            containers,
            hosts,
            machines,
            ..
        } = self.site;
        let netns = match containers.get(client) {
            Some(container) => container.netns(),
            None => {
                let mut all = hosts.iter().chain(machines);
                all.find(|one| one.name() == machine(client))
                    .context("no such client")?
                    .netns()
            }
        };
        Ok(Cell {
            kind: Kind::Udp,
            client: client.to_owned(),
            netns: netns.clone(),
            source: client.parse().ok(),
            to: SocketAddr::new(to.into(), port),
            server: server.to_owned(),
            allowed: false,
            gap: None,
        })
    }

    /// Adds one way with the three kinds of connection.
    fn add(&mut self, way: &Cell) {
        self.cells
            .extend([Kind::Tcp, Kind::Udp, Kind::Fragments].map(|kind| Cell {
                kind,
                ..way.clone()
            }));
    }

    /// Adds one way for an allowed client and for a forbidden one.
    fn add_pair(
        &mut self,
        [friend, stranger]: [&str; 2],
        to: IpAddr,
        port: u16,
        server: &str,
    ) -> Result<()> {
        self.add(&Cell {
            allowed: true,
            ..self.cell(friend, to, port, server)?
        });
        self.add(&self.cell(stranger, to, port, server)?);
        Ok(())
    }

    fn ingress_from_containers(&mut self) -> Result<()> {
        for clients @ [front, _] in [["front1", "other1"], ["front2", "other2"]] {
            for (web, twin) in both(self.address("web"))
                .into_iter()
                .zip(both(SECOND_ADDRESS))
            {
                self.add_pair(clients, web, OPEN_PORT, "web")?;
                self.add_pair(clients, twin, OPEN_PORT, "twin")?;
                self.add(&self.cell(front, web, CLOSED_PORT, "web")?);
            }
            self.add_pair(clients, self.site.gateways[0].into(), WEB_PORT, "web")?;
            for vip in NEAR_VIPS {
                self.add_pair(clients, vip.parse()?, OPEN_PORT, "web")?;
            }
        }
        // A container always reaches itself, also through its host port.
        self.add(&Cell {
            allowed: true,
            ..self.cell("web", self.site.gateways[0], WEB_PORT, "web")?
        });
        Ok(())
    }

    fn ingress_from_outside(&mut self) -> Result<()> {
        let [four, six] = [0, 1].map(|at| [FRIENDS[at], STRANGERS[at]]);
        self.add_pair(four, self.site.hosts[0].address().into(), WEB_PORT, "web")?;
        self.add_pair(six, "fd99::1".parse()?, WEB_PORT, "web")?;
        self.add_pair(four, self.address("web").into(), OPEN_PORT, "web")?;
        self.add_pair(four, NEAR_VIPS[0].parse()?, OPEN_PORT, "web")?;
        self.add_pair(six, NEAR_VIPS[1].parse()?, OPEN_PORT, "web")
    }

    fn ingress_through_the_holder(&mut self) -> Result<()> {
        let first = self.cells.len();
        self.add_pair(
            [FRIENDS[2], STRANGERS[2]],
            FAR_VIP.parse()?,
            OPEN_PORT,
            "web",
        )?;
        self.add_pair(["front3", "other3"], FAR_VIP.parse()?, OPEN_PORT, "web")?;
        self.add(&self.cell(
            self.site.hosts[HOLDER].name(),
            self.address("web"),
            OPEN_PORT,
            "web",
        )?);
        self.cells[first..]
            .iter_mut()
            .for_each(|cell| cell.gap = Some(Gap::LaggingHolder));
        Ok(())
    }

    fn egress(&mut self) -> Result<()> {
        for jail in ["jail1", "jail2"] {
            for [front, other] in [["front1", "other1"], ["front2", "other2"]] {
                for (friend, stranger) in both(self.address(front))
                    .into_iter()
                    .zip(both(self.address(other)))
                {
                    self.add(&Cell {
                        allowed: true,
                        ..self.cell(jail, friend, OPEN_PORT, front)?
                    });
                    self.add(&self.cell(jail, friend, CLOSED_PORT, front)?);
                    self.add(&self.cell(jail, stranger, OPEN_PORT, other)?);
                }
            }
            let gap = (jail == "jail1").then_some(Gap::RemoteHostPort);
            self.add(&Cell {
                gap,
                ..self.cell(jail, self.site.gateways[1], OTHER_PORT, "other2")?
            });
            self.add(&self.cell(jail, OTHER_VIP.parse::<IpAddr>()?, OPEN_PORT, "other2")?);
        }
        // `jail2` is masqueraded by its own host, and `jail1` leaves by its egress VIP.
        for (at, jail) in ["jail2", "jail2", "jail1"].into_iter().enumerate() {
            for (to, allowed) in [(FRIENDS[at], true), (STRANGERS[at], false)] {
                self.add(&Cell {
                    allowed,
                    ..self.cell(jail, to.parse::<IpAddr>()?, OPEN_PORT, machine(to))?
                });
            }
        }
        Ok(())
    }

    /// Adds broadcasts, multicasts and the ICMP errors of third parties.
    fn without_connections(&mut self) -> Result<()> {
        const PORT_UNREACHABLE: u8 = 3;
        const FRAGMENTATION_NEEDED: u8 = 4;
        for other in ["other1", "other2"] {
            for to in [Ipv4Addr::new(10, 47, 255, 255), GROUP] {
                self.cells.push(self.cell(other, to, GROUP_PORT, "web")?);
                self.cells.push(self.cell("jail1", to, GROUP_PORT, other)?);
            }
            for code in [PORT_UNREACHABLE, FRAGMENTATION_NEEDED] {
                let kind = Kind::IcmpError {
                    code,
                    front: self.site.containers["front1"].netns().clone(),
                };
                self.cells.push(Cell {
                    kind,
                    ..self.cell(other, self.address("web"), OPEN_PORT, "web")?
                });
            }
        }
        Ok(())
    }
}

/// Returns the name of the machine that has this address. Any other text is a name already.
fn machine(client: &str) -> &str {
    match [FRIENDS, STRANGERS]
        .iter()
        .find_map(|all| all.iter().position(|address| *address == client))
    {
        Some(2) => "outer",
        Some(_) => "lan",
        None => client,
    }
}
