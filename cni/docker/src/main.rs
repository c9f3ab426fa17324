//! The Docker network and IPAM driver plugin.
//!
//! ```text
//!            /run/docker/plugins/weft.sock
//!  dockerd ──► driver ──► router: allocate an address; create a veth pair; isolate it
//!     │           └─────► sandbox ──► container: interfaces, routes and a stub resolver
//!     │                        ▲
//!     └─ Docker API ──► reconcile ──► router: register names, networks and health; remove
//!                                             stale attachments; heartbeats
//! ```
//!
//! The plugin saves no state. Docker gives every endpoint (a container's connection to a network)
//! an ID and a MAC address, and the router stores both in the attachment. Later requests look up
//! the attachment by that ID or MAC address, even after a restart.

mod dns;
mod driver;
mod health;
mod ids;
mod inspected;
mod io;
mod link;
mod listed;
mod members;
mod messages;
mod networks;
mod pool;
mod predecessors;
mod routing;
mod sandbox;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use nix::sys::stat::{Mode, umask};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use weft_api::DockerHeartbeat;
use weft_program::{flags, log};

use io::docker::Docker;
use io::heartbeat::send_heartbeats;
use io::host::Host;
use io::members::follow_members;
use io::reconcile::Reconciler;
use io::server::Server;

/// Docker network and IPAM driver that attaches containers to the local Weft router
#[derive(Debug, Parser)]
#[command(version)]
struct Args {
    /// The API socket of the router
    #[arg(long, env = "WEFT_SOCKET", default_value = "/run/weft/weft.sock")]
    socket: PathBuf,
    /// The socket on which this plugin listens for Docker
    #[arg(long, default_value = "/run/docker/plugins/weft.sock")]
    plugin: PathBuf,
    /// Docker's API socket, used to look up container names
    #[arg(long, default_value = "/run/docker.sock")]
    docker: PathBuf,
    #[command(flatten)]
    logging: log::LogFlags,
}

fn main() -> ExitCode {
    let args: Args = flags::parse();
    // Only root may use the socket.
    umask(Mode::from_bits_truncate(0o077));
    log::run(&args.logging.clone(), || run(args))
}

fn run(args: Args) -> Result<()> {
    io::sys::raise_file_limit();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let result = runtime.block_on(serve(args));
    // Do not wait for requests that are still blocked on the router.
    runtime.shutdown_background();
    result
}

async fn serve(args: Args) -> Result<()> {
    let mut terminated = signal(SignalKind::terminate())?;
    let mut interrupted = signal(SignalKind::interrupt())?;
    let docker = Docker::new(args.docker);
    let host = Host::new(args.socket, docker.clone())?;
    let server = Server::bind(&args.plugin)?;
    tracing::info!(socket = %args.plugin.display(), "listening for Docker requests");

    // Docker names a plugin after its socket.
    let driver = args
        .plugin
        .file_stem()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let (findings, latest) = watch::channel(DockerHeartbeat::default());
    let result = tokio::select! {
        result = server.serve(host.clone()) => result,
        () = Reconciler::new(docker, host.clone(), driver, findings).run() => Ok(()),
        result = host.owner.run() => result,
        () = follow_members(&host) => Ok(()),
        () = send_heartbeats(&host, latest) => Ok(()),
        _ = terminated.recv() => Ok(()),
        _ = interrupted.recv() => Ok(()),
    };
    host.owner.stop();
    result
}
