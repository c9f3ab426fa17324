//! Follows a connection through NAT, to the packets that the policy rules see.
//!
//! ```text
//!  client ──► its own host ─────────────────► the host of a VIP or published port ──► container
//!             DNAT, egress rules, SNAT        DNAT or docker-proxy, ingress rules
//! ```
//!
//! Where Weft does not know an address, every possible one is evaluated. If their verdicts differ,
//! there is no answer.
//!
//! `dialled` is a connection as its client opens it, and `translated` the same after DNAT. An
//! *announcer* is a host that routes an external subnet for the cluster (`routes.rs`).

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use ipnet::IpNet;
use weft_api::{ApiError, DNS_ADDRESS};
use weft_fastpath::nat::{self, HostPort};
use weft_gossip::PeerName;
use weft_policy::{Connection, Direction, Protocol};

use super::hosts::{Host, Hosts, Place};
use super::{PAIR_LIMIT, check_count, destination};
use crate::policy::Outcome;
use crate::status::Overview;
use crate::vip::VipController;
use crate::vip::entries::Published;

const DNS_PORT: u16 = 53;
/// The default of the API server's `--service-node-port-range`.
const NODE_PORTS: RangeInclusive<u16> = 30_000..=32_767;

/// Follows connections through the cluster.
pub(super) struct Tracer<'a> {
    overview: &'a Overview<'a>,
    hosts: Hosts<'a>,
}

impl<'a> Tracer<'a> {
    pub(super) fn new(overview: &'a Overview<'a>) -> Self {
        Self {
            overview,
            hosts: Hosts::new(overview),
        }
    }

    /// Returns an outcome for each server that the connection may lead to. Fails if one cannot be
    /// known.
    pub(super) fn follow(&self, dialled: Connection) -> Result<Vec<Outcome>, ApiError> {
        let resolved = self.overview.policies.resolved();
        let dialled = Connection {
            client: resolved.own_address(dialled.client),
            ..dialled
        };
        // Either address may be on several hosts, so each is looked for near the other.
        let first_guess = self.hosts.locate(dialled.server, Place::External);
        let from = self.hosts.locate(dialled.client, first_guess);
        let to = self.hosts.locate(dialled.server, from);
        self.check_is_known(dialled, to)?;

        let vips = self.overview.vips;
        if let Some(port) = host_port(dialled) {
            if vips.is_vip(dialled.server) {
                let published = vips.published_at(dialled.server, port);
                return self.through_vip(dialled, published.as_ref(), from, None);
            }
            if let Place::Host(host) = to
                && !dialled.server.is_loopback()
                && dialled.server != DNS_ADDRESS
                && let Some(published) = vips.published_on(host.record, port)
            {
                return self.through_vip(dialled, Some(&published), from, Some(host.name()));
            }
        }
        if let Some(denied) = resolved.between_networks(dialled) {
            return Ok(vec![denied]);
        }
        let outcome = match (from, to) {
            (Place::Container(_), _)
                if dialled.server.is_loopback() || self.is_dns_query(dialled) =>
            {
                resolved.exempt(dialled)
            }
            (_, Place::Host(host)) => self.reach_host(dialled, from, host)?,
            (Place::Host(host), Place::Container(other)) => self.leave_host(dialled, host, other),
            (_, Place::Container(_)) => self.evaluate(dialled),
            (_, Place::External) => self.leave_overlay(dialled, from),
        };
        Ok(vec![outcome])
    }

    /// Whether kube-proxy may translate the destination of a connection, although it is outside the
    /// service CIDR.
    pub(super) fn may_be_external_service(&self, connection: Connection) -> bool {
        let policies = self.overview.policies;
        if !policies.has_kubernetes() || connection.port.is_none() {
            return false;
        }
        let place = self.hosts.locate(connection.server, Place::External);
        matches!(place, Place::External) && policies.pods().name_of(connection.server).is_none()
    }

