//! Discovers the secondary interfaces of our containers: those besides the Weft link, through which
//! traffic could bypass network policies.
//!
//! The kernel assigns an ID (nsid) to the namespace of each veth peer, and can dump addresses by
//! nsid. So discovery needs neither `setns` nor a namespace descriptor, which would keep the
//! namespace alive.

mod gateway;
mod settled;
mod sole;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_core::NLM_F_DUMP;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};

use super::secondary::{BridgePort, SecondaryInterface, SecondaryInterfaces};
use crate::error::Error;
use crate::io::netlink::{Kernel, retry_while_busy};
use crate::link::Owner;
use crate::link::io::observe::{self, Observed};
use crate::names::{BridgeName, GATEWAY_BRIDGE, Role};
use crate::vip::io::vip_mark;
use gateway::GatewayPorts;
use settled::Settled;
use sole::SoleLinks;

/// The index of `lo` in every namespace.
const LOOPBACK: u32 = 1;
/// Limits both the addresses recorded per interface and the number of non-veth interfaces reported,
/// because a container can create any number of either.
const LIMIT: usize = 8;

/// The interface on which kube-proxy keeps the address of every service, in IPVS mode.
const IPVS_INTERFACE: &str = "kube-ipvs0";

/// Addresses by the index of their interface.
type Addresses = BTreeMap<u32, Vec<IpNet>>;

/// Discovers the secondary interfaces of containers.
pub struct InterfaceDiscovery {
    bridge: BridgeName,
    pub(crate) kernel: Kernel,
    /// The namespace IDs (nsids) of attached containers. An ID is removed once no veth links that
    /// namespace to the host.
    namespaces: BTreeSet<i32>,
    gateway: GatewayPorts,
    sole: SoleLinks,
    settled: Settled,
    /// Whether to scan again soon. The host gets no notification when an address is added inside a
    /// container.
    pub is_due: bool,
}

impl InterfaceDiscovery {
    pub(crate) fn open(bridge: BridgeName) -> Result<Self, Error> {
        Ok(Self {
            bridge,
            kernel: Kernel::strict()?,
            namespaces: BTreeSet::new(),
            gateway: GatewayPorts::default(),
            sole: SoleLinks::default(),
            settled: Settled::new(),
            is_due: false,
        })
    }

    /// Records the namespace ID of a newly attached container, so that it is still scanned if it
    /// deletes its Weft veth.
    pub(crate) fn note(&mut self, namespace: Option<i32>) {
        self.namespaces.extend(namespace);
    }

    /// Returns the secondary interfaces of all containers. Addresses inside the containers are
    /// dumped only if `inside` is true, or to pin a new port on Docker's gateway bridge. Without
    /// `inside`, only the host-side interfaces and the ports on that bridge are returned. The
    /// host's interfaces are read unless they have just been `observed`.
    ///
    /// # Errors
    /// Fails if the interfaces or addresses of the host cannot be dumped.
    pub async fn scan(
        &mut self,
        inside: bool,
        observed: Option<Observed>,
    ) -> Result<SecondaryInterfaces, Error> {
        let host = match observed {
            Some(observed) => observed,
            None => observe::interfaces(&self.kernel).await?,
        };
        self.sole = SoleLinks {
            linked: host.seen.values().filter_map(|one| one.namespace).collect(),
            settling: std::mem::take(&mut self.sole.settling),
            ..SoleLinks::default()
        };
        let veths = self.host_veths_by_namespace(&host);
        self.namespaces = veths.keys().copied().collect();
        self.settled
            .retain(|namespace, _| inside && veths.contains_key(namespace));

        let mut found = SecondaryInterfaces::default();
        let mut attached = BTreeSet::new();
        for (namespace, veths) in &veths {
            for &veth in veths {
                if self.is_ours(&host, veth) {
                    attached.insert(*namespace);
                } else {
                    found.ingress.insert(veth.clone());
                }
            }
        }
        // Only containers are on Docker's gateway bridge, so all of it is blocked from the mesh
        // ports.
        if host.seen.contains_key(GATEWAY_BRIDGE) {
            found.ingress.insert(GATEWAY_BRIDGE.to_owned());
        }
        self.is_due |= self.gateway.update(&self.kernel, &host, &attached).await?;
        found.gateway_bridge = self.gateway.bridge();

        let mut networks = None;
        if inside {
            let of_host = addresses(&self.kernel, None).await?;
            found.host_addresses = own_addresses(&host, &of_host).collect();
            networks = Some(of_host);
        }
        for (namespace, veths) in veths {
            let pinned = veths
                .iter()
                .filter_map(|veth| self.gateway.port(&host, veth));
            let mut others: Vec<_> = pinned.map(SecondaryInterface::Bridged).collect();
            if let Some(networks) = &networks {
                match self.addresses_inside(&host, namespace, &veths).await {
                    Ok(addresses) => others.extend(self.others(&host, networks, &veths, addresses)),
                    Err(error) => {
                        let which = format!("any other interface ({error})");
                        others.push(SecondaryInterface::Unenforced(which));
                    }
                }
            }
            if let [only] = veths[..]
                && others.is_empty()
                && self.is_ours(&host, only)
            {
                self.sole.links.insert(host.seen[only].index, namespace);
            }
            self.add_container(&mut found, &host, veths, &others);
        }
        let plain = host.seen.keys().filter(|name| {
            is_bridge_of_runtime(name) && found.bridges.values().all(|used| !used.contains(*name))
        });
        found.plain_bridges = plain.cloned().collect();
        if let Some(networks) = &networks {
            let bridges = found.plain_bridges.iter();
            let own = bridges.flat_map(|bridge| subnets(&host, networks, bridge));
            found.plain_networks = own.map(|own| own.trunc()).collect();
        }
        self.sole.has_looked_inside = inside;
        Ok(found)
    }

