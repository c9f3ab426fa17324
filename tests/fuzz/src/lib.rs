//! The bodies of the fuzz targets. Each accepts arbitrary bytes and panics only on a bug in Weft.
//!
//! libFuzzer (this workspace) and the replay of the corpora (`tests/suites/fuzz_replay.rs`) drive
//! the same functions. Where a target takes several messages, each has two bytes of length before
//! it.

mod allocator;
mod decoders;
mod frames;
mod node;

use std::sync::OnceLock;
use std::time::Instant;

use weft_gossip::fuzz as gossip;

/// A target's name, its body, and the generator of its seed corpus.
pub type Target = (&'static str, fn(&[u8]), fn() -> Vec<Vec<u8>>);

/// Every target except `token`, which `weft-cli` has.
pub const TARGETS: &[Target] = &[
    ("hello", gossip::hello, decoders::hellos),
    ("message", gossip::message, sample_messages),
    ("directory", gossip::directory, decoders::directories),
    ("session", gossip::session, decoders::strangers),
    (
        "insider",
        |bytes| gossip::insider(bytes, start()),
        decoders::conversations,
    ),
    ("allocator", allocator::drive, allocator::conversations),
    ("entry", decoders::entry, decoders::entries),
    ("handshake", frames::handshake, frames::greetings),
    ("sleeve", frames::sleeve, frames::datagrams),
    ("dataplane", frames::dataplane, frames::traffic),
    ("rejoin", frames::rejoin, frames::bursts),
    ("request", decoders::request, decoders::requests),
    ("dns", decoders::dns, decoders::queries),
    ("state", decoders::state, decoders::states),
    ("store", decoders::store, decoders::stores),
    ("node", node::drive, node::lives),
];

/// Runs one target.
///
/// # Panics
/// If there is no such target, or something is broken.
pub fn run(name: &str, bytes: &[u8]) {
    let target = TARGETS.iter().find(|(target, ..)| *target == name);
    target.expect("a target of this name").1(bytes);
}

/// Seeds: the messages that a mesh sends to a joining peer.
fn sample_messages() -> Vec<Vec<u8>> {
    gossip::sample_messages(start())
}

/// The origin of virtual time.
#[expect(
    clippy::disallowed_methods,
    reason = "an origin for virtual time: only differences count"
)]
fn start() -> Instant {
    static START: OnceLock<Instant> = OnceLock::new();
    *START.get_or_init(Instant::now)
}

/// Puts a length before each part, as `weft_gossip::fuzz::parts` reads it.
fn join<T: AsRef<[u8]>>(parts: impl IntoIterator<Item = T>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for part in parts {
        let part = part.as_ref();
        bytes.extend(u16::try_from(part.len()).unwrap_or(u16::MAX).to_be_bytes());
        bytes.extend(part);
    }
    bytes
}
