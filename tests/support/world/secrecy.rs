//! Forward secrecy: an attacker records all traffic between hosts and later compromises one of
//! them.

use std::time::Duration;

use weft_gossip::Entropy;
use weft_sleeve::packet::Kind;

use super::World;
use super::figures::healthy;

/// Traffic that is older than this must not be readable with what a host has in its memory.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(300);
/// How long the hosts may take to find each other.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The message size. It exceeds a heartbeat's, so that its datagram can be recognised.
const SIZE: usize = 700;

impl World {
    /// Records the last datagram that contains a message, as an eavesdropper would.
    pub(super) fn record(&mut self, datagram: &[u8]) {
        if Kind::of(datagram) == Ok(Kind::Data) && datagram.len() > SIZE {
            self.recorded = datagram.to_vec();
        }
    }
}

/// Runs traffic with keys from `entropy`, and has `look` search this process's memory for the key
/// of a recorded datagram: first immediately, when the key must be present, then after five more
/// minutes, when it must be gone.
///
/// # Errors
/// When an invariant is violated, or `look` fails.
pub fn recorded_and_seized(
    entropy: fn() -> Entropy,
    look: impl Fn(&[u8], bool) -> Result<(), String>,
) -> Result<(), String> {
    let mut world = healthy(3, true, Some(entropy));
    let (one, two) = (world.start_container(0)?, world.start_container(1)?);
    world.recover(TIMEOUT)?;
    world.say(one, Some(two), SIZE);
    world.run_for(Duration::from_secs(1))?;
    let datagram = std::mem::take(&mut world.recorded);
    look(&datagram, true)?;
    let end = world.now() + FORGOTTEN_AFTER;
    while world.now() < end {
        world.say(one, Some(two), SIZE);
        world.run_for(Duration::from_secs(1))?;
    }
    look(&datagram, false)
}
