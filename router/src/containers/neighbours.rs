//! Finds the addresses that return with another MAC address, as they do at each start of a Docker container.
//!
//! The local containers may have cached the old one. The gratuitous ARP of the new container does not reach them while
//! it waits for its permit, and for IPv6 it sends nothing.

use std::collections::VecDeque;
use std::net::IpAddr;

use weft_fastpath::MacAddr;

use super::index::{Difference, Listed};

/// The most addresses that are remembered. For an older one, a client's cache corrects itself within seconds.
const LIMIT: usize = 1024;

/// The MAC addresses that the local containers may have cached in vain.
#[derive(Debug, Default)]
pub(crate) struct Neighbours {
    /// The addresses of the containers that have gone, oldest first.
    gone: VecDeque<(IpAddr, MacAddr)>,
    corrections: Vec<(IpAddr, MacAddr)>,
}

impl Neighbours {
    /// Follows a change on any host.
    pub(crate) fn handle_difference(&mut self, difference: &Difference) {
        self.gone.extend(difference.removed.iter().flat_map(|container| entries(container)));
        for (address, mac) in difference.added.iter().flat_map(|container| entries(container)) {
            let at = self.gone.iter().rposition(|(gone, _)| *gone == address);
            if at.and_then(|at| self.gone.remove(at)).is_some_and(|(_, old)| old != mac) {
                self.corrections.push((address, mac));
            }
        }
        self.gone.drain(..self.gone.len().saturating_sub(LIMIT));
    }

    /// Returns what to announce to the local containers.
    pub(crate) fn take_corrections(&mut self) -> Vec<(IpAddr, MacAddr)> {
        std::mem::take(&mut self.corrections)
    }
}

fn entries(container: &Listed) -> impl Iterator<Item = (IpAddr, MacAddr)> {
    container.named.addresses.iter().map(|address| (*address, container.mac))
}
