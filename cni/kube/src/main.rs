//! The Kubernetes controller that runs as a sidecar in each router's pod.
//!
//! ```text
//!  Node objects ──watch──► Controller ──► router: targets to dial, lost peers to remove
//!                              ▲     └──► our Node object: the peer name, NetworkUnavailable
//!        the router's status ──┘
//!
//!  ConfigMap weft-cluster, Node ────► router: the cluster to join, and whether to found its ring
//!  NetworkPolicy, Pod, Namespace ───► router: network policies, fixed and egress addresses
//!  Service, EndpointSlice ──────────► service status: a VIP from the pool ──► router: serve it
//!  the pods of this node ───────────► this pod: whether a rollout's second pod has room
//!  service CIDR, kube-proxy, routes ► the pod range of a new cluster; later, conflicts with it
//! ```
//!
//! `weft-kube run` saves the router's node-specific settings and then runs the controller.
//! `weft-kube launch` supervises the router (`io/supervisor.rs`), and `weft-kube ready` asks it.
//! `weft-kube leave` removes what they have written. The router itself never needs the API server.

mod io;

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, Subcommand};
use futures_util::future::OptionFuture;
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use weft_api::{Request, Status};
use weft_kube::cluster::{Affiliation, Rules, Step};
use weft_kube::controller::{Action, Controller};
use weft_kube::node::{Nodes, Settings};
use weft_kube::resources::Resources;
use weft_kube::scope::reservation_keeper;
use weft_kube::services::{Assigner, Pool};
use weft_program::{flags, log, value};

use io::api_server::{ApiServer, NodeCache};
use io::cluster::{self, ClusterController};
use io::error_log::ErrorLog;
use io::files::{self, Files};
use io::launcher::Launcher;
use io::list_watch::Watches;
use io::other_network::{OtherNetwork, PodsHere};
use io::pod_directory::PodDirectory;
use io::range::RangeController;
use io::room::RoomController;
use io::router::{Router, Source};
use io::supervisor::Supervisor;

/// Retry interval while the API server does not respond.
const RETRY: Duration = Duration::from_secs(1);
/// Timeout for connecting to the API server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of initial connection attempts that use [`RETRY`] as a shorter connect timeout. On a
/// new node, connections to the API server hang until kube-proxy has installed its rules.
const QUICK_ATTEMPTS: u32 = 5;
/// Node changes within this time are coalesced into one reconcile pass.
const DEBOUNCE: Duration = Duration::from_millis(200);

