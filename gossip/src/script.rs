//! A scripted peer (feature `sim`): it speaks the wire protocol but runs no mesh.
//!
//! Tests and fuzzers use it to send arbitrary messages. Benchmarks use `host`, whose record can
//! change.

pub(crate) mod host;

use std::sync::Arc;

use crate::directory::{Entry, Signed};
use crate::hello::{Hello, Introduction};
use crate::identity::{Entropy, Identity, Psk};
use crate::keyring::{self, Keyring};
use crate::membership::Credentials;
use crate::peer::{BootId, Incarnation};
use crate::record::Record;
use crate::record_entries::{RecordEntries, RecordEntry};
use crate::schema::{Schema, Unreadable};
use crate::session::{Received, Role, Session, SessionConfig};
use crate::wire::{Gossip, Message};

/// A minimal record with no entries.
pub(crate) fn record(identity: &Identity) -> Record {
    Record {
        name: identity.name(),
        signing_key: *identity.signing_key(),
        noise_key: *identity.noise_key(),
        incarnation: Incarnation(1),
        version: 1,
        boot: BootId(1),
        nickname: "scripted".into(),
        site: "default".into(),
        gateway: None,
        entries: RecordEntries::default(),
    }
}

/// Adds the proofs of these secrets to a record, and returns their pre-shared keys.
pub(crate) fn make_admin(record: &mut Record, identity: &Identity, keyring: Keyring) -> Psk {
    let authorities = keyring.authorities(identity.scheme());
    let credentials = Credentials::new(identity.signing_key(), &authorities, &[]);
    record.entries.set(&(), Some(&credentials));
    keyring::psk(&authorities)
}

/// One end of a session with a mesh.
pub struct ScriptedPeer {
    session: Session,
    entry: Entry,
    changes: usize,
    /// All received messages, encoded; recorded only if `listens` is set.
    pub(crate) heard: Vec<Vec<u8>>,
    pub(crate) listens: bool,
}

impl ScriptedPeer {
    /// Starts a session as the initiator.
    pub fn new(
        identity: &Identity,
        keyring: Keyring,
        entries: RecordEntries,
        entropy: &mut Entropy,
    ) -> Self {
        let mut record = Record {
            entries,
            ..record(identity)
        };
        let psk = make_admin(&mut record, identity, keyring);
        let introduction = Introduction::new(identity, &record, 0);
        let entry = Entry::Record(Signed::new(record, identity));
        let config = SessionConfig {
            identity: identity.clone(),
            psk,
            hello: Hello::OURS,
            introduction,
        };
        let session = Session::new(Role::Initiator, Arc::new(config), None, entropy.bytes());
        Self {
            session,
            entry,
            changes: 0,
            heard: Vec::new(),
            listens: false,
        }
    }

    /// Handles received bytes and queues the replies.
    pub fn receive(&mut self, bytes: &[u8]) {
        // A failed session simply stays silent.
        let _ = self.session.handle_bytes(bytes);
        while let Some(received) = self.session.poll_received() {
            match received {
                Received::Introduced(_) => {
                    self.session.accept();
                    // Decrypts the bytes that were buffered before the accept.
                    let _ = self.session.handle_bytes(&[]);
                    self.say(&Message::Gossip(Gossip::Entries(vec![self.entry.clone()])));
                }
                Received::Message(Message::Refused(_)) | Received::Unreadable => {}
                Received::Message(message) => self.answer(&message),
            }
        }
    }

    fn answer(&mut self, message: &Message) {
        self.changes += usize::from(message.is_change());
        if self.listens {
            self.heard.push(message.encode());
        }
        if let Message::Ping(nonce) = message {
            self.say(&Message::Pong(*nonce));
        } else if let Message::Compare(_) = message {
            self.say(&Message::Summary(Vec::new()));
        }
    }

    /// Sends an arbitrary message.
    pub(crate) fn say(&mut self, message: &Message) {
        self.session.send(&message.encode());
    }

    /// The bytes to be written, if there are any.
    pub fn take_output(&mut self) -> Option<Vec<u8>> {
        self.session.take_output()
    }

    /// The number of record deltas received.
    pub fn changes(&self) -> usize {
        self.changes
    }
}

/// A dummy record entry, for simulations and benchmarks.
#[derive(Debug, PartialEq, Eq)]
pub struct SampleEntry(pub u64);

impl Schema for SampleEntry {
    type Wire = u64;

    fn to_wire(&self) -> u64 {
        self.0
    }

    fn from_wire(wire: u64) -> Result<Self, Unreadable> {
        Ok(Self(wire))
    }
}

impl RecordEntry for SampleEntry {
    const KIND: u16 = u16::MAX;
    type Id = u64;
}