    /// Refuses link-local addresses, which no record lists, and the destinations that kube-proxy
    /// translates.
    fn check_is_known(&self, dialled: Connection, to: Place<'_>) -> Result<(), ApiError> {
        let is_link_local =
            |address| matches!(address, IpAddr::V6(six) if six.is_unicast_link_local());
        if is_link_local(dialled.client) || is_link_local(dialled.server) {
            return Err(cannot_tell(
                "policies know no link-local address; test the container's name",
            ));
        }

        let policies = self.overview.policies;
        if !policies.has_kubernetes() {
            return Ok(());
        }
        let Some((_, port)) = dialled.port else {
            return Ok(());
        };
        let contains =
            |ranges: &Vec<IpNet>| ranges.iter().any(|range| range.contains(&dialled.server));
        let may_be_service = match to {
            Place::Container(_) => false,
            Place::Host(_) => NODE_PORTS.contains(&port),
            Place::External if policies.pods().name_of(dialled.server).is_some() => false,
            Place::External => {
                // Until `weft-kube` has sent the service CIDRs, any address may be a cluster IP.
                let ranges = self.overview.observed.service_ranges.as_ref();
                let mut services = self.overview.vips.kubernetes().services.iter();
                ranges.is_none_or(contains)
                    || services.any(|service| service.address == dialled.server)
            }
        };
        if may_be_service {
            return Err(cannot_tell(&format!(
                "{} may be a Kubernetes service, and policies apply to its pods; test \
                 NAMESPACE/POD and the target port",
                destination(dialled)
            )));
        }
        Ok(())
    }

    fn is_dns_query(&self, dialled: Connection) -> bool {
        self.overview.settings.kernel.dns
            && dialled.server == DNS_ADDRESS
            && matches!(
                dialled.port,
                Some((Protocol::Tcp | Protocol::Udp, DNS_PORT))
            )
    }

    fn evaluate(&self, connection: Connection) -> Outcome {
        self.overview.policies.resolved().evaluate(connection)
    }

    /// Returns the outcome of a connection to which no policy applies.
    fn exempt(&self, connection: Connection) -> Outcome {
        self.overview.policies.resolved().exempt(connection)
    }

    /// Follows a connection from `host` itself to a container on the host `other`.
    fn leave_host(&self, dialled: Connection, host: &Host<'_>, other: &Host<'_>) -> Outcome {
        if host.name() != other.name() {
            let client = same_version(&host.bridge, dialled.server).unwrap_or(dialled.client);
            return self.evaluate(Connection { client, ..dialled });
        }

        // A host may always reach its own containers, except from the address of docker-proxy,
        // which connects on behalf of others.
        let is_proxy = host
            .ports
            .publishers
            .iter()
            .any(|publisher| publisher.proxy == Some(dialled.client));
        if is_proxy {
            self.overview.policies.resolved().evaluate_proxied(dialled)
        } else {
            self.exempt(dialled)
        }
    }

    /// Follows a connection to an address outside the overlay. That may be a container's on another
    /// bridge of this host.
    fn leave_overlay(&self, dialled: Connection, from: Place<'_>) -> Outcome {
        let resolved = self.overview.policies.resolved();
        let server = resolved.own_address(dialled.server);
        let is_remote = from
            .host()
            .is_some_and(|host| host.name() != self.overview.settings.me);
        if server == dialled.server || is_remote {
            return self.without_nat(dialled, from);
        }
        let client = match from {
            Place::Host(host) => host
                .ports
                .on_link_with(dialled.server)
                .unwrap_or(dialled.client),
            Place::Container(_) | Place::External => dialled.client,
        };
        self.evaluate(Connection {
            client,
            server,
            ..dialled
        })
    }

    /// Evaluates a connection that ends at a host or at an external machine.
    fn without_nat(&self, dialled: Connection, from: Place<'_>) -> Outcome {
        let mut mesh = self.overview.settings.kernel.reserved.mesh.iter();
        let is_mesh_port = host_port(dialled).is_some_and(|port| {
            mesh.any(|mesh| mesh.port == port.port && mesh.protocol == port.protocol)
        });
        if is_mesh_port && matches!(from, Place::Container(_)) {
            return dropped(dialled, "no container may reach a mesh port");
        }
        self.evaluate(dialled)
    }