/// Syncs Kubernetes nodes, network policies and services to the local Weft router
#[derive(Debug, Parser)]
#[command(version)]
struct Args {
    /// Name of this host's Node object
    #[arg(long, env = "NODE_NAME")]
    node: Option<String>,
    /// The API socket of the router
    #[arg(long, env = "WEFT_SOCKET", default_value = "/run/weft/weft.sock")]
    socket: PathBuf,
    /// Directory for state that survives a restart
    #[arg(long, default_value = "/var/lib/weft/kube")]
    state_dir: PathBuf,
    /// Directory that only the containers of this pod share; without it, pods cannot hand a node
    /// over
    #[arg(long, env = "WEFT_POD_DIR")]
    pod_dir: Option<PathBuf>,
    /// The name of this pod; without it, a rollout may preempt other pods on a full node
    #[arg(long, env = "WEFT_POD_NAME")]
    pod_name: Option<String>,
    /// The directory in which the container runtime looks for CNI configurations
    #[arg(long, default_value = "/etc/cni/net.d")]
    cni_conf_dir: PathBuf,
    /// The port that all routers listen on
    #[arg(long, env = "WEFT_PORT", default_value = "6783")]
    port: u16,
    /// The site of nodes without the label weft.dev/site
    #[arg(long, env = "WEFT_SITE", default_value = "default")]
    site: String,
    /// Additional peers to dial outside this cluster
    #[arg(long, env = "WEFT_PEERS", value_delimiter = ',')]
    #[arg(value_parser = value::item::<String>)]
    peers: Vec<String>,
    /// The pod range (CIDR) [default: a free range, chosen when the cluster is new]
    #[arg(long, env = "WEFT_RANGE")]
    range: Option<String>,
    /// The pods' IPv6 prefix, or 'none' [default: chosen when a dual-stack cluster is new]
    #[arg(long, env = "WEFT_IPV6_PREFIX")]
    ipv6_prefix: Option<String>,
    /// The ID of the Weft cluster that the peers outside belong to [default: a random ID, or the
    /// one of those peers]
    #[arg(long, env = "WEFT_CLUSTER_ID", value_parser = cluster::parse_id)]
    cluster_id: Option<String>,
    /// Unused LAN addresses for LoadBalancer services: comma-separated FIRST-LAST ranges, CIDRs or
    /// single addresses
    #[arg(long, env = "WEFT_SERVICE_POOL", default_value = "")]
    #[expect(clippy::doc_markdown, reason = "this is the text of --help")]
    service_pool: Pool,
    /// Handle only services of the class weft.dev/lan; leave those without a class to another load
    /// balancer
    #[arg(long, env = "WEFT_SERVICE_CLASS_ONLY", value_parser = value::switch)]
    service_class_only: bool,
    /// The name of the router's bridge
    #[arg(long, env = "WEFT_BRIDGE", default_value = "weft")]
    bridge: String,
    #[command(flatten)]
    logging: log::LogFlags,
    #[command(subcommand)]
    command: Command,
}

impl Args {
    fn node_name(&self) -> Result<&str> {
        self.node
            .as_deref()
            .context("the node name is required: set --node or NODE_NAME")
    }
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Take over the node and keep its router running, with the settings that 'run' saves
    Launch,
    /// Exit with 0 if this pod is ready, or print why it is not
    Ready,
    /// Run the controller until SIGTERM
    Run,
    /// Remove Weft's annotation and condition from the Node object, and delete directories on this
    /// host
    Leave {
        /// A directory to delete
        #[arg(long, value_name = "PATH")]
        remove: Vec<PathBuf>,
    },
    /// Do nothing until SIGTERM
    Wait {
        /// Exit after this time at the latest
        #[arg(long, value_name = "DURATION", value_parser = value::duration)]
        timeout: Option<Duration>,
    },
}

fn main() -> ExitCode {
    let args: Args = flags::parse();
    if matches!(args.command, Command::Ready) {
        return ready(args.pod_dir.map(PodDirectory));
    }
    log::run(&args.logging.clone(), || run(args))
}

/// Runs the readiness probe. Its output has no timestamp, so that Kubernetes counts equal events as
/// one.
fn ready(pod: Option<PodDirectory>) -> ExitCode {
    let pod = pod.context("the pod directory is required: set --pod-dir or WEFT_POD_DIR");
    let Err(error) = pod.and_then(|pod| io::probe::ask(&pod)) else {
        return ExitCode::SUCCESS;
    };
    let _ = write!(std::io::stderr(), "{error:#}");
    ExitCode::FAILURE
}

fn run(args: Args) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    match &args.command {
        Command::Launch => runtime.block_on(launch(args)),
        Command::Run => runtime.block_on(run_controllers(args)),
        Command::Leave { remove } => runtime.block_on(leave(args.node_name()?, remove)),
        Command::Wait { timeout } => runtime.block_on(wait(*timeout)),
        // `main` has handled it, because it needs neither a log nor a runtime.
        Command::Ready => Ok(()),
    }
}

async fn wait(timeout: Option<Duration>) -> Result<()> {
    let mut terminated = signal(SignalKind::terminate())?;
    let _ = tokio::time::timeout(timeout.unwrap_or(Duration::MAX), terminated.recv()).await;
    Ok(())
}

async fn leave(node: &str, directories: &[PathBuf]) -> Result<()> {
    let api = ApiServer::new(CONNECT_TIMEOUT).await?;
    api.unmark_node(node).await?;
    for directory in directories {
        files::remove(directory)?;
    }
    Ok(())
}