    /// Returns all host veths of each namespace that has or had a Weft link, by its nsid.
    fn host_veths_by_namespace<'a>(&self, host: &'a Observed) -> BTreeMap<i32, Vec<&'a String>> {
        let mut veths = BTreeMap::<i32, Vec<&String>>::new();
        for (name, seen) in &host.seen {
            if let Some(namespace) = seen.namespace {
                veths.entry(namespace).or_default().push(name);
            }
        }
        veths.retain(|namespace, veths| {
            self.namespaces.contains(namespace) || veths.iter().any(|veth| self.is_ours(host, veth))
        });
        veths
    }

    /// Lists the `others` interfaces of a container under each of its Weft links. If it has several
    /// Weft links, each also lists the remaining ones as secondary.
    fn add_container(
        &self,
        found: &mut SecondaryInterfaces,
        host: &Observed,
        veths: Vec<&String>,
        others: &[SecondaryInterface],
    ) {
        let (ours, foreign): (Vec<&String>, Vec<_>) =
            veths.into_iter().partition(|veth| self.is_ours(host, veth));
        let bridges: BTreeSet<_> = foreign
            .iter()
            .filter_map(|veth| host.actual.links[*veth].bridge.clone())
            .collect();
        for &veth in &ours {
            if !bridges.is_empty() {
                found.bridges.insert(veth.clone(), bridges.clone());
            }
            let siblings = ours.iter().copied().filter(|other| *other != veth);
            let mut all = others.to_vec();
            all.extend(siblings.cloned().map(SecondaryInterface::Weft));
            if !all.is_empty() {
                found.containers.insert(veth.clone(), all);
            }
        }
    }

    fn is_ours(&self, host: &Observed, veth: &str) -> bool {
        let Owner::Ours(mark) = &host.actual.links[veth].owner else {
            return false;
        };
        mark.bridge == self.bridge && matches!(mark.role, Role::Container(_))
    }

    /// Returns the secondary interfaces of one container, except its port on the gateway bridge,
    /// given its host veths, its addresses (`inside`) and those of the host (`networks`).
    fn others(
        &self,
        host: &Observed,
        networks: &Addresses,
        veths: &[&String],
        mut inside: Addresses,
    ) -> Vec<SecondaryInterface> {
        let mut others = Vec::new();
        for veth in veths {
            let addresses = match host.seen[*veth].below {
                Some(peer) => inside.remove(&peer).unwrap_or_default(),
                None => Vec::new(),
            };
            if !self.is_ours(host, veth) {
                match bridge_port(host, networks, veth, &addresses) {
                    // `scan` has already listed this port, with its pinned addresses.
                    Ok(port) if port.bridge == GATEWAY_BRIDGE => {}
                    Ok(port) => others.push(SecondaryInterface::Bridged(port)),
                    Err(reason) => {
                        others.push(SecondaryInterface::Unenforced(format!(
                            "its link to {veth} ({reason})"
                        )));
                    }
                }
            }
        }

        // The remaining interfaces have no veth on this host.
        inside.remove(&LOOPBACK);
        for address in inside
            .values()
            .filter_map(|addresses| addresses.first())
            .take(LIMIT)
        {
            others.push(SecondaryInterface::Unenforced(format!(
                "its interface with {} (not on a bridge of this host)",
                address.addr()
            )));
        }
        others
    }
}

