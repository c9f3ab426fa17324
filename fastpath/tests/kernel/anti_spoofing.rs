//! Tests the anti-spoofing rules frame by frame.
//!
//! ```text
//!  attacker: eth0 10.32.0.1, 0a:58:0a:20:00:01 -- wv.. \
//!                                                       weft (host)
//!  victim:   eth0 10.32.0.2, 0a:58:0a:20:00:02 -- wv.. /
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use weft_fastpath::{HostRules, LocalPorts, MacAddr, SpoofCheck};

use crate::filter::{ip, run};
use crate::firewall::dropped_at_ports;
use crate::masquerade::converge;
use crate::packet::Tap;
use crate::world::{Namespace, attach, desired_with, fastpath, host, host_veth, link};

const SOON: Duration = Duration::from_secs(20);
const NEVER: Duration = Duration::from_millis(150);
const OWN: [u8; 6] = [0x0a, 0x58, 10, 32, 0, 1];
const VICTIM: [u8; 6] = [0x0a, 0x58, 10, 32, 0, 2];
const BROADCAST: [u8; 6] = [0xff; 6];
const ME: [u8; 4] = [10, 32, 0, 1];
const YOU: [u8; 4] = [10, 32, 0, 2];

fn spoof_check(last: u8, more: &[&str]) -> SpoofCheck {
    let address = std::net::Ipv4Addr::new(10, 32, 0, last);
    let addresses: BTreeSet<IpAddr> = more
        .iter()
        .map(|text| ip(text))
        .chain([IpAddr::V4(address)])
        .collect();
    SpoofCheck {
        mac: MacAddr::from_ip(address),
        addresses,
    }
}

fn policy() -> HostRules {
    let spoof_checks = [
        (host_veth("c1"), spoof_check(1, &["fd00::1"])),
        (host_veth("c2"), spoof_check(2, &[])),
    ];
    HostRules {
        spoof_checks: BTreeMap::from(spoof_checks),
        ..HostRules::default()
    }
}

struct World {
    host: Namespace,
    attacker: Namespace,
    victim: Namespace,
}

impl World {
    fn new() -> Self {
        let host = host(&desired_with(&["c1", "c2"]));
        let (attacker, victim) = (Namespace::new(), Namespace::new());
        attach(&host, &attacker, &link("c1", 1)).unwrap();
        attach(&host, &victim, &link("c2", 2)).unwrap();
        Self {
            host,
            attacker,
            victim,
        }
    }

    /// Whether a frame of the attacker gets to the victim.
    fn passes(&self, frame: &[u8], wait: Duration) -> bool {
        let mut inside = Tap::open(&self.victim, "eth0", wait);
        Tap::open(&self.attacker, "eth0", NEVER)
            .send(frame)
            .unwrap();
        // A packet socket strips the VLAN tag.
        let untagged = if frame[12..14] == [0x81, 0] {
            [&frame[..12], &frame[16..]].concat()
        } else {
            frame.to_vec()
        };
        std::iter::from_fn(|| inside.next().map(|found| found == untagged)).any(|same| same)
    }

    fn dropped(&self) -> BTreeMap<String, u64> {
        dropped_at_ports(&self.host)
    }
}

/// Builds a frame without padding, which `br_netfilter` would trim.
fn ethernet(to: [u8; 6], from: [u8; 6], ethertype: u16, content: &[u8]) -> Vec<u8> {
    [&to[..], &from, &ethertype.to_be_bytes(), content].concat()
}

fn sum(bytes: &[u8]) -> u16 {
    let mut sum: u32 = bytes
        .chunks(2)
        .map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1]))
        .sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !u16::try_from(sum).unwrap()
}

