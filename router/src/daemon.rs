//! Starts and runs the router: builds its components from the configuration and passes events
//! between them.
//!
//! One loop on a current-thread runtime runs the control plane ([`Node`]). The data plane has its
//! own threads, and the reconciler its own task.
//!
//! ```text
//!  start:  check the configuration → lock and read the state → acquire sockets and bridge
//!          → set up the kernel → start the data plane
//!          (after a restart, the data plane comes before the kernel)
//!  loop:   expired timers, then a batch of events from one source → Node
//!          → execute its outputs in order
//!  stop:   close the sockets; bridge, containers and state stay for the next start
//! ```

mod audit;
mod boot;
mod catalogue;
mod catch_up;
mod flow_cache;
mod reattach;
mod refusal;
mod reload;
mod resources;
mod saved;
mod service;
mod settings;
mod sleeve;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior, interval_at};
use weft_api::{ApiError, Request, Response};
use weft_cache::Cache;
use weft_fastpath::{
    BridgeName, Component, ContainerLink, Fastpath, Listener, ProbeEvent, Prober, VipSockets,
};
use weft_gossip::Target;
use weft_gossip::io::{Transport, TransportEvent};

use crate::api::CallId;
use crate::api::io::server::{Callers, IncomingCall};
use crate::api::io::socket::SocketFile;
use crate::config::{Config, InterfaceName, KernelConfig};
use crate::containers::io::detached::Detached;
use crate::containers::io::snooper::Snooper;
use crate::discovery::io::DiscoverySocket;
use crate::io::{capabilities, clock, forbid_core_dumps, or_never, signals, trim_heap};
use crate::node::{Node, Output};
use crate::peers::datapath::Size;
use crate::reconcile::io::bridge::BridgeClaim;
use crate::reconcile::io::firewall_watch::FirewallWatch;
use crate::reconcile::io::firewalld;
use crate::reconcile::io::host::{self, Listening};
use crate::reconcile::io::reconciler::{self, Answer, Job};
use crate::reconcile::io::taken_ports::TakenPorts;
use crate::reconcile::{DesiredKernel, Inspection, KernelReport, KernelStatus, Remotes};
use crate::status::counters;
use crate::status::io::journal;
use crate::status::problem_log::ProblemLog;
use crate::store::io as store;
use crate::store::io::{Loaded, Store, Writer, protection};
use crate::store::names;
use audit::Audit;
pub use boot::guard;
pub use catalogue::idle_metrics;
use catch_up::CatchUp;
use reattach::Reattach;
pub use refusal::{check, check_kernel, overlapping_routes, underlay_in_vrf};
use reload::Reloader;
pub use reload::{ConfigSource, Reloaded};
use resources::HostResources;
use service::{Watchdog, notify_service_manager};
use settings::{capture_mode, name_server, native};
use weft_dns::NameServer;
use weft_sleeve::dataplane::{Command, Event};
use weft_sleeve::io::capture::CaptureKind;
use weft_sleeve::io::dataplane::DataplaneHandle;

/// The capacity of the data plane's event queue. While it is full, the data plane keeps further
/// events in its own buffer, which drops the oldest on overflow.
const EVENTS: usize = 1024;

/// How long the loop takes ready events from one source before it reconciles and turns to timers
/// and other sources.
const BATCH_TIME: Duration = Duration::from_millis(10);

/// The timeout for each of three shutdown steps: finishing the discovery socket's responses,
/// flushing gossip messages and finishing API responses.
const END_TIMEOUT: Duration = Duration::from_millis(300);

/// How often the heap is trimmed, and the peers' records are considered for a write to disk.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(30);

