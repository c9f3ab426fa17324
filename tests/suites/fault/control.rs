//! Faults at the mesh port, on real routers: C1 to C4 of the catalogue (`tests/faults.md`).
//!
//! ```text
//!   c1 ── host1 ────┬──── host2 ── c2       traffic that must not notice
//!                   │
//!       host3  stranger                     not members of the mesh
//! ```

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::attack::{ConnectionFlood, Noise, Relay, Slowloris, send_junk};
use weft_tests::counters::Counters;
use weft_tests::host::{attach_each, connection, mesh, reachable, wait_all_on};
use weft_tests::timing::{Mode, median};
use weft_tests::traffic::{Pinger, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, ensure_in_time, scenario};

const MESH: u16 = 6783;
const SECRET: &str = "the right secret";
const BEAT: Duration = Duration::from_millis(10);
/// The number of half-open connections that the attacker holds.
const CROWD: usize = 1_500;
/// File descriptors that one unauthenticated address can occupy: 32 connections in their handshake,
/// 256 queued in the accept limiter, and a few that are being closed.
const STRANGERS: usize = 300;
/// The most memory that any unauthenticated traffic may cost.
const GROWTH: u64 = 4 << 20;

/// Two hosts that know the secret, on sleeve, with a container each.
fn stage(fabric: &Fabric) -> Result<(Vec<Host>, Vec<Container>)> {
    let mut hosts = fabric.hosts(2)?;
    hosts.iter_mut().for_each(|host| host.set_secret(SECRET));
    mesh(&mut hosts, &[])?;
    let containers = attach_each(fabric, &hosts)?;
    wait_all_on(&hosts, "sleeve")?;
    wait_reaches(
        containers[0].netns(),
        containers[1].address(),
        Duration::from_secs(5),
    )?;
    Ok((hosts, containers))
}

fn mesh_port(host: &Host) -> SocketAddr {
    (host.address(), MESH).into()
}

/// Descriptors a router holds.
fn descriptors(host: &Host) -> Result<usize> {
    host.running()?.descriptors()
}

/// Waits until a router holds no more descriptors than it did.
fn wait_descriptors(host: &Host, before: usize) -> Result<()> {
    deadline::until(
        "what strangers opened is closed",
        Duration::from_secs(10),
        || {
            let now = descriptors(host)?;
            ensure!(now <= before, "{now} descriptors, {before} before");
            Ok(Some(()))
        },
    )
    .map(drop)
}

/// The lines of a router's log that report a refused connection from this address.
fn refusals_logged(host: &Host, of: Ipv4Addr) -> Result<usize> {
    let source = format!("{of}:");
    let log = host.log()?;
    Ok(log
        .lines()
        .filter(|line| line.contains("connection refused") && line.contains(&source))
        .count())
}