/// Builds a UDP datagram over IPv4, with `options` words of NOP options in the IP header.
fn udp4(mac: [u8; 6], from: [u8; 4], to: [u8; 4], ports: (u16, u16), options: u8) -> Vec<u8> {
    let length = 20 + u16::from(options) * 4 + 12;
    let mut header = vec![0x45 + options, 0];
    header.extend(length.to_be_bytes());
    header.extend([0, 0, 0, 0, 64, 17, 0, 0]);
    header.extend(from);
    header.extend(to);
    header.extend(vec![1; usize::from(options) * 4]);
    let check = sum(&header).to_be_bytes();
    header[10..12].copy_from_slice(&check);
    header.extend(ports.0.to_be_bytes());
    header.extend(ports.1.to_be_bytes());
    header.extend([0, 12, 0, 0, 1, 2, 3, 4]);
    ethernet(BROADCAST, mac, 0x0800, &header)
}

/// Builds an IGMP query from the attacker's own address.
fn igmp_query() -> Vec<u8> {
    let mut header = [
        &[0x45, 0, 0, 28, 0, 0, 0, 0, 1, 2, 0, 0][..],
        &ME,
        &[224, 0, 0, 1],
    ]
    .concat();
    let check = sum(&header).to_be_bytes();
    header[10..12].copy_from_slice(&check);
    header.extend([0x11, 100, 0xee, 0x9b, 0, 0, 0, 0]);
    ethernet([1, 0, 0x5e, 0, 0, 1], OWN, 0x0800, &header)
}

/// Builds an ARP packet. `form` holds the hardware and protocol types and lengths.
fn arp(mac: [u8; 6], form: [u8; 6], sender: ([u8; 6], [u8; 4]), kind: u8) -> Vec<u8> {
    let content = [&form[..], &[0, kind], &sender.0, &sender.1, &[0; 6], &YOU].concat();
    ethernet(BROADCAST, mac, 0x0806, &content)
}

/// Builds an IPv6 packet. With `behind`, a destination options header precedes the payload.
fn ipv6(from: &str, next: u8, content: &[u8], behind: bool) -> Vec<u8> {
    let IpAddr::V6(from) = ip(from) else {
        panic!("not IPv6")
    };
    let IpAddr::V6(to) = ip("ff02::1") else {
        panic!("not IPv6")
    };
    let extension: &[u8] = if behind {
        &[next, 0, 1, 4, 0, 0, 0, 0]
    } else {
        &[]
    };
    let length = u16::try_from(extension.len() + content.len()).unwrap();
    let mut packet = vec![0x60, 0, 0, 0];
    packet.extend(length.to_be_bytes());
    packet.extend([if behind { 60 } else { next }, 255]);
    packet.extend(from.octets());
    packet.extend(to.octets());
    packet.extend(extension);
    packet.extend(content);
    ethernet([0x33, 0x33, 0, 0, 0, 1], OWN, 0x86dd, &packet)
}

/// The attacker's link-local address.
const LINK: &str = "fe80::858:aff:fe20:1";
const NEIGHBOUR: &str = "spoofed-ndp";

/// A neighbour solicitation (135) or advertisement (136) about an address, with an option for each
/// MAC address.
fn neighbour(kind: u8, target: &str, macs: &[[u8; 6]]) -> Vec<u8> {
    let IpAddr::V6(target) = ip(target) else {
        panic!("not IPv6")
    };
    let options = macs
        .iter()
        .flat_map(|mac| [&[kind - 134, 1][..], mac].concat());
    [kind, 0, 0, 0, 0x20, 0, 0, 0]
        .into_iter()
        .chain(target.octets())
        .chain(options)
        .collect()
}

const ARP_FORM: [u8; 6] = [0, 1, 8, 0, 6, 4];
const UDP6_TO_CLIENT: [u8; 12] = [9, 9, 2, 34, 0, 12, 0, 0, 1, 2, 3, 4];
const UDP6_FROM_SERVER: [u8; 12] = [2, 35, 9, 9, 0, 12, 0, 0, 1, 2, 3, 4];

