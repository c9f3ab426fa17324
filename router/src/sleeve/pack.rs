//! Packs the frames for one peer into datagrams, and encrypts them.
//!
//! Within one turn of the data half, small frames share a datagram, and parts of large ones fill it up. A stream of 1,464-byte
//! frames over a path that takes 1,443 bytes then costs hardly more datagrams than frames.
//!
//! ```text
//!  during the turn                  at its end                      after it, while other threads have their turns
//!  Batch::add_frame, add_control ─▶ Batch::number takes counters ─▶ Batch::seal encrypts, Batch::runs are sent
//! ```

use super::{
    keys::Keys,
    packet::{HEADER, Header},
    piece::{Control, FrameHead, Part},
    route::Route,
    seal::{Cipher, TAG},
};
use crate::switch::offload::VnetHeader;
use std::net::SocketAddr;

/// Fewer bytes of a frame than this are not worth a part of their own at the end of a datagram.
const SMALLEST_PART: usize = 64;
/// Bytes of one run; the kernel's limit is 65,507.
const RUN_BYTES: usize = 65_000;
/// Datagrams of one run, which is the kernel's limit.
const RUN_DATAGRAMS: usize = 64;

/// Datagrams for one hop, one behind the other.
pub struct Batch {
    route: Route,
    bytes: Vec<u8>,
    /// The lengths of the finished datagrams.
    lengths: Vec<usize>,
    /// Where the datagram begins that still takes pieces. If there is none, that is the end of `bytes`.
    open: usize,
    /// The header of the first datagram, and the key for all. `None`: they are sent as they are.
    key: Option<(Header, Cipher)>,
}

impl Batch {
    /// No datagrams yet. They will be made in this empty buffer.
    pub fn new(route: Route, buffer: Vec<u8>) -> Self {
        Self { route, bytes: buffer, lengths: Vec::new(), open: 0, key: None }
    }

    /// Adds a frame to datagrams that hold `limit` bytes of pieces. If it is too large for one, it is cut into parts with this id.
    pub fn add_frame(&mut self, frame: &[u8], vnet: Option<VnetHeader>, id: u32, limit: usize) {
        let whole = FrameHead { part: None, vnet };
        if whole.length() + frame.len() <= limit {
            self.make_room(whole.length() + frame.len(), limit);
            return whole.write(frame, &mut self.bytes);
        }
        let mut done = 0;
        while done < frame.len() {
            let part = Part { id, total: number(frame.len()), offset: number(done) };
            let head = FrameHead { part: Some(part), vnet: vnet.filter(|_| done == 0) };
            let room = self.make_room(head.length() + SMALLEST_PART.min(frame.len() - done), limit);
            let end = frame.len().min(done + room - head.length());
            head.write(&frame[done..end], &mut self.bytes);
            done = end;
        }
    }

    /// Adds a question or an answer in a datagram of its own, padded to `length` bytes.
    pub fn add_control(&mut self, control: Control, length: usize) {
        self.begin();
        control.write(&mut self.bytes);
        self.bytes.resize(self.bytes.len().max(self.open + length.saturating_sub(TAG)), 0);
        self.close();
    }

    /// Adds a datagram that is sent as it is: a handshake message, or one that this router passes on for others.
    pub fn add_datagram(&mut self, datagram: &[u8]) {
        self.bytes.extend_from_slice(&self.route.relays);
        self.bytes.extend_from_slice(datagram);
        self.lengths.push(self.bytes.len() - self.open);
        self.open = self.bytes.len();
    }

    /// Begins a datagram unless the open one has room for `needed` bytes. Returns the room that there is.
    fn make_room(&mut self, needed: usize, limit: usize) -> usize {
        let full = self.open + self.route.relays.len() + HEADER + limit;
        if self.bytes.len() > self.open && self.bytes.len() + needed <= full {
            return full - self.bytes.len();
        }
        self.begin();
        limit
    }

    fn begin(&mut self) {
        self.close();
        self.bytes.extend_from_slice(&self.route.relays);
        self.bytes.extend_from_slice(&[0; HEADER]);
    }

    fn close(&mut self) {
        if self.bytes.len() > self.open {
            self.bytes.extend_from_slice(&[0; TAG]);
            self.lengths.push(self.bytes.len() - self.open);
            self.open = self.bytes.len();
        }
    }

