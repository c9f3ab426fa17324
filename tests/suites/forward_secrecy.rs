//! Forward secrecy: a compromised host's memory holds no key for traffic recorded more than five
//! minutes earlier.
//!
//! The test uses real keys and searches real memory: this process plays the host, with the router's
//! allocator. Every position in its memory is tried as the key of a recorded datagram. As a
//! control, the same search must find the key right after the datagram was sent.

use std::collections::BTreeSet;
use std::fs::File;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::fs::FileExt as _;
use std::sync::Mutex;

use anyhow::{Result, anyhow, ensure};
use rand::TryRng as _;
use weft_gossip::noise::{Handshake, Pattern, Sealer};
use weft_gossip::{Entropy, Identity, Psk};
use weft_router::io::WipedMemory;
use weft_sleeve::keys::Cipher;
use weft_sleeve::packet::{HEADER, Header};
use weft_sleeve::suite::Suite;
use weft_tests::world::recorded_and_seized;

#[global_allocator]
static MEMORY: WipedMemory = WipedMemory;

/// The length of every key.
const KEY: usize = 32;
/// How many bytes are read at a time.
const CHUNK: usize = 1 << 20;
/// Nearly all of 32 random bytes are distinct. A candidate with fewer distinct bytes is not a key.
const DIFFERENT: u32 = 20;

/// Hashes of all private keys generated so far. The keys themselves exist only where the router
/// keeps them.
static DRAWN: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());

/// Serializes the tests: a search copies keys into its buffer, where the other test would find
/// them.
static ALONE: Mutex<()> = Mutex::new(());

fn hash(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

/// The operating system's random bytes, as the router gets them.
fn entropy() -> Entropy {
    Entropy::new(|bytes| {
        rand::rngs::SysRng
            .try_fill_bytes(bytes)
            .expect("the operating system gives random bytes");
        if bytes.len() == KEY {
            DRAWN
                .lock()
                .expect("the mutex is not poisoned")
                .insert(hash(bytes));
        }
    })
}

fn may_be_key(bytes: &[u8]) -> bool {
    let mut seen = [0_u64; 4];
    bytes
        .iter()
        .for_each(|byte| seen[usize::from(byte >> 6)] |= 1 << (byte & 63));
    seen.iter().map(|part| part.count_ones()).sum::<u32>() >= DIFFERENT
}

/// Counts the positions in this process's memory that match.
fn count(is_it: impl Fn(&[u8; KEY]) -> bool) -> Result<usize> {
    let (maps, memory) = (
        std::fs::read_to_string("/proc/self/maps")?,
        File::open("/proc/self/mem")?,
    );
    let (mut chunk, mut found) = (vec![0; CHUNK + KEY], 0);
    for line in maps.lines().filter(|line| line.contains(" rw")) {
        let (first, last) = line
            .split_once(' ')
            .and_then(|(range, _)| range.split_once('-'))
            .unwrap_or_default();
        let (mut at, end) = (
            u64::from_str_radix(first, 16)?,
            u64::from_str_radix(last, 16)?,
        );
        while at < end {
            let wanted = usize::try_from(end - at)?.min(chunk.len());
            // Some of the kernel's own pages cannot be read.
            let Ok(length) = memory.read_at(&mut chunk[..wanted], at) else {
                break;
            };
            let places = chunk[..length]
                .windows(KEY)
                .filter_map(|place| place.first_chunk::<KEY>());
            found += places
                .filter(|place| may_be_key(&place[..]) && is_it(place))
                .count();
            at += u64::try_from(length.min(CHUNK))?;
        }
    }
    Ok(found)
}

/// Whether this is the key of a datagram.
fn opens(key: &[u8; KEY], datagram: &[u8]) -> bool {
    let (header, body) = datagram.split_at(HEADER);
    let counter = Header::parse(header)
        .expect("a datagram that was sent")
        .counter;
    Cipher::new(Suite::ChaCha, key)
        .open(counter, header, &mut body.to_vec())
        .is_ok()
}

#[test]
fn five_minutes_later_no_key_of_recorded_traffic_is_left_in_memory() -> Result<()> {
    let _alone = ALONE.lock();
    let drawn_then = Mutex::new(BTreeSet::new());
    let look = |datagram: &[u8], is_there: bool| -> Result<()> {
        ensure!(!datagram.is_empty(), "nothing was recorded");
        let found = count(|place| opens(place, datagram))?;
        let mut then = drawn_then.lock().map_err(|_| anyhow!("poisoned"))?;
        if is_there {
            ensure!(found > 0, "the search does not even find the key in use");
            then.clone_from(&*DRAWN.lock().map_err(|_| anyhow!("poisoned"))?);
            ensure!(
                then.len() > 4,
                "only {} private keys were drawn",
                then.len()
            );
            return Ok(());
        }
        ensure!(found == 0, "the key is still there, {found} times");
        let left = count(|place| then.contains(&hash(&place[..])))?;
        ensure!(
            left == 0,
            "{left} private keys of old handshakes are still there"
        );
        Ok(())
    };
    recorded_and_seized(entropy, |datagram, is_there| {
        look(datagram, is_there).map_err(|error| format!("{error:#}"))
    })
    .map_err(|error| anyhow!(error))
}

/// Two ends of a session between routers.
fn session() -> Result<(Sealer, Sealer)> {
    let begin = |who: u8, initiator| {
        // Use different keys from those that the other test searches for.
        let seed = Entropy::new(|bytes| {
            rand::rngs::SysRng
                .try_fill_bytes(bytes)
                .expect("random bytes")
        })
        .bytes();
        Handshake::new(
            Pattern::Session,
            &Identity::from_secret([who; 32]),
            &Psk::derive("x"),
            &[],
            initiator,
            seed,
        )
    };
    let (mut one, mut two) = (begin(1, true), begin(2, false));
    two.read(&one.write(&[]))?;
    one.read(&two.write(&[]))?;
    two.read(&one.write(&[]))?;
    Ok((one.finish().0, two.finish().0))
}

#[test]
fn session_keys_are_erased_with_the_next_message() -> Result<()> {
    let _alone = ALONE.lock();
    // The nonce of a record counts from the other end than that of a datagram.
    let opens = |key: &[u8; KEY], number: u64, record: &[u8]| {
        Cipher::new(Suite::ChaCha, key)
            .open(number.swap_bytes(), &[], &mut record[2..].to_vec())
            .is_ok()
    };
    let (mut one, mut two) = session()?;
    let (mut first, mut second) = (Vec::new(), Vec::new());
    one.seal(b"the first words", &mut first);
    ensure!(
        count(|place| opens(place, 0, &first))? > 0,
        "the other end must still have the key"
    );
    two.open(&first[2..])?;
    one.seal(b"the next words", &mut second);
    two.open(&second[2..])?;
    let found = count(|place| opens(place, 0, &first))?;
    ensure!(found == 0, "the key is still there, {found} times");
    Ok(())
}
