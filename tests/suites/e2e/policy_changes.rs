//! Policies and labels change continuously under traffic. A flow that is denied both before and
//! after a change must never pass, and one that is allowed both before and after must never be
//! dropped.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::socket::{setsockopt, sockopt};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use weft_policy::{Objects, Protocol, labels};
use weft_tests::policies::{Kube, Situation, cluster, sides};
use weft_tests::{Container, Host, deadline, host, scenario};

const PORT: u16 = 80;
const CHANGES: u64 = 500;
const FLOWS: usize = 50;
const INTERVAL: Duration = Duration::from_millis(5);
/// How long to wait before a datagram counts as lost.
const IN_FLIGHT: Duration = Duration::from_millis(100);

/// A flow of numbered datagrams from one container to another.
struct Flow {
    client: usize,
    server: usize,
    stop: Arc<AtomicBool>,
    sending: JoinHandle<Result<Sent>>,
}

/// When the sending of each datagram began and ended. On a busy machine, the sender can wait long
/// in between.
type Sent = Vec<(Instant, Instant)>;

/// When datagrams arrived, by the number of the flow, and that of the datagram.
type Arrived = BTreeMap<(u16, u32), Instant>;

/// Receives the datagrams of all flows to one container.
fn receive(container: &Container, stop: &Arc<AtomicBool>) -> Result<JoinHandle<Result<Arrived>>> {
    let socket = container
        .netns()
        .run(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT))?))?;
    socket.set_read_timeout(Some(IN_FLIGHT))?;
    setsockopt(&socket, sockopt::RcvBufForce, &(8 << 20))?;
    let stop = Arc::clone(stop);
    Ok(std::thread::spawn(move || {
        let (mut seen, mut buffer) = (Arrived::new(), [0; 6]);
        loop {
            match socket.recv(&mut buffer) {
                Ok(6) => {
                    let [a, b, c, d, e, f] = buffer;
                    seen.insert(
                        (u16::from_be_bytes([a, b]), u32::from_be_bytes([c, d, e, f])),
                        deadline::now(),
                    );
                }
                _ if stop.load(Ordering::Relaxed) => return Ok(seen),
                _ => {}
            }
        }
    }))
}

fn send(
    number: u16,
    from: &Container,
    to: SocketAddr,
    stop: &Arc<AtomicBool>,
) -> Result<JoinHandle<Result<Sent>>> {
    let socket = from
        .netns()
        .run(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
    let stop = Arc::clone(stop);
    Ok(std::thread::spawn(move || {
        let mut sent = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            let count = u32::try_from(sent.len())?;
            let begin = deadline::now();
            socket.send_to(
                &[&number.to_be_bytes()[..], &count.to_be_bytes()].concat(),
                to,
            )?;
            sent.push((begin, deadline::now()));
            deadline::pause(INTERVAL);
        }
        Ok(sent)
    }))
}

fn enforce(hosts: &[Host], objects: &Objects) -> Result<()> {
    std::thread::scope(|scope| {
        let calls: Vec<_> = hosts
            .iter()
            .map(|host| scope.spawn(|| Kube::default().send(host, objects)))
            .collect();
        calls
            .into_iter()
            .try_for_each(|call| call.join().expect("no panic").context("policies"))
    })
}

/// A policy state, and the interval in which it was in force.
struct Epoch {
    begin: Instant,
    end: Instant,
    objects: Objects,
}

