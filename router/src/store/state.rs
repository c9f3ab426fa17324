//! The state that a router keeps across restarts: one document that is rewritten whole.
//!
//! Like a gossip record, it is a map of typed entries, so a new feature adds a kind without changing the format. It is
//! small (about 100 kB for a thousand attachments) and read only at startup. `io.rs` writes the bytes.

use serde::{Deserialize, Serialize};
use weft_api::Vips;
use weft_gossip::codec::{self, DecodeError};
use weft_gossip::{EntryBatch, RecordEntries, RecordEntry};

use crate::containers::HostState;
use crate::containers::attachments::{Attachment, LinkKey};
use crate::peers::Launch;
use crate::policy::SavedPolicies;

/// The maximum decoded size of the state, in bytes.
const LIMIT: usize = 256 << 20;

/// The magic bytes that identify this format.
const FORMAT: &[u8; 8] = b"weft-st8";

/// The state of one router on disk.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// The incarnation and the dial targets.
    pub launch: Launch,
    /// The IPAM ring and the local allocations.
    pub ipam: Option<weft_ipam::Snapshot>,
    /// The journal of attachments.
    pub attachments: Vec<Attachment>,
    /// The addresses and leases of the host itself.
    pub host: HostState,
    /// The cluster entries.
    pub cluster_entries: EntryBatch,
    /// The network policies of Kubernetes, and what the router knows about the policy sets.
    pub policies: Option<SavedPolicies>,
    /// The VIPs that Kubernetes has requested.
    pub vips: Vips,
}

/// Implements the record entry trait for each part of the state, with the given kind number and key type.
macro_rules! saved {
    ($($kind:literal: $part:ty, $id:ty;)*) => {
        $(impl RecordEntry for $part {
            const KIND: u16 = $kind;
            const LARGE: bool = true;
            type Id = $id;
        })*

        /// Whether every part can be decoded. Skipping an undecodable part could lose track of allocated addresses.
        fn is_readable(state: &RecordEntries) -> bool {
            $(state.are_readable::<$part>())&&*
        }
    };
}

saved! {
    0x100: Launch, ();
    0x101: SavedIpam, ();
    0x102: Attachment, LinkKey;
    0x103: HostState, ();
    0x104: SavedClusterEntries, ();
    0x105: SavedPolicies, ();
    0x106: SavedVips, ();
}

#[derive(Serialize, Deserialize)]
struct SavedIpam(weft_ipam::Snapshot);

#[derive(Serialize, Deserialize)]
struct SavedClusterEntries(EntryBatch);

#[derive(Serialize, Deserialize)]
struct SavedVips(Vips);

/// Why the state cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// The state was written by an incompatible version of Weft.
    #[error("the state was written by an incompatible version of Weft")]
    Format,
    /// The state has the expected format, but its content cannot be decoded.
    #[error(transparent)]
    Damaged(#[from] DecodeError),
}

impl State {
    /// Encodes the state.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut entries = RecordEntries::default();
        entries.set(&(), Some(&self.launch));
        entries.set(&(), self.ipam.clone().map(SavedIpam).as_ref());
        self.attachments.iter().for_each(|attachment| _ = entries.set(&attachment.key, Some(attachment)));
        entries.set(&(), Some(&self.host));
        entries.set(&(), Some(&SavedClusterEntries(self.cluster_entries.clone())));
        entries.set(&(), self.policies.as_ref());
        entries.set(&(), Some(&SavedVips(self.vips.clone())));
        [FORMAT, codec::encode(&entries).as_slice()].concat()
    }

    /// Decodes the result of [`State::encode`]. Entry kinds added by a later version of Weft are ignored.
    ///
    /// # Errors
    /// Fails if the bytes are not exactly one encoded state in this version's format.
    pub fn decode(bytes: &[u8]) -> Result<Self, StateError> {
        let entries =
            codec::decode::<RecordEntries, LIMIT>(bytes.strip_prefix(FORMAT).ok_or(StateError::Format)?)?;
        if !is_readable(&entries) {
            return Err(StateError::Format);
        }
        Ok(Self {
            launch: entries.get(&()).unwrap_or_default(),
            ipam: entries.get::<SavedIpam>(&()).map(|saved| saved.0),
            attachments: entries.all().map(|(_, attachment)| attachment).collect(),
            host: entries.get(&()).unwrap_or_default(),
            cluster_entries: entries.get::<SavedClusterEntries>(&()).map(|saved| saved.0).unwrap_or_default(),
            policies: entries.get(&()),
            vips: entries.get::<SavedVips>(&()).map(|saved| saved.0).unwrap_or_default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(list: &[&str]) -> Vec<String> {
        list.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_first_launch_takes_the_peers_it_is_given() {
        let mut state = Launch::default();
        state.adopt_targets(&words(&["b", "c"]), false);
        assert_eq!(state.targets, words(&["b", "c"]));
    }

    #[test]
    fn the_same_launch_again_keeps_what_was_added_and_forgotten() {
        let mut state = Launch::default();
        state.adopt_targets(&words(&["b", "c"]), false);
        state.targets = words(&["c", "d"]);
        state.adopt_targets(&words(&["b", "c"]), false);
        assert_eq!(state.targets, words(&["c", "d"]));
        state.adopt_targets(&[], false);
        assert_eq!(state.targets, words(&["c", "d"]));
    }

    #[test]
    fn targets_added_to_a_launch_without_peers_survive_a_restart_with_and_without_peers() {
        let mut state = Launch::default();
        state.adopt_targets(&[], false);
        state.targets = words(&["b"]);
        state.adopt_targets(&[], false);
        assert_eq!(state.targets, words(&["b"]));
        state.adopt_targets(&words(&["x"]), false);
        assert_eq!(state.targets, words(&["b", "x"]));
    }

    #[test]
    fn other_peers_on_the_command_line_take_the_place_of_those_given_before_unless_resumed() {
        let mut state = Launch::default();
        state.adopt_targets(&words(&["b"]), false);
        state.targets = words(&["b", "d"]);
        let mut resumed = state.clone();
        resumed.adopt_targets(&words(&["x"]), true);
        assert_eq!(resumed.targets, words(&["b", "d", "x"]));
        state.adopt_targets(&words(&["x"]), false);
        assert_eq!(state.targets, words(&["d", "x"]));
    }

    #[test]
    fn a_state_round_trips_and_a_truncated_one_is_an_error() {
        let state =
            State { launch: Launch { targets: words(&["b"]), ..Launch::default() }, ..State::default() };
        let bytes = state.encode();
        assert_eq!(State::decode(&bytes).unwrap().launch.targets, state.launch.targets);
        for end in 0..bytes.len() {
            assert!(State::decode(&bytes[..end]).is_err(), "cut at {end} of {}", bytes.len());
        }
    }

    #[test]
    fn a_state_of_another_version_is_named_as_such() {
        assert!(matches!(State::decode(&[4, 0, 0, 0]), Err(StateError::Format)));
    }
}
