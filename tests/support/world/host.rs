//! A simulated host: its disk, its kernel and its router.
//!
//! Executes the router's outputs in order, as `daemon.rs` and `io/dataplane.rs` do on a real host,
//! with a queue in each direction between the control plane and the data plane. Anything that
//! affects the rest of the world becomes an [`Effect`].

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use weft_api::{ApiError, Response};
use weft_fastpath::{MacAddr, PROBE_ADDRESS, ProbeDatapath, ProbeEvent, Underlay, UplinkPort};
use weft_gossip::{DEFAULT_PORT, Identity, PeerName};
use weft_router::api::CallId;
use weft_router::containers::KernelFindings;
use weft_router::node::{Node, Output};
use weft_router::peers::datapath::Size;
use weft_router::policy::PolicyStart;
use weft_router::store::State;
use weft_sleeve::dataplane::{self, Dataplane};
use weft_sleeve::route::Source;

use super::availability::Availability;
use super::disk::Disk;
use super::frame::Arp;
use super::kernel::{EgressPort, Kernel, Port};
use super::native::Packet;
use super::reconciler::Job;
use super::router::{Launch, Router};

/// The queueing delay between the control plane, the data plane, the reconciler and the kernel.
pub(super) const QUEUE: Duration = Duration::from_micros(20);
/// How long transport events accumulate.
const BATCH: Duration = Duration::from_micros(300);
/// A timer that fires this often at the same instant counts as stuck.
const DUE_AGAIN: u32 = 40;

/// A deferred action of a host's router.
type Task = Box<dyn FnOnce(&mut Host)>;

/// An effect of a host on the rest of the world.
pub(super) enum Effect {
    /// Runs a task on the router after a delay.
    Later(Duration, Task),
    /// The router dials, writes to or closes a TCP connection.
    Transport(weft_gossip::Output),
    /// Its router sends a datagram from this port.
    Datagram(u16, SocketAddr, Vec<u8>),
    /// Its kernel sends a packet to the NIC with this address.
    Native(MacAddr, Packet),
    /// Its kernel sends a frame by VXLAN.
    Vxlan(SocketAddr, Vec<u8>),
    /// A frame arrives at a container.
    Frame(usize, Vec<u8>),
    /// Its router sends an ARP request for a VIP.
    Lan(Vec<u8>),
    /// A call is answered.
    Reply(CallId, Result<Response, ApiError>),
    /// The router begins to write its state.
    Writes,
    /// Container links were created, removed, or set up or down.
    LinksChanged,
    /// The router has left the cluster.
    Left,
    /// The router reached its scheduled crash.
    Dies,
    /// An invariant was violated.
    Broken(String),
}

/// One host.
pub(super) struct Host {
    pub(super) launch: Launch,
    pub(super) nickname: String,
    pub(super) identity: Identity,
    pub(super) name: PeerName,
    pub(super) disk: Disk,
    pub(super) kernel: Kernel,
    pub(super) router: Option<Router>,
    pub(super) availability: Availability,
    /// How often the router has started. Events for an earlier run are discarded.
    pub(super) starts: u32,
    pub(super) has_power: bool,
    /// The router's process is suspended until this time.
    pub(super) stopped_until: Duration,
    /// After this many more outputs the router dies.
    pub(super) dies_after: Option<u32>,
    /// The extra latency of each reconciler job.
    pub(super) kernel_delay: Duration,
    /// What the host's clock showed at the start of the world.
    clock: Instant,
    /// How far the host's Unix time is ahead.
    pub(super) clock_error: Duration,
    pub(super) now: Duration,
    /// The highest incarnation that others may have heard of.
    incarnation: u64,
    /// Whether to print the messages between the control plane, the data plane and the reconciler.
    pub(super) verbose: bool,
    pub(super) effects: VecDeque<Effect>,
}

