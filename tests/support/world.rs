//! A deterministic simulation of a whole cluster, in one process and in virtual time.
//!
//! Every router runs the real control plane ([`weft_router::node::Node`]) and data plane
//! ([`weft_sleeve::dataplane::Dataplane`]). Everything else is a model: kernels with bridges and
//! VXLAN devices, disks, clocks, the network, and containers that start, exchange traffic and exit.
//! One seed determines the whole run, so every failure is reproducible.
//!
//! ```text
//!                                                                                other hosts
//!                                                                                     ▲
//!  workload.rs ── calls ──► host.rs: router.rs, kernel.rs, disk.rs ── packets ──► network.rs
//!                               │   ▲                                                 ▲
//!  container.rs ◄── frames ─────┘   └──────────────── faults.rs ─────────────────────┘
//!
//!  rules.rs, traffic.rs    invariants that must always hold
//!  policies.rs             network policies, and the invariant that they fail closed
//!  private_networks.rs     Docker's networks, and the invariant that they stay apart
//!  vips.rs                 VIPs, in the worlds with policies
//!  availability.rs         the invariant that containers are open
//!  alone.rs                a host boots without its peers
//!  recovery.rs             convergence after the last fault
//!  scenario.rs             generates and runs a world from a seed
//!  figures.rs              measures healthy worlds
//!  secrecy.rs              forward secrecy: records traffic, then compromises a host
//!  features.rs             draws sites, members (administrator.rs), native routing (native.rs) and
//!                          container IPv6
//!  sites.rs                gateways and addresses
//!  nat.rs, quic.rs, wan.rs what lies between the sites
//!  line.rs                 a line with a finite rate
//!  duplicates.rs           a host is removed while it runs, and its addresses are used twice
//!  fleet.rs                hosts and Kubernetes nodes that are replaced
//! ```

mod administrator;
mod alone;
mod availability;
mod container;
mod detours;
mod disk;
mod duplicates;
mod events;
mod faults;
mod features;
mod figures;
mod fleet;
mod frame;
mod host;
mod kernel;
mod line;
mod nat;
mod native;
mod network;
mod paths;
mod policies;
mod private_networks;
mod quic;
mod reconciler;
mod recovery;
mod regressions;
mod router;
mod rules;
mod scenario;
mod secrecy;
mod sites;
mod traffic;
mod unlike;
mod vips;
mod wan;
mod workload;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use weft_gossip::{Connected, ConnectionId, DEFAULT_PORT, Input, PeerName, TransportKind};
use weft_router::api::CallId;

use container::Container;
use events::HostId;
use faults::Faults;
use frame::{Arp, Message};
use host::{Effect, Host};
use nat::Nat;
use network::Network;
use paths::{INTERFACE_MTU, Traffic as Kind};
use policies::PolicyLog;
use private_networks::NetworkLog;
use rules::Rules;
use sites::Sites;
use traffic::Traffic;
use workload::Operation;

pub use alone::{Sabotage, booted_alone};
pub use duplicates::{
    removed_while_running, restarted_with_stale_records, rolled_back_beside_one_member,
};
pub use figures::blocked_udp;
pub use fleet::{
    deleted_node_and_partition, partition_beyond_remove_after, replaced_machines,
    replaced_plain_hosts,
};
pub use policies::Policies;
pub use regressions::{
    detour_appears_late, lossy_link_stays_unused, relays_fail_in_turn, sites_apart_for_minutes,
    thin_line_returns,
};
pub use scenario::{Outcome, SeedFailure, Shape, run};
pub use secrecy::recorded_and_seized;

/// The number of journal lines that a failure shows.
const JOURNAL_LINES: usize = 60;
/// The IP and UDP headers of a datagram, in bytes.
const UDP_IPV4: usize = 28;
const UDP_IPV6: usize = 48;
/// The retry interval and the number of attempts for an unanswered dial.
const DIAL_PAUSE: Duration = Duration::from_secs(1);
const DIAL_ATTEMPTS: u32 = 4;
/// The source port of every outgoing connection.
const EPHEMERAL_PORT: u16 = 40_000;
/// How long a router waits before it starts again, in milliseconds.
const RESTART_PAUSE: std::ops::Range<u64> = 20..5_000;