#[test]
fn a_wrong_secret_is_refused_within_a_second_logged_once_a_minute_and_disturbs_no_traffic()
-> Result<()> {
    const ATTEMPTS: f64 = 8.0;
    scenario(|fabric| {
        let mut wrong = fabric.host("wrong")?;
        wrong.set_secret("a wrong secret");
        wrong.launch(&["--no-discovery"])?;
        let (hosts, containers) = stage(fabric)?;
        wrong.wait_status("it answers", Duration::from_secs(15), |_| true)?;
        let traffic = Pinger::start(containers[0].netns(), containers[1].address(), BEAT)?;

        let dialled = deadline::now();
        let target = hosts[0].address().to_string();
        wrong.peer_add_refused(&target, "secrets differ")?;
        wrong.wait_status("refused", Duration::from_secs(5), |status| {
            let all = status["connections"]
                .as_array()
                .cloned()
                .unwrap_or_default();
            all.iter()
                .any(|one| one["state"] != "established" && one["error"].is_string())
        })?;
        let mut times = vec![dialled.elapsed()];
        // It redials repeatedly, both automatically and on request.
        let refused = || anyhow::Ok(Counters::of(&hosts[0])?.sum("weft_gossip_secret_mismatches"));
        deadline::until_true(
            "it was refused again and again",
            Duration::from_secs(30),
            || {
                wrong.expect(&["peer", "forget", &target])?;
                let dialled = deadline::now();
                wrong.peer_add_refused(&target, "secrets differ")?;
                times.push(dialled.elapsed());
                deadline::pause(Duration::from_millis(500));
                Ok(refused()? >= ATTEMPTS)
            },
        )?;
        let traffic = traffic.finish()?;
        // Each measurement includes a process start, which a busy machine sometimes delays.
        let took = median(&times);
        let logged = refusals_logged(&hosts[0], wrong.address())?;
        println!(
            "refused after {took:.0?}, {} times, logged {logged} times; {traffic}",
            refused()?
        );

        ensure_in_time!(took < Duration::from_secs(1), "refused only after {took:?}");
        ensure!(
            logged == 1,
            "{logged} lines of log for one source in one minute"
        );
        ensure!(
            traffic.lost() == 0 && traffic.doubled() == 0,
            "between the others: {traffic}"
        );
        ensure!(
            reachable(&hosts[0].status()?) == ["host2"] && reachable(&wrong.status()?).is_empty()
        );
        Ok(())
    })
}

#[test]
fn fifteen_hundred_half_open_connections_keep_no_peer_from_joining_in_two_seconds() -> Result<()> {
    scenario(|fabric| {
        let stranger = fabric.host("stranger")?;
        let mut hosts = fabric.hosts(2)?;
        for host in &mut hosts {
            host.launch(&["--no-discovery", "--init", "consensus=2"])?;
            host.wait_status("it answers", Duration::from_secs(15), |_| true)?;
        }
        let (resident, held) = (
            hosts[0].running()?.resident_bytes()?,
            descriptors(&hosts[0])?,
        );
        let crowd = Slowloris::start(stranger.netns(), mesh_port(&hosts[0]), CROWD)?;
        deadline::pause(Duration::from_secs(3));
        deadline::until_true("the whole crowd has come", Duration::from_secs(120), || {
            Ok(crowd.opened() >= CROWD as u64)
        })?;
        let during = descriptors(&hosts[0])?;

        let begin = deadline::now();
        hosts[1].peer_add(&hosts[0])?;
        hosts[1].wait_reaches(&["host1"], Duration::from_secs(10))?;
        let took = begin.elapsed();
        // Past the handshake timeout: the router has closed the first half-open connections.
        deadline::pause(Duration::from_secs(3));
        let grown = hosts[0]
            .running()?
            .resident_bytes()?
            .saturating_sub(resident);
        let refused = Counters::of(&hosts[0])?.sum("weft_gossip_half_open_rejected");
        let toll = crowd.finish()?;
        println!(
            "joined after {took:.0?}; {toll:?}; {during} descriptors, {grown} bytes more; \
             {refused} refused"
        );

        ensure!(refused > 0.0, "no connection was rejected");
        ensure!(
            during < held + STRANGERS,
            "{during} descriptors, {held} before"
        );
        ensure_in_time!(took < Duration::from_secs(2), "joined only after {took:?}");
        ensure!(grown < GROWTH, "{grown} bytes more");
        wait_descriptors(&hosts[0], held + 4)
    })
}

/// How long it takes to attach a container, several times.
fn times_to_attach(fabric: &Fabric, host: &Host, round: &str) -> Result<Vec<Duration>> {
    let attach = |number| {
        let mut container = fabric.container(&format!("{round}{number}"))?;
        let begin = deadline::now();
        host.attach(&mut container)?;
        let took = begin.elapsed();
        host.expect(&["detach", container.netns().name()])?;
        Ok(took)
    };
    (0..7).map(attach).collect()
}

