//! A high-rate ping that records every reply, for exact counts of losses and duplicates.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

use super::packet_log::PacketLog;
use super::{Background, enlarge_buffer, is_silence};
use crate::deadline;
use crate::netns::Netns;

/// How long to wait for the last replies.
const GRACE: Duration = Duration::from_secs(1);
/// ICMP types (RFC 792).
const ECHO: u8 = 8;
const ECHO_REPLY: u8 = 0;
/// The lengths in bytes of the ICMP header and of the sequence number in the payload.
const HEADER: usize = 8;
const NUMBER: usize = 8;

static IDENTIFIER: AtomicU16 = AtomicU16::new(1);

/// Pings an address at a fixed interval until finished.
#[derive(Debug)]
pub struct Pinger(Background<PacketLog>);

impl Pinger {
    /// Starts pinging.
    ///
    /// # Errors
    /// When a socket cannot be opened or there is no route.
    pub fn start(from: &Netns, to: Ipv4Addr, interval: Duration) -> Result<Self> {
        let socket = from.run(|| {
            let socket = open()?;
            socket.connect((to, 0)).context("no route for the ping")?;
            Ok(socket)
        })?;
        let identifier = IDENTIFIER.fetch_add(1, Ordering::Relaxed);
        let work = move |stop: &AtomicBool| ping(&socket, identifier, interval, stop);
        Ok(Self(Background::start(|stop| {
            std::thread::spawn(move || work(&stop))
        })))
    }

    /// Stops pinging, waits for the last answers and reports.
    ///
    /// # Errors
    /// When the socket failed.
    pub fn finish(self) -> Result<PacketLog> {
        self.0.finish()
    }
}

/// Opens a raw ICMP socket, wrapped as a `UdpSocket` because `std` has no raw socket type.
fn open() -> Result<UdpSocket> {
    let raw = socket(
        AddressFamily::Inet,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::Icmp,
    )?;
    enlarge_buffer(&raw);
    Ok(UdpSocket::from(raw))
}

/// Pings all addresses concurrently, each until it replies. Returns those that have not replied
/// within `limit`.
///
/// # Errors
/// When a socket cannot be opened.
pub fn unanswered_addresses(
    from: &Netns,
    to: &[Ipv4Addr],
    limit: Duration,
) -> Result<BTreeSet<Ipv4Addr>> {
    const AGAIN: Duration = Duration::from_millis(500);
    let identifier = IDENTIFIER.fetch_add(1, Ordering::Relaxed);
    from.run(|| {
        let socket = open()?;
        let mut silent: BTreeSet<Ipv4Addr> = to.iter().copied().collect();
        let end = deadline::now() + limit;
        while !silent.is_empty() && deadline::now() < end {
            for address in &silent {
                // A failed send (no route, unresolved neighbour) counts as no reply.
                let _ = socket.send_to(&request(identifier, 0), (*address, 0));
            }
            let again = deadline::now() + AGAIN;
            while !silent.is_empty() && deadline::now() < again {
                let mut buffer = [0; 256];
                let left = again.saturating_duration_since(deadline::now());
                socket.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
                if let Ok((length, SocketAddr::V4(address))) = socket.recv_from(&mut buffer)
                    && answer(&buffer[..length], identifier).is_some()
                {
                    silent.remove(address.ip());
                }
            }
        }
        Ok(silent)
    })
}

fn ping(
    socket: &UdpSocket,
    identifier: u16,
    interval: Duration,
    stop: &AtomicBool,
) -> Result<PacketLog> {
    let mut log = PacketLog::default();
    let mut due = deadline::now();
    let mut number = 0;
    let mut end = None;
    loop {
        let now = deadline::now();
        if end.is_none() && stop.load(Ordering::Relaxed) {
            end = Some(now + GRACE);
        }
        if end.is_some_and(|end| now >= end) {
            return Ok(log);
        }
        if end.is_none() && now >= due {
            log.leaves(number, now);
            // A failed send (no route, unresolved neighbour) counts as a lost ping.
            let _ = socket.send(&request(identifier, number));
            number += 1;
            due += interval;
        }
        let rest = due
            .saturating_duration_since(now)
            .clamp(Duration::from_millis(1), interval);
        hear(socket, identifier, rest, &mut log)?;
    }
}

fn hear(socket: &UdpSocket, identifier: u16, timeout: Duration, log: &mut PacketLog) -> Result<()> {
    let mut buffer = [0; 256];
    socket.set_read_timeout(Some(timeout))?;
    match socket.recv(&mut buffer) {
        Ok(length) => {
            if let Some(number) = answer(&buffer[..length], identifier) {
                log.arrives(number, deadline::now());
            }
            Ok(())
        }
        Err(error) if is_silence(&error) => Ok(()),
        // Errors such as EHOSTUNREACH refer to an earlier ping.
        Err(error) if error.raw_os_error().is_some() => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// An echo request with a sequence number.
fn request(identifier: u16, number: u64) -> Vec<u8> {
    let mut packet = vec![ECHO, 0, 0, 0];
    packet.extend(identifier.to_be_bytes());
    let number = number.to_be_bytes();
    // The header gets the low 16 bits, for packet analysers. The full number is the payload.
    packet.extend(&number[6..]);
    packet.extend(number);
    let checksum = checksum(&packet).to_be_bytes();
    packet[2..4].copy_from_slice(&checksum);
    packet
}

/// The ones' complement of the ones' complement sum of all words (RFC 1071).
fn checksum(packet: &[u8]) -> u16 {
    let words = packet
        .chunks(2)
        .map(|pair| u16::from_be_bytes([pair[0], *pair.get(1).unwrap_or(&0)]));
    let sum = words.fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    });
    !sum
}

/// The sequence number of a reply to our request. A raw socket receives every ICMP packet, with its
/// IP header.
fn answer(packet: &[u8], identifier: u16) -> Option<u64> {
    let header = usize::from(packet.first()? & 0x0f) * 4;
    let icmp = packet.get(header..header + HEADER + NUMBER)?;
    let ours = icmp[0] == ECHO_REPLY && icmp[4..6] == identifier.to_be_bytes();
    ours.then(|| {
        icmp[HEADER..]
            .iter()
            .fold(0, |number, byte| number << 8 | u64::from(*byte))
    })
}
