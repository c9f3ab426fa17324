//! Rejoins TCP segments, such as those that a distant sender has cut (`inter_site.rs`).
//!
//! A worker offers each received frame to its [`Rejoiner`], and flushes that when it has read its
//! sockets. So no segment waits for another, and the flow queues hold GSO frames, as within a site.
//! The frames of one flow keep their order.

#[cfg(any(test, feature = "sim"))]
pub mod model;

use super::{
    continues_ip, has_valid_ip_header, is_plain_unicast, max_segments, offloads_only_checksum,
    pseudo_header, update_headers,
};
use crate::{
    chunk::{NEEDS_CHECKSUM, VnetHeader},
    frame::{Frame, OwnedFrame, add, fold, get},
    ip::{IpHeader, TCP},
    offload::Offload,
    pool::{FramePool, LARGEST},
    segment::{FIN_PUSH, TCP4, TCP6},
};

/// The maximum number of open runs. One more closes the oldest.
const RUNS: usize = 16;
/// The offsets of fields in the TCP header (RFC 9293, section 3.1).
const SEQUENCE_AT: usize = 4;
const ACKNOWLEDGMENT_AT: usize = 8;
const DATA_OFFSET_AT: usize = 12;
const FLAGS_AT: usize = 13;
const WINDOW_AT: usize = 14;
const CHECKSUM_AT: usize = 16;
const URGENT_POINTER_AT: usize = 18;
const OPTIONS_AT: usize = 20;
/// The flags that segmentation copies to every segment. Only the last gets FIN and PSH.
const ACK: u8 = 0x10;
const ECN_ECHO: u8 = 0x40;

/// The open runs of one worker: at most one per flow, oldest first.
#[derive(Default)]
pub(crate) struct Rejoiner {
    runs: Vec<Run>,
}

impl Rejoiner {
    /// Copies the frame into a run if it can, and returns whether it did. If not, the caller must
    /// forward it next. Closed runs go to `take`, in buffers of `pool`.
    pub(crate) fn absorb(
        &mut self,
        frame: Frame<'_>,
        pool: &mut FramePool,
        mut take: impl FnMut(OwnedFrame),
    ) -> bool {
        let Some(ip) = IpHeader::parse(frame.bytes).filter(|ip| ip.protocol == TCP) else {
            return false;
        };
        let segment = Segment::parse(frame, ip);
        let is_its_flow = |run: &Run| run.is_flow_of(frame.bytes, &ip);
        if let Some(at) = self.runs.iter().rposition(is_its_flow) {
            let run = &mut self.runs[at];
            if let Some(segment) = &segment
                && run.is_continued_by(segment)
                && segment.has_valid_checksums()
            {
                run.append(segment);
                return true;
            }
            take(self.runs.remove(at).close(pool));
        }

        let Some(segment) = segment.filter(Segment::can_start_run) else {
            return false;
        };
        if self.runs.len() == RUNS {
            take(self.runs.remove(0).close(pool));
        }
        self.runs.push(Run::new(&segment, pool));
        true
    }

    /// Closes all runs, and passes them to `take`.
    pub(crate) fn flush(&mut self, pool: &mut FramePool, mut take: impl FnMut(OwnedFrame)) {
        for run in self.runs.drain(..) {
            take(run.close(pool));
        }
    }
}

/// A TCP segment with data, whose headers segmentation can reproduce.
struct Segment<'a> {
    frame: Frame<'a>,
    ip: IpHeader<'a>,
    /// The TCP header, with its options.
    header: &'a [u8],
    payload: &'a [u8],
    sequence: u32,
}

impl<'a> Segment<'a> {
    fn parse(frame: Frame<'a>, ip: IpHeader<'a>) -> Option<Self> {
        let tcp = frame.bytes.get(ip.transport..)?;
        let header_length = usize::from(tcp.get(DATA_OFFSET_AT)? >> 4) * 4;
        let (header, payload) = tcp.split_at_checked(header_length)?;
        let sequence = u32::from_be_bytes(*tcp[SEQUENCE_AT..].first_chunk()?);
        let is_plain_data = !payload.is_empty()
            && header_length >= OPTIONS_AT
            && header[FLAGS_AT] & !(FIN_PUSH | ECN_ECHO) == ACK
            && is_plain_unicast(frame.bytes, &ip);
        is_plain_data.then_some(Self {
            frame,
            ip,
            header,
            payload,
            sequence,
        })
    }

    fn can_start_run(&self) -> bool {
        self.header[FLAGS_AT] & FIN_PUSH == 0
            && max_segments(self.payload.len()) > 1
            && self.has_valid_checksums()
    }

