//! Routing and SNAT: whether a flow gets to its address without policies, and with which source.

use crate::flows::{Address, Flow, Local, Party};
use crate::network::Network;
use crate::scenario::{Container, Egress, Host, Lan, Runtime, Version};

pub(super) struct Path {
    /// The source at the far end. There are several if it depends on the owner of a VIP or the
    /// choice of an announcer.
    pub(super) sources: Vec<Address>,
    /// Whether the guides promise this path. Otherwise they merely do not forbid it.
    pub(super) is_certain: bool,
    /// Whether the address belongs to the client's own host, or is a VIP that this host could own.
    pub(super) is_local: bool,
    pub(super) is_masqueraded: bool,
    /// Whether the overlay may bring the flow to a VIP's owner, which then promises only its own
    /// backends.
    pub(super) may_end_at_owner: bool,
}

impl Path {
    fn from(source: Address) -> Self {
        Self {
            sources: vec![source],
            is_certain: true,
            is_local: false,
            is_masqueraded: false,
            may_end_at_owner: false,
        }
    }

    fn certain_if(self, condition: bool) -> Self {
        Self {
            is_certain: self.is_certain && condition,
            ..self
        }
    }
}

/// Returns `None` if the flow must not get there.
pub(super) fn find(network: &Network, flow: Flow) -> Option<Path> {
    match flow.client {
        Party::Container(id) => from_container(network, network.container(id), flow),
        Party::Host(id) => from_host(network, network.host(id), flow.to),
        Party::Machine(lan) => from_machine(network, lan, flow),
    }
}

fn is_local(network: &Network, host: Host, to: Address) -> bool {
    let Address::Vip(id, lan) = to else {
        return to.host() == Some(host.id);
    };
    let vip = network.vip(id);
    host.is_on(lan)
        && (!vip.local
            || network
                .replicas(vip.service)
                .any(|backend| backend.host == host.id))
}

fn from_host(network: &Network, host: Host, to: Address) -> Option<Path> {
    let path = match to.lan() {
        Some(lan) if host.is_on(lan) => Path::from(Address::Nic(host.id, lan)),
        Some(lan) if network.is_announced(lan) => {
            by_announcer(network, Address::Bridge(host.id), to)?
        }
        Some(Lan::Back(_)) => return None,
        Some(_) => Path::from(Address::Nic(host.id, Lan::Front(host.site))),
        None if !to.is_overlay() => Path::from(to),
        None => Path::from(Address::Bridge(host.id)),
    };
    Some(Path {
        is_local: is_local(network, host, to),
        ..path
    })
}

fn from_container(network: &Network, client: Container, flow: Flow) -> Option<Path> {
    let host = network.host(client.host);
    let own = Address::Container(client.id);
    let direct = Path {
        is_local: is_local(network, host, flow.to),
        ..Path::from(own)
    };
    let Some(lan) = flow.to.lan() else {
        // Only DNS is promised at the address of the DNS server.
        let is_promised = flow.to != Address::Local(host.id, Local::NameServer);
        return Some(direct.certain_if(is_promised));
    };
    let has_gateway = match client.runtime {
        Runtime::Attach => host.exposed,
        Runtime::Cni => true,
        Runtime::Docker => flow.version == Version::V4,
    };
    let egress = network
        .egress
        .iter()
        .find(|egress| egress.service == client.service && egress.version == flow.version);
    let announcement = network
        .announcements_of(lan)
        .find(|announcement| announcement.host == host.id);
    let may_use_own_link =
        has_gateway || (client.runtime == Runtime::Attach && is_exposed_by_vip(network, host));
    // An egress IP still applies within its own LAN.
    let has_egress_there = egress.is_some_and(|egress| lan == Lan::Front(egress.site));
    let takes_route =
        !has_egress_there && (!host.is_on(lan) || !may_use_own_link || announcement.is_some());
    let path = if direct.is_local {
        direct
    } else if let Some(routed) = by_announcer(network, own, flow.to).filter(|_| takes_route) {
        routed
    } else if let Some(egress) = egress {
        let mut path = Path::from(Address::Vip(egress.id, Lan::Front(egress.site)));
        // The owner of the egress IP may itself be the destination.
        if network
            .hosts
            .iter()
            .any(|owner| owner.site == egress.site && is_local(network, *owner, flow.to))
        {
            path.sources.push(own);
            path.may_end_at_owner = matches!(flow.to, Address::Vip(..));
        }
        // An owner that is not on an announced LAN takes the subnet route to it.
        path.sources.extend(
            by_announcer(network, own, flow.to)
                .into_iter()
                .flat_map(|routed| routed.sources),
        );
        Path {
            is_masqueraded: true,
            ..path.certain_if(!matches!(lan, Lan::Back(_)))
        }
    } else {
        Path {
            is_masqueraded: true,
            ..from_host(network, host, flow.to)?
        }
    };
    Some(path.certain_if(has_gateway))
}

