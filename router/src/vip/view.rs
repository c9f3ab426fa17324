//! VIPs as the API reports them: conflict checks for new ones, their owners, and their problems.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use weft_api::{ApiError, Code, Egress, Finding, IdleBackend, Problem, Published, Remedy};
use weft_fastpath::vip::{ExternalAddress, IpVersion};
use weft_gossip::PeerName;

use super::binding::FixedHost;
use super::election::{Candidate, CandidateState};
use super::entries;
use super::ports::{Place, Ports};
use super::{PlanContext, VipController};
use crate::api::Failure;
use crate::peers::network::Network;

/// The maximum number of VIPs. Each causes about a dozen small frames a second on the LAN.
const ADDRESS_LIMIT: usize = 256;
/// How long to wait for any candidate to respond to an inquiry, which asks the hosts in an
/// address's subnet (the candidates) to probe it.
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(2);
/// The most ports in a range whose backends have other numbers. Each is an element of a map.
const SHIFT_LIMIT: u16 = 4096;

impl Place {
    /// The address whose backends the status counts. Every container has IPv4.
    fn address(&self) -> ExternalAddress {
        match self {
            Self::Vip(vip) => ExternalAddress::Vip(*vip),
            Self::Host(_) => ExternalAddress::Host(IpVersion::V4),
        }
    }

    /// The field `address` of the API, which is 0.0.0.0 for a host.
    fn api_address(&self) -> IpAddr {
        self.address().vip().unwrap_or(Ipv4Addr::UNSPECIFIED.into())
    }

    fn nickname(&self) -> Option<String> {
        matches!(self, Self::Host(_)).then(|| self.to_string())
    }

    /// Names it as the subject of a sentence.
    fn subject(&self) -> String {
        match self {
            Self::Vip(address) => format!("VIP {address}"),
            Self::Host(nickname) => format!("a published port of {nickname}"),
        }
    }
}

impl VipController {
    /// Returns the ports of a change that would overlap others, each with one of these.
    pub(crate) fn overlaps(
        &self,
        change: &BTreeMap<Ports, Option<entries::Published>>,
    ) -> BTreeMap<Ports, Ports> {
        super::overlaps::find(&self.config.published, change)
    }

    /// Succeeds if `ports` may be published. `overlapped` is what [`Self::overlaps`] has found for
    /// them, and `since` is the arrival time of the API call.
    pub(crate) fn check_ports(
        &mut self,
        ports: &Ports,
        to: &entries::Published,
        overlapped: Option<&Ports>,
        since: Instant,
        network: &Network,
        now: Instant,
    ) -> Result<(), Failure> {
        let reject = |reason: String| {
            Err(ApiError::failed(format!("{ports} cannot be published: {reason}")).into())
        };
        if ports.last_of(to).is_none() {
            return reject(format!("the range from port {} passes 65535", to.port));
        }
        if to.port != ports.first && ports.last - ports.first >= SHIFT_LIMIT {
            return reject(format!(
                "at most {SHIFT_LIMIT} ports can change their numbers; keep these, or split the \
                 range"
            ));
        }
        if let Some(other) = overlapped {
            return reject(format!(
                "it overlaps {other}; remove that first, or choose other ports"
            ));
        }
        let before = self.config.published.get(ports);
        match &ports.at {
            _ if before.is_some_and(|old| old.peer.is_none() || old.peer == to.peer) => Ok(()),
            Place::Vip(address) => self.check_address(*address, since, network, now),
            Place::Host(nickname) => {
                let host = FixedHost {
                    nickname: nickname.clone(),
                    peer: to.peer,
                };
                self.check_host_ports(ports, &host, since, network, now)
            }
        }
    }

