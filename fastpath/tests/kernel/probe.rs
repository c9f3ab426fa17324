//! Tests the probes that a peer's kernel answers without a router.

use std::time::Duration;

use tokio::time::timeout;
use weft_fastpath::{BridgeName, ProbeDatapath, ProbeEvent, Prober, Underlay};

use crate::filter::run;
use crate::mesh::{device, mesh, wants};
use crate::packet::Tap;
use crate::vxlan::containers;
use crate::world::{desired_state, fastpath, host};

const SOON: Duration = Duration::from_secs(20);
const NEVER: Duration = Duration::from_millis(200);
/// The MTU of the bridges.
const FULL: u16 = 1450;

/// Opens a prober on this host. With a range it can also send native probes.
pub(crate) fn open_prober(range: Option<&str>) -> Prober {
    let mut prober = Prober::new(
        BridgeName::default(),
        range.map(|range| range.parse().unwrap()),
    );
    prober.try_open().unwrap();
    prober
}

#[test]
fn each_kernel_answers_for_itself_and_containers_see_nothing() {
    for underlay in Underlay::ALL {
        let mesh = mesh(3, underlay);
        let containers = containers(&mesh);
        let mut taps: Vec<Tap> = containers
            .iter()
            .map(|container| Tap::open(container, "eth0", NEVER))
            .collect();
        mesh.hosts[0].block_on(|| async {
            let mut prober = open_prober(None);
            for peer in [2, 3, 2] {
                prober.send(device(peer), FULL, ProbeDatapath::Vxlan);
                let answer = timeout(SOON, prober.recv()).await.expect("an answer");
                assert_eq!(answer, ProbeEvent::Reply(device(peer)));
            }
            prober.send(device(2), FULL + 1, ProbeDatapath::Vxlan);
            timeout(NEVER, prober.recv())
                .await
                .expect_err("larger than the bridge takes");
        });
        for tap in &mut taps {
            while let Some(frame) = tap.next() {
                assert!(
                    !frame.windows(4).any(|bytes| bytes == [192, 0, 0, 8]),
                    "a probe in a container"
                );
            }
        }
    }
}

#[test]
fn a_hardened_host_answers_too() {
    let mesh = mesh(2, Underlay::V4);
    mesh.hosts[1].run(|| {
        run("nft", "add table inet strict");
        run(
            "nft",
            "add chain inet strict input { type filter hook input priority 0 ; policy drop ; }",
        );
        run("nft", "add rule inet strict input udp dport 6784 accept");
        for (file, value) in [
            ("ipv6/conf/all/disable_ipv6", "1"),
            ("ipv4/conf/all/rp_filter", "1"),
            ("ipv4/conf/all/arp_ignore", "2"),
        ] {
            std::fs::write(format!("/proc/sys/net/{file}"), value).unwrap();
        }
    });
    mesh.hosts[0].block_on(|| async {
        let mut prober = open_prober(None);
        prober.send(device(2), FULL, ProbeDatapath::Vxlan);
        assert_eq!(
            timeout(SOON, prober.recv()).await.expect("an answer"),
            ProbeEvent::Reply(device(2))
        );
    });
}

#[test]
fn a_path_that_takes_only_smaller_packets_is_noticed() {
    let mesh = mesh(2, Underlay::V4);
    // Simulate a PMTU black hole: large packets are dropped without an ICMP error.
    mesh.hosts[1].run(|| {
        run("nft", "add table inet narrow");
        run(
            "nft",
            "add chain inet narrow input { type filter hook input priority -400 ; }",
        );
        run("nft", "add rule inet narrow input udp length > 1400 drop");
    });
    mesh.hosts[0].block_on(|| async {
        let mut prober = open_prober(None);
        prober.send(device(2), FULL, ProbeDatapath::Vxlan);
        timeout(NEVER, prober.recv()).await.expect_err("too large");
        prober.send(device(2), 1300, ProbeDatapath::Vxlan);
        timeout(SOON, prober.recv()).await.expect("small enough");
    });
}

#[test]
fn a_peer_on_another_datapath_can_be_probed_all_the_same() {
    let mesh = mesh(2, Underlay::V4);
    mesh.hosts[0].block_on(|| async {
        let mut desired = wants(1, Underlay::V4, 1..=2);
        desired
            .remotes
            .values_mut()
            .for_each(|remote| remote.uplink = None);
        fastpath().converge(&desired).await.unwrap();
        let mut prober = open_prober(None);
        prober.send(device(2), FULL, ProbeDatapath::Vxlan);
        assert_eq!(
            timeout(SOON, prober.recv()).await.expect("an answer"),
            ProbeEvent::Reply(device(2))
        );
    });
}

#[test]
fn without_a_vxlan_device_there_is_no_socket() {
    let host = host(&desired_state());
    host.block_on(|| async {
        let error = Prober::new(BridgeName::default(), None)
            .try_open()
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            "interface weft-vx: it does not exist (yet)"
        );
    });
}
