//! Inclusive ranges of IPv4 addresses. The bounds are inclusive so that even 0.0.0.0/0 fits into
//! two `u32` values.

use std::{fmt, net::Ipv4Addr, ops::RangeInclusive};

use ipnet::Ipv4Net;
use serde::Serialize;

/// A non-empty, inclusive range of IPv4 addresses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
pub struct Span {
    first: u32,
    last: u32,
}

impl Span {
    /// The entire IPv4 address space.
    pub const ALL: Self = Self {
        first: 0,
        last: u32::MAX,
    };

    /// Creates the span `first..=last`; `None` if it would be empty.
    pub fn new(first: u32, last: u32) -> Option<Self> {
        (first <= last).then_some(Self { first, last })
    }

    /// Creates a span with one address.
    pub fn single(address: u32) -> Self {
        Self {
            first: address,
            last: address,
        }
    }

    /// The lowest address.
    pub fn first(self) -> u32 {
        self.first
    }

    /// The highest address.
    pub fn last(self) -> u32 {
        self.last
    }

    /// The number of addresses.
    pub fn size(self) -> u64 {
        u64::from(self.last - self.first) + 1
    }

    /// Whether an address is in the span.
    pub fn contains(self, address: u32) -> bool {
        self.first <= address && address <= self.last
    }

    /// Whether all addresses of another span are in this one.
    pub fn covers(self, other: Self) -> bool {
        self.first <= other.first && other.last <= self.last
    }

    /// The addresses that are in both spans.
    pub fn intersection(self, other: Self) -> Option<Self> {
        Self::new(self.first.max(other.first), self.last.min(other.last))
    }

    /// The span without its first and last address, which are the network and broadcast addresses
    /// of a subnet.
    pub(crate) fn interior(self) -> Option<Self> {
        Self::new(self.first.checked_add(1)?, self.last.checked_sub(1)?)
    }

    /// The highest aligned CIDR block of `size` addresses inside the span, if any. `size` must be a
    /// power of two.
    pub(crate) fn highest_block(self, size: u64) -> Option<Self> {
        // The exclusive end, rounded down to a multiple of the size. It may be 2^32.
        let end = (u64::from(self.last) + 1) / size * size;
        let first = end
            .checked_sub(size)
            .filter(|first| *first >= u64::from(self.first))?;
        Self::new(u32::try_from(first).ok()?, u32::try_from(end - 1).ok()?)
    }

    /// The lower and the upper half; `None` if there is only one address.
    pub fn halves(self) -> Option<(Self, Self)> {
        let middle = self.first + (self.last - self.first) / 2;
        Some((
            Self::new(self.first, middle)?,
            Self::new(middle.checked_add(1)?, self.last)?,
        ))
    }
}

impl From<Ipv4Net> for Span {
    fn from(net: Ipv4Net) -> Self {
        Self {
            first: net.network().into(),
            last: net.broadcast().into(),
        }
    }
}

impl From<Span> for RangeInclusive<u32> {
    fn from(span: Span) -> Self {
        span.first..=span.last
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = Ipv4Addr::from(self.first);
        let last = Ipv4Addr::from(self.last);
        if first == last {
            return write!(f, "{first}");
        }
        write!(f, "{first}-{last}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(first: u32, last: u32) -> Span {
        Span::new(first, last).unwrap()
    }

    #[test]
    fn a_block_is_aligned_and_the_highest_of_its_size() {
        assert_eq!(span(0, 63).highest_block(64), Some(span(0, 63)));
        assert_eq!(span(1, 62).highest_block(32), None);
        assert_eq!(span(1, 62).highest_block(16), Some(span(32, 47)));
        assert_eq!(span(5, 5).highest_block(1), Some(span(5, 5)));
        assert_eq!(span(5, 5).highest_block(2), None);
        assert_eq!(
            span(0, u32::MAX).highest_block(1 << 32),
            Some(span(0, u32::MAX))
        );
        assert_eq!(span(1, u32::MAX).highest_block(1 << 32), None);
        assert_eq!(span(7, 8).highest_block(2), None);
    }

    #[test]
    fn halving_ends_at_one_address() {
        assert_eq!(span(4, 7).halves(), Some((span(4, 5), span(6, 7))));
        assert_eq!(span(u32::MAX, u32::MAX).halves(), None);
        assert_eq!(span(9, 9).halves(), None);
    }

    #[test]
    fn the_interior_of_a_small_subnet_is_empty() {
        assert_eq!(span(0, 1).interior(), None);
        assert_eq!(span(0, 3).interior(), Some(span(1, 2)));
    }
}
