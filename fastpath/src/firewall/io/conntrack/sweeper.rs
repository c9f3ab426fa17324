//! Deletes the conntrack entries of stopped containers in the background.
//!
//! The kernel has no index by address, so each deletion walks the whole table. A large table is
//! therefore swept for all addresses that have come meanwhile, with a bounded share of a CPU. Only
//! a container that takes one of those addresses waits for the sweep.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use weft_nftables::{Conntrack, Flow};

/// After a sweep, the thread rests this many times as long, up to [`LONGEST_REST`].
const REST_FACTOR: u32 = 100;
const LONGEST_REST: Duration = Duration::from_secs(10);
/// For more addresses, one dump of all entries is cheaper than the kernel's filter for each.
const FILTERED: usize = 2;

enum Order {
    /// Delete the entries of these addresses soon. The sender is dropped once they are gone.
    Sweep(BTreeSet<IpAddr>, oneshot::Sender<()>),
    /// End the rest.
    Hurry,
}

/// The handle of the thread that sweeps. Dropping it ends the thread.
pub(super) struct Sweeper {
    /// Each stop sends one order, and the thread takes them all between two sweeps.
    orders: mpsc::Sender<Order>,
    /// The addresses whose entries may still be there, oldest first.
    pending: Vec<(BTreeSet<IpAddr>, oneshot::Receiver<()>)>,
}

impl Sweeper {
    pub(super) fn spawn(kernel: Arc<Conntrack>) -> io::Result<Self> {
        let (orders, inbox) = mpsc::channel();
        let thread = std::thread::Builder::new().name("conntrack-sweep".to_owned());
        thread.spawn(move || run(&kernel, &inbox))?;
        Ok(Self {
            orders,
            pending: Vec::new(),
        })
    }

    /// Has the entries of these addresses deleted.
    pub(super) fn add(&mut self, addresses: BTreeSet<IpAddr>) {
        if addresses.is_empty() {
            return;
        }
        let (done, is_done) = oneshot::channel();
        // The thread runs for as long as this handle exists.
        let _ = self.orders.send(Order::Sweep(addresses.clone(), done));
        self.pending.push((addresses, is_done));
    }

    /// Waits until no address that `is_used` again has old entries.
    pub(super) async fn finish(&mut self, is_used: impl Fn(&IpAddr) -> bool) {
        let is_waiting = |is_done: &mut oneshot::Receiver<()>| {
            is_done.try_recv() == Err(oneshot::error::TryRecvError::Empty)
        };
        self.pending.retain_mut(|(_, is_done)| is_waiting(is_done));
        let mut pending = self.pending.iter();
        if let Some(last) = pending.rposition(|(addresses, _)| addresses.iter().any(&is_used)) {
            let _ = self.orders.send(Order::Hurry);
            let _ = self.pending.remove(last).1.await;
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "it measures its own work")]
fn run(kernel: &Conntrack, inbox: &mpsc::Receiver<Order>) {
    let mut rested = Instant::now();
    while let Ok(first) = inbox.recv() {
        let mut addresses = BTreeSet::new();
        let mut waiting = Vec::new();
        let mut next = Ok(first);
        while let Ok(Order::Sweep(more, done)) = next {
            addresses.extend(more);
            waiting.push(done);
            next = inbox.recv_timeout(rested.saturating_duration_since(Instant::now()));
        }
        if addresses.is_empty() {
            continue;
        }
        let began = Instant::now();
        match sweep(kernel, &addresses) {
            Ok(count) => tracing::debug!(count, "deleted the conntrack entries of containers"),
            Err(error) => tracing::warn!(%error, "failed to delete stale conntrack entries"),
        }
        rested = Instant::now() + (began.elapsed() * REST_FACTOR).min(LONGEST_REST);
    }
}

fn sweep(kernel: &Conntrack, addresses: &BTreeSet<IpAddr>) -> io::Result<usize> {
    if addresses.len() <= FILTERED {
        let deleted = addresses.iter().map(|address| kernel.delete_of(*address));
        return deleted.sum();
    }
    kernel.delete(|flow: &Flow| {
        addresses.contains(&flow.client.ip()) || addresses.contains(&flow.server.ip())
    })
}
