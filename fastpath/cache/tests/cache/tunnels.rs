//! The second level, which short connections take too.

use std::collections::BTreeSet;
use std::net::UdpSocket;

use anyhow::{Context as _, Result, ensure};
use weft_cache::{Cache, Programs};
use weft_testbed::deadline;

use crate::world::{LIMIT, SERVICE, World, address, has_tcx, sh};

#[test]
fn short_connections_skip_the_vxlan_device_but_not_the_bridge() -> Result<()> {
    let mut world = World::new()?;
    world.start_caches()?;
    let can_decapsulate = Programs::load()?.can_decapsulate();
    let rule = "tcp flags syn / syn,ack counter";
    sh(
        &world.hosts[1],
        &format!("nft add rule inet t drawn {rule}"),
    )?;

    let mut count = 0;
    deadline::until_true("their frames skip it", LIMIT, || {
        world
            .connect(SERVICE[count % 2].parse()?, 1)?
            .echo(b"hello")?;
        count += 1;
        let mut counters = world.caches().map(Cache::counters);
        Ok(count >= 100
            && counters.all(|counted| {
                (counted.sent.frames > 100) == has_tcx()
                    && (counted.received.frames > 100) == can_decapsulate
            }))
    })?;
    ensure!(world.hits() == [0, 0]);
    let rules = sh(&world.hosts[1], "nft list chain inet t drawn")?;
    ensure!(
        rules.contains(&format!("packets {count} ")),
        "{count}: {rules}"
    );
    Ok(())
}

/// The underlay chooses a path and a queue by that port, so a change would reorder the packets.
#[test]
fn a_frame_has_the_outer_source_port_that_the_device_would_give_it() -> Result<()> {
    const FLOWS: usize = 300;
    let mut world = World::new()?;
    world.start_next_cache()?;
    sh(&world.hosts[0], "nft flush chain inet t one_port")?;
    // The inner source port follows 50 bytes of headers.
    sh(
        &world.hosts[1],
        "nft 'table inet seen {
           set ports { typeof @th,400,16 . udp sport; flags dynamic; }
           chain input { type filter hook input priority -10;
             udp dport 6784 @th,416,16 5000 add @ports { @th,400,16 . udp sport }; }; }'",
    )?;
    let bind = |_| Ok(UdpSocket::bind("0.0.0.0:0")?);
    let sockets: Vec<_> =
        world.containers[0].run(|| (0..FLOWS).map(bind).collect::<Result<_>>())?;

    let mut rounds = 0;
    deadline::until_true("they skip the device", LIMIT, || {
        for socket in &sockets {
            socket.send_to(b"hello", (address(1, false), 5000))?;
        }
        rounds += 1;
        let counted = world.caches().next().context("no cache")?.counters();
        Ok(rounds > 5 && (counted.sent.frames > 5 * FLOWS as u64) == has_tcx())
    })?;
    let listed = sh(&world.hosts[1], "nft list set inet seen ports")?;
    let elements = listed.split_once("elements = {").context("no elements")?.1;
    let pairs = Vec::from_iter(
        elements
            .split(',')
            .filter_map(|pair| pair.split_once(" . ")),
    );
    let outer = BTreeSet::from_iter(pairs.iter().map(|(_, outer)| outer));
    ensure!(pairs.len() == FLOWS && outer.len() > FLOWS / 2, "{listed}");
    Ok(())
}
