//! Streams to many receivers pass at full rate, and a container that exceeds a limit keeps its
//! other traffic.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::socket::{setsockopt, sockopt};
use weft_tests::host::{attach_each, mesh, wait_all_on};
use weft_tests::traffic::{Copies, broadcast, multicast, reaches, wait_reaches};
use weft_tests::{Container, Fabric, deadline, ensure_in_time, kernel, scenario, timing};

const SOON: Duration = Duration::from_secs(10);
const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 1, 1);
const PORT: u16 = 5004;
/// Seven MPEG-TS packets, as in IPTV. 9,500 such datagrams per second are 100 Mbit/s.
const PAYLOAD: [u8; 1316] = [0x47; 1316];
const PER_SECOND: u32 = 9_500;

/// Sends datagrams at a constant rate, and returns how long that took.
fn stream(from: &Container, count: u32) -> Result<Duration> {
    let socket = from
        .netns()
        .run(|| Ok(UdpSocket::bind((from.address(), 0))?))?;
    let begin = deadline::now();
    for number in 0..count {
        if number % 10 == 0 {
            let due = begin + Duration::from_secs(number.into()) / PER_SECOND;
            deadline::pause(due.saturating_duration_since(deadline::now()));
        }
        socket.send_to(&PAYLOAD, (GROUP, PORT))?;
    }
    Ok(begin.elapsed())
}

/// Joins the group. The container's kernel counts what it would deliver, so that no slow reader
/// adds to the loss.
fn join(receiver: &Container) -> Result<()> {
    receiver
        .netns()
        .ip(&format!("addr add {GROUP}/32 dev eth0 autojoin"))?;
    let chain = format!("type filter hook input priority 0; udp dport {PORT} counter drop;");
    kernel::nft(
        receiver.netns(),
        &format!("table ip viewer {{ chain input {{ {chain} }}; }}\n"),
    )
    .map(drop)
}

fn received(receiver: &Container) -> Result<u32> {
    let shown = kernel::nft(receiver.netns(), "list table ip viewer\n")?;
    Ok(shown
        .split(' ')
        .skip_while(|word| *word != "packets")
        .nth(1)
        .context("no counter")?
        .parse()?)
}

/// Streams 100 Mbit/s to three other hosts. Only a timed run can expect the routers to get enough
/// CPU time.
pub(crate) fn video(fabric: &Fabric, datapath: &str) -> Result<()> {
    let mut hosts = fabric.hosts(4)?;
    if datapath == "sleeve" {
        hosts
            .iter_mut()
            .for_each(|host| host.set_secret("a secret of some length"));
    }
    mesh(&mut hosts, &[])?;
    let containers = attach_each(fabric, &hosts)?;
    wait_all_on(&hosts, datapath)?;
    let (camera, viewers) = containers.split_first().context("no containers")?;
    for viewer in viewers {
        join(viewer)?;
        wait_reaches(camera.netns(), viewer.address(), SOON)?;
    }
    let seconds = if timing::Mode::current() == timing::Mode::Timed {
        10
    } else {
        1
    };
    let sent = seconds * PER_SECOND;
    let megabits = f64::from(100 * seconds) / stream(camera, sent)?.as_secs_f64();
    ensure_in_time!(megabits > 99.0, "{datapath}: {megabits:.1} Mbit/s sent");
    for viewer in viewers {
        deadline::happens_within(Duration::from_secs(1), || {
            received(viewer).is_ok_and(|count| count == sent)
        });
        deadline::until_true("the stream arrives", SOON, || {
            Ok(received(viewer)? > sent / 4)
        })?;
        let lost = sent
            .checked_sub(received(viewer)?)
            .context("datagrams were duplicated")?;
        ensure_in_time!(
            lost * 1000 < sent,
            "{datapath}: {} lost {lost} of {sent}",
            viewer.name()
        );
    }
    let dropped = kernel::port_drops(hosts[0].netns())?;
    ensure!(dropped["total"] == 0, "{dropped:?}");
    Ok(())
}

#[test]
fn a_container_that_is_over_its_limits_keeps_arp_and_mdns_and_costs_its_neighbour_nothing()
-> Result<()> {
    const MDNS: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        mesh(
            &mut hosts,
            &["--multicast-limit", "1", "--broadcast-limit", "1"],
        )?;
        let mut containers = [
            fabric.container("loud")?,
            fabric.container("quiet")?,
            fabric.container("listener")?,
        ];
        containers
            .iter_mut()
            .try_for_each(|container| hosts[0].attach(container).map(drop))?;
        let [loud, quiet, listener] = &containers;
        wait_reaches(quiet.netns(), listener.address(), SOON)?;
        let heard = Copies::start(listener, 5353, Some(MDNS))?;
        for _ in 0..20 {
            stream(loud, 10)?;
            broadcast(loud, 5353, b"storm")?;
            multicast(loud, MDNS, 5353, b"query")?;
        }
        broadcast(quiet, 5353, b"quiet")?;
        deadline::until_true("ARP passes during the storm", SOON, || {
            (0..3).try_for_each(|_| broadcast(loud, PORT, b"storm"))?;
            loud.netns().flush_neighbours()?;
            reaches(loud.netns(), listener.address())
        })?;
        deadline::until_true("the rest arrives", SOON, || {
            Ok((heard.of(b"query"), heard.of(b"quiet")) == (20, 1))
        })?;
        ensure!(heard.of(b"storm") < 20);
        join(listener)?;
        let resumes = || Ok(stream(loud, 1).and_then(|_| received(listener))? > 0);
        deadline::until_true("multicast resumes after the storm", SOON, resumes).map(drop)
    })
}

#[test]
fn a_gso_frame_counts_as_many_broadcasts_or_multicasts() -> Result<()> {
    const FRAMES: u64 = 50;
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        // As single packets, all frames would fit into the bursts.
        mesh(
            &mut hosts,
            &["--multicast-limit", "256", "--broadcast-limit", "256"],
        )?;
        let containers = attach_each(fabric, &hosts)?;
        let socket = containers[0]
            .netns()
            .run(|| Ok(UdpSocket::bind((containers[0].address(), 0))?))?;
        socket.set_broadcast(true)?;
        setsockopt(&socket, sockopt::UdpGsoSegment, &100)?;
        let dropped = || Ok::<_, anyhow::Error>(kernel::port_drops(hosts[0].netns())?["total"]);
        for _ in 0..FRAMES {
            socket.send_to(&[0; 100], (GROUP, PORT))?;
        }
        ensure!(dropped()? == 0, "single datagrams were dropped");
        for destination in [GROUP, Ipv4Addr::BROADCAST] {
            let before = dropped()?;
            for _ in 0..FRAMES {
                socket.send_to(&[0; 6400], (destination, PORT))?;
            }
            ensure!(
                dropped()? - before > FRAMES / 2,
                "GSO frames to {destination} pass"
            );
        }
        Ok(())
    })
}
