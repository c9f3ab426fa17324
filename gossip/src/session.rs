//! The sans-IO state machine of one session: hello, Noise handshake, then encrypted messages.
//!
//! ```text
//!  initiator                                   responder
//!  Hello       hello ─────────────────────────►  Hello
//!              ◄───────────────────────── hello
//!  Handshake   e ─────────────────────────────►  Handshake
//!              ◄────────────────── e, ee, s, es
//!              s, se, psk, introduction ──────►  Deciding      (the mesh accepts or refuses)
//!  Awaiting    ◄─ encrypted introduction or refusal            Open
//!  Deciding → Open
//! ```
//!
//! The responder's session opens before the initiator's. A responder that cannot decrypt the third
//! message has no key to encrypt an error with, so it replies with an empty chunk, which means "the
//! cluster secrets differ".
//!
//! The Noise prologue contains both hellos and, over QUIC, the TLS channel binding.
//!
//! A chunk is `u16 length (big endian) ‖ ciphertext`. Its plaintext starts with a flag that marks
//! the last chunk of a message. While a session is `Deciding`, further bytes are buffered
//! undecrypted, up to a limit.

use std::collections::VecDeque;
use std::sync::Arc;

use snow::TransportState;

use crate::error::{ConnectionError, Refusal};
use crate::hello::{HELLO_LENGTH, Hello, HelloError, Introduction};
use crate::identity::{Identity, Psk};
use crate::noise::{self, DecryptError, Handshake, Pattern, TAG};
use crate::schema;
use crate::wire::{MESSAGE_LIMIT, Message};

/// Maximum length of a handshake message, in bytes.
const HANDSHAKE_LIMIT: usize = 4 << 10;
/// Maximum bytes buffered while the mesh decides whether to accept a session.
const WAITING_LIMIT: usize = 256 << 10;
/// Size of a chunk's length prefix, in bytes.
const HEAD: usize = 2;
/// The flag that starts a chunk's plaintext: the message ends here, or more chunks follow.
const LAST: u8 = 1;
const MORE: u8 = 0;
/// Maximum payload of one chunk, in bytes.
const CHUNK: usize = noise::MESSAGE_LIMIT - TAG - 1;

/// Whether this side dialled or accepted the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Initiator,
    Responder,
}

/// The keys, hello and introduction with which a router starts a session.
#[derive(Debug, Clone)]
pub(crate) struct SessionConfig {
    pub(crate) identity: Identity,
    pub(crate) psk: Psk,
    pub(crate) hello: Hello,
    pub(crate) introduction: Introduction,
}

/// An item received from the peer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Received {
    /// The peer is authenticated. The caller must respond with `accept` or `refuse`.
    Introduced(Introduction),
    /// A message of an open session, or a refusal in place of the introduction.
    Message(Message),
    /// A message that this build cannot decode. It is counted and skipped.
    Unreadable,
}

