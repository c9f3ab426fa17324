//! The desired state of this host's kernel as a whole: links and firewall, and the forwarding entries of all peers.
//!
//! It is the sum of all wishes so far ([`DesiredKernel::take`]), and [`Changed`] says which parts of it the kernel may not have
//! yet. Here it is also turned into what [`weft_fastpath`] takes: links with forwarding entries
//! ([`DesiredKernel::links`]), the source filter ([`DesiredKernel::filter`]), and the way without a tunnel
//! ([`DesiredKernel::direct`]).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use weft_fastpath::{
    Desired, Direct, Filter, Forwarding, HostRules, Isolation, MacAddr, Needs, News, PortId, Remote,
    RemoteId, Vxlan,
};
use weft_gossip::PeerName;

use super::Wish;
use crate::config::Ports;

/// The VXLAN settings, which do not change while the router runs.
#[derive(Clone, Copy, Debug)]
pub struct Tunnel {
    /// The name of this router.
    pub me: PeerName,
    /// The ports of the mesh. Containers may not reach them.
    pub ports: Ports,
    /// The address to send from and to listen on; `None` for all addresses.
    pub listen: Option<IpAddr>,
    /// The VXLAN network identifier, the same on every host; `None` with `--no-fastpath`.
    pub vni: Option<u32>,
}

/// The desired links and firewall of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredHost {
    /// Bridge, sleeve port, container ports and addresses.
    pub links: Desired,
    /// What containers need in the host's firewall, and what they may not send.
    pub rules: HostRules,
    /// Which connections network policies allow them.
    pub isolation: Arc<Isolation>,
}

/// The desired state of the kernel.
#[derive(Clone, Debug)]
pub struct DesiredKernel {
    /// The VXLAN settings.
    pub tunnel: Tunnel,
    /// The links and the firewall.
    pub local: DesiredHost,
    /// The peers that have forwarding entries.
    pub remotes: BTreeMap<PeerName, Remote>,
    /// The forwarding entries that an earlier run has left for peers that are not known yet.
    pub inherited: Forwarding,
    /// The way without a tunnel, with the neighbours from whom an earlier run has accepted packets; `None` without `--direct`.
    pub direct: Option<Direct>,
}

/// The parts of the kernel that may differ from the desired state, because of a wish or because others have changed them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changed {
    /// Container links that must be removed.
    pub gone: BTreeSet<PortId>,
    /// Container links that must be taken down.
    pub down: BTreeSet<PortId>,
    /// Our nftables tables.
    pub tables: bool,
    /// The rules of other programs.
    pub other_firewalls: bool,
    /// Any interface, address or forwarding entry.
    pub links: bool,
    /// Floating addresses, the routes to their holders, and attached cards.
    pub lan: bool,
    /// The routes that affect containers.
    pub routes: bool,
    /// Settings, and the room in the kernel's tables.
    pub settings: bool,
    /// The forwarding entries of single peers: as they were, and as they must be.
    pub peers: BTreeMap<RemoteId, (Option<Remote>, Option<Remote>)>,
}

impl Changed {
    /// Marks everything, for the first comparison and the regular ones.
    #[must_use]
    pub fn everything() -> Self {
        Self {
            tables: true,
            other_firewalls: true,
            links: true,
            routes: true,
            settings: true,
            ..Self::default()
        }
    }

    /// Whether the rules for packets without a tunnel may differ.
    #[must_use]
    pub fn direct(&self) -> bool {
        let mut peers = self.peers.values().flat_map(|(before, after)| [before, after]).flatten();
        self.links || self.other_firewalls || peers.any(|remote| remote.direct.is_some())
    }
}

impl DesiredKernel {
    /// Takes over a wish, and adds what it changes to `changed`.
    pub fn take(&mut self, wish: Wish, changed: &mut Changed) {
        changed.gone.extend(wish.gone);
        if let Some(host) = wish.host {
            self.take_host(*host, changed);
        }
        for (peer, remote) in wish.remotes {
            self.take_remote(peer, remote, changed);
        }
    }

    fn take_host(&mut self, host: DesiredHost, changed: &mut Changed) {
        let before = std::mem::replace(&mut self.local, host);
        let after = &self.local;
        changed.tables |= before.rules != after.rules || before.isolation != after.isolation;
        changed.lan |= before.rules.lan != after.rules.lan;
        changed.links |= before.rules.lan.leads_to_containers() != after.rules.lan.leads_to_containers();
        // A link that comes or goes needs no comparison of all others.
        let bridge = |links: &Desired| Desired { ports: BTreeMap::new(), ..links.clone() };
        changed.links |= bridge(&before.links) != bridge(&after.links);
        changed.links |= before.isolation.is_empty() != after.isolation.is_empty();
        changed.settings |= Needs::of(&before.links, &before.rules) != self.needs();
        changed.links |= before.rules.nat.uses_loopback() != after.rules.nat.uses_loopback();
        let down = after.links.ports.iter().filter(|(_, port)| !port.up);
        changed.down.extend(down.map(|(id, _)| id.clone()));
    }

