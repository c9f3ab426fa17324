//! Key agreement between two peers: WireGuard's handshake (Noise IKpsk2), over any path between
//! them.
//!
//! ```text
//!  initiator                                                responder
//!  ── initiation: ephemeral key, static key, ─────────────▶ mac1 check (in the data plane)
//!     incarnation, boot ID, counter, suites                 under load: reply with a cookie
//!                                                           check for a known peer and for replay
//!  install keys ◀── response: ephemeral key, chosen suite ─ install keys, then respond
//!  first data ────────────────────────────────────────────▶ start sending under the new keys
//! ```
//!
//! [`Handshakes`] runs in the control plane, because one handshake costs as much CPU time as
//! hundreds of frames. It outputs commands for the data plane. Retries rotate through the candidate
//! paths, with exponential backoff.
//!
//! Differences from WireGuard: replayed initiations are detected by the sender's incarnation and
//! counter instead of a timestamp; `mac1` also depends on the cluster secret; the two ends
//! negotiate a cipher suite; and if both initiate at once, the peer with the higher name abandons
//! its attempt.

mod flood;
mod message;
#[cfg(test)]
mod tests;

pub use message::Mac1Check;

use super::{
    keys::SessionKeys,
    packet::Destination,
    path::Path,
    suite::{Suite, Suites},
};
use crate::dataplane::Command;
use flood::{COOKIE_LIFE, FloodGuard, Verdict};
use message::{Mac, Message, Offer};
use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};
use weft_gossip::{
    BootId, Entropy, Identity, Incarnation, PeerName, Psk,
    noise::{Handshake, Pattern},
};

/// The Noise prologue. It must match on both ends, so a handshake with another protocol or version
/// fails.
pub(crate) const PROLOGUE: &[u8] = b"weft sleeve 3";
/// The delay before the first retry of a handshake. The delay doubles with each retry, up to
/// [`MAX_RETRY_DELAY`].
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The most initiations at once, so that their responses fit into the control plane's queue.
const BURST: usize = 32;

/// This router's identity and handshake parameters.
#[derive(Debug, Clone)]
pub struct HandshakeConfig {
    /// The router's static keys.
    pub identity: Identity,
    /// The cluster's pre-shared key; zero in a cluster without a secret.
    pub psk: Psk,
    /// The router's incarnation, which increases with each restart.
    pub incarnation: Incarnation,
    /// The router's boot ID, which distinguishes it from a cloned machine.
    pub boot: BootId,
    /// The cipher suites that the router accepts.
    pub suites: Suites,
}

/// What the mesh knows about the owner of a static key.
#[derive(Debug, Clone, Copy)]
pub struct KnownPeer {
    /// The peer's name.
    pub name: PeerName,
    /// The boot ID with which the peer is running; `None` while it is unreachable and may have
    /// restarted.
    pub boot: Option<BootId>,
}

impl From<PeerName> for KnownPeer {
    fn from(name: PeerName) -> Self {
        Self { name, boot: None }
    }
}

/// All handshakes of one router.
pub struct Handshakes {
    config: HandshakeConfig,
    entropy: Entropy,
    /// The number of initiations sent since the router started.
    counter: u32,
    /// The last receive index allocated. Indices count up from a random value, so no two sessions
    /// share an index.
    index: u32,
    attempts: BTreeMap<PeerName, Attempt>,
    /// The newest initiation accepted from each peer, for replay detection.
    newest: BTreeMap<PeerName, Offer>,
    /// The minimum time to wait for a response before retrying.
    min_timeout: Duration,
    guard: FloodGuard,
    output: VecDeque<Command>,
}

/// An outgoing handshake in progress.
struct Attempt {
    noise_key: [u8; 32],
    /// The paths to try in rotation; never empty.
    paths: Vec<Path>,
    /// Counts initiations. It selects the next one's path, `mac1` secret and backoff.
    tries: usize,
    /// When the next initiation is due.
    next: Instant,
    sent: Option<Sent>,
    cookie: Option<Cookie>,
}

/// A cookie from a responder under load, for use in the next initiation.
struct Cookie {
    path: Path,
    value: Mac,
    received_at: Instant,
}

/// The most recent initiation message of an outgoing handshake. Responses to earlier initiations
/// are rejected.
struct Sent {
    /// The earliest time at which a retry may replace this initiation.
    kept_until: Instant,
    index: u32,
    path: Path,
    mac1: Mac,
    handshake: Handshake,
}

