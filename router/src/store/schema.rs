//! Converts the state and its parts to and from their Protocol Buffers messages
//! (`router/schema/src/state.rs`).

use ipnet::IpNet;
use weft_api::{DockerNetwork, PodEgress, ServiceAddress, StoppedContainer, Vips};
use weft_fastpath::MacAddr;
use weft_gossip::schema::{Schema, Unreadable, required};
use weft_gossip::{PeerName, codec};
use weft_ipam::arbiter::Timestamp;
use weft_policy::Node;
use weft_schema::{record, state as wire};

use super::state::{LIMIT, State};
use crate::containers::HostState;
use crate::containers::attachments::{Attachment, LinkKey, Pod};
use crate::containers::entries::Registered;
use crate::containers::listings::Discoverable;
use crate::peers::Launch;
use crate::policy::SavedPolicies;
use crate::policy::entries::AppliedPolicy;
use crate::routes::{Announcer, SavedRoutes};

impl Schema for State {
    type Wire = wire::State;

    fn to_wire(&self) -> Self::Wire {
        let services = self.vips.services.iter().map(service_to_wire).collect();
        let egress = self.vips.egress.iter().map(egress_to_wire).collect();
        Self::Wire {
            launch: Some(self.launch.to_wire()),
            ipam: self.ipam.to_wire(),
            attachments: self.attachments.to_wire(),
            host: Some(self.host.to_wire()),
            cluster_entries: codec::encode(&self.cluster_entries),
            membership: weft_gossip::schema::encode(&self.membership),
            policies: self.policies.to_wire(),
            vips: Some(wire::Vips { services, egress }),
            known_subnets: self.routes.known.iter().map(subnet_to_wire).collect(),
            linked_subnets: self.routes.linked.to_wire(),
            served_subnets: self.routes.served.to_wire(),
            on_link_subnets: self.routes.on_link.to_wire(),
            api_servers: self.routes.api_servers.to_wire(),
            used_prefixes: self.used_prefixes.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let vips = wire.vips.ok_or(Unreadable)?;
        let services = vips
            .services
            .into_iter()
            .map(service_from_wire)
            .collect::<Result<_, _>>()?;
        let egress = vips
            .egress
            .into_iter()
            .map(egress_from_wire)
            .collect::<Result<_, _>>()?;
        Ok(Self {
            launch: required(wire.launch)?,
            ipam: Schema::from_wire(wire.ipam)?,
            attachments: Schema::from_wire(wire.attachments)?,
            host: required(wire.host)?,
            cluster_entries: codec::decode::<_, LIMIT>(&wire.cluster_entries)
                .map_err(|_| Unreadable)?,
            policies: Schema::from_wire(wire.policies)?,
            membership: weft_gossip::schema::decode(&wire.membership, LIMIT)?,
            vips: Vips { services, egress },
            used_prefixes: Schema::from_wire(wire.used_prefixes)?,
            routes: SavedRoutes {
                known: wire
                    .known_subnets
                    .into_iter()
                    .map(subnet_from_wire)
                    .collect::<Result<_, _>>()?,
                linked: Schema::from_wire(wire.linked_subnets)?,
                served: Schema::from_wire(wire.served_subnets)?,
                on_link: Schema::from_wire(wire.on_link_subnets)?,
                api_servers: Schema::from_wire(wire.api_servers)?,
            },
        })
    }
}

fn subnet_to_wire((subnet, announcer): (&IpNet, &Announcer)) -> wire::KnownSubnet {
    let Announcer {
        peer,
        incarnation,
        nickname,
        site,
    } = announcer.clone();
    wire::KnownSubnet {
        subnet: subnet.to_wire(),
        peer: peer.as_u64(),
        incarnation,
        nickname,
        site,
    }
}

fn subnet_from_wire(wire: wire::KnownSubnet) -> Result<(IpNet, Announcer), Unreadable> {
    let announcer = Announcer {
        peer: PeerName::from_u64(wire.peer),
        incarnation: wire.incarnation,
        nickname: wire.nickname,
        site: wire.site,
    };
    Ok((IpNet::from_wire(wire.subnet)?, announcer))
}

impl Schema for Launch {
    type Wire = wire::Launch;

