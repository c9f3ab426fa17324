//! An Ethernet frame, and the functions that read, write and sum the fields of its headers.

use crate::chunk::VnetHeader;

/// A frame captured from the bridge.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Frame<'a> {
    /// The frame, starting with its Ethernet header.
    pub bytes: &'a [u8],
    /// Its offload metadata, if it needs checksumming or segmentation.
    pub vnet: Option<VnetHeader>,
}

/// A frame in its own buffer, with its offload metadata.
pub type OwnedFrame = (Vec<u8>, Option<VnetHeader>);

/// The error for a frame that cannot be segmented or checksummed, because it does not match its
/// virtio-net header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Unfinishable;

/// Returns the EtherType and the offset of the payload, skipping up to two VLAN tags.
pub(super) fn ether_type(frame: &[u8]) -> Option<(u16, usize)> {
    let mut at = 12;
    for _ in 0..3 {
        match get(frame, at).ok()? {
            // 802.1Q or 802.1ad.
            0x8100 | 0x88a8 => at += 4,
            other => return Some((other, at + 2)),
        }
    }
    None
}

/// Returns the offset of the IPv4 or IPv6 header.
pub(super) fn network_offset(frame: &[u8]) -> Option<usize> {
    match ether_type(frame)? {
        (0x0800 | 0x86dd, at) => Some(at),
        _ => None,
    }
}

/// Reads the big-endian 16-bit field at an offset.
pub(super) fn get(bytes: &[u8], at: usize) -> Result<u16, Unfinishable> {
    let number = bytes
        .get(at..)
        .and_then(|rest| rest.first_chunk())
        .ok_or(Unfinishable)?;
    Ok(u16::from_be_bytes(*number))
}

/// Writes the big-endian 16-bit field at an offset.
pub(super) fn put(bytes: &mut [u8], at: usize, number: u16) -> Result<(), Unfinishable> {
    let field = bytes
        .get_mut(at..)
        .and_then(|rest| rest.first_chunk_mut())
        .ok_or(Unfinishable)?;
    *field = number.to_be_bytes();
    Ok(())
}

/// Adds big-endian 16-bit words to an Internet checksum (RFC 1071).
pub(super) fn add(sum: u64, bytes: &[u8]) -> u64 {
    // The sum does not depend on word size or byte order (section 2), and this loop is vectorised.
    let (wide, tail) = bytes.as_chunks::<4>();
    let native = wide.iter().map(|word| u64::from(u32::from_ne_bytes(*word)));
    let sum = sum + u64::from(u16::from_be(fold(native.sum())));
    let (words, rest) = tail.as_chunks::<2>();
    let odd = rest.first().map_or(0, |byte| u64::from(*byte) << 8);
    words.iter().fold(sum + odd, |sum, word| {
        sum + u64::from(u16::from_be_bytes(*word))
    })
}

/// Folds the carries of a sum from [`add`] into 16 bits.
pub(super) fn fold(mut sum: u64) -> u16 {
    loop {
        match u16::try_from(sum) {
            Ok(folded) => return folded,
            Err(_) => sum = (sum & 0xffff) + (sum >> 16),
        }
    }
}
