//! Tests the FDB and neighbour entries for containers on other hosts.
//!
//! ```text
//! c0 -- weft -- weft-vx ====[ underlay ]==== weft-vx -- weft -- c1
//!         +---- weft-sl <-> weft-io ==[ wire, in some tests ]== weft-io <-> weft-sl ----+
//! ```

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};
use weft_fastpath::{
    AddressChange, AddressMonitor, ChangedRemotes, Entry, Error, Fastpath, Fdb, MacAddr, Plan,
    Remote, RemoteId, Underlay, Uplink, UplinkPort,
};

use crate::filter::run;
use crate::mesh::{container, mesh, name, remote, wants};
use crate::packet::{Tap, arp, arp_request};
use crate::vxlan::{containers, udp};
use crate::world::{Namespace, assert_in_time, attach, detach, fastpath, host, host_veth, link};

const SOON: Duration = Duration::from_secs(20);
const SHORT: Duration = Duration::from_millis(300);
/// The interval between pings.
const EVERY: Duration = Duration::from_millis(5);

/// Writes the entries of host 1 for peers that have changed.
async fn change_remotes(fastpath: &Fastpath, changed: &ChangedRemotes) -> Result<(), Error> {
    fastpath
        .entries
        .write(&Fdb::changes_for(changed, MacAddr::from_peer(name(1))))
        .await
}

/// Returns the change in which host 1 moves host 2 from one uplink to another.
fn switch(from: Option<Uplink>, to: Option<Uplink>) -> ChangedRemotes {
    let (id, remote) = remote(Underlay::V4, 2);
    let with = |uplink| {
        Some(Remote {
            uplink,
            ..remote.clone()
        })
    };
    BTreeMap::from([(id, (with(from), with(to)))])
}

fn mac(number: usize) -> MacAddr {
    MacAddr::from_ip(container(number))
}

#[test]
fn one_host_alone_changes_the_datapath_and_no_ping_is_lost_or_doubled() {
    let mesh = mesh(2, Underlay::V4);
    let containers = containers(&mesh);
    let sockets = [udp(&containers[0], 1), udp(&containers[1], 2)];
    let mut from = Tap::open(&mesh.hosts[0], "weft-io", SHORT);
    let to = Tap::open(&mesh.hosts[1], "weft-io", SHORT);
    let stop = AtomicBool::new(false);
    let stop_pinging = AtomicBool::new(false);
    // Wait for the containers' second gratuitous ARP, which is flooded and must not be duplicated
    // by this wire.
    mesh.hosts[0].block_on(|| async { sleep(Duration::from_millis(1300)).await });

    let (answers, by_sleeve) = thread::scope(|scope| {
        let stop = &stop;
        let carrying = scope.spawn(move || {
            let mut carried = 0;
            while !stop.load(Ordering::Relaxed) {
                if let Some(frame) = from.next().filter(|frame| frame[0] & 1 == 0) {
                    to.send(frame).unwrap();
                    carried += 1;
                }
            }
            carried
        });
        scope.spawn(|| echo(&sockets[1], stop));
        let pinging = scope.spawn(|| ping(&sockets[0], &stop_pinging));
        mesh.hosts[0].block_on(|| async {
            let fastpath = fastpath();
            let (vxlan, sleeve) = (Some(Uplink::Fastpath), Some(Uplink::Sleeve));
            for _ in 0..30 {
                sleep(Duration::from_millis(40)).await;
                change_remotes(&fastpath, &switch(vxlan, sleeve))
                    .await
                    .unwrap();
                sleep(Duration::from_millis(40)).await;
                change_remotes(&fastpath, &switch(sleeve, vxlan))
                    .await
                    .unwrap();
            }
            assert_eq!(
                fastpath.plan(&wants(1, Underlay::V4, 1..=2)).await.unwrap(),
                Plan::default()
            );
        });
        // The wire and the echo must outlast the last ping.
        stop_pinging.store(true, Ordering::Relaxed);
        let answers = pinging.join().unwrap();
        stop.store(true, Ordering::Relaxed);
        (answers, carrying.join().unwrap())
    });
    let lost = answers.iter().filter(|count| **count == 0).count();
    let doubled = answers.iter().filter(|count| **count > 1).count();
    println!(
        "{} pings, {lost} lost, {doubled} doubled, {by_sleeve} frames by sleeve",
        answers.len()
    );
    assert!(answers.len() > 100 && by_sleeve > 50);
    assert_eq!((lost, doubled), (0, 0));
}

