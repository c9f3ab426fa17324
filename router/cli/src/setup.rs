//! `weft init`, `weft join`, `weft token` and `weft uninstall`: make a host a member of a cluster,
//! and undo that.
//!
//! ```text
//!  flags, token ──► plan ──► binaries and units ──► secret and config file
//!               ──► start the router ──► found or join ──► Docker, Podman
//! ```
//!
//! Every step converges: it changes only what differs from this build and these flags, and a failed
//! call takes its changes back. A host founds a cluster on its own only in the run of `weft init`
//! that generates the cluster ID. Given peers, `weft init` generates none: it joins their cluster,
//! or founds one with a majority of them.

mod cluster;
mod conflicts;
mod docker;
mod files;
mod host;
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
use std::path::Path;

use anyhow::{Context as _, anyhow, ensure};
use weft_api::{Code, Command, Finding, Problem, Remedy, Request};
use weft_router::config::ConfigError;
use weft_router::daemon;
use weft_router::store::io::{self as store, Condition};

use super::{
    Context,
    args::{RouterFlags, Setup},
    error::CliError,
    exit_code::ExitCode,
    launch::{FORCED_RANGE, NONE, host_name},
    peer,
};
use cluster::Answer;
use conflicts::Chooser;
use docker::Docker;
use files::Installed;
use host::Host;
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

/// An empty file that says that Docker had no `docker_gwbridge` before Weft, so that
/// `weft uninstall` may remove it. Docker creates that network on first use, and never removes it.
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
/// What follows on a gateway.
const HOW_TO_ADD_A_SITE: [&str; 9] = [
    "",
    "To add another site, run on its gateway:",
    "",
    "  ssh THIS-HOST weft token | weft join - --site NAME --gateway quic://THIS-HOST",
    "",
    "If only this host can dial, as from behind NAT, run here instead:",
    "",
    "  weft token | ssh THAT-HOST weft join - --site NAME --gateway --no-dial",
    "  weft peer add quic://THAT-HOST",
];