    /// Succeeds if `address` is already a VIP or is free to become one. `since` is the arrival time
    /// of the API call.
    pub(crate) fn check_address(
        &mut self,
        address: IpAddr,
        since: Instant,
        network: &Network,
        now: Instant,
    ) -> Result<(), Failure> {
        let reject = |reason: String| {
            Err(ApiError::failed(format!("{address} cannot be used: {reason}")).into())
        };
        if self.config.has(address) {
            return Ok(());
        }
        // One change may bring many new addresses, each with an inquiry.
        let is_other_new = |other: &&IpAddr| **other != address && !self.config.has(**other);
        let new = self.inquiries.keys().filter(is_other_new).count();
        if self.config.addresses().count() + new >= ADDRESS_LIMIT {
            return reject(format!(
                "a cluster can have {ADDRESS_LIMIT} VIPs; use more ports on an existing VIP"
            ));
        }
        let ranges = self.settings.with_ipv6(self.settings.range.as_slice());
        if ranges.iter().any(|range| range.contains(&address)) {
            return reject(
                "it is in the range of containers; specify an unused address in the hosts' LAN"
                    .to_owned(),
            );
        }

        // The call is retried until the hosts in the LAN have probed the address.
        self.inquire(address, now);
        let is_own = |(_, one): &(PeerName, &Candidate)| one.heard() == Some(one.mac);
        if let Some((peer, _)) = self.advertisements.reachable(address).find(is_own) {
            return reject(format!(
                "it is an address of {}; specify that nickname, or an unused LAN address",
                network.nickname(peer)
            ));
        }
        if let Some(mac) = self.advertisements.foreign_owner(address) {
            return reject(format!(
                "it is in use by the device with the MAC address {mac}; specify an unused LAN \
                 address"
            ));
        }
        let states: Vec<&CandidateState> = self
            .advertisements
            .reachable(address)
            .map(|(_, candidate)| &candidate.state)
            .collect();
        // A host has probed the address without a reply, and none has heard a device: it is free.
        if states.contains(&&CandidateState::Silent) {
            return Ok(());
        }
        let has_candidate = states
            .iter()
            .any(|state| !matches!(state, CandidateState::Ineligible(_)));
        if has_candidate || now < since + INQUIRY_TIMEOUT {
            return Err(Failure::NotYet(format!(
                "the hosts in the LAN of {address} have not finished probing it"
            )));
        }
        reject(self.obstacles(address, network))
    }

    /// Explains why no host can own a VIP.
    fn obstacles(&self, address: IpAddr, network: &Network) -> String {
        let mut hosts: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for (peer, candidate) in self.advertisements.reachable(address) {
            if let CandidateState::Ineligible(reason) = &candidate.state {
                hosts
                    .entry(reason)
                    .or_default()
                    .push(network.nickname(peer));
            }
        }
        if hosts.is_empty() {
            return "no reachable host has an interface in its subnet".to_owned();
        }
        let reasons: Vec<String> = hosts
            .iter()
            .map(|(reason, hosts)| format!("on {}, {reason}", hosts.join(" and ")))
            .collect();
        reasons.join("; ")
    }

    fn owner_nickname(&self, address: IpAddr, network: &Network) -> Option<String> {
        self.advertisements
            .owner(address, network)
            .map(|peer| network.nickname(peer))
    }

    /// Returns the host that forwards the connections of a place, whose entry is bound to `peer`.
    fn forwarder(
        &self,
        place: &Place,
        peer: Option<PeerName>,
        network: &Network,
    ) -> Option<PeerName> {
        match place {
            Place::Vip(address) => self.advertisements.owner(*address, network),
            Place::Host(_) => self.fixed.forwarder(&place.host(peer)?, network),
        }
    }

    fn published_port(
        &self,
        at: &Place,
        peer: Option<PeerName>,
        port: u16,
        protocol: &str,
        to: String,
        network: &Network,
    ) -> Published {
        let owner = self.forwarder(at, peer, network);
        Published {
            address: at.api_address(),
            fixed_host: at.nickname(),
            port,
            last_port: None,
            protocol: protocol.to_lowercase(),
            to,
            is_local: false,
            serving: None,
            out_of_rotation: Vec::new(),
            host: owner.map(|peer| network.nickname(peer)),
            peer: owner.map(|peer| peer.to_string()),
        }
    }

