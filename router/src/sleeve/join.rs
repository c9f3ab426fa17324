//! Joins the parts of frames that were cut to fit the path.
//!
//! There is one joiner for each peer, so that one peer cannot use up another's room. Parts may come in any order; parts
//! that overlap are refused. The frames of a lane are sent one after the other, so when one is complete, what is still missing of
//! those that began [`OVERTAKING`] before was lost: they are [`Incomplete`], and some of what they hold can still be used. A
//! frame that nothing follows is given up after [`TIMEOUT`].

use super::{Refusal, outbox::Buffers, piece::Part};
use crate::switch::offload::VnetHeader;
use std::time::{Duration, Instant};

/// How long a frame may wait for its missing parts.
pub const TIMEOUT: Duration = Duration::from_millis(1500);
/// How much later than its successors a datagram may come that was overtaken on its way.
pub const OVERTAKING: Duration = Duration::from_millis(10);
/// How many frames of one peer may be incomplete; with 64 KiB each that is 4 MiB.
pub const FRAMES: usize = 64;
/// How many separate stretches of one frame are remembered.
const STRETCHES: usize = 32;

/// A frame with all its parts, and what its kernel left undone.
pub type Whole = (Vec<u8>, Option<VnetHeader>);

/// A frame that lost a part on its way.
#[derive(Debug, PartialEq, Eq)]
pub struct Incomplete {
    /// The frame, with zeros where something is missing.
    pub bytes: Vec<u8>,
    /// What its kernel left undone.
    pub vnet: Option<VnetHeader>,
    /// The stretches that have arrived, in order.
    pub have: Vec<(u32, u32)>,
}

/// The incomplete frames of one peer.
#[derive(Default)]
pub struct Joiner {
    frames: Vec<Frame>,
    incomplete: Vec<Incomplete>,
    lost: u64,
}

struct Frame {
    lane: u8,
    id: u32,
    total: u32,
    began: Instant,
    vnet: Option<VnetHeader>,
    bytes: Vec<u8>,
    /// The stretches that have arrived, in order, neither touching nor overlapping. The first begins at 0 and may be empty.
    have: Vec<(u32, u32)>,
}

impl Joiner {
    /// How many frames were given up since the start.
    pub fn lost(&self) -> u64 {
        self.lost
    }

    /// Whether no frame is incomplete.
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Adds a part that came on this lane. Returns the frame if that was its last.
    ///
    /// # Errors
    /// When it contradicts the parts that came before.
    pub fn add(
        &mut self,
        lane: u8,
        (part, vnet, bytes): (Part, Option<VnetHeader>, &[u8]),
        buffers: &mut Buffers,
        now: Instant,
    ) -> Result<Option<Whole>, Refusal> {
        let found = self.frames.iter().rposition(|frame| frame.id == part.id);
        let at = found.unwrap_or_else(|| self.begin(lane, part, buffers.take(), now));
        let frame = &mut self.frames[at];
        if frame.total != part.total || !frame.add(part.offset, bytes) {
            return Err(Refusal::PartRefused);
        }
        frame.vnet = frame.vnet.or(vnet);
        if frame.have != [(0, frame.total)] {
            return Ok(None);
        }
        let frame = self.frames.remove(at);
        self.give_up_before(at, lane, now);
        Ok(Some((frame.bytes, frame.vnet)))
    }

    /// Gives up the frames of a lane that stand before this place and have had time to arrive.
    fn give_up_before(&mut self, place: usize, lane: u8, now: Instant) {
        for mut lost in
            self.frames.extract_if(..place, |older| older.lane == lane && now >= older.began + OVERTAKING)
        {
            lost.bytes.resize(lost.total as usize, 0);
            self.incomplete.push(Incomplete { bytes: lost.bytes, vnet: lost.vnet, have: lost.have });
            self.lost += 1;
        }
    }

    /// The frames before the last whole one that lost a part.
    pub fn take_incomplete(&mut self) -> Vec<Incomplete> {
        std::mem::take(&mut self.incomplete)
    }

    /// Gives up frames that have waited too long.
    pub fn expire(&mut self, now: Instant) {
        let stale = self.frames.iter().take_while(|frame| now >= frame.began + TIMEOUT).count();
        self.lose(stale);
    }

    /// Gives up the oldest frames.
    fn lose(&mut self, count: usize) {
        self.frames.drain(..count);
        self.lost += count as u64;
    }

    /// Begins a frame in an empty buffer, and returns its place.
    fn begin(&mut self, lane: u8, Part { id, total, .. }: Part, bytes: Vec<u8>, now: Instant) -> usize {
        self.lose(usize::from(self.frames.len() >= FRAMES));
        self.frames.push(Frame { lane, id, total, began: now, vnet: None, bytes, have: vec![(0, 0)] });
        self.frames.len() - 1
    }
}

impl Frame {
    /// Adds bytes; false when they overlap others. Parts mostly come in order.
    fn add(&mut self, start: u32, bytes: &[u8]) -> bool {
        let Some((_, end)) = self.have.last_mut().filter(|(_, end)| *end == start) else {
            return self.add_out_of_order(start, bytes);
        };
        *end += length(bytes);
        self.bytes.extend_from_slice(bytes);
        true
    }

    fn add_out_of_order(&mut self, start: u32, bytes: &[u8]) -> bool {
        if !self.note(start, start + length(bytes)) {
            return false;
        }
        let place = start as usize..start as usize + bytes.len();
        self.bytes.resize(self.bytes.len().max(place.end), 0);
        self.bytes[place].copy_from_slice(bytes);
        true
    }

