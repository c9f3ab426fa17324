//! The record entry with a host's addresses and published ports, by which `weft policy test`
//! follows a connection on any host. The ports are published only while there are policies, and the
//! addresses also while there are subnet routes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use weft_fastpath::SecondaryInterfaces;
use weft_fastpath::nat::{HostPort, PublishedPort};
use weft_gossip::RecordEntry;
use weft_gossip::schema::{Schema, Unreadable};
use weft_schema::{Kind, record as wire};

use super::others;
use crate::config::Settings;
use crate::containers::Containers;
use crate::containers::docker::DockerPlugin;
use crate::containers::schema::{port_from_wire, port_to_wire};

/// The most addresses, and the most ports, in a record. They bound what one change sends to every
/// peer.
const GOSSIP_LIMIT: usize = 256;

/// The addresses of a host, and the ports that its containers publish on them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostPorts {
    /// The addresses on all interfaces, with their prefix lengths.
    pub(crate) addresses: BTreeSet<IpNet>,
    pub(crate) publishers: Vec<Publisher>,
    /// Whether `publishers` may be incomplete, because of `GOSSIP_LIMIT` or because Docker's ports
    /// are not known yet.
    pub(crate) is_truncated: bool,
}

/// A container with published ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Publisher {
    /// Its Weft addresses.
    pub(crate) addresses: BTreeSet<IpAddr>,
    pub(crate) ports: Vec<PublishedPort>,
    /// The address from which `docker-proxy` connects to it; `None` if Weft publishes the ports.
    pub(crate) proxy: Option<IpAddr>,
}

impl HostPorts {
    /// Describes this host.
    pub(crate) fn new(
        containers: &Containers,
        docker: &DockerPlugin,
        others: &SecondaryInterfaces,
        settings: &Settings,
    ) -> Self {
        let docker_ports = docker.ports();
        let mut host = Self {
            addresses: others.host_addresses.clone(),
            ..Self::default()
        };
        for container in containers.connected() {
            let mut ports = container.ports().to_vec();
            let mut proxy = None;
            host.is_truncated |= container.is_docker() && docker_ports.is_none();
            if let Some(texts) = docker_ports.and_then(|ports| ports.get(&container.key.id)) {
                ports.extend(
                    texts
                        .iter()
                        .filter_map(|text| text.parse::<PublishedPort>().ok()),
                );
                proxy = others::addresses(others, container.key.host_veth(settings))
                    .find_map(|address| host.on_link_with(address));
            }
            if !ports.is_empty() {
                host.publishers.push(Publisher {
                    addresses: containers.all_addresses(container),
                    ports,
                    proxy,
                });
            }
        }
        host
    }

    /// Returns the part that fits into the record.
    pub(crate) fn truncated(&self) -> Self {
        let addresses = self.addresses.iter().copied().take(GOSSIP_LIMIT).collect();
        let mut part = Self {
            addresses,
            publishers: Vec::new(),
            is_truncated: self.is_truncated,
        };
        let mut room = GOSSIP_LIMIT;
        for publisher in &self.publishers {
            if publisher.ports.len() > room {
                part.is_truncated = true;
            } else {
                room -= publisher.ports.len();
                part.publishers.push(publisher.clone());
            }
        }
        part
    }

    /// Returns the host's address in the subnet of `other`.
    pub(crate) fn on_link_with(&self, other: IpAddr) -> Option<IpAddr> {
        let subnets = self
            .addresses
            .iter()
            .filter(|subnet| subnet.contains(&other));
        subnets
            .max_by_key(|subnet| subnet.prefix_len())
            .map(IpNet::addr)
    }

    /// Returns the container that publishes a port, and the port in that container.
    pub(crate) fn publisher(&self, wanted: &HostPort) -> Option<(&Publisher, u16)> {
        self.publishers.iter().find_map(|publisher| {
            let port = publisher
                .ports
                .iter()
                .find(|port| port.host.covers(wanted))?;
            Some((publisher, port.container))
        })
    }
}

impl RecordEntry for HostPorts {
    const KIND: u16 = Kind::HostPorts as u16;
    type Id = ();
}

impl Schema for HostPorts {
    type Wire = wire::HostPorts;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            addresses: self.addresses.to_wire(),
            publishers: self.publishers.to_wire(),
            is_truncated: self.is_truncated,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            addresses: Schema::from_wire(wire.addresses)?,
            publishers: Schema::from_wire(wire.publishers)?,
            is_truncated: wire.is_truncated,
        })
    }
}

impl Schema for Publisher {
    type Wire = wire::Publisher;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            addresses: self.addresses.to_wire(),
            ports: self.ports.iter().map(port_to_wire).collect(),
            proxy: self.proxy.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            addresses: Schema::from_wire(wire.addresses)?,
            ports: wire
                .ports
                .into_iter()
                .map(port_from_wire)
                .collect::<Result<_, _>>()?,
            proxy: Schema::from_wire(wire.proxy)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_with_too_many_ports_is_left_out_of_the_record() {
        let publisher = |count| Publisher {
            addresses: BTreeSet::new(),
            ports: vec!["80:80/tcp".parse().unwrap(); count],
            proxy: None,
        };
        let host = HostPorts {
            publishers: [200, 100, 56].map(publisher).into(),
            ..HostPorts::default()
        };
        assert_eq!(host.truncated().publishers, [200, 56].map(publisher));
        assert!(host.truncated().is_truncated);
    }
}
