//! A simulated container: resolves neighbours with ARP, sends requests and replies to them.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use weft_fastpath::MacAddr;

use super::events::HostId;
use super::frame::{Arp, Message};

/// The lifetime of an ARP cache entry.
const NEIGHBOUR_AGE: Duration = Duration::from_secs(30);

/// One container. It stays in the list when it has ended, so its number is never used again.
#[derive(Clone, Debug)]
pub(super) struct Container {
    pub(super) host: HostId,
    /// Whether the container is still running.
    pub(super) is_alive: bool,
    /// The address that the attach call returned.
    pub(super) address: Option<Ipv4Addr>,
    /// The neighbours by address and by whether it stands for the IPv6 address, with expiry times.
    neighbours: BTreeMap<(Ipv4Addr, bool), (MacAddr, Duration)>,
    /// Messages that wait for ARP resolution.
    waiting: Vec<(Ipv4Addr, Message)>,
}

impl Container {
    pub(super) fn new(host: HostId) -> Self {
        Self {
            host,
            is_alive: true,
            address: None,
            neighbours: BTreeMap::new(),
            waiting: Vec::new(),
        }
    }

    /// Whether the container is running and has an address.
    pub(super) fn talks(&self) -> bool {
        self.is_alive && self.address.is_some()
    }

    /// Sends a message to an address, or broadcasts it if `to` is `None`. Returns the frame to
    /// transmit now: the message or an ARP request.
    pub(super) fn say(
        &mut self,
        to: Option<Ipv4Addr>,
        message: Message,
        now: Duration,
    ) -> Option<Vec<u8>> {
        let address = self.address?;
        let mac = MacAddr::from_ip(address);
        let Some(to) = to else {
            return Some(message.frame(MacAddr::BROADCAST, mac));
        };
        if let Some((neighbour, until)) = self.neighbours.get(&(to, message.is_ipv6))
            && now < *until
        {
            return Some(message.frame(*neighbour, mac));
        }
        self.waiting.push((to, message));
        Some(
            Arp {
                is_ipv6: message.is_ipv6,
                ..Arp::request((mac, address), to)
            }
            .frame(MacAddr::BROADCAST),
        )
    }

    /// Handles an ARP packet and returns the frames to send in response.
    pub(super) fn take_arp(&mut self, arp: &Arp, now: Duration) -> Vec<Vec<u8>> {
        let Some(address) = self.address else {
            return Vec::new();
        };
        let (mac, (sender, sender_address)) = (MacAddr::from_ip(address), arp.sender);
        if arp.is_request {
            return if arp.target.1 == address {
                vec![arp.answer(mac)]
            } else {
                Vec::new()
            };
        }
        self.neighbours
            .insert((sender_address, arp.is_ipv6), (sender, now + NEIGHBOUR_AGE));
        let (ready, waiting) = self
            .waiting
            .drain(..)
            .partition(|(to, message)| (*to, message.is_ipv6) == (sender_address, arp.is_ipv6));
        self.waiting = waiting;
        let ready: Vec<(Ipv4Addr, Message)> = ready;
        ready
            .iter()
            .map(|(_, message)| message.frame(sender, mac))
            .collect()
    }
}

/// The id under which a container is attached.
pub(super) fn id(number: usize) -> String {
    format!("c{number}")
}

/// The container that is attached under this id.
pub(super) fn number(id: &str) -> usize {
    id.trim_start_matches('c').parse().unwrap_or(usize::MAX)
}