/// The world.
struct World {
    network: Network,
    sites: Rc<Sites>,
    nat: Nat,
    hosts: Vec<Host>,
    /// The peers for which a token was issued.
    invited: BTreeSet<PeerName>,
    containers: Vec<Container>,
    /// Pending API calls, with the host that received each.
    calls: BTreeMap<CallId, (HostId, Operation)>,
    last_call: u64,
    /// Whether containers generate background traffic.
    is_busy: bool,
    traffic: Traffic,
    rules: Rules,
    policies: PolicyLog,
    private_networks: NetworkLog,
    faults: Faults,
    rng: StdRng,
    steps: u64,
    /// Packets and TCP segments delivered.
    packets: u64,
    /// The last datagram with frames, as an eavesdropper recorded it.
    recorded: Vec<u8>,
    /// The first invariant violation.
    broken: Option<String>,
    journal: VecDeque<String>,
    verbose: bool,
}

impl World {
    /// A world with these hosts, all of them switched off.
    fn new(hosts: Vec<Host>, network: Network, seed: u64) -> Self {
        let sites = Rc::clone(&hosts[0].launch.features.sites);
        Self {
            network,
            nat: Nat::new(Rc::clone(&sites), !seed),
            sites,
            hosts,
            invited: BTreeSet::new(),
            containers: Vec::new(),
            calls: BTreeMap::new(),
            last_call: 0,
            is_busy: false,
            traffic: Traffic::default(),
            rules: Rules::default(),
            policies: PolicyLog::default(),
            private_networks: NetworkLog::default(),
            faults: Faults::default(),
            rng: StdRng::seed_from_u64(seed),
            steps: 0,
            packets: 0,
            recorded: Vec::new(),
            broken: None,
            journal: VecDeque::new(),
            verbose: false,
        }
    }

    fn now(&self) -> Duration {
        self.network.now
    }

    /// Adds a line to the journal that a failure prints.
    fn note(&mut self, what: String) {
        if self.verbose {
            print(self.now(), &what);
        }
        if self.journal.len() == JOURNAL_LINES {
            self.journal.pop_front();
        }
        self.journal
            .push_back(format!("{:>10.6} {what}", self.now().as_secs_f64()));
    }

    /// Records the first invariant violation.
    fn check(&mut self, result: Result<(), String>) {
        if let (Err(what), None) = (result, &self.broken) {
            self.broken = Some(what);
        }
    }

    /// Advances virtual time and runs the events that fall due.
    fn run_for(&mut self, time: Duration) -> Result<(), String> {
        let until = self.now() + time;
        while let Some((at, event)) = self.network.events.next(until) {
            self.network.now = at;
            self.steps += 1;
            event(self);
            self.check_policies();
            self.check_networks();
            if let Some(broken) = self.broken.take() {
                return Err(broken);
            }
        }
        self.network.now = until;
        self.check_sizes()
    }

    /// A host, with its clock brought up to date. Call [`World::settle`] after changing it.
    fn host(&mut self, host: HostId) -> &mut Host {
        self.hosts[host].now = self.network.now;
        &mut self.hosts[host]
    }

    /// Runs a task on a host's router and applies its effects.
    fn router(&mut self, host: HostId, task: impl FnOnce(&mut Host) + 'static) {
        self.host(host).run(task);
        self.settle(host);
    }

    /// Schedules an event for the current run of a host's router. A restart cancels it.
    fn after(&mut self, delay: Duration, host: HostId, event: impl FnOnce(&mut Self) + 'static) {
        let starts = self.hosts[host].starts;
        self.network.after(delay, move |world| {
            if world.hosts[host].starts == starts {
                event(world);
            }
        });
    }

    fn start(&mut self, host: HostId) {
        if self.hosts[host].router.is_some() || !self.hosts[host].has_power {
            return;
        }
        let seed = self.rng.random();
        match self.host(host).start(seed) {
            Ok(true) => self.note(format!("host{host} starts")),
            Ok(false) => self
                .network
                .after(Duration::from_secs(1), move |world| world.start(host)),
            Err(error) => self.check(Err(format!("host{host}: {error}"))),
        }
        self.settle(host);
    }

    /// Stops a host's router. With `resets`, its kernel resets the TCP connections; after a power
    /// failure they just go silent.
    fn stop(&mut self, host: HostId, resets: bool) {
        for connection in self.network.ids(host) {
            if resets && self.network.is_tcp(host, connection) {
                self.network.close(host, connection, "connection reset");
            } else {
                self.network.forget(host, connection);
            }
        }
        if self.hosts[host].router.is_none() {
            return;
        }
        let was_written = self.rng.random();
        self.hosts[host].stop(was_written);
        self.note(format!("host{host} ends"));
        let lost: Vec<CallId> = self
            .calls
            .iter()
            .filter(|(_, (asked, _))| *asked == host)
            .map(|(call, _)| *call)
            .collect();
        for call in lost {
            if let Some((_, operation)) = self.calls.remove(&call) {
                self.repeat(operation);
            }
        }
        let pause = Duration::from_millis(self.rng.random_range(RESTART_PAUSE));
        self.network.after(pause, move |world| world.start(host));
    }

