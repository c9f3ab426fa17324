//! Decides which conntrack entries of published ports and egresses must be deleted.
//!
//! NAT rules see only a flow's first packet, and a steady sender keeps its entry for good. So an
//! entry is judged against the desired state, whenever and by whichever rules it was made. Only
//! what that state no longer mentions is recognised by the previous one.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use weft_nftables::{Flow, IpVersion};
use weft_policy::DNS_ADDRESS;

use super::through_host::DNS_PORT;
use super::{Backend, DesiredVips, Egress, ExternalAddress, Frontend, Source, VipOwner};
use crate::nat::Protocol;

/// A predicate for stale conntrack entries.
pub(crate) struct StaleFlows {
    pub(crate) now: DesiredVips,
    /// The state at the last cleanup.
    pub(crate) before: DesiredVips,
    /// The routed subnets, which take precedence over an egress.
    pub(crate) subnets: Vec<IpNet>,
}

impl StaleFlows {
    /// Whether the change from `before` to `now` can make any entry stale.
    pub(crate) fn is_due(before: &DesiredVips, now: &DesiredVips) -> bool {
        let ports = now.ingress.iter();
        let mut not_tcp = ports.filter(|(frontend, _)| frontend.protocol != Protocol::Tcp);
        now.egress != before.egress
            || now.transparent != before.transparent
            || now.senders != before.senders
            || now.return_path.routeless != before.return_path.routeless
            || now.is_catching_up != before.is_catching_up
            || now.ingress.keys().ne(before.ingress.keys())
            || not_tcp.any(|(port, backends)| before.ingress.get(port) != Some(backends))
    }

    /// Whether an entry is stale. `host` has this host's addresses.
    pub(crate) fn contains(&self, flow: &Flow, host: &BTreeSet<IpAddr>) -> bool {
        // A TCP client that gets no answer connects again, and an established connection may go on
        // to a backend that is out of rotation.
        let is_tcp = flow.protocol == Protocol::Tcp as u8;
        (!is_tcp && self.contradicts(flow, host)) || self.has_lost_its_rule(flow, host, is_tcp)
    }

    /// Whether the present rules would translate a flow in another way.
    fn contradicts(&self, flow: &Flow, host: &BTreeSet<IpAddr>) -> bool {
        let now = &self.now;
        let has_dnat = flow.server != flow.destination;
        let published = now.ingress_of(flow, host);
        if published.is_some() && !has_dnat {
            return true;
        }
        if now.is_catching_up {
            return false;
        }
        let has_backend = published.is_none_or(|(frontend, backends)| {
            let offset = flow.destination.port() - frontend.first;
            backends.iter().any(|backend| {
                backend.address.ip() == flow.server.ip()
                    && backend.address.port().checked_add(offset) == Some(flow.server.port())
            })
        });
        !has_backend
            || self.has_wrong_client(flow, host)
            || (!has_dnat && self.has_wrong_egress(flow, host))
    }

    /// Whether a backend gets an external client's flow from another source than it should.
    fn has_wrong_client(&self, flow: &Flow, host: &BTreeSet<IpAddr>) -> bool {
        let now = &self.now;
        let client = flow.client.ip();
        if now.is_in_range(client) || now.neighbours.contains(&client) || host.contains(&client) {
            return false;
        }
        let server = flow.server.ip();
        if now.transparent.contains(&server) {
            return flow.server != flow.destination && now.is_in_range(flow.source);
        }
        let is_routeless = now.return_path.routeless.contains(&server);
        is_routeless != (flow.source == DNS_ADDRESS)
    }

    /// Whether the source of a container's flow does not suit the way on which it leaves.
    fn has_wrong_egress(&self, flow: &Flow, host: &BTreeSet<IpAddr>) -> bool {
        let Some((_, egress)) = self.now.egress_for(flow.client.ip()) else {
            return false;
        };
        let to = flow.destination.ip();
        let has_own_route = egress.range.contains(&to)
            || host.contains(&to)
            || to.is_multicast()
            || flow.destination.port() == DNS_PORT
            || self.subnets.iter().any(|subnet| subnet.contains(&to));
        let enters_overlay = egress.owner != VipOwner::Here && !egress.is_direct(to);
        !has_own_route && enters_overlay != egress.range.contains(&flow.source)
    }

