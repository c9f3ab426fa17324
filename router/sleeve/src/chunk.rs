//! The plaintext of a data datagram: a sequence of chunks.
//!
//! ```text
//!  frame or fragment
//! ┌───────────┬────────┬──────────────────────┬──────────┬───────────┐
//! │ 5  │flags │ length │ id, total, offset    │ virtio   │ frame     │
//! │ 1 byte    │ u16    │ u32 u24    u24       │ 10 bytes │ data      │
//! └───────────┴────────┴──────────────────────┴──────────┴───────────┘
//!               of the   if flag 1 (fragment)   if flag 2
//!               data
//!
//!  heartbeat 1, its ack 2:      kind 1 · path 1 · sequence 4
//!  MTU probe 3, its ack 4:      kind 1 · path 1 · round 4 · size 2
//!  lane probe 6, its ack 7:     kind 1 · lane 1
//!  extension 8 to 15:           kind 1 · length 2 · that many bytes
//!  downlink share, byte 0x81:   an extension of 2 bytes: thousandths
//!  padding 0:                   to the end of the datagram
//! ```
//!
//! The high nibble of the first byte is the kind. Heartbeats and MTU probes carry the sender's
//! number for their path, and acks repeat it. An ack therefore identifies the working path even if
//! it returns over a different one.
//!
//! Unknown extensions are skipped: one may follow a heartbeat, for example, to add a field to it.
//! Anything that a receiver must understand, such as a new flag of a frame, has to be agreed in the
//! handshake.

use super::RejectReason;

/// The maximum frame size in bytes: a 64 KiB GSO packet with Ethernet and VLAN headers.
pub const MAX_FRAME: usize = 65_600;
/// The size of a virtio-net header in bytes, both in the kernel's format and on the wire.
pub const VNET_HEADER: usize = 10;
/// `VIRTIO_NET_HDR_F_NEEDS_CSUM`: the transport checksum is partial and must still be completed.
pub const NEEDS_CHECKSUM: u8 = 1;

/// The flags of a frame chunk, in the low nibble of its first byte.
const FRAGMENT: u8 = 1;
const VNET: u8 = 2;
/// The kinds of chunk, in the high nibble of the first byte.
const PADDING: u8 = 0;
const HEARTBEAT: u8 = 1;
const HEARTBEAT_ACK: u8 = 2;
const MTU_PROBE: u8 = 3;
const MTU_ACK: u8 = 4;
const FRAME: u8 = 5;
const LANE_PROBE: u8 = 6;
const LANE_ACK: u8 = 7;
/// The lowest kind of an extension chunk.
const EXTENSION: u8 = 8;
/// The first byte of [`Control::Share`].
const SHARE: u8 = EXTENSION << 4 | 1;

/// One chunk of a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Chunk<'a> {
    /// A whole frame or a fragment.
    Frame(FrameHeader, &'a [u8]),
    /// A heartbeat, a probe or an ack.
    Control(Control),
}

/// The control chunks with which the two ends measure their paths.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Control {
    /// Tests whether a path is alive.
    Heartbeat(Heartbeat),
    /// Acknowledges a heartbeat. Repeated while the path carries heavy traffic.
    HeartbeatAck(Heartbeat),
    /// Tests the path MTU. Its datagram is padded to the size under test.
    MtuProbe(MtuProbe),
    /// Acknowledges an MTU probe.
    MtuAck(MtuProbe),
    /// Tests whether datagrams sent on the given lane (UDP source port) reach the peer.
    LaneProbe(u8),
    /// Acknowledges a lane probe.
    LaneAck(u8),
    /// Tells the receiving gateway how many thousandths of the sender's downlink it may fill, while
    /// other gateways send there too (`dataplane/downlink.rs`).
    Share(u16),
}

/// The payload of a heartbeat and of its ack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heartbeat {
    /// The path number, as assigned by the sender of the heartbeat.
    pub path: u8,
    /// The sequence number of the heartbeat on this path.
    pub sequence: u32,
}

/// The payload of an MTU probe and of its ack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MtuProbe {
    /// The path number, as assigned by the sender of the probe.
    pub path: u8,
    /// The round of the path MTU search in which the probe was sent.
    pub round: u32,
    /// The size of the whole IP packet, in bytes.
    pub size: u16,
}

