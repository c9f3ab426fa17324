//! Cluster entries that configure VIPs, and the record entries with which routers elect their
//! owners.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use weft_fastpath::MacAddr;
use weft_fastpath::nat::Protocol;
use weft_gossip::schema::{Schema, Unreadable};
use weft_gossip::{PeerName, RecordEntry};
use weft_schema::{Kind, record as wire};

use super::binding::FixedHost;
use super::election::{Candidate, CandidateState};
use super::ports::Ports;

/// Forwards a port of a VIP to the containers with a given name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Published {
    /// The full name of the backend containers.
    pub name: String,
    /// The destination port on the backend containers; for a range, the first.
    pub port: u16,
    /// Whether only the backends on the VIP's owner get traffic.
    pub is_local: bool,
    /// For the ports of a host, the peer to which the entry is bound ([`FixedHost`]).
    pub peer: Option<PeerName>,
}

impl RecordEntry for Published {
    const KIND: u16 = Kind::Published as u16;
    type Id = (SocketAddr, Protocol);
}

/// The same for a range of ports, or for the ports of a host.
#[derive(Debug)]
pub struct PublishedPorts(pub Published);

impl RecordEntry for PublishedPorts {
    const KIND: u16 = Kind::PublishedPorts as u16;
    type Id = Ports;
}

/// What a host says about itself while an entry or an inquiry names it in place of a VIP.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Forwarder {
    /// Why it forwards no published port.
    pub obstacle: Option<String>,
    /// Its SNAT addresses, once its kernel evaluates the policies of the backends.
    pub snat_addresses: BTreeSet<IpAddr>,
    /// The answer to each [`PortInquiry`], by its number: why the ports are not free, or an empty
    /// string.
    pub answers: BTreeMap<u64, String>,
}

impl RecordEntry for Forwarder {
    const KIND: u16 = Kind::Forwarder as u16;
    type Id = ();
}

/// Asks a host whether some of its ports are free.
#[derive(Debug)]
pub struct PortInquiry;

impl RecordEntry for PortInquiry {
    const KIND: u16 = Kind::PortInquiry as u16;
    /// A number that no other inquiry has, and the ports.
    type Id = (u64, Ports);
}

/// The VIP that the containers with a given name use as their source address for external traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Egress(pub IpAddr);

impl RecordEntry for Egress {
    const KIND: u16 = Kind::Egress as u16;
    /// The containers' full name, and whether the VIP is an IPv6 address.
    type Id = (String, bool);
}

/// The host through which the containers with a given name reach external networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostEgress(pub FixedHost);

impl RecordEntry for HostEgress {
    const KIND: u16 = Kind::HostEgress as u16;
    /// The containers' full name.
    type Id = String;
}

/// A router's containers that leave through one host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostEgressUsers {
    /// Their addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// Those of them whose replies to any client return through that host.
    pub returning: BTreeSet<IpAddr>,
    /// The clients for which that does not hold: the containers' host, and the networks of their
    /// other interfaces.
    pub networks: BTreeSet<IpNet>,
}

impl RecordEntry for HostEgressUsers {
    const KIND: u16 = Kind::HostEgressUsers as u16;
    /// The nickname of that host.
    type Id = String;
}

/// A host's networks, as far as other hosts need them. The entry itself says that the host returns
/// its backends' replies to the host through which their connection came.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNetworks {
    /// If it has a backend: the clients whose replies would end on it.
    pub local: BTreeSet<IpNet>,
    /// If it stands in for a VIP: the networks on its links.
    pub links: BTreeSet<IpNet>,
}

impl RecordEntry for HostNetworks {
    const KIND: u16 = Kind::HostNetworks as u16;
    type Id = ();
}

impl RecordEntry for Candidate {
    const KIND: u16 = Kind::Candidate as u16;
    type Id = IpAddr;
}

/// Asks the hosts in an address's subnet to probe whether it is in use.
#[derive(Debug)]
pub struct Inquiry;

impl RecordEntry for Inquiry {
    const KIND: u16 = Kind::Inquiry as u16;
    type Id = IpAddr;
}