    /// Applies a host's pending effects.
    fn settle(&mut self, host: HostId) {
        while let Some(effect) = self.hosts[host].effects.pop_front() {
            match effect {
                Effect::Later(delay, task) => {
                    self.after(delay, host, move |world| world.router(host, task))
                }
                Effect::Transport(output) => self.transport_output(host, output),
                Effect::Datagram(port, to, bytes) => self.send_datagram((host, port), to, bytes),
                Effect::Native(nic, packet) => self.send_native(host, nic, packet),
                Effect::Vxlan(to, frame) => self.send_vxlan(host, to, frame),
                Effect::Frame(container, frame) => self.frame_arrives(container, &frame),
                Effect::Lan(frame) => self.send_on_lan(host, &frame),
                Effect::Reply(call, result) => self.answered(call, result),
                Effect::Writes => self.check_state(host),
                Effect::LinksChanged => self.check_links(host),
                Effect::Left => self.leave(host),
                Effect::Dies => self.stop(host, true),
                Effect::Broken(what) => self.check(Err(format!("host{host}: {what}"))),
            }
        }
        self.check_availability(host);
    }

    fn transport(&mut self, host: HostId, input: Input) {
        self.router(host, |host| host.receive(input));
    }

    fn transport_output(&mut self, host: HostId, output: weft_gossip::Output) {
        use weft_gossip::Output as Mesh;
        match output {
            Mesh::Dial {
                connection, target, ..
            } => {
                if let (TransportKind::Quic, Some(address)) = (target.transport(), target.address())
                {
                    return self.dial_quic(host, connection, address);
                }
                let to = target
                    .address()
                    .and_then(|address| self.sites.neighbour(host, address.ip()));
                match to.filter(|to| *to < self.hosts.len()) {
                    Some(to) => {
                        self.network.dial(host, connection);
                        let takes = self.network.paths.segment(host, to) * 2;
                        self.after(takes, host, move |world| {
                            world.dial(host, connection, to, 0)
                        });
                    }
                    // A gateway announces the address that other sites see. No NAT here hairpins
                    // TCP.
                    None if target.address().is_some_and(|to| sites::is_public(to.ip())) => {
                        self.network.dial(host, connection);
                    }
                    None => self.check(Err(format!(
                        "host{host} dials {target}, which is not a host of its site"
                    ))),
                }
            }
            Mesh::Send { connection, bytes } => {
                self.refresh_mapping(host, connection);
                self.network.send(host, connection, bytes);
            }
            Mesh::Close { connection } => {
                self.network
                    .close(host, connection, "closed by the other side")
            }
            Mesh::Established { .. }
            | Mesh::Lost { .. }
            | Mesh::ClusterEntriesChanged(_)
            | Mesh::MembershipChanged
            | Mesh::KeysChanged
            | Mesh::Joined { .. }
            | Mesh::RecordChanged { .. }
            | Mesh::Removed { .. }
            | Mesh::ReachabilityChanged { .. }
            | Mesh::Refused { .. }
            | Mesh::TargetUnreachable { .. } => {
                self.check(Err(format!(
                    "host{host}: {output:?} is not for the network"
                )));
            }
        }
    }

    /// Connects a router to another host. The path must be open in both directions.
    fn dial(&mut self, host: HostId, connection: ConnectionId, to: HostId, attempt: u32) {
        if !self.network.is_wanted(host, connection) {
            return;
        }
        let passes = |from, to| self.network.paths.passes(from, to, Kind::Tcp);
        let Host {
            has_power,
            stopped_until,
            ..
        } = self.hosts[to];
        if !has_power || self.now() < stopped_until || !passes(host, to) || !passes(to, host) {
            if attempt == DIAL_ATTEMPTS {
                return self.dial_failed(host, connection, "no answer");
            }
            return self.after(DIAL_PAUSE, host, move |world| {
                world.dial(host, connection, to, attempt + 1)
            });
        }
        let address = |host: HostId| self.hosts[host].launch.address(host);
        let (from, listening) = (
            SocketAddr::new(address(host).ip(), EPHEMERAL_PORT),
            address(to),
        );
        let (outbound, inbound) = (
            Connected::tcp(listening, Some(from)),
            Connected::tcp(from, Some(listening)),
        );
        self.establish((host, outbound), connection, (to, inbound));
    }

