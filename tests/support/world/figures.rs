//! Measures path failover time in otherwise healthy worlds.
//!
//! A packet takes one millisecond from any host to any other.

use std::time::Duration;

use weft_gossip::Entropy;
use weft_sleeve::keys::KeyLimits;

use super::World;
use super::events::HostId;
use super::faults::key;
use super::features::Features;
use super::host::Host;
use super::network::Network;
use super::paths::{Paths, Traffic};
use super::router::Launch;
use super::scenario::epoch;
use super::sites::Sites;
use super::workload::Operation;
use crate::Founding;

const LATENCY: Duration = Duration::from_millis(1);
/// The interval between requests from one container to another.
const PING_INTERVAL: Duration = Duration::from_millis(10);
/// The timeout for any step in a healthy world.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates a world whose routers all start at once. With `entropy`, they use real keys drawn from
/// it.
pub(super) fn healthy(hosts: usize, secret: bool, entropy: Option<fn() -> Entropy>) -> World {
    healthy_in(Sites::default(), hosts, secret, entropy)
}

/// Like [`healthy`], with the hosts in these sites.
pub(super) fn healthy_in(
    sites: Sites,
    hosts: usize,
    secret: bool,
    entropy: Option<fn() -> Entropy>,
) -> World {
    let launch = Launch {
        range: "10.32.0.0/12".parse().expect("this is a network"),
        founding: Founding::OneHost,
        voters: None,
        remove_after: None,
        secret,
        trusted: false,
        peers: vec![0, 1, 2],
        fastpath: true,
        sleeve: true,
        has_vxlan: true,
        ipv6: false,
        key_limits: KeyLimits::default(),
        real_keys: entropy.is_some(),
        entropy,
        features: Features {
            sites: sites.into(),
            ..Features::default()
        },
    };
    let clock = epoch();
    let all = (0..hosts).map(|host| {
        let mut launch = launch.clone();
        launch.features.host = host;
        launch.peers.retain(|peer| *peer != host);
        Host::new(launch, format!("host{host}"), key(host, 0), clock)
    });
    let network = Network::new(Paths::new(hosts, LATENCY..=LATENCY, 1), 2);
    let mut world = World::new(all.collect(), network, 3);
    (0..hosts).for_each(|host| {
        world
            .network
            .after(Duration::ZERO, move |world| world.start(host))
    });
    world.run_operation(Operation::Found(0));
    world
}

impl World {
    /// Advances time until `done` holds, and returns the elapsed time.
    fn run_until(
        &mut self,
        step: Duration,
        done: impl Fn(&Self) -> bool,
    ) -> Result<Duration, String> {
        let began = self.now();
        while !done(self) {
            self.run_for(step)?;
            if self.now() > began + TIMEOUT {
                return Err(format!("the condition was not met within {TIMEOUT:?}"));
            }
        }
        Ok(self.now() - began)
    }

    /// Starts a container on a host, and waits until it has an address.
    pub(super) fn start_container(&mut self, host: HostId) -> Result<usize, String> {
        self.run_operation(Operation::Create(host));
        let container = self.containers.len() - 1;
        self.run_until(LATENCY, |world| {
            world.containers[container].address.is_some()
        })?;
        Ok(container)
    }
}

/// Blocks all UDP between two of this many hosts, and measures how long their containers cannot
/// talk.
///
/// # Errors
/// When an invariant is violated, or connectivity never returns.
pub fn blocked_udp(hosts: usize, secret: bool) -> Result<Duration, String> {
    let mut world = healthy(hosts, secret, None);
    let (one, two) = (world.start_container(3)?, world.start_container(4)?);
    world.recover(TIMEOUT)?;
    // A newly formed mesh uses longer timeouts for ten seconds (`gossip/src/load.rs`).
    world.run_for(Duration::from_secs(11))?;
    let blocked_at = world.now();
    for path in [(3, 4), (4, 3)] {
        world.network.paths.block(path, Traffic::UDP);
    }
    for _ in 0..500 {
        world.say(one, Some(two), 60);
        world.run_for(PING_INTERVAL)?;
    }
    let end = world.now();
    world.run_for(Duration::from_secs(1))?;
    let last_lost = world
        .traffic
        .unanswered(blocked_at..end)
        .last()
        .map_or(blocked_at, |(sent, _)| *sent);
    if last_lost + PING_INTERVAL >= end {
        Err("the containers never talk again".to_owned())
    } else {
        Ok(last_lost + PING_INTERVAL - blocked_at)
    }
}