#[test]
fn while_policies_change_nothing_passes_or_fails_that_should_not() -> Result<()> {
    let seed = std::env::var("WEFT_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or(1);
    scenario(|fabric| {
        let mut random = StdRng::seed_from_u64(seed);
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &[])?;
        let mut containers = Vec::new();
        let host_of = |at: usize| usize::from(at >= 5);
        for at in 0..9 {
            let mut container = fabric.container(&format!("c{at}"))?;
            hosts[host_of(at)].attach(&mut container)?;
            containers.push(container);
        }
        let addresses: Vec<IpAddr> = containers
            .iter()
            .map(|container| container.address().into())
            .collect();
        let stop = Arc::new(AtomicBool::new(false));
        let receiving = containers
            .iter()
            .map(|one| receive(one, &stop))
            .collect::<Result<Vec<_>>>()?;
        let mut flows = Vec::new();
        for number in 0..FLOWS {
            let client = random.random_range(0..9);
            let server = (client + random.random_range(1..9)) % 9;
            let (stop, to) = (
                Arc::new(AtomicBool::new(false)),
                (addresses[server], PORT).into(),
            );
            let sending = send(u16::try_from(number)?, &containers[client], to, &stop)?;
            flows.push(Flow {
                client,
                server,
                stop,
                sending,
            });
        }

        // Neighbours find each other before the first rule.
        deadline::pause(Duration::from_secs(1));
        let mut objects = cluster(&addresses);
        let mut epochs = vec![Epoch {
            begin: deadline::now(),
            end: deadline::now(),
            objects: objects.clone(),
        }];
        for change in 0..CHANGES {
            if random.random_range(0..3) == 0 {
                let pod = random.random_range(0..9);
                let name = ["a", "b", "c"][random.random_range(0..3)];
                let namespace = objects.pods[pod].namespace.clone();
                objects.pods[pod].labels = labels([("pod", name.to_owned()), ("in", namespace)]);
            } else {
                objects.policies = Situation::new(seed * CHANGES + change, &addresses).policies;
            }
            let begin = deadline::now();
            enforce(&hosts, &objects)?;
            epochs.last_mut().expect("there is one").end = deadline::now();
            epochs.push(Epoch {
                begin,
                end: deadline::now(),
                objects: objects.clone(),
            });
            deadline::pause(Duration::from_millis(random.random_range(0..60)));
        }
        epochs.last_mut().expect("there is one").end = deadline::now() + IN_FLIGHT;

        flows
            .iter()
            .for_each(|flow| flow.stop.store(true, Ordering::Relaxed));
        deadline::until_true("all flows have ended", Duration::from_secs(30), || {
            Ok(flows.iter().all(|flow| flow.sending.is_finished()))
        })?;
        deadline::pause(IN_FLIGHT);
        stop.store(true, Ordering::Relaxed);
        let mut arrived = Arrived::new();
        for thread in receiving {
            arrived.extend(thread.join().expect("no panic")?);
        }
        let (mut passed, mut refused, mut wrong, mut lost) = (0, 0, Vec::new(), Vec::new());
        for (number, flow) in flows.into_iter().enumerate() {
            // One host changes its rules atomically, but two hosts do not: for a while, one has the
            // old policies and one the new.
            let is_one_host = host_of(flow.client) == host_of(flow.server);
            let allows: Vec<[bool; 2]> = epochs
                .iter()
                .map(|Epoch { objects, .. }| {
                    let (client, server) = (&objects.pods[flow.client], &objects.pods[flow.server]);
                    let sides = sides(
                        objects,
                        &objects.policies,
                        client,
                        server,
                        Some((Protocol::Udp, PORT)),
                    );
                    if is_one_host {
                        [sides == [true; 2]; 2]
                    } else {
                        sides
                    }
                })
                .collect();
            for (count, (sent, left)) in flow
                .sending
                .join()
                .expect("no panic")?
                .into_iter()
                .enumerate()
            {
                // The datagram was evaluated between these two instants, which can be far apart on
                // a busy machine.
                let arrival = arrived
                    .get(&(u16::try_from(number)?, u32::try_from(count)?))
                    .copied();
                let until = arrival.unwrap_or(left + IN_FLIGHT);
                let in_force = epochs
                    .iter()
                    .zip(&allows)
                    .filter(|(epoch, _)| epoch.begin <= until && epoch.end >= sent);
                let words: Vec<[bool; 2]> = in_force.map(|(_, allows)| *allows).collect();
                if words.is_empty() {
                    continue;
                }
                let is_always = words.iter().all(|sides| *sides == [true; 2]);
                let is_ever = [0, 1]
                    .iter()
                    .all(|side| words.iter().any(|sides| sides[*side]));
                match (is_always, is_ever) {
                    (true, _) if arrival.is_some() => passed += 1,
                    (_, false) if arrival.is_none() => refused += 1,
                    (false, true) => {}
                    _ => {
                        let text = format!(
                            "flow {number} from {} to {}, datagram {count}, after {:?}",
                            flow.client,
                            flow.server,
                            until - sent
                        );
                        if arrival.is_some() {
                            &mut wrong
                        } else {
                            &mut lost
                        }
                        .push(text);
                    }
                }
            }
        }
        ensure!(
            passed > 1000 && refused > 1000,
            "{passed} passed and {refused} were refused: that shows little"
        );
        let some = |all: &[String]| {
            format!(
                "{} of {}: {:#?}",
                all.len(),
                passed + refused,
                &all[..all.len().min(20)]
            )
        };
        ensure!(
            wrong.is_empty(),
            "these passed, but were never allowed: {}",
            some(&wrong)
        );
        // A busy machine loses a datagram now and then. A rule that is wrong for a moment would
        // cost some at every change.
        ensure!(
            lost.len() < 10,
            "these did not arrive, but were always allowed: {}",
            some(&lost)
        );
        Ok(())
    })
}