    /// Offers a connection to the router that was dialled. Each host comes with its view of the
    /// connection.
    fn establish(
        &mut self,
        (host, connected): (HostId, Connected),
        connection: ConnectionId,
        (to, inbound): (HostId, Connected),
    ) {
        let mut accepted = None;
        self.host(to)
            .control(|node, time| accepted = node.accept(inbound, time));
        match accepted {
            Some(id) => {
                self.network
                    .connect([(host, connection), (to, id)], connected.transport());
                self.transport(
                    host,
                    Input::Dialed {
                        connection,
                        connected,
                    },
                );
            }
            None => self.dial_failed(host, connection, "connection refused"),
        }
        self.settle(to);
    }

    fn dial_failed(&mut self, host: HostId, connection: ConnectionId, error: &str) {
        self.network.forget(host, connection);
        self.transport(
            host,
            Input::DialFailed {
                connection,
                error: error.into(),
            },
        );
    }

    /// Delivers what has arrived at one end of a TCP connection.
    fn tcp(&mut self, connection: u64, end: usize) {
        let Some((from, to)) = self.network.hosts(connection, end) else {
            return;
        };
        let Host {
            has_power,
            stopped_until,
            ..
        } = self.hosts[to];
        if has_power && self.now() < stopped_until {
            return self
                .network
                .events
                .plan(stopped_until, move |world| world.tcp(connection, end));
        }
        // For a host without power, this is tried again when it is switched on.
        while has_power && let Some((id, segment)) = self.network.take_arrived(connection, end) {
            self.packets += 1;
            if let Some((connection, queued)) = self.network.report(connection, end) {
                self.transport(from, Input::Writable { connection, queued });
            }
            if segment.is_err() {
                self.network.forget(to, id);
            }
            self.transport(
                to,
                match segment {
                    Ok(bytes) => Input::Received {
                        connection: id,
                        bytes,
                    },
                    Err(reason) => Input::Closed {
                        connection: id,
                        error: Some(reason.to_owned()),
                    },
                },
            );
        }
    }

    fn send_datagram(&mut self, (from, port): (HostId, u16), to: SocketAddr, bytes: Vec<u8>) {
        if !self.sites.is_gateway(from) && self.sites.neighbour(from, to.ip()).is_none() {
            return self.check(Err(format!(
                "host{from} sends to {to} in another site, although it is no gateway"
            )));
        }
        let port = if self.hosts[from].has_port(port) {
            port
        } else {
            DEFAULT_PORT
        };
        let route = self.nat.route((from, port), to, self.network.now);
        let route = route.filter(|((host, _), _)| *host < self.hosts.len());
        self.check_datagram(from, route.map(|((host, _), _)| host), &bytes);
        self.record(&bytes);
        let size = bytes.len() + if to.is_ipv4() { UDP_IPV4 } else { UDP_IPV6 };
        if size > INTERFACE_MTU {
            let length = bytes.len();
            return self
                .host(from)
                .data(|data, time| data.handle_too_large(to, length, time));
        }
        let Some(((host, port), source)) = route else {
            return;
        };
        self.network
            .send_packet((from, host), Kind::Sleeve, size, move |world| {
                if world.hosts[host].has_port(port) {
                    world.datagram_arrives(host, source, bytes);
                }
            });
    }

    fn send_vxlan(&mut self, from: HostId, to: SocketAddr, frame: Vec<u8>) {
        self.check_clear_text(from, &frame);
        let Some(host) = self
            .sites
            .neighbour(from, to.ip())
            .filter(|host| *host < self.hosts.len())
        else {
            return self.check(Err(format!(
                "host{from} sends VXLAN to {to}, which is not a host of its site"
            )));
        };
        let size = frame.len() + INTERFACE_MTU - self.hosts[from].launch.mtu() - 14;
        let source = self.hosts[from].launch.address(from).ip();
        self.network
            .send_packet((from, host), Kind::Vxlan, size, move |world| {
                if world.hosts[host].has_power {
                    world.packets += 1;
                    world.host(host).take_vxlan(source, &frame);
                    world.settle(host);
                }
            });
    }

    fn datagram_arrives(&mut self, host: HostId, from: SocketAddr, mut bytes: Vec<u8>) {
        if self.hosts[host].has_power {
            self.packets += 1;
            self.router(host, move |host| {
                host.data(|data, time| {
                    data.handle_datagram(&data.opener().open(from, &mut bytes), time);
                });
            });
        }
    }
}

fn print(now: Duration, what: &str) {
    eprintln!("{:>10.6} {what}", now.as_secs_f64());
}
