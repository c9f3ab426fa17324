//! A look at an Ethernet frame: the two addresses that the switch decides by.

use super::drop_reason::DropReason;
use crate::sleeve::piece::MAX_FRAME;
use weft_fastpath::MacAddr;

/// Bytes of destination, source and ethertype.
pub const ETHERNET_HEADER: usize = 14;

/// The addresses of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Frame {
    /// To whom.
    pub destination: MacAddr,
    /// From whom.
    pub source: MacAddr,
}

impl Frame {
    /// Reads the addresses of a frame that may travel between hosts.
    ///
    /// # Errors
    /// Why it may not.
    pub fn check(bytes: &[u8]) -> Result<Self, DropReason> {
        let header: &[u8; ETHERNET_HEADER] = bytes.first_chunk().ok_or(DropReason::Malformed)?;
        let (addresses, _) = header.as_chunks();
        let (destination, source) = (MacAddr::new(addresses[0]), MacAddr::new(addresses[1]));
        if bytes.len() > MAX_FRAME {
            return Err(DropReason::Oversized);
        }
        if source.is_multicast() || source == MacAddr::ZERO {
            return Err(DropReason::BadSource);
        }
        if is_link_local(destination) { Err(DropReason::LinkLocal) } else { Ok(Self { destination, source }) }
    }
}

/// Whether bridges keep frames for this address on their link (IEEE 802.1Q: spanning tree, pause frames, LLDP).
fn is_link_local(mac: MacAddr) -> bool {
    let [.., last] = mac.octets();
    mac.octets()[..5] == [0x01, 0x80, 0xc2, 0, 0] && last < 0x10
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_addresses_are_read_where_they_stand() {
        let bytes: Vec<u8> = (0..60).collect();
        let (destination, source) = (MacAddr::new([0, 1, 2, 3, 4, 5]), MacAddr::new([6, 7, 8, 9, 10, 11]));
        assert_eq!(Frame::check(&bytes), Ok(Frame { destination, source }));
        assert_eq!(Frame::check(&bytes[..14]), Frame::check(&bytes));
        assert_eq!(Frame::check(&bytes[..13]), Err(DropReason::Malformed));
    }

    #[test]
    fn frames_from_group_addresses_and_frames_for_the_link_go_nowhere() {
        let check = |to: [u8; 6], from: [u8; 6]| Frame::check(&[&to[..], &from, &[8, 0]].concat()).err();
        let container = [2, 0, 0, 0, 0, 1];
        assert_eq!(check([0x01, 0x80, 0xc2, 0, 0, 0], container), Some(DropReason::LinkLocal));
        for source in [[255; 6], [1, 0, 0x5e, 0, 0, 1], [0; 6]] {
            assert_eq!(check(container, source), Some(DropReason::BadSource));
        }
    }
}
