//! A connection flood: back-to-back TCP connections from one address that each send the same bytes.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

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
pub struct ConnectionFlood(Background<u64>);

impl ConnectionFlood {
    /// Starts connecting from a namespace to `to`, sending `words` on each connection.
    ///
    /// # Errors
    /// When the namespace cannot be entered.
    pub fn start(from: &Netns, to: SocketAddr, words: Vec<u8>) -> Result<Self> {
        let from = from.clone();
        Ok(Self(Background::start(|stop| {
            from.spawn(move || {
                let (end, mut attempts): (Instant, u64) = (deadline::now() + LONGEST, 0);
                while !stop.load(Ordering::Relaxed) && deadline::now() < end {
                    if let Ok(mut stream) = TcpStream::connect_timeout(&to, CONNECT) {
                        let _ = stream.write_all(&words); // it may have been closed already
                        attempts += 1;
                    }
                }
                Ok(attempts)
            })
        })))
    }

    /// Stops the flood and returns the number of connections made.
    ///
    /// # Errors
    /// When the namespace could not be entered.
    pub fn finish(self) -> Result<u64> {
        self.0.finish()
    }
}