/// Runs the router until a signal or `weft reset` ends it. SIGHUP reloads the configuration from
/// `source`.
///
/// # Errors
/// If the router cannot start, which leaves a new host unchanged, or if one of its threads dies. An
/// error that only an administrator can fix is a [`ConfigError`](crate::config::ConfigError); see
/// [`check`].
pub fn run(config: Config, source: ConfigSource) -> anyhow::Result<()> {
    forbid_core_dumps();
    let mut paths = vec![config.state_dir.as_path(), config.socket.as_path()];
    paths.extend(source.files.iter().map(|file| file.as_path()));
    // Capabilities are per thread, so this precedes the first thread.
    capabilities::restrict(&paths).context("cannot drop unused capabilities")?;
    check(&config)?;
    // The start of the cache drops `CAP_BPF` and `CAP_PERFMON`.
    weft_fastpath::load_classifiers();
    let flow_cache = flow_cache::start(&config)?;

    let mut reloader = Reloader::new(config, source);
    // It outlives a restart for a freed port, so that the end of that problem is logged.
    let mut problem_log = ProblemLog::new(clock::now());
    loop {
        let reason = run_once(&mut reloader, &mut problem_log, flow_cache.cache())?;
        if !matches!(reason, StopReason::PortFreed) {
            return Ok(());
        }
    }
}

/// Why the control loop has exited.
enum StopReason {
    Signal(&'static str),
    /// An API call has asked the router to stop.
    Stop,
    /// A port that was in use at startup is free now, so the router restarts.
    PortFreed,
    /// The reconciler has finished the teardown for `weft reset`. Holds the API call and any
    /// teardown errors.
    TornDown(CallId, Vec<String>),
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
}

fn run_once(
    reloader: &mut Reloader,
    problem_log: &mut ProblemLog,
    cache: &Cache,
) -> anyhow::Result<StopReason> {
    let runtime = runtime()?;
    runtime.block_on(async {
        let bridge = reloader.config.bridge.clone();
        let mut hangups = signal(SignalKind::hangup())?;
        let mut daemon = Daemon::start(reloader.config.clone(), cache.clone()).await?;
        daemon
            .node
            .show_config(&reloader.config, reloader.problem.clone());
        notify_service_manager(NotifyState::Ready);
        let reason = daemon.serve(&mut hangups, reloader, problem_log).await?;
        log_stop(&reason);
        if !matches!(reason, StopReason::PortFreed) {
            // Its thread detaches from the NICs meanwhile.
            cache.stop();
        }
        daemon.end(&reason, &bridge).await;
        Ok(reason)
    })
}

fn log_stop(reason: &StopReason) {
    match reason {
        StopReason::Signal(signal) => tracing::info!(
            signal,
            "router stopping; containers stay attached, but encrypted traffic is not forwarded \
             until it restarts"
        ),
        StopReason::Stop => {
            tracing::info!("router stopping on an API request; containers stay attached");
        }
        StopReason::PortFreed => {
            tracing::info!(
                "a port that was in use at startup is now free; restarting the router to bind it"
            )
        }
        StopReason::TornDown(..) => {}
    }
}

/// Returns the error that ends the process when a component has died, so that the service manager
/// starts a new one.
fn died(component: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "{component} has stopped unexpectedly; the router exits, and must be started again"
    )
}

/// The control plane, with the sources of its events and the components that execute its outputs.
struct Daemon {
    node: Node,
    audit: Option<Audit>,
    store: Writer,
    /// Keeps other routers off the bridge.
    claim: BridgeClaim,
    transport: Transport,
    /// When [`Self::read_sessions`] has last polled its sockets.
    sessions_read_at: Instant,
    /// The ports that other processes were using at startup.
    taken: TakenPorts,
    /// The data plane and its events; `None` without sleeve, and while the router is leaving.
    data: Option<DataplaneHandle>,
    events: mpsc::Receiver<Event>,
    /// The queues to and from the reconciler.
    jobs: mpsc::UnboundedSender<Job>,
    answers: mpsc::Receiver<Answer>,
    cache: Cache,
    prober: Prober,
    /// The sockets for ARP and NDP about VIPs.
    lan: VipSockets,
    snooper: Snooper,
    /// The DNS server for container names; `None` with `--no-dns`.
    name_server: Option<NameServer>,
    _dns_socket: Option<SocketFile>,
    /// `None` if its path cannot be used.
    discovery: Option<DiscoverySocket>,
    /// Ticks every [`HOUSEKEEPING_INTERVAL`].
    housekeeping: Interval,
    /// The container MTU that the data plane has.
    mtu: u16,
    calls: mpsc::Receiver<IncomingCall>,
    signals: signals::Signals,
    callers: Callers,
    catch_up: CatchUp<IncomingCall>,
    detached: Detached,
    reattach: Reattach,
    /// The router is leaving the cluster, so new calls are rejected.
    leaving: bool,
    /// An API call has asked the router to stop.
    must_stop: bool,
    /// The tasks that serve the API, the attach socket and the metrics.
    servers: JoinSet<()>,
}