    /// Notes the stretch; false when it overlaps another or there are too many.
    fn note(&mut self, start: u32, end: u32) -> bool {
        let at = self.have.partition_point(|(_, there)| *there <= start);
        let before = at.checked_sub(1).map(|before| self.have[before].1);
        if before.is_some_and(|end| end > start) {
            return false;
        }
        let follows = before == Some(start);
        match self.have.get(at).copied() {
            Some((next, _)) if next < end => return false,
            Some((next, last)) if next == end => {
                self.have[at].0 = start;
                if follows {
                    self.have[at - 1].1 = last;
                    self.have.remove(at);
                }
            }
            _ if follows => self.have[at - 1].1 = end,
            _ if self.have.len() >= STRETCHES => return false,
            _ => self.have.insert(at, (start, end)),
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
    use proptest::prelude::*;

    fn parts(frame: &[u8], cuts: &[usize]) -> Vec<(u32, Vec<u8>)> {
        let mut edges: Vec<usize> = cuts.iter().map(|cut| cut % frame.len()).collect();
        edges.extend([0, frame.len()]);
        edges.sort_unstable();
        edges.dedup();
        edges
            .windows(2)
            .map(|pair| (u32::try_from(pair[0]).unwrap(), frame[pair[0]..pair[1]].to_vec()))
            .collect()
    }

    proptest! {
        #[test]
        fn a_frame_is_complete_with_its_last_part_in_any_order(
            frame in proptest::collection::vec(any::<u8>(), 1..5000),
            cuts in proptest::collection::vec(any::<usize>(), 0..20),
            order in any::<u64>(),
        ) {
            let (mut joiner, mut buffers, now) = (Joiner::default(), Buffers::default(), Instant::now());
            let total = u32::try_from(frame.len()).unwrap();
            let mut parts = parts(&frame, &cuts);
            parts.sort_by_key(|(offset, _)| (u64::from(*offset) + 1).wrapping_mul(order | 1));
            let last = parts.pop().unwrap();
            for (offset, bytes) in &parts {
                let part = Part { id: 1, total, offset: *offset };
                prop_assert_eq!(joiner.add(0, (part, None, bytes), &mut buffers, now), Ok(None));
                prop_assert_eq!(joiner.add(0, (part, None, bytes), &mut buffers, now), Err(Refusal::PartRefused));
            }
            let part = Part { id: 1, total, offset: last.0 };
            let whole = joiner.add(0, (part, None, &last.1), &mut buffers, now);
            prop_assert_eq!(whole, Ok(Some((frame, None))));
            prop_assert!(joiner.is_empty());
        }
    }

    #[test]
    fn incomplete_frames_are_bounded_in_number_and_in_time() {
        let (mut joiner, mut buffers, now) = (Joiner::default(), Buffers::default(), Instant::now());
        for id in 0..1000 {
            let part = Part { id, total: 60_000, offset: 1000 };
            assert_eq!(joiner.add(0, (part, None, &[1; 100]), &mut buffers, now), Ok(None));
        }
        assert_eq!((joiner.frames.len(), joiner.lost()), (FRAMES, 1000 - FRAMES as u64));
        joiner.expire(now + TIMEOUT);
        assert_eq!((joiner.frames.len(), joiner.lost()), (0, 1000));
    }

    #[test]
    fn a_frame_that_lost_a_part_is_given_out_as_it_is_when_a_newer_one_is_complete() {
        let (mut joiner, mut buffers, now) = (Joiner::default(), Buffers::default(), Instant::now());
        let later = now + OVERTAKING;
        let mut add = |id, offset, bytes: &[u8], at| {
            joiner.add(0, (Part { id, total: 6, offset }, None, bytes), &mut buffers, at)
        };
        assert_eq!(add(1, 0, b"ab", now), Ok(None));
        assert_eq!(add(1, 4, b"ef", now), Ok(None));
        assert_eq!(add(2, 0, b"123", now), Ok(None));
        assert_eq!(add(3, 0, b"abcdef", now), Ok(Some((b"abcdef".to_vec(), None))));
        assert_eq!(add(2, 3, b"456", later), Ok(Some((b"123456".to_vec(), None))), "it was only overtaken");
        let expected = Incomplete { bytes: b"ab\0\0ef".to_vec(), vnet: None, have: vec![(0, 2), (4, 6)] };
        assert_eq!(joiner.take_incomplete(), [expected]);
        assert!(joiner.take_incomplete().is_empty() && joiner.is_empty() && joiner.lost() == 1);
    }

    #[test]
    fn a_frame_waits_for_its_lane_however_many_others_have_passed() {
        let (mut joiner, mut buffers, now) = (Joiner::default(), Buffers::default(), Instant::now());
        let mut add = |lane, id, offset, at| {
            joiner.add(lane, (Part { id, total: 2, offset }, None, b"a"), &mut buffers, at)
        };
        assert_eq!((add(1, 1, 0, now), add(2, 2, 0, now)), (Ok(None), Ok(None)));
        for lane in [2, 1] {
            assert_eq!(add(lane, lane.into(), 1, now + OVERTAKING * 9), Ok(Some((b"aa".to_vec(), None))));
        }
    }

    #[test]
    fn a_frame_in_too_many_pieces_is_refused() {
        let (mut joiner, mut buffers, now) = (Joiner::default(), Buffers::default(), Instant::now());
        let refused = (0..100).filter(|at| {
            let part = Part { id: 1, total: 1000, offset: at * 4 };
            joiner.add(0, (part, None, &[0]), &mut buffers, now) == Err(Refusal::PartRefused)
        });
        assert_eq!(refused.count(), 100 - STRETCHES);
    }
}
