//! The entries that announce, approve and withdraw subnets.

use std::net::IpAddr;

use ipnet::IpNet;
use weft_fastpath::Reach;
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
    IpNet::new(address, length)
        .ok()
        .filter(|subnet| subnet.network() == address)
}

/// A record entry: its router forwards packets to this subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoutedSubnet {
    /// How the router's host reaches the subnet.
    pub reach: Reach,
}

impl RecordEntry for RoutedSubnet {
    const KIND: u16 = Kind::RoutedSubnet as u16;
    type Id = SubnetId;
}

impl Schema for RoutedSubnet {
    type Wire = wire::RoutedSubnet;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            is_cut_off: self.reach == Reach::CutOff,
            uses_default_route: self.reach == Reach::DefaultRoute,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let reach = match (wire.is_cut_off, wire.uses_default_route) {
            (true, _) => Reach::CutOff,
            (false, true) => Reach::DefaultRoute,
            (false, false) => Reach::Route,
        };
        Ok(Self { reach })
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

/// A cluster entry: this router's announcement of this subnet is void, even if it is an admin or is
/// gone. Deleting the approval would not do, because `weft entries renew` discards tombstones.
#[derive(Debug)]
pub struct RouteWithdrawal;

impl RecordEntry for RouteWithdrawal {
    const KIND: u16 = Kind::RouteWithdrawal as u16;
    type Id = (PeerName, SubnetId);
}

weft_gossip::empty_schema!(RouteWithdrawal);