impl Daemon {
    /// Starts the router. Exclusive host resources are acquired before anything is changed, and the
    /// changes are rolled back if a later step fails.
    async fn start(config: Config, cache: Cache) -> anyhow::Result<Self> {
        let signals = signals::Signals::new()?;
        // The state lock comes first, so that of two routers that start at once only one touches
        // the sockets.
        let (store, loaded) = Store::open(&config.state_dir)?;
        let (resources, parts) = match Parts::start(&config, &store, &loaded).await {
            Ok(started) => started,
            Err(error) => {
                if let Err(undone) = store.abandon(&loaded) {
                    tracing::warn!(
                        error = %undone,
                        "cannot restore the state directory after the failed launch"
                    );
                }
                return Err(error);
            }
        };
        let Parts {
            node,
            desired,
            prober,
            data,
            events,
        } = parts;
        let HostResources {
            claim,
            fastpath,
            transport,
            servers,
            taken,
            ..
        } = resources;
        let listening = Listening {
            listen: config.listen,
            ports: config.ports,
            sleeve: config.sleeve,
            taken,
        };

        let name_server =
            name_server(&config, &store, &loaded).context("cannot start the DNS server")?;
        let (name_server, _dns_socket) = name_server.unzip();
        let store = Writer::spawn(store).context("cannot start the state writer thread")?;
        let firewalls = FirewallWatch::spawn(&config, &desired)
            .context("cannot start monitoring the host's other firewalls")?;
        firewalld::keep_trusted(config.bridge.to_string()).context("cannot watch firewalld")?;
        let audit = Audit::new(&desired);
        let (jobs, answers) =
            reconciler::spawn(fastpath, desired, listening, firewalls, cache.clone())
                .context("cannot start the reconciler")?;
        let mut housekeeping = interval_at(
            (clock::now() + HOUSEKEEPING_INTERVAL).into(),
            HOUSEKEEPING_INTERVAL,
        );
        housekeeping.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (servers, calls) = servers.serve();
        Ok(Self {
            mtu: node.mtu(),
            node,
            audit,
            store,
            claim,
            transport,
            sessions_read_at: clock::now(),
            taken,
            data,
            events,
            jobs,
            answers,
            cache,
            prober,
            lan: VipSockets::default(),
            snooper: Snooper::default(),
            name_server,
            _dns_socket,
            discovery: settings::discovery_socket(&config),
            housekeeping,
            calls,
            signals,
            callers: Callers::default(),
            catch_up: CatchUp::new(),
            detached: Detached::default(),
            reattach: Reattach::default(),
            leaving: false,
            must_stop: false,
            servers,
        })
    }

