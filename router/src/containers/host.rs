//! Local addresses that are not part of an attachment: the host's own bridge addresses, and
//! *leases*. A lease is an address allocated through `weft-ipam` for a container that another CNI
//! plugin connects.
//!
//! `HostState::listed` uses the word in the wider sense of `leases.rs`: any address in use here.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

use ipnet::Ipv4Net;
use weft_api::{CniLease, DockerNetwork, StoppedContainer};
use weft_fastpath::MacAddr;
use weft_gossip::PeerName;
use weft_ipam::arbiter::LeaseList;

use super::arguments::{assignable, optional};
use super::assign;
use crate::api::Failure;
use crate::config::Settings;
use crate::peers::addresses::Addresses;

/// The allocation id of the host's own address. Container ids never begin with a slash, so it
/// cannot collide.
pub(super) const EXPOSE_ID: &str = "/expose";

/// The persistent state of the host itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostState {
    /// The addresses of the host itself on the bridge, with their prefix lengths.
    pub exposed: Vec<Ipv4Net>,
    /// Whether containers may reach external networks. Enabled by attaching a pod,
    /// `weft cni install` or `weft expose`.
    pub outward: bool,
    /// Whether the host refuses new connections from the bridge, although `outward` or a pod would
    /// open it. Set by `weft hide`, and when external access was enabled only for VIPs or Podman.
    pub is_hidden: bool,
    /// The CNI network of each lease, by allocation id.
    pub leases: BTreeMap<String, String>,
    /// Every address in use on this host, as the record lists it.
    pub listed: LeaseList,
    /// The bridge addresses that were given up as duplicates, until each has a replacement.
    pub to_replace: Vec<Ipv4Net>,
    /// The bridge addresses that have the prefix of an earlier range, until they have followed the
    /// present one.
    pub outdated: Vec<Ipv4Net>,
    /// Whether Docker had a Weft network when `weft-docker` last reported. The plugin is then
    /// expected after a reboot.
    pub has_docker_networks: bool,
    /// Docker's Weft networks by their short IDs, as `weft-docker` last reported them.
    pub docker_networks: BTreeMap<String, DockerNetwork>,
    /// The containers that get their addresses again, in the order in which they stopped.
    pub stopped: Vec<StoppedContainer>,
    /// The cluster's MTU in bytes; `None` until the router has been a member without `--mtu`.
    pub mtu: Option<u32>,
    /// The kernel boot id at the time the leases were granted, used to detect a reboot.
    pub(crate) boot: Option<String>,
    /// The MAC address that the bridge had before this host lost its identity key. It is derived
    /// from the old peer name, so `recovery.rs` finds the old record by it.
    pub(crate) former_bridge_mac: Option<MacAddr>,
}

impl HostState {
    /// Remembers the bridge's MAC address if another identity than `me` has set it.
    pub(crate) fn note_bridge(&mut self, found: Option<MacAddr>, me: PeerName) {
        if found.is_some_and(|mac| mac != MacAddr::from_peer(me.as_u64())) {
            self.former_bridge_mac = found;
        }
    }

    /// Returns the host's address on the bridge, which is the gateway of containers.
    pub(crate) fn gateway(&self) -> Option<Ipv4Addr> {
        self.exposed.first().map(Ipv4Net::addr)
    }

    /// Whether containers reach external networks through this host.
    pub(crate) fn is_gateway(&self) -> bool {
        self.outward && !self.exposed.is_empty()
    }

    /// Marks the bridge addresses of the previous run's range, if that is not the present one.
    pub(crate) fn note_range(&mut self, previous: Ipv4Net, settings: &Settings) {
        if settings.range != Some(previous) {
            let of_previous = self.exposed.iter().filter(|net| net.trunc() == previous);
            self.outdated.extend(of_previous);
        }
    }

    /// Gives the outdated bridge addresses the prefix of the range, or removes those outside it.
    /// One stays as it is while it is the gateway for any of the `local` containers' addresses.
    pub(crate) fn follow_range(
        &mut self,
        local: &[Ipv4Net],
        addresses: &mut Addresses,
        settings: &Settings,
        now: Instant,
    ) {
        let is_current = |net: &Ipv4Net| settings.range.is_some_and(|range| range.contains(net));
        for old in std::mem::take(&mut self.outdated) {
            if local
                .iter()
                .any(|net| old.contains(net) && !is_current(net))
            {
                self.outdated.push(old);
                continue;
            }
            if let Some(at) = self.exposed.iter().position(|net| *net == old) {
                if is_current(&old.addr().into()) {
                    self.exposed[at] = settings.with_length(&[old.addr()])[0];
                } else {
                    tracing::info!(address = %old, "removed the bridge address of a former range");
                    self.exposed.remove(at);
                    addresses.release(EXPOSE_ID, Some(old.addr()), now);
                }
            }
            if self.lacks_address_in_range(settings) {
                self.outdated.push(old);
            }
        }
    }