    /// Whether the rule that has translated a flow is gone, or leads elsewhere.
    fn has_lost_its_rule(&self, flow: &Flow, host: &BTreeSet<IpAddr>, is_tcp: bool) -> bool {
        let Self { now, before, .. } = self;
        if flow.server == flow.destination {
            // Until the peers' records have arrived, their containers only seem to be missing.
            let former = before.egress_of(flow);
            let was_unknown = before.is_catching_up && former.is_none();
            let has_other_egress = !was_unknown && now.egress_of(flow) != former;
            let has_other_port = flow.protocol == Protocol::Udp as u8
                && now
                    .public_ports(flow.client)
                    .ne(before.public_ports(flow.client));
            return has_other_egress || has_other_port;
        }
        if now.ingress_of(flow, host).is_some() {
            // The replies of that backend no longer come this way.
            let server = flow.server.ip();
            return before.transparent.contains(&server)
                && !now.transparent.contains(&server)
                && !now.is_in_range(flow.source);
        }
        // A port that is still published sends only its new connections to the owner.
        before
            .ingress_of(flow, host)
            .is_some_and(|(frontend, _)| !(is_tcp && now.via_owner.contains(frontend)))
    }
}

impl DesiredVips {
    fn is_in_range(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(&address))
    }

    /// Returns the frontend that a connection was made to, with its backends.
    fn ingress_of(
        &self,
        flow: &Flow,
        host: &BTreeSet<IpAddr>,
    ) -> Option<(&Frontend, &Vec<Backend>)> {
        let mut protocols = Protocol::ALL.into_iter();
        let protocol = protocols.find(|known| *known as u8 == flow.protocol)?;
        let port = flow.destination.port();
        let dialled = flow.destination.ip();
        let is_private_to_host = dialled.is_loopback() || dialled == DNS_ADDRESS;
        let is_own = host.contains(&dialled) && !self.closed.contains(&dialled);
        let address = if is_own && !is_private_to_host {
            ExternalAddress::Host(IpVersion::of(dialled))
        } else {
            ExternalAddress::Vip(dialled)
        };
        let limit = Frontend {
            address,
            protocol,
            first: port,
            last: u16::MAX,
        };
        let nearest = self.ingress.range(..=limit).next_back();
        nearest.filter(|(frontend, _)| {
            (frontend.address, frontend.protocol) == (address, protocol) && frontend.has_port(port)
        })
    }

    fn egress_for(&self, client: IpAddr) -> Option<(&Source, &Egress)> {
        let mut all = self.egress.iter();
        all.find(|(_, egress)| egress.clients.contains_key(&client))
    }

    /// Returns the egress of a connection, and whether this host owns it.
    fn egress_of(&self, flow: &Flow) -> Option<(&Source, bool)> {
        let (source, egress) = self.egress_for(flow.client.ip())?;
        let to = flow.destination.ip();
        let is_external = !egress.range.contains(&to) && !egress.is_direct(to);
        is_external.then_some((source, egress.owner == VipOwner::Here))
    }

    /// Returns the port with which a backend's datagrams leave each address of this host.
    fn public_ports(&self, backend: SocketAddr) -> impl Iterator<Item = (ExternalAddress, u16)> {
        self.senders.iter().filter_map(move |(frontend, senders)| {
            let offset = backend.port().checked_sub(senders.port)?;
            let port = frontend.first.checked_add(offset)?;
            let is_sender = frontend.has_port(port) && senders.addresses.contains(&backend.ip());
            is_sender.then_some((frontend.address, port))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vip::{Senders, Site};

    const PUBLIC: &str = "203.0.113.10";
    const BACKEND: &str = "10.40.0.2";
    const LOCAL: &str = "10.32.0.5";

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// The host forwards UDP port 53 to a remote backend, and has a container whose egress host is
    /// in another site.
    fn vips() -> DesiredVips {
        let range: IpNet = "10.32.0.0/12".parse().unwrap();
        let frontend = Frontend {
            address: ExternalAddress::Host(IpVersion::V4),
            protocol: Protocol::Udp,
            first: 53,
            last: 53,
        };
        let backend = Backend {
            address: SocketAddr::new(ip(BACKEND), 5353),
            is_local: false,
            uses_snat_address: true,
            needs_router: false,
        };
        let egress = Egress {
            range,
            clients: [(ip(LOCAL), ip(LOCAL))].into(),
            owner: VipOwner::At(ip("10.44.0.1")),
            site: Site::Other(["10.99.0.0/24".parse().unwrap()].into()),
            direct: BTreeSet::new(),
        };
        let senders = Senders {
            port: 5353,
            addresses: [ip(BACKEND)].into(),
        };
        DesiredVips {
            ranges: [range].into(),
            ingress: [(frontend, vec![backend])].into(),
            transparent: [ip(BACKEND)].into(),
            egress: [(Source::Host(IpVersion::V4, "vps".to_owned()), egress)].into(),
            senders: [(frontend, senders)].into(),
            ..DesiredVips::default()
        }
    }

    /// Judges a UDP flow, given as its client, destination, server and source after SNAT.
    fn is_stale(before: DesiredVips, now: DesiredVips, flow: &str) -> bool {
        let [client, destination, server, source] = Vec::from_iter(flow.split(' '))[..] else {
            panic!("{flow}");
        };
        let flow = Flow {
            protocol: Protocol::Udp as u8,
            client: client.parse().unwrap(),
            destination: destination.parse().unwrap(),
            server: server.parse().unwrap(),
            source: ip(source),
        };
        let stale = StaleFlows {
            now,
            before,
            subnets: Vec::new(),
        };
        stale.contains(&flow, &[ip(PUBLIC)].into())
    }

    #[test]
    fn an_entry_that_contradicts_the_desired_state_is_stale_although_nothing_has_changed() {
        for (flow, expected) in [
            ("1.1.1.1:9 203.0.113.10:53 10.40.0.2:5353 1.1.1.1", false),
            ("1.1.1.1:9 203.0.113.10:53 203.0.113.10:53 1.1.1.1", true),
            ("1.1.1.1:9 203.0.113.10:53 10.40.0.3:5353 1.1.1.1", true),
            ("1.1.1.1:9 203.0.113.10:53 10.40.0.2:5353 10.32.0.3", true),
            (
                "10.32.0.9:9 203.0.113.10:53 10.40.0.2:5353 10.32.0.3",
                false,
            ),
            ("1.1.1.1:9 203.0.113.10:54 203.0.113.10:54 1.1.1.1", false),
            ("10.32.0.5:9 1.1.1.1:9 1.1.1.1:9 10.32.0.5", false),
            ("10.32.0.5:9 1.1.1.1:9 1.1.1.1:9 203.0.113.10", true),
            ("10.32.0.5:9 10.1.0.1:9 10.1.0.1:9 203.0.113.10", false),
            ("10.32.0.5:9 10.1.0.1:9 10.1.0.1:9 10.32.0.5", true),
            ("10.32.0.5:9 10.99.0.1:9 10.99.0.1:9 10.32.0.5", false),
        ] {
            assert_eq!(is_stale(vips(), vips(), flow), expected, "{flow}");
        }
    }

    #[test]
    fn a_router_that_is_catching_up_deletes_only_untranslated_entries() {
        let mut starting = DesiredVips {
            is_catching_up: true,
            ..vips()
        };
        starting.ingress.values_mut().for_each(Vec::clear);
        starting.egress.clear();
        let judge = |flow| is_stale(starting.clone(), starting.clone(), flow);
        assert!(!judge("1.1.1.1:9 203.0.113.10:53 10.40.0.2:5353 1.1.1.1"));
        assert!(judge("1.1.1.1:9 203.0.113.10:53 203.0.113.10:53 1.1.1.1"));
        let outgoing = "10.32.0.5:9 1.1.1.1:9 1.1.1.1:9 10.32.0.5";
        assert!(!is_stale(starting, vips(), outgoing));
    }

    #[test]
    fn a_backend_that_has_sent_before_its_port_was_published_gets_the_public_port() {
        let mut before = vips();
        before.senders.clear();
        for (port, expected) in [(5353, true), (5354, false)] {
            let flow = format!("{BACKEND}:{port} 1.1.1.1:9 1.1.1.1:9 {PUBLIC}");
            assert_eq!(is_stale(before.clone(), vips(), &flow), expected);
        }
    }
}
