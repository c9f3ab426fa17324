//! Reads the host's NICs, and reconciles the VIP addresses on them and the routes to the VIPs'
//! owners.

mod bound;
mod sockets;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressFlags, AddressMessage, AddressScope,
};
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkLayerType};

use super::{DesiredVips, IpVersion, LanNic, Nics, OwnedVip, VipOwner};
use crate::error::Error;
use crate::io::netlink::{Kernel, all, ask};
use crate::io::settings;
use crate::link::change::Change;
use crate::link::io::apply;
use crate::link::io::observe::{address_of, mac_of, name_of};
use crate::names::{BridgeName, GROUP};
use crate::pipeline::{MARKS_OF_EGRESS, marks_of};
use crate::routing::io::RouteSet;
use crate::routing::{Owner, Target, marked};
use crate::tracked::{Object, Step, Tracked};

pub use bound::bound_ports;
pub use sockets::{Listener, VipSockets};

/// The valid lifetime of a VIP address in seconds: short if the VIP depends on the router, and long
/// otherwise.
const SHORT_LIFE: u32 = 3;
const LONG_LIFE: u32 = 300;

/// Manages the VIP addresses and routes of one bridge. The nftables rules are written by the
/// firewall.
pub struct VipKeeper {
    bridge: BridgeName,
    pub(crate) kernel: Kernel,
    routes: RouteSet,
    /// Whether the kernel is known to have no VIPs or egress routes of this bridge.
    is_clean: bool,
}

impl VipKeeper {
    pub(crate) fn new(bridge: BridgeName, kernel: Kernel) -> Self {
        Self {
            routes: RouteSet::new(&bridge, Owner::Marks(marks_of(&bridge))),
            bridge,
            kernel,
            is_clean: false,
        }
    }

    /// Reads the host's NICs.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn nics(&self) -> Result<Nics, Error> {
        let handle = &self.kernel.handle;
        let links = self.kernel.links().await?;
        let addresses = all("addresses", "list", || handle.address().dump().execute()).await?;

        let mut nics = BTreeMap::new();
        for link in &links {
            let flags = link.header.flags;
            let is_ethernet = link.header.link_layer_type == LinkLayerType::Ether
                && !flags.contains(LinkFlags::NoArp);
            if is_ethernet
                && !link.attributes.contains(&LinkAttribute::Group(GROUP))
                && let Some(name) = name_of(link)
            {
                let nic = LanNic {
                    index: link.header.index,
                    mac: mac_of(link).unwrap_or_default(),
                    has_carrier: flags.contains(LinkFlags::LowerUp),
                    ..LanNic::default()
                };
                nics.insert(nic.index, (name, nic));
            }
        }
        for message in addresses
            .iter()
            .filter(|message| message.header.scope == AddressScope::Universe)
        {
            let Some(((_, nic), address)) =
                nics.get_mut(&message.header.index).zip(address_of(message))
            else {
                continue;
            };
            if vip_mark(message) == Some(marks_of(&self.bridge)) {
                nic.vips.insert(address.addr());
            } else {
                nic.addresses.insert(address);
            }
        }

