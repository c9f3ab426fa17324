//! Tells the router that the plugin runs, what its scans have found, and which sandboxes it cannot
//! set up. The response says whose DNS queries are restricted.

use std::collections::BTreeSet;

use tokio::sync::watch;
use tokio::time::timeout;
use weft_api::{DockerHeartbeat, ErrorCode, Request, Response};

use super::host::Host;
use crate::sandbox::Part;

/// Sends the latest `findings` at regular intervals and when they change. Never returns.
pub(crate) async fn send_heartbeats(host: &Host, mut findings: watch::Receiver<DockerHeartbeat>) {
    loop {
        let mut heartbeat = findings.borrow_and_update().clone();
        for (id, part, error) in host.store().read().failures() {
            if part == Part::Dns {
                heartbeat.without_dns.insert(id.to_owned());
            } else {
                let failures = heartbeat.sandbox_failures.entry(id.to_owned());
                failures.or_insert_with(|| error.to_owned());
            }
        }

        let response = host.call(Request::DockerHeartbeat(heartbeat)).await;
        let is_away = matches!(&response, Err(error) if error.code == ErrorCode::NoRouter);
        host.owner.resolvers.set_router_up(!is_away);
        let restricted = match response {
            Ok(Response::RestrictedDns(ids)) => Some(ids),
            Ok(_) => Some(BTreeSet::new()),
            Err(error) => {
                tracing::debug!(%error, "cannot send a heartbeat to the router");
                None
            }
        };
        if let Some(ids) = restricted {
            host.store()
                .edit(|sandboxes, now| sandboxes.handle_restricted(ids, now));
        }
        // A change and a timeout are both reasons to send.
        let _ = timeout(DockerHeartbeat::INTERVAL, findings.changed()).await;
    }
}
