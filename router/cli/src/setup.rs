//! `weft init`, `weft join`, `weft token` and `weft uninstall`: make a host a member of a cluster,
//! and undo that.
//!
//! ```text
//!  flags, token ──► secret and config file ──► binaries and units ──► start the router ──► found or join ──► Docker, Podman
//! ```
//!
//! Every step converges: it changes only what differs from this build and these flags, and a failed
//! call takes its changes back. Only the call that has generated a cluster ID founds a cluster
//! alone. With peers, `weft init` generates none.

mod cluster;
mod docker;
mod files;
mod plan;
mod podman;
mod rollout;
mod rotation;
mod secrets;
mod service;
mod settings;
mod systemd;
mod token;
mod uninstall;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use weft_api::{Command, ErrorCode, Finding, Remedy, Request, Response};
use weft_gossip::Keyring;
use weft_router::config::{ConfigError, parse_keyring};
use weft_router::daemon;
use weft_router::store::io::{self as store, Condition};

use super::{
    Context, args::RouterFlags, config_file, error::CliError, exit_code::ExitCode, launch::NONE,
    peer,
};
use cluster::Answer;
use config_file::{ConfigFile, Reader};
use docker::Docker;
use files::Installed;
use plan::{History, Plan, STALE_TOKEN};
use rollout::Rollout;
pub(super) use rotation::{retire, rotate};
use secrets::Offer;
use service::Service;
pub(super) use service::listener;
pub(super) use settings::Settings;
use token::JoinToken;
pub(super) use token::command::run as token;
pub use token::fuzz_token;
pub(super) use uninstall::run as uninstall;

/// The text of a new config file, which explains the common settings and sets none.
const TEMPLATE: &str = include_str!("../../../packages/weft.toml");
/// An empty file that says that Docker had no gateway bridge before Weft, so that `weft uninstall`
/// may remove it.
const OWNS_GATEWAY_BRIDGE: &str = "/etc/weft/owns-docker_gwbridge";
/// The CNI configuration that the DaemonSet installs on its nodes.
const DAEMONSET_CONFLIST: &str = "/etc/cni/net.d/10-weft.conflist";
/// What `weft init` prints last. It omits the token, because the output of provisioning tools ends
/// up in logs.
const HOW_TO_JOIN: [&str; 4] = [
    "",
    "To add a host, paste the output of `weft token` into `weft join -` there, or run there:",
    "",
    "  ssh THIS-HOST weft token | weft join -",
];

/// The config file of this host, as it was when the command began.
struct Host {
    path: PathBuf,
    config: ConfigFile,
    /// The settings of `config` that a running router has from its flags or its environment.
    flags: Settings,
    /// The secret that it has from its environment.
    secret: Option<String>,
}

impl Host {
    /// Reads the given config file or the default one. It need not exist.
    fn read(given: Option<&Path>) -> Result<Self, CliError> {
        let path = given.unwrap_or(Path::new(config_file::DEFAULT_PATH));
        let path = std::path::absolute(path).context("invalid path of the config file")?;
        let config = if path.exists() {
            ConfigFile::read(Some(&path), Reader::Client)?
        } else {
            ConfigFile::default()
        };
        Ok(Self {
            path,
            config,
            flags: Settings::default(),
            secret: None,
        })
    }

    /// Reads the config file for a command that changes the host. No other such command runs until
    /// it ends.
    fn lock(given: Option<&Path>) -> Result<(Self, Installed), CliError> {
        if !nix::unistd::geteuid().is_root() {
            return Err(anyhow!("this command changes the host; run it as root").into());
        }
        let installed = Installed::open(Self::read(given)?.directory())?;
        // Another command may have changed the file before this one had the lock.
        Ok((Self::read(given)?, installed))
    }

    /// Whether this is the router of the host. One with another config file gets no binaries, units
    /// or Docker plugin.
    fn is_default(&self) -> bool {
        self.path == Path::new(config_file::DEFAULT_PATH)
    }

    /// Whether the settings of the router are known, from the config file or from the running
    /// router.
    fn is_configured(&self) -> bool {
        self.secret.is_some()
            || self
                .setting("secret-file")
                .or(self.setting("cluster-id"))
                .is_some()
    }

    fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    fn setting(&self, key: &str) -> Option<&str> {
        self.config.get(key)?.first().map(String::as_str)
    }

    fn secret_file(&self) -> PathBuf {
        self.setting("secret-file")
            .map_or_else(|| self.directory().join("secret"), PathBuf::from)
    }

    /// Returns where a secret goes, also if the host has none so far.
    fn writable_secret_file(&self) -> PathBuf {
        Some(self.secret_file())
            .filter(|file| file != Path::new(NONE))
            .unwrap_or_else(|| self.directory().join("secret"))
    }

