//! Scalability measurements. The tests run them with few nodes, and `weft-scale` with many.

use std::time::Duration;

use super::{NodeId, NodeOptions, Sim};
use crate::event::Output;
use crate::script::SampleEntry;

/// The number of gateways per site.
const GATEWAYS: usize = 2;

/// The cost of propagating one record change.
#[derive(Debug, Clone, Copy)]
pub struct Change {
    /// The time until the last node received it.
    pub slowest: Duration,
    /// The number of nodes that did not receive it in time.
    pub missed: usize,
    /// The average number of messages per node.
    pub messages: f64,
}

/// Starts all nodes at once, with the first as their seed. Returns the time until every node has
/// every record; `None` if that takes more than a minute.
pub fn form(sim: &mut Sim, peers: usize) -> Option<Duration> {
    for node in 0..peers {
        let targets = if node == 0 { Vec::new() } else { vec![0] };
        sim.add(NodeOptions {
            targets,
            ..NodeOptions::default()
        });
    }
    sim.run_until(Duration::from_secs(60), |sim| {
        (0..peers).all(|node| sim.mesh(node).records().count() == peers - 1)
    })
}

/// Starts several sites of equal size with two gateways each, which dial those of the first site.
/// Returns the time until every node has every record; `None` if that takes more than a minute.
pub fn form_sites(sim: &mut Sim, sites: usize, peers: usize) -> Option<Duration> {
    for node in 0..sites * peers {
        let site = node / peers;
        let index = node % peers;
        let gateway = index < GATEWAYS;
        let mut targets = Vec::new();
        if index > 0 {
            targets.push(site * peers);
        }
        if gateway && site > 0 {
            targets.extend(0..GATEWAYS);
        }
        sim.add(NodeOptions {
            targets,
            site: format!("site{site}"),
            gateway,
            ..NodeOptions::default()
        });
    }
    let all = sites * peers;
    sim.run_until(Duration::from_secs(60), |sim| {
        (0..all).all(|node| sim.mesh(node).records().count() == all - 1)
    })
}

/// Cuts the paths between a random half of all pairs. All paths to the first node stay intact.
pub fn miss_half(sim: &mut Sim, peers: usize) {
    for one in 1..peers {
        for two in one + 1..peers {
            if sim.entropy.fraction() < 0.5 {
                sim.cut(one, two);
            }
        }
    }
}

/// Publishes a new record entry at a random node, and measures its propagation for at most `limit`.
pub fn change(sim: &mut Sim, peers: usize, limit: Duration) -> Change {
    let owner = sim
        .entropy
        .pick(&(0..peers).collect::<Vec<_>>())
        .unwrap_or_default();
    let name = sim.name(owner);
    let start = sim.now();
    let changes = |sim: &Sim| {
        (0..peers)
            .map(|node| sim.mesh(node).counters().changes)
            .sum::<u64>()
    };
    let before = changes(sim);

    let id = u64::from_le_bytes(sim.entropy.bytes());
    sim.act(owner, |mesh, now| mesh.set(&id, Some(&SampleEntry(0)), now));
    let mut heard = 1;
    let mut slowest = Duration::ZERO;
    let until = start + limit;
    while heard < peers
        && let Some((_, output)) = sim.step(until)
    {
        if matches!(output, Output::RecordChanged { peer } if peer == name) {
            heard += 1;
            slowest = sim.now() - start;
        }
    }
    sim.run_for(Duration::from_millis(10)); // lets duplicates arrive
    Change {
        slowest,
        missed: peers - heard,
        messages: per_node(changes(sim) - before, peers),
    }
}

/// Kills one node and returns the average number of messages that the others receive in the next
/// ten seconds.
pub fn lose_one(sim: &mut Sim, peers: usize) -> f64 {
    let gone = peers - 1;
    let before = messages(sim, gone);
    sim.kill(gone);
    sim.run_for(Duration::from_secs(10));
    per_node(messages(sim, gone) - before, gone)
}

fn messages(sim: &Sim, nodes: NodeId) -> u64 {
    (0..nodes)
        .map(|node| sim.mesh(node).counters().messages)
        .sum()
}

#[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
fn per_node(count: u64, nodes: usize) -> f64 {
    count as f64 / nodes as f64
}
