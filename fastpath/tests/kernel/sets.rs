//! A set of any type changes from any elements to any others, in the real kernel.
//!
//! `WEFT_SEED` is the first seed, and `WEFT_SEEDS` their number. The test compares what the kernel
//! lists, and sends no packets.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use proptest::prelude::RngExt;
use proptest::test_runner::{RngAlgorithm, TestRng};
use weft_nftables::{
    Chain, Connection, Element, Family, IpVersion, Key, NatMap, Set, Table, TableChange, TableId,
    Translation,
};

use crate::filter::run;
use crate::world::Namespace;

const CHANGES: usize = 12;
/// Few values, so that consecutive sets overlap. The last stands for the highest of its type.
const VALUES: u16 = 12;
const CHAINS: [&str; 2] = ["first", "second"];

fn address(version: IpVersion, value: u16) -> IpAddr {
    let is_highest = value == VALUES - 1;
    match version {
        IpVersion::V4 if is_highest => Ipv4Addr::BROADCAST.into(),
        IpVersion::V6 if is_highest => Ipv6Addr::from_bits(u128::MAX).into(),
        IpVersion::V4 => Ipv4Addr::from_bits(value.into()).into(),
        IpVersion::V6 => Ipv6Addr::from_bits(value.into()).into(),
    }
}

fn port(value: u16) -> u16 {
    if value == VALUES - 1 { u16::MAX } else { value }
}

/// Returns the element of a plain set that stands for a value.
fn element(key: Key, value: u16) -> Element {
    let [_, byte] = value.to_be_bytes();
    let name = format!("veth{}", value % 3).into();
    let mac = [2, 0, 0, 0, 0, byte];
    let four = Ipv4Addr::from_bits(value.into());
    let six = Ipv6Addr::from_bits(value.into());
    match key {
        Key::Ipv4 => Element::Address(address(IpVersion::V4, value)),
        Key::Ipv6 | Key::NdpTarget => Element::Address(address(IpVersion::V6, value)),
        Key::Interface => Element::Interface(format!("veth{value}").into()),
        Key::Port => Element::Port(port(value)),
        Key::Protocol => Element::Protocol(byte),
        Key::Mark => Element::Mark(value.into()),
        Key::Mac => Element::Mac(mac),
        Key::Ipv4Pair => Element::Ipv4Pair(four, Ipv4Addr::LOCALHOST),
        Key::Ipv6Pair => Element::Ipv6Pair(six, Ipv6Addr::LOCALHOST),
        Key::InterfaceMac | Key::InterfaceNdpMac => Element::InterfaceMac(name, mac),
        Key::InterfaceIpv4 => Element::InterfaceAddress(name, four.into()),
        Key::InterfaceIpv6 | Key::InterfaceNdpTarget => Element::InterfaceAddress(name, six.into()),
        Key::InterfaceMacIpv4 => Element::InterfaceMacIpv4(name, mac, four),
        Key::InterfaceMark => Element::InterfaceMark(name, value.into()),
        Key::AddressMark(version) => Element::AddressMark(address(version, value), 1),
        Key::Connection(version) => {
            let end = SocketAddr::new(address(version, value), port(value));
            Element::Connection(6, end, end)
        }
        Key::Ipv4Mac | Key::Nat(_) | Key::Other => unreachable!("{key:?} is for no plain set"),
    }
}

fn values(random: &mut TestRng) -> Vec<u16> {
    let share = random.random_range(0.0..1.0);
    (0..VALUES).filter(|_| random.random_bool(share)).collect()
}

/// Draws inclusive ranges that neither overlap nor touch.
fn ranges<T>(random: &mut TestRng, value: impl Fn(u16) -> T) -> Vec<(T, T)> {
    let values = values(random);
    let runs = values.chunk_by(|before, next| before + 1 == *next);
    runs.map(|run| (value(run[0]), value(run[run.len() - 1])))
        .collect()
}

fn interval_sets(random: &mut TestRng) -> Vec<Set> {
    let mut sets = vec![Set::port_ranges(&ranges(random, port))];
    for version in [IpVersion::V4, IpVersion::V6] {
        let ranges = ranges(random, |value| address(version, value));
        sets.push(Set::ranges(version.key(), &ranges));
    }
    sets
}

fn plain_sets(random: &mut TestRng) -> Vec<Set> {
    let keys = [
        Key::Ipv4,
        Key::Ipv6,
        Key::Interface,
        Key::Port,
        Key::Protocol,
        Key::Mark,
        Key::Mac,
        Key::Ipv4Pair,
        Key::Ipv6Pair,
        Key::InterfaceMac,
        Key::InterfaceIpv4,
        Key::InterfaceIpv6,
        Key::InterfaceMacIpv4,
        Key::InterfaceMark,
        Key::NdpTarget,
        Key::InterfaceNdpTarget,
        Key::InterfaceNdpMac,
        Key::AddressMark(IpVersion::V4),
        Key::AddressMark(IpVersion::V6),
        Key::Connection(IpVersion::V4),
        Key::Connection(IpVersion::V6),
    ];
    let set = |key| {
        let elements = values(random).into_iter().map(|value| element(key, value));
        Set::new(key, elements.collect())
    };
    keys.map(set).into()
}

