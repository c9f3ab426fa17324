//! A scripted host: a signed record that changes, and sessions that deliver it to real routers.
//!
//! It stores no record but its own, so one process can run thousands.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::addresses::MeshAddresses;
use crate::cluster_id::ClusterId;
use crate::codec::Blob;
use crate::directory::{Entry, Signed};
use crate::hello::{Hello, Introduction};
use crate::identity::{Entropy, Identity, Psk};
use crate::keyring::Keyring;
use crate::peer::PeerName;
use crate::record::Record;
use crate::record_entries::{Changes, EntryKey, RawEntry};
use crate::session::{Received, Role, Session, SessionConfig};
use crate::wire::{Gossip, Message, Update};

/// The keys and the record of a scripted host.
pub struct ScriptedHost {
    config: Arc<SessionConfig>,
    sessions: u64,
    signed: Signed,
    unpublished: Changes,
    /// The encoded delta from the previous version of the record.
    delta: Vec<u8>,
}

impl ScriptedHost {
    /// Creates an admin of a cluster that listens at `address`. Its keys and its nickname follow
    /// from `number`.
    pub fn new(number: u64, address: SocketAddr, cluster: ClusterId, keyring: Keyring) -> Self {
        let identity = Identity::from_secret(Entropy::seeded(number).bytes());
        let mut record = Record {
            nickname: format!("scripted{number}"),
            ..super::record(&identity)
        };
        record
            .entries
            .set(&(), Some(&MeshAddresses::of(vec![address])));
        record.entries.set(&(), Some(&cluster));
        let psk = super::make_admin(&mut record, &identity, keyring);
        let mut introduction = Introduction::new(&identity, &record, address.port());
        introduction.cluster_id = Some(cluster);
        let signed = Signed::new(record, &identity);
        let config = Arc::new(SessionConfig {
            identity,
            psk,
            hello: Hello::OURS,
            introduction,
        });
        Self {
            config,
            sessions: 0,
            signed,
            unpublished: Changes::new(),
            delta: Vec::new(),
        }
    }

    /// The host's keys and those of its cluster, which sleeve needs too.
    pub fn keys(&self) -> (Identity, Psk) {
        (self.config.identity.clone(), self.config.psk.clone())
    }

    /// The record as last published.
    pub fn record(&self) -> &Record {
        &self.signed.record
    }

    /// Sets the entry with this encoded ID to an encoded value; `None` deletes it.
    pub fn set(&mut self, kind: u16, id: Vec<u8>, value: Option<Vec<u8>>) {
        self.unpublished
            .insert(EntryKey { kind, id: Blob(id) }, value.map(Blob));
    }

    /// Signs the changed record, for the sessions to send. Returns whether anything has changed.
    pub fn publish(&mut self) -> bool {
        if self.unpublished.is_empty() {
            return false;
        }
        let changes = std::mem::take(&mut self.unpublished);
        let mut record = self.record().clone();
        record.entries.apply(&changes);
        if record == *self.record() {
            return false;
        }

        record.version += 1;
        let Record {
            name: owner,
            incarnation,
            version,
            ..
        } = record;
        self.signed = Signed::new(record, &self.config.identity);
        let signature = self.signed.signature;
        let update = Update {
            owner,
            incarnation,
            base: version - 1,
            version,
            changes,
            signature,
        };
        self.delta = Message::Gossip(Gossip::Update(update)).encode();
        true
    }

    /// Starts a session on a new connection.
    pub fn session(&mut self, has_dialled: bool) -> ScriptedSession {
        let role = if has_dialled {
            Role::Initiator
        } else {
            Role::Responder
        };
        self.sessions += 1;
        let seed = self.config.identity.subkey(&self.sessions.to_be_bytes());
        let session = Session::new(role, Arc::clone(&self.config), None, seed);
        ScriptedSession {
            session,
            sent: None,
        }
    }
}

/// A session between a [`ScriptedHost`] and a real router.
pub struct ScriptedSession {
    session: Session,
    /// The version of the host's record that the router has.
    sent: Option<u64>,
}

impl ScriptedSession {
    /// Handles received bytes and queues the replies. `observe` gets each record entry in them,
    /// with its owner.
    pub fn receive(&mut self, bytes: &[u8], mut observe: impl FnMut(PeerName, RawEntry<'_>)) {
        // A failure shows in `is_established`.
        let _ = self.session.handle_bytes(bytes);
        while let Some(received) = self.session.poll_received() {
            match received {
                Received::Introduced(_) => {
                    self.session.accept();
                    // Decrypts the bytes that were buffered before the accept.
                    let _ = self.session.handle_bytes(&[]);
                }
                Received::Message(Message::Ping(nonce)) => self.say(&Message::Pong(nonce)),
                Received::Message(Message::Compare(_)) => self.say(&Message::Summary(Vec::new())),
                Received::Message(Message::Want(_)) => self.sent = None,
                Received::Message(Message::Gossip(Gossip::Entries(entries))) => {
                    if let [Entry::Record(Signed { record, .. })] = &entries[..] {
                        for entry in record.entries.iter() {
                            observe(record.name, entry);
                        }
                    }
                }
                Received::Message(Message::Gossip(Gossip::Update(update))) => {
                    for (key, value) in &update.changes {
                        if let Some(value) = value {
                            observe(update.owner, RawEntry::new(key, value));
                        }
                    }
                }
                Received::Message(_) | Received::Unreadable => {}
            }
        }
    }

    fn say(&mut self, message: &Message) {
        self.session.send(&message.encode());
    }

    /// The bytes to be written, if there are any. They bring the router up to date with the record
    /// of `host`.
    pub fn take_output(&mut self, host: &ScriptedHost) -> Option<Vec<u8>> {
        let version = host.record().version;
        if self.is_established() {
            let versions_behind = self.sent.map(|sent| version - sent);
            self.sent = Some(version);
            match versions_behind {
                Some(0) => {}
                Some(1) => {
                    self.session.send(&host.delta);
                }
                _ => {
                    let whole = Entry::Record(host.signed.clone());
                    self.say(&Message::Gossip(Gossip::Entries(vec![whole])));
                }
            }
        }
        self.session.take_output()
    }

    /// Returns whether the handshake has succeeded.
    pub fn is_established(&self) -> bool {
        self.session.is_open()
    }
}
