//! Watches for chains of other firewalls that drop our packets, or that the flow cache must not
//! skip.
//!
//! iptables-legacy sends no notifications, so it has to be polled. Large rule sets are slow to read
//! and must not delay containers, so the polling has its own thread.

use std::net::IpAddr;
use std::time::Duration;
use std::{io, thread};

use ipnet::{IpNet, Ipv4Net};
use tokio::sync::{mpsc, watch};
use weft_api::Problem;
use weft_fastpath::{NeededTraffic, OtherFirewalls, VolatileRules};
use weft_gossip::io::supervisor::Supervised;

use crate::config::Config;
use crate::io::clock;
use crate::reconcile::DesiredKernel;

/// The shortest poll interval. It trades CPU time against how long dropped packets go unnoticed.
const INTERVAL: Duration = Duration::from_millis(400);
/// How long a new firewall problem must persist before it is confirmed. The delay gives the
/// reconciler time to restore our FORWARD rules, and another firewall time to finish reloading.
const CONFIRMATION: Duration = Duration::from_millis(200);
/// After this many polls, unchanged rules are evaluated again, because routes may have changed.
const POLLS_PER_EVALUATION: u32 = 20;

/// A report from the polling thread.
#[derive(Debug)]
pub enum FirewallReport {
    /// A chain appears to drop our packets. Restoring our FORWARD rules may fix that.
    Suspected,
    /// The complete list of chains that drop our packets.
    Confirmed(Vec<Problem>),
    /// The rules that must see every packet have changed.
    Volatile(VolatileRules),
}

/// The handle of the polling thread. Dropping the handle stops the thread.
#[derive(Debug)]
pub struct FirewallWatch {
    networks: Vec<IpNet>,
    is_gateway: bool,
    traffic: watch::Sender<NeededTraffic>,
    reports: mpsc::Receiver<FirewallReport>,
}

impl FirewallWatch {
    /// Starts the thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn spawn(config: &Config, desired: &DesiredKernel) -> io::Result<Self> {
        let networks: Vec<IpNet> = config.ranges().collect();
        let (traffic, needed) = watch::channel(needed_traffic(&networks, config.gateway, desired));
        let (found, reports) = mpsc::channel(1); // A full channel blocks the polling thread.
        thread::Builder::new()
            .name("firewall-watch".to_owned())
            .spawn(move || run(&needed, &found))?;
        Ok(Self {
            networks,
            is_gateway: config.gateway,
            traffic,
            reports,
        })
    }

    /// Waits for the next report about the traffic that `desired` needs. Cancel safe.
    pub async fn next(&mut self, desired: &DesiredKernel) -> Option<FirewallReport> {
        self.traffic
            .send_replace(needed_traffic(&self.networks, self.is_gateway, desired));
        self.reports.recv().await
    }
}

/// Describes the traffic that other firewalls must allow. One peer stands in for all of them.
fn needed_traffic(networks: &[IpNet], is_gateway: bool, desired: &DesiredKernel) -> NeededTraffic {
    let local = &desired.local;
    let ports = desired.ports;
    let name_server = IpAddr::V4(weft_api::DNS_ADDRESS);
    let expose = (!networks.is_empty()).then(|| local.host.weft(["expose"]));
    let mut networks = networks.to_vec();
    if networks.is_empty() {
        // With `--range none`, the /24 of one container stands in for the range.
        let address = local
            .rules
            .local_addresses
            .iter()
            .find(|address| **address != name_server);
        networks.extend(address.map(|address| IpNet::V4(Ipv4Net::new_assert(*address, 24))));
    }

    let peers = || {
        desired
            .remotes
            .peers()
            .values()
            .filter(|peer| !peer.address.is_unspecified())
    };
    let over_vxlan = peers()
        .find(|peer| peer.allows_fastpath)
        .map(|peer| peer.address.to_canonical());
    // A gateway ignores peers without fastpath here: they may be in other sites, and need no open
    // mesh port.
    let any_peer = peers()
        .find(|peer| peer.allows_fastpath || !is_gateway)
        .map(|peer| peer.address.to_canonical());
    let sleeve_peer = local.links.sleeve.and(any_peer);
    let serves_dns = local.links.addresses.contains(&name_server.into());

    NeededTraffic {
        bridge: local.links.bridge.clone(),
        expose,
        networks,
        addresses: local.links.addresses.clone(),
        name_server: serves_dns.then_some(name_server),
        netfilter: local.links.netfilter,
        published: local.rules.nat.is_public(),
        is_confined: local.rules.subnets.is_confined,
        subnets: local.rules.subnets.own.keys().copied().collect(),
        mesh: any_peer.map(|peer| (ports.mesh, peer)),
        sleeve: sleeve_peer.map(|peer| (ports.mesh, peer)),
        vxlan: over_vxlan.map(|peer| (ports.vxlan, peer)),
    }
}

fn run(needed: &watch::Receiver<NeededTraffic>, reports: &mpsc::Sender<FirewallReport>) {
    let _supervised = Supervised::blocking("the watcher of other firewalls");
    let mut evaluator = Evaluator::default();
    let mut reported = Vec::new();
    let mut volatile = VolatileRules::default();
    let mut took = Duration::ZERO;
    while !reports.is_closed() {
        // Huge tables of iptables-legacy are read less often, so that this thread sleeps most of
        // the time.
        clock::pause((took * 5).clamp(INTERVAL, 5 * INTERVAL));
        let began = clock::now();
        let mut found = evaluator.poll(needed);
        took = clock::now() - began;

        // A send fails only if the handle was dropped, which ends the loop.
        if evaluator.volatile != volatile {
            volatile.clone_from(&evaluator.volatile);
            let _ = reports.blocking_send(FirewallReport::Volatile(volatile.clone()));
        }
        if found != reported && !found.is_empty() {
            let _ = reports.blocking_send(FirewallReport::Suspected);
            clock::pause(CONFIRMATION);
            found = evaluator.poll(needed);
        }
        if found != reported {
            reported.clone_from(&found);
            let _ = reports.blocking_send(FirewallReport::Confirmed(found));
        }
    }
}

/// Evaluates the rules of other firewalls, and caches the result while the rules and the needed
/// traffic are unchanged.
#[derive(Default)]
struct Evaluator {
    evaluated: Option<(OtherFirewalls, NeededTraffic)>,
    problems: Vec<Problem>,
    volatile: VolatileRules,
    /// The number of polls since the last evaluation.
    polls: u32,
}

impl Evaluator {
    /// Returns the problems that other firewalls cause. If their rules cannot be read, usually
    /// because they are being changed, returns the previous result.
    fn poll(&mut self, needed: &watch::Receiver<NeededTraffic>) -> Vec<Problem> {
        let traffic = needed.borrow().clone();
        if let Err(error) = self.update(traffic) {
            tracing::debug!(%error, "failed to read the rules of other firewalls");
        }
        self.problems.clone()
    }

    fn update(&mut self, traffic: NeededTraffic) -> io::Result<()> {
        let inputs = (OtherFirewalls::read()?, traffic);
        self.polls = self.polls.saturating_add(1);
        if self.evaluated.as_ref() != Some(&inputs) || self.polls >= POLLS_PER_EVALUATION {
            let (firewalls, traffic) = &inputs;
            *self = Self {
                problems: firewalls.diagnose(traffic)?,
                volatile: firewalls.volatile_rules(traffic)?,
                evaluated: Some(inputs),
                polls: 0,
            };
        }
        Ok(())
    }
}
