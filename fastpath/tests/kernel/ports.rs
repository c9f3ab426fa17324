//! Tests the limits for local ports, and that containers cannot use the MAC addresses of VXLAN
//! devices.
//!
//! ```text
//! c0 eth0 -- weft (host 1) == VXLAN == weft (host 2) -- eth0 c1
//! ```

use std::time::Duration;

use tokio::time::timeout;
use weft_fastpath::{
    HostRules, LocalPorts, MacAddr, PortLimits, ProbeDatapath, ProbeEvent, Underlay,
};

use crate::firewall::dropped_at_ports;
use crate::masquerade::converge;
use crate::mesh::{Mesh, device, mesh, name};
use crate::packet::{Tap, arp_request};
use crate::probe::open_prober;
use crate::vxlan::containers;
use crate::world::{Namespace, fastpath};

const SOON: Duration = Duration::from_secs(20);
const SHORT: Duration = Duration::from_millis(300);

fn limited(arp: u32, macs: u32) -> (Mesh, Vec<Namespace>) {
    let mesh = mesh(2, Underlay::V4);
    let containers = containers(&mesh);
    let policy = HostRules {
        local_ports: Some(LocalPorts {
            limits: PortLimits {
                arp,
                macs,
                ..PortLimits::default()
            },
            ..LocalPorts::default()
        }),
        ..HostRules::default()
    };
    assert_eq!(
        converge(&mesh.hosts[0], &policy)[0],
        "create the rules for frames: the table is missing"
    );
    assert_eq!(converge(&mesh.hosts[0], &policy), Vec::<String>::new());
    (mesh, containers)
}

fn dropped(mesh: &Mesh, reason: &str) -> u64 {
    dropped_at_ports(&mesh.hosts[0])[reason]
}

/// Sends frames from the first container and counts those that reach the second.
fn arrive(containers: &[Namespace], frames: impl Iterator<Item = Vec<u8>>) -> usize {
    let mut inside = Tap::open(&containers[1], "eth0", SHORT);
    let sender = Tap::open(&containers[0], "eth0", SHORT);
    let sent: Vec<Vec<u8>> = frames.collect();
    for frame in &sent {
        sender.send(frame).unwrap();
    }
    std::iter::from_fn(|| {
        inside
            .next()
            .map(|frame| sent.iter().any(|sent| sent == frame))
    })
    .filter(|ours| *ours)
    .count()
}

#[test]
fn an_arp_storm_is_rate_limited_and_unicast_is_not() {
    let (mesh, containers) = limited(10, 128);
    let own = MacAddr::from_ip([10, 32, 0, 1].into()).octets();
    let broadcast = arp_request(own, [10, 32, 0, 1], [10, 32, 0, 200]);
    let arrived = arrive(&containers, std::iter::repeat_n(broadcast.clone(), 1000));
    assert!(
        (90..=150).contains(&arrived),
        "{arrived} of 1,000 broadcasts"
    );
    assert!(dropped(&mesh, "arp-limit") >= 850);
    let mut unicast = broadcast;
    unicast[..6].copy_from_slice(&MacAddr::from_ip([10, 32, 0, 2].into()).octets());
    assert_eq!(arrive(&containers, std::iter::repeat_n(unicast, 200)), 200);
}

#[test]
fn the_number_of_source_macs_of_a_port_is_limited() {
    let (mesh, containers) = limited(10_000, 20);
    let frame = |last: usize| {
        let [high, low] = u16::try_from(last).unwrap().to_be_bytes();
        arp_request(
            [2, 0, 0, 0, high, low],
            [10, 32, high, low],
            [10, 32, 0, 200],
        )
    };
    let arrived = arrive(&containers, (0..1000).map(frame));
    assert!(
        (18..=21).contains(&arrived),
        "frames from {arrived} addresses"
    );
    assert!(dropped(&mesh, "mac-limit") >= 970);
    let learned = mesh.hosts[0].block_on(|| async { fastpath().entries.learned().await.unwrap() });
    assert!(learned.len() <= 22, "{learned:?}");
    assert_eq!(
        arrive(&containers, std::iter::repeat_n(frame(0), 100)),
        100,
        "a known address goes on"
    );
}

#[test]
fn no_container_sends_from_or_to_the_address_of_a_vxlan_device() {
    let (mesh, containers) = limited(100, 128);
    mesh.hosts[0].block_on(|| async {
        let attacker = Tap::open(&containers[0], "eth0", SHORT);
        let mut prober = open_prober(None);
        // Spoof the peer's bridge, to forge a reply to a probe that was never sent.
        let mut forged = arp_request(MacAddr::from_peer(name(2)).octets(), [192, 0, 0, 8], [0; 4]);
        forged[..6].copy_from_slice(&device(1).octets());
        forged[21] = 2;
        attacker.send(&forged).unwrap();
        timeout(SHORT, prober.recv())
            .await
            .expect_err("a forged answer");
        // Spoof the peer's VXLAN device, which would divert probes to this container.
        attacker
            .send(&arp_request(
                device(2).octets(),
                [10, 32, 0, 1],
                [10, 32, 0, 9],
            ))
            .unwrap();
        prober.send(device(2), 1450, ProbeDatapath::Vxlan);
        assert_eq!(
            timeout(SOON, prober.recv()).await.expect("an answer"),
            ProbeEvent::Reply(device(2))
        );
    });
    assert_eq!(dropped(&mesh, "to-vxlan-mac"), 1);
    assert_eq!(dropped(&mesh, "from-vxlan-mac"), 1);
}
