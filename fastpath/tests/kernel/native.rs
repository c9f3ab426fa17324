//! Tests native routing on a real kernel: packets pass while VXLAN is blocked, arrive unchanged,
//! and are accepted only from neighbours.

use std::time::Duration;

use nix::ifaddrs::getifaddrs;
use tokio::time::timeout;
use weft_fastpath::{
    Hop, MacAddr, NativeRouting, ProbeDatapath, ProbeEvent, Remote, RemoteId, Underlay,
};

use crate::filter::run;
use crate::mesh::{Mesh, container, device, mesh, remote, wants};
use crate::packet::Tap;
use crate::probe::open_prober;
use crate::vxlan::{containers, udp};
use crate::world::{Namespace, fastpath};

const SOON: Duration = Duration::from_secs(20);
const NEVER: Duration = Duration::from_millis(300);
const RANGE: &str = "10.32.0.0/12";

/// Returns the MAC address of a host's NIC.
fn nic(host: &Namespace) -> MacAddr {
    let found = host.run(|| {
        let mut links = getifaddrs()
            .unwrap()
            .filter(|found| found.interface_name == "u0");
        links.find_map(|found| found.address?.as_link_addr()?.addr())
    });
    MacAddr::new(found.unwrap())
}

fn without_neighbours(number: usize) -> NativeRouting {
    NativeRouting::new("u0".to_owned(), RANGE.parse().unwrap(), device(number))
}

/// Returns the desired state of host `me` with `others` as its neighbours.
fn native(mesh: &Mesh, me: usize, others: &[usize], used: bool) -> NativeRouting {
    let mut native = without_neighbours(me);
    for other in others {
        let (id, remote) = neighbour(mesh, *other, used);
        native.add(id, &remote);
    }
    native
}

fn neighbour(mesh: &Mesh, number: usize, used: bool) -> (RemoteId, Remote) {
    let (id, remote) = remote(Underlay::V4, number);
    let mac = nic(&mesh.hosts[number - 1]);
    (
        id,
        Remote {
            native: Some(Hop { mac, used }),
            ..remote
        },
    )
}

fn converge(mesh: &Mesh, me: usize, native: &NativeRouting) {
    mesh.hosts[me - 1].block_on(|| async {
        fastpath().native.converge(native).await.unwrap();
        assert_eq!(
            fastpath().native.plan(Some(native)).await.unwrap(),
            [],
            "it is read as it was written"
        );
    });
}

/// Drops inbound VXLAN on a host.
fn block_vxlan(host: &Namespace) {
    host.run(|| {
        run("nft", "add table inet strict");
        run(
            "nft",
            "add chain inet strict input { type filter hook input priority 0 ; }",
        );
        run("nft", "add rule inet strict input udp dport 6784 drop");
    });
}

#[test]
fn packets_arrive_without_a_tunnel_exactly_as_they_were_sent() {
    let mesh = mesh(2, Underlay::V4);
    let containers = containers(&mesh);
    let [one, two] = [udp(&containers[0], 1), udp(&containers[1], 2)];
    let mut buffer = vec![0; 2000];
    // Both know each other's MAC address before VXLAN is blocked.
    one.send_to(b"hello", (container(2), 7000)).unwrap();
    two.recv_from(&mut buffer).unwrap();
    two.send_to(b"hello", (container(1), 7000)).unwrap();
    one.recv_from(&mut buffer).unwrap();
    mesh.hosts.iter().for_each(block_vxlan);
    converge(&mesh, 1, &native(&mesh, 1, &[2], true));
    converge(&mesh, 2, &native(&mesh, 2, &[1], false));

    let mut tap = Tap::open(&containers[1], "eth0", NEVER);
    let datagram = vec![7; 1450 - 28];
    one.send_to(&datagram, (container(2), 7000)).unwrap();
    assert_eq!(
        two.recv(&mut buffer).unwrap(),
        datagram.len(),
        "the host that sends decides alone"
    );
    let frame = loop {
        let frame = tap.next().expect("the datagram");
        if frame.len() > 1000 {
            break frame;
        }
    };
    assert_eq!(frame[..6], MacAddr::from_ip(container(2)).octets());
    assert_eq!(frame[6..12], MacAddr::from_ip(container(1)).octets());
    assert_eq!(frame[22], 64, "no router has passed it on");

    two.send_to(&datagram, (container(1), 7000)).unwrap();
    one.recv(&mut buffer)
        .expect_err("the other one uses VXLAN, which is blocked");
    converge(&mesh, 2, &native(&mesh, 2, &[1], true));
    two.send_to(&datagram, (container(1), 7000)).unwrap();
    assert_eq!(one.recv(&mut buffer).unwrap(), datagram.len());
}

