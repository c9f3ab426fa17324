//! Delays the reuse of released addresses. Clients and caches keep an address for a while after its
//! container has stopped, and their traffic should not reach an unrelated container.

use std::collections::VecDeque;

use super::{address::Span, space::Space};

/// How many recently released addresses to avoid reusing. The limit keeps the allocated addresses
/// close together.
const REMEMBERED: usize = 256;

/// The addresses most recently released on this host, oldest first. They are not in the snapshot:
/// after a restart, the router passes those of its stopped containers to
/// `Allocator::note_released`.
#[derive(Clone, Debug, Default)]
pub(super) struct Released(VecDeque<u32>);

impl Released {
    pub(super) fn push(&mut self, address: u32) {
        self.0.retain(|known| *known != address);
        if self.0.len() == REMEMBERED {
            self.0.pop_front();
        }
        self.0.push_back(address);
    }

    /// Chooses the lowest free address of a subnet that was not recently released. If there is
    /// none, chooses the least recently released one.
    pub(super) fn choose(&self, free: &Space, subnet: Span) -> Option<u32> {
        let interior = subnet.interior()?;
        let unused = free
            .usable_in(subnet)
            .find(|address| !self.0.contains(address));
        let fits = |address: &u32| interior.contains(*address) && free.contains(*address);
        unused.or_else(|| self.0.iter().copied().find(fits))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_addresses_come_last_and_the_oldest_of_them_first() {
        let subnet = Span::new(0, 7).unwrap();
        let mut free = Space::new(&[subnet], std::iter::empty());
        let mut released = Released::default();
        [1, 4, 0, 9, 2, 1]
            .into_iter()
            .for_each(|address| released.push(address));
        let mut given = Vec::new();
        while let Some(address) = released.choose(&free, subnet) {
            given.push(address);
            free.remove(Span::single(address));
        }
        assert_eq!(given, [3, 5, 6, 4, 2, 1]);
    }
}