/// Why a handshake message was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum HandshakeError {
    /// The message cannot be parsed.
    #[error("the handshake message is malformed")]
    Malformed,
    /// The router is under load, and the source address has exceeded its rate limit.
    #[error("too many handshakes from this address")]
    RateLimited,
    /// The message was modified or meant for another peer, or the two ends have different cluster
    /// secrets.
    #[error("cannot decrypt the handshake message: it was modified, or the cluster secrets differ")]
    DecryptionFailed,
    /// The sender's static key belongs to no known peer.
    #[error("the handshake sender's public key matches no known peer")]
    UnknownPeer,
    /// The sender has the identity of a peer that is running with another boot ID.
    #[error("the handshake sender is a cloned machine, or its new record has not arrived yet")]
    OtherBoot,
    /// The initiation is not newer than the last one accepted from this peer.
    #[error("replayed handshake initiation")]
    Replayed,
    /// The response or cookie does not match the latest initiation of any handshake in progress.
    #[error("the response or cookie matches no handshake in progress")]
    Unexpected,
    /// The two peers have no cipher suite in common.
    #[error("no cipher suite in common with the peer")]
    NoCommonSuite,
}

impl Handshakes {
    /// Creates the state machine with no handshakes in progress.
    pub fn new(config: HandshakeConfig, mut entropy: Entropy) -> Self {
        Self {
            guard: FloodGuard::new(config.identity.noise_key()),
            index: u32::from_be_bytes(entropy.bytes()),
            counter: 0,
            min_timeout: Duration::ZERO,
            attempts: BTreeMap::new(),
            newest: BTreeMap::new(),
            output: VecDeque::new(),
            config,
            entropy,
        }
    }

    /// Starts a handshake with a peer, and retries it over `paths` in rotation until it completes.
    /// Does nothing if an identical attempt is in progress. An empty `paths` cancels the attempt.
    pub fn want(&mut self, peer: PeerName, noise_key: [u8; 32], paths: Vec<Path>, now: Instant) {
        if paths.is_empty() {
            return self.forget(peer);
        }
        let attempt = self.attempts.get(&peer);
        if attempt.is_none_or(|attempt| attempt.paths != paths || attempt.noise_key != noise_key) {
            let attempt = Attempt {
                noise_key,
                paths,
                tries: 0,
                next: now,
                sent: None,
                cookie: None,
            };
            self.attempts.insert(peer, attempt);
        }
    }

    /// Replaces the candidate paths of a handshake in progress, and retries as soon as possible.
    /// The retry skips `paths[0]`, the direct path, because the caller supplies alternatives only
    /// after the direct path has failed.
    pub fn set_paths(&mut self, peer: PeerName, paths: Vec<Path>, now: Instant) {
        if let Some(attempt) = self.attempts.get_mut(&peer)
            && attempt.paths != paths
            && !paths.is_empty()
        {
            attempt.paths = paths;
            attempt.tries = 1;
            attempt.next = attempt
                .sent
                .as_ref()
                .map_or(now, |sent| sent.kept_until.max(now));
        }
    }

    /// Resets the backoff of a handshake in progress. Call it when the peer becomes reachable
    /// again.
    pub fn reset_backoff(&mut self, peer: PeerName, now: Instant) {
        if let Some(attempt) = self.attempts.get_mut(&peer)
            && attempt.next > now + FIRST_RETRY_DELAY
        {
            attempt.tries = 0;
            attempt.next = now + FIRST_RETRY_DELAY;
        }
    }

    /// Sets the minimum time to wait for a handshake response before retrying, capped at 5 s.
    /// Earlier retries would only add load to a busy peer.
    pub fn set_min_timeout(&mut self, min_timeout: Duration) {
        self.min_timeout = min_timeout.min(MAX_RETRY_DELAY);
    }

    /// Sets the incarnation for future initiations. Call it when the mesh raises this router's
    /// incarnation, for example after a snapshot restore. Otherwise, peers would reject the
    /// initiations as replays.
    pub fn set_incarnation(&mut self, incarnation: Incarnation) {
        self.config.incarnation = incarnation;
    }

    /// Replaces the pre-shared keys. Handshakes in progress start again, so that none completes
    /// with a retired key.
    pub fn set_psk(&mut self, psk: Psk, now: Instant) {
        self.config.psk = psk;
        for attempt in self.attempts.values_mut() {
            attempt.sent = None;
            attempt.tries = 0;
            attempt.next = now;
        }
    }

    /// Cancels the handshake with a peer. Replay protection for the peer's old initiations stays in
    /// place.
    pub fn forget(&mut self, peer: PeerName) {
        self.attempts.remove(&peer);
    }

