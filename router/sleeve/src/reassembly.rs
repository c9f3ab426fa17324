//! Reassembles fragmented frames.
//!
//! Each peer has its own reassembler, so one peer cannot exhaust another's buffer space. Fragments
//! may arrive in any order; overlapping ones are rejected. The frames of one *sequence* (those from
//! one UDP source port of the peer, or with one flow label if they are relayed) travel in order. So
//! when a frame completes, incomplete earlier frames of its sequence that are at least
//! [`REORDER_TOLERANCE`] old have lost a fragment. They are abandoned, and their usable TCP data is
//! delivered. A frame without a successor is abandoned after [`TIMEOUT`].

use super::{
    RejectReason,
    chunk::{Fragment, FrameHeader, VnetHeader},
    segment::salvage,
};
use crate::batch::Batch;
use std::time::{Duration, Instant};

/// How long a frame may wait for its missing fragments.
pub const TIMEOUT: Duration = Duration::from_millis(1500);
/// The reordering tolerance: how long an incomplete frame is kept even though a later frame has
/// completed.
pub const REORDER_TOLERANCE: Duration = Duration::from_millis(10);
/// The maximum number of incomplete frames per peer: 4 MiB at 64 KiB each.
pub const MAX_FRAMES: usize = 64;
/// The maximum number of disjoint byte ranges tracked per frame.
const MAX_RANGES: usize = 32;

/// The incomplete frames of one peer.
#[derive(Default)]
pub struct Reassembler {
    /// Oldest first, on which `expire` and `abandon_earlier` rely.
    frames: Vec<PartialFrame>,
    lost: u64,
}

struct PartialFrame {
    sequence: u8,
    id: u32,
    total: u32,
    began: Instant,
    vnet: Option<VnetHeader>,
    bytes: Vec<u8>,
    /// The byte ranges received so far, sorted and with a gap between any two. The first starts at
    /// 0 and may be empty.
    have: Vec<(u32, u32)>,
}

impl Reassembler {
    /// Returns the number of frames abandoned so far.
    pub fn lost(&self) -> u64 {
        self.lost
    }

    /// Adds a frame or fragment of `sequence`. Completed frames are appended to [`Batch::frames`].
    /// The parser (`chunk.rs`) has checked that a fragment lies within its frame, and the frame
    /// within `MAX_FRAME`.
    ///
    /// # Errors
    /// If a fragment conflicts with earlier ones, or leaves too many gaps in its frame.
    pub fn add(
        &mut self,
        sequence: u8,
        head: FrameHeader,
        bytes: &[u8],
        batch: &mut Batch,
    ) -> Result<(), RejectReason> {
        let Some(fragment) = head.fragment else {
            batch.frames.push((batch.frame_pool.copy(bytes), head.vnet));
            return Ok(());
        };
        let found = self
            .frames
            .iter()
            .rposition(|frame| frame.id == fragment.id);
        let at = match found {
            Some(at) => at,
            None => {
                let buffer = batch.frame_pool.take(fragment.total as usize);
                self.begin(sequence, fragment, buffer, batch.now)
            }
        };
        let frame = &mut self.frames[at];
        if frame.total != fragment.total {
            return Err(RejectReason::BadFragment);
        }
        if !frame.add(fragment.offset, bytes) {
            return Err(RejectReason::BadFragment);
        }

        frame.vnet = frame.vnet.or(head.vnet);
        if frame.have == [(0, frame.total)] {
            let whole = self.frames.remove(at);
            // Salvaged segments go first, so that TCP receives its data in order.
            self.abandon_earlier(at, sequence, batch);
            batch.frames.push((whole.bytes, whole.vnet));
        }
        Ok(())
    }

    /// Abandons earlier incomplete frames of this sequence that are older than the reordering
    /// tolerance. For a TCP GSO frame, the byte ranges that did arrive are delivered as TCP
    /// segments.
    fn abandon_earlier(&mut self, before: usize, sequence: u8, batch: &mut Batch) {
        let is_lost = |older: &mut PartialFrame| {
            older.sequence == sequence && batch.now >= older.began + REORDER_TOLERANCE
        };
        for mut lost in self.frames.extract_if(..before, is_lost) {
            self.lost += 1;
            // The frame has no offloads, or has lost its first fragment and with it the headers.
            let Some(vnet) = lost.vnet else { continue };
            lost.bytes.resize(lost.total as usize, 0);
            // Errors are ignored: a frame that does not match its virtio-net header cannot be
            // salvaged and is dropped.
            let _ = salvage(
                &lost.bytes,
                &vnet.into(),
                &lost.have,
                &mut batch.scratch,
                &mut |segment| {
                    batch.frames.push((batch.frame_pool.copy(segment), None));
                },
            );
        }
    }