#[test]
fn the_kernel_of_a_neighbour_sends_probes_back_and_that_of_a_stranger_does_not() {
    let mesh = mesh(3, Underlay::V4);
    converge(&mesh, 1, &native(&mesh, 1, &[2, 3], false));
    converge(&mesh, 2, &native(&mesh, 2, &[1], false));
    converge(&mesh, 3, &without_neighbours(3));
    mesh.hosts.iter().for_each(block_vxlan);
    mesh.hosts[0].block_on(|| async {
        let mut prober = open_prober(Some(RANGE));
        for size in [1450, 0] {
            prober.send(device(2), size, ProbeDatapath::Native);
            let answer = timeout(SOON, prober.recv()).await.expect("an answer");
            assert_eq!(answer, ProbeEvent::Reflected(device(2)));
        }
        prober.send(device(3), 1450, ProbeDatapath::Native);
        timeout(NEVER, prober.recv())
            .await
            .expect_err("host 3 does not know host 1");
        let mut prober = open_prober(Some("10.32.0.4/30"));
        prober.send(device(2), 1450, ProbeDatapath::Native);
        timeout(NEVER, prober.recv())
            .await
            .expect_err("only probes are sent back");
    });
}

#[test]
fn only_the_nics_of_neighbours_can_reach_containers_and_only_from_addresses_of_containers() {
    let mesh = mesh(3, Underlay::V4);
    let containers = containers(&mesh);
    converge(&mesh, 2, &native(&mesh, 2, &[1], false));
    let mut tap = Tap::open(&containers[1], "eth0", NEVER);
    let nics: Vec<MacAddr> = mesh.hosts.iter().map(nic).collect();
    let taps: Vec<Tap> = mesh
        .hosts
        .iter()
        .map(|host| Tap::open(host, "u0", NEVER))
        .collect();
    let mut arrives = |host: usize, from: [u8; 4], to: [u8; 4]| {
        let ethernet = [&nics[1].octets()[..], &nics[host - 1].octets(), &[8, 0]].concat();
        let mut ip = [
            &[0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0, 0][..],
            &from,
            &to,
            &[1; 8],
        ]
        .concat();
        let sum: u32 = ip[..20]
            .chunks(2)
            .map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1]))
            .sum();
        let sum = u16::try_from((sum & 0xffff) + (sum >> 16)).expect("a short header");
        ip[10..12].copy_from_slice(&(!sum).to_be_bytes());
        taps[host - 1].send(&[ethernet, ip].concat()).unwrap();
        std::iter::from_fn(|| tap.next().map(<[u8]>::to_vec)).any(|frame| frame[26..30] == from)
    };
    assert!(arrives(1, [10, 32, 0, 1], [10, 32, 0, 2]));
    assert!(
        !arrives(3, [10, 32, 0, 1], [10, 32, 0, 2]),
        "another host of the subnet"
    );
    assert!(
        !arrives(1, [192, 0, 2, 1], [10, 32, 0, 2]),
        "what the neighbour itself sends is routed"
    );
}

#[test]
fn a_restart_keeps_the_neighbours_and_what_others_replace_is_found_again() {
    let mesh = mesh(2, Underlay::V4);
    let wanted = native(&mesh, 1, &[2], true);
    converge(&mesh, 1, &wanted);
    let neighbour = nic(&mesh.hosts[1]);
    mesh.hosts[0].block_on(|| async {
        assert_eq!(fastpath().native.neighbours(), [neighbour].into());
        // The rules refer to the sleeve pair by ifindex, which changes when the pair is recreated.
        run("ip", "link del weft-io");
        fastpath()
            .converge(&wants(1, Underlay::V4, 1..=2))
            .await
            .unwrap();
        assert_ne!(fastpath().native.plan(Some(&wanted)).await.unwrap(), []);
        fastpath().native.converge(&wanted).await.unwrap();
        assert_eq!(fastpath().native.plan(Some(&wanted)).await.unwrap(), []);
        assert!(fastpath().native.remove().unwrap() && !fastpath().native.remove().unwrap());
        assert!(fastpath().native.neighbours().is_empty());

        fastpath().native.converge(&wanted).await.unwrap();
        let missing = NativeRouting {
            interface: "u9".to_owned(),
            ..wanted.clone()
        };
        let error = fastpath().native.converge(&missing).await.unwrap_err();
        assert_eq!(error.to_string(), "interface u9: it does not exist");
        assert!(
            fastpath().native.neighbours().is_empty(),
            "no rule may send packets to a NIC that is gone"
        );
        let error = fastpath()
            .native
            .converge(&NativeRouting {
                interface: "lo".to_owned(),
                ..wanted
            })
            .await;
        assert_eq!(
            error.unwrap_err().to_string(),
            "interface lo: it is not an Ethernet interface"
        );
    });
}

#[test]
fn an_update_for_one_peer_has_the_result_of_a_convergence() {
    let mesh = mesh(3, Underlay::V4);
    let stays = neighbour(&mesh, 2, true);
    let states = [(&[][..], false), (&[3], false), (&[3], true), (&[3], false)]
        .map(|(peers, used)| native(&mesh, 1, peers, used));
    let whole = |part: &NativeRouting| {
        let mut whole = part.clone();
        whole.add(stays.0, &stays.1);
        whole
    };
    mesh.hosts[0].block_on(|| async {
        let mut path = fastpath().native;
        path.converge(&whole(&states[0])).await.unwrap();
        for step in states.windows(2) {
            assert!(path.update(&step[0], &step[1]).await.is_some());
            assert_eq!(path.plan(Some(&whole(&step[1]))).await.unwrap(), []);
        }
        run("nft", "flush table netdev weft-weft");
        assert_eq!(path.update(&states[3], &states[2]).await, None);
    });
}
