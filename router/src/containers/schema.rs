//! Converts the entries about containers to and from their Protocol Buffers messages in
//! `weft-schema`.

use std::collections::BTreeSet;

use weft_api::{Health, PodName, Registration, Runtime};
use weft_fastpath::nat::{HostPort, Protocol, PublishedPort};
use weft_gossip::schema::{Schema, Unreadable};
use weft_ipam::arbiter::Timestamp;
use weft_schema::record as wire;

use super::attachments::Pod;
use super::entries::{Container, Naming, Registered, Reservation};

impl Schema for Container {
    type Wire = wire::Container;

    fn to_wire(&self) -> Self::Wire {
        let of_image = (0..)
            .zip(self.labels.keys())
            .filter(|(_, key)| self.image_labels.contains(*key));
        Self::Wire {
            names: self.names.iter().cloned().collect(),
            id: self.id.clone(),
            labels: self.labels.clone(),
            naming: self.naming.to_wire(),
            image_labels: of_image.map(|(position, _)| position).collect(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let positions = BTreeSet::from_iter(wire.image_labels);
        let of_image = (0..)
            .zip(wire.labels.keys())
            .filter(|(position, _)| positions.contains(position));
        Ok(Self {
            names: wire.names.into_iter().collect(),
            id: wire.id,
            image_labels: of_image.map(|(_, key)| key.clone()).collect(),
            labels: wire.labels,
            naming: Schema::from_wire(wire.naming)?,
        })
    }
}

/// The states of health, indexed by their number on the wire, so new ones must be appended. Any
/// other number means `Health::Unknown`.
const HEALTH: [Health; 5] = [
    Health::Ready,
    Health::Starting,
    Health::Unhealthy,
    Health::Paused,
    Health::Stopping,
];

impl Schema for Registered {
    type Wire = wire::Registration;

    fn to_wire(&self) -> Self::Wire {
        let Registration {
            aliases,
            network,
            network_only,
            health,
            is_internal,
            is_private,
            networks,
            also_shared,
            container,
        } = self.registration.clone();
        let number = HEALTH
            .into_iter()
            .zip(0..)
            .find(|(known, _)| *known == health);
        let health = number.map_or(u32::MAX, |(_, number)| number);
        Self::Wire {
            aliases,
            network,
            network_only,
            health,
            cannot_serve: self.cannot_serve,
            is_internal,
            is_private,
            networks,
            also_shared,
            container,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let health = HEALTH
            .into_iter()
            .zip(0..)
            .find(|(_, number)| *number == wire.health);
        let health = health.map_or(Health::Unknown, |(health, _)| health);
        let wire::Registration {
            aliases,
            network,
            network_only,
            cannot_serve,
            is_internal,
            is_private,
            networks,
            also_shared,
            container,
            ..
        } = wire;
        Ok(Self {
            registration: Registration {
                aliases,
                network,
                network_only,
                health,
                is_internal,
                is_private,
                networks,
                also_shared,
                container,
            },
            cannot_serve,
        })
    }
}

impl Schema for Naming {
    type Wire = wire::Naming;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            at: self.at.0,
            addresses: self.addresses.to_wire(),
            spoof_check: self.spoof_check,
            pod: self.pod.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            at: Timestamp(wire.at),
            addresses: Schema::from_wire(wire.addresses)?,
            spoof_check: wire.spoof_check,
            pod: Schema::from_wire(wire.pod)?,
        })
    }
}

/// The runtimes with their numbers on the wire.
const RUNTIMES: [(Runtime, u32); 3] = [
    (Runtime::Cni, 0),
    (Runtime::Docker, 1),
    (Runtime::Podman, 2),
];

impl Schema for Pod {
    type Wire = wire::Pod;

    fn to_wire(&self) -> Self::Wire {
        let stated = self.runtime.unless_implied_by(&self.network);
        let runtime = RUNTIMES
            .into_iter()
            .find(|(known, _)| Some(*known) == stated);
        Self::Wire {
            runtime: runtime.map(|(_, number)| number),
            network: self.network.clone(),
            name: self
                .name
                .clone()
                .map(|PodName { namespace, name }| wire::PodName { namespace, name }),
            mtu: self.mtu,
            hairpin: self.hairpin,
            ports: self.ports.iter().map(port_to_wire).collect(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let stated = RUNTIMES
            .into_iter()
            .find(|(_, number)| Some(*number) == wire.runtime);
        Ok(Self {
            runtime: stated.map_or(Runtime::implied_by(&wire.network), |(runtime, _)| runtime),
            network: wire.network,
            name: wire.name.map(|pod| PodName {
                namespace: pod.namespace,
                name: pod.name,
            }),
            mtu: wire.mtu,
            hairpin: wire.hairpin,
            ports: wire
                .ports
                .into_iter()
                .map(port_from_wire)
                .collect::<Result<_, _>>()?,
        })
    }
}

pub(crate) fn port_to_wire(port: &PublishedPort) -> wire::PublishedPort {
    wire::PublishedPort {
        protocol: port.host.protocol as u32,
        host_address: port.host.address.to_wire(),
        host_port: port.host.port.to_wire(),
        container_port: port.container.to_wire(),
    }
}

pub(crate) fn port_from_wire(wire: wire::PublishedPort) -> Result<PublishedPort, Unreadable> {
    let protocol = Protocol::ALL
        .into_iter()
        .find(|protocol| *protocol as u32 == wire.protocol);
    let host = HostPort {
        protocol: protocol.ok_or(Unreadable)?,
        address: Schema::from_wire(wire.host_address)?,
        port: Schema::from_wire(wire.host_port)?,
    };
    Ok(PublishedPort {
        host,
        container: Schema::from_wire(wire.container_port)?,
    })
}

impl Schema for Reservation {
    type Wire = wire::Reservation;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            cluster: self.cluster.clone(),
            name: self.name.clone(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            cluster: wire.cluster,
            name: wire.name,
        })
    }
}