    /// Abandons the frames that have exceeded [`TIMEOUT`].
    pub fn expire(&mut self, now: Instant) {
        let stale = self
            .frames
            .iter()
            .take_while(|frame| now >= frame.began + TIMEOUT)
            .count();
        self.abandon(stale);
    }

    /// Abandons the `count` oldest frames.
    fn abandon(&mut self, count: usize) {
        self.frames.drain(..count);
        self.lost += count as u64;
    }

    /// Starts reassembling a new frame in the empty buffer `bytes`, and returns its index in
    /// `self.frames`.
    fn begin(
        &mut self,
        sequence: u8,
        Fragment { id, total, .. }: Fragment,
        bytes: Vec<u8>,
        now: Instant,
    ) -> usize {
        let excess = usize::from(self.frames.len() >= MAX_FRAMES);
        self.abandon(excess);
        self.frames.push(PartialFrame {
            sequence,
            id,
            total,
            began: now,
            vnet: None,
            bytes,
            have: vec![(0, 0)],
        });
        self.frames.len() - 1
    }
}

impl PartialFrame {
    /// Adds a fragment, with a fast path for in-order arrival. Returns `false` on overlap or too
    /// many gaps.
    fn add(&mut self, start: u32, bytes: &[u8]) -> bool {
        let Some((_, end)) = self.have.last_mut().filter(|(_, end)| *end == start) else {
            return self.add_out_of_order(start, bytes);
        };
        *end += length(bytes);
        self.bytes.extend_from_slice(bytes);
        true
    }

    fn add_out_of_order(&mut self, start: u32, bytes: &[u8]) -> bool {
        if !self.add_range(start, start + length(bytes)) {
            return false;
        }
        let range = start as usize..start as usize + bytes.len();
        self.bytes.resize(self.bytes.len().max(range.end), 0);
        self.bytes[range].copy_from_slice(bytes);
        true
    }

    /// Records a received byte range. Returns `false` if it overlaps another range or would exceed
    /// `MAX_RANGES`.
    fn add_range(&mut self, start: u32, end: u32) -> bool {
        let at = self.have.partition_point(|(_, its_end)| *its_end <= start);
        let next_start = self.have.get(at).map(|(its_start, _)| *its_start);
        if next_start.is_some_and(|next_start| next_start < end) {
            return false;
        }
        let touches_previous = at > 0 && self.have[at - 1].1 == start;
        let touches_next = next_start == Some(end);
        match (touches_previous, touches_next) {
            (true, true) => self.have[at - 1].1 = self.have.remove(at).1,
            (true, false) => self.have[at - 1].1 = end,
            (false, true) => self.have[at].0 = start,
            (false, false) if self.have.len() >= MAX_RANGES => return false,
            (false, false) => self.have.insert(at, (start, end)),
        }
        true
    }
}

fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX)
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
mod tests {
    use super::*;
    use crate::segment::tests::packet;
    use proptest::prelude::*;

    /// Adds a fragment, and returns the frames that it completes.
    fn reassemble(
        reassembler: &mut Reassembler,
        lane: u8,
        fragment: Fragment,
        bytes: &[u8],
        now: Instant,
    ) -> Result<Vec<Vec<u8>>, RejectReason> {
        let mut batch = Batch::new(now);
        reassembler.add(
            lane,
            FrameHeader {
                fragment: Some(fragment),
                vnet: None,
            },
            bytes,
            &mut batch,
        )?;
        Ok(batch.frames.into_iter().map(|(frame, _)| frame).collect())
    }

    fn fragments(frame: &[u8], splits: &[usize]) -> Vec<(u32, Vec<u8>)> {
        let mut edges: Vec<usize> = splits.iter().map(|split| split % frame.len()).collect();
        edges.extend([0, frame.len()]);
        edges.sort_unstable();
        edges.dedup();
        edges
            .windows(2)
            .map(|pair| {
                (
                    u32::try_from(pair[0]).unwrap(),
                    frame[pair[0]..pair[1]].to_vec(),
                )
            })
            .collect()
    }

    proptest! {
        #[test]
        fn fragments_are_reassembled_in_any_order(
            frame in proptest::collection::vec(any::<u8>(), 1..5000),
            splits in proptest::collection::vec(any::<usize>(), 0..20),
            order in any::<u64>(),
        ) {
            let (mut reassembler, now) = (Reassembler::default(), Instant::now());
            let total = u32::try_from(frame.len()).unwrap();
            let mut fragments = fragments(&frame, &splits);
            fragments.sort_by_key(|(offset, _)| (u64::from(*offset) + 1).wrapping_mul(order | 1));
            let last = fragments.pop().unwrap();
            for (offset, bytes) in &fragments {
                let fragment = Fragment { id: 1, total, offset: *offset };
                prop_assert_eq!(reassemble(&mut reassembler, 0, fragment, bytes, now), Ok(vec![]));
                prop_assert_eq!(
                    reassemble(&mut reassembler, 0, fragment, bytes, now),
                    Err(RejectReason::BadFragment)
                );
            }
            let fragment = Fragment { id: 1, total, offset: last.0 };
            let whole = reassemble(&mut reassembler, 0, fragment, &last.1, now);
            prop_assert_eq!(whole, Ok(vec![frame]));
            prop_assert!(reassembler.frames.is_empty());
        }
    }