    /// Follows a connection to an address of `host`, and on to the container that publishes the
    /// port.
    fn reach_host(
        &self,
        dialled: Connection,
        from: Place<'_>,
        host: &Host<'_>,
    ) -> Result<Outcome, ApiError> {
        let Some((publisher, port)) =
            host_port(dialled).and_then(|port| host.ports.publisher(&port))
        else {
            if host.ports.is_truncated && dialled.port.is_some() {
                if host.name() == self.overview.settings.me {
                    return Err(cannot_tell(
                        "weft-docker has not reported Docker's published ports; try again, or see \
                         `weft status`",
                    ));
                }
                let host = &host.record.nickname;
                return Err(cannot_tell(&format!(
                    "only {host} knows all its published ports; ask there"
                )));
            }
            return Ok(self.without_nat(dialled, from));
        };

        let source = publisher.proxy.unwrap_or(dialled.server);
        let Some(address) = same_version(&publisher.addresses, source) else {
            return Ok(self.evaluate(dialled));
        };
        let translated = translate(dialled, SocketAddr::new(address, port));
        // Through docker-proxy there are two connections, and the policies must allow both.
        let proxied = publisher.proxy.map(|client| {
            let to_proxy = self.evaluate(dialled);
            if to_proxy.denial.is_some() {
                to_proxy
            } else {
                self.overview
                    .policies
                    .resolved()
                    .evaluate_proxied(Connection {
                        client,
                        ..translated
                    })
            }
        });

        match (from, proxied) {
            // Docker's DNAT covers neither of these, so they always take the proxy.
            (_, Some(proxied)) if dialled.server.is_ipv6() || dialled.server.is_loopback() => {
                Ok(proxied)
            }
            _ if !from.is_on(host.name()) => self.enter_host(dialled, translated, from, host),
            (Place::Host(_), None) => Ok(self.exempt(translated)),
            // A host connects to an address of its own from that address.
            (Place::Host(_), Some(_)) => Ok(self.evaluate(Connection {
                client: dialled.server,
                ..translated
            })),
            (_, Some(proxied)) if self.is_docker(dialled.client) => unanimous(
                [proxied, self.evaluate(translated)],
                "whether Docker uses its proxy",
            ),
            _ => Ok(self.evaluate(translated)),
        }
    }

    fn is_docker(&self, address: IpAddr) -> bool {
        let id = self
            .overview
            .names
            .at(address)
            .and_then(|container| container.id.as_ref());
        id.is_some_and(|id| id.starts_with("docker-"))
    }

    /// Follows a connection to each backend of a VIP, or of the `fixed` owner that stands in for
    /// one.
    fn through_vip(
        &self,
        dialled: Connection,
        published: Option<&Published>,
        from: Place<'_>,
        fixed: Option<PeerName>,
    ) -> Result<Vec<Outcome>, ApiError> {
        let Overview {
            vips,
            network,
            names,
            ..
        } = self.overview;
        let owner = fixed.or_else(|| vips.owner(dialled.server, network));
        // A client with the VIP's own address is the host that owns the VIP.
        let from = match owner.and_then(|owner| self.hosts.get(owner)) {
            Some(host) if dialled.client == dialled.server => Place::Host(host),
            _ => from,
        };

        let backends_on =
            |host, to| VipController::backends_on(host, dialled.server, to, names, network);
        // Every host that could own the VIP translates the connections of its own clients.
        let could_own = |host: PeerName| {
            let leaves_it =
                published.is_some_and(|to| to.is_local && backends_on(host, to).is_empty());
            fixed == Some(host) || (vips.is_candidate(dialled.server, host) && !leaves_it)
        };
        let own = from.host().filter(|host| could_own(host.name()));
        let Some(host) = own.or_else(|| self.hosts.get(owner?)) else {
            return Ok(vec![dropped(dialled, "the VIP has no owner")]);
        };
        let Some(backends) = published.map(|to| backends_on(host.name(), to)) else {
            let why = "nothing is published at this port of the VIP";
            return Ok(vec![dropped(dialled, why)]);
        };
        if backends.is_empty() {
            let why = format!("{} has no backend for this port", host.record.nickname);
            return Ok(vec![dropped(dialled, &why)]);
        }
        check_count(backends.len())?;

        let mut outcomes = Vec::new();
        for (peer, backend) in backends {
            let translated = translate(dialled, backend);
            let mut outcome = match from {
                _ if own.is_none() => self.enter_host(dialled, translated, from, host)?,
                Place::Host(_) if peer == host.name() => self.exempt(translated),
                Place::Host(_) if owner == Some(host.name()) => self.evaluate(Connection {
                    client: dialled.server,
                    ..translated
                }),
                Place::Host(_) => {
                    let client = host
                        .ports
                        .on_link_with(dialled.server)
                        .unwrap_or(dialled.client);
                    self.evaluate(Connection {
                        client,
                        ..translated
                    })
                }
                Place::Container(_) | Place::External => self.evaluate(translated),
            };
            // The translating host enforces the backend's ingress policies, even a remote one's.
            outcome.deciding.extend(&host.bridge);
            outcomes.push(outcome);
        }
        Ok(outcomes)
    }

