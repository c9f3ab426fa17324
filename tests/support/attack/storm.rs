//! A frame storm from a container, as fast as the machine allows up to a given rate.

use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, send};

use crate::deadline;
use crate::frames;
use crate::netns::Netns;

/// Frames sent per clock check.
const BURST: u32 = 64;

/// The timeout of a storm. Reaching it means a bug, or a machine too slow for the test.
const LIMIT: Duration = Duration::from_secs(180);

/// How much a storm sends.
#[derive(Debug, Clone, Copy)]
pub struct Amount {
    /// Frames in all.
    pub frames: u64,
    /// The maximum frames per second. Most machines achieve less, because the kernel forwards each
    /// frame to all hosts before `send` returns.
    pub per_second: u32,
}

/// The result of a finished storm.
#[derive(Debug, Clone, Copy)]
pub struct Storm {
    /// Frames that the interface accepted.
    pub sent: u64,
    /// Frames that the interface had no room for.
    pub refused: u64,
    /// When the first frame was sent.
    pub begin: Instant,
    /// When the last frame had been sent.
    pub end: Instant,
}

impl Storm {
    /// Sends frames on an interface until it has accepted the whole amount. `frame` builds each
    /// frame from its number. The duration depends on the machine, but the number of frames does
    /// not.
    ///
    /// # Errors
    /// When there is no such interface, or when three minutes were not enough.
    pub fn send(
        from: &Netns,
        interface: &str,
        amount: Amount,
        mut frame: impl FnMut(u64) -> Vec<u8>,
    ) -> Result<Self> {
        let socket = from.run(|| frames::open(interface))?;
        let burst = Duration::from_secs_f64(f64::from(BURST) / f64::from(amount.per_second));
        let begin = deadline::now();
        let mut storm = Self {
            sent: 0,
            refused: 0,
            begin,
            end: begin,
        };
        while storm.sent < amount.frames {
            ensure!(
                storm.end - begin < LIMIT,
                "{amount:?} was not sent in time: {storm:?}"
            );
            // Each burst is paced separately, so the sender never catches up after a stall.
            let due = deadline::now() + burst;
            for _ in 0..BURST {
                match send(
                    socket.as_raw_fd(),
                    &frame(storm.sent + storm.refused),
                    MsgFlags::empty(),
                ) {
                    Ok(_) => storm.sent += 1,
                    Err(Errno::ENOBUFS | Errno::EAGAIN) => storm.refused += 1,
                    Err(error) => return Err(error.into()),
                }
            }
            deadline::pause(due.saturating_duration_since(deadline::now()));
            storm.end = deadline::now();
        }
        Ok(storm)
    }
}