    /// Runs the control loop. Fails if a component has died.
    async fn serve(
        &mut self,
        hangups: &mut Signal,
        reloader: &mut Reloader,
        problem_log: &mut ProblemLog,
    ) -> anyhow::Result<StopReason> {
        let mut watchdog = Watchdog::new();
        let mut port_freed = std::pin::pin!(self.taken.freed());
        let mut secret_checks = tokio::time::interval(reload::SECRET_INTERVAL);
        secret_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.node.set_clock(clock::unix_time(), clock::now());
            while let Some(call) = self.catch_up.poll_call(clock::now()) {
                self.handle_call(call);
            }
            self.execute();
            self.attach_again();
            let has_gossip = self.read_sessions().await;
            self.handle_timers();
            if has_gossip {
                self.execute();
            }
            if let Some(audit) = &mut self.audit {
                audit.check(&self.node);
            }
            if self.must_stop {
                return Ok(StopReason::Stop);
            }

            let name_server = or_never(self.name_server.as_mut().map(NameServer::next_event));
            let discovery = self.discovery.as_mut();
            let subscription = or_never(discovery.map(DiscoverySocket::next_subscription));
            // `select!` polls its branches in random order, so no event source can starve the
            // others.
            tokio::select! {
                signal = self.signals.next() => return Ok(StopReason::Signal(signal)),
                Some(()) = hangups.recv(), if !self.leaving => {
                    watchdog.allow_for_disk();
                    reloader.reload(&mut self.node);
                }
                _ = secret_checks.tick(), if reloader.config.managed && !self.leaving => {
                    reloader.follow_secret(&mut self.node);
                }
                event = self.events.recv(), if self.data.is_some() => {
                    let first = event.ok_or_else(|| died("the data plane"))?;
                    self.handle_batch(first, Self::ready_data_event, Self::handle_data_event);
                }
                saved = self.store.written() => {
                    let result = saved.ok_or_else(|| died("the state writer"))?;
                    self.node.handle_persisted(result, clock::now());
                }
                answer = self.answers.recv() => match answer {
                    Some(Answer::Report(report)) => self.handle_kernel(report),
                    Some(Answer::Inspected(call, result)) => self.answer(call, result),
                    Some(Answer::CaughtUp(number)) => self.catch_up.handle_answer(number),
                    Some(Answer::TornDown(call, errors)) => {
                        return Ok(StopReason::TornDown(call, errors));
                    }
                    None => return Err(died("the reconciler")),
                },
                first = self.transport.next() => {
                    self.handle_batch(first, Self::ready_transport, Self::handle_transport);
                }
                Some(call) = self.calls.recv() => self.handle_calls(call, &reloader.source),
                first = self.prober.recv() => {
                    self.handle_batch(first, Self::ready_probe, Self::handle_probe);
                }
                () = self.lan.readable() => {
                    self.node.handle_address_claims(self.lan.read(), clock::now());
                }
                groups = self.snooper.changed() => self.node.handle_groups(groups, clock::now()),
                event = name_server => {
                    self.handle_name_server(event.ok_or_else(|| died("the DNS server"))?);
                }
                is_subscribed = subscription => {
                    let is_subscribed = is_subscribed.ok_or_else(|| died("the discovery socket"))?;
                    self.node.subscribe_discovery(is_subscribed);
                }
                Some(_) = self.servers.join_next() => {
                    return Err(died("a server of the API or the metrics"));
                }
                thread = watchdog.supervise() => return Err(died(thread)),
                () = &mut port_freed, if !self.leaving => return Ok(StopReason::PortFreed),
                _ = self.housekeeping.tick() => {
                    if let Some(directory) = self.node.poll_directory(clock::now()) {
                        self.store.write_directory(directory);
                    }
                    trim_heap();
                }
                () = clock::sleep_until(Some(problem_log.next_update())), if !self.leaving => {
                    self.node.log_problems(problem_log, clock::now());
                }
                // The next iteration handles these.
                () = self.reattach.due() => {}
                () = clock::sleep_until(self.catch_up.poll_timeout()) => {}
                () = clock::sleep_until(self.node.poll_timeout()) => {}
            }
        }
    }

    /// Handles `first`, and the events that are `ready` behind it, for at most [`BATCH_TIME`].
    fn handle_batch<E>(
        &mut self,
        first: E,
        ready: fn(&mut Self) -> Option<E>,
        handle: fn(&mut Self, E),
    ) {
        let end = clock::now() + BATCH_TIME;
        handle(self, first);
        while clock::now() < end
            && let Some(event) = ready(self)
        {
            handle(self, event);
        }
    }

    /// Polls the gossip sockets, at most once per [`BATCH_TIME`]. Returns whether any event was
    /// handled. Without this, a source that keeps `select!` ready would starve the reader tasks,
    /// and pings would time out.
    async fn read_sessions(&mut self) -> bool {
        let start = clock::now();
        if start < self.sessions_read_at + BATCH_TIME {
            return false;
        }
        let mut has_events = false;
        while clock::now() < start + BATCH_TIME
            && let Some(first) = self.transport.poll_sockets().await
        {
            self.handle_batch(first, Self::ready_transport, Self::handle_transport);
            has_events = true;
        }
        self.sessions_read_at = clock::now();
        has_events
    }

    fn ready_data_event(&mut self) -> Option<Event> {
        self.events.try_recv().ok()
    }

    fn handle_data_event(&mut self, event: Event) {
        self.node.handle_data(event, clock::now());
    }

    fn ready_probe(&mut self) -> Option<ProbeEvent> {
        self.prober.try_recv()
    }

    fn handle_probe(&mut self, probe: ProbeEvent) {
        self.node.handle_probe(probe, clock::now());
    }

    /// Handles expired timers. The loop calls this before it takes the next event, so that peer
    /// liveness checks run on time even on a busy router.
    fn handle_timers(&mut self) {
        let now = clock::now();
        if self.node.poll_timeout().is_some_and(|due| due <= now) {
            // Handle queued ARP, NDP and probe replies first, so that a late timer does not count
            // them as lost.
            self.node.handle_address_claims(self.lan.read(), now);
            while let Some(probe) = self.prober.try_recv() {
                self.node.handle_probe(probe, now);
            }
            self.node.handle_timeout(now);
            self.execute();
        }
    }

    /// Shuts down: saves the peer records, or erases the state after `weft reset`. Closes the
    /// sockets once the last messages and responses are sent.
    async fn end(mut self, reason: &StopReason, bridge: &InterfaceName) {
        if let StopReason::TornDown(call, errors) = reason {
            // The tombstone lets another router reuse this host's addresses. It is withheld after a
            // failed teardown, because a container may still be connected.
            if errors.is_empty() {
                self.send_tombstone();
            }
            drop(self.claim);
            let mut errors = errors.clone();
            if let Err(error) = self.store.erase() {
                errors.push(error.to_string());
            }
            let result = if errors.is_empty() {
                Ok(Response::Done(vec![
                    "left the cluster; the router has ended".to_owned(),
                ]))
            } else {
                Err(ApiError::failed(errors.join("; ")))
            };
            self.callers.answer(*call, result);
        } else {
            self.store.write_directory(self.node.directory());
            if let Some(former) = self.name_server.as_ref().and_then(NameServer::take_former) {
                self.store.write_names(names::encode(former));
            }
        }

        // After a freed port, the same process starts the router again.
        if !matches!(reason, StopReason::PortFreed) {
            notify_service_manager(NotifyState::Stopping);
        }
        if self.leaving {
            firewalld::withdraw(bridge.as_str());
        }

        let Self {
            calls,
            mut servers,
            callers,
            transport,
            discovery,
            ..
        } = self;
        if let Some(discovery) = discovery {
            let _ = tokio::time::timeout(END_TIMEOUT, discovery.stop()).await;
        }
        // After `weft reset`, the last messages notify the peers that this router has left.
        let _ = tokio::time::timeout(END_TIMEOUT, transport.flush()).await;
        // The servers end once their queue is closed, and the waiting clients get an error.
        drop(calls);
        drop(callers);
        let all = async { while servers.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(END_TIMEOUT, all).await;
    }

    /// Gossips that this router has left. The kernel objects are gone, so all other outputs of the
    /// node are discarded.
    fn send_tombstone(&mut self) {
        self.node.leave(clock::now());
        while let Some(output) = self.node.poll_output() {
            if let Output::Transport(output) = output {
                drop(self.transport.execute(output));
            }
        }
    }

    /// Passes an output to the transport. A dial that would send a private address to the
    /// provider fails instead, unless the address was named or has worked. Its retries find a route
    /// that is added later.
    fn execute_transport(&mut self, output: weft_gossip::Output) {
        if let weft_gossip::Output::Dial {
            connection, target, ..
        } = &output
            && let Some(address) = target.address()
            && self.node.is_unproven_dial(*connection)
            && host::leaks_to_provider(address.ip(), self.transport.local_addr().ip())
        {
            let error = weft_gossip::ConnectionError::Withheld;
            return self.transport.fail_dial(*connection, error);
        }
        drop(self.transport.execute(output));
    }

    /// Executes the node's outputs in order.
    fn execute(&mut self) {
        self.node.reconcile();
        if self.mtu != self.node.mtu() {
            self.mtu = self.node.mtu();
            if let Some(data) = &self.data {
                data.set_mtu(self.mtu);
            }
        }
        while let Some(output) = self.node.poll_output() {
            match output {
                Output::Transport(output) => self.execute_transport(output),
                Output::Data(command) => self.send_command(command),
                Output::DnsClients(clients) => {
                    self.with_name_server(|server| server.set_clients(clients))
                }
                Output::Names(peer, named) => {
                    self.with_name_server(|server| server.update(peer, named))
                }
                Output::Reachable(peer, is_reachable) => {
                    self.with_name_server(|server| server.set_reachable(peer, is_reachable))
                }
                Output::Machines(all) => self.with_name_server(|server| server.set_machines(all)),
                Output::Sites(sites) => self.with_name_server(|server| server.set_sites(sites)),
                Output::Detached {
                    attachment,
                    was_last,
                } => self.detached.add(*attachment, was_last),
                Output::Listen(listeners) => self.lan.listen(listeners),
                Output::Snoop(receivers) => self.snooper.follow(receivers),
                Output::Frame(listener, frame) => self.send_frame(listener, &frame),
                Output::AttachAgain(key) => self.reattach.add(key),
                Output::Persist => {
                    let state = self.node.state().encode();
                    self.store.write(state, self.node.directory_to_save());
                }
                Output::SavePods(write) => self.store.write_pods(write),
                Output::KernelUpdate(update) => {
                    if let Some(audit) = &mut self.audit {
                        audit.add(&update);
                    }
                    self.send_job(Job::Update(update));
                }
                Output::Connect(call, link) => self.send_with_descriptors(call, link),
                Output::Inspect(call, inspection) => self.inspect(call, inspection),
                Output::Reply(call, result) => self.answer(call, result),
                Output::Probe {
                    mac,
                    size,
                    datapath,
                } => {
                    let padded_size = match size {
                        Size::Full => self.mtu,
                        Size::Small => 0,
                    };
                    self.prober.send(mac, padded_size, datapath);
                }
                Output::FindRoute { peer, address } => {
                    let listen = self.transport.local_addr().ip();
                    if let Some(source) = host::address_towards(address, listen) {
                        let interface = weft_fastpath::interface_towards(address, listen);
                        self.node
                            .handle_route(peer, source, interface, clock::now());
                    }
                }
                Output::Stop => self.must_stop = true,
                Output::Leave(call) => self.begin_leaving(call),
            }
        }
        if let Some(discovery) = &self.discovery
            && let Some(update) = self.node.poll_discovery(clock::now())
        {
            discovery.send(update);
        }
    }

    fn send_command(&mut self, command: Command) {
        if let Some(data) = &self.data {
            if let Err(error) = data.send(command) {
                tracing::error!(%error, "cannot send a command to the data plane");
            }
        } else if matches!(command, Command::Counters) {
            // With sleeve disabled there is no data plane. Reply with zero counters, so the waiting
            // call completes.
            self.handle_data_event(Event::Counters(Box::default()));
        }
    }

    fn handle_name_server(&mut self, event: weft_dns::Event) {
        if let weft_dns::Event::Former(former) = event {
            self.store.write_names(names::encode(former));
        } else {
            self.node.handle_name_server(event, clock::now());
        }
    }

    fn with_name_server(&self, update: impl FnOnce(&NameServer)) {
        if let Some(server) = &self.name_server {
            update(server);
        }
    }

    fn send_frame(&mut self, listener: Listener, frame: &[u8]) {
        if let Err(error) = self.lan.send(listener, frame) {
            tracing::debug!(%error, "cannot send a frame to the LAN");
        }
    }

    /// Asks the reconciler to inspect the host and to complete a partial API response with the
    /// results.
    fn inspect(&self, call: CallId, mut inspection: Inspection) {
        if let Inspection::Report(report) = &mut inspection {
            report.log = journal::recent();
        }
        let peers = self
            .node
            .targets()
            .iter()
            .filter_map(Target::address)
            .map(|at| at.ip())
            .collect();
        self.send_job(Job::Inspect(call, inspection, peers));
    }

    /// Asks the reconciler to create a container link, using the descriptors that came with the
    /// call.
    fn send_with_descriptors(&mut self, call: CallId, link: Box<ContainerLink>) {
        match self.callers.take_descriptors(call) {
            Some(descriptors) => self.send_job(Job::Connect(call, link, descriptors)),
            None => {
                let result = Err(ApiError::failed(
                    "the attach request has no namespace file descriptors",
                ));
                self.node
                    .handle_kernel(KernelReport::Attached(call, result), clock::now());
            }
        }
    }

    /// Starts the next batch of the containers that need a default route, if one is due.
    fn attach_again(&mut self) {
        for call in self.reattach.poll_batch(&self.node) {
            self.handle_call(call);
        }
        self.execute();
    }

    fn send_job(&self, job: Job) {
        if self.jobs.send(job).is_err() {
            tracing::error!("the reconciler has stopped");
        }
    }

    /// Sends a reply. Metrics are completed with the figures that only the daemon has.
    fn answer(&mut self, call: CallId, mut result: Result<Response, ApiError>) {
        if let Ok(Response::Metrics(metrics)) = &mut result {
            metrics.cni = self.callers.cni_times();
            metrics.detached = self.detached.list();
            metrics
                .counters
                .extend(settings::crashes().map(counters::crashes));
        }
        if let Ok(response) = &mut result {
            flow_cache::add_to(response, &self.cache);
        }
        self.callers.answer(call, result);
    }

    fn handle_kernel(&mut self, report: KernelReport) {
        // If the prober's socket is not open, each full resync (a status with `links`) tries again.
        if let KernelReport::Applied(KernelStatus {
            has_vxlan: true,
            links: Some(_),
            ..
        }) = &report
        {
            self.prober.open();
        }
        self.node.handle_kernel(report, clock::now());
    }

    /// Starts the last step of `weft reset`: the reconciler removes Weft's kernel objects.
    fn begin_leaving(&mut self, call: CallId) {
        self.leaving = true;
        self.data = None; // Otherwise the data plane would warn that its interface is gone.
        self.send_job(Job::Teardown(call));
    }

    fn ready_transport(&mut self) -> Option<TransportEvent> {
        self.transport.try_next()
    }

    fn handle_transport(&mut self, event: TransportEvent) {
        match event {
            TransportEvent::Input(input) => self.node.handle_transport(input, clock::now()),
            TransportEvent::Accepted { connected, token } => {
                if let Some(connection) = self.node.accept(connected, clock::now()) {
                    self.transport.adopt(token, connection);
                }
            }
        }
    }

    /// Handles `first` and all other queued API calls as a batch, so that they share one write of
    /// the state file.
    fn handle_calls(&mut self, first: IncomingCall, source: &ConfigSource) {
        self.node.set_clock(clock::unix_time(), clock::now());
        self.handle_request(first, source);
        // Calls that arrive meanwhile wait for the next batch.
        for _ in 0..self.calls.len() {
            let Ok(call) = self.calls.try_recv() else {
                return;
            };
            self.handle_request(call, source);
        }
    }

    /// Answers a request for the settings, which the node does not have, and passes on any other.
    fn handle_request(&mut self, call: IncomingCall, source: &ConfigSource) {
        if matches!(call.request, Request::Settings) {
            let _ = call
                .reply
                .send(source.launch.clone().map(Response::Settings));
        } else if matches!(call.request, Request::Metrics) && !self.catch_up.is_behind() {
            // `weft status` sends this request. Plugins send `Status`, and must not wait.
            let number = self.catch_up.hold(call, clock::now());
            self.send_job(Job::CatchUp(number));
        } else {
            self.handle_call(call);
        }
    }

    fn handle_call(&mut self, call: IncomingCall) {
        if self.leaving {
            let _ = call
                .reply
                .send(Err(ApiError::failed("the router is leaving the cluster")));
            return;
        }
        let now = clock::now();
        let (id, request) = self.callers.add(call, now);
        self.node.handle_call(id, request, now);
    }
}

