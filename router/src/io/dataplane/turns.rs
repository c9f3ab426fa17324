//! The threads take turns with the data half. After its turn, a thread does what the data half wants done.

use super::{Message, Shared, now};
use crate::{
    dataplane::{Dataplane, Output},
    io::capture::Capture,
    sleeve::{pack::Batch, route::Source},
};
use std::{io, net::SocketAddr, sync::Arc, time::Instant};

/// The turns of one thread.
pub(super) struct Turns {
    pub(super) shared: Arc<Shared>,
    /// Where frames go to the bridge. `None` while the interface is missing, and in threads that receive nothing.
    pub(super) capture: Option<Box<dyn Capture>>,
    /// What the last turn wanted done. Its memory goes back to the data half in the next.
    outputs: Vec<Output>,
}

impl Turns {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, capture: None, outputs: Vec::new() }
    }

    /// Waits for this thread's turn, lets the data half work, ends the turn, and carries out what follows from it.
    pub(super) fn take(&mut self, work: impl FnOnce(&mut Dataplane, Instant)) {
        let mut machine = self.shared.machine();
        let now = now(); // Read within the turn, so that time never goes back for the data half.
        self.outputs.drain(..).for_each(|done| machine.data.recycle(done));
        work(&mut machine.data, now);
        machine.data.end_turn(&mut self.outputs);
        let is_due_earlier = machine.plan_wake(now);
        drop(machine);
        self.carry_out();
        if is_due_earlier {
            self.shared.tell(Message::Wake);
        }
    }

    fn carry_out(&mut self) {
        for output in &mut self.outputs {
            match output {
                Output::Transmit(batch, source) => transmit(&self.shared, batch, *source),
                Output::Inject { frame, vnet } => {
                    if self.capture.as_mut().is_none_or(|capture| capture.inject(frame, *vnet).is_err()) {
                        self.shared.machine().data.handle_inject_failed();
                    }
                }
            }
        }
    }
}

fn transmit(shared: &Shared, batch: &mut Batch, source: Option<Source>) {
    batch.seal();
    for (segment, run) in batch.runs() {
        if let Err(error) = shared.sockets.send(source, batch.to(), segment, run) {
            send_failed(shared, &error, batch.to(), segment);
        }
    }
}

/// Datagrams that cannot be sent are dropped and counted, whatever the reason: whoever needs them repeats them.
fn send_failed(shared: &Shared, error: &io::Error, to: SocketAddr, length: usize) {
    let mut machine = shared.machine();
    match error.raw_os_error() {
        Some(libc::EMSGSIZE) => {
            machine.counters.send_too_large += 1;
            machine.data.handle_too_large(to, length, now());
            shared.tell(Message::Wake);
        }
        Some(libc::ENOBUFS | libc::EAGAIN) => machine.counters.send_full += 1,
        _ => machine.counters.send_failed += 1,
    }
}

impl Drop for Turns {
    /// No thread goes on without the others: each has its share of the flows.
    fn drop(&mut self) {
        self.shared.end();
    }
}