impl Host {
    pub(super) fn new(launch: Launch, nickname: String, key: [u8; 32], clock: Instant) -> Self {
        let identity = launch.identity(key);
        let name = identity.name();
        Self {
            launch,
            nickname,
            identity,
            name,
            disk: Disk::default(),
            kernel: Kernel::new(name),
            router: None,
            availability: Availability::default(),
            starts: 0,
            has_power: true,
            stopped_until: Duration::ZERO,
            dies_after: None,
            kernel_delay: Duration::ZERO,
            clock,
            clock_error: Duration::ZERO,
            now: Duration::ZERO,
            incarnation: 0,
            verbose: false,
            effects: VecDeque::new(),
        }
    }

    /// Gives the host a new identity, an empty disk and an empty kernel.
    pub(super) fn reinstall(&mut self, nickname: String, key: [u8; 32]) {
        let new = Self::new(self.launch.clone(), nickname, key, self.clock);
        let Self {
            starts,
            has_power,
            now,
            verbose,
            ..
        } = *self;
        *self = Self {
            starts,
            has_power,
            now,
            verbose,
            ..new
        };
    }

    /// Empties the disk of a router that is not running. Its identity and its kernel stay.
    pub(super) fn lose_state(&mut self) {
        (self.disk, self.incarnation) = (Disk::default(), 0);
        self.availability = Availability::default();
    }

    /// What the host's clock shows.
    pub(super) fn time(&self) -> Instant {
        self.clock + self.now
    }

    /// Starts the router. Returns false if it cannot persist its state.
    pub(super) fn start(&mut self, seed: u64) -> Result<bool, String> {
        let mut state = match self.disk.state() {
            Some(bytes) => {
                State::decode(bytes).map_err(|error| format!("the state on disk: {error}"))?
            }
            None => State::default(),
        };
        state.launch.cluster_id = state
            .launch
            .cluster_id
            .or(self.launch.founding.cluster_id());
        state.launch.incarnation += 1;
        self.disk.begin(state.encode(), None);
        if self.disk.finish().is_err() {
            return Ok(false);
        }
        if state.launch.incarnation <= self.incarnation {
            return Err(format!(
                "incarnation {} is used twice",
                state.launch.incarnation
            ));
        }
        (self.starts, self.incarnation) = (self.starts + 1, state.launch.incarnation);
        let enforcement = &self.kernel.enforcement;
        let policies = PolicyStart {
            stamp: enforcement.permits().and_then(|permits| permits.stamp),
            has_rules: self.kernel.has_rules(),
            private: self.kernel.private_addresses(),
            ..PolicyStart::default()
        };
        let left = (self.disk.directory.clone(), policies);
        let (launch, nickname, identity) = (&self.launch, &self.nickname, &self.identity);
        let links = self.kernel.attached_links();
        let host = (
            KernelFindings {
                links,
                ..KernelFindings::default()
            },
            self.now + self.clock_error,
        );
        self.router = Some(Router::start(
            launch,
            (nickname, identity),
            state,
            left,
            host,
            seed,
            self.time(),
        ));
        self.kernel.learned = self
            .kernel
            .actual
            .learned
            .keys()
            .map(|mac| (*mac, true))
            .collect();
        self.run_periodic_work();
        self.drain_control();
        Ok(true)
    }

    /// The router's process ends. `was_written`: what it was writing is on the disk.
    pub(super) fn stop(&mut self, was_written: bool) {
        self.router = None;
        self.disk.interrupt(was_written);
        (self.stopped_until, self.dies_after) = (Duration::ZERO, None);
    }

    /// The host's clock jumps forward.
    pub(super) fn jump(&mut self, by: Duration) {
        self.clock += by;
        if let Some(router) = &mut self.router {
            (router.control_due, router.data_due) = (None, None);
            self.drain_control();
            self.drain_data();
        }
    }

    pub(super) fn later(&mut self, delay: Duration, task: impl FnOnce(&mut Self) + 'static) {
        self.effects.push_back(Effect::Later(delay, Box::new(task)));
    }