    /// Follows a connection that reaches `host` from elsewhere, and is `translated` only there.
    fn enter_host(
        &self,
        dialled: Connection,
        translated: Connection,
        from: Place<'_>,
        host: &Host<'_>,
    ) -> Result<Outcome, ApiError> {
        // The client's egress rules see the destination before DNAT.
        let leaving = self.evaluate(dialled);
        if leaving.denial.is_some() {
            return Ok(leaving);
        }

        let sources = self
            .sources(dialled, from, host)
            .unwrap_or_else(|| self.distinct_sources(translated));
        let unknown = "the source address that NAT gives the client";
        if sources.len() > PAIR_LIMIT {
            return Err(depends_on(unknown));
        }
        let resolved = self.overview.policies.resolved();
        let arriving = |client| {
            resolved.evaluate_ingress(Connection {
                client,
                ..translated
            })
        };
        let mut outcome = unanimous(sources.into_iter().map(arriving), unknown)?;
        if outcome.denial.is_none() {
            // The client's host had to allow it too, and SNAT may have replaced its address.
            outcome.deciding.push(dialled.client);
        }
        Ok(outcome)
    }

    /// Returns the source addresses with which a connection may arrive at `target`, by any
    /// announcer of its subnet or without one; `None` if one is unknown.
    fn sources(
        &self,
        dialled: Connection,
        from: Place<'_>,
        target: &Host<'_>,
    ) -> Option<Vec<IpAddr>> {
        let Overview {
            routes,
            containers,
            settings,
            ..
        } = self.overview;
        let unrouted = self.source(dialled, from, target);
        let may_take_route = match from {
            Place::Host(host) => host.ports.on_link_with(dialled.server).is_none(),
            Place::External => {
                target.ports.on_link_with(dialled.client).is_none()
                    && !routes.announcers_for(dialled.client).is_empty()
            }
            Place::Container(host) => {
                // Confined containers reach only routed subnets through their host. Whether another
                // host confines its containers is not known here.
                let may_be_confined = host.name() != settings.me || containers.are_confined();
                host.ports.on_link_with(dialled.server).is_none()
                    || (may_be_confined && !self.is_docker(dialled.client))
            }
        };

        let announcers = routes.announcers_for(dialled.server);
        if announcers.is_empty() || !may_take_route {
            // An announcer's own route may take precedence over an egress IP.
            let announcer = from.host().filter(|host| announcers.contains(&host.name()));
            let masqueraded = announcer.and_then(|host| host.ports.on_link_with(dialled.server));
            return Some(masqueraded.into_iter().chain([unrouted?]).collect());
        }
        let client = match from {
            Place::Host(host) => same_version(&host.bridge, dialled.server),
            Place::Container(_) | Place::External => Some(dialled.client),
        };
        let mut sources = Vec::new();
        for &announcer in announcers {
            if announcer == target.name() {
                sources.push(client?);
            } else {
                // An announcer masquerades what it forwards to another machine.
                let ports = &self.hosts.get(announcer)?.ports;
                sources.push(ports.on_link_with(dialled.server)?);
            }
        }
        sources.extend(unrouted);
        Some(sources)
    }

