//! Fuzzing entry points (feature `sim`): every decoder of untrusted input, and a whole mesh.
//!
//! Each function accepts arbitrary bytes and panics only on a bug: a panicking decoder, a value
//! that does not round trip, or a state machine that stops making progress.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::directory::Directory;
use crate::event::{Connected, ConnectionId, Input, Output};
use crate::hello::{Hello, Introduction};
use crate::identity::{Entropy, Identity, Psk, Scheme};
use crate::keyring::Keyring;
use crate::mesh::{Mesh, MeshConfig};
use crate::peer::{BootId, Incarnation};
use crate::script::{ScriptedPeer, record};
use crate::session::{Role, Session, SessionConfig};
use crate::wire::Message;

/// Fuzzes the plaintext hello.
pub fn hello(bytes: &[u8]) {
    let _ = Hello::may_begin(bytes);
    if let Some(head) = bytes.first_chunk()
        && let Ok(hello) = Hello::decode(head)
    {
        assert_eq!(&hello.encode(), head);
        let _ = Hello::OURS.common(hello);
    }
}

/// Fuzzes one decrypted message.
pub fn message(bytes: &[u8]) {
    if let Some(message) = Message::decode(bytes) {
        let again = Message::decode(&message.encode());
        assert_eq!(again, Some(message));
    }
}

/// Fuzzes a directory loaded from disk.
pub fn directory(bytes: &[u8]) {
    let mut directory = Directory::new(Scheme::Simulated);
    directory.load(bytes);
    let mut again = Directory::new(Scheme::Simulated);
    again.load(&directory.encode());
    assert_eq!(again.hash(), directory.hash());
}

/// Feeds unauthenticated bytes to a new session in each role. The first byte sets the read size.
pub fn session(bytes: &[u8]) {
    let Some((step, rest)) = bytes.split_first() else {
        return;
    };
    let identity = Identity::simulated([7; 32]);
    let introduction = Introduction::new(&identity, &record(&identity), 1);
    let config = Arc::new(SessionConfig {
        identity,
        psk: Psk::open(),
        hello: Hello::OURS,
        introduction,
    });
    for role in [Role::Initiator, Role::Responder] {
        let mut session = Session::new(role, Arc::clone(&config), None, [3; 32]);
        for chunk in rest.chunks(usize::from(*step).max(1)) {
            if session.handle_bytes(chunk).is_err() {
                break;
            }
        }
        while session.poll_received().is_some() {}
    }
}

/// Plays an authenticated but hostile peer. The input is a list of messages, each with a two-byte
/// length prefix. An element that does not decode advances the clock instead.
pub fn insider(bytes: &[u8], start: Instant) {
    let mut harness = Harness::new(start);
    for part in parts(bytes) {
        match (Message::decode(part), part) {
            (Some(message), _) => harness.say(&message),
            (_, [wait, ..]) => harness.wait(Duration::from_millis(u64::from(*wait) * 20)),
            (_, []) => {}
        }
    }
    harness.wait(Duration::from_secs(40));
}

/// Returns the encoded messages that a mesh sends to a joining peer, as seeds for the corpora.
pub fn sample_messages(start: Instant) -> Vec<Vec<u8>> {
    let mut harness = Harness::new(start);
    let peer = Identity::simulated([1; 32]).name();
    let now = harness.now;
    let _ = harness.mesh.set_cluster_entry(
        crate::ClusterEntry::new(&1, Some(&crate::SampleEntry(0))),
        now,
    );
    harness.mesh.set(&1, Some(&crate::SampleEntry(0)), now);
    harness.mesh.handle_timeout(now);
    harness.wait(Duration::from_secs(30));
    harness.say(&Message::Want(vec![harness.mesh.name(), peer]));
    harness.wait(Duration::from_secs(30));
    harness.mesh.remove(peer, harness.now);
    harness.carry();
    harness.peer.heard
}

/// Splits bytes into length-prefixed elements; the last may be truncated.
pub fn parts(mut bytes: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk() {
        let length = usize::from(u16::from_be_bytes(*length)).min(rest.len());
        let (part, after) = rest.split_at(length);
        parts.push(part);
        bytes = after;
    }
    parts
}

/// A mesh with one scripted peer.
pub(crate) struct Harness {
    pub(crate) mesh: Mesh,
    pub(crate) peer: ScriptedPeer,
    /// None once the mesh has closed it.
    pub(crate) connection: Option<ConnectionId>,
    pub(crate) now: Instant,
    pub(crate) reports: Vec<Output>,
}