/// The addresses of a router's containers that use one egress VIP.
#[derive(Debug)]
pub struct EgressUsers(pub BTreeSet<IpAddr>);

impl RecordEntry for EgressUsers {
    const KIND: u16 = Kind::EgressUsers as u16;
    type Id = IpAddr;
}

weft_gossip::empty_schema!(Inquiry);
weft_gossip::empty_schema!(PortInquiry);

impl Schema for PublishedPorts {
    type Wire = wire::Published;

    fn to_wire(&self) -> Self::Wire {
        self.0.to_wire()
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Schema::from_wire(wire).map(Self)
    }
}

impl Schema for Forwarder {
    type Wire = wire::Forwarder;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            obstacle: self.obstacle.clone(),
            snat_addresses: self.snat_addresses.to_wire(),
            answers: self.answers.clone(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            obstacle: wire.obstacle,
            snat_addresses: Schema::from_wire(wire.snat_addresses)?,
            answers: wire.answers,
        })
    }
}

impl Schema for Published {
    type Wire = wire::Published;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            name: self.name.clone(),
            port: self.port.to_wire(),
            is_local: self.is_local,
            peer: self.peer.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            name: wire.name,
            port: Schema::from_wire(wire.port)?,
            is_local: wire.is_local,
            peer: Schema::from_wire(wire.peer)?,
        })
    }
}

impl Schema for Egress {
    type Wire = wire::Egress;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            address: self.0.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Schema::from_wire(wire.address).map(Self)
    }
}

impl Schema for HostEgress {
    type Wire = wire::HostEgress;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            nickname: self.0.nickname.clone(),
            peer: self.0.peer.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self(FixedHost {
            nickname: wire.nickname,
            peer: Schema::from_wire(wire.peer)?,
        }))
    }
}

impl Schema for HostEgressUsers {
    type Wire = wire::HostEgressUsers;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            addresses: self.addresses.to_wire(),
            returning: self.returning.to_wire(),
            networks: self.networks.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            addresses: Schema::from_wire(wire.addresses)?,
            returning: Schema::from_wire(wire.returning)?,
            networks: Schema::from_wire(wire.networks)?,
        })
    }
}

impl Schema for HostNetworks {
    type Wire = wire::HostNetworks;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            local: self.local.to_wire(),
            links: self.links.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            local: Schema::from_wire(wire.local)?,
            links: Schema::from_wire(wire.links)?,
        })
    }
}

impl Schema for EgressUsers {
    type Wire = wire::EgressUsers;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            addresses: self.0.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Schema::from_wire(wire.addresses).map(Self)
    }
}

impl Schema for Candidate {
    type Wire = wire::Candidate;

    fn to_wire(&self) -> Self::Wire {
        let state = match &self.state {
            CandidateState::Ineligible(why) => wire::CandidateState::Ineligible(why.clone()),
            CandidateState::Probing => wire::CandidateState::Probing(()),
            CandidateState::Silent => wire::CandidateState::Silent(()),
            CandidateState::InUse(mac) => wire::CandidateState::InUse(mac.octets().to_wire()),
            CandidateState::Owner(term) => wire::CandidateState::Owner(*term),
        };
        Self::Wire {
            mac: self.mac.octets().to_wire(),
            state: Some(state),
            has_container: self.has_container,
            lacks_rules: self.lacks_rules,
            snat_address: self.snat_address.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let state = match wire.state.ok_or(Unreadable)? {
            wire::CandidateState::Ineligible(why) => CandidateState::Ineligible(why),
            wire::CandidateState::Probing(()) => CandidateState::Probing,
            wire::CandidateState::Silent(()) => CandidateState::Silent,
            wire::CandidateState::InUse(mac) => {
                CandidateState::InUse(MacAddr::new(Schema::from_wire(mac)?))
            }
            wire::CandidateState::Owner(term) => CandidateState::Owner(term),
        };
        Ok(Self {
            mac: MacAddr::new(Schema::from_wire(wire.mac)?),
            state,
            has_container: wire.has_container,
            lacks_rules: wire.lacks_rules,
            snat_address: Schema::from_wire(wire.snat_address)?,
        })
    }
}