/// The header of a frame chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FrameHeader {
    /// The position of the fragment; `None` for a whole frame.
    pub fragment: Option<Fragment>,
    /// The frame's offload metadata. Only the first fragment carries it.
    pub vnet: Option<VnetHeader>,
}

/// The position of a fragment within its frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fragment {
    /// Identifies the frame within its session.
    pub id: u32,
    /// The size of the whole frame, in bytes.
    pub total: u32,
    /// The byte offset of the fragment in the frame.
    pub offset: u32,
}

/// A frame's checksum and GSO metadata, in the format of packet sockets (`struct virtio_net_hdr`).
///
/// It lets a 64 KiB TCP packet cross user space unsegmented. Sleeve normally passes it to the
/// receiving kernel without parsing it; `offload.rs` decodes it where necessary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VnetHeader(pub [u8; VNET_HEADER]);

impl VnetHeader {
    /// Whether the frame needs neither checksumming nor segmentation.
    pub fn is_plain(&self) -> bool {
        let [flags, segmentation, ..] = self.0;
        flags & NEEDS_CHECKSUM == 0 && segmentation == 0
    }
}

/// Converts a virtio-net header between host and network byte order. The header is two `u8` and
/// four `u16` fields.
fn convert_byte_order(mut header: [u8; VNET_HEADER]) -> [u8; VNET_HEADER] {
    for number in header[2..].as_chunks_mut().0 {
        *number = u16::from_ne_bytes(*number).to_be_bytes();
    }
    header
}

impl FrameHeader {
    /// Returns the encoded size of the header, in bytes.
    pub fn length(&self) -> usize {
        let fragment = if self.fragment.is_some() { 10 } else { 0 };
        let vnet = if self.vnet.is_some() { VNET_HEADER } else { 0 };
        3 + fragment + vnet
    }

    /// Appends the header and the frame data to a datagram under construction.
    pub fn write(&self, bytes: &[u8], out: &mut Vec<u8>) {
        let fragment_flag = if self.fragment.is_some() { FRAGMENT } else { 0 };
        let vnet_flag = if self.vnet.is_some() { VNET } else { 0 };
        out.push(FRAME << 4 | fragment_flag | vnet_flag);
        // The length never saturates: `Transmit::add_frame` fragments frames to the path MTU.
        out.extend(u16::try_from(bytes.len()).unwrap_or(u16::MAX).to_be_bytes());
        if let Some(fragment) = self.fragment {
            out.extend(fragment.id.to_be_bytes());
            out.extend_from_slice(&fragment.total.to_be_bytes()[1..]);
            out.extend_from_slice(&fragment.offset.to_be_bytes()[1..]);
        }
        if let Some(vnet) = self.vnet {
            out.extend(convert_byte_order(vnet.0));
        }
        out.extend_from_slice(bytes);
    }
}

impl Chunk<'_> {
    /// Appends the chunk to a datagram under construction.
    pub fn write(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Frame(head, bytes) => head.write(bytes, out),
            Self::Control(control) => control.write(out),
        }
    }
}

impl Control {
    /// Appends the control chunk to a datagram under construction.
    pub fn write(self, out: &mut Vec<u8>) {
        match self {
            Self::Heartbeat(heartbeat) => heartbeat.write(HEARTBEAT, out),
            Self::HeartbeatAck(heartbeat) => heartbeat.write(HEARTBEAT_ACK, out),
            Self::MtuProbe(probe) => probe.write(MTU_PROBE, out),
            Self::MtuAck(probe) => probe.write(MTU_ACK, out),
            Self::LaneProbe(lane) => out.extend([LANE_PROBE << 4, lane]),
            Self::LaneAck(lane) => out.extend([LANE_ACK << 4, lane]),
            Self::Share(thousandths) => {
                out.extend([SHARE, 0, 2]);
                out.extend(thousandths.to_be_bytes());
            }
        }
    }
}

impl Heartbeat {
    fn write(self, kind: u8, out: &mut Vec<u8>) {
        out.extend([kind << 4, self.path]);
        out.extend(self.sequence.to_be_bytes());
    }
}

impl MtuProbe {
    fn write(self, kind: u8, out: &mut Vec<u8>) {
        out.extend([kind << 4, self.path]);
        out.extend(self.round.to_be_bytes());
        out.extend(self.size.to_be_bytes());
    }
}

