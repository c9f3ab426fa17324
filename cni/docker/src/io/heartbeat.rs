//! Tells the router that the plugin runs, and what it has found. The response says whose DNS
//! queries are restricted, which completes the desired state of the containers' sandboxes.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use weft_api::{DockerHeartbeat, ErrorCode, IgnoredOption, Request, Response};

use super::host::Host;
use super::sandbox::Configured;
use crate::driver::System as _;
use crate::inspected::Sandbox;
use crate::sandboxes::Setup;

/// The result of the last scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    pub(super) heartbeat: DockerHeartbeat,
    pub(super) sandboxes: Vec<Sandbox>,
}

/// Why sandboxes cannot be set up, by [`Sandbox::id`].
type Failures = BTreeMap<String, String>;

/// Sends the latest `findings` at regular intervals and when they change, and keeps the sandboxes
/// as they should be. Never returns.
pub(crate) async fn send_heartbeats(host: &Host, findings: watch::Receiver<Findings>) {
    // Hundreds of sandboxes take seconds, which must not delay a heartbeat.
    let (desired, to_apply) = watch::channel(Vec::new());
    let (failed, failures) = watch::channel(Failures::new());
    join(
        keep_sending(host, findings, &desired, &failures),
        keep_configuring(host, to_apply, &failed),
    )
    .await;
}

async fn keep_sending(
    host: &Host,
    mut findings: watch::Receiver<Findings>,
    desired: &watch::Sender<Vec<(Sandbox, Setup)>>,
    failures: &watch::Receiver<Failures>,
) {
    let mut restricted = BTreeSet::new();
    loop {
        let Findings {
            mut heartbeat,
            sandboxes,
        } = findings.borrow_and_update().clone();
        for sandbox in &sandboxes {
            if let Some(error) = failures.borrow().get(&sandbox.id) {
                report_failure(sandbox, error, &mut heartbeat);
            }
        }

        let response = host.call(Request::DockerHeartbeat(heartbeat)).await;
        let is_away = matches!(&response, Err(error) if error.code == ErrorCode::NoRouter);
        host.resolvers.set_router_up(!is_away);
        match response {
            Ok(Response::RestrictedDns(ids)) => restricted = ids,
            Ok(_) => restricted.clear(),
            Err(error) => tracing::debug!(%error, "cannot send a heartbeat to the router"),
        }
        let with_setup = |sandbox: Sandbox| {
            let setup = sandbox.setup(&restricted);
            (sandbox, setup)
        };
        desired.send_replace(sandboxes.into_iter().map(with_setup).collect());
        // A change and a timeout are both reasons to send.
        let _ = timeout(DockerHeartbeat::INTERVAL, findings.changed()).await;
    }
}

fn report_failure(sandbox: &Sandbox, error: &str, heartbeat: &mut DockerHeartbeat) {
    let id = &sandbox.id;
    if sandbox.resolver.is_enabled {
        heartbeat.without_dns.insert(id.clone());
    }
    if sandbox.links.len() == 1 {
        return;
    }
    let ignored = IgnoredOption {
        option: "--network".to_owned(),
        reason: format!("weft-docker cannot set up its further networks: {error}"),
        remedy: "let weft-docker see Docker's mounts: docker.service must have no mount namespace \
                 of its own"
            .to_owned(),
    };
    let options = heartbeat.ignored_options.entry(id.clone()).or_default();
    options.push(ignored);
}

async fn keep_configuring(
    host: &Host,
    mut desired: watch::Receiver<Vec<(Sandbox, Setup)>>,
    failures: &watch::Sender<Failures>,
) {
    let mut configured = Configured::default();
    while desired.changed().await.is_ok() {
        let all = desired.borrow_and_update().clone();
        for link in all.iter().flat_map(|(sandbox, _)| &sandbox.links) {
            host.sandboxes().remove(&link.endpoint);
        }
        let host = host.clone();
        let update = move || {
            let links = all.iter().flat_map(|(sandbox, _)| &sandbox.links);
            let described = BTreeSet::from_iter(links.map(|link| link.endpoint.clone()));
            configured.update(all, &host.resolvers);
            host.resolvers
                .retain(|endpoint| described.contains(endpoint) || host.sandboxes().has(endpoint));
            configured
        };
        configured = spawn_blocking(update).await.unwrap_or_default();
        failures.send_replace(configured.failures());
    }
}