pub(super) fn attach_in_a_flood(fabric: &Fabric) -> Result<()> {
    let stranger = fabric.host("stranger")?;
    let (mut host, mut decoy) = (fabric.host("host1")?, fabric.host("decoy")?);
    for host in [&mut host, &mut decoy] {
        host.set_secret(SECRET);
        host.launch(&["--no-discovery"])?;
        host.wait_ready()?;
    }
    times_to_attach(fabric, &host, "first")?;
    let before = Counters::of(&host)?;
    // Each begins a handshake, for which the router would have to compute keys.
    let words = [&b"WEFT\0\x04\0\x04\0\0\0\0\0\x20"[..], &[9; 32]].concat();
    let (mut calm, mut flooded, mut attempts) = (Vec::new(), Vec::new(), 0);
    let measure = |flooded: &Host, round: usize, times: &mut Vec<Duration>| {
        let flood = ConnectionFlood::start(stranger.netns(), mesh_port(flooded), words.clone())?;
        deadline::pause(Duration::from_millis(500));
        deadline::until_true("the flood is under way", Duration::from_secs(15), || {
            Ok(flood.connections() > 500)
        })?;
        times.extend(times_to_attach(
            fabric,
            &host,
            &format!("{}-{round}-", flooded.name()),
        )?);
        flood.finish()
    };
    // The flood itself keeps a CPU busy, so the baseline rounds flood another router. The two kinds
    // of round alternate, so that other load slows both alike.
    let rounds = if Mode::current() == Mode::Timed {
        10
    } else {
        2
    };
    for round in 1..=rounds {
        measure(&decoy, round, &mut calm)?;
        attempts += measure(&host, round, &mut flooded)?;
    }
    let usual = median(&calm);
    let flooded = median(&flooded);
    let refused = Counters::of(&host)?.since(&before);
    println!(
        "attached after {usual:.1?}, and after {flooded:.1?} in a flood of {attempts}; \
         {refused:?}"
    );
    ensure!(
        refused
            .keys()
            .any(|name| name.contains("half_open_rejected")),
        "no connection was rejected"
    );
    ensure_in_time!(flooded <= 2 * usual, "{flooded:?} instead of {usual:?}");
    Ok(())
}

/// Payloads of port scanners and misdirected clients.
fn nonsense() -> Vec<(&'static str, Vec<u8>)> {
    let mut client_hello = vec![0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];
    client_hello.resize(517, 0x5a);
    vec![
        ("nothing", Vec::new()),
        ("HTTP", b"GET / HTTP/1.1\r\nHost: weft\r\n\r\n".to_vec()),
        ("HTTP/2", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec()),
        ("a TLS ClientHello", client_hello),
        ("SSH", b"SSH-2.0-OpenSSH_9.2p1\r\n".to_vec()),
        ("the largest length there is", vec![0xff; 64]),
        ("zeros", vec![0; 4096]),
    ]
}

#[test]
fn scans_http_tls_and_junk_at_the_mesh_port_cost_nothing_and_leave_nothing() -> Result<()> {
    scenario(|fabric| {
        let stranger = fabric.host("stranger")?;
        let (hosts, containers) = stage(fabric)?;
        let port = mesh_port(&hosts[0]);
        let from = stranger.netns();
        // Memory that the allocator retains after the first round is not a per-connection cost.
        send_junk(from, port, b"GET / HTTP/1.1\r\n\r\n", usize::MAX)?;
        let (resident, held) = (
            hosts[0].running()?.resident_bytes()?,
            descriptors(&hosts[0])?,
        );
        let before = Counters::of(&hosts[0])?;
        let traffic = Pinger::start(containers[0].netns(), containers[1].address(), BEAT)?;
        let (mut said, mut slowest) = (0_u32, Duration::ZERO);
        for (what, words) in nonsense() {
            for chunk in [usize::MAX, 1] {
                let (heard, took) = send_junk(from, port, &words, chunk).context(what)?;
                ensure!(
                    heard.len() < 256,
                    "{what} was answered with {} bytes",
                    heard.len()
                );
                (said, slowest) = (said + 1, slowest.max(took));
            }
        }
        let mut noise = Noise::new(3);
        for _ in 0..300 {
            let words = noise.bytes(2_000).to_vec();
            let (_, took) = send_junk(from, port, &words, 1 + noise.below(2_000))?;
            (said, slowest) = (said + 1, slowest.max(took));
        }
        let traffic = traffic.finish()?;
        let grown = hosts[0]
            .running()?
            .resident_bytes()?
            .saturating_sub(resident);
        let counted = Counters::of(&hosts[0])?.since(&before);
        let logged = refusals_logged(&hosts[0], stranger.address())?;
        println!(
            "{said} connections, the slowest ended after {slowest:.0?}, {grown} bytes more, \
             logged {logged} times; {traffic}; {counted:?}"
        );

        ensure!(
            counted
                .keys()
                .any(|name| name.contains("handshakes_failed")),
            "not counted: {counted:?}"
        );
        ensure!(grown < GROWTH, "{grown} bytes more");
        ensure!(
            logged <= 1,
            "{logged} lines of log for one source in one minute"
        );
        ensure!(
            traffic.lost() == 0 && traffic.doubled() == 0,
            "between the others: {traffic}"
        );
        wait_descriptors(&hosts[0], held)
    })
}

