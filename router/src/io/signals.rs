//! The signals that stop the router: SIGTERM and SIGINT.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};
use weft_gossip::io::supervisor;

/// The signals that stop the router.
#[derive(Debug)]
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

/// Blocks until SIGTERM or SIGINT arrives.
///
/// # Errors
///
/// If the runtime or the signal handlers cannot be set up, or if a supervised thread dies.
pub fn wait() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    runtime.block_on(async {
        let mut signals = Signals::new()?;
        tokio::select! {
            _ = signals.next() => Ok(()),
            thread = supervisor::died() => {
                Err(io::Error::other(format!("{thread} has stopped unexpectedly")))
            }
        }
    })
}

impl Signals {
    /// Installs the handlers, so that the signals no longer terminate the process.
    ///
    /// # Errors
    ///
    /// If a handler cannot be installed.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Waits for the next signal and returns its name. This is cancel-safe.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}
