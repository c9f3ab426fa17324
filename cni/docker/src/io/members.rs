//! Follows the members of networks, from whose answers the plugin also learns that the router has
//! restarted.

use std::time::Duration;

use tokio::time::sleep;
use weft_api::{Request, Response};

use super::host::Host;
use crate::driver::{is_transient, registration};
use crate::link::Endpoint;

/// The pause after a call has failed: while the router is down, and otherwise.
const RETRY_INTERVAL: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(1)];

/// Never returns.
pub(crate) async fn follow_members(host: &Host) {
    let mut run = None;
    loop {
        let known = host.store().read().members_version();
        // `Join` asks too, and may have been the first to hear of a new run.
        let known = known.filter(|_| run.is_some());
        let members = match host.call(Request::DockerMembers { known }).await {
            Ok(Response::DockerMembers(members)) => members,
            failed => {
                tracing::debug!(?failed, "cannot follow the members of networks");
                let is_down = failed.is_err_and(|error| is_transient(&error));
                sleep(RETRY_INTERVAL[usize::from(!is_down)]).await;
                continue;
            }
        };
        let has_restarted = run
            .replace(members.run)
            .is_some_and(|old| old != members.run);
        host.store()
            .edit(|sandboxes, now| sandboxes.handle_members(members, now));
        if has_restarted {
            tracing::info!("the router has restarted; registering all containers again");
            register_starting(host).await;
            host.restarted.notify_one();
        }
    }
}

/// Repeats the registrations of `Join`. The router may have lost them, and Docker describes no
/// container while it starts.
async fn register_starting(host: &Host) {
    let keys = host.store().read().starting();
    for key in keys {
        let all = host.store().read().endpoints(&key).to_vec();
        for endpoint in &all {
            let is_same = |other: &Endpoint| other.id() == endpoint.id();
            if !host.store().read().undescribed(&key).any(is_same) {
                continue;
            }
            if let Err(error) = host.call(registration(endpoint, &all)).await {
                tracing::debug!(%error, "cannot register a starting container again");
            }
        }
    }
}