    /// Takes a counter of this lane for each datagram. `None`: there is no key, and nothing may be sent.
    pub fn number(mut self, keys: &mut Keys, lane: u8) -> Option<Self> {
        self.close();
        self.key = Some(keys.reserve(lane, self.lengths.len() as u64)?);
        Some(self)
    }

    /// Writes the headers, and encrypts the datagrams.
    pub fn seal(&mut self) {
        let Some((mut header, cipher)) = self.key.take() else { return };
        let (mut start, relays) = (0, self.route.relays.len());
        for length in &self.lengths {
            let (front, body) = self.bytes[start..start + length].split_at_mut(relays + HEADER);
            front[relays..].copy_from_slice(&header.bytes());
            cipher.seal(header.counter, front, body);
            header.counter += 1;
            start += length;
        }
    }

    /// Divides the datagrams into runs that one system call can send (`UDP_SEGMENT`): all of a run have the same length, but the
    /// last may be shorter. Returns that length and the bytes of each run.
    pub fn runs(&self) -> impl Iterator<Item = (usize, &[u8])> {
        let (mut lengths, mut bytes) = (&self.lengths[..], &self.bytes[..]);
        std::iter::from_fn(move || {
            let segment = *lengths.first()?;
            let most = lengths.len().min(RUN_DATAGRAMS).min(RUN_BYTES / segment).max(1);
            let equal = lengths[..most].iter().take_while(|length| **length == segment).count();
            let count = if equal < most && lengths[equal] < segment { equal + 1 } else { equal };
            let run = bytes.split_off(..lengths.split_off(..count)?.iter().sum())?;
            Some((segment, run))
        })
    }

    /// Each datagram by itself.
    pub fn datagrams(&self) -> impl Iterator<Item = &[u8]> {
        self.runs().flat_map(|(segment, run)| run.chunks(segment))
    }

    /// The lengths of the datagrams, in bytes.
    pub fn lengths(&self) -> &[usize] {
        &self.lengths
    }

    /// Where the datagrams go.
    pub fn to(&self) -> SocketAddr {
        self.route.to
    }

    /// The lane of the datagrams, until they are sealed.
    pub fn lane(&self) -> u8 {
        self.key.as_ref().map_or(0, |(header, _)| header.lane())
    }

    /// Whether more datagrams of others for this hop may be added.
    pub fn passes_on_to(&self, to: SocketAddr) -> bool {
        self.key.is_none() && self.route.to == to && self.route.relays.is_empty()
    }

    /// Gives the memory back.
    pub fn into_buffer(self) -> Vec<u8> {
        self.bytes
    }
}

fn number(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
mod tests {
    use super::*;
    use crate::sleeve::{
        keys::{KeyLimits, SessionKeys},
        seal::Suite,
    };
    use proptest::prelude::*;

    fn keys() -> Keys {
        let (suite, send, receive) = (Suite::Aes, Box::new([1; 32]), Box::new([2; 32]));
        let keys = SessionKeys { receive_index: 1, send_index: 2, suite, send, receive, initiator: true };
        let mut all = Keys::new(KeyLimits::default());
        all.install(&keys, std::time::Instant::now());
        all
    }

    proptest! {
        #[test]
        fn runs_hold_the_datagrams_in_order_and_only_the_last_is_shorter(
            sizes in proptest::collection::vec(prop_oneof![1_usize..1400, Just(1400), Just(60_000)], 1..40),
            relays in prop_oneof![Just(0_usize), Just(26)],
            limit in prop_oneof![Just(200_usize), Just(1443), Just(8943)],
        ) {
            let route = Route { to: "10.0.0.1:1".parse().unwrap(), relays: vec![7; relays] };
            let mut batch = Batch::new(route.clone(), Vec::new());
            sizes.iter().for_each(|size| batch.add_frame(&vec![9; *size], None, 1, limit));
            let mut batch = batch.number(&mut keys(), 0).unwrap();
            batch.seal();
            prop_assert!(batch.runs().all(|(segment, run)| run.len() <= 65_507 && run.len() <= 64 * segment));
            prop_assert_eq!(batch.datagrams().map(<[u8]>::len).collect::<Vec<_>>(), batch.lengths());
            for (counter, datagram) in (0..).zip(batch.datagrams()) {
                prop_assert!(datagram.len() <= relays + HEADER + limit + TAG);
                prop_assert_eq!(&datagram[..relays], &route.relays);
                prop_assert_eq!(Header::parse(&datagram[relays..]), Ok(Header { index: 2, counter }));
            }
        }
    }
}