/// Runs the controllers of nodes, policies, the pod range and services until SIGTERM.
async fn run_controllers(args: Args) -> Result<()> {
    let node = args.node_name()?.to_owned();
    let files = Files::new(args.state_dir);
    let pod = args.pod_dir.map(PodDirectory);
    let settings = Settings {
        port: args.port,
        site: args.site,
        others: args.peers,
    };
    let api = ApiServer::new(CONNECT_TIMEOUT).await?;

    let range = RangeController {
        client: api.client(),
        files: files.clone(),
        configured: args.range,
        has_ipv6_setting: args.ipv6_prefix.is_some(),
        has_peers: !settings.others.is_empty(),
        bridge: args.bridge,
    };
    let rules = Rules {
        node: node.clone(),
        configured: args.cluster_id,
        peers: settings.others.clone(),
    };
    let mut cluster = ClusterController::new(api.clone(), files.clone(), rules);
    // On a new node, `weft-kube launch` is waiting for the first settings.
    if files.settings()?.is_empty() {
        prepare(&node, &settings, &range, &mut cluster).await?;
    }

    let is_ours = watch::Sender::new(false);
    let keeps_reservations = watch::Sender::new(false);
    let controller = Controller::new(
        node.clone(),
        settings.clone(),
        files.settings()?,
        files.members()?,
    );
    let router = match &pod {
        Some(pod) => Router::new(pod.router_socket()),
        None => Router::new(args.socket.clone()),
    };
    let pods = PodsHere::default();
    let other_network = OtherNetwork::new(args.cni_conf_dir, &pods);

    let watches = Watches::new(api.client());
    let (caches, watched) = io::policies::Caches::watch(&watches, node.clone());
    let policies = io::policies::serve(
        caches,
        router.clone(),
        pod.clone(),
        is_ours.subscribe(),
        keeps_reservations.subscribe(),
        pods,
    );
    let range_checks = range.clone().serve(router.clone(), is_ours.subscribe());
    let assigner = Assigner {
        pool: args.service_pool,
        needs_class: args.service_class_only,
    };
    let services = io::services::serve(watches.clone(), node.clone(), assigner, router.clone());
    let admin_policies = io::admin_policies::serve(api.client(), router.clone());
    let allocatable = watch::Sender::new(None);
    let gives_way = watch::Sender::new(false);
    let room = args.pod_name.zip(pod.clone());
    let room = room.map(|(name, directory)| RoomController {
        api: api.clone(),
        watches: watches.clone(),
        node: node.clone(),
        name,
        directory,
        allocatable: allocatable.subscribe(),
        gives_way: gives_way.clone(),
    });
    let room = OptionFuture::from(room.map(RoomController::serve));
    let nodes = NodeReconciler {
        node,
        api,
        socket: args.socket,
        router,
        files,
        settings,
        controller,
        cluster,
        range,
        other_network,
        pod,
        is_ours,
        keeps_reservations,
        allocatable,
        gives_way: gives_way.subscribe(),
        error_log: ErrorLog::default(),
    };

    tokio::select! {
        done = nodes.serve(watched) => done,
        never = policies => match never {},
        never = range_checks => match never {},
        never = services => match never {},
        never = admin_policies => match never {},
        Some(never) = room => match never {},
    }
}

/// Supervises the router. Without `--pod-dir`, this process execs the router instead, and leaves
/// restarts to the kubelet.
async fn launch(args: Args) -> Result<()> {
    let launcher = Launcher {
        files: Files::new(args.state_dir),
        range: args.range,
        has_ipv6_setting: args.ipv6_prefix.is_some(),
    };
    let mut terminated = signal(SignalKind::terminate())?;
    if let Some(pod) = args.pod_dir.map(PodDirectory) {
        let supervisor = Supervisor::new(launcher, pod, args.socket, terminated)?;
        return supervisor.run().await;
    }

    tokio::select! {
        saved = launcher.files.wait_for_settings() => saved?,
        _ = terminated.recv() => return Ok(()),
    }
    Err(launcher.command()?.exec()).context("cannot start the router")
}