    /// Handles a message that has passed the `mac1` check. `known` maps a static key to its peer.
    ///
    /// # Errors
    /// If the message is rejected. No keys are installed then.
    pub fn handle_message(
        &mut self,
        reply_to: Destination,
        message: &[u8],
        known: &dyn Fn(&[u8; 32]) -> Option<KnownPeer>,
        now: Instant,
    ) -> Result<(), HandshakeError> {
        match Message::parse(message).ok_or(HandshakeError::Malformed)? {
            Message::Initiation { sender, noise } => {
                let entropy = &mut self.entropy;
                match self.guard.admit(&reply_to, sender, message, entropy, now) {
                    Verdict::Accept => {
                        // `mac1` is checked again to learn which cluster secret the sender has. The
                        // response's `mac1` must use it too.
                        let own =
                            Mac1Check::new(self.config.identity.noise_key(), &self.config.psk);
                        let shared = own
                            .secret_of(message)
                            .ok_or(HandshakeError::DecryptionFailed)?;
                        self.respond(reply_to, sender, noise, shared, known)
                    }
                    Verdict::Reject => Err(HandshakeError::RateLimited),
                    Verdict::Challenge(bytes) => {
                        self.output.push_back(Command::Handshake {
                            to: reply_to,
                            bytes,
                        });
                        Ok(())
                    }
                }
            }
            Message::Response {
                sender,
                receiver,
                noise,
            } => self.complete(sender, receiver, noise),
            Message::Cookie {
                receiver,
                nonce,
                sealed,
            } => {
                let (_, attempt) = self.awaiting(receiver)?;
                let sent = attempt.sent.as_ref().ok_or(HandshakeError::Unexpected)?;
                let value = flood::open(&attempt.noise_key, nonce, sealed, &sent.mac1)
                    .ok_or(HandshakeError::DecryptionFailed)?;
                attempt.cookie = Some(Cookie {
                    path: sent.path,
                    value,
                    received_at: now,
                });
                attempt.next = now;
                Ok(())
            }
        }
    }

    /// Returns the next command for the data plane.
    pub fn poll_output(&mut self) -> Option<Command> {
        self.output.pop_front()
    }