        let setting = |path| settings::read::<i32>(path);
        // The kernel applies the higher of `all` and the interface's own value.
        let rp_filter =
            setting("net/ipv4/conf/all/rp_filter").max(setting("net/ipv4/conf/default/rp_filter"));
        Ok(Nics {
            all: nics.into_values().collect(),
            can_forward6: settings::is_router(true)
                || setting("net/ipv6/conf/all/force_forwarding").is_some(),
            has_strict_filter: rp_filter == Some(1),
        })
    }

    /// Reconciles the VIP addresses and routes. If `vips.is_watched`, returns the state of the NICs
    /// before the changes.
    ///
    /// # Errors
    /// Returns the first change that the kernel rejected. The other changes were still attempted.
    pub async fn converge(&mut self, vips: &DesiredVips) -> Result<Option<Nics>, Error> {
        if self.is_clean && !vips.is_watched {
            return Ok(None);
        }
        self.is_clean = false;
        let nics = self.nics().await?;
        let mut results = vec![self.renew(vips, |_| true).await];
        for step in desired(vips, &nics).difference(observed(&nics)) {
            if let Step::Remove(Vip { address, nic }) = step {
                let remove = Change::RemoveAddress {
                    link: nic,
                    address: address.into(),
                };
                results.push(apply::apply(&self.kernel, &remove).await);
            }
        }

        let mut routes = Vec::new();
        for (mark, (source, egress)) in super::egress::marked(vips, &self.bridge) {
            let target = match egress.owner {
                VipOwner::Here => Target::Throw,
                VipOwner::At(owner) => Target::Via(owner),
                VipOwner::None => Target::BlackHole,
            };
            routes.extend(marked(mark, source.version() == IpVersion::V4, target));
        }
        for (mac, mark) in super::return_path::marked(vips, &self.bridge) {
            for &entrance in &vips.return_path.entrances[&mac] {
                routes.extend(marked(mark, entrance.is_ipv4(), Target::Via(entrance)));
            }
        }
        self.routes.keeps_obsolete = vips.inherits_return_path();
        results.push(self.routes.converge(&self.kernel, routes).await);

        results.into_iter().collect::<Result<(), _>>()?;
        self.is_clean = !vips.is_watched;
        Ok(vips.is_watched.then_some(nics))
    }

    /// Describes the addresses, routes and routing rules that the router would change.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn plan(&self, vips: &DesiredVips) -> Result<Vec<String>, Error> {
        let nics = self.nics().await?;
        let mut lines = desired(vips, &nics).plan(observed(&nics));
        lines.extend(self.routes.plan(&self.kernel).await?);
        Ok(lines)
    }

    /// Adds or renews the VIPs selected by `chosen`. A VIP with `needs_router` must be renewed
    /// every second.
    ///
    /// # Errors
    /// Fails at once on a timeout. If the kernel rejects an address, the others are still renewed.
    pub async fn renew(
        &self,
        vips: &DesiredVips,
        chosen: fn(&OwnedVip) -> bool,
    ) -> Result<(), Error> {
        let mut results = Vec::new();
        for (address, owned) in vips.owned.iter().filter(|(_, owned)| chosen(owned)) {
            let message = RouteNetlinkMessage::NewAddress(self.vip_message(*address, *owned));
            let request = self
                .kernel
                .send(message, NLM_F_CREATE | NLM_F_REPLACE | NLM_F_ACK);
            let result = ask(&format!("address {address}"), "add", request).await;
            if let Err(timeout @ Error::Timeout { .. }) = result {
                return Err(timeout);
            }
            results.push(result.map(drop));
        }
        results.into_iter().collect()
    }

    /// Builds the netlink message that adds a VIP. The address is deprecated (preferred lifetime
    /// 0), so the host does not use it as a source address. Its metric does not affect routing, and
    /// only identifies it as Weft's.
    fn vip_message(&self, address: IpAddr, owned: OwnedVip) -> AddressMessage {
        let mut life = AddressCacheInfo::default();
        life.ifa_valid = if owned.needs_router {
            SHORT_LIFE
        } else {
            LONG_LIFE
        };
        let mut message = apply::plain_address(owned.nic, IpNet::from(address));
        message.attributes.extend([
            AddressAttribute::CacheInfo(life),
            AddressAttribute::Flags(AddressFlags::NoPrefixRoute | AddressFlags::NoDad),
            AddressAttribute::RoutePriority(marks_of(&self.bridge)),
        ]);
        message
    }
}

/// A VIP on the NIC with this name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Vip {
    address: IpAddr,
    nic: String,
}

impl Object for Vip {
    type Key = Self;

    fn key(&self) -> Self {
        self.clone()
    }
}

impl fmt::Display for Vip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VIP {} on {}", self.address, self.nic)
    }
}

fn desired(vips: &DesiredVips, nics: &Nics) -> Tracked<Vip> {
    let placed = vips.owned.iter().filter_map(|(&address, owned)| {
        let (nic, _) = nics.all.iter().find(|(_, nic)| nic.index == owned.nic)?;
        let nic = nic.clone();
        Some(Vip { address, nic })
    });
    placed.collect()
}

fn observed(nics: &Nics) -> impl Iterator<Item = Vip> {
    nics.all.iter().flat_map(|(name, nic)| {
        nic.vips.iter().map(|&address| Vip {
            address,
            nic: name.clone(),
        })
    })
}

/// Returns the metric that identifies an address as a Weft VIP, or `None` for any other address.
pub(crate) fn vip_mark(message: &AddressMessage) -> Option<u32> {
    message.attributes.iter().find_map(|attribute| {
        let AddressAttribute::RoutePriority(mark) = attribute else {
            return None;
        };
        // The second byte depends on the bridge, and the VIPs of every bridge count.
        (mark & 0xff00_ffff == MARKS_OF_EGRESS).then_some(*mark)
    })
}
