//! What waits to leave the data half, and the buffers that it is made in.

use super::{keys::Keys, pack::Batch, piece::Control, route::Route};
use crate::switch::offload::VnetHeader;
use std::collections::VecDeque;

/// The spare buffers of one kind may have this many bytes together.
const SPARE: usize = 4 << 20;

/// Datagrams for the network, and frames for the bridge.
#[derive(Default)]
pub struct Outbox {
    /// What is ready to be encrypted and sent.
    pub batches: VecDeque<Batch>,
    /// Frames that have arrived, with what their kernel left undone.
    pub frames: VecDeque<(Vec<u8>, Option<VnetHeader>)>,
    /// Memory for batches, which grows larger than that for frames.
    pub for_batches: Buffers,
    /// Memory for frames.
    pub for_frames: Buffers,
}

/// Spare buffers, so that no frame needs new memory.
#[derive(Default)]
pub struct Buffers {
    spare: Vec<Vec<u8>>,
    spare_bytes: usize,
}

impl Outbox {
    /// Sends a question or an answer on a lane, in a datagram of its own that is padded to `length` bytes.
    pub fn send_control(
        &mut self,
        keys: &mut Keys,
        route: &Route,
        lane: u8,
        control: Control,
        length: usize,
    ) {
        let mut batch = Batch::new(route.clone(), self.for_batches.take());
        batch.add_control(control, length);
        self.batches.extend(batch.number(keys, lane));
    }

    /// Sends a datagram as it is. Those for one hop that follow each other leave together.
    pub fn send_datagram(&mut self, route: Route, datagram: &[u8]) {
        match self.batches.back_mut() {
            Some(last) if route.relays.is_empty() && last.passes_on_to(route.to) => {
                last.add_datagram(datagram)
            }
            _ => {
                let mut batch = Batch::new(route, self.for_batches.take());
                batch.add_datagram(datagram);
                self.batches.push_back(batch);
            }
        }
    }
}

impl Buffers {
    /// An empty buffer.
    pub fn take(&mut self) -> Vec<u8> {
        let buffer = self.spare.pop().unwrap_or_default();
        self.spare_bytes -= buffer.capacity();
        buffer
    }

    /// A buffer that holds these bytes.
    pub fn copy(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut buffer = self.take();
        buffer.extend_from_slice(bytes);
        buffer
    }

    /// Takes a buffer back.
    pub fn recycle(&mut self, mut buffer: Vec<u8>) {
        if self.spare_bytes + buffer.capacity() <= SPARE {
            buffer.clear();
            self.spare_bytes += buffer.capacity();
            self.spare.push(buffer);
        }
    }
}