    fn take_remote(&mut self, peer: PeerName, after: Option<Remote>, changed: &mut Changed) {
        let id = RemoteId(peer.as_u64());
        let before = match &after {
            Some(remote) => {
                self.inherited.forget(id, remote);
                self.remotes.insert(peer, remote.clone())
            }
            None => self.remotes.remove(&peer),
        };
        if before == after {
            return;
        }
        let source = |remote: &Remote| (remote.probed, remote.address);
        changed.tables |= before.as_ref().map(source) != after.as_ref().map(source);
        let (_, newest) = changed.peers.entry(id).or_insert((before, None));
        *newest = after;
    }

    /// Adds to `changed` what may no longer be as desired after this news of the kernel.
    pub fn note(&self, news: News, changed: &mut Changed) {
        match news {
            News::Links => changed.links = true,
            News::Firewall => (changed.tables, changed.other_firewalls) = (true, true),
            News::Route(destination) => changed.routes |= self.needs().is_affected_by(destination),
            News::RoutingRule => (changed.routes, changed.lan) = (true, true),
            // We remove entries ourselves whenever a container of another host ends.
            News::EntryRemoved(mac) => changed.links = changed.links || self.needs_entry(mac),
            News::NeighbourRemoved(address) => changed.links = changed.links || self.is_remote(address),
            News::Lost => *changed = Changed::everything(),
        }
    }

    /// Whether the kernel needs a forwarding entry for a MAC address. The entries for broadcasts have the address zero.
    fn needs_entry(&self, mac: MacAddr) -> bool {
        let has_it = |(peer, remote): (&PeerName, &Remote)| {
            MacAddr::vxlan_of(peer.as_u64()) == mac || remote.endpoints.contains_key(&mac)
        };
        mac == MacAddr::ZERO || self.remotes.iter().any(has_it)
    }

    fn is_remote(&self, address: IpAddr) -> bool {
        self.remotes
            .values()
            .flat_map(|remote| remote.endpoints.values())
            .any(|addresses| addresses.contains(&address))
    }

    /// Returns what all this relies on in the host.
    #[must_use]
    pub fn needs(&self) -> Needs {
        Needs::of(&self.local.links, &self.local.rules)
    }

    /// Gives up what an earlier run has left for peers that are still unknown.
    pub fn forget_inherited(&mut self) {
        self.inherited = Forwarding::default();
        if let Some(direct) = &mut self.direct {
            direct.neighbours.clear();
        }
    }

    /// Returns the desired links and forwarding entries. Without a source filter (`guarded` is false) there is no
    /// VXLAN device, because an open VXLAN port would accept frames from anybody.
    #[must_use]
    pub fn links(&self, guarded: bool) -> Desired {
        let vxlan = self.tunnel.vni.filter(|_| guarded).map(|vni| Vxlan {
            local: self.tunnel.listen,
            ..Vxlan::new(self.tunnel.ports.vxlan, vni, MacAddr::vxlan_of(self.tunnel.me.as_u64()))
        });
        let remotes = self.remotes.iter().map(|(peer, remote)| (RemoteId(peer.as_u64()), remote.clone()));
        let inherited = self.inherited.clone();
        let netfilter = !self.local.isolation.is_empty();
        // Only the source filter keeps containers away from the loopback addresses then.
        let routes_loopback = guarded && self.local.rules.nat.uses_loopback();
        Desired {
            vxlan,
            routes_loopback,
            remotes: remotes.collect(),
            inherited,
            netfilter,
            ..self.local.links.clone()
        }
    }

    /// Returns the rules for packets without a tunnel.
    #[must_use]
    pub fn direct(&self) -> Option<Direct> {
        let mut direct = self.direct.clone()?;
        for (peer, remote) in &self.remotes {
            direct.add(RemoteId(peer.as_u64()), remote);
        }
        Some(direct)
    }

    /// Returns the source filter, which accepts VXLAN only from peers that may send unencrypted frames.
    #[must_use]
    pub fn filter(&self) -> Filter {
        let Tunnel { ports, listen, vni, .. } = self.tunnel;
        let mut filter = Filter::new(ports.vxlan);
        filter.mesh_tcp.insert(ports.mesh);
        filter.mesh_udp.extend([ports.mesh, ports.vxlan]);
        filter.sources = weft_fastpath::sources(self.remotes.values(), &self.inherited);
        filter.destination = listen;
        filter.vxlan_port = filter.vxlan_port.filter(|_| vni.is_some());
        filter
    }
}
