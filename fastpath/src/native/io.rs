//! Looks up the NIC for native routing, and writes the nftables rules.

use std::collections::BTreeSet;

use ipnet::{IpNet, Ipv4Net};
use netlink_packet_route::link::LinkLayerType;
use weft_nftables::{Connection, Session, Table, TableChange, TableId};

use super::{NativeRouting, Nic, Redirects};
use crate::MacAddr;
use crate::error::Error;
use crate::io::netlink::{Kernel, all};
use crate::io::sys;
use crate::link::io::observe::{address_of, mac_of};
use crate::names::BridgeName;
use crate::native;

/// Reads and writes the nftables rules for native routing.
pub struct NativePath {
    bridge: BridgeName,
    pub(crate) kernel: Kernel,
    rules: Connection,
    /// The interfaces in the rules, while these are known to be in the desired state.
    written: Option<Redirects>,
}

impl NativePath {
    pub(crate) fn open(bridge: BridgeName, kernel: Kernel, session: &Session) -> Self {
        Self {
            rules: session.connect(native::table_id(&bridge)),
            written: None,
            kernel,
            bridge,
        }
    }

    pub(crate) fn table_id(&self) -> &TableId {
        self.rules.table_id()
    }

    /// Brings the rules to the desired state, and returns the NIC that they use. The sleeve port
    /// and the VXLAN device must exist, so call [`crate::Fastpath::converge`] first.
    ///
    /// # Errors
    /// Fails if the NIC does not exist, is not Ethernet or has no IPv4 address. The rules are then
    /// removed, and VXLAN carries all traffic. Also fails if the kernel rejects the rules.
    pub async fn converge(&mut self, desired: &NativeRouting) -> Result<Nic, Error> {
        self.written = None;
        let (index, nic) = match self.nic(&desired.interface).await {
            Ok(found) => found,
            Err(error) => {
                // Remove the old rules, which would keep forwarding to an unusable NIC. Traffic
                // falls back to VXLAN.
                self.remove()?;
                return Err(error);
            }
        };
        let redirects = self.redirects(index, &nic)?;
        let table = desired.table(&self.bridge, redirects);
        let summary = desired.to_string();
        self.rules
            .converge(|found| Table::plan(Some(&table), found, native::WHAT, &summary))?;
        self.written = Some(redirects);
        Ok(nic)
    }

    /// Writes the difference between two states, which may omit the peers that have not changed
    /// since the last write. Returns the NIC, or `None` if the caller must fall back to
    /// [`Self::converge`]. Any error also gives `None`, and `converge` reports it if it persists.
    pub async fn update(&mut self, before: &NativeRouting, after: &NativeRouting) -> Option<Nic> {
        let written = self.written.take()?;
        let (index, nic) = self.nic(&after.interface).await.ok()?;
        if self.redirects(index, &nic).ok()? != written {
            self.rules.forget();
        }
        if !self.rules.is_unchanged().ok()? {
            return None;
        }
        // Removing a neighbour needs the full state: an omitted peer may have the same MAC address.
        if !before.neighbours.is_subset(&after.neighbours) {
            return None;
        }
        self.rules.apply(&before.changes_to(after)).ok()?;
        self.written = Some(written);
        Some(nic)
    }

    /// Notes that a VXLAN device or the sleeve port has changed. The kernel may delete a chain
    /// together with its device, which the cached table would not show.
    pub fn uplinks_changed(&mut self) {
        self.rules.forget();
    }

    /// Returns the changes that [`Self::converge`] would make, without applying them. If `desired`
    /// is `None`, plans the removal of the rules.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Self::converge`].
    pub async fn plan(&self, desired: Option<&NativeRouting>) -> Result<Vec<TableChange>, Error> {
        let found = match self.rules.observe() {
            Ok((_, state)) => state.table,
            Err(_) if desired.is_none() => None, // Without nf_tables there are no rules to remove.
            Err(error) => return Err(error.into()),
        };
        let found = found.as_ref();
        let Some(desired) = desired else {
            return Ok(Table::plan_removal(found, native::WHAT));
        };
        let (index, nic) = self.nic(&desired.interface).await?;
        let table = desired.table(&self.bridge, self.redirects(index, &nic)?);
        let summary = desired.to_string();
        Ok(Table::plan(Some(&table), found, native::WHAT, &summary))
    }

    /// Removes the rules; returns whether there were any.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request.
    pub fn remove(&mut self) -> Result<bool, Error> {
        self.written = None;
        Ok(self.rules.remove()?)
    }

    /// Returns the MAC addresses from which the kernel currently accepts natively routed packets.
    #[must_use]
    pub fn neighbours(&self) -> BTreeSet<MacAddr> {
        let found = self.rules.observe().ok().and_then(|(_, state)| state.table);
        found.as_ref().map(native::neighbours).unwrap_or_default()
    }

    fn redirects(&self, index: u32, nic: &Nic) -> Result<Redirects, Error> {
        let capture = self.bridge.capture();
        let found = sys::index(self.kernel.socket()?, &capture);
        let capture = found.map_err(|error| Error::kernel(capture, "look up", &error))?;
        Ok(Redirects {
            nic: index,
            nic_mac: nic.mac,
            capture,
        })
    }

    /// Reads the index, the MAC address and the subnets of an interface.
    async fn nic(&self, name: &str) -> Result<(u32, Nic), Error> {
        let refused = |cause: &str| Error::refused(format!("interface {name}"), cause);
        let link = self
            .kernel
            .link(name)
            .await?
            .ok_or_else(|| refused("it does not exist"))?;
        let mac = mac_of(&link).filter(|_| link.header.link_layer_type == LinkLayerType::Ether);
        let mac = mac.ok_or_else(|| refused("it is not an Ethernet interface"))?;
        let index = link.header.index;
        let dump = || {
            self.kernel
                .handle
                .address()
                .dump()
                .match_ifindex(index)
                .execute()
        };
        let addresses = all("addresses", "list", dump).await?;
        let subnets: BTreeSet<Ipv4Net> = addresses
            .iter()
            .filter_map(address_of)
            .filter_map(subnet)
            .collect();
        if subnets.is_empty() {
            return Err(refused("it has no IPv4 address"));
        }
        Ok((index, Nic { mac, subnets }))
    }
}

/// The subnet of an IPv4 address.
fn subnet(address: IpNet) -> Option<Ipv4Net> {
    match address {
        IpNet::V4(net) => Some(net.trunc()),
        IpNet::V6(_) => None,
    }
}