    /// Returns the ports of `weft publish`, each with its entry.
    fn ingress(&self, network: &Network) -> impl Iterator<Item = (Published, &entries::Published)> {
        self.config.published.iter().map(|(ports, to)| {
            let protocol = ports.protocol.name();
            let line = Published {
                last_port: (ports.first < ports.last).then_some(ports.last),
                is_local: to.is_local,
                ..self.published_port(
                    &ports.at,
                    to.peer,
                    ports.first,
                    protocol,
                    ports.target(to),
                    network,
                )
            };
            (line, to)
        })
    }

    /// Returns the ports of `weft publish`, each with its number of backends.
    pub(crate) fn backend_counts(&self, context: &PlanContext<'_>) -> Vec<(Published, usize)> {
        let count = |(line, to): (Published, &entries::Published)| {
            let backends = context.count_backends(IpVersion::of(line.address), &to.name);
            (line, backends)
        };
        self.ingress(context.network).map(count).collect()
    }

    pub(crate) fn published(&self, context: &PlanContext<'_>) -> Vec<Published> {
        let network = context.network;
        let lines = self.ingress(network).map(|(line, to)| Published {
            serving: Some(context.count_backends(IpVersion::of(line.address), &to.name)),
            out_of_rotation: context.idle_backends(IpVersion::of(line.address), &to.name),
            ..line
        });
        let mut lines: Vec<Published> = lines.collect();
        for service in &self.config.kubernetes.services {
            let at = Place::Vip(service.address);
            for (port, protocol) in &service.ports {
                let to = service.name.clone();
                lines.push(self.published_port(&at, None, *port, protocol, to, network));
            }
        }
        lines
    }

    pub(crate) fn egress(&self, network: &Network) -> Vec<Egress> {
        let of_pods = self
            .config
            .kubernetes
            .egress
            .iter()
            .map(|egress| (egress.name.clone(), egress.address));
        let all = self.config.egress.iter().cloned().chain(of_pods);
        let by_vip = all.map(|(name, address)| (name, Place::Vip(address), None));
        let by_host = self.config.host_egress.iter();
        let by_host = by_host
            .map(|(name, host)| (name.clone(), Place::Host(host.nickname.clone()), host.peer));
        let line = |(name, at, peer): (String, Place, Option<PeerName>)| {
            let owner = self.forwarder(&at, peer, network);
            Egress {
                name,
                address: at.api_address(),
                fixed_host: at.nickname(),
                host: owner.map(|peer| network.nickname(peer)),
                peer: owner.map(|peer| peer.to_string()),
            }
        };
        by_vip.chain(by_host).map(line).collect()
    }

    /// Checks that each VIP has an owner, and that each published port has a backend.
    pub(crate) fn findings(&self, context: &PlanContext<'_>) -> Vec<Finding> {
        // Until the peers' records have arrived, owners and backends only seem to be missing.
        if context.network.is_catching_up() {
            return Vec::new();
        }

        let mut findings = Vec::new();
        for vip in self.config.addresses() {
            findings.push(self.owner_finding(vip, context.network));
        }
        for host in &self.config.hosts {
            findings.push(self.fixed_owner_finding(host, context.network));
        }
        let published = self.config.published.iter();
        let served: BTreeSet<_> = published.map(|(ports, to)| (&ports.at, &to.name)).collect();
        for (at, name) in served {
            findings.extend(context.without_backend(at, name).map(Finding::from));
        }
        for (at, peer, name) in self.local_only_services() {
            findings.extend(
                self.owner_backend_problem(at, peer, name, context)
                    .map(Finding::from),
            );
        }
        findings
    }

    /// Returns the places that have a `--local` port, with its peer and its backends' name.
    fn local_only_services(&self) -> BTreeSet<(&Place, Option<PeerName>, &String)> {
        let local = self.config.published.iter().filter(|(_, to)| to.is_local);
        local
            .map(|(ports, to)| (&ports.at, to.peer, &to.name))
            .collect()
    }