    /// Runs a task on the router now, or when its process resumes. Does nothing if it has exited.
    pub(super) fn run(&mut self, task: impl FnOnce(&mut Self) + 'static) {
        if self.now < self.stopped_until {
            self.later(self.stopped_until - self.now, task);
        } else if self.router.is_some() {
            task(self);
        }
    }

    /// Passes an input to the control plane and executes its outputs.
    pub(super) fn control(&mut self, input: impl FnOnce(&mut Node, Instant)) {
        let time = self.time();
        if let Some(router) = &mut self.router {
            input(&mut router.node, time);
            router.node.reconcile();
            self.drain_control();
        }
    }

    /// Queues a transport event. The control plane gets those of [`BATCH`] together, as that of a
    /// busy router does.
    pub(super) fn receive(&mut self, input: weft_gossip::Input) {
        let Some(router) = &mut self.router else {
            return;
        };
        router.received.push(input);
        if router.received.len() == 1 {
            self.later(BATCH, Self::handle_received);
        }
    }

    fn handle_received(&mut self) {
        let Some(router) = &mut self.router else {
            return;
        };
        let batch = std::mem::take(&mut router.received);
        self.control(|node, time| {
            batch
                .into_iter()
                .for_each(|input| node.handle_transport(input, time))
        });
    }

    /// Passes an input to the data plane and executes its outputs.
    pub(super) fn data(&mut self, input: impl FnOnce(&mut Dataplane, Instant)) {
        let time = self.time();
        if let Some(router) = &mut self.router {
            input(&mut router.data, time);
            self.drain_data();
        }
    }

    pub(super) fn trace(&self, what: &impl std::fmt::Debug) {
        if self.verbose {
            super::print(self.now, &format!("{}: {what:?}", self.nickname));
        }
    }

    fn drain_control(&mut self) {
        if self
            .router
            .as_ref()
            .is_some_and(|router| !router.node.has_converged())
        {
            self.effects.push_back(Effect::Broken(
                "the control plane did not settle".to_owned(),
            ));
        }
        let mut has_changed = false;
        while let Some(output) = self
            .router
            .as_mut()
            .and_then(|router| router.node.poll_output())
        {
            has_changed |= matches!(output, Output::Names(..) | Output::KernelUpdate(_));
            if let Some(left) = &mut self.dies_after {
                *left = left.saturating_sub(1);
                if *left == 0 {
                    return self.effects.push_back(Effect::Dies);
                }
            }
            self.carry_out(output);
        }
        if has_changed {
            self.compare_with_full_computation();
        }
        self.report_learned();
        let (now, clock) = (self.now, self.clock);
        let Some(router) = &mut self.router else {
            return;
        };
        let due = router
            .node
            .poll_timeout()
            .map(|due| due.saturating_duration_since(clock).max(now));
        if let Some(due) = due.filter(|due| router.control_due.is_none_or(|planned| *due < planned))
        {
            router.control_due = Some(due);
            self.later(due - now, Self::control_due);
        }
    }

    /// Checks what the router has derived incrementally.
    fn compare_with_full_computation(&mut self) {
        let Some(Router { node, sent, .. }) = &self.router else {
            return;
        };
        if let Some(part) = node.find_divergence(sent) {
            self.effects.push_back(Effect::Broken(format!(
                "the {part} differ from a full computation"
            )));
        }
    }

