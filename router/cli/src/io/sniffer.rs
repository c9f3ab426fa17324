//! Live packet capture with libpcap for `weft capture`, to a pcap file or a callback.

use std::{
    fs::{self, OpenOptions, Permissions},
    io,
    os::fd::AsFd,
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::Path,
    time::Duration,
};

use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::{
        signal::{SigSet, Signal},
        signalfd::{SfdFlags, SignalFd},
    },
};
use pcap::{Active, Packet};

use weft_sleeve::io::pcap::{failed, program};

/// The snapshot length in bytes; longer frames are truncated. GSO and GRO produce frames of up to
/// this length.
const SNAPLEN: i32 = 65_535;
/// Number of frames read between two checks for SIGINT or SIGTERM.
const BATCH: u64 = 64;

/// A live capture on one interface.
pub(crate) struct Sniffer {
    handle: pcap::Capture<Active>,
    signals: SignalFd,
}

/// Validates a filter in tcpdump syntax.
///
/// # Errors
/// Returns libpcap's error if the filter does not compile.
pub(crate) fn check(filter: &str) -> io::Result<()> {
    program(filter).map(drop)
}

impl Sniffer {
    /// Starts a capture. From then on, SIGINT and SIGTERM stop the capture instead of the process,
    /// so that the pcap file is complete.
    ///
    /// # Errors
    /// Fails if libpcap cannot open the interface or set the filter, or if the signals cannot be
    /// blocked.
    pub(crate) fn open(interface: &str, filter: &str) -> io::Result<Self> {
        let opened = pcap::Capture::from_device(interface).map_err(failed)?;
        // Forwarded frames are visible on a bridge device only in promiscuous mode.
        let opened = opened
            .promisc(true)
            .immediate_mode(true)
            .snaplen(SNAPLEN)
            .open();
        let mut handle = opened
            .and_then(pcap::Capture::setnonblock)
            .map_err(failed)?;
        handle.filter(filter, true).map_err(failed)?;

        let ending = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM]);
        ending.thread_block()?;
        let signals =
            SignalFd::with_flags(&ending, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        Ok(Self { handle, signals })
    }

    /// Writes up to `limit` frames to a pcap file (`-` for stdout), and returns the number written.
    ///
    /// # Errors
    /// Fails if the file cannot be written or the interface is removed.
    pub(crate) fn save(&mut self, file: &Path, limit: u64) -> io::Result<u64> {
        if file != Path::new("-") {
            create_private(file)?;
        }
        let mut saved = self.handle.savefile(file).map_err(failed)?;
        saved.flush().map_err(failed)?; // A reader on a pipe needs the file header at once.
        let mut needs_flush = false;
        self.each(limit, &mut |packet| {
            if let Some(packet) = packet {
                saved.write(packet);
                needs_flush = true;
            } else if needs_flush {
                needs_flush = false;
                saved.flush().map_err(failed)?;
            }
            Ok(true)
        })
    }

    /// Passes up to `limit` frames to `take`, and stops early if `take` returns false. `take`
    /// receives the time since the first frame, the frame (possibly truncated), and the frame's
    /// original length in bytes.
    ///
    /// # Errors
    /// Fails if the interface is removed.
    pub(crate) fn read(
        &mut self,
        limit: u64,
        take: &mut dyn FnMut(Duration, &[u8], u32) -> bool,
    ) -> io::Result<u64> {
        let mut first = None;
        self.each(limit, &mut |packet| {
            let Some(packet) = packet else {
                return Ok(true);
            };
            let seconds = u64::try_from(packet.header.ts.tv_sec).unwrap_or_default();
            let micros = u64::try_from(packet.header.ts.tv_usec).unwrap_or_default();
            let timestamp = Duration::from_secs(seconds) + Duration::from_micros(micros);
            let start = *first.get_or_insert(timestamp);
            let age = timestamp.saturating_sub(start);
            Ok(take(age, packet.data, packet.header.len))
        })
    }

    /// Reads frames until `limit` is reached, a signal arrives or `take` returns false. `take`
    /// receives `None` when no frame is pending.
    fn each(
        &mut self,
        limit: u64,
        take: &mut dyn FnMut(Option<&Packet<'_>>) -> io::Result<bool>,
    ) -> io::Result<u64> {
        let mut taken = 0;
        while taken < limit {
            if taken % BATCH == 0 && self.signals.read_signal()?.is_some() {
                break;
            }
            let goes_on = match self.handle.next_packet() {
                Ok(packet) => {
                    taken += 1;
                    take(Some(&packet))?
                }
                Err(pcap::Error::TimeoutExpired) => {
                    if !take(None)? {
                        break;
                    }
                    let is_signalled = self.wait()?;
                    !is_signalled
                }
                Err(error) => return Err(failed(error)),
            };
            if !goes_on {
                break;
            }
        }
        // This lets `save` flush the last frames.
        take(None)?;
        Ok(taken)
    }

    /// Waits for a frame or a signal; returns whether it was a signal.
    fn wait(&self) -> io::Result<bool> {
        let mut ready = [&self.handle.as_fd(), &self.signals.as_fd()]
            .map(|fd| PollFd::new(*fd, PollFlags::POLLIN));
        poll(&mut ready, PollTimeout::NONE)?;
        Ok(ready[1].any().unwrap_or_default())
    }
}

/// Makes a file readable only by its owner, because a capture holds decrypted traffic. Pipes and
/// devices are left unchanged.
fn create_private(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(found) if found.is_file() => fs::set_permissions(path, Permissions::from_mode(0o600)),
        Ok(_) => Ok(()),
        Err(_) => OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
            .map(drop),
    }
}