    fn to_wire(&self) -> Self::Wire {
        let known = self
            .known_addresses
            .iter()
            .map(|(peer, target)| wire::KnownAddress {
                peer: peer.as_u64(),
                target: target.to_string(),
            });
        Self::Wire {
            cluster_id: self.cluster_id.to_wire(),
            incarnation: self.incarnation,
            targets: self.targets.clone(),
            vacant_targets: self.vacant_targets.clone(),
            known_addresses: known.collect(),
            hints: self.hints.iter().map(ToString::to_string).collect(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        // An unreadable address is only one less to try.
        let known = |one: wire::KnownAddress| {
            Some((PeerName::from_u64(one.peer), one.target.parse().ok()?))
        };
        Ok(Self {
            cluster_id: Schema::from_wire(wire.cluster_id)?,
            incarnation: wire.incarnation,
            targets: wire.targets,
            vacant_targets: wire.vacant_targets,
            hints: wire
                .hints
                .iter()
                .filter_map(|hint| hint.parse().ok())
                .collect(),
            known_addresses: wire.known_addresses.into_iter().filter_map(known).collect(),
        })
    }
}

impl Schema for Attachment {
    type Wire = wire::Attachment;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            id: self.key.id.clone(),
            ifname: self.key.ifname.clone(),
            netns: self.netns.clone(),
            mac: self.mac.octets().to_wire(),
            addresses: self.addresses.to_wire(),
            since: self.since.0,
            names: self.names.iter().cloned().collect(),
            labels: self.labels.clone(),
            image_labels: self.image_labels.iter().cloned().collect(),
            listing: self.listing.to_wire(),
            named_at: self.named_at.map(|at| at.0),
            default_route: self.default_route,
            has_gateway: self.has_gateway,
            has_lost_gateway: self.has_lost_gateway,
            spoof_check: self.spoof_check,
            is_connected: self.is_connected,
            conflicts: self.conflicts.to_wire(),
            pod: self.pod.to_wire(),
            // `cannot_serve` is not saved: it is derived again after a start.
            registration: Registered::of(&self.registration, false).to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let mut pod = Option::<Pod>::from_wire(wire.pod)?;
        if let Some(pod) = &mut pod {
            pod.runtime = pod.runtime.confirmed_by(&wire.netns);
        }
        // 0.3 saves no listing. The labels of `weft attach` imply it, and Docker sends it again.
        let implied = weft_api::Listing::of(&wire.labels).filter(|_| pod.is_none());
        let listing =
            Option::<Discoverable>::from_wire(wire.listing)?.or(implied.map(Discoverable));
        Ok(Self {
            key: LinkKey {
                id: wire.id,
                ifname: wire.ifname,
            },
            netns: wire.netns,
            mac: MacAddr::new(Schema::from_wire(wire.mac)?),
            addresses: Schema::from_wire(wire.addresses)?,
            since: Timestamp(wire.since),
            names: wire.names.into_iter().collect(),
            labels: wire.labels,
            image_labels: wire.image_labels.into_iter().collect(),
            listing,
            named_at: wire.named_at.map(Timestamp),
            default_route: wire.default_route,
            has_gateway: wire.has_gateway,
            has_lost_gateway: wire.has_lost_gateway,
            spoof_check: wire.spoof_check,
            is_connected: wire.is_connected,
            conflicts: Schema::from_wire(wire.conflicts)?,
            pod,
            registration: Option::<Registered>::from_wire(wire.registration)?
                .map(|entry| entry.registration)
                .unwrap_or_default(),
        })
    }
}

impl Schema for HostState {
    type Wire = wire::HostState;

