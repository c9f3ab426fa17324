//! The Internet checksum, for the packets that this crate builds itself.

/// Computes the Internet checksum (RFC 1071), in network byte order.
pub(crate) fn checksum(bytes: &[u8]) -> [u8; 2] {
    let sum = etherparse::checksum::Sum16BitWords::new().add_slice(bytes);
    sum.ones_complement().to_ne_bytes()
}