/// Pings until `stop` is set. Returns the number of replies to each ping.
fn ping(socket: &UdpSocket, stop: &AtomicBool) -> Vec<u32> {
    let mut answers: Vec<u32> = Vec::new();
    let mut buffer = [0; 16];
    let mut hear = |wait: Duration, answers: &mut Vec<u32>| {
        let end = now() + wait;
        while let Some(left) = end
            .checked_duration_since(now())
            .filter(|left| !left.is_zero())
        {
            socket.set_read_timeout(Some(left)).unwrap();
            if socket.recv(&mut buffer).is_ok_and(|length| length == 4) {
                let number = u32::from_be_bytes(buffer[..4].try_into().unwrap());
                answers[number as usize] += 1;
            }
        }
    };
    while !stop.load(Ordering::Relaxed) {
        let number = u32::try_from(answers.len()).unwrap();
        answers.push(0);
        socket
            .send_to(&number.to_be_bytes(), "10.32.0.2:7000")
            .unwrap();
        hear(EVERY, &mut answers);
    }
    hear(SHORT, &mut answers);
    answers
}

fn echo(socket: &UdpSocket, stop: &AtomicBool) {
    let mut buffer = [0; 16];
    while !stop.load(Ordering::Relaxed) {
        if let Ok((length, from)) = socket.recv_from(&mut buffer) {
            socket.send_to(&buffer[..length], from).unwrap();
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "a stopwatch")]
fn now() -> Instant {
    Instant::now()
}

/// Sends a frame from the first container. Returns whether it reaches its host's sleeve, and the
/// second container.
fn seen_by(mesh: &crate::mesh::Mesh, containers: &[Namespace], frame: &[u8]) -> (bool, bool) {
    let mut sleeve = Tap::open(&mesh.hosts[0], "weft-io", SHORT);
    let mut far = Tap::open(&containers[1], "eth0", SHORT);
    Tap::open(&containers[0], "eth0", SHORT)
        .send(frame)
        .unwrap();
    let seen = |tap: &mut Tap| {
        std::iter::from_fn(|| tap.next().map(|found| found == frame)).any(|same| same)
    };
    (seen(&mut sleeve), seen(&mut far))
}

#[test]
fn the_bridge_answers_arp_for_announced_addresses_and_forwards_the_rest() {
    let mesh = mesh(2, Underlay::V4);
    let containers = containers(&mesh);
    let request = |target| arp_request(mac(1).octets(), [10, 32, 0, 1], target);
    let mut inside = Tap::open(&containers[0], "eth0", SHORT);
    assert_eq!(
        seen_by(&mesh, &containers, &request([10, 32, 0, 2])),
        (false, false),
        "it stays on the host"
    );
    let answers: Vec<[u8; 6]> = std::iter::from_fn(|| inside.next().map(arp))
        .flatten()
        .filter(|arp| arp.reply && arp.sender == [10, 32, 0, 2])
        .map(|arp| arp.sender_mac)
        .collect();
    assert_eq!(answers, [mac(2).octets()], "one answer");
    assert_eq!(
        seen_by(&mesh, &containers, &request([10, 32, 0, 1])),
        (true, true),
        "gratuitous ARP"
    );
    assert_eq!(
        seen_by(&mesh, &containers, &request([10, 32, 0, 99])),
        (true, true),
        "an unknown address"
    );
}

#[test]
fn frames_for_a_peer_without_a_datapath_are_not_flooded() {
    let mesh = mesh(2, Underlay::V4);
    let containers = containers(&mesh);
    mesh.hosts[0].block_on(|| async {
        change_remotes(&fastpath(), &switch(Some(Uplink::Fastpath), None))
            .await
            .unwrap();
    });
    let mut frame = arp_request(mac(1).octets(), [10, 32, 0, 1], [10, 32, 0, 99]);
    frame[..6].copy_from_slice(&mac(2).octets());
    assert_eq!(
        seen_by(&mesh, &containers, &frame),
        (true, false),
        "the router drops and counts it"
    );
}

#[test]
fn entries_age_unless_they_are_refreshed_and_then_frames_are_flooded() {
    let mesh = mesh(2, Underlay::V4);
    let containers = containers(&mesh);
    let desired = wants(1, Underlay::V4, 1..=2);
    let mut frame = arp_request(mac(1).octets(), [10, 32, 0, 1], [10, 32, 0, 99]);
    frame[..6].copy_from_slice(&mac(2).octets());
    // The seconds since the last activity of the bridge's entry, and of the VXLAN device's.
    let ages = || -> Vec<u64> {
        let entries = mesh.hosts[0].run(|| run("bridge", "-statistics fdb show dev weft-vx"));
        let ours = entries
            .lines()
            .filter(|line| line.starts_with("0a:58:0a:20:00:02"));
        let times = ours.filter_map(|line| line.split(' ').find_map(|word| word.split_once('/')));
        times
            .map(|(used, updated)| u64::min(used.parse().unwrap(), updated.parse().unwrap()))
            .collect()
    };
    // Refreshing against a short ageing time would be a race, which a busy machine loses.
    mesh.hosts[0].block_on(|| async {
        let fastpath = fastpath();
        sleep(Duration::from_millis(3500)).await;
        assert!(ages().iter().all(|age| *age >= 2), "{:?}", ages());
        let refreshed = tokio::time::Instant::now();
        fastpath.entries.refresh(&desired.fdb()).await.unwrap();
        let ages = ages();
        assert_eq!(ages.len(), 2);
        assert!(
            ages.iter()
                .all(|age| *age <= refreshed.elapsed().as_secs() + 1),
            "{ages:?}"
        );
        assert_eq!(fastpath.plan(&desired).await.unwrap(), Plan::default());
    });
    assert_eq!(
        seen_by(&mesh, &containers, &frame),
        (false, true),
        "by VXLAN only"
    );
    mesh.hosts[0].block_on(|| async {
        run("ip", "link set weft type bridge ageing_time 200"); // in hundredths of a second
        run("ip", "link set weft-vx type vxlan ageing 2");
        for _ in 0..120 {
            sleep(Duration::from_millis(500)).await;
            if ages().is_empty() {
                return;
            }
        }
        panic!("still there: {:?}", ages());
    });
    assert_eq!(seen_by(&mesh, &containers, &frame), (true, true), "flooded");
    let request = arp_request(mac(1).octets(), [10, 32, 0, 1], [10, 32, 0, 2]);
    assert_eq!(
        seen_by(&mesh, &containers, &request),
        (true, true),
        "the bridge no longer answers for it"
    );
}

#[test]
fn a_container_that_moves_here_is_taken_over_and_reported_and_stays() {
    let mesh = mesh(2, Underlay::V4);
    let desired = wants(1, Underlay::V4, 1..=2);
    let here = Namespace::new();
    mesh.hosts[0].block_on(|| async {
        let mut fastpath = fastpath();
        let mut monitor = AddressMonitor::open(&fastpath).unwrap();
        let netlink = here.netlink();
        // Attach a container with the address of the one on host 2.
        weft_fastpath::attach(&mut fastpath, &link("moved", 2), here.descriptor(), netlink)
            .await
            .unwrap();
        let learned = AddressChange::Learned {
            mac: mac(2),
            port: host_veth("moved"),
        };
        assert_eq!(
            timeout(SOON, monitor.next())
                .await
                .expect("reported")
                .unwrap(),
            learned
        );
        assert_eq!(
            fastpath.entries.learned().await.unwrap().get(&mac(2)),
            Some(&host_veth("moved"))
        );
        // A convergence and a refresh with the old desired state must not move the entry back.
        assert_eq!(
            fastpath.converge(&desired).await.unwrap().changes,
            Plan::default()
        );
        fastpath.entries.refresh(&desired.fdb()).await.unwrap();
        assert_eq!(
            fastpath.entries.learned().await.unwrap().get(&mac(2)),
            Some(&host_veth("moved"))
        );
        // Our own FDB entries are not reported.
        let (id, peer) = remote(Underlay::V4, 3);
        change_remotes(&fastpath, &BTreeMap::from([(id, (None, Some(peer)))]))
            .await
            .unwrap();
        detach(&mut fastpath, "moved").await;
        let forgotten = AddressChange::Forgotten { mac: mac(2) };
        while timeout(SOON, monitor.next())
            .await
            .expect("reported")
            .unwrap()
            != forgotten
        {}
        assert_eq!(
            fastpath
                .converge(&wants(1, Underlay::V4, 1..=3))
                .await
                .unwrap()
                .changes
                .lines()
                .len(),
            1
        );
    });
}

#[test]
fn the_first_peer_over_ipv6_needs_a_convergence() {
    let host = host(&wants(1, Underlay::V4, []));
    host.block_on(|| async {
        let mut fastpath = fastpath();
        let (id, peer) = remote(Underlay::V6, 2);
        let come = BTreeMap::from([(id, (None, Some(peer.clone())))]);
        let error = change_remotes(&fastpath, &come).await.unwrap_err();
        assert_eq!(error.to_string(), "weft-v6: it does not exist (yet)");
        let desired = wants(1, Underlay::V6, [2]);
        assert_eq!(
            fastpath.converge(&desired).await.unwrap().entries_error,
            None
        );
        assert_eq!(fastpath.plan(&desired).await.unwrap(), Plan::default());
        change_remotes(&fastpath, &BTreeMap::from([(id, (Some(peer), None))]))
            .await
            .unwrap();
        let actual = fastpath.observe().await.unwrap();
        assert_eq!(actual.fdb, Fdb::default());
    });
}

#[test]
fn a_newer_announcement_takes_an_address_from_a_local_port() {
    let mesh = mesh(2, Underlay::V4);
    let here = Namespace::new();
    attach(&mesh.hosts[0], &here, &link("c0", 9)).unwrap();
    mesh.hosts[0].block_on(|| async {
        let fastpath = fastpath();
        while !fastpath
            .entries
            .learned()
            .await
            .unwrap()
            .contains_key(&mac(9))
        {
            sleep(Duration::from_millis(20)).await;
        }
        let (id, before) = remote(Underlay::V4, 2);
        let mut after = before.clone();
        after.endpoints.insert(mac(9), [container(9).into()].into());
        let (changed, port) = (
            BTreeMap::from([(id, (Some(before), Some(after)))]),
            UplinkPort::Vxlan(Underlay::V4),
        );
        let taken = async {
            loop {
                change_remotes(&fastpath, &changed).await.unwrap();
                let actual = fastpath.observe().await.unwrap();
                // The new container's kernel still sends a few packets of its own. Each one moves
                // the FDB entry back, and one that arrives during the dump makes the address appear
                // on both ports.
                let at_the_peer = actual.fdb.contains(&Entry::Port { mac: mac(9), port });
                if at_the_peer && !actual.learned.contains_key(&mac(9)) {
                    return;
                }
                sleep(Duration::from_millis(100)).await;
            }
        };
        timeout(Duration::from_secs(10), taken)
            .await
            .expect("the address goes to the peer");
    });
}

/// Peers with a hundred endpoints each.
fn many(peers: u32) -> BTreeMap<RemoteId, Remote> {
    let peer = |peer: u32| {
        let endpoint = |at: u32| {
            let address = Ipv4Addr::from(0x0a40_0000 + peer * 100 + at);
            (MacAddr::from_ip(address), [address.into()].into())
        };
        let remote = Remote {
            address: Ipv4Addr::from(0xc612_0001 + peer).into(),
            port: 6784,
            source: None,
            allows_fastpath: true,
            uplink: Some(Uplink::Fastpath),
            native: None,
            hidden: None,
            endpoints: (0..100).map(endpoint).collect(),
        };
        (RemoteId(u64::from(peer + 9) << 32), remote)
    };
    (0..peers).map(peer).collect()
}

#[test]
fn twenty_thousand_endpoints_and_one_more() {
    let empty = wants(1, Underlay::V4, []);
    let host = host(&empty);
    host.block_on(|| async {
        let mut fastpath = fastpath();
        fastpath.converge(&empty).await.unwrap();
        let mut desired = empty.clone();
        desired.remotes = many(200);
        let all = desired
            .remotes
            .iter()
            .map(|(id, remote)| (*id, (None, Some(remote.clone()))))
            .collect();
        let clock = now();
        change_remotes(&fastpath, &all).await.unwrap();
        let written = clock.elapsed();
        let clock = now();
        let mut plan = fastpath.plan(&desired).await.unwrap();
        let looked = clock.elapsed();
        // All namespaces share one neighbour table, and a dump skips entries while another changes
        // it. An entry is missing only if no dump has it.
        for _ in 0..10 {
            if plan.entries.writes.is_empty() {
                break;
            }
            let again = fastpath.plan(&desired).await.unwrap();
            plan.entries
                .writes
                .retain(|entry| again.entries.writes.contains(entry));
        }
        assert_eq!(plan, Plan::default());
        let clock = now();
        fastpath.entries.refresh(&desired.fdb()).await.unwrap();
        let refreshed = clock.elapsed();

        let (id, before) = desired
            .remotes
            .iter()
            .next()
            .map(|(id, remote)| (*id, remote.clone()))
            .unwrap();
        let mut after = before.clone();
        after
            .endpoints
            .insert(mac(77), [container(77).into()].into());
        let one = BTreeMap::from([(id, (Some(before), Some(after)))]);
        let mut times = Vec::new();
        for _ in 0..20 {
            let clock = now();
            change_remotes(&fastpath, &one).await.unwrap();
            times.push(clock.elapsed());
        }
        times.sort();
        println!(
            "20,000 endpoints: written in {written:?}, a look {looked:?}, refreshed in \
             {refreshed:?}; one more: {:?}",
            times[10]
        );
        assert_in_time(written, Duration::from_secs(30));
        assert_in_time(times[0], Duration::from_millis(200));
    });
}
