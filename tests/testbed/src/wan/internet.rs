//! The thread that forwards packets between sites, with delay, jitter and loss.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::poll::{PollFd, PollFlags, poll};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{lock, site_of};
use crate::{deadline, sys};

/// The maximum number of packets in flight: half a second at 1 Gbit/s.
const IN_FLIGHT: usize = 50_000;
/// How many packets are read before those that are due are delivered.
const AT_ONCE: usize = 64;

/// Selects the packets that an impairment applies to. Addresses are the public ones.
#[derive(Debug, Clone, Copy)]
pub enum Scope {
    /// All from and to a site.
    Site(u8),
    /// All between two sites.
    Between(u8, u8),
    /// All from and to an address.
    Uplink(Ipv4Addr),
    /// Only those to an address.
    Towards(Ipv4Addr),
}

impl Scope {
    fn is_passed(self, from: Ipv4Addr, to: Ipv4Addr) -> bool {
        let sites = [site_of(from), site_of(to)];
        match self {
            Self::Site(site) => sites.contains(&site),
            Self::Between(one, two) => sites == [one, two] || sites == [two, one],
            Self::Uplink(address) => address == from || address == to,
            Self::Towards(address) => address == to,
        }
    }
}

/// Delay, jitter, loss and an MTU limit. The default has no effect.
#[derive(Debug, Clone, Copy, Default)]
pub struct Impairment {
    /// The fixed delay of every packet.
    pub delay: Duration,
    /// The maximum additional random delay. It reorders packets.
    pub jitter: Duration,
    /// Packets lost per thousand.
    pub lost_per_mille: u32,
    /// Larger packets are dropped without an ICMP error.
    pub mtu: Option<usize>,
}

impl Impairment {
    /// Loses this many packets of a thousand.
    pub fn losing(lost_per_mille: u32) -> Self {
        Self {
            lost_per_mille,
            ..Self::default()
        }
    }

    /// Loses everything.
    pub fn cut() -> Self {
        Self::losing(1000)
    }
}

#[derive(Debug, Default)]
pub(super) struct Conditions {
    pub(super) everywhere: Impairment,
    pub(super) impairments: Vec<(Scope, Impairment)>,
    /// Former public addresses, now blackholed.
    pub(super) withdrawn: Vec<Ipv4Addr>,
}

impl Conditions {
    /// How long an IPv4 packet takes; `None` if it is lost.
    fn delay(&self, packet: &[u8], random: &mut StdRng) -> Option<Duration> {
        let address = |at: usize| Some(Ipv4Addr::from(*packet.get(at..)?.first_chunk::<4>()?));
        let (from, to) = (address(12)?, address(16)?);
        if self.withdrawn.contains(&from) || self.withdrawn.contains(&to) {
            return None;
        }
        let met = self
            .impairments
            .iter()
            .filter(|(scope, _)| scope.is_passed(from, to));
        let mut delay = Duration::ZERO;
        for impairment in met
            .map(|(_, impairment)| impairment)
            .chain([&self.everywhere])
        {
            if random.random_range(0..1000) < impairment.lost_per_mille
                || impairment.mtu.is_some_and(|mtu| packet.len() > mtu)
            {
                return None;
            }
            delay += impairment.delay + impairment.jitter.mul_f64(random.random());
        }
        Some(delay)
    }
}

/// Reads packets from a TUN device and writes them back when due, until stopped.
pub(super) fn carry(
    mut device: File,
    conditions: &Mutex<Conditions>,
    stop: &AtomicBool,
) -> Result<()> {
    sys::raise_thread_priority(); // A busy machine must not make the internet slow.
    let mut random = StdRng::seed_from_u64(1);
    let mut in_flight: BTreeMap<(Instant, u64), Vec<u8>> = BTreeMap::new();
    let (mut buffer, mut number) = (vec![0; 65_536], 0);
    while !stop.load(Ordering::Relaxed) {
        let due = in_flight
            .keys()
            .next()
            .map(|(at, _)| at.saturating_duration_since(deadline::now()));
        let milliseconds = due.map_or(50, |due| due.as_micros().div_ceil(1000).min(50));
        poll(
            &mut [PollFd::new(device.as_fd(), PollFlags::POLLIN)],
            u8::try_from(milliseconds)?,
        )?;
        for _ in 0..AT_ONCE {
            let packet = match device.read(&mut buffer) {
                Ok(length) => &buffer[..length],
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error.into()),
            };
            if let Some(delay) = lock(conditions)
                .delay(packet, &mut random)
                .filter(|_| in_flight.len() < IN_FLIGHT)
            {
                number += 1;
                in_flight.insert((deadline::now() + delay, number), packet.to_vec());
            }
        }
        let now = deadline::now();
        while let Some(packet) = in_flight
            .first_entry()
            .filter(|packet| packet.key().0 <= now)
        {
            let _ = device.write(&packet.remove()); // A full queue is a loss like any other.
        }
    }
    Ok(())
}
