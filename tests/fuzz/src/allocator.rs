//! Fuzzes an IPAM allocator with arbitrary input from its peers.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use weft_gossip::{CatchUp, PeerName, RecordEntries, Startup, codec};
use weft_ipam::published::Denial;
use weft_ipam::{Allocator, AllocatorConfig, AllocatorEntries, Member};

use super::decoders::parts;

/// The most steps that an allocator may need to settle.
const STEPS: usize = 100;

/// Encodes the entries of an allocator as the map of a record.
fn encode(said: AllocatorEntries) -> Vec<u8> {
    let mut entries = RecordEntries::default();
    entries.set(&(), Some(&said.summary));
    entries.set_all(
        said.segments
            .into_iter()
            .map(|segment| (segment.span.first(), segment)),
    );
    entries.set_all(said.queries);
    entries.set_all(said.denials.into_iter().map(|query| (query, Denial)));
    codec::encode(&entries)
}

/// Decodes a peer's entries, with the validation that a router applies.
pub(super) fn decode(bytes: &[u8]) -> Option<AllocatorEntries> {
    AllocatorEntries::read(&codec::decode::<_, { 64 << 10 }>(bytes).ok()?)
}

fn name(peer: u8) -> PeerName {
    PeerName::from_u64(u64::from(peer) + 1)
}

fn make(me: u8, now: Instant) -> Allocator {
    let range = "10.32.0.0/26".parse().expect("a range");
    let config = AllocatorConfig {
        range,
        voters: Some(1),
    };
    Allocator::new(config, name(me), format!("host{me}"), 5, now)
}

struct Harness {
    allocator: Allocator,
    now: Instant,
    /// The latest entries of each other peer.
    heard: BTreeMap<u8, AllocatorEntries>,
    /// One bit for each peer that is reachable.
    reachable: u8,
    /// One bit for each peer that is an admin.
    admins: u8,
}

impl Harness {
    fn new(me: u8) -> Self {
        let now = super::start();
        Self {
            allocator: make(me, now),
            now,
            heard: BTreeMap::new(),
            reachable: 0b1111,
            admins: 0b1111,
        }
    }

    /// Passes the peers' state to the allocator and steps it until it settles.
    fn advance(&mut self) {
        for (peer, said) in &self.heard {
            let member = Member {
                nickname: format!("host{peer}"),
                is_admin: self.admins & 1 << peer != 0,
                reachable_since: (self.reachable & 1 << peer != 0).then_some(self.now),
                entries: said.clone(),
            };
            self.allocator
                .set_member(name(*peer), Some(member), self.now);
        }
        assert!(
            (0..STEPS).any(|_| !self.allocator.advance(self.now)),
            "it never ends"
        );
        let owned: u64 = self.allocator.owners().values().sum();
        assert!(owned <= 64, "the ring covers {owned} of 64 addresses");
        self.allocator.status();
    }

    fn wait(&mut self, time: Duration) {
        let until = self.now + time;
        while self.allocator.poll_timeout() <= until {
            self.now = self.now.max(self.allocator.poll_timeout());
            self.advance();
        }
        self.now = until;
    }

    fn request(&mut self, rest: &[u8]) {
        let [verb, which, ..] = *rest else { return };
        let (id, now) = (format!("id{}", which % 8), self.now);
        let address = Ipv4Addr::from(0x0a20_0000 + u32::from(which));
        match verb % 7 {
            0 => _ = self.allocator.allocate(&id, None, now),
            1 => _ = self.allocator.claim(&id, &[address], now),
            2 => self.allocator.release(&id, None, now),
            3 => self.allocator.inherit(name(1 + which % 3), now),
            4 => _ = self.allocator.prime(now),
            5 => self
                .allocator
                .set_departed([(name(1 + which % 3), name(which / 3 % 4))].into(), now),
            _ => self.allocator.adopt(&id, address, now),
        }
        self.advance();
    }

    fn restart(&mut self, admins: u8) {
        self.admins = admins;
        let saved = self.allocator.snapshot();
        self.allocator = make(0, self.now);
        self.allocator
            .restore(saved)
            .expect("what it has saved can be used again");
    }
}

/// Runs a script of entries, calls, reachability changes, restarts and delays. The first byte of
/// each part selects the action.
pub(super) fn drive(bytes: &[u8]) {
    let mut harness = Harness::new(0);
    for part in parts(bytes) {
        let Some((kind, rest)) = part.split_first() else {
            continue;
        };
        match kind & 7 {
            0..=2 => harness
                .heard
                .extend(decode(rest).map(|said| (1 + (kind >> 6) % 3, said))),
            3 => harness.allocator.set_startup(
                Startup {
                    catch_up: CatchUp::Done,
                    ..Startup::default()
                },
                harness.now,
            ),
            4 => harness.request(rest),
            5 => harness.reachable = rest.first().copied().unwrap_or(0),
            6 => harness.restart(rest.first().copied().unwrap_or(0b1111)),
            _ => harness.wait(Duration::from_millis(
                rest.first().map_or(5, |tens| u64::from(*tens) * 20),
            )),
        }
        harness.advance();
    }
    harness.wait(Duration::from_secs(20));
}

/// Seeds: the entries that two real allocators exchange.
pub(super) fn messages() -> Vec<Vec<u8>> {
    let (mut one, mut two) = (Harness::new(0), Harness::new(1));
    let mut said = Vec::new();
    one.request(&[0, 1]);
    for round in 0..12 {
        two.heard.insert(0, one.allocator.published());
        two.request(&[round % 2, 40 + round / 4]);
        one.heard.insert(1, two.allocator.published());
        one.request(&[round % 3, 9 + round]);
        said.extend([one.allocator.published(), two.allocator.published()].map(encode));
        one.wait(Duration::from_millis(700));
        two.wait(Duration::from_millis(700));
    }
    said.dedup();
    said
}

pub(super) fn conversations() -> Vec<Vec<u8>> {
    let entries = messages()
        .into_iter()
        .map(|bytes| [&[2][..], &bytes].concat());
    let entries: Vec<Vec<u8>> = entries
        .flat_map(|entries| [entries, vec![4, 0, 3], vec![7, 30]])
        .collect();
    let orders = [
        vec![4, 0, 1],
        vec![7, 200],
        vec![4, 1, 9],
        vec![4, 3, 1],
        vec![6],
        vec![5, 0],
        vec![7, 200],
        vec![4, 2, 1],
        vec![4, 5, 0],
    ];
    vec![
        super::join(&entries),
        super::join(&orders),
        super::join(orders.iter().chain(&entries).take(200)),
    ]
}