    fn to_wire(&self) -> Self::Wire {
        let listed = self
            .listed
            .iter()
            .map(|(address, lease)| wire::ListedLease {
                address: address.to_wire(),
                lease: Some(lease.to_wire()),
            });
        Self::Wire {
            exposed: self.exposed.to_wire(),
            outward: self.outward,
            is_hidden: self.is_hidden,
            leases: self.leases.clone(),
            listed: listed.collect(),
            to_replace: self.to_replace.to_wire(),
            outdated: self.outdated.to_wire(),
            has_docker_networks: self.has_docker_networks,
            docker_networks: self.docker_networks.iter().map(network_to_wire).collect(),
            stopped: self.stopped.iter().cloned().map(stopped_to_wire).collect(),
            boot: self.boot.clone(),
            former_bridge_mac: self.former_bridge_mac.map(MacAddr::octets).to_wire(),
            mtu: self.mtu,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let listed = wire
            .listed
            .into_iter()
            .map(|one| Ok((Schema::from_wire(one.address)?, required(one.lease)?)));
        Ok(Self {
            exposed: Schema::from_wire(wire.exposed)?,
            outward: wire.outward,
            is_hidden: wire.is_hidden,
            leases: wire.leases,
            listed: listed.collect::<Result<_, _>>()?,
            to_replace: Schema::from_wire(wire.to_replace)?,
            outdated: Schema::from_wire(wire.outdated)?,
            has_docker_networks: wire.has_docker_networks,
            docker_networks: wire
                .docker_networks
                .into_iter()
                .map(network_from_wire)
                .collect(),
            stopped: wire.stopped.into_iter().map(stopped_from_wire).collect(),
            boot: wire.boot,
            former_bridge_mac: Option::from_wire(wire.former_bridge_mac)?.map(MacAddr::new),
            mtu: wire.mtu,
        })
    }
}

fn network_to_wire((id, network): (&String, &DockerNetwork)) -> (String, wire::DockerNetwork) {
    let DockerNetwork {
        name,
        is_private,
        is_internal,
        pool,
    } = network.clone();
    (
        id.clone(),
        wire::DockerNetwork {
            name,
            is_private,
            is_internal,
            pool,
        },
    )
}

fn network_from_wire((id, network): (String, wire::DockerNetwork)) -> (String, DockerNetwork) {
    let wire::DockerNetwork {
        name,
        is_private,
        is_internal,
        pool,
    } = network;
    (
        id,
        DockerNetwork {
            name,
            is_private,
            is_internal,
            pool,
        },
    )
}

fn stopped_to_wire(stopped: StoppedContainer) -> wire::StoppedContainer {
    let StoppedContainer {
        id,
        address,
        namespace,
        network,
    } = stopped;
    wire::StoppedContainer {
        id,
        address: address.into(),
        namespace,
        network,
    }
}

fn stopped_from_wire(wire: wire::StoppedContainer) -> StoppedContainer {
    let wire::StoppedContainer {
        id,
        address,
        namespace,
        network,
    } = wire;
    StoppedContainer {
        id,
        address: address.into(),
        namespace,
        network,
    }
}

impl Schema for SavedPolicies {
    type Wire = wire::SavedPolicies;

    fn to_wire(&self) -> Self::Wire {
        let fallbacks = self.fallbacks.clone().into_iter();
        Self::Wire {
            kubernetes: self.kubernetes.as_deref().map(Vec::from),
            nodes: self.nodes.iter().cloned().map(node_to_wire).collect(),
            fallbacks: fallbacks
                .map(|(id, AppliedPolicy(json))| (id, record::AppliedPolicy { json }))
                .collect(),
            isolation: self.isolation.clone(),
            had_policy: self.had_policy,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            kubernetes: wire.kubernetes.map(Into::into),
            nodes: wire.nodes.into_iter().map(node_from_wire).collect(),
            fallbacks: wire
                .fallbacks
                .into_iter()
                .map(|(id, set)| (id, AppliedPolicy(set.json)))
                .collect(),
            isolation: wire.isolation,
            had_policy: wire.had_policy,
        })
    }
}

fn node_to_wire(node: Node) -> wire::KubernetesNode {
    wire::KubernetesNode {
        name: node.name,
        peer: node.peer,
        pods: node.pods.into_iter().collect(),
    }
}

fn node_from_wire(wire: wire::KubernetesNode) -> Node {
    Node {
        name: wire.name,
        peer: wire.peer,
        pods: wire.pods.into_iter().collect(),
    }
}

fn service_to_wire(service: &ServiceAddress) -> wire::ServiceAddress {
    let ports = service.ports.iter().cloned();
    wire::ServiceAddress {
        address: service.address.to_wire(),
        name: service.name.clone(),
        ports: ports
            .map(|(port, protocol)| wire::ServicePort {
                port: port.to_wire(),
                protocol,
            })
            .collect(),
        is_local: service.is_local,
        has_pods: service.has_pods,
    }
}

fn service_from_wire(wire: wire::ServiceAddress) -> Result<ServiceAddress, Unreadable> {
    let ports = wire
        .ports
        .into_iter()
        .map(|one| Ok((Schema::from_wire(one.port)?, one.protocol)));
    Ok(ServiceAddress {
        address: Schema::from_wire(wire.address)?,
        name: wire.name,
        ports: ports.collect::<Result<_, _>>()?,
        is_local: wire.is_local,
        has_pods: wire.has_pods,
    })
}

fn egress_to_wire(egress: &PodEgress) -> wire::PodEgress {
    wire::PodEgress {
        address: egress.address.to_wire(),
        name: egress.name.clone(),
        pods: egress.pods.iter().cloned().collect(),
    }
}

fn egress_from_wire(wire: wire::PodEgress) -> Result<PodEgress, Unreadable> {
    Ok(PodEgress {
        address: Schema::from_wire(wire.address)?,
        name: wire.name,
        pods: wire.pods.into_iter().collect(),
    })
}
