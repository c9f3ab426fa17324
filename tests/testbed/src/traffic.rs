//! Traffic generators and receivers that use ordinary sockets inside a namespace.
//!
//! A socket belongs to the namespace of the thread that opened it, so each sender and receiver
//! opens its sockets on a thread that has entered the namespace. Receivers stop on drop.

mod advert;
mod all_pairs;
mod copies;
mod echo;
mod flow;
mod packet_log;
mod ping;
mod pinger;
mod stream;
mod tcp_flow;
mod transfer;

pub use advert::advertise;
pub use all_pairs::check_all_pairs;
pub use copies::{Copies, broadcast, multicast};
pub use echo::{ECHO_PORT, Echo, tcp_round_trip, udp_round_trip, udp_send};
pub use flow::{Flow, FlowReport};
pub use packet_log::PacketLog;
pub use ping::{Pings, ping, reaches, wait_reaches};
pub use pinger::{Pinger, unanswered_addresses};
pub use stream::Stream;
pub use tcp_flow::{TcpFlow, TcpFlowReport};
pub use transfer::{carry, pattern};

use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, anyhow};
use nix::sys::socket::{setsockopt, sockopt};

use crate::deadline;

/// How long a receiver blocks before it checks its stop flag.
pub const POLL_TIMEOUT: Duration = Duration::from_millis(50);

/// A background thread that is stopped and joined on drop.
#[derive(Debug)]
pub struct Background<T> {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<T>>>,
}

impl<T: Send + 'static> Background<T> {
    /// Starts a thread through `spawn`, which receives the stop flag.
    pub fn start(spawn: impl FnOnce(Arc<AtomicBool>) -> JoinHandle<Result<T>>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let thread = Some(spawn(Arc::clone(&stop)));
        Self { stop, thread }
    }

    /// Stops the thread and returns its result.
    ///
    /// # Errors
    /// When the thread has failed or panicked.
    pub fn finish(mut self) -> Result<T> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self
            .thread
            .take()
            .ok_or_else(|| anyhow!("already finished"))?;
        thread
            .join()
            .map_err(|_| anyhow!("a traffic thread panicked"))?
    }
}

impl<T> Drop for Background<T> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Enlarges the receive buffer to hold seconds of traffic, so that nothing is lost while the reader
/// waits for a CPU.
fn enlarge_buffer(socket: &impl AsFd) {
    // This fails in a user namespace, which then keeps the default size.
    let _ = setsockopt(socket, sockopt::RcvBufForce, &(8 << 20));
}

/// Binds a UDP socket in the calling thread's namespace. Retries on `EADDRINUSE`, because a child
/// that is being spawned briefly holds a copy of the previous socket.
///
/// # Errors
/// When the port stays in use, or the address is not local.
pub fn bind_udp(address: impl Into<IpAddr>, port: u16) -> Result<UdpSocket> {
    let address = address.into();
    let bound = deadline::until(
        &format!("UDP port {port} is free"),
        Duration::from_secs(2),
        || match UdpSocket::bind((address, port)) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => Ok(None),
            other => Ok(Some(other)),
        },
    );
    Ok(bound?.0?)
}

/// Whether an error only means that no reply arrived.
pub fn is_silence(error: &std::io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::ConnectionRefused
    )
}