/// Whether Docker or Podman gives this name to the bridge of one of its networks. The containers
/// there have this host as their gateway, which the machines on any other bridge need not have.
fn is_bridge_of_runtime(name: &str) -> bool {
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    let is_number = |number: &str| number.parse::<u32>().is_ok();
    name == "docker0"
        || name.strip_prefix("br-").is_some_and(is_id)
        || name.strip_prefix("podman").is_some_and(is_number)
}

/// Dumps the addresses in the namespace with this nsid, or those of the host without its VIPs.
async fn addresses(kernel: &Kernel, namespace: Option<i32>) -> Result<Addresses, Error> {
    let mut request = AddressMessage::default();
    request
        .attributes
        .extend(namespace.map(AddressAttribute::TargetNetNsId));
    let dump = || kernel.send(RouteNetlinkMessage::GetAddress(request.clone()), NLM_F_DUMP);
    let mut found = Addresses::new();
    for answer in retry_while_busy("addresses", "list", dump).await? {
        if let RouteNetlinkMessage::NewAddress(message) = answer
            && (namespace.is_some() || vip_mark(&message).is_none())
        {
            found
                .entry(message.header.index)
                .or_default()
                .extend(observe::address_of(&message));
        }
    }
    Ok(found)
}

/// Returns the bridge port for a host veth, or the reason why policies cannot be enforced on it.
fn bridge_port(
    host: &Observed,
    networks: &Addresses,
    veth: &str,
    addresses: &[IpNet],
) -> Result<BridgePort, String> {
    let bridge = host.actual.links[veth]
        .bridge
        .clone()
        .ok_or("not on a bridge")?;
    let networks = subnets(host, networks, &bridge);
    if networks.is_empty() {
        return Err(format!("this host has no address on {bridge}"));
    }
    // Traffic between two ports of a bridge reaches the policy rules only through `br_netfilter`.
    for network in &networks {
        let setting = if network.addr().is_ipv4() {
            "bridge-nf-call-iptables"
        } else {
            "bridge-nf-call-ip6tables"
        };
        if !std::fs::read(format!("/proc/sys/net/bridge/{setting}"))
            .is_ok_and(|value| value.starts_with(b"1"))
        {
            return Err(format!("sysctl net.bridge.{setting} is not set to 1"));
        }
    }
    Ok(BridgePort {
        bridge,
        host_veth: veth.to_owned(),
        addresses: within(&networks, addresses),
        pinned_mac: None,
    })
}

/// Returns the addresses at which others reach the host itself.
fn own_addresses(host: &Observed, networks: &Addresses) -> impl Iterator<Item = IpNet> {
    let interfaces = host.seen.keys().filter(|name| *name != IPVS_INTERFACE);
    interfaces
        .flat_map(|name| subnets(host, networks, name))
        .filter(|net| !net.addr().is_loopback())
}

/// Returns the host's addresses on a bridge or any other interface, except IPv6 link-local ones.
fn subnets(host: &Observed, networks: &Addresses, bridge: &str) -> Vec<IpNet> {
    let all = host
        .seen
        .get(bridge)
        .and_then(|seen| networks.get(&seen.index))
        .into_iter()
        .flatten();
    all.copied()
        .filter(|net| !matches!(net, IpNet::V6(six) if six.addr().is_unicast_link_local()))
        .collect()
}

/// Returns a container's addresses within the `subnets` of a bridge. If others counted, a container
/// could claim any address and have its own policies applied to that address.
fn within(subnets: &[IpNet], addresses: &[IpNet]) -> BTreeSet<IpAddr> {
    let fits = |address: &IpAddr| {
        subnets
            .iter()
            .any(|net| net.contains(address) && net.addr() != *address)
    };
    addresses
        .iter()
        .map(IpNet::addr)
        .filter(fits)
        .take(LIMIT)
        .collect()
}