/// Why a session failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SessionError {
    #[error(transparent)]
    Hello(#[from] HelloError),
    /// A handshake message failed to decrypt. A wrong cluster secret cannot be distinguished from a
    /// corrupt message.
    #[error("the cluster secrets differ, or a message was corrupt")]
    Secret,
    #[error("protocol violation in the handshake: {0}")]
    Protocol(&'static str),
    #[error("protocol violation: {0}")]
    Framing(&'static str),
}

impl From<SessionError> for ConnectionError {
    fn from(error: SessionError) -> Self {
        match error {
            SessionError::Hello(error) => Self::Hello(error),
            SessionError::Secret => Self::Secret,
            SessionError::Protocol(_) | SessionError::Framing(_) => Self::Other(error.to_string()),
        }
    }
}

enum State {
    Hello {
        /// The ephemeral key. It is boxed because the router's allocator wipes heap memory when it
        /// is freed.
        seed: Box<[u8; 32]>,
        binding: Option<[u8; 32]>,
    },
    Handshake {
        handshake: Handshake,
        expected: Expected,
    },
    /// The initiator has finished the handshake and awaits the responder's introduction. `key` is
    /// the responder's key.
    Awaiting {
        sealer: Sealer,
        key: [u8; 32],
    },
    /// The peer is authenticated, and the mesh has yet to accept or refuse it.
    Deciding {
        sealer: Sealer,
    },
    Open {
        sealer: Sealer,
    },
    /// The session has failed or was refused. Further bytes are ignored.
    Over,
}

/// Which message of the handshake must arrive next.
#[derive(Clone, Copy)]
enum Expected {
    First,
    Second,
    Third,
}

/// One session; the mesh owns it together with its connection.
pub(crate) struct Session {
    role: Role,
    config: Arc<SessionConfig>,
    state: State,
    /// The negotiated protocol version; known after the hellos.
    pub(crate) version: u16,
    /// The session ID, the same on both sides; known after the handshake.
    pub(crate) id: u64,
    /// The Noise key of a responder that has sent a refusal in place of its introduction.
    pub(crate) refuser: Option<[u8; 32]>,
    /// Received bytes that cannot be processed yet. Deallocated when empty, because most sessions
    /// are idle.
    inbox: Vec<u8>,
    /// The reassembly buffer for a message of several chunks.
    partial: Vec<u8>,
    outbox: Vec<u8>,
    received: VecDeque<Received>,
}

impl Session {
    /// Starts a session. `seed` must be random and never reused. The handshake succeeds only if
    /// both sides pass the same channel `binding`; see [`Connected`](crate::Connected).
    pub(crate) fn new(
        role: Role,
        config: Arc<SessionConfig>,
        binding: Option<[u8; 32]>,
        seed: [u8; 32],
    ) -> Self {
        let outbox = match role {
            Role::Initiator => config.hello.encode().to_vec(),
            Role::Responder => Vec::new(),
        };
        Self {
            role,
            config,
            state: State::Hello {
                seed: Box::new(seed),
                binding,
            },
            version: 0,
            id: 0,
            refuser: None,
            inbox: Vec::new(),
            partial: Vec::new(),
            outbox,
            received: VecDeque::new(),
        }
    }

    /// Returns whether messages can be exchanged.
    #[cfg(feature = "sim")]
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.state, State::Open { .. })
    }

    /// Returns the next item received from the peer.
    pub(crate) fn poll_received(&mut self) -> Option<Received> {
        self.received.pop_front()
    }

    /// The bytes to be written, if there are any.
    pub(crate) fn take_output(&mut self) -> Option<Vec<u8>> {
        if self.outbox.is_empty() {
            None
        } else {
            Some(std::mem::take(&mut self.outbox))
        }
    }

    /// Handles received bytes.
    ///
    /// # Errors
    /// [`SessionError`] if the session has failed. The caller should still write the pending
    /// output.
    pub(crate) fn handle_bytes(&mut self, bytes: &[u8]) -> Result<(), SessionError> {
        let mut inbox = std::mem::take(&mut self.inbox);
        inbox.extend_from_slice(bytes);
        let mut used = 0;
        loop {
            match self.step(&inbox[used..]) {
                Ok(Some(length)) => used += length,
                Ok(None) => break,
                Err(error) => {
                    self.state = State::Over;
                    return Err(error);
                }
            }
        }

        inbox.drain(..used);
        self.inbox = if inbox.is_empty() { Vec::new() } else { inbox };
        Ok(())
    }

    /// Processes the first chunk in `bytes` and returns its length; `None` if it is incomplete.
    fn step(&mut self, bytes: &[u8]) -> Result<Option<usize>, SessionError> {
        let State::Open { sealer } = &mut self.state else {
            return self.step_of_handshake(bytes);
        };
        let Some(chunk) = first_chunk(bytes) else {
            return Ok(None);
        };

        let plain = sealer
            .open(chunk)
            .map_err(|_| SessionError::Framing("a chunk failed authentication"))?;
        let (&flag, part) = plain.split_first().ok_or(SessionError::Framing(
            "received a chunk with an empty plaintext",
        ))?;
        if self.partial.len() + part.len() > MESSAGE_LIMIT {
            return Err(SessionError::Framing("message exceeds the size limit"));
        }
        self.partial.extend_from_slice(part);
        if flag == LAST {
            let message = Message::decode(&std::mem::take(&mut self.partial));
            self.received
                .push_back(message.map_or(Received::Unreadable, Received::Message));
        }
        Ok(Some(HEAD + chunk.len()))
    }

    /// Accepts the peer. The next call of `handle_bytes` decrypts the bytes buffered so far.
    pub(crate) fn accept(&mut self) {
        // The initiator has introduced itself in the handshake.
        if self.role == Role::Responder {
            self.send(&Message::Introduction(self.config.introduction.clone()).encode());
        }
        if let State::Deciding { sealer } = std::mem::replace(&mut self.state, State::Over) {
            self.state = State::Open { sealer };
        }
    }

    /// Refuses the peer and sends it the reason.
    pub(crate) fn refuse(&mut self, refusal: Refusal) {
        self.send(&Message::Refused(refusal).encode());
        self.state = State::Over;
    }

    /// Encrypts an encoded message into the outbox. Returns false if the message is too long or the
    /// session is neither `Deciding` nor `Open`.
    pub(crate) fn send(&mut self, message: &[u8]) -> bool {
        let (State::Open { sealer } | State::Deciding { sealer }) = &mut self.state else {
            return false;
        };
        if message.len() > MESSAGE_LIMIT {
            return false;
        }

        let mut plain = Vec::with_capacity(message.len().min(CHUNK) + 1);
        let mut chunks = message.chunks(CHUNK).peekable();
        while let Some(chunk) = chunks.next() {
            plain.clear();
            plain.push(if chunks.peek().is_some() { MORE } else { LAST });
            plain.extend_from_slice(chunk);
            sealer.seal(&plain, &mut self.outbox);
        }
        true
    }

    /// Processes the next hello or handshake chunk. Returns the number of bytes consumed, like
    /// [`Self::step`].
    fn step_of_handshake(&mut self, bytes: &[u8]) -> Result<Option<usize>, SessionError> {
        match &self.state {
            State::Hello { seed, binding } => self.take_hello(bytes, **seed, *binding),
            State::Handshake { .. } | State::Awaiting { .. } => self.take_handshake_chunk(bytes),
            State::Deciding { .. } if bytes.len() > WAITING_LIMIT => Err(SessionError::Framing(
                "receive buffer limit exceeded before the session was accepted",
            )),
            State::Deciding { .. } | State::Open { .. } | State::Over => Ok(None),
        }
    }

    fn take_hello(
        &mut self,
        bytes: &[u8],
        seed: [u8; 32],
        binding: Option<[u8; 32]>,
    ) -> Result<Option<usize>, SessionError> {
        if !Hello::may_begin(bytes) {
            return Err(HelloError::Magic.into());
        }
        let Some(head) = bytes.first_chunk::<HELLO_LENGTH>() else {
            return Ok(None);
        };
        let ours = self.config.hello;
        let theirs = Hello::decode(head)?;
        if self.role == Role::Responder {
            // Reply before comparing the versions, so that the peer sees a mismatch too.
            self.outbox.extend_from_slice(&ours.encode());
        }
        self.version = ours.common(theirs)?;

        let initiator = self.role == Role::Initiator;
        let hellos = match self.role {
            Role::Initiator => [ours.encode(), *head],
            Role::Responder => [*head, ours.encode()],
        };
        let mut prologue = hellos.concat();
        prologue.extend(binding.iter().flatten());

        let SessionConfig { identity, psk, .. } = &*self.config;
        let mut handshake =
            Handshake::new(Pattern::Session, identity, psk, &prologue, initiator, seed);
        let expected = if initiator {
            let first = handshake.write(&[]);
            self.queue_handshake_message(&first);
            Expected::Second
        } else {
            Expected::First
        };
        self.state = State::Handshake {
            handshake,
            expected,
        };
        Ok(Some(HELLO_LENGTH))
    }

    /// Queues a handshake message with its length prefix.
    fn queue_handshake_message(&mut self, message: &[u8]) {
        let length = u16::try_from(message.len()).expect("messages of a handshake are short");
        self.outbox.extend_from_slice(&length.to_be_bytes());
        self.outbox.extend_from_slice(message);
    }

    fn take_handshake_chunk(&mut self, bytes: &[u8]) -> Result<Option<usize>, SessionError> {
        // Check the declared length first, so that an unauthenticated peer gets little buffered.
        if let Some(head) = bytes.first_chunk()
            && usize::from(u16::from_be_bytes(*head)) > HANDSHAKE_LIMIT
        {
            return Err(SessionError::Protocol("message exceeds the size limit"));
        }
        let Some(chunk) = first_chunk(bytes) else {
            return Ok(None);
        };
        match std::mem::replace(&mut self.state, State::Over) {
            State::Handshake {
                handshake,
                expected,
            } => self.take_handshake(handshake, expected, chunk)?,
            State::Awaiting { sealer, key } => self.take_answer(sealer, key, chunk)?,
            State::Hello { .. } | State::Deciding { .. } | State::Open { .. } | State::Over => {}
        }
        Ok(Some(HEAD + chunk.len()))
    }

    fn take_handshake(
        &mut self,
        mut handshake: Handshake,
        expected: Expected,
        chunk: &[u8],
    ) -> Result<(), SessionError> {
        let Ok(payload) = handshake.read(chunk) else {
            if matches!(expected, Expected::Third) {
                // An empty chunk tells the initiator that the cluster secrets differ.
                self.queue_handshake_message(&[]);
            }
            return Err(SessionError::Secret);
        };

        if matches!(expected, Expected::First) {
            let second = handshake.write(&[]);
            self.queue_handshake_message(&second);
            self.state = State::Handshake {
                handshake,
                expected: Expected::Third,
            };
            return Ok(());
        }

        let key = handshake
            .remote_key()
            .ok_or(SessionError::Protocol("peer sent no static public key"))?;
        if matches!(expected, Expected::Second) {
            let third = handshake.write(&schema::encode(&self.config.introduction));
            self.queue_handshake_message(&third);
            let (sealer, id) = handshake.finish();
            self.id = id;
            self.state = State::Awaiting { sealer, key };
            return Ok(());
        }

        let introduction = schema::decode::<Introduction>(&payload, HANDSHAKE_LIMIT);
        let introduction =
            introduction.map_err(|_| SessionError::Protocol("malformed introduction message"))?;
        let (sealer, id) = handshake.finish();
        self.id = id;
        self.introduced(sealer, &key, introduction)
    }

    /// Handles the responder's first encrypted chunk: its introduction, or a refusal.
    fn take_answer(
        &mut self,
        mut sealer: Sealer,
        key: [u8; 32],
        chunk: &[u8],
    ) -> Result<(), SessionError> {
        // The responder's empty chunk for "the cluster secrets differ" fails here too.
        let plain = sealer.open(chunk).map_err(|_| SessionError::Secret)?;
        // The answer must fit into one chunk. Anything else becomes empty, and fails to decode.
        let message = plain.strip_prefix(&[LAST]).unwrap_or_default();
        match Message::decode(message) {
            Some(Message::Introduction(introduction)) => {
                self.introduced(sealer, &key, introduction)
            }
            Some(refusal @ Message::Refused(_)) => {
                self.refuser = Some(key);
                self.received.push_back(Received::Message(refusal));
                Ok(())
            }
            Some(_) | None => Err(SessionError::Protocol("expected an introduction message")),
        }
    }

    fn introduced(
        &mut self,
        sealer: Sealer,
        key: &[u8; 32],
        introduction: Introduction,
    ) -> Result<(), SessionError> {
        if !introduction.is_valid(self.config.identity.scheme(), key) {
            return Err(SessionError::Protocol(
                "invalid signature in the peer's introduction",
            ));
        }
        self.state = State::Deciding { sealer };
        self.received.push_back(Received::Introduced(introduction));
        Ok(())
    }
}