/// Returns frames that a container may send.
fn honest() -> Vec<(&'static str, Vec<u8>)> {
    vec![
        ("UDP", udp4(OWN, ME, YOU, (5000, 5000), 0)),
        ("UDP with options", udp4(OWN, ME, YOU, (5000, 5000), 1)),
        ("ARP request", arp(OWN, ARP_FORM, (OWN, ME), 1)),
        ("ARP reply", arp(OWN, ARP_FORM, (OWN, ME), 2)),
        ("ARP probe", arp(OWN, ARP_FORM, (OWN, [0; 4]), 1)),
        (
            "neighbour solicitation",
            ipv6(LINK, 58, &neighbour(135, "fd00::2", &[OWN]), false),
        ),
        (
            "neighbour solicitation without a MAC",
            ipv6("fd00::1", 58, &neighbour(135, "fd00::2", &[]), false),
        ),
        (
            "neighbour advertisement",
            ipv6("fd00::1", 58, &neighbour(136, "fd00::1", &[OWN]), false),
        ),
        (
            "neighbour advertisement of the link",
            ipv6(LINK, 58, &neighbour(136, LINK, &[OWN]), false),
        ),
        (
            "duplicate address detection",
            ipv6("::", 58, &neighbour(135, "fd00::1", &[]), false),
        ),
        ("its IPv6 address", ipv6("fd00::1", 58, &[128; 24], false)),
    ]
}

/// Returns frames that a container may not send, each with its drop reason.
fn attacks() -> Vec<(&'static str, Vec<u8>)> {
    vec![
        ("spoofed-mac", udp4(VICTIM, ME, YOU, (5000, 5000), 0)),
        ("spoofed-mac", arp(VICTIM, ARP_FORM, (OWN, ME), 1)),
        ("spoofed-ipv4", udp4(OWN, YOU, ME, (5000, 5000), 0)),
        ("spoofed-ipv4", udp4(OWN, [0; 4], [255; 4], (68, 67), 0)),
        ("rogue-dhcp", udp4(OWN, ME, [255; 4], (67, 68), 0)),
        ("rogue-dhcp", udp4(OWN, ME, [255; 4], (4000, 68), 1)),
        ("spoofed-arp", arp(OWN, ARP_FORM, (OWN, YOU), 2)),
        ("spoofed-arp", arp(OWN, ARP_FORM, (VICTIM, ME), 2)),
        ("spoofed-arp", arp(OWN, ARP_FORM, (VICTIM, [0; 4]), 1)),
        ("spoofed-arp", arp(OWN, [0, 6, 8, 0, 6, 4], (OWN, ME), 1)),
        (
            "not-ip",
            ethernet(BROADCAST, OWN, 0x88b5, b"a probe of weft"),
        ),
        (
            "not-ip",
            ethernet(
                BROADCAST,
                OWN,
                0x8100,
                &[&[0, 5, 8, 0][..], &[0; 40]].concat(),
            ),
        ),
        ("rogue-router", ipv6(LINK, 58, &[134; 16], false)),
        ("rogue-router", ipv6(LINK, 58, &[134; 16], true)),
        ("rogue-querier", igmp_query()),
        ("rogue-querier", ipv6(LINK, 58, &[130; 28], true)),
        ("icmp-redirect", ipv6(LINK, 58, &[137; 40], false)),
        ("rogue-dhcpv6", ipv6(LINK, 17, &UDP6_TO_CLIENT, false)),
        ("rogue-dhcpv6", ipv6(LINK, 17, &UDP6_FROM_SERVER, false)),
        ("spoofed-ipv6", ipv6("fd00::2", 58, &[128; 24], false)),
        ("spoofed-ipv6", ipv6("fe80::1", 58, &[128; 24], false)),
        ("spoofed-ipv6", ipv6("::", 58, &[128; 24], false)),
        (
            "spoofed-ipv6",
            ipv6("::", 58, &neighbour(136, "fd00::1", &[OWN]), false),
        ),
        (
            NEIGHBOUR,
            ipv6("fd00::1", 58, &neighbour(136, "fd00::2", &[OWN]), false),
        ),
        (
            NEIGHBOUR,
            ipv6("fd00::1", 58, &neighbour(136, "fd00::2", &[OWN]), true),
        ),
        (
            NEIGHBOUR,
            ipv6("fd00::1", 58, &neighbour(136, "fd00::1", &[VICTIM]), false),
        ),
        (
            NEIGHBOUR,
            ipv6(
                "fd00::1",
                58,
                &neighbour(136, "fd00::1", &[OWN, VICTIM]),
                false,
            ),
        ),
        (
            NEIGHBOUR,
            ipv6("fd00::1", 58, &neighbour(135, "fd00::2", &[VICTIM]), false),
        ),
    ]
}