    #[test]
    fn incomplete_frames_are_bounded_in_number_and_in_time() {
        let (mut reassembler, now) = (Reassembler::default(), Instant::now());
        for id in 0..1000 {
            let fragment = Fragment {
                id,
                total: 60_000,
                offset: 1000,
            };
            assert_eq!(
                reassemble(&mut reassembler, 0, fragment, &[1; 100], now),
                Ok(vec![])
            );
        }
        assert_eq!(
            (reassembler.frames.len(), reassembler.lost()),
            (MAX_FRAMES, 1000 - MAX_FRAMES as u64)
        );
        reassembler.expire(now + TIMEOUT);
        assert_eq!((reassembler.frames.len(), reassembler.lost()), (0, 1000));
    }

    #[test]
    fn an_incomplete_frame_is_abandoned_when_a_later_one_completes() {
        let (mut reassembler, now) = (Reassembler::default(), Instant::now());
        let later = now + REORDER_TOLERANCE;
        let mut add = |id, offset, bytes: &[u8], at| {
            reassemble(
                &mut reassembler,
                0,
                Fragment {
                    id,
                    total: 6,
                    offset,
                },
                bytes,
                at,
            )
        };
        assert_eq!(add(1, 0, b"ab", now), Ok(vec![]));
        assert_eq!(add(1, 4, b"ef", now), Ok(vec![]));
        assert_eq!(add(2, 0, b"123", now), Ok(vec![]));
        assert_eq!(add(3, 0, b"abcdef", now), Ok(vec![b"abcdef".to_vec()]));
        assert_eq!(
            add(2, 3, b"456", later),
            Ok(vec![b"123456".to_vec()]),
            "it was only reordered"
        );
        assert!(reassembler.frames.is_empty() && reassembler.lost() == 1);
    }

    #[test]
    fn salvaged_segments_are_delivered_before_the_next_frame() {
        let (mut reassembler, mut batch) = (Reassembler::default(), Batch::new(Instant::now()));
        let (frame, offload) = packet(false, false, false, &[7; 2500]);
        let first = &frame[..usize::from(offload.header_length + offload.segment_size)];
        let fragment = Fragment {
            id: 1,
            total: length(&frame),
            offset: 0,
        };
        reassembler
            .add(
                0,
                FrameHeader {
                    fragment: Some(fragment),
                    vnet: Some(offload.into()),
                },
                first,
                &mut batch,
            )
            .unwrap();
        let third = Fragment {
            offset: fragment.offset + length(first) + u32::from(offload.segment_size),
            ..fragment
        };
        let rest = &frame[third.offset as usize..];
        reassembler
            .add(
                0,
                FrameHeader {
                    fragment: Some(third),
                    vnet: None,
                },
                rest,
                &mut batch,
            )
            .unwrap();
        let next = FrameHeader {
            fragment: Some(Fragment {
                id: 2,
                total: 4,
                offset: 0,
            }),
            vnet: None,
        };
        batch.now += REORDER_TOLERANCE;
        reassembler.add(0, next, b"next", &mut batch).unwrap();
        let lengths: Vec<usize> = batch.frames.iter().map(|(frame, _)| frame.len()).collect();
        assert_eq!(
            lengths,
            [
                first.len(),
                usize::from(offload.header_length) + rest.len(),
                4
            ]
        );
    }

    #[test]
    fn frames_on_other_lanes_do_not_abandon_an_incomplete_frame() {
        let (mut reassembler, now) = (Reassembler::default(), Instant::now());
        let mut add = |lane, id, offset, at| {
            reassemble(
                &mut reassembler,
                lane,
                Fragment {
                    id,
                    total: 2,
                    offset,
                },
                b"a",
                at,
            )
        };
        assert_eq!(
            (add(1, 1, 0, now), add(2, 2, 0, now)),
            (Ok(vec![]), Ok(vec![]))
        );
        for lane in [2, 1] {
            assert_eq!(
                add(lane, lane.into(), 1, now + REORDER_TOLERANCE * 9),
                Ok(vec![b"aa".to_vec()])
            );
        }
    }

    #[test]
    fn a_frame_with_too_many_gaps_is_rejected() {
        let (mut reassembler, now) = (Reassembler::default(), Instant::now());
        let rejected = (0..100).filter(|at| {
            let fragment = Fragment {
                id: 1,
                total: 1000,
                offset: at * 4,
            };
            reassemble(&mut reassembler, 0, fragment, &[0], now) == Err(RejectReason::BadFragment)
        });
        assert_eq!(rejected.count(), 100 - MAX_RANGES);
    }
}