#[test]
fn a_handshake_replayed_reflected_truncated_or_flipped_makes_no_session() -> Result<()> {
    scenario(|fabric| {
        let stranger = fabric.host("stranger")?;
        let mut hosts = fabric.hosts(2)?;
        for host in &mut hosts {
            host.set_secret(SECRET);
            host.launch(&["--no-discovery", "--init", "consensus=2"])?;
            host.wait_status("it answers", Duration::from_secs(15), |_| true)?;
        }
        let port = mesh_port(&hosts[0]);
        let relay = Relay::start(stranger.netns(), MESH, port)?;
        hosts[1].expect(&["peer", "add", &stranger.address().to_string()])?;
        hosts[1].wait_reaches(&["host1"], Duration::from_secs(5))?;
        let said = relay.said();
        let said = said
            .iter()
            .find(|said| said.asked.len() > 200)
            .context("nothing was overheard")?
            .clone();
        drop(relay);
        hosts[0].wait_reaches(&[], Duration::from_secs(10))?;

        let before = Counters::of(&hosts[0])?;
        let from = stranger.netns();
        let mut attacks: Vec<Vec<u8>> = vec![said.asked.clone(), said.answered.clone()];
        let handshake = said.asked.len().min(400);
        attacks.extend(
            (0..handshake)
                .step_by(3)
                .map(|cut| said.asked[..cut].to_vec()),
        );
        for bit in (0..handshake * 8).step_by(29) {
            let mut flipped = said.asked.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            attacks.push(flipped);
        }
        for words in &attacks {
            send_junk(from, port, words, usize::MAX)?;
            // Reflect the router's replies back to it.
            let (answer, _) = send_junk(from, port, &words[..words.len().min(40)], usize::MAX)?;
            send_junk(from, port, &answer, usize::MAX)?;
        }
        let counted = Counters::of(&hosts[0])?.since(&before);
        println!("{} attacks; {counted:?}", attacks.len());

        ensure!(
            !counted.contains_key("weft_gossip_sessions_established_total"),
            "a session came of it: {counted:?}"
        );
        let failed: f64 = counted
            .iter()
            .filter(|(name, _)| name.contains("gossip_"))
            .map(|(_, by)| by)
            .sum();
        ensure!(
            failed >= attacks.len() as f64 / 2.0,
            "hardly any was counted: {counted:?}"
        );
        let status = hosts[0].status()?;
        ensure!(
            reachable(&status).is_empty() && connection(&status, "host2").is_none(),
            "{status:#}"
        );
        // The peer whose handshake was recorded can still connect.
        hosts[1].peer_add(&hosts[0])?;
        hosts[1].wait_reaches(&["host1"], Duration::from_secs(5))?;
        Ok(())
    })
}
