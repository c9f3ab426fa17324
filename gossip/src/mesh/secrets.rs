//! Changing the cluster secrets of a running router.
//!
//! Each record proves which secrets its owner has. Session keys come from a key exchange, so a session stays safe after
//! its secret is retired. It is therefore kept if the peer proves a secret that is still valid, and closed otherwise.

use std::time::Instant;

use super::Mesh;
use crate::identity::Psk;
use crate::peer::PeerName;
use crate::record::Record;
use crate::record_entries::RecordEntry;
use crate::schema::{Read, Schema, Unreadable, messages as wire};

/// One hash per secret, starting with the active one. The hashes cover the owner's public key, so they cannot be copied
/// to another record. A router without a secret omits the entry.
pub(crate) struct SecretProofs(pub(crate) Vec<[u8; 32]>);

impl RecordEntry for SecretProofs {
    const KIND: u16 = 0xff04;
    type Id = ();
}

impl Schema for SecretProofs {
    type Wire = wire::SecretProofs;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire { proofs: self.0.to_wire() }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Schema::from_wire(wire.proofs).map(Self)
    }
}

pub(crate) fn proofs(psk: &Psk, owner: &Record) -> Vec<[u8; 32]> {
    psk.subkeys(&[b"weft secret proof", &owner.signing_key[..]].concat())
}

/// How a peer's secrets compare with this router's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerSecret {
    /// The peer has this router's active secret.
    Current,
    /// The peer has only a secret that this router accepts besides its active one.
    Old,
    /// The two routers have no secret in common.
    Different,
}

impl Mesh {
    /// The pre-shared keys that this router accepts.
    pub fn psk(&self) -> &Psk {
        &self.cluster_entries.psk
    }

    /// Replaces the pre-shared keys, and closes the sessions of peers that have none of them.
    pub fn set_psk(&mut self, psk: Psk, now: Instant) {
        let retires = self.psk().keys().iter().any(|key| !psk.keys().contains(key));
        self.cluster_entries.psk = psk.clone();
        self.connections.connector.set_psk(psk);
        self.publish_proofs(now);
        if retires {
            let stays = |peer| matches!(self.peer_secret(peer), Some(PeerSecret::Current | PeerSecret::Old));
            let peers = self.connections.sessions().map(|session| session.peer);
            let excluded: Vec<_> = peers.filter(|peer| !stays(*peer)).collect();
            self.connections.close_after_retirement(&excluded, now);
        }
        self.advance(now);
    }

    /// Compares the secrets in a peer's record with this router's; `None` if there is no record.
    pub fn peer_secret(&self, peer: PeerName) -> Option<PeerSecret> {
        let record = self.record(peer)?;
        let theirs = match record.entries.get(&()) {
            Read::Absent => proofs(&Psk::open(), record),
            Read::Present(SecretProofs(all)) => all,
            Read::Unreadable => Vec::new(),
        };
        Some(match proofs(self.psk(), record).iter().position(|ours| theirs.contains(ours)) {
            Some(0) => PeerSecret::Current,
            Some(_) => PeerSecret::Old,
            None => PeerSecret::Different,
        })
    }

    pub(super) fn publish_proofs(&mut self, now: Instant) {
        let entry = (*self.psk() != Psk::open()).then(|| SecretProofs(proofs(self.psk(), &self.own.record)));
        self.set(&(), entry.as_ref(), now);
    }
}
