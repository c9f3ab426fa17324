//! `weft init`, `weft join`, `weft token` and `weft uninstall`: make a host a member of a cluster, and undo that.
//!
//! ```text
//!  flags, token ──► secret and config file ──► binaries and units ──► start the router ──► found or join ──► Docker
//! ```
//!
//! Every step leaves alone what already exists, so a repeated command only completes what is missing. The config file
//! holds the cluster ID before the router first starts, and only the call that has generated the ID founds the cluster.

mod cluster;
mod docker;
mod files;
mod plan;
mod service;
mod settings;
mod systemd;
mod token;
mod uninstall;

use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use weft_api::{Command, Remedy, Response};
use weft_router::daemon;
use weft_router::store::io::{self as store, Condition};

use super::{
    Context, args::RouterFlags, config_file, error::CliError, exit_code::ExitCode, launch::NONE, peer,
};
use cluster::Answer;
use config_file::ConfigFile;
use docker::Docker;
use files::Installed;
use plan::Plan;
use service::Service;
use settings::Settings;
use token::JoinToken;
pub(super) use token::print as token;
pub(super) use uninstall::run as uninstall;

/// The config file of the package, which explains the common settings and sets none.
const TEMPLATE: &str = include_str!("../../../packages/weft.toml");
/// An empty file that says that Docker had no gateway bridge before Weft, so that `weft uninstall` may remove it.
const OWNS_GATEWAY_BRIDGE: &str = "/etc/weft/owns-docker_gwbridge";
/// The CNI configuration that the DaemonSet installs on its nodes.
const DAEMONSET_CONFLIST: &str = "/etc/cni/net.d/10-weft.conflist";
/// What `weft init` prints last. It omits the token, because the output of provisioning tools ends up in logs.
const HOW_TO_JOIN: [&str; 4] = [
    "",
    "To add a host, run `weft token` here and `weft join TOKEN` there, or there:",
    "",
    "  ssh THIS-HOST weft token | weft join -",
];

/// The config file of this host, as it was when the command began.
struct Host {
    path: PathBuf,
    config: ConfigFile,
}

impl Host {
    /// Reads the given config file or the default one. It need not exist.
    fn read(given: Option<&Path>) -> Result<Self, CliError> {
        let path = given.unwrap_or(Path::new(config_file::DEFAULT_PATH));
        let path = std::path::absolute(path).context("invalid path of the config file")?;
        let config = if path.exists() { ConfigFile::read(Some(&path))? } else { ConfigFile::default() };
        Ok(Self { path, config })
    }

    /// Reads the config file for a command that changes the host. No other such command runs until it ends.
    fn lock(given: Option<&Path>) -> Result<(Self, Installed), CliError> {
        if !nix::unistd::geteuid().is_root() {
            return Err(anyhow!("this command changes the host; run it as root").into());
        }
        let installed = Installed::open(Self::read(given)?.directory())?;
        // Another command may have changed the file before this one had the lock.
        Ok((Self::read(given)?, installed))
    }

    /// Whether this is the router of the host. One with another config file gets no binaries, units or Docker plugin.
    fn is_default(&self) -> bool {
        self.path == Path::new(config_file::DEFAULT_PATH)
    }

    fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    fn setting(&self, key: &str) -> Option<&str> {
        self.config.get(key)?.first().map(String::as_str)
    }

    fn secret_file(&self) -> PathBuf {
        self.setting("secret-file").map_or_else(|| self.directory().join("secret"), PathBuf::from)
    }

    /// Returns the content of the secret file; `None` if it does not exist yet.
    fn secrets(&self) -> anyhow::Result<Option<String>> {
        let path = self.secret_file();
        if path == Path::new(NONE) {
            return Ok(Some(NONE.to_owned()));
        }
        match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(Some).with_context(|| format!("cannot read the secret file {}", path.display())),
        }
    }
}

/// Says how to start the router of this host. It never suggests a bare `weft launch`, which may lack settings.
pub(super) fn start_advice() -> Remedy {
    let is_set_up = |key| Host::read(None).is_ok_and(|host| host.setting(key).is_some());
    if std::env::var_os("WEFT_POD_NAME").is_some() {
        Remedy::new("the kubelet starts it again; `kubectl logs` of this pod shows why it does not answer")
    } else if systemd::is_running() && systemd::has_unit("weft") && is_set_up("secret-file") {
        Remedy::new("start it").with(Command::local(["systemctl", "start", "weft"]))
    } else if is_set_up("cluster-id") {
        Remedy::new("start it again").with(Command::local(["weft", "init"]))
    } else if Path::new(DAEMONSET_CONFLIST).exists() {
        Remedy::new("look at Weft's pod on this Kubernetes node; without one, start the router as before")
    } else {
        Remedy::new("start it as before, or set this host up with `weft init` or `weft join`")
    }
}