    pub(super) fn has(&self, address: IpAddr) -> bool {
        self.exposed.iter().any(|net| net.addr() == address)
    }

    /// Returns the host's bridge address within `network`. After the range has changed, the host
    /// has an address in both the old and the new range.
    pub(crate) fn address_in(&self, network: Ipv4Net) -> Option<Ipv4Addr> {
        self.exposed
            .iter()
            .map(Ipv4Net::addr)
            .find(|address| network.contains(address))
    }

    /// Whether the host has no address in the range, so that a new container would have no gateway.
    pub(crate) fn lacks_address_in_range(&self, settings: &Settings) -> bool {
        settings
            .range
            .is_some_and(|range| self.address_in(range).is_none())
    }

    pub(super) fn uses(&self, id: &str) -> bool {
        id == EXPOSE_ID && !self.exposed.is_empty()
    }

    /// Registers the host's saved addresses with the allocator.
    pub(super) fn adopt(&self, addresses: &mut Addresses, now: Instant) {
        for net in &self.exposed {
            addresses.adopt(EXPOSE_ID, net.addr(), now);
        }
    }

    /// Allocates a bridge address for the host in the current range, unless it has one or IPAM is
    /// off. Unlike [`Self::expose`], this allocates even if the host has an address from an earlier
    /// range.
    pub(crate) fn get_address_in_range(
        &mut self,
        addresses: &mut Addresses,
        settings: &Settings,
        now: Instant,
    ) -> Result<(), Failure> {
        if self.lacks_address_in_range(settings) {
            self.exposed
                .extend(assign(addresses, EXPOSE_ID, &[], None, settings, now)?);
        }
        Ok(())
    }

    /// Adds the `wanted` address to the bridge, or allocates one if the host has none. Enables
    /// external access.
    pub(crate) fn expose(
        &mut self,
        wanted: Option<Ipv4Net>,
        addresses: &mut Addresses,
        settings: &Settings,
        now: Instant,
    ) -> Result<(), Failure> {
        let is_missing = match wanted {
            Some(wanted) => !self.exposed.contains(&wanted),
            None => self.exposed.is_empty(),
        };
        if is_missing {
            let assigned = assign(addresses, EXPOSE_ID, wanted.as_slice(), None, settings, now)?;
            self.exposed.extend(assigned);
        }
        self.outward = true;
        self.is_hidden = false;
        Ok(())
    }

    /// Removes every address but `kept` from the bridge.
    ///
    /// If a container still uses the host as its gateway (`is_in_use`), the addresses stay
    /// allocated. Releasing them would send that container's external traffic to the next owner of
    /// the gateway address.
    pub(crate) fn keep_only(
        &mut self,
        kept: Option<Ipv4Addr>,
        is_in_use: bool,
        addresses: &mut Addresses,
        now: Instant,
    ) {
        self.to_replace.clear();
        for net in self.exposed.extract_if(.., |net| Some(net.addr()) != kept) {
            if !is_in_use {
                addresses.release(EXPOSE_ID, Some(net.addr()), now);
            }
        }
    }

    /// Allocates an address for a container whose interface another CNI plugin creates.
    pub(crate) fn lease(
        &mut self,
        lease: &CniLease,
        addresses: &mut Addresses,
        settings: &Settings,
        now: Instant,
    ) -> Result<Vec<Ipv4Net>, Failure> {
        // A lease needs IPAM. Without it, `assign` would accept any requested address.
        addresses.allocator()?;
        let within = optional(lease.subnet.as_deref())?.map(|subnet| subnet.trunc());
        let wanted = lease.address.as_deref().map(assignable).transpose()?;
        let wanted = settings.with_length(wanted.map(|net| net.addr()).as_slice());
        let id = lease.name.lease_id();
        let given = assign(addresses, &id, &wanted, within, settings, now)?;
        self.leases.insert(id, lease.network.clone());
        Ok(given)
    }

    /// Releases the leases for which `chosen(id, network)` returns true, and returns their ids.
    pub(crate) fn end_leases(
        &mut self,
        chosen: impl Fn(&str, &str) -> bool,
        addresses: &mut Addresses,
        now: Instant,
    ) -> Vec<String> {
        let ended: Vec<String> = self
            .leases
            .extract_if(.., |id, network| chosen(id, network))
            .map(|(id, _)| id)
            .collect();
        for id in &ended {
            addresses.release(id, None, now);
        }
        ended
    }

    /// Releases all leases if the host has rebooted, since their containers are gone without having
    /// released them.
    pub(super) fn end_leases_of_last_boot(
        &mut self,
        boot: Option<&String>,
        addresses: &mut Addresses,
        now: Instant,
    ) {
        let Some(boot) = boot else { return };
        let last = self.boot.replace(boot.clone());
        if last.is_some_and(|last| last != *boot) {
            for id in self.end_leases(|_, _| true, addresses, now) {
                tracing::info!(
                    id,
                    "released the container's leased addresses after a host reboot"
                );
            }
        }
    }
}