/// The arguments that `weft join` has beyond those of `weft init`.
pub(super) struct Join {
    pub(super) token: String,
    /// Whether the host waits to be dialled.
    pub(super) no_dial: bool,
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

/// Reports a Docker that runs without Weft's plugin, as when it was installed after `weft init`.
/// The router cannot report that, because it learns of Docker only from the plugin.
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

/// Checks that the user of the systemd service can read the config file and the secret file.
/// That `weft launch --check` has read them as root does not prove it.
pub(super) fn check_service_can_read(config: Option<&Path>) -> Result<(), ConfigError> {
    let Some(host) = Host::read(config).ok().filter(Host::is_default) else {
        return Ok(());
    };
    // The unit makes the default secret file readable before each start.
    let secret = Some(host.secret_file()).filter(|file| *file != host.default_secret_file());
    for file in [host.path].into_iter().chain(secret) {
        if file.exists() && systemd::is_denied(&file) {
            return Err(ConfigError(format!(
                "the service runs as the user `weft`, which cannot read {}: give it group weft and \
                 mode 640, in a directory that this user can enter",
                file.display()
            )));
        }
    }
    Ok(())
}

/// Runs `weft init`, or with `join` `weft join`. `arguments` is the whole command line.
pub(super) fn run(
    context: &mut Context<'_>,
    config: Option<&Path>,
    join: Option<&Join>,
    arguments: &[OsString],
    flags: &Setup,
) -> Result<ExitCode, CliError> {
    let router = &flags.launch.router;
    let token = join
        .map(|join| JoinToken::read(&join.token, context.output))
        .transpose()?;
    let (mut host, mut installed) = Host::lock(config)?;
    if host.setting("cluster-id").is_none() {
        // A router that was launched by hand is adopted with its settings.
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
    let mut plan = Plan::new(&host, &history, token.as_ref(), given)?;
    // A router whose hostname is no nickname refuses to start, and says so.
    if let Ok(nickname) = host_name() {
        plan.save_nickname(&host, nickname.as_str());
    }
    if join.is_some_and(|join| join.no_dial) {
        plan.wait_for_dial();
    }
    let had_bridge = nix::net::if_::if_nametoindex(router.bridge.as_str()).is_ok();
    // A config file may have been provisioned. A bridge or installed files show that Weft has run.
    let is_untouched = plan.is_first || (plan.is_new && installed.is_empty());
    let mut forced_range = None;
    if let Some(config) = plan.config() {
        conflicts::check_routed_subnets(&config, &plan)?;
        if is_untouched && !had_bridge {
            forced_range = conflicts::check_first(&config, &plan, token.is_some(), flags.force)?;
        } else if !is_untouched {
            let before = plan.previous_config().unwrap_or_else(|| config.clone());
            let taken = conflicts::taken_ranges(&before, history.state.as_ref());
            conflicts::check_ranges(&config, &taken, Chooser::Settings, flags.force)?;
        }
    }
    host.save_flags(&mut installed)?;
    let host = &host;

    let service = Service::new(host, &context.socket)?;
    if let Some(range) = forced_range {
        let file = host.path.with_file_name(FORCED_RANGE);
        installed.put(&file, format!("{range}\n").as_bytes(), 0o644)?;
    }
    let had_its_ports = cluster::check_ports(context).is_ok();
    let mut rollout = Rollout::new(&service);
    let answer = match rollout.apply(host, &plan, &mut installed) {
        Ok(()) => enter_cluster(context, &plan, token.as_ref(), had_its_ports),
        Err(error) => Err(error.into()),
    };
    let answer = match answer {
        Ok(answer) => answer,
        Err(error) => {
            let rollback = if plan.is_first {
                undo(context, &service, installed, router, had_bridge)
                    .map(|()| "this host is unchanged")
                    .context("run `weft uninstall --force`")
            } else {
                rollout
                    .roll_back(&mut installed)
                    .context("going back has failed too")
            };
            let outcome = rollback.map_or_else(|failure| format!("{failure:#}"), str::to_owned);
            return Err(anyhow!("{error}; {outcome}").into());
        }
    };
    let mut changes = rollout.describe(host, &plan, &installed);
    installed.commit()?;

    let awaits_dial = matches!(answer, Answer::AwaitsDial(_));
    let (mut lines, pending) = match answer {
        Answer::Member(lines) => (lines, None),
        Answer::AwaitsDial(line) => (vec![line], None),
        Answer::Pending(error) => (Vec::new(), Some(error)),
    };
    if plan.offer == Offer::Earlier {
        lines.push(format!(
            "kept the secrets of this host, because {STALE_TOKEN}"
        ));
    }
    lines.extend(cluster::without_secret(context)?);
    lines.extend(service.describe());
    lines.extend(service.describe_shadows());

    // The router stays even if a container runtime fails, so these errors wait until the report is
    // printed.
    let docker = match Docker::find() {
        Some(docker) if host.is_default() => {
            set_up_docker(context, &docker, &service, &mut installed, &mut changes).map(Some)
        }
        _ => Ok(None),
    };
    let podman = if host.is_default() && podman::is_installed() {
        let plugin = service.cni_plugin();
        podman::set_up(&plugin, service.socket(), &mut installed, &mut changes).map(Some)
    } else {
        Ok(None)
    };
    for runtime in [&docker, &podman] {
        if let Ok(Some(line)) = runtime {
            lines.push(line.clone());
        }
    }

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
        if plan
            .changes
            .get("gateway")
            .is_some_and(|words| words == ["true"])
        {
            lines.extend(HOW_TO_ADD_A_SITE.map(str::to_owned));
        }
    }
    print(context, is_changed, awaits_dial, &lines)?;

    docker.context("the router runs, but Docker is not set up; fix this and repeat the command")?;
    podman.context("the router runs, but Podman is not set up; fix this and repeat the command")?;
    pending.map_or(Ok(ExitCode::Done), |error| Err(CliError::Api(error)))
}

/// Founds or joins the cluster through the started router. An error rolls the command back.
fn enter_cluster(
    context: &Context<'_>,
    plan: &Plan,
    token: Option<&JoinToken>,
    had_its_ports: bool,
) -> Result<Answer, CliError> {
    let answer = match token {
        None => cluster::found(context, plan)?,
        Some(token) => cluster::join(context, plan, token)?,
    };

    // The token has no key in common with this host, so only a peer that accepts it shows that it
    // is newer than the secret that it replaces.
    if matches!(answer, Answer::Pending(_)) && token.is_some() && plan.offer == Offer::Unrelated {
        return Err(anyhow!(
            "no peer answers that has the token's secret; repeat this when one runs, unless \
             {STALE_TOKEN}"
        )
        .into());
    }
    // An unbound port causes a rollback only if the router had all its ports before this command.
    if had_its_ports {
        cluster::check_ports(context)?;
    }
    Ok(answer)
}

/// Prints the result, and then the errors of the status. In JSON, the cluster ID is null while the
/// host waits for its first peers.
fn print(
    context: &mut Context<'_>,
    is_changed: bool,
    awaits_dial: bool,
    messages: &[String],
) -> Result<(), CliError> {
    // The ring comes with the first peer.
    let is_shown =
        |problem: &Problem| problem.is_error() && !(awaits_dial && problem.code == Code::NoRing);
    let mut status = cluster::settled_status(context, is_changed, is_shown)?;
    status.problems.retain(is_shown);
    if context.json {
        return context.output.json(&serde_json::json!({
            "changed": is_changed,
            "cluster_id": status.cluster_id,
            "role": status.peer.role,
            "messages": messages,
            "problems": status.problems,
        }));
    }
    context.output.lines(messages)?;
    if status.problems.is_empty() {
        return Ok(());
    }
    let errors = crate::problems::text(&status.problems);
    context.output.text(&format!("\n{errors}"))
}

/// Finds out what the router of this host has done so far. `state_dir` is that of the command line.
/// `brings_keys` says whether the command has a token or `--secret-file`.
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

    // The running router or the config file has the settings. Failing both, a surviving secret file
    // means that only the config file is lost, and the user is trusted to repeat the former flags.
    let are_settings_known = service::is_listening(&context.socket)
        || host.is_configured()
        || (brings_keys && host.secret_file().exists());
    ensure!(
        are_settings_known,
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

/// Undoes a failed command on a host that was not set up before. A bridge that existed before
/// stays, because containers may be using it.
fn undo(
    context: &Context<'_>,
    service: &Service,
    mut installed: Installed,
    router: &RouterFlags,
    had_bridge: bool,
) -> anyhow::Result<()> {
    if !had_bridge && peer::status(context).is_ok_and(|status| cluster::is_connected(&status)) {
        // The peers would wait for a router that has not told them that it leaves. If this fails,
        // the host is cleaned up all the same.
        let _ = context.call(&Request::Reset { force: true });
    }
    service.stop_router()?;
    if had_bridge {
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
