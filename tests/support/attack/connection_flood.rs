//! A connection flood: back-to-back TCP connections from one address that each send the same bytes.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;

use crate::deadline;
use crate::netns::Netns;
use crate::traffic::Background;

/// How long one attempt to connect may take.
const CONNECT: Duration = Duration::from_millis(200);
/// The flood stops by itself after this time.
const LONGEST: Duration = Duration::from_secs(60);

/// A running connection flood.
#[derive(Debug)]
pub struct ConnectionFlood {
    thread: Background<u64>,
    connections: Arc<AtomicU64>,
}

impl ConnectionFlood {
    /// Starts connecting from a namespace to `to`, sending `words` on each connection.
    ///
    /// # Errors
    /// When the namespace cannot be entered.
    pub fn start(from: &Netns, to: SocketAddr, words: Vec<u8>) -> Result<Self> {
        let from = from.clone();
        let connections = Arc::new(AtomicU64::new(0));
        let made = Arc::clone(&connections);
        let thread = Background::start(|stop| {
            from.spawn(move || {
                let end = deadline::now() + LONGEST;
                while !stop.load(Ordering::Relaxed) && deadline::now() < end {
                    if let Ok(mut stream) = TcpStream::connect_timeout(&to, CONNECT) {
                        let _ = stream.write_all(&words); // it may have been closed already
                        made.fetch_add(1, Ordering::Relaxed);
                    }
                }
                Ok(made.load(Ordering::Relaxed))
            })
        });
        Ok(Self {
            thread,
            connections,
        })
    }

    /// The number of connections made so far.
    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }

    /// Stops the flood and returns the number of connections made.
    ///
    /// # Errors
    /// When the namespace could not be entered.
    pub fn finish(self) -> Result<u64> {
        self.thread.finish()
    }
}