    /// Checks that the containers of this host can use their VIPs.
    pub(crate) fn host_findings(&self, context: &PlanContext<'_>) -> Vec<Finding> {
        let hidden = self.hidden_client_problems(context).into_iter();
        let mut lines: Vec<Finding> = hidden
            .chain(self.routed_client_problems())
            .chain(self.shadowed_port_problems())
            .map(Finding::from)
            .collect();
        let by_vip = self.config.egress_users(context.containers).into_iter();
        let by_vip = by_vip.map(|(address, users)| (format!("VIP {address}"), users));
        let by_host = self
            .config
            .host_egress_users(context.containers)
            .into_iter();
        let by_host = by_host.map(|(host, users)| (format!("host {}", host.nickname), users));
        for (egress, users) in by_vip.chain(by_host) {
            for user in users.into_iter().filter(|user| user.lacks_default_route()) {
                let name = user.name();
                let text =
                    format!("{name} has no default route, so it cannot use the egress {egress}");
                let remedy = Remedy::new("give the containers of this host their default routes")
                    .with(self.settings.host.weft(["expose"]));
                lines.push(Finding::error(Code::EgressWithoutRoute, name, text, remedy));
            }
        }
        lines
    }

    /// Checks that this host has a backend for each VIP that it owns, if other hosts route the
    /// VIP's clients here. Such clients may reach only this host's backends, a limitation that
    /// `docs/limitations.md` lists.
    fn routed_client_problems(&self) -> impl Iterator<Item = Problem> {
        let kernel = &self.plan.kernel;
        let is_routed = |vip: &IpAddr| {
            self.settings
                .kernel
                .routed_subnets
                .iter()
                .any(|subnet| subnet.contains(vip))
        };
        let served_elsewhere = kernel.ingress.iter().filter(|(_, backends)| {
            !backends.is_empty() && !backends.iter().any(|backend| backend.is_local)
        });
        let mut vips: BTreeSet<IpAddr> = served_elsewhere
            .filter_map(|(port, _)| port.address.vip())
            .collect();
        vips.retain(|vip| kernel.owned.contains_key(vip) && is_routed(vip));
        vips.into_iter().map(|vip| {
            let text = format!(
                "VIP {vip} has no backend on this host, so clients that come by its subnet \
                 route may get no answer"
            );
            let remedy =
                "run a backend on this host, or let those clients connect to the service's name";
            Problem::warning(Code::VipWithoutBackend, vip, text, remedy)
        })
    }

    /// Checks that the owner of a VIP with a `--local` port has a backend.
    fn owner_backend_problem(
        &self,
        at: &Place,
        peer: Option<PeerName>,
        name: &str,
        context: &PlanContext<'_>,
    ) -> Option<Problem> {
        let owner = self.forwarder(at, peer, context.network)?;
        let has_backend = if owner == self.settings.me {
            context.containers.serving(name).next().is_some()
        } else {
            context
                .names
                .called_elsewhere(name)
                .any(|(peer, one)| peer == owner && one.is_backend())
        };
        // `without_backend` reports a name that has no backend on any host.
        if !has_backend && context.count_backends(at.address().version(), name) > 0 {
            let owner = context.network.nickname(owner);
            return Some(Problem::error(
                Code::VipWithoutBackend,
                at,
                format!(
                    "{} has no backend: {name} is published with --local, and is not ready on the \
                     owner, {owner}",
                    at.subject()
                ),
                match at {
                    Place::Vip(_) => {
                        "run the containers of all its --local ports on one host in the VIP's \
                         LAN, or publish without --local"
                    }
                    Place::Host(_) => "run the container on that host, or publish without --local",
                },
            ));
        }
        None
    }