    /// Returns the source address of a connection that takes no subnet route; `None` if it is
    /// unknown, as when the path leaves the link and may pass a NAT.
    fn source(&self, dialled: Connection, from: Place<'_>, target: &Host<'_>) -> Option<IpAddr> {
        let Overview { vips, network, .. } = self.overview;
        let on_link = |host: &Host<'_>| {
            // Two sites may use the same subnet without sharing a link.
            if host.record.site != target.record.site {
                return None;
            }
            host.ports.on_link_with(dialled.server)
        };
        let is_overlay = target.bridge.contains(&dialled.server);
        match from {
            Place::External => Some(dialled.client),
            Place::Container(_) if is_overlay => Some(dialled.client),
            Place::Host(host) if is_overlay => same_version(&host.bridge, dialled.server),
            Place::Host(host) => on_link(host),
            Place::Container(host) => {
                let Some(vip) = vips.egress_vip(dialled.client, host.record) else {
                    return on_link(host);
                };
                let owner = self.hosts.get(vips.owner(vip, network)?)?;
                if owner.name() == target.name() {
                    Some(dialled.client)
                } else {
                    on_link(owner).map(|_| vip)
                }
            }
        }
    }

    /// Returns the client's address, and one from each range that the server's ingress rules can
    /// tell apart.
    fn distinct_sources(&self, Connection { client, server, .. }: Connection) -> Vec<IpAddr> {
        let policies = self.overview.policies.resolved().policies();
        let about = policies.about(&policies.at(server), Direction::Ingress);
        let rules = about
            .iter()
            .flat_map(|(_, policy)| policy.rules(Direction::Ingress).unwrap_or_default());
        let blocks = rules
            .flat_map(|rule| &rule.peers)
            .flat_map(|peers| &peers.blocks);
        let nets = blocks.flat_map(|block| block.except.iter().chain([&block.net]));
        // A verdict can change only where a block begins, or just after it ends.
        let mut starts: BTreeSet<IpAddr> = nets
            .flat_map(|net| [net.network(), successor(net)])
            .collect();
        starts.extend([
            IpAddr::from(Ipv4Addr::UNSPECIFIED),
            IpAddr::from(Ipv6Addr::UNSPECIFIED),
        ]);
        [client]
            .into_iter()
            .chain(starts)
            .filter(|start| start.is_ipv4() == server.is_ipv4())
            .collect()
    }
}

/// Returns the first of the possible outcomes, if all have its verdict. `unknown` is what decides
/// between them.
fn unanimous(
    outcomes: impl IntoIterator<Item = Outcome>,
    unknown: &str,
) -> Result<Outcome, ApiError> {
    let mut outcomes = outcomes.into_iter();
    let first = outcomes.next().ok_or_else(|| depends_on(unknown))?;
    if outcomes.any(|other| other.denial.is_some() != first.denial.is_some()) {
        return Err(depends_on(unknown));
    }
    Ok(first)
}

fn depends_on(unknown: &str) -> ApiError {
    cannot_tell(&format!(
        "it depends on {unknown}; connect, and see `weft policy drops`"
    ))
}

fn cannot_tell(why: &str) -> ApiError {
    ApiError::usage(format!("cannot tell: {why}"))
}

/// Returns the outcome of a connection that is dropped whatever the policies say.
fn dropped(connection: Connection, why: &str) -> Outcome {
    Outcome {
        connection,
        denial: Some(format!("denied: {why}")),
        deciding: Vec::new(),
    }
}

/// Returns the connection after DNAT.
fn translate(dialled: Connection, to: SocketAddr) -> Connection {
    Connection {
        server: to.ip(),
        port: dialled.port.map(|(protocol, _)| (protocol, to.port())),
        ..dialled
    }
}

fn host_port(connection: Connection) -> Option<HostPort> {
    let (protocol, port) = connection.port?;
    let protocol = nat::Protocol::ALL
        .into_iter()
        .find(|known| *known as u8 == protocol.number())?;
    Some(HostPort {
        protocol,
        address: Some(connection.server),
        port,
    })
}

fn same_version(addresses: &BTreeSet<IpAddr>, like: IpAddr) -> Option<IpAddr> {
    addresses
        .iter()
        .copied()
        .find(|address| address.is_ipv4() == like.is_ipv4())
}

/// Returns the first address after a network.
fn successor(net: &IpNet) -> IpAddr {
    match net.broadcast() {
        IpAddr::V4(last) => Ipv4Addr::from_bits(last.to_bits().wrapping_add(1)).into(),
        IpAddr::V6(last) => Ipv6Addr::from_bits(last.to_bits().wrapping_add(1)).into(),
    }
}
