//! A one-way stream of numbered datagrams. No return traffic refreshes paths or forwarding tables.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};

use super::packet_log::PacketLog;
use super::{Background, POLL_TIMEOUT, enlarge_buffer, is_silence};
use crate::container::Container;
use crate::deadline;

/// How long the last datagrams may take.
const GRACE: Duration = Duration::from_millis(500);

/// Sends numbered datagrams from one container to another until finished.
#[derive(Debug)]
pub struct Stream {
    sender: Background<PacketLog>,
    receiver: Background<PacketLog>,
}

impl Stream {
    /// Starts sending.
    ///
    /// # Errors
    /// When a socket cannot be opened or there is no route.
    pub fn start(from: &Container, to: &Container, interval: Duration) -> Result<Self> {
        let receiver = to
            .netns()
            .run(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
        enlarge_buffer(&receiver);
        receiver.set_read_timeout(Some(POLL_TIMEOUT))?;
        let target = (to.address(), receiver.local_addr()?.port());
        let sender = from.netns().run(|| {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            socket.connect(target).context("no route for the stream")?;
            Ok(socket)
        })?;
        let receiver =
            Background::start(|stop| std::thread::spawn(move || receive(&receiver, &stop)));
        let sender = Background::start(|stop| {
            std::thread::spawn(move || Ok(send(&sender, interval, &stop)))
        });
        Ok(Self { sender, receiver })
    }

    /// Stops sending, waits for the last datagrams and reports.
    ///
    /// # Errors
    /// When a socket failed.
    pub fn finish(self) -> Result<PacketLog> {
        let sent = self.sender.finish()?;
        deadline::pause(GRACE);
        Ok(sent.with_arrivals_of(self.receiver.finish()?))
    }
}

fn send(socket: &UdpSocket, interval: Duration, stop: &AtomicBool) -> PacketLog {
    let mut log = PacketLog::default();
    let mut due = deadline::now();
    for number in 0_u64.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        log.leaves(number, deadline::now());
        // A failed send counts as a lost datagram.
        let _ = socket.send(&number.to_be_bytes());
        due += interval;
        deadline::pause(due.saturating_duration_since(deadline::now()));
    }
    log
}

fn receive(socket: &UdpSocket, stop: &AtomicBool) -> Result<PacketLog> {
    let mut log = PacketLog::default();
    let mut number = [0; 8];
    loop {
        let is_last = stop.load(Ordering::Relaxed);
        match socket.recv(&mut number) {
            Ok(8) => log.arrives(u64::from_be_bytes(number), deadline::now()),
            Ok(_) => {}
            // Stop only once the socket is drained, however late this thread runs.
            Err(error) if is_silence(&error) && is_last => return Ok(log),
            Err(error) if is_silence(&error) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