/// Draws the keys of a map, each with one of two values, so that a key may return with the other.
fn entries(random: &mut TestRng) -> impl Iterator<Item = (u16, u8)> {
    let keys = values(random).into_iter();
    keys.map(|key| (key, random.random_range(0..2)))
}

fn maps(random: &mut TestRng) -> Vec<Set> {
    let chain = |choice: u8| CHAINS[usize::from(choice)].into();
    let by_mark = entries(random).map(|(key, to)| Element::MarkChain(key.into(), chain(to)));
    let mut maps = vec![Set::chains(Key::Mark, by_mark.collect())];
    for version in [IpVersion::V4, IpVersion::V6] {
        let jump = |(key, to)| Element::Chain(address(version, key), chain(to));
        maps.push(Set::chains(
            version.key(),
            entries(random).map(jump).collect(),
        ));
    }
    let next_mac =
        |(key, to): (u16, u8)| Element::NextMac(Ipv4Addr::from_bits(key.into()), [2; 6], [to; 6]);
    maps.push(Set::next_macs(entries(random).map(next_mac).collect()));
    for map in NatMap::ALL {
        maps.push(map.with(entries(random).map(|(key, to)| Translation {
            protocol: 6,
            port: port(key),
            address: map.by_address.then(|| address(map.version, key)),
            to: SocketAddr::new(address(map.version, to.into()), 80),
        })));
    }
    maps
}

fn table_of(sets: impl IntoIterator<Item = Set>) -> Table {
    let mut table = Table::default();
    for name in CHAINS {
        table.add_chain(name, Chain::default());
    }
    for (number, set) in sets.into_iter().enumerate() {
        table.add_set(format!("set{number}"), set);
    }
    table
}

/// Changes the table, and checks that the kernel then has it, and was not given a new one.
fn change_to(connection: &mut Connection, desired: &Table, seed: u64) {
    let before = connection.observe().unwrap().1.table;
    let story = || format!("seed {seed}: from {before:?} to {desired:?}");
    let changes = connection
        .converge(|found| Table::plan_parts(Some(desired), found, "table", ""))
        .unwrap_or_else(|error| panic!("{}: {error}", story()));
    let is_replacement = |change| matches!(change, &TableChange::Replace { .. });
    assert!(!changes.iter().any(is_replacement), "{}", story());
    let found = connection.observe().unwrap().1.table;
    assert_eq!(found.as_ref(), Some(desired), "{}", story());
}

fn for_each_seed(test: impl Fn(&mut Connection, &mut TestRng, u64) + Sync) {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first: u64 = number("WEFT_SEED", 1);
    for seed in first..first + number("WEFT_SEEDS", 4) {
        Namespace::new().run(|| {
            let mut connection = Connection::open(TableId {
                family: Family::Inet,
                name: "sets".to_owned(),
                what: "table",
            });
            let bytes = seed.to_le_bytes().repeat(4);
            let mut random = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
            test(&mut connection, &mut random, seed);
        });
    }
}

#[test]
fn a_set_of_any_type_changes_to_any_other_elements() {
    for_each_seed(|connection, random, seed| {
        for _ in 0..CHANGES {
            let sets = [interval_sets, plain_sets, maps].map(|draw| draw(random));
            change_to(connection, &table_of(sets.concat()), seed);
        }
    });
}

/// A host's saved ruleset can have copies of Weft's tables, and `nft` writes other bounds.
#[test]
fn intervals_that_nft_has_written_change_too() {
    for_each_seed(|connection, random, seed| {
        change_to(connection, &table_of(interval_sets(random)), seed);
        for _ in 0..CHANGES {
            // These touch each other.
            let ports = values(random).into_iter().map(|value| value.to_string());
            let ports = Vec::from_iter(ports.chain(["100-200".to_owned()])).join(",");
            let set = "inet sets set0";
            run(
                "nft",
                &format!("flush set {set}; add element {set} {{ {ports} }}"),
            );
            change_to(connection, &table_of(interval_sets(random)), seed);
        }
    });
}

/// The bounds then take several messages.
#[test]
fn thousands_of_intervals_are_split_at_once() {
    let ports = |ranges: &[(u16, u16)]| {
        let shifted = |by| {
            ranges
                .iter()
                .map(move |(first, last)| (first + by, last + by))
        };
        let all = Vec::from_iter((1..2000).map(|tens| tens * 10).flat_map(shifted));
        table_of([Set::port_ranges(&all)])
    };
    for_each_seed(|connection, _, seed| {
        for ranges in [&[(0, 5)][..], &[(0, 1), (4, 5)], &[(1, 4)]] {
            change_to(connection, &ports(ranges), seed);
        }
    });
}
