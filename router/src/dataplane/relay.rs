//! A relay passes datagrams on exactly as they are, a whole batch at a time.

use super::{Tally, sessions::Sessions};
use crate::sleeve::{Refusal, crypt::Datagrams, packet::RelayHeader};
use std::{net::SocketAddr, time::Instant};

/// Passes on the first datagram of a batch, and those after it that go the same way. Returns how many they were.
///
/// # Errors
/// Why the first one is not passed on.
pub(super) fn pass_on(
    sessions: &mut Sessions,
    header: &RelayHeader,
    from: SocketAddr,
    segment: usize,
    bytes: &[u8],
    now: Instant,
) -> Result<Tally, Refusal> {
    let (next, to) = sessions.addresses.next_hop(header, from)?;
    if let Some((session, _)) = sessions.touch(next) {
        session.passed_on(now);
    }
    let front = bytes.get(..header.length());
    // The kernel joins datagrams of one sender, also when they have different paths.
    let same_way = |datagram: &&[u8]| datagram.get(..header.length()) == front;
    let count = bytes.chunks(segment).take_while(same_way).count();
    let bytes = sessions.outbox.copy(&bytes[..bytes.len().min(count * segment)]);
    let tally = Tally { frames: count as u64, bytes: bytes.len() as u64 };
    sessions.outbox.push(Datagrams { to, segment, bytes }.into());
    Ok(tally)
}
