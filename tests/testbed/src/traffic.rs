//! Traffic as applications make it: plain sockets on threads that stand inside a namespace.
//!
//! Sockets belong to the namespace of the thread that opened them, so each sender and receiver here opens its sockets
//! on a thread that entered first. Receivers stop when dropped.

mod advert;
mod copies;
mod echo;
mod flow;
mod ping;
mod pulse;
mod stream;
mod torrent;
mod trail;
mod transfer;

pub use advert::advertise;
pub use copies::{Copies, broadcast, multicast};
pub use echo::{ECHO_PORT, Echo, tcp_round_trip, udp_round_trip, udp_send};
pub use flow::{Flow, FlowReport};
pub use ping::{Pings, ping, reaches, wait_reaches};
pub use pulse::{Pulse, silent_ones};
pub use stream::Stream;
pub use torrent::{Carried, Torrent};
pub use trail::Trail;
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

/// How long a receiver blocks before it looks whether it should stop.
pub const GLANCE: Duration = Duration::from_millis(50);

/// A background thread that is told to stop, and waited for, when this value goes.
#[derive(Debug)]
pub struct Background<T> {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<T>>>,
}

impl<T: Send + 'static> Background<T> {
    /// Starts a thread; `work` gets a flag that turns true when it should end.
    pub fn start(spawn: impl FnOnce(Arc<AtomicBool>) -> JoinHandle<Result<T>>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let thread = Some(spawn(Arc::clone(&stop)));
        Self { stop, thread }
    }

    /// Tells the thread to end and returns what it brings home.
    ///
    /// # Errors
    /// When the thread has failed or panicked.
    pub fn finish(mut self) -> Result<T> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().ok_or_else(|| anyhow!("already finished"))?;
        thread.join().map_err(|_| anyhow!("a traffic thread panicked"))?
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

/// Gives a socket room for seconds of traffic, so that nothing is lost while its reader waits for a processor.
fn enlarge_buffer(socket: &impl AsFd) {
    // In a user namespace the limit cannot be passed; then the usual buffer must do.
    let _ = setsockopt(socket, sockopt::RcvBufForce, &(8 << 20));
}

/// A UDP socket on a port of the calling thread's namespace. A program that is just being started beside us holds a copy of
/// the last socket there for a moment, so it is tried again for a while.
///
/// # Errors
/// When somebody else keeps the port, or has no such address.
pub fn bind_udp(address: impl Into<IpAddr>, port: u16) -> Result<UdpSocket> {
    let address = address.into();
    let bound =
        deadline::until(
            &format!("UDP port {port} is free"),
            Duration::from_secs(2),
            || match UdpSocket::bind((address, port)) {
                Err(error) if error.kind() == ErrorKind::AddrInUse => Ok(None),
                other => Ok(Some(other)),
            },
        );
    Ok(bound?.0?)
}

/// Nothing came within the time given: not a failure, just silence.
pub fn is_silence(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::ConnectionRefused)
}
