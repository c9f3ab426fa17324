//! The entries that announce and approve subnets.

use std::net::IpAddr;

use ipnet::IpNet;
use weft_gossip::schema::{Schema, Unreadable};
use weft_gossip::{PeerName, RecordEntry};
use weft_schema::{Kind, record as wire};

/// A subnet in the ID of an entry: its first address and its prefix length.
pub type SubnetId = (IpAddr, u8);

/// Returns the ID of a subnet.
#[must_use]
pub fn id_of(subnet: IpNet) -> SubnetId {
    (subnet.network(), subnet.prefix_len())
}

/// Returns the subnet with this ID; `None` if the length is impossible or host bits are set.
pub(super) fn subnet_of((address, length): SubnetId) -> Option<IpNet> {
    IpNet::new(address, length).ok().filter(|subnet| subnet.network() == address)
}

/// A record entry: its router forwards packets to this subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoutedSubnet {
    /// Whether the router's NIC in the subnet is down, so that any other announcer is better.
    pub is_cut_off: bool,
}

impl RecordEntry for RoutedSubnet {
    const KIND: u16 = Kind::RoutedSubnet as u16;
    type Id = SubnetId;
}

impl Schema for RoutedSubnet {
    type Wire = wire::RoutedSubnet;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire { is_cut_off: self.is_cut_off }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self { is_cut_off: wire.is_cut_off })
    }
}

/// A cluster entry: this router may announce this subnet. An admin needs none.
#[derive(Debug)]
pub struct RouteApproval;

impl RecordEntry for RouteApproval {
    const KIND: u16 = Kind::RouteApproval as u16;
    type Id = (PeerName, SubnetId);
}

weft_gossip::empty_schema!(RouteApproval);