/// Parses the chunks of a datagram. Stops at padding, at the end, or after the first malformed
/// chunk.
pub struct Chunks<'a>(&'a [u8]);

impl<'a> Chunks<'a> {
    /// Creates a parser for the plaintext of a datagram, excluding the header and the
    /// authentication tag.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    fn take<const N: usize>(&mut self) -> Result<[u8; N], RejectReason> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or(RejectReason::Malformed)?;
        self.0 = rest;
        Ok(*bytes)
    }

    /// Reads a big-endian number of up to four bytes.
    fn integer<const N: usize>(&mut self) -> Result<u32, RejectReason> {
        Ok(self
            .take::<N>()?
            .into_iter()
            .fold(0, |number, byte| number << 8 | u32::from(byte)))
    }

    fn control(&mut self, kind: u8) -> Result<Control, RejectReason> {
        Ok(match kind {
            HEARTBEAT => Control::Heartbeat(self.heartbeat()?),
            HEARTBEAT_ACK => Control::HeartbeatAck(self.heartbeat()?),
            MTU_PROBE => Control::MtuProbe(self.mtu_probe()?),
            MTU_ACK => Control::MtuAck(self.mtu_probe()?),
            LANE_PROBE => Control::LaneProbe(u8::from_be_bytes(self.take()?)),
            LANE_ACK => Control::LaneAck(u8::from_be_bytes(self.take()?)),
            _ => return Err(RejectReason::Malformed),
        })
    }

    /// Reads an extension; `None` if it is unknown.
    #[cold]
    fn extension(&mut self, first: u8) -> Result<Option<Control>, RejectReason> {
        let length = self.integer::<2>()? as usize;
        let body = self.0.split_off(..length).ok_or(RejectReason::Malformed)?;
        let share = body.first_chunk().filter(|_| first == SHARE);
        Ok(share.map(|bytes| Control::Share(u16::from_be_bytes(*bytes))))
    }

    fn heartbeat(&mut self) -> Result<Heartbeat, RejectReason> {
        let [path] = self.take()?;
        Ok(Heartbeat {
            path,
            sequence: self.integer::<4>()?,
        })
    }

    fn mtu_probe(&mut self) -> Result<MtuProbe, RejectReason> {
        let [path] = self.take()?;
        Ok(MtuProbe {
            path,
            round: self.integer::<4>()?,
            size: u16::from_be_bytes(self.take()?),
        })
    }

    fn frame(&mut self, flags: u8) -> Result<Chunk<'a>, RejectReason> {
        let length = self.integer::<2>()? as usize;
        let fragment = if flags & FRAGMENT != 0 {
            Some(self.fragment(length)?)
        } else {
            None
        };
        let vnet = if flags & VNET != 0 {
            Some(VnetHeader(convert_byte_order(self.take()?)))
        } else {
            None
        };
        let bytes = self.0.split_off(..length).ok_or(RejectReason::Malformed)?;
        Ok(Chunk::Frame(FrameHeader { fragment, vnet }, bytes))
    }

    fn fragment(&mut self, length: usize) -> Result<Fragment, RejectReason> {
        let fragment = Fragment {
            id: self.integer::<4>()?,
            total: self.integer::<3>()?,
            offset: self.integer::<3>()?,
        };
        let end = fragment.offset as usize + length;
        if length == 0 || end > fragment.total as usize || fragment.total as usize > MAX_FRAME {
            return Err(RejectReason::Malformed);
        }
        Ok(fragment)
    }
}