    /// Returns the content of the secret file; `None` if it does not exist yet.
    fn keyring(&self) -> anyhow::Result<Option<Keyring>> {
        let path = self.secret_file();
        let text = match &self.secret {
            Some(secret) => Some(secret.clone()),
            None if path == Path::new(NONE) => Some(NONE.to_owned()),
            None => files::read(&path)?,
        };
        text.as_deref()
            .map(parse_keyring)
            .transpose()
            .with_context(|| format!("invalid secret file {}", path.display()))
    }

    /// Returns the text of the config file or of the template, with the flags of a running router.
    fn text(&self) -> anyhow::Result<String> {
        self.flags
            .edit(&files::read(&self.path)?.unwrap_or_else(|| TEMPLATE.to_owned()))
    }

    /// Returns the settings of the running router, however it was launched; or those of the config
    /// file.
    fn running(context: &Context<'_>) -> Result<Self, CliError> {
        let config = context.config.as_deref();
        let launched = match context.client.call(&Request::Settings) {
            Ok(Response::Settings(launched)) => launched,
            Ok(_) => return Err(CliError::Unexpected),
            Err(error) if error.code == ErrorCode::NoRouter => return Self::read(config),
            Err(error) if error.code == ErrorCode::Usage => return Self::of_older_router(config),
            Err(error) => return Err(error.into()),
        };
        let mut host = Self::read(Some(&launched.config))?;
        host.flags = Settings(launched.overrides).changes_to(&host.config);
        if host.setting("secret-file").is_none() && host.flags.get("secret-file").is_none() {
            host.secret = launched.secret.map(|secret| secret.0);
            if host.secret.is_none() && !peer::status(context)?.encryption {
                host.flags.set("secret-file", NONE.to_owned());
            }
        }
        host.config = ConfigFile::parse(&host.text()?, Reader::Client)
            .map_err(|(_, error)| anyhow!(error))?;
        Ok(host)
    }

    /// Returns the settings of a router that cannot be asked for them. `weft init` and `weft join`
    /// put them all into the config file; those of any other router would be a guess.
    fn of_older_router(config: Option<&Path>) -> Result<Self, CliError> {
        let host = Self::read(config)?;
        if !host.is_configured() {
            return Err(anyhow!(
                "the router is too old to report its settings, and {} does not have them; \
                 restart it with this version, or use the `weft` of its own",
                host.path.display()
            )
            .into());
        }
        Ok(host)
    }

    fn check_is_unmanaged(&self) -> anyhow::Result<()> {
        ensure!(
            self.setting("managed") != Some("true"),
            "the DaemonSet runs this router; change its variables or its Secret"
        );
        Ok(())
    }

    /// Saves what only the running router has, so that a failed change can go back to it.
    fn save_flags(&mut self, installed: &mut Installed) -> anyhow::Result<()> {
        let file = self.writable_secret_file();
        if let Some(secret) = &self.secret {
            installed.put(&file, secret.as_bytes(), 0o600)?;
            self.flags.set("secret-file", file.display().to_string());
        }
        if self.flags.iter().next().is_none() {
            return Ok(());
        }
        installed.put(&self.path, self.text()?.as_bytes(), 0o644)?;
        installed.commit()
    }
}

/// Says how to start the router of this host. It never suggests a bare `weft launch`, which may
/// lack settings.
pub(super) fn start_advice() -> Remedy {
    let is_set_up = |key| Host::read(None).is_ok_and(|host| host.setting(key).is_some());
    if let (Ok(namespace), Ok(pod)) = (
        std::env::var("WEFT_POD_NAMESPACE"),
        std::env::var("WEFT_POD_NAME"),
    ) {
        Remedy::new(format!(
            "`kubectl -n {namespace} logs {pod} -c kube` shows why it has never started, and `-c \
             weft` why it has ended"
        ))
    } else if systemd::is_running() && systemd::has_unit("weft") && is_set_up("secret-file") {
        Remedy::new("start it").with(Command::local(["systemctl", "start", "weft"]))
    } else if is_set_up("cluster-id") || is_set_up("secret-file") {
        Remedy::new("start it again").with(Command::local(["weft", "init"]))
    } else if Path::new(DAEMONSET_CONFLIST).exists() {
        Remedy::new(
            "look at Weft's pod on this Kubernetes node; without one, start the router as before",
        )
    } else {
        Remedy::new("start it as before, or set this host up with `weft init` or `weft join`")
    }
}

