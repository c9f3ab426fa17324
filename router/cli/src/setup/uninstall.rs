//! `weft uninstall`: leaves the cluster, and removes all that `weft init` or `weft join` has set
//! up.
//!
//! Docker's networks go first, because Docker needs the plugin and the router to remove them.

use std::path::Path;

use anyhow::Context as _;
use weft_api::{ApiError, Response};
use weft_gossip::ClusterKey;
use weft_router::daemon;
use weft_router::store::io::{self as store, Condition};

use super::docker::Docker;
use super::files::{self, Installed};
use super::service::{self, Service};
use super::{Host, OWNS_GATEWAY_BRIDGE, podman, secrets, start_advice, systemd};
use crate::{
    Context,
    args::{Consent, RouterFlags},
    cni,
    error::CliError,
    exit_code::ExitCode,
    peer, reset,
};

pub(crate) fn run(
    context: &mut Context<'_>,
    config: Option<&Path>,
    consent: Consent,
    router: &RouterFlags,
) -> Result<ExitCode, CliError> {
    let (host, mut installed) = Host::lock(config)?;
    let service = Service::new(&host, &context.socket)?;
    if !reset::confirm(context, consent, "uninstall")? {
        context.output.text("nothing was changed\n")?;
        return Ok(ExitCode::Failed);
    }
    let force = consent.force;
    let is_running = service::is_listening(&context.socket);
    if !is_running
        && !force
        && store::inspect(&router.state_dir).context("cannot read the state")? != Condition::Empty
    {
        return Err(CliError::Api(ApiError::no_router(format!(
            "the router must run to hand its addresses to a peer: {}, or use `weft uninstall \
             --force`",
            start_advice()
        ))));
    }

    // `confirm` warns the last admin only if the router runs. Otherwise the secret file shows the
    // role, and an unreadable one only costs this warning.
    let key = host.keyring().ok().flatten().map(|keyring| keyring.current);
    if !is_running && key.is_some_and(|key| key != ClusterKey::OPEN && secrets::is_secret(key)) {
        context.output.error(
            "warning: this host is an admin. If it is the last one, run `weft secret \
             rotate` on a member afterwards.",
        );
    }

    let mut lines = Vec::new();
    if let Some(docker) = Docker::find()
        && host.is_default()
    {
        let needs_heir = is_running && !force;
        match remove_networks(context, &docker, &service, &mut installed, needs_heir) {
            Ok(removed) => lines.extend(removed),
            Err(error) if force => lines.push(format!("did not remove Docker's networks: {error}")),
            Err(error) => return Err(error),
        }
    }
    if is_running {
        match reset::leave(context, force, router, "uninstall") {
            Ok(_) => lines.push("left the cluster".to_owned()),
            Err(error) if force => lines.push(format!("did not notify the cluster: {error}")),
            Err(error) => return Err(error),
        }
    }

    service.stop_router()?;
    // A router that was not running has cleaned up nothing. One that has left still needs this,
    // because the service cannot remove its own state directory.
    daemon::offline_reset(&router.state_dir, &router.bridge)?;
    weft_router::containers::io::resolver::remove_unused();
    if host.is_default() {
        service.stop_plugin()?;
        match podman::remove_networks(&installed) {
            Ok(removed) => lines.extend(removed),
            Err(error) if force => lines.push(format!("did not remove Podman's networks: {error}")),
            Err(error) => return Err(error.into()),
        }
        lines.extend(cni::uninstall_default(&context.socket)?);
    }

    files::remove(&host.path)?;
    // A secret in another place is the user's own file.
    if host.setting("secret-file").is_some() && host.secret_file() == host.default_secret_file() {
        files::remove(&host.secret_file())?;
    }
    service.uninstall(installed)?;
    lines.push("removed the services, the secret and the settings".to_owned());
    if host.is_default() && systemd::is_packaged() {
        lines.push("the package is still installed; `apt purge weft` removes it".to_owned());
    }
    context.show(Response::Done(lines))
}

/// Removes the Docker networks that exist because of Weft. `needs_heir` means that the router will
/// refuse to leave unless a peer can inherit its addresses. That is checked first, so that a
/// refusal leaves the containers connected.
fn remove_networks(
    context: &Context<'_>,
    docker: &Docker,
    service: &Service,
    installed: &mut Installed,
    needs_heir: bool,
) -> Result<Vec<String>, CliError> {
    let mut networks = docker.networks()?;
    let has_containers = networks
        .iter()
        .any(|network| network.containers().next().is_some());
    if needs_heir && has_containers {
        let peers = peer::status(context)?.peers;
        if !peers.is_empty() && !peers.iter().any(|peer| peer.reachable) {
            return Err(CliError::Api(ApiError::not_now(
                "no peer is reachable, so none can inherit this host's addresses; `weft uninstall \
                 --force` leaves without telling the cluster",
            )));
        }
    }
    if !networks.is_empty() {
        service.start_plugin_for_removal(installed)?;
    }
    for network in &networks {
        docker.remove(network)?;
    }
    if installed.contains(Path::new(OWNS_GATEWAY_BRIDGE))
        && let Some(bridge) = docker.unused_gateway_bridge()?
    {
        docker.remove(&bridge)?;
        networks.push(bridge);
    }
    Ok(networks
        .iter()
        .map(|network| format!("removed the Docker network '{}'", network.name))
        .collect())
}