/// Runs `weft init`, or `weft join` if there is a token. `arguments` is the whole command line.
pub(super) fn run(
    context: &mut Context<'_>,
    config: Option<&Path>,
    token: Option<&str>,
    arguments: &[OsString],
    router: &RouterFlags,
) -> Result<ExitCode, CliError> {
    let token = token.map(|token| JoinToken::read(token, context.output)).transpose()?;
    let (host, mut installed) = Host::lock(config)?;
    let host = &host;
    let mut plan = Plan::new(host, token.as_ref(), Settings::given(arguments)?)?;
    if plan.is_first {
        check_is_unused(context, router)?;
    }
    let has_bridge = nix::net::if_::if_nametoindex(router.bridge.as_str()).is_ok();
    let service = Service::new(host, &context.socket)?;
    let mut lines = Vec::new();
    let started = plan.write(host, &mut installed).and_then(|()| service.install(&mut installed));
    let started = started.and_then(|()| service.start_router(&mut installed)).map_err(CliError::from);
    let answer = started.and_then(|()| match &token {
        None => cluster::found(context, plan.is_first),
        Some(_) => cluster::join(context, &plan.peers, plan.has_guessed_peers),
    });
    let pending = match answer {
        Ok(Answer::Member(line)) => {
            if token.is_some() && plan.is_first && plan.has_guessed_peers {
                plan.keep_peers(host, peer::status(context)?.targets)?;
            }
            lines.push(line);
            None
        }
        Ok(Answer::Pending(error)) => Some(error),
        Err(error) if plan.is_first => {
            let undone = undo(host, &plan, &service, installed, router, has_bridge);
            let message = match undone {
                Ok(()) => format!("{error}; this host is unchanged"),
                Err(left) => format!("{error}; run `weft uninstall --force`, because {left:#}"),
            };
            return Err(anyhow!(message).into());
        }
        Err(error) => return Err(error),
    };
    lines.extend(service.describe());
    let docker = Docker::find().filter(|_| host.is_default());
    let docker = docker.map(|docker| set_up_docker(context, &docker, &service, &mut installed)).transpose();
    lines.extend(docker.iter().flatten().cloned());
    if token.is_none() && pending.is_none() && !context.json {
        lines.extend(HOW_TO_JOIN.map(str::to_owned));
    }
    context.show(Response::Done(lines))?;
    docker.context("the router runs, but Docker is not set up; fix this and repeat the command")?;
    pending.map_or(Ok(ExitCode::Done), |error| Err(CliError::Api(error)))
}

/// Checks that no router of another cluster runs on this host, or has left its state there.
fn check_is_unused(context: &Context<'_>, router: &RouterFlags) -> anyhow::Result<()> {
    let advice = "`weft reset` makes it leave its cluster";
    ensure!(!service::is_listening(&context.socket), "a router already runs on this host; {advice}");
    match store::inspect(&router.state_dir)? {
        Condition::Empty => Ok(()),
        Condition::InUse(pid) => Err(anyhow!("a router already runs on this host (pid {pid}); {advice}")),
        Condition::Intact | Condition::Damaged(_) => Err(anyhow!(
            "{} holds the state of an earlier router; start that router again, or discard the state with \
             `weft reset --force`",
            router.state_dir.display()
        )),
    }
}

/// Takes a failed first call back. A bridge that existed before stays, because containers may be using it.
fn undo(
    host: &Host,
    plan: &Plan,
    service: &Service,
    installed: Installed,
    router: &RouterFlags,
    has_bridge: bool,
) -> anyhow::Result<()> {
    service.stop_router()?;
    if has_bridge {
        store::erase(&router.state_dir)?;
    } else {
        daemon::offline_reset(&router.state_dir, &router.bridge)?;
    }
    plan.restore(host)?;
    service.uninstall(installed)
}

fn set_up_docker(
    context: &Context<'_>,
    docker: &Docker,
    service: &Service,
    installed: &mut Installed,
) -> anyhow::Result<String> {
    let Some(range) = peer::status(context)?.ipam.range else {
        return Ok("Docker is not set up, because IPAM is off".to_owned());
    };
    service.start_plugin(installed)?;
    if !docker.has_gateway_bridge()? {
        installed.create(Path::new(OWNS_GATEWAY_BRIDGE), std::io::empty(), 0o644)?;
    }
    docker.create_network(&range)?;
    Ok(format!("Docker can use the network '{}'", docker::NETWORK))
}