    /// The kernel does not verify a GSO frame, so a damaged segment must stay single.
    fn has_valid_checksums(&self) -> bool {
        let Frame { bytes, vnet } = self.frame;
        let pseudo_header = pseudo_header(bytes, &self.ip);
        let is_valid = match vnet {
            None => fold(add(pseudo_header.into(), &bytes[self.ip.transport..])) == u16::MAX,
            Some(vnet) => {
                offloads_only_checksum(vnet.into(), &self.ip, CHECKSUM_AT)
                    && get(self.header, CHECKSUM_AT) == Ok(pseudo_header)
            }
        };
        is_valid && has_valid_ip_header(bytes, &self.ip)
    }
}

/// Consecutive segments of one flow.
struct Run {
    /// The first segment, followed by the payload of the others.
    bytes: Vec<u8>,
    /// The offload metadata of the first segment.
    vnet: Option<VnetHeader>,
    is_ipv6: bool,
    /// The offsets of the TCP header and of the payload.
    transport: usize,
    payload: usize,
    /// The payload of the first segment in bytes. Only the last one may be shorter.
    size: usize,
    count: u16,
    /// The sequence number that continues the run; `None` if nothing may follow.
    next: Option<u32>,
}

impl Run {
    fn new(first: &Segment<'_>, pool: &mut FramePool) -> Self {
        let payload = first.ip.transport + first.header.len();
        let mut bytes = pool.take(LARGEST);
        bytes.extend_from_slice(&first.frame.bytes[..payload]);
        let mut run = Self {
            bytes,
            vnet: first.frame.vnet,
            is_ipv6: first.ip.is_ipv6,
            transport: first.ip.transport,
            payload,
            size: first.payload.len(),
            count: 0,
            next: None,
        };
        run.append(first);
        run
    }

    /// Whether a frame has the addresses and ports of this run.
    fn is_flow_of(&self, frame: &[u8], ip: &IpHeader<'_>) -> bool {
        let (lower_headers, tcp) = self.bytes.split_at(self.transport);
        frame.get(ip.transport..ip.transport + SEQUENCE_AT) == Some(&tcp[..SEQUENCE_AT])
            && ip.is_ipv6 == self.is_ipv6
            && lower_headers.ends_with(ip.addresses)
    }

    /// Whether segmentation would restore a segment of this flow, if it were appended.
    fn is_continued_by(&self, segment: &Segment<'_>) -> bool {
        let first = &self.bytes[self.transport..self.payload];
        let header = segment.header;
        self.next == Some(segment.sequence)
            && segment.payload.len() <= self.size
            && header[ACKNOWLEDGMENT_AT..FLAGS_AT] == first[ACKNOWLEDGMENT_AT..FLAGS_AT]
            && header[FLAGS_AT] & !FIN_PUSH == first[FLAGS_AT]
            && header[WINDOW_AT..CHECKSUM_AT] == first[WINDOW_AT..CHECKSUM_AT]
            && header[URGENT_POINTER_AT..] == first[URGENT_POINTER_AT..]
            && continues_ip(segment.frame.bytes, self.count, &self.bytes, &segment.ip)
    }

    fn append(&mut self, segment: &Segment<'_>) {
        let flags = segment.header[FLAGS_AT];
        self.bytes[self.transport + FLAGS_AT] = flags;
        self.bytes.extend_from_slice(segment.payload);
        self.count += 1;
        let is_last = flags & FIN_PUSH != 0
            || segment.payload.len() < self.size
            || usize::from(self.count) == max_segments(self.size);
        let size = u32::try_from(self.size).ok().filter(|_| !is_last);
        self.next = size.map(|size| segment.sequence.wrapping_add(size));
    }

    /// Returns the GSO frame, or the unchanged segment if there is only one.
    fn close(mut self, pool: &mut FramePool) -> OwnedFrame {
        if self.count > 1 {
            let offload = self.make_gso().expect("a run has headers, and fits 64 KiB");
            self.vnet = Some(offload.into());
        }
        (pool.shrink(self.bytes), self.vnet)
    }

    fn make_gso(&mut self) -> Option<Offload> {
        update_headers(&mut self.bytes, CHECKSUM_AT)?;
        Some(Offload {
            flags: NEEDS_CHECKSUM,
            segmentation: if self.is_ipv6 { TCP6 } else { TCP4 },
            header_length: self.payload.try_into().ok()?,
            segment_size: self.size.try_into().ok()?,
            checksum_start: self.transport.try_into().ok()?,
            checksum_offset: CHECKSUM_AT.try_into().ok()?,
        })
    }
}