/// Encrypts and decrypts the chunks of one session, rekeying after every chunk (Noise
/// specification, section 11.3). So replayed, reordered or reflected chunks fail authentication,
/// and a compromised host does not reveal past traffic.
pub struct Sealer(pub(crate) Box<TransportState>);

impl Sealer {
    /// Appends one chunk to `out`; `plain` has at most [`noise::MESSAGE_LIMIT`] − [`TAG`] bytes.
    ///
    /// # Panics
    /// If `plain` is longer.
    pub fn seal(&mut self, plain: &[u8], out: &mut Vec<u8>) {
        let sealed = plain.len() + TAG;
        let length = u16::try_from(sealed).expect("the caller splits messages into chunks");
        let start = out.len() + HEAD;
        out.extend_from_slice(&length.to_be_bytes());
        out.resize(start + sealed, 0);
        self.0
            .write_message(plain, &mut out[start..])
            .expect("the buffer is large enough and 2^64 chunks are never reached");
        self.0.rekey_outgoing();
    }

    /// Decrypts one chunk, given without its length prefix.
    ///
    /// # Errors
    /// [`DecryptError`]; the session must then end.
    pub fn open(&mut self, chunk: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let mut plain = vec![0; chunk.len()];
        let length = self
            .0
            .read_message(chunk, &mut plain)
            .map_err(|_| DecryptError)?;
        self.0.rekey_incoming();
        plain.truncate(length);
        Ok(plain)
    }
}

/// The first chunk in `bytes`, without its length prefix; `None` if it is incomplete.
fn first_chunk(bytes: &[u8]) -> Option<&[u8]> {
    let (head, rest) = bytes.split_first_chunk::<HEAD>()?;
    rest.get(..usize::from(u16::from_be_bytes(*head)))
}

#[cfg(test)]
mod tests;