impl Harness {
    pub(crate) fn new(now: Instant) -> Self {
        Self::with(Self::config(), now)
    }

    pub(crate) fn config() -> MeshConfig {
        MeshConfig {
            identity: Identity::simulated([2; 32]),
            cluster_id: None,
            incarnation: Incarnation(1),
            boot: BootId(4),
            nickname: "mesh".into(),
            site: "default".into(),
            gateway: None,
            keyring: Keyring::OPEN,
            unix_time: Duration::ZERO,
            membership: crate::SavedMembership::default(),
            addresses: vec![SocketAddr::from(([10, 0, 0, 2], 6783))],
            listen_port: 6783,
            discovery: true,
            targets: Vec::new(),
            cluster_entries: crate::EntryBatch::default(),
            known_addresses: Vec::new(),
            directory: Vec::new(),
        }
    }

    pub(crate) fn with(config: MeshConfig, now: Instant) -> Self {
        let mut mesh = Mesh::new(config, Entropy::seeded(9), now);
        let local = Some(SocketAddr::from(([10, 0, 0, 2], 6783)));
        let connected = Connected::tcp(SocketAddr::from(([10, 0, 0, 1], 40_000)), local);
        let connection = mesh.accept(connected, now);
        let identity = Identity::simulated([1; 32]);
        let mut peer = ScriptedPeer::new(
            &identity,
            Keyring::OPEN,
            crate::RecordEntries::default(),
            &mut Entropy::seeded(8),
        );
        peer.listens = true;
        let mut harness = Self {
            mesh,
            peer,
            connection,
            now,
            reports: Vec::new(),
        };
        harness.carry();
        harness
    }

    pub(crate) fn say(&mut self, message: &Message) {
        self.peer.say(message);
        self.carry();
    }

    pub(crate) fn wait(&mut self, time: Duration) {
        let until = self.now + time;
        while let Some(due) = self.mesh.poll_timeout().filter(|due| *due <= until) {
            self.now = self.now.max(due);
            self.mesh.handle_timeout(self.now);
            self.carry();
            let next = self.mesh.poll_timeout();
            assert!(
                next.is_none_or(|next| next > self.now),
                "a timer is due again at once"
            );
        }
        self.now = until;
    }

    /// Moves bytes in both directions until neither side has output.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "everything else is a report"
    )]
    pub(crate) fn carry(&mut self) {
        loop {
            while let Some(output) = self.mesh.poll_output() {
                match output {
                    Output::Send { bytes, .. } => self.peer.receive(&bytes),
                    Output::Dial { connection, .. } => {
                        let error = "connection refused".into();
                        self.mesh
                            .handle_input(Input::DialFailed { connection, error }, self.now);
                    }
                    Output::Close { connection } if Some(connection) == self.connection => {
                        self.connection = None;
                    }
                    Output::Close { .. } => {}
                    report => self.reports.push(report),
                }
            }
            let Some((connection, bytes)) = self.connection.zip(self.peer.take_output()) else {
                return;
            };
            self.mesh
                .handle_input(Input::Received { connection, bytes }, self.now);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[expect(clippy::disallowed_methods, reason = "an origin for virtual time")]
    fn origin() -> Instant {
        Instant::now()
    }

    fn join<'a>(parts: impl IntoIterator<Item = &'a Vec<u8>>) -> Vec<u8> {
        let length = |part: &Vec<u8>| u16::try_from(part.len()).unwrap().to_be_bytes();
        parts
            .into_iter()
            .flat_map(|part| [&length(part)[..], part].concat())
            .collect()
    }

    #[test]
    fn a_mesh_survives_a_replay_of_its_own_messages() {
        let heard = sample_messages(origin());
        assert!(heard.len() > 8);
        heard.iter().for_each(|bytes| message(bytes));
        insider(&join(&heard), origin());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_mesh_survives_whatever_a_peer_says(
            choices in proptest::collection::vec(
                (any::<usize>(), any::<usize>(), any::<u8>()),
                1..40,
            ),
        ) {
            let heard = sample_messages(origin());
            let altered = choices.into_iter().map(|(which, at, byte)| {
                let mut message = heard[which % heard.len()].clone();
                let at = at % message.len();
                message[at] = byte;
                message
            });
            insider(&join(&altered.collect::<Vec<_>>()), origin());
        }

        #[test]
        fn no_bytes_make_a_decoder_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            hello(&bytes);
            message(&bytes);
            directory(&bytes);
            session(&bytes);
        }
    }
}