/// Returns why the last run of the router has failed; `None` if it has not, or was not the service
/// of this host.
pub(super) fn last_failure(context: &Context<'_>) -> Option<String> {
    let host = Host::read(context.config.as_deref()).ok()?;
    if context.socket != Path::new(host.setting("socket").unwrap_or(weft_api::DEFAULT_SOCKET)) {
        return None;
    }
    Service::new(&host, &context.socket).ok()?.last_failure()
}

/// Notes a Docker that was installed after `weft init` or `weft join`. The router hears of Docker
/// only by the plugin.
pub(super) fn docker_without_plugin(context: &Context<'_>) -> Option<Finding> {
    let host = Host::read(context.config.as_deref())
        .ok()
        .filter(|host| host.is_default() && host.is_configured())?;
    Docker::find()?;
    let is_running = Service::new(&host, &context.socket)
        .ok()?
        .is_plugin_running();
    let reason = "Docker runs without Weft's plugin; `weft init` sets it up";
    (!is_running).then(|| Finding::skipped("docker", reason))
}

/// Checks that the user of the systemd service can read the files that root can.
pub(super) fn check_service_can_read(config: Option<&Path>) -> Result<(), ConfigError> {
    let Some(host) = Host::read(config).ok().filter(Host::is_default) else {
        return Ok(());
    };
    // The unit makes the default secret file readable before each start.
    let secret = Some(host.secret_file()).filter(|file| *file != host.directory().join("secret"));
    match [host.path]
        .into_iter()
        .chain(secret)
        .find(|file| file.exists() && systemd::is_denied(file))
    {
        Some(file) => Err(ConfigError(format!(
            "the service runs as the user `weft`, which cannot read {}: give it group weft and \
             mode 640, in a directory that this user can enter",
            file.display()
        ))),
        None => Ok(()),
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
    let token = token
        .map(|token| JoinToken::read(token, context.output))
        .transpose()?;
    let (mut host, mut installed) = Host::lock(config)?;
    if host.setting("cluster-id").is_none() {
        let running = Host::running(context)?;
        running.check_is_unmanaged()?;
        if running.path != host.path {
            return Err(anyhow!(
                "a router runs with another config file; add `--config {}`",
                running.path.display()
            )
            .into());
        }
        host = running;
    }
    let given = Settings::given(arguments)?;
    let brings_keys = token.is_some() || given.get("secret-file").is_some();
    let history = history(context, &host, &router.state_dir, brings_keys)?;
    let plan = Plan::new(&host, &history, token.as_ref(), given)?;
    host.save_flags(&mut installed)?;
    let host = &host;
    let has_bridge = nix::net::if_::if_nametoindex(router.bridge.as_str()).is_ok();
    let service = Service::new(host, &context.socket)?;
    let had_its_ports = cluster::check_ports(context).is_ok();
    let mut rollout = Rollout::new(&service);
    let answer = rollout
        .apply(host, &plan, &mut installed)
        .map_err(CliError::from);
    let answer = answer.and_then(|()| match &token {
        None => cluster::found(context, &plan),
        Some(token) => cluster::join(context, &plan, token),
    });
    let answer = answer.and_then(|answer| match answer {
        Answer::Pending(_) if token.is_some() && plan.offer == Offer::Unrelated => Err(anyhow!(
            "no peer answers that has the token's secret; repeat this when one runs, unless \
             {STALE_TOKEN}"
        )
        .into()),
        Answer::Pending(_) | Answer::Member(_) if had_its_ports => {
            cluster::check_ports(context).map(|()| answer)
        }
        Answer::Pending(_) | Answer::Member(_) => Ok(answer),
    });
    let answer = match answer {
        Ok(answer) => answer,
        Err(error) => {
            let outcome = if plan.is_first {
                if !has_bridge
                    && peer::status(context).is_ok_and(|status| cluster::is_connected(&status))
                {
                    let _ = context.call(&Request::Reset { force: true }); // The peers would wait for it.
                }
                let undone = undo(&service, installed, router, has_bridge);
                undone
                    .map(|()| "this host is unchanged")
                    .context("run `weft uninstall --force`")
            } else {
                rollout
                    .go_back(&mut installed)
                    .context("going back has failed too")
            };
            let outcome = outcome.map_or_else(|left| format!("{left:#}"), str::to_owned);
            return Err(anyhow!("{error}; {outcome}").into());
        }
    };
    let mut changes = rollout.describe(host, &plan, &installed);
    installed.commit()?;

    let mut lines = Vec::new();
    let pending = match answer {
        Answer::Member(said) => {
            lines.extend(said);
            None
        }
        Answer::Pending(error) => Some(error),
    };
    if plan.offer == Offer::Earlier {
        lines.push(format!(
            "kept the secrets of this host, because {STALE_TOKEN}"
        ));
    }
    lines.extend(service.describe());
    lines.extend(service.describe_shadows());
    let docker = Docker::find().filter(|_| host.is_default());
    let docker = docker
        .map(|docker| set_up_docker(context, &docker, &service, &mut installed, &mut changes));
    let docker = docker.transpose();
    lines.extend(docker.iter().flatten().cloned());
    let podman = (host.is_default() && podman::is_installed())
        .then(|| {
            podman::set_up(
                &service.cni_plugin(),
                service.socket(),
                &mut installed,
                &mut changes,
            )
        })
        .transpose();
    lines.extend(podman.iter().flatten().cloned());
    let is_changed = !changes.is_empty();
    if !is_changed {
        lines.push("nothing was changed".to_owned());
    } else if !plan.is_first {
        lines.extend(changes);
    } else if token.is_none() && pending.is_none() && !context.json {
        if let Some((file, _)) = &plan.secret {
            lines.push(format!(
                "this host is an admin; back up its secret, {}",
                file.display()
            ));
        }
        lines.extend(HOW_TO_JOIN.map(str::to_owned));
    }
    if context.json {
        print_json(context, is_changed, &lines)?;
    } else {
        context.output.lines(&lines)?;
    }
    docker.context("the router runs, but Docker is not set up; fix this and repeat the command")?;
    podman.context("the router runs, but Podman is not set up; fix this and repeat the command")?;
    pending.map_or(Ok(ExitCode::Done), |error| Err(CliError::Api(error)))
}

/// Prints the result for a script. The cluster ID is null while the host waits for its first peers.
fn print_json(
    context: &mut Context<'_>,
    is_changed: bool,
    messages: &[String],
) -> Result<(), CliError> {
    let status = peer::status(context)?;
    context.output.json(&serde_json::json!({
        "changed": is_changed,
        "cluster_id": status.cluster_id,
        "role": status.peer.role,
        "messages": messages,
    }))
}

/// Finds out what the router of this host has done so far. `state_dir` is that of the command line.
fn history(
    context: &Context<'_>,
    host: &Host,
    state_dir: &Path,
    brings_keys: bool,
) -> anyhow::Result<History> {
    let dir = host.setting("state-dir").map_or(state_dir, Path::new);
    if store::inspect(dir)? == Condition::Empty {
        return Ok(History {
            state: None,
            is_connected: false,
        });
    }
    ensure!(
        service::is_listening(&context.socket)
            || host.is_configured()
            || brings_keys && host.secret_file().exists(),
        "{} holds the state of a router whose settings are unknown; start that router and repeat \
         this with its --socket; if only its config file is lost, give its former flags to `weft \
         join` with a new token, or to `weft init --secret-file BACKUP`; or discard the state with \
         `weft reset --force`",
        dir.display()
    );
    // The router itself reports a state that it cannot read.
    let state = store::load(dir)
        .ok()
        .and_then(|loaded| loaded.state(dir).ok())
        .unwrap_or_default();
    let is_connected = peer::status(context).is_ok_and(|status| cluster::is_connected(&status));
    Ok(History {
        state: Some(state),
        is_connected,
    })
}

/// Takes a failed first call back. A bridge that existed before stays, because containers may be
/// using it.
fn undo(
    service: &Service,
    mut installed: Installed,
    router: &RouterFlags,
    has_bridge: bool,
) -> anyhow::Result<()> {
    service.stop_router()?;
    if has_bridge {
        store::erase(&router.state_dir)?;
    } else {
        daemon::offline_reset(&router.state_dir, &router.bridge)?;
    }
    installed.restore()?;
    service.uninstall(installed)
}

/// Starts the plugin and creates the network, and adds a line to `changes` for each that was
/// missing.
fn set_up_docker(
    context: &Context<'_>,
    docker: &Docker,
    service: &Service,
    installed: &mut Installed,
    changes: &mut Vec<String>,
) -> anyhow::Result<String> {
    let Some(range) = peer::status(context)?.ipam.range else {
        return Ok("Docker is not set up, because IPAM is off".to_owned());
    };
    let was_running = service.is_plugin_running();
    service.start_plugin(installed)?;
    if !was_running {
        changes.push("started the Docker plugin".to_owned());
    }
    if !docker.has_gateway_bridge()? {
        installed.create(Path::new(OWNS_GATEWAY_BRIDGE), std::io::empty(), 0o644)?;
    }
    if docker.create_network(range)? {
        changes.push(format!("created the Docker network '{}'", docker::NETWORK));
    }
    Ok(format!("Docker can use the network '{}'", docker::NETWORK))
}