    fn control_due(&mut self) {
        let now = self.now;
        if self
            .router
            .as_mut()
            .and_then(|router| router.control_due.take_if(|due| *due <= now))
            .is_some()
        {
            self.count_due();
            self.control(|node, time| {
                if node.poll_timeout().is_some_and(|due| due <= time) {
                    node.handle_timeout(time);
                }
            });
        }
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Transport(output) => self.effects.push_back(Effect::Transport(output)),
            Output::Data(command) => {
                self.trace(&command);
                self.later(QUEUE, |host| {
                    host.data(|data, time| data.handle_command(command, time))
                });
            }
            Output::Names(..)
            | Output::Reachable(..)
            | Output::Machines(_)
            | Output::Sites(_)
            | Output::Detached { .. }
            | Output::DnsClients(_) => {} // DNS and events are not simulated
            Output::FindRoute { .. } => {} // a simulated host has one address
            Output::Persist => self.write(),
            Output::KernelUpdate(update) => {
                if let Some(router) = &mut self.router {
                    router.sent.add(update.clone(), &mut Default::default());
                }
                self.enqueue(Job::Update(update));
            }
            Output::Listen(_) => {} // every host hears all ARP requests for the VIP
            Output::Frame(_, frame) => self.effects.push_back(Effect::Lan(frame)),
            Output::Connect(call, link) => self.enqueue(Job::Connect(call, link)),
            Output::Probe {
                mac,
                size,
                datapath: ProbeDatapath::Native,
            } => {
                self.probe_natively(
                    mac,
                    if size == Size::Full {
                        self.launch.mtu()
                    } else {
                        0
                    },
                );
            }
            Output::Probe {
                mac,
                size,
                datapath: ProbeDatapath::Vxlan,
            } => {
                let sender = (self.kernel.device, Ipv4Addr::UNSPECIFIED);
                let mut probe = Arp::request(sender, PROBE_ADDRESS).frame(mac);
                if size == Size::Full {
                    probe.resize(14 + self.launch.mtu(), 0);
                }
                self.forward(Port::Host, &probe);
            }
            Output::Reply(call, result) => self.effects.push_back(Effect::Reply(call, result)),
            Output::Stop => {} // only a companion of the router asks for it
            Output::Leave(_) => {
                self.control(|node, time| node.leave(time));
                self.effects.push_back(Effect::Left);
            }
            // The simulated containers only broadcast, so they have joined no group.
            Output::Snoop(_) => {
                self.control(|node, time| node.handle_groups(Some([].into()), time))
            }
            Output::AttachAgain(_) => {} // the routes inside containers are not simulated
            Output::Inspect(..) | Output::SavePods(_) => self.effects.push_back(Effect::Broken(
                "an output that the simulation never requests".to_owned(),
            )),
        }
    }

    fn write(&mut self) {
        let Some(router) = &mut self.router else {
            return;
        };
        if std::mem::replace(&mut router.is_writing, true) {
            return self
                .effects
                .push_back(Effect::Broken("two writes at the same time".to_owned()));
        }
        let state = router.node.state();
        self.incarnation = self.incarnation.max(state.launch.incarnation);
        self.disk
            .begin(state.encode(), router.node.directory_to_save());
        self.effects.push_back(Effect::Writes);
        self.later(self.disk.delay, |host| {
            let result = host.disk.finish().map_err(std::io::Error::other);
            host.router
                .iter_mut()
                .for_each(|router| router.is_writing = false);
            host.control(|node, time| node.handle_persisted(result, time));
        });
    }

    fn drain_data(&mut self) {
        let Some(router) = &mut self.router else {
            return;
        };
        let mut outputs = dataplane::Outputs::default();
        router.data.end_batch(&mut outputs);
        for mut transmit in outputs.transmits {
            transmit.seal();
            let port = if let Some(Source::Port(port)) = transmit.source {
                port
            } else {
                DEFAULT_PORT
            };
            self.effects.extend(
                transmit
                    .datagrams()
                    .map(|one| Effect::Datagram(port, transmit.to(), one.to_vec())),
            );
        }
        while let Some(event) = router.data.poll_event() {
            if self.verbose {
                super::print(self.now, &format!("{}: {event:?}", self.nickname));
            }
            let task = |host: &mut Self| host.control(|node, time| node.handle_data(event, time));
            self.effects.push_back(Effect::Later(QUEUE, Box::new(task)));
        }
        outputs
            .frames
            .iter()
            .for_each(|(frame, _)| self.forward(Port::Uplink(UplinkPort::Sleeve), frame));
        let (now, clock) = (self.now, self.clock);
        let Some(router) = &mut self.router else {
            return;
        };
        let due = router
            .data
            .poll_timeout()
            .map(|due| due.saturating_duration_since(clock).max(now));
        if let Some(due) = due.filter(|due| router.data_due.is_none_or(|planned| *due < planned)) {
            router.data_due = Some(due);
            self.later(due - now, Self::data_due);
        }
    }

    fn data_due(&mut self) {
        let now = self.now;
        if self
            .router
            .as_mut()
            .and_then(|router| router.data_due.take_if(|due| *due <= now))
            .is_some()
        {
            self.count_due();
            self.data(|data, time| {
                if data.poll_timeout().is_some_and(|due| due <= time) {
                    data.handle_timeout(time);
                }
            });
        }
    }

    /// Detects a timer that stays due, which would spin a real CPU forever.
    fn count_due(&mut self) {
        let Some(router) = &mut self.router else {
            return;
        };
        let (last, times) = router.due_again;
        router.due_again = (self.now, if last == self.now { times + 1 } else { 0 });
        if times > DUE_AGAIN {
            self.effects
                .push_back(Effect::Broken("a deadline stays due".to_owned()));
        }
    }

    /// Reports newly learned and expired MAC addresses to the router.
    fn report_learned(&mut self) {
        for (mac, there) in std::mem::take(&mut self.kernel.learned) {
            self.send_report(weft_router::reconcile::KernelReport::Learned {
                macs: [(mac, there)].into(),
                is_complete: false,
            });
        }
    }

    /// Whether the router has this UDP port open.
    pub(super) fn has_port(&self, port: u16) -> bool {
        self.router
            .as_ref()
            .is_some_and(|router| router.quic.is_open(port))
    }

    /// A VXLAN packet has arrived.
    pub(super) fn take_vxlan(&mut self, from: IpAddr, frame: &[u8]) {
        if self.kernel.accepts(from) {
            self.forward(Port::Uplink(UplinkPort::Vxlan(Underlay::of(from))), frame);
        }
    }

    /// A container sends a frame.
    pub(super) fn take_frame(&mut self, container: usize, frame: &[u8]) {
        if self
            .kernel
            .connected()
            .any(|(connected, _)| connected == container)
            && !self.kernel.is_closed(container)
        {
            self.forward(Port::Container(container), frame);
            self.report_learned();
        }
    }

    /// A frame comes into the bridge.
    pub(super) fn forward(&mut self, from: Port, frame: &[u8]) {
        for (egress_port, frame) in self.kernel.forward(from, frame, self.now) {
            match egress_port {
                EgressPort::Container(container) if self.kernel.is_closed(container) => {}
                EgressPort::Container(container) => {
                    self.effects.push_back(Effect::Frame(container, frame))
                }
                EgressPort::Vxlan(to) => self.effects.push_back(match self.native_hop(&frame) {
                    Some(nic) => Effect::Native(nic, Packet::Frame(frame)),
                    None => Effect::Vxlan(to, frame),
                }),
                EgressPort::Host => self.hear(&frame),
                EgressPort::Router => self.later(QUEUE, move |host| {
                    host.data(|data, time| {
                        if data.wants_frames() {
                            data.handle_captured(&frame, None, time);
                        }
                    });
                }),
            }
        }
    }

    /// Delivers a frame to the host's network stack, which answers probes even without a router.
    fn hear(&mut self, frame: &[u8]) {
        let Some(arp) = Arp::parse(frame) else { return };
        let (sender, _) = arp.sender;
        let event = if arp.is_request && arp.target.1 == PROBE_ADDRESS {
            self.forward(Port::Host, &arp.answer(self.kernel.mac));
            sender.is_vxlan().then_some(ProbeEvent::Request(sender))
        } else {
            sender
                .vxlan_beside_bridge()
                .filter(|_| !arp.is_request)
                .map(ProbeEvent::Reply)
        };
        if let Some(event) = event {
            self.later(QUEUE, move |host| {
                host.control(|node, time| node.handle_probe(event, time))
            });
        }
    }
}
