//! The optional features of a router: sites, members, native routing and IPv6 for containers.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;

use rand::RngExt as _;
use rand::rngs::StdRng;
use weft_gossip::{ClusterKey, DEFAULT_PORT, Keyring, Target};
use weft_router::config::Ipv6Addresses;

use super::events::HostId;
use super::router::Launch;
use super::sites::Sites;
use super::unlike::Unlike;

const SECRET: [u8; 32] = [0xca; 32];
const CONTAINER_PREFIX: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x32, 0, 0, 0, 0, 0, 0);

/// The features of one router. The default has none.
#[derive(Clone, Debug, Default)]
pub(super) struct Features {
    pub(super) sites: Rc<Sites>,
    /// The router's place in `sites`.
    pub(super) host: HostId,
    /// Whether hosts join with tokens. Otherwise all are launched as admins.
    pub(super) has_members: bool,
    /// Whether this router has only the public key.
    pub(super) is_member: bool,
    pub(super) native_routing: bool,
    pub(super) container_ipv6: bool,
    pub(super) unlike: Unlike,
}

impl Features {
    /// Draws the features of a cluster.
    pub(super) fn draw(hosts: usize, has_sites: bool, rng: &mut StdRng) -> Self {
        Self {
            sites: Rc::new(if has_sites {
                Sites::draw(hosts, rng)
            } else {
                Sites::default()
            }),
            host: 0,
            has_members: !rng.random_ratio(1, 4),
            is_member: false,
            native_routing: rng.random(),
            container_ipv6: rng.random_ratio(1, 3),
            unlike: Unlike::default(),
        }
    }

    /// The features of one of the cluster's hosts. A few hosts do without native routing, and a few
    /// are further admins.
    pub(super) fn of(&self, host: HostId, rng: &mut StdRng) -> Self {
        let is_member = self.has_members && host != 0 && rng.random_ratio(3, 4);
        Self {
            host,
            is_member,
            native_routing: self.native_routing && rng.random_ratio(7, 8),
            ..self.clone()
        }
    }

    pub(super) fn site(&self) -> String {
        match self.sites.number(self.host) {
            0 => "default".to_owned(),
            number => format!("site{number}"),
        }
    }

    pub(super) fn is_gateway(&self) -> bool {
        self.sites.is_gateway(self.host)
    }
}

impl Launch {
    /// The targets on the command line: the `peers` in this site, and the gateways of the sites
    /// that it dials. A host that would only dial host 0 dials the first host of its own site.
    pub(super) fn targets(&self) -> Vec<String> {
        let Features { sites, host, .. } = &self.features;
        let mut near: Vec<HostId> = self
            .peers
            .iter()
            .copied()
            .filter(|peer| !sites.are_apart(*host, *peer))
            .collect();
        if near.is_empty() && !sites.is_first(*host) {
            near.push(sites.of(*host).hosts.start);
        }
        near.into_iter()
            .map(|peer| self.address(peer).to_string())
            .chain(self.gateway_targets())
            .collect()
    }

    pub(super) fn gateway_targets(&self) -> impl Iterator<Item = String> {
        let Features { sites, host, .. } = &self.features;
        let addresses = sites
            .dialled_by(*host)
            .filter_map(|gateway| sites.public_address(gateway, self.ipv6));
        addresses.map(|address| Target::quic(SocketAddr::new(address, DEFAULT_PORT)).to_string())
    }

    /// The content of the secret file.
    pub(super) fn keyring(&self) -> Keyring {
        match (self.secret, self.features.is_member) {
            (false, _) => Keyring::OPEN,
            (true, false) => Keyring::new(ClusterKey::Secret(SECRET)),
            (true, true) => Keyring::new(ClusterKey::Public(*self.identity(SECRET).signing_key())),
        }
    }

    pub(super) fn container_ipv6(&self) -> Option<Ipv6Addresses> {
        let prefix = ipnet::Ipv6Net::new_assert(CONTAINER_PREFIX, 96);
        self.features.container_ipv6.then_some(Ipv6Addresses {
            prefix,
            range: self.range,
        })
    }

    /// All addresses that a container with this IPv4 address must get, with their prefix lengths.
    pub(super) fn container_addresses(&self, address: Ipv4Addr) -> Vec<String> {
        let length = self.range.prefix_len();
        let ipv6 = Ipv6Addr::from_bits(CONTAINER_PREFIX.to_bits() | u128::from(address.to_bits()));
        let ipv6 = self
            .features
            .container_ipv6
            .then(|| format!("{ipv6}/{}", 96 + length));
        std::iter::once(format!("{address}/{length}"))
            .chain(ipv6)
            .collect()
    }
}