#[test]
fn legitimate_frames_pass_and_each_attack_is_dropped_and_counted() {
    let world = World::new();
    for (what, frame) in attacks().into_iter().chain(honest()) {
        assert!(
            world.passes(&frame, SOON),
            "without a spoof check everything passes: {what}"
        );
    }
    assert_eq!(
        converge(&world.host, &policy()),
        ["create the rules for frames: the table is missing"]
    );
    for (what, frame) in honest() {
        assert!(world.passes(&frame, SOON), "{what}");
    }
    for (reason, frame) in attacks() {
        let before = world.dropped();
        assert!(!world.passes(&frame, NEVER), "{reason}: {frame:02x?}");
        let (before, after) = (
            before.get(reason).copied().unwrap_or_default(),
            world.dropped()[reason],
        );
        assert!(after > before, "not counted as {reason}: {frame:02x?}");
    }
}

/// Enables or disables the bridge's learning from link-local frames.
fn learn_from_link_local(world: &World, on: bool) {
    let word = if on { "0" } else { "1" };
    world.host.run(|| {
        run(
            "ip",
            &format!("link set weft type bridge no_linklocal_learn {word}"),
        )
    });
}

#[test]
fn a_frame_that_no_bridge_passes_on_does_not_take_over_another_mac() {
    let world = World::new();
    // Frames with the victim's source address: 802.1X, which skips `prerouting`, and LLDP.
    let frames = [(3, 0x888e), (0x0e, 0x88cc)].map(|(last, ethertype)| {
        ethernet([0x01, 0x80, 0xc2, 0, 0, last], VICTIM, ethertype, &[0; 46])
    });
    let behind = || {
        let shown = world.host.run(|| run("bridge", "fdb show br weft"));
        let line = shown
            .lines()
            .find(|line| line.starts_with("0a:58:0a:20:00:02") && !line.contains("self"));
        line.and_then(|line| line.split(' ').nth(2))
            .map(str::to_owned)
    };
    let say_hello = || {
        let hello = ethernet(
            BROADCAST,
            VICTIM,
            0x0806,
            &[&ARP_FORM[..], &[0, 1], &VICTIM, &YOU, &[0; 10]].concat(),
        );
        let mut inside = Tap::open(&world.attacker, "eth0", SOON);
        Tap::open(&world.victim, "eth0", NEVER)
            .send(&hello)
            .unwrap();
        assert!(std::iter::from_fn(|| inside.next().map(|found| found == hello)).any(|same| same));
    };
    // Returns the port on which the bridge has the victim's MAC address after an attack.
    let attacked = |frame: &[u8]| {
        say_hello();
        Tap::open(&world.attacker, "eth0", NEVER)
            .send(frame)
            .unwrap();
        // This frame is a barrier: once it has passed, so has the attack. It causes no reply from
        // the victim.
        assert!(world.passes(&honest()[5].1, SOON));
        behind()
    };
    learn_from_link_local(&world, true);
    for frame in &frames {
        // The victim's kernel may send a frame in between, which moves the entry back.
        let taken = (0..20).any(|_| attacked(frame) == Some(host_veth("c1")));
        assert!(
            taken,
            "a bridge with default settings is fooled: {frame:02x?}"
        );
    }
    assert_eq!(
        world
            .host
            .block_on(|| async {
                fastpath()
                    .converge(&desired_with(&["c1", "c2"]))
                    .await
                    .unwrap()
                    .changes
            })
            .lines(),
        ["weft: learning from link-local frames off"]
    );
    assert_eq!(
        attacked(&frames[0]),
        Some(host_veth("c2")),
        "without a spoof check"
    );
    converge(&world.host, &policy());
    for frame in frames.iter().cycle().take(6) {
        assert_eq!(
            attacked(frame),
            Some(host_veth("c2")),
            "with a spoof check: {frame:02x?}"
        );
    }
}

