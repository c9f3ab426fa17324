//! The messages of a session, and their wire format.
//!
//! A message is one byte for its kind and a body (bincode). An unknown kind is skipped; new kinds
//! are appended, never renumbered. Bincode is positional, so the bodies can never change, except
//! for the introduction and the refusal, which can gain fields.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::cluster_entries::EntryBatch;
use crate::codec;
use crate::directory::{Entry, Stamp};
use crate::error::Refusal;
use crate::hello::Introduction;
use crate::keyring::PublicKey;
use crate::membership::SignedDecision;
use crate::peer::{Incarnation, PeerName};
use crate::reachability::RELAY_LIMIT;
use crate::record::Signature;
use crate::record_entries::Changes;
use crate::schema::enveloped;

/// Maximum message length, in bytes. A sender drops a longer message, and a receiver closes the
/// session.
pub(crate) const MESSAGE_LIMIT: usize = 8 << 20;
/// Memory limit for decoding one message, in bytes.
const BODY_LIMIT: usize = 32 << 20;

/// A delta to a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Update {
    pub(crate) owner: PeerName,
    pub(crate) incarnation: Incarnation,
    /// The record's version before and after the changes.
    pub(crate) base: u64,
    pub(crate) version: u64,
    pub(crate) changes: Changes,
    /// The owner's signature of the resulting record.
    pub(crate) signature: Signature,
}

/// A payload that is disseminated to all routers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Gossip {
    /// Whole records and removals.
    Entries(Vec<Entry>),
    Update(Update),
    ClusterEntries(EntryBatch),
    Decisions(Vec<SignedDecision>),
}

/// The hashes of the state that anti-entropy compares.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hashes {
    pub(crate) directory: u128,
    pub(crate) cluster_entries: u128,
    pub(crate) decisions: u128,
}

/// The payload of a relayed message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    clippy::large_enum_variant,
    reason = "a message lives only while it is handled"
)]
pub(crate) enum Content {
    /// A reachability probe.
    Probe,
    /// The reply to a probe.
    ProbeReply,
    Gossip(Gossip),
}

/// A source-routed message between two peers that may have no session. Relays only follow the path,
/// so it cannot loop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Relayed {
    /// The whole path: source, relays, destination.
    pub(crate) path: Vec<PeerName>,
    /// The index in `path` of the router that receives the message on the current hop.
    pub(crate) at: u8,
    pub(crate) content: Content,
}

impl Relayed {
    /// Whether the path is within the length limit, and its current hop is from `sender` to
    /// `receiver`.
    pub(crate) fn is_hop(&self, sender: PeerName, receiver: PeerName) -> bool {
        let so_far = self.path.get(..=usize::from(self.at)).unwrap_or_default();
        so_far.ends_with(&[sender, receiver]) && self.path.len() <= RELAY_LIMIT + 2
    }

    /// The reply to a probe, with the path reversed.
    pub(crate) fn answer(&self) -> Self {
        Self {
            path: self.path.iter().rev().copied().collect(),
            at: 0,
            content: Content::ProbeReply,
        }
    }
}

/// A message of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    Introduction(#[serde(with = "enveloped")] Introduction),
    Refused(#[serde(with = "enveloped")] Refusal),
    Ping(u64),
    Pong(u64),
    Gossip(Gossip),
    /// Starts an anti-entropy exchange. The receiver replies with its summary, after its decisions
    /// and cluster entries if they differ.
    Compare(Hashes),
    /// The peer name and version (`Stamp`) of each entry in the sender's directory; empty if both
    /// directories have the same hash.
    Summary(Vec<(PeerName, Stamp)>),
    /// Requests the directory entries of these peers.
    Want(Vec<PeerName>),
    /// Announces the sender's new hashes after an anti-entropy exchange. A receiver with other
    /// hashes starts its own.
    Synced(Hashes),
    Relayed(Relayed),
    /// All membership decisions that the sender has of this CA key. The receiver replies with those
    /// that are missing.
    Ledger(PublicKey, Vec<SignedDecision>),
    /// Where the sender sees the receiver, after their QUIC connection has migrated.
    Observed(#[serde(with = "enveloped")] SocketAddr),
    /// The address that the sender has dialled for this session is no longer a named one.
    Unnamed,
}

impl Message {
    /// Returns whether the message carries a record delta.
    pub(crate) fn is_change(&self) -> bool {
        matches!(
            self,
            Self::Gossip(Gossip::Update(_))
                | Self::Relayed(Relayed {
                    content: Content::Gossip(Gossip::Update(_)),
                    ..
                })
        )
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Decodes a message; `None` if its kind is unknown or its body is malformed.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        codec::decode::<Self, BODY_LIMIT>(bytes).ok()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_message_has_these_bytes() {
        assert_eq!(Message::Ping(5).encode(), [2, 5]);
        let probe = Relayed {
            path: vec![PeerName::from_u64(1)],
            at: 4,
            content: Content::Probe,
        };
        assert_eq!(
            Message::Relayed(probe).encode(),
            [9, 1, 0, 0, 0, 0, 0, 0, 0, 1, 4, 0]
        );
    }

    #[test]
    fn an_unknown_kind_is_no_message() {
        assert_eq!(Message::decode(b"\xc8whatever"), None);
        assert_eq!(Message::decode(b""), None);
    }

    proptest! {
        #[test]
        fn no_bytes_make_the_decoder_panic(
            kind in 0u8..16,
            body in proptest::collection::vec(any::<u8>(), 0..300),
        ) {
            let bytes = [vec![kind], body].concat();
            if let Some(message) = Message::decode(&bytes) {
                prop_assert_eq!(message.encode()[0], kind);
            }
        }

        #[test]
        fn a_hostile_length_is_refused(
            claim in 1u64 << 40..,
            rest in proptest::collection::vec(any::<u8>(), 0..40),
        ) {
            let path = Relayed {
                path: Vec::new(),
                at: 0,
                content: Content::Probe,
            };
            // Each message has an empty list, whose length is the byte at this offset.
            for (message, offset) in [
                (Message::Gossip(Gossip::Entries(Vec::new())), 2),
                (
                    Message::Gossip(Gossip::ClusterEntries(EntryBatch::default())),
                    6,
                ),
                (Message::Summary(Vec::new()), 1),
                (Message::Want(Vec::new()), 1),
                (Message::Relayed(path), 1),
            ] {
                let bytes = message.encode();
                prop_assert_eq!(bytes[offset], 0);
                // 253 announces an integer of eight bytes.
                let hostile = [
                    &bytes[..offset],
                    &[253],
                    &claim.to_le_bytes(),
                    &bytes[offset + 1..],
                    &rest,
                ]
                .concat();
                prop_assert_eq!(Message::decode(&hostile), None);
            }
        }

        #[test]
        fn a_huge_integer_in_any_place_yields_no_more_than_was_sent(
            kind in 4u8..10,
            prefix in 0usize..40,
            claim in 1u64 << 40..,
        ) {
            let bytes = [&[kind][..], &vec![1; prefix], &[253], &claim.to_le_bytes()].concat();
            // Where the integer is a version or a hash, and not a length, the message is valid.
            if let Some(message) = Message::decode(&bytes) {
                prop_assert!(message.encode().len() <= bytes.len());
            }
        }
    }
}