/// Saves the settings for the router's first start.
async fn prepare(
    name: &str,
    settings: &Settings,
    range: &RangeController,
    cluster: &mut ClusterController,
) -> Result<()> {
    let mut attempt = async |connect_timeout| -> Result<String> {
        let nodes = ApiServer::new(connect_timeout).await?.list().await?;
        let here = nodes
            .get(name)
            .with_context(|| format!("node {name} not found in the cluster"))?;
        range.prepare(name, &nodes).await?;
        cluster.prepare(&nodes).await?;
        Ok(settings.file(name, here, &nodes))
    };

    let mut error_log = ErrorLog::default();
    let mut failures = 0;
    loop {
        let connect_timeout = if failures < QUICK_ATTEMPTS {
            RETRY
        } else {
            CONNECT_TIMEOUT
        };
        match attempt(connect_timeout).await {
            Ok(file) => return range.files.save_settings(&file),
            Err(error) => error_log.log(format!("the router cannot start yet: {error:#}")),
        }
        failures += 1;
        sleep(RETRY).await;
    }
}

/// Drives the node controller and applies its actions.
struct NodeReconciler {
    node: String,
    api: ApiServer,
    /// The socket of the node's router, whichever pod runs it.
    socket: PathBuf,
    router: Router,
    files: Files,
    settings: Settings,
    controller: Controller,
    cluster: ClusterController,
    range: RangeController,
    other_network: OtherNetwork,
    pod: Option<PodDirectory>,
    /// Whether the router is known to be in the cluster of the nodes.
    is_ours: watch::Sender<bool>,
    /// Whether there are static IPs, and this is the node that expires them.
    keeps_reservations: watch::Sender<bool>,
    /// What this node offers to pods.
    allocatable: watch::Sender<Option<Resources>>,
    /// Whether this pod gives way to its successor.
    gives_way: watch::Receiver<bool>,
    error_log: ErrorLog,
}

impl NodeReconciler {
    async fn serve(mut self, mut watched: NodeCache) -> Result<()> {
        let mut terminated = signal(SignalKind::terminate())?;
        let mut next = Instant::now();
        loop {
            tokio::select! {
                _ = terminated.recv() => return Ok(()),
                changed = watched.changed() => match changed {
                    Ok(_) => next = next.min(Instant::now() + DEBOUNCE),
                    Err(error) => self.error_log.log(format!("nodes: watch failed: {error}")),
                },
                Ok(()) = self.gives_way.changed() => next = Instant::now(),
                () = self.other_network.changed() => next = next.min(Instant::now() + DEBOUNCE),
                () = sleep_until(next) => {
                    let reconciled = match &watched.all {
                        Some(nodes) => self.reconcile(nodes).await,
                        None => Ok(()),
                    };
                    match reconciled {
                        Ok(()) => next = Instant::now() + self.controller.interval(),
                        Err(error) => {
                            next = Instant::now() + RETRY;
                            self.error_log.log(format!("{error:#}"));
                        }
                    }
                }
            }
        }
    }