/// The components of the router after a successful start.
struct Parts {
    node: Node,
    desired: DesiredKernel,
    prober: Prober,
    data: Option<DataplaneHandle>,
    events: mpsc::Receiver<Event>,
}

impl Parts {
    /// Acquires the host's resources and starts the components. A first launch that fails removes
    /// the kernel objects that it has created. A later one leaves them, with the guard routes.
    async fn start(
        config: &Config,
        store: &Store,
        loaded: &Loaded,
    ) -> anyhow::Result<(HostResources, Self)> {
        let mut resources = HostResources::acquire(config, store.was_used()).await?;
        let parts = Self::new(config, &mut resources, store, loaded).await;
        if parts.is_err() && !store.was_used() {
            resources.undo().await;
        }
        Ok((resources, parts?))
    }

    async fn new(
        config: &Config,
        resources: &mut HostResources,
        store: &Store,
        loaded: &Loaded,
    ) -> anyhow::Result<Self> {
        let capture = capture_mode(config).resolve();
        let kernel = KernelConfig {
            bridge: resources.fastpath.bridge().clone(),
            mtu: resources.mtu,
            is_mtu_configured: config.mtu.is_some(),
            offloads: capture == CaptureKind::Vnet,
            sleeve: config.sleeve,
            dns: config.dns,
            reserved: settings::reserved_ports(config),
            limits: config.limits,
            routed_subnets: config.routed_subnets.clone(),
            route_masquerade: config.route_masquerade,
            host_boot: host::boot_id(),
        };
        let (mut node, identity) = saved::restore(config, kernel, resources, store, loaded).await?;
        let me = identity.name();

        let (events_in, mut events) = mpsc::channel(EVENTS);
        let mtu = node.mtu();
        let mut data = None;
        // Without the previous run's rules, frames must wait until policies are in force again.
        if resources.fastpath.can_forward().await {
            data = sleeve::spawn(config, resources, &node, &identity, events_in.clone())?;
        }
        if let Some(data) = &data {
            sleeve::resume(&mut node, data, &mut events).await?;
        }

        // In a large cluster, most of a start goes into dumping the kernel's FDB and neighbour
        // entries and into indexing the records in `Node::start`, so the two run concurrently.
        let mut dump = resources.fastpath.entries.dump().await?;
        let (local, remotes) = node.start(clock::now());
        let remotes = Remotes::new(remotes, local.links.mac);
        let found = dump.finish().await?;
        let mut desired = DesiredKernel {
            me,
            ports: config.ports,
            listen: config.listen,
            trusted_subnets: config.trusted_subnets.clone(),
            vni: config.fastpath.then_some(config.vni.get()),
            local,
            // Entries of the previous run that no known record explains. They stay until gossip has
            // caught up.
            inherited: found.without(remotes.entries()),
            remotes,
            native: native(config, me, resources.fastpath.native.neighbours()),
        };
        if let Some(reason) = reconciler::disable_unguarded_vxlan(&resources.fastpath, &mut desired)
        {
            node.handle_no_fastpath(reason, clock::now());
        }

        let status = reconciler::apply_first(&mut resources.fastpath, &desired, found).await?;
        // Containers depend on the router, so with them it starts even if the bridge has a problem.
        if !resources.has_containers {
            status
                .check(Component::Bridge)
                .map_err(anyhow::Error::msg)?;
        }
        ensure!(status.links.is_some(), "cannot list the network interfaces");

        // Only the probes of native routing need the range.
        let range = config.range.filter(|_| config.native_routing.is_some());
        let mut prober = Prober::new(resources.fastpath.bridge().clone(), range);
        if status.has_vxlan {
            prober.open();
        }
        match &data {
            // The first reconcile pass may have adopted the cluster's MTU.
            Some(data) if mtu != node.mtu() => data.set_mtu(node.mtu()),
            Some(_) => {}
            None => data = sleeve::spawn(config, resources, &node, &identity, events_in)?,
        }
        if let Err(error) = protection::record(config) {
            tracing::error!(%error, "cannot record whether the next launch needs a secret");
        }
        node.handle_kernel(KernelReport::Applied(status), clock::now());
        Ok(Self {
            node,
            desired,
            prober,
            data,
            events,
        })
    }
}

/// Removes the state and the kernel objects of a router that is not running.
///
/// # Errors
/// If a router is using the state directory, or if an object cannot be removed. The other objects
/// are still removed.
pub fn offline_reset(state_dir: &Path, bridge: &InterfaceName) -> anyhow::Result<Vec<String>> {
    let runtime = runtime()?;
    let bridge: BridgeName = bridge.as_str().parse()?;
    let _claim = BridgeClaim::take(bridge.as_str())?;
    let mut lines = Vec::new();
    if store::erase(state_dir)? {
        lines.push(format!("removed the state in {}", state_dir.display()));
    }
    firewalld::withdraw(bridge.as_str());
    let torn_down =
        runtime.block_on(async { anyhow::Ok(Fastpath::new(bridge)?.teardown().await) })?;
    for object in &torn_down.removed {
        lines.push(format!("removed {object}"));
    }
    let errors: Vec<String> = torn_down.errors.iter().map(ToString::to_string).collect();
    if errors.is_empty() {
        Ok(lines)
    } else {
        bail!(errors.join("; "))
    }
}