#[test]
fn another_port_adds_only_elements_and_unchecked_ports_are_free() {
    let world = World::new();
    let mut one = policy();
    one.spoof_checks.remove(&host_veth("c1"));
    converge(&world.host, &one);
    let forged = udp4(OWN, YOU, ME, (5000, 5000), 0);
    assert!(world.passes(&forged, SOON), "its port has no spoof check");
    let rules = || {
        world.host.run(|| {
            run(
                "nft",
                "-a -s list chain bridge weft_latch-weft ports/verify_ip",
            )
        })
    };
    let before = rules();
    let changes = converge(&world.host, &policy());
    assert_eq!(changes.len(), 7, "{changes:?}");
    assert_eq!(rules(), before);
    assert!(!world.passes(&forged, NEVER));
    assert_eq!(converge(&world.host, &policy()), Vec::<String>::new());
    assert_eq!(converge(&world.host, &one).len(), 7);
    assert!(world.passes(&forged, SOON));
}

#[test]
fn the_shortcut_lets_nothing_through_that_the_other_rules_drop() {
    const DEVICE: [u8; 6] = [0x06, 0x77, 1, 2, 3, 4];
    let world = World::new();
    let mut rules = HostRules {
        local_ports: Some(LocalPorts::default()),
        ..policy()
    };
    converge(&world.host, &rules);
    let frame = |to: [u8; 6], from, address, ports| {
        [&to[..], &udp4(from, address, YOU, ports, 0)[6..]].concat()
    };
    assert!(world.passes(&frame(VICTIM, OWN, ME, (5000, 5000)), SOON));
    let is_dropped = |frame: Vec<u8>, why: &str| {
        let before = world.dropped().get(why).copied().unwrap_or_default();
        assert!(
            !world.passes(&frame, NEVER) && world.dropped()[why] > before,
            "{why}"
        );
    };
    is_dropped(
        frame(VICTIM, OWN, [10, 32, 0, 9], (5000, 5000)),
        "spoofed-ipv4",
    );
    is_dropped(
        frame(VICTIM, [0x0a, 0x58, 10, 32, 0, 9], ME, (5000, 5000)),
        "spoofed-mac",
    );
    is_dropped(frame(VICTIM, OWN, ME, (67, 5000)), "rogue-dhcp");
    is_dropped(frame(DEVICE, OWN, ME, (5000, 5000)), "to-vxlan-mac");
    rules.spoof_checks.insert(
        host_veth("c1"),
        SpoofCheck {
            mac: MacAddr::new(DEVICE),
            ..spoof_check(1, &[])
        },
    );
    converge(&world.host, &rules);
    is_dropped(frame(VICTIM, DEVICE, ME, (5000, 5000)), "from-vxlan-mac");
}

#[test]
fn nft_can_list_the_anti_spoofing_rules_and_teardown_removes_them() {
    let world = World::new();
    converge(&world.host, &policy());
    let shown = world
        .host
        .run(|| run("nft", "list table bridge weft_latch-weft"));
    for line in [
        "iifname . ether saddr != @ports/macs counter packets",
        "type ifname . ether_addr . ipv4_addr",
        "iifname . ether saddr . ip saddr @ports/addresses4 goto ports/verify_ip",
        "iifname @ports/ports goto ports/verify comment \"port with a spoof check\"",
        "th sport 67 meta l4proto udp counter packets",
    ] {
        assert!(shown.contains(line), "{line} is not in {shown}");
    }
    world
        .host
        .run(|| run("nft", "flush chain bridge weft_latch-weft ports/verify_arp"));
    assert_eq!(
        converge(&world.host, &policy()),
        ["rules for frames: rewrite ports/verify_arp"]
    );
    let done = world
        .host
        .block_on(|| async { fastpath().teardown().await });
    assert!(
        done.removed
            .contains(&"nftables table bridge weft_latch-weft".to_owned()),
        "{done:?}"
    );
    assert_eq!(world.host.run(|| run("nft", "list ruleset")), "");
}