/// A host exposes itself if it is on the LAN of a VIP, or has a container with an egress IP.
fn is_exposed_by_vip(network: &Network, host: Host) -> bool {
    let has_user = |egress: &Egress| {
        network
            .replicas(egress.service)
            .any(|user| user.host == host.id)
    };
    network.vips.iter().any(|vip| host.is_on(vip.lan))
        || network
            .egress
            .iter()
            .any(|egress| egress.site == host.site || has_user(egress))
}

fn from_machine(network: &Network, lan: Lan, flow: Flow) -> Option<Path> {
    let own = Address::Machine(lan);
    let is_public = |lan| !matches!(lan, Lan::Back(_));
    if flow.to.lan() == Some(lan) {
        return Some(Path::from(own));
    }
    let is_between_fronts = matches!((lan, flow.to.lan()), (Lan::Front(_), Some(Lan::Front(_))));
    let takes_gateway = is_between_fronts && network.has_guide_layout();
    if is_public(lan) && flow.to.lan().is_some_and(is_public) && !takes_gateway {
        return Some(Path::from(own));
    }
    let next_hop = network.next_hop(lan)?;
    let is_router = next_hop.forwards || next_hop.docker || flow.version == Version::V6;
    if network
        .announcements_of(lan)
        .any(|announcement| announcement.host == next_hop.id)
    {
        if flow.to.is_overlay() {
            // Docker gives its containers no IPv6 default route.
            let is_docker = matches!(
                flow.to,
                Address::Container(id) if network.container(id).runtime == Runtime::Docker
            );
            return Some(Path::from(own).certain_if(!is_docker || flow.version == Version::V4));
        }
        if let Some(mut routed) = by_announcer(network, own, flow.to) {
            // A subnet that is on-link is reached as before.
            if is_router && flow.to.lan().is_some_and(|lan| next_hop.is_on(lan)) {
                routed.sources.push(own);
                routed.is_certain = false;
            }
            return Some(routed);
        }
    }
    // Linux answers for each of its addresses on every NIC. A host that was a router before Weft
    // stays one.
    let has_route = flow
        .to
        .lan()
        .is_some_and(|lan| is_public(lan) || next_hop.is_on(lan));
    (is_local(network, next_hop, flow.to) || (is_router && has_route))
        .then(|| Path::from(own).certain_if(false))
}

/// Returns the path of a subnet route, if the LAN of `to` is announced.
fn by_announcer(network: &Network, own: Address, to: Address) -> Option<Path> {
    let lan = to.lan()?;
    let mut path = Path {
        sources: Vec::new(),
        ..Path::from(own)
    };
    for announcement in network.announcements_of(lan) {
        let announcer = network.host(announcement.host);
        if is_local(network, announcer, to) {
            path.sources.push(own);
            if matches!(to, Address::Vip(..)) {
                path.sources.push(Address::Nic(announcer.id, lan));
                path.is_certain &= announcement.masquerade || own.is_overlay();
                path.is_masqueraded = true;
                path.may_end_at_owner = true;
            }
        } else if announcement.masquerade || (own.is_overlay() && to != Address::Machine(lan)) {
            // A host that runs Weft would send its reply to a container straight into the overlay.
            path.sources.push(Address::Nic(announcer.id, lan));
            path.is_masqueraded = true;
        } else {
            // The reply needs a route through the announcer.
            path.sources.push(own);
            path.is_certain &=
                to == Address::Machine(lan) && network.next_hop(lan) == Some(announcer);
        }
    }
    (!path.sources.is_empty()).then_some(path)
}