    async fn reconcile(&mut self, nodes: &Nodes) -> Result<()> {
        let allocatable = nodes.get(&self.node).map(|here| here.allocatable.clone());
        if allocatable != *self.allocatable.borrow() {
            self.allocatable.send_replace(allocatable);
        }
        self.controller.gives_way = *self.gives_way.borrow();
        let status = self.status(nodes).await?;
        let (affiliation, step) = self.cluster.check(nodes, &status).await;

        // Every send wakes the policy task for a push, so only a change is sent.
        let is_ours = affiliation == Affiliation::Ours;
        let was_ours = *self.is_ours.borrow();
        if is_ours != was_ours {
            self.is_ours.send_replace(is_ours);
        }
        let is_reachable = |name: &str| {
            status
                .peers
                .iter()
                .any(|peer| peer.reachable && peer.name == name)
        };
        let is_running = |name: &str| name == status.peer.name || is_reachable(name);
        let is_keeper =
            status.ipam.reserved > 0 && reservation_keeper(nodes, is_running) == Some(&self.node);
        self.keeps_reservations.send_replace(is_keeper);

        let shared_address = self
            .settings
            .shared_address(&self.node, nodes, is_reachable);
        let mut problems = Vec::from_iter(shared_address);
        problems.extend(self.settings.sites_without_gateway(nodes));
        // The only step for a router of another cluster is a reset, which solves the problem
        // without the user.
        if affiliation == Affiliation::Other && step.is_none() {
            problems.extend(self.cluster.problem(&status));
        }
        problems.extend(self.pod.as_ref().and_then(PodDirectory::install_problem));
        problems.extend(self.other_network.problems(&status));
        self.router.report(Source::Nodes, problems).await;

        let now = Instant::now().into_std();
        for action in self.controller.decide(nodes, &status, affiliation, now) {
            if let Err(error) = self.apply(action.clone()).await {
                self.controller.failed(&action);
                return Err(error);
            }
        }
        if let Some(step) = step {
            if step == Step::Reset {
                self.replace_settings(nodes).await?;
            }
            self.cluster.apply(step, &self.router, &status).await?;
        }
        self.error_log.clear();
        Ok(())
    }

    /// Returns the status of this pod's router. If no pod of the node has a router, sets the node's
    /// `NetworkUnavailable` condition after a delay.
    async fn status(&mut self, nodes: &Nodes) -> Result<Status> {
        let status = self.router.status().await;
        if status.is_err() {
            let runs_elsewhere = UnixStream::connect(&self.socket).await.is_ok();
            let now = Instant::now().into_std();
            if let Some(action) = self.controller.handle_no_router(nodes, runs_elsewhere, now) {
                self.apply(action).await?;
            }
            ensure!(self.router.exists(), "waiting for the router of this pod");
        }
        status
    }

    /// Saves this cluster's range and peers before a reset, so that the router does not start again
    /// with those of its former cluster.
    async fn replace_settings(&self, nodes: &Nodes) -> Result<()> {
        let here = nodes
            .get(&self.node)
            .context("this node has left the cluster")?;
        self.range.prepare(&self.node, nodes).await?;
        self.files
            .save_settings(&self.settings.file(&self.node, here, nodes))
    }

    async fn apply(&self, action: Action) -> Result<()> {
        match action {
            Action::SaveSettings(settings) => self.files.save_settings(&settings)?,
            Action::SaveMembers(members) => self.files.save_members(&members)?,
            Action::RestartRouter => {
                tracing::info!("site or gateway label changed: restarting the router");
                self.router.call(Request::Stop).await?;
            }
            Action::SetTargets(targets) => {
                tracing::info!(targets = targets.join(" "), "updating the router's targets");
                let request = Request::PeerAdd {
                    peers: targets,
                    replace: true,
                };
                self.router.call(request).await?;
            }
            Action::PatchNode { peer, network } => {
                self.api.mark_node(&self.node, &peer, network).await?
            }
            Action::PrepareForPods => {
                // This fails until a peer has granted addresses, and the next pass repeats it.
                let _ = self.router.call(Request::CniInstalled).await;
            }
            Action::RemoveByForce(name) => {
                let request = Request::PeerRemove {
                    name: name.clone(),
                    force: true,
                    may_return: true,
                };
                self.router.call(request).await?;
                tracing::info!(
                    "removed {name} without a majority: its node was deleted, and all others answer"
                );
            }
            Action::RemoveLost(names) => {
                for line in self.router.remove_lost(names.into_iter().collect()).await? {
                    tracing::info!("{line}: its node was deleted");
                }
            }
        }
        Ok(())
    }
}
