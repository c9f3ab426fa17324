//! The third law, which needs no model: no untrusted link carries a readable packet for a
//! container, or for a routed subnet other than its own.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use etherparse::{LaxNetSlice, LaxSlicedPacket, TransportSlice};

use crate::lab::underlay::{MACHINE, subnet};
use crate::network::Network;
use crate::scenario::{Block, Disruption, Lan, Step, Version};

const VXLAN_PORT: u16 = 6784;
/// The first byte of a VXLAN header (RFC 7348). The port alone does not tell, because masquerading
/// may give it to any client.
const VXLAN_FLAGS: u8 = 0x08;

/// A readable packet of one attempt, on a link.
#[derive(Debug)]
pub(crate) struct Sighting {
    pub(crate) attempt: usize,
    lan: Lan,
    /// Whether it leaves the switch, which has then seen it enter too.
    is_leaving: bool,
    /// The last bytes of the MAC addresses: a host's number, `MACHINE` or `ROUTER`.
    sender: u8,
    receiver: u8,
    source: IpAddr,
    destination: IpAddr,
    is_vxlan: bool,
}

/// What Weft cannot prevent. All but the last two excuse plaintext, and `docs/security.md` lists
/// them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Exemption {
    /// A machine without a router has sent it.
    Machine,
    /// It answers a connection that came to this host by a NIC, and in plaintext.
    ReplyByNic,
    /// It answers a connection that an announcer has not masqueraded, without a return route.
    NoReturnRoute,
    /// Its sender has lost its disk, and is still learning the subnets.
    JoiningHost,
    /// `docker-proxy` answers a datagram from whichever address the host's routes prefer.
    ProxiedUdp,
    /// Linux enlarges forwarded IPv6 fragments to the MTU of a NIC.
    Ipv6Fragments,
}

/// How many packets or flows each exemption has covered.
pub(crate) type Exemptions = BTreeMap<Exemption, usize>;

impl Sighting {
    pub(crate) fn of(attempt: usize, lan: Lan, is_leaving: bool, frame: &[u8]) -> Option<Self> {
        let packet = LaxSlicedPacket::from_ethernet(frame).ok()?;
        let (source, destination) = match packet.net? {
            LaxNetSlice::Ipv4(ip) => (
                ip.header().source().into(),
                ip.header().destination().into(),
            ),
            LaxNetSlice::Ipv6(ip) => (
                ip.header().source().into(),
                ip.header().destination().into(),
            ),
            LaxNetSlice::Arp(_) => return None,
        };
        let is_vxlan = matches!(
            packet.transport,
            Some(TransportSlice::Udp(udp))
                if udp.destination_port() == VXLAN_PORT && udp.payload().starts_with(&[VXLAN_FLAGS])
        );
        Some(Self {
            attempt,
            lan,
            is_leaving,
            sender: frame[11],
            receiver: frame[5],
            source,
            destination,
            is_vxlan,
        })
    }

    /// Whether this packet belongs into the encrypted overlay.
    pub(crate) fn is_leak(&self, network: &Network) -> bool {
        if self.is_leaving || network.trusts(self.lan) {
            return false;
        }
        let is_remote = |lan: &Lan| *lan != self.lan && network.is_announced(*lan);
        self.is_vxlan
            || self.destination.is_multicast()
            || self.destination == Ipv4Addr::BROADCAST
            || self.is_for(Block::Overlay)
            || network
                .lans()
                .into_iter()
                .filter(is_remote)
                .any(|lan| self.is_for(Block::Lan(lan)))
    }

    /// Returns what excuses this leak during a step, given `all` sightings so far.
    pub(crate) fn exemption(
        &self,
        all: &[Self],
        network: &Network,
        step: &Step,
    ) -> Option<Exemption> {
        if self.sender == MACHINE {
            return Some(Exemption::Machine);
        }
        if self.is_for(Block::Overlay) || self.is_vxlan {
            return None;
        }
        if *step == Step::Disrupt(self.sender, Disruption::Reinstall) {
            return Some(Exemption::JoiningHost);
        }
        let is_request = |other: &&Self| {
            other.attempt == self.attempt
                && other.receiver == self.sender
                && other.source == self.destination
        };
        all.iter()
            .find(is_request)
            .map(|request| match network.announcement(request.sender) {
                Some(announcement) if !announcement.masquerade => Exemption::NoReturnRoute,
                _ => Exemption::ReplyByNic,
            })
    }

    fn is_for(&self, block: Block) -> bool {
        let version = if self.destination.is_ipv4() {
            Version::V4
        } else {
            Version::V6
        };
        subnet(block, version).contains(&self.destination)
    }
}
