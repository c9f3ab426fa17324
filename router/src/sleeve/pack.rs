//! Packs pieces for one peer into datagrams, and datagrams into one send.
//!
//! Within one batch of input, small frames share a datagram, and parts of large ones fill it up. A stream of
//! 1,464-byte frames over a path that takes 1,443 bytes then costs hardly more datagrams than frames. Finished
//! datagrams of one size line up in one buffer, which leaves in one `UDP_SEGMENT` call (only the last may be shorter).

use super::{
    crypt::{Batch, Datagrams},
    keys::Keys,
    packet::HEADER,
    piece::{Control, Piece},
    route::Route,
    seal::{Cipher, TAG},
};
use std::collections::VecDeque;

/// Bytes of one send; the kernel's limit is 65,507.
const BATCH_BYTES: usize = 64_000;
/// Datagrams of one send; the kernel's limit is 64.
const BATCH_DATAGRAMS: usize = 60;
/// Spare buffers that are kept.
const SPARE: usize = 128;

/// What is ready to be sent, and the buffers everything is made in.
#[derive(Default)]
pub struct Outbox {
    ready: VecDeque<Batch>,
    buffers: Vec<Vec<u8>>,
}

impl Outbox {
    /// Adds a send.
    pub fn push(&mut self, batch: Batch) {
        self.ready.push_back(batch);
    }

    /// The next send.
    pub fn pop(&mut self) -> Option<Batch> {
        self.ready.pop_front()
    }

    /// An empty buffer.
    pub fn buffer(&mut self) -> Vec<u8> {
        let mut buffer = self.buffers.pop().unwrap_or_default();
        buffer.clear();
        buffer
    }

    /// A buffer that holds these bytes.
    pub fn copy(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut buffer = self.buffer();
        buffer.extend_from_slice(bytes);
        buffer
    }

    /// Takes a buffer back.
    pub fn recycle(&mut self, buffer: Vec<u8>) {
        if self.buffers.len() < SPARE && buffer.capacity() > 0 {
            self.buffers.push(buffer);
        }
    }

    /// The spare buffers, for whoever needs several.
    pub fn buffers(&mut self) -> &mut Vec<Vec<u8>> {
        &mut self.buffers
    }
}

/// The datagrams under construction for one peer.
#[derive(Default)]
pub struct Packer {
    bytes: Vec<u8>,
    segment: usize,
    datagrams: usize,
    /// What the finished datagrams are to be encrypted with, and the index of this key.
    key: Option<(u32, Cipher)>,
    /// Where the datagram begins that still takes pieces, and where its pieces begin.
    open: Option<(usize, usize)>,
}

impl Packer {
    /// Bytes that still fit into the open datagram, if `limit` bytes of pieces fit into one.
    pub fn room(&self, limit: usize) -> usize {
        self.open.map_or(limit, |(_, pieces)| limit.saturating_sub(self.bytes.len() - pieces))
    }

    /// Whether a datagram is open that holds something.
    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Appends a piece to the open datagram.
    pub fn push(&mut self, piece: &Piece<'_>, route: &Route, out: &mut Outbox) {
        if self.open.is_none() {
            if self.bytes.capacity() == 0 {
                self.bytes = out.buffer();
            }
            let start = self.bytes.len();
            self.bytes.extend_from_slice(&route.relays);
            self.bytes.extend_from_slice(&[0; HEADER]);
            self.open = Some((start, self.bytes.len()));
        }
        piece.write(&mut self.bytes);
    }

    /// Finishes the open datagram. Returns its length, or `None` when there is no key and it was dropped.
    pub fn close(&mut self, keys: &mut Keys, route: &Route, out: &mut Outbox) -> Option<usize> {
        let (start, pieces) = self.open.take()?;
        let Some((header, cipher)) = keys.next_header() else {
            self.bytes.truncate(start);
            return None;
        };
        self.bytes[pieces - HEADER..pieces].copy_from_slice(&header.bytes());
        self.bytes.extend_from_slice(&[0; TAG]);
        let length = self.bytes.len() - start;
        let other_key = self.key.as_ref().is_some_and(|(index, _)| *index != header.index);
        if self.datagrams > 0 && (length > self.segment || other_key) {
            let next = out.copy(&self.bytes[start..]);
            self.bytes.truncate(start);
            self.flush(route, out);
            self.bytes = next;
        }
        self.key.get_or_insert_with(|| (header.index, cipher.clone()));
        self.segment = self.segment.max(length);
        self.datagrams += 1;
        let full = self.datagrams >= BATCH_DATAGRAMS || self.bytes.len() + self.segment > BATCH_BYTES;
        if length < self.segment || full {
            self.flush(route, out);
        }
        Some(length)
    }

    /// Hands over everything that is finished.
    pub fn flush(&mut self, route: &Route, out: &mut Outbox) {
        let bytes = std::mem::take(&mut self.bytes);
        match self.key.take() {
            Some((_, cipher)) => {
                let datagrams = Datagrams { to: route.to, segment: self.segment, bytes };
                out.push(Batch::new(datagrams, cipher, route.relays.len()));
            }
            None => out.recycle(bytes),
        }
        (self.segment, self.datagrams) = (0, 0);
    }
}

/// Sends a question or an answer in a datagram of its own, padded to `length` bytes.
pub fn send_alone(keys: &mut Keys, route: &Route, control: Control, length: usize, out: &mut Outbox) {
    let Some((header, cipher)) = keys.next_header() else { return };
    let mut bytes = out.copy(&route.relays);
    bytes.extend_from_slice(&header.bytes());
    Piece::Control(control).write(&mut bytes);
    bytes.resize((bytes.len() + TAG).max(length), 0);
    let datagrams = Datagrams { to: route.to, segment: bytes.len(), bytes };
    out.push(Batch::new(datagrams, cipher.clone(), route.relays.len()));
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
mod tests {
    use super::*;
    use crate::sleeve::{
        keys::{KeyLimits, SessionKeys},
        packet::Header,
        piece::FrameHead,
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
        fn batches_hold_the_datagrams_in_order_and_only_the_last_is_shorter(
            sizes in proptest::collection::vec(prop_oneof![1_usize..1400, Just(1400), Just(9000)], 1..300),
            relays in prop_oneof![Just(0_usize), Just(26)],
        ) {
            let route = Route { to: "10.0.0.1:1".parse().unwrap(), relays: vec![7; relays] };
            let (mut keys, mut packer, mut out) = (keys(), Packer::default(), Outbox::default());
            let mut expected = Vec::new();
            for (number, size) in sizes.iter().enumerate() {
                let frame = vec![u8::try_from(number % 251).unwrap(); *size];
                packer.push(&Piece::Frame(FrameHead::default(), &frame), &route, &mut out);
                expected.push(packer.close(&mut keys, &route, &mut out).unwrap());
            }
            packer.flush(&route, &mut out);
            let mut lengths = Vec::new();
            let mut counter = 0;
            while let Some(batch) = out.pop().map(Batch::seal) {
                prop_assert!(batch.bytes.len() <= 65_507);
                let datagrams: Vec<_> = batch.bytes.chunks(batch.segment).collect();
                prop_assert!(datagrams.len() <= 64);
                for datagram in datagrams {
                    prop_assert_eq!(&datagram[..relays], &route.relays);
                    prop_assert_eq!(Header::parse(&datagram[relays..]), Ok(Header { index: 2, counter }));
                    counter += 1;
                    lengths.push(datagram.len());
                }
                out.recycle(batch.bytes);
            }
            prop_assert_eq!(lengths, expected);
        }
    }
}