    /// Names the owner of a VIP, or says why it has none.
    fn owner_finding(&self, address: IpAddr, network: &Network) -> Finding {
        if let Some(host) = self.owner_nickname(address, network) {
            return Finding::passed("vip", format!("{address} is on {host}"));
        }
        if let Some(mac) = self.advertisements.foreign_owner(address) {
            let text = format!(
                "VIP {address} has no owner, because it is in use by the device with the MAC \
                 address {mac}"
            );
            let remedy = "change the address of that device, or choose a different VIP";
            return Finding::error(Code::VipInUse, address, text, remedy);
        }
        if self
            .advertisements
            .reachable(address)
            .any(|(_, candidate)| candidate.is_eligible())
        {
            let text = format!("VIP {address} has no owner yet");
            let remedy = "an election takes seconds; if this lasts, check that the hosts in its \
                          LAN reach each other";
            return Finding::warning(Code::VipWithoutOwner, address, text, remedy);
        }

        let text = format!(
            "no host can own {address}: {}",
            self.obstacles(address, network)
        );
        let eligible = self
            .advertisements
            .candidates(address)
            .filter(|(_, candidate)| candidate.is_eligible());
        let unreachable: Vec<String> = eligible.map(|(peer, _)| network.nickname(peer)).collect();
        let remedy = if !unreachable.is_empty() {
            format!(
                "restore the connection to {}, where it may still work",
                unreachable.join(" or ")
            )
        } else if self.advertisements.reachable(address).next().is_some() {
            "correct that on one of these hosts".to_owned()
        } else {
            "connect a host to that subnet, or start the router of one that is in it".to_owned()
        };
        Finding::error(Code::VipWithoutOwner, address, text, remedy)
    }
}

impl PlanContext<'_> {
    /// Counts the containers of this name that can serve, on reachable hosts and in one IP version.
    fn count_backends(&self, ip: IpVersion, name: &str) -> usize {
        let fits = |address: &IpAddr| IpVersion::of(*address) == ip;
        let here = self
            .containers
            .serving(name)
            .filter(|one| self.containers.all_addresses(one).iter().any(fits));
        let elsewhere = self.names.called_elsewhere(name).filter(|(peer, one)| {
            one.is_backend() && one.named.addresses.iter().any(fits) && !self.network.is_lost(*peer)
        });
        here.count() + elsewhere.count()
    }

    /// Returns the containers of this name that are out of rotation, in one IP version.
    fn idle_backends(&self, ip: IpVersion, name: &str) -> Vec<IdleBackend> {
        let idle = self.names.called(name).filter_map(|(peer, container)| {
            let reason = container.out_of_rotation(peer, self.network)?;
            let address = *container
                .named
                .addresses
                .iter()
                .find(|address| IpVersion::of(**address) == ip)?;
            Some(IdleBackend {
                address,
                host: self.network.nickname(peer),
                peer: peer.to_string(),
                reason,
            })
        });
        idle.collect()
    }

    /// Reports that no container of this name can serve the clients of a place.
    fn without_backend(&self, at: &Place, name: &str) -> Option<Problem> {
        if self.count_backends(at.address().version(), name) > 0 {
            return None;
        }
        let lost: BTreeSet<String> = self
            .names
            .called_elsewhere(name)
            .filter(|(peer, _)| self.network.is_lost(*peer))
            .map(|(peer, _)| self.network.nickname(peer))
            .collect();
        let (reason, remedy) = if !lost.is_empty() {
            let hosts = Vec::from_iter(lost).join(" and ");
            (
                format!("{name} runs on {hosts}, which this host cannot reach"),
                format!(
                    "restore the connection, or start a container called {name} on another host"
                ),
            )
        } else if self.names.has(name) {
            (
                format!("no container called {name} can serve it"),
                "each is starting, unhealthy, paused, stopping or closed, has a duplicate address, \
                 or lacks an address of that IP version; see `docker ps` and `weft status` on its \
                 host"
                    .to_owned(),
            )
        } else {
            let remedy = match self.names.in_a_namespace(name) {
                Some(full) => {
                    format!(
                        "start a container with that name, or publish {full} if you meant that one"
                    )
                }
                None => "start a container with that name".to_owned(),
            };
            (format!("no container is called {name}"), remedy)
        };
        Some(Problem::error(
            Code::VipWithoutBackend,
            at,
            format!("{} has no backend: {reason}", at.subject()),
            remedy,
        ))
    }
}