impl<'a> Iterator for Chunks<'a> {
    type Item = Result<Chunk<'a>, RejectReason>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let [first] = self.take().ok()?;
            let chunk = match first >> 4 {
                PADDING => return None,
                FRAME => self.frame(first & 0x0f),
                EXTENSION.. => match self.extension(first) {
                    Ok(None) => continue,
                    Ok(Some(control)) => Ok(Chunk::Control(control)),
                    Err(reason) => Err(reason),
                },
                kind => self.control(kind).map(Chunk::Control),
            };
            if chunk.is_err() {
                // The start of the next chunk is unknown.
                self.0 = &[];
            }
            return Some(chunk);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::offload::Offload;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn chunks_survive_the_wire(
            fragment in proptest::option::of((any::<u32>(), 0_u32..50_000)),
            vnet in proptest::option::of(any::<[u8; 10]>()),
            bytes in proptest::collection::vec(any::<u8>(), 1..100),
            path: u8,
            number: u32,
            size: u16,
        ) {
            let fragment = fragment.map(|(id, offset)| Fragment { id, offset, total: 65_000 });
            let head = FrameHeader { fragment, vnet: vnet.map(VnetHeader) };
            let beat = Heartbeat { path, sequence: number };
            let probe = MtuProbe { path, round: number, size };
            let chunks = [
                Chunk::Frame(head, &bytes),
                Chunk::Control(Control::Heartbeat(beat)),
                Chunk::Control(Control::HeartbeatAck(beat)),
                Chunk::Control(Control::MtuProbe(probe)),
                Chunk::Control(Control::MtuAck(probe)),
                Chunk::Control(Control::LaneProbe(path)),
                Chunk::Control(Control::LaneAck(path)),
                Chunk::Control(Control::Share(size)),
                Chunk::Frame(head, &bytes),
            ];
            let mut wire = Vec::new();
            chunks.iter().for_each(|chunk| chunk.write(&mut wire));
            wire.extend([0; 7]);
            let read: Result<Vec<_>, _> = Chunks::new(&wire).collect();
            prop_assert_eq!(read.unwrap(), chunks);
            let mut alone = Vec::new();
            chunks[0].write(&mut alone);
            prop_assert_eq!(alone.len(), head.length() + bytes.len());
        }

        #[test]
        fn no_bytes_panic_the_reader_and_it_ends(
            bytes in proptest::collection::vec(any::<u8>(), 0..300),
        ) {
            prop_assert!(Chunks::new(&bytes).count() <= bytes.len());
        }
    }

    #[test]
    fn the_chunks_are_laid_out_as_drawn() {
        let vnet = Offload {
            flags: 1,
            segmentation: 2,
            header_length: 3,
            ..Offload::default()
        }
        .into();
        let head = FrameHeader {
            fragment: Some(Fragment {
                id: 4,
                total: 0x050607,
                offset: 8,
            }),
            vnet: Some(vnet),
        };
        let mut wire = Vec::new();
        Chunk::Frame(head, &[9, 10]).write(&mut wire);
        assert_eq!(
            wire,
            [
                0x53, 0, 2, 0, 0, 0, 4, 5, 6, 7, 0, 0, 8, 1, 2, 0, 3, 0, 0, 0, 0, 0, 0, 9, 10
            ]
        );
        wire.clear();
        Chunk::Control(Control::Heartbeat(Heartbeat {
            path: 1,
            sequence: 2,
        }))
        .write(&mut wire);
        Chunk::Control(Control::MtuAck(MtuProbe {
            path: 3,
            round: 4,
            size: 1500,
        }))
        .write(&mut wire);
        assert_eq!(wire, [0x10, 1, 0, 0, 0, 2, 0x40, 3, 0, 0, 0, 4, 5, 220]);
        wire.clear();
        Control::Share(500).write(&mut wire);
        assert_eq!(wire, [0x81, 0, 2, 1, 244]);
    }

    #[test]
    fn an_extension_is_skipped_unless_it_is_truncated() {
        let probe = Ok(Chunk::Control(Control::LaneProbe(1)));
        let wire = [
            0x80, 0, 2, 0x60, 9, 0x60, 1, 0xff, 0, 0, 0x60, 1, 0x90, 0, 3, 0x60, 1,
        ];
        assert_eq!(
            Chunks::new(&wire).collect::<Vec<_>>(),
            [probe, probe, Err(RejectReason::Malformed)]
        );
    }

    #[test]
    fn a_fragment_beyond_the_end_of_its_frame_is_malformed() {
        let head = FrameHeader {
            fragment: Some(Fragment {
                id: 1,
                total: 10,
                offset: 8,
            }),
            vnet: None,
        };
        let mut wire = Vec::new();
        Chunk::Frame(head, &[0; 3]).write(&mut wire);
        assert_eq!(
            Chunks::new(&wire).collect::<Vec<_>>(),
            [Err(RejectReason::Malformed)]
        );
    }
}
