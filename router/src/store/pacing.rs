//! Limits how often the *directory*, the file of the peers' records, is rewritten. A change of the
//! members bypasses this limit (`node/directory.rs`).
//!
//! The file is written whole, and a busy cluster changes it all the time. Only a router that has
//! crashed reads an outdated one, and uses it until its sessions are back. So a larger file is
//! written less often.

use std::time::{Duration, Instant};

/// The average write rate in bytes per second: at most 350 MB a day, in a cluster of any size.
const RATE: u64 = 4_000;

/// The hash of the directory that was last written, and the earliest time for the next write.
#[derive(Debug, Default)]
pub(crate) struct DirectoryPacer(Option<(u128, Instant)>);

impl DirectoryPacer {
    /// Returns the encoded directory, which has this hash, if it is to be written now.
    pub(crate) fn poll(
        &mut self,
        hash: u128,
        encode: impl FnOnce() -> Vec<u8>,
        now: Instant,
    ) -> Option<Vec<u8>> {
        if let Some((written, next)) = self.0
            && (written == hash || now < next)
        {
            return None;
        }
        let directory = encode();
        let pause = Duration::from_secs(directory.len() as u64 / RATE);
        self.0 = Some((hash, now + pause));
        Some(directory)
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "an origin for virtual time")]
mod tests {
    use super::*;

    /// The minutes of one hour in which a directory of this size is written.
    fn writes(size: usize, hash: impl Fn(u64) -> u64) -> Vec<u64> {
        let start = Instant::now();
        let mut pacer = DirectoryPacer::default();
        let is_written = |minute: &u64| {
            let now = start + Duration::from_mins(*minute);
            pacer
                .poll(hash(*minute).into(), || vec![0; size], now)
                .is_some()
        };
        (0..60).filter(is_written).collect()
    }

    #[test]
    fn only_a_change_is_written_and_a_large_directory_waits() {
        assert_eq!(writes(10_000, |_| 7), [0]);
        assert_eq!(writes(10_000, |minute| minute.min(2)), [0, 1, 2]);
        assert_eq!(writes(4_800_000, |minute| minute), [0, 20, 40]);
        assert_eq!(
            writes(4_800_000, |minute| minute.min(2)),
            [0, 20],
            "the last change is not lost"
        );
    }
}