    /// Returns when [`Handshakes::handle_timeout`] is next due.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.attempts.values().map(|attempt| attempt.next).min()
    }

    /// Whether so few initiations await their response that another burst would not queue up.
    pub fn has_room(&self, now: Instant) -> bool {
        let attempts = self.attempts.values();
        let awaited = attempts.filter(|attempt| attempt.sent.is_some() && now < attempt.next);
        awaited.count() < BURST
    }

    /// Sends the initiations that have been due longest. Any others stay due.
    pub fn handle_timeout(&mut self, now: Instant) {
        let due = self
            .attempts
            .iter()
            .filter(|(_, attempt)| now >= attempt.next);
        let mut due: Vec<_> = due.map(|(peer, attempt)| (attempt.next, *peer)).collect();
        due.sort_unstable();
        for (_, peer) in due.into_iter().take(BURST) {
            self.initiate(peer, now);
        }
    }

    fn initiate(&mut self, peer: PeerName, now: Instant) {
        let index = self.next_index();
        let seed = self.entropy.bytes();
        let Some(attempt) = self.attempts.get_mut(&peer) else {
            return;
        };

        // A cookie is only valid on the path for which it was issued.
        let cookie = attempt
            .cookie
            .take()
            .filter(|cookie| now < cookie.received_at + COOKIE_LIFE);
        let path = match &cookie {
            Some(cookie) => cookie.path,
            None => attempt.paths[attempt.tries % attempt.paths.len()],
        };

        let &HandshakeConfig {
            ref identity,
            ref psk,
            incarnation,
            boot,
            suites,
        } = &self.config;
        let pattern = Pattern::Sleeve {
            remote_key: Some(attempt.noise_key),
        };
        let mut handshake = Handshake::new(pattern, identity, psk, PROLOGUE, true, seed);
        self.counter += 1;
        let offer = Offer {
            incarnation,
            boot,
            secret: psk.tag(),
            counter: self.counter,
            suites,
        };
        let noise = handshake.write(&offer.write());
        let mut bytes = Message::Initiation {
            sender: index,
            noise: &noise,
        }
        .write();

        // While the cluster secret is rotated, the peer may not have the active one, so each pass
        // through the paths makes `mac1` with another.
        let secret = attempt.tries / attempt.paths.len();
        let check = Mac1Check::new(&attempt.noise_key, psk);
        let cookie = cookie.as_ref().map(|cookie| &cookie.value);
        let mac1 = check.sign(&mut bytes, secret, cookie);

        let kept_until = now + self.min_timeout;
        attempt.sent = Some(Sent {
            kept_until,
            index,
            path,
            mac1,
            handshake,
        });
        // The cap on the exponent only prevents an overflow. `MAX_RETRY_DELAY` is reached before
        // it.
        let backoff = FIRST_RETRY_DELAY * (1 << attempt.tries.min(8));
        attempt.next = kept_until.max(now + backoff.min(MAX_RETRY_DELAY));
        attempt.tries += 1;
        self.output.push_back(Command::Handshake {
            to: Destination::Peer(peer, path),
            bytes,
        });
    }

    /// Answers an initiation. `shared` is the index of a cluster secret that its sender has too.
    fn respond(
        &mut self,
        reply_to: Destination,
        sender: u32,
        noise: &[u8],
        shared: usize,
        known: &dyn Fn(&[u8; 32]) -> Option<KnownPeer>,
    ) -> Result<(), HandshakeError> {
        let HandshakeConfig {
            identity,
            psk,
            suites,
            ..
        } = &self.config;
        let pattern = Pattern::Sleeve { remote_key: None };
        let seed = self.entropy.bytes();
        let mut handshake = Handshake::new(pattern, identity, psk, PROLOGUE, false, seed);
        let offered = handshake
            .read(noise)
            .map_err(|_| HandshakeError::DecryptionFailed)?;
        let noise_key = handshake
            .remote_key()
            .ok_or(HandshakeError::DecryptionFailed)?;
        let KnownPeer { name: peer, boot } =
            known(&noise_key).ok_or(HandshakeError::UnknownPeer)?;
        let offer = Offer::read(&offered).ok_or(HandshakeError::Malformed)?;
        if boot.is_some_and(|boot| boot != offer.boot) {
            return Err(HandshakeError::OtherBoot);
        }

        // Compare only with an initiation from the peer's current boot ID. One from a cloned
        // machine, accepted while the peer was unreachable, could make the peer's own look like
        // replays.
        let newest = self
            .newest
            .get(&peer)
            .filter(|newest| boot.is_none_or(|boot| boot == newest.boot));
        if newest.is_some_and(|newest| {
            (offer.incarnation, offer.counter) <= (newest.incarnation, newest.counter)
        }) {
            return Err(HandshakeError::Replayed);
        }

        let suite = suites
            .common(offer.suites)
            .ok_or(HandshakeError::NoCommonSuite)?;
        self.newest.insert(peer, offer);
        // If both ends have initiated, the one with the higher name abandons its attempt.
        if identity.name() > peer {
            self.attempts.remove(&peer);
        }

        // Noise uses the initiator's active secret if this router has it. During a rotation, that
        // may differ from `shared`, which is only for `mac1`.
        handshake.prefer(psk, offer.secret);
        let check = Mac1Check::new(&noise_key, psk);
        let index = self.next_index();
        let noise = handshake.write(&[suite as u8]);
        let mut bytes = Message::Response {
            sender: index,
            receiver: sender,
            noise: &noise,
        }
        .write();
        check.sign(&mut bytes, shared, None);
        let keys = handshake.split();
        let keys = SessionKeys {
            receive_index: index,
            send_index: sender,
            suite,
            send: Box::new(keys.responder),
            receive: Box::new(keys.initiator),
            initiator: false,
        };

        // Install the keys before sending the response, because the initiator may send data as soon
        // as it arrives.
        self.output.push_back(Command::Install { peer, keys });
        self.output.push_back(Command::Handshake {
            to: reply_to,
            bytes,
        });
        Ok(())
    }

    /// Handles the response to one of this router's initiations.
    fn complete(&mut self, sender: u32, receiver: u32, noise: &[u8]) -> Result<(), HandshakeError> {
        let (peer, attempt) = self.awaiting(receiver)?;
        let sent = attempt.sent.as_mut().ok_or(HandshakeError::Unexpected)?;
        let chosen = sent
            .handshake
            .read(noise)
            .map_err(|_| HandshakeError::DecryptionFailed)?;

        // The attempt ends only now, so that a forged response cannot cancel it.
        let sent = self.attempts.remove(&peer).and_then(|attempt| attempt.sent);
        let keys = sent.ok_or(HandshakeError::Unexpected)?.handshake.split();
        let suite = chosen
            .first()
            .and_then(|number| Suite::from_number(*number));
        let suite = suite.filter(|suite| self.config.suites.contains(*suite));
        let keys = SessionKeys {
            receive_index: receiver,
            send_index: sender,
            suite: suite.ok_or(HandshakeError::NoCommonSuite)?,
            send: Box::new(keys.initiator),
            receive: Box::new(keys.responder),
            initiator: true,
        };
        self.output.push_back(Command::Install { peer, keys });
        Ok(())
    }

    /// Finds the attempt whose latest initiation has this sender index.
    fn awaiting(&mut self, index: u32) -> Result<(PeerName, &mut Attempt), HandshakeError> {
        for (peer, attempt) in &mut self.attempts {
            if let Some(sent) = &attempt.sent
                && sent.index == index
            {
                return Ok((*peer, attempt));
            }
        }
        Err(HandshakeError::Unexpected)
    }

    fn next_index(&mut self) -> u32 {
        self.index = self.index.wrapping_add(1);
        self.index
    }
}
