//! Tells the DNS server about the local containers, so that it can apply their egress policies to
//! the queries that it forwards.

use std::sync::Arc;

use weft_dns::{Client, Clients, Reach};

use super::PolicyEngine;
use crate::containers::names::namespace;
use crate::containers::snapshot::{LocalContainer, Snapshot};

/// Tracks whether the DNS server's list of clients is current.
#[derive(Debug, Default)]
pub(crate) struct DnsClients {
    /// The version of the policies in the last client list; `None` if the containers have changed
    /// since.
    sent: Option<u64>,
}

impl DnsClients {
    /// Marks the DNS server's client list as outdated.
    pub(crate) fn containers_changed(&mut self) {
        self.sent = None;
    }

    /// Returns the DNS server's list of clients, if the local containers or their policies have
    /// changed.
    pub(crate) fn poll_update(
        &mut self,
        containers: &Snapshot,
        engine: &PolicyEngine,
    ) -> Option<Clients> {
        let policies = engine.resolved().policies();
        if self.sent == Some(engine.egress_version) {
            return None;
        }
        self.sent = Some(engine.egress_version);

        let client = |container: &Arc<LocalContainer>| {
            let attachment = &container.attachment;
            let pod = attachment.pod_name();
            // Until the plugin names a container's network, it counts as being on an `--internal`
            // one, whose queries are not forwarded, unless it has a port on `docker_gwbridge`.
            let has_gateway = container.gateway_port().is_some();
            let is_unknown = attachment.registration.network.is_none();
            Client {
                is_internal: if attachment.awaits_docker() && is_unknown {
                    !has_gateway
                } else {
                    attachment.registration.is_internal
                },
                addresses: attachment
                    .addresses
                    .iter()
                    .map(|address| address.addr().into())
                    .collect(),
                spoof_check: attachment.spoof_check,
                networks: attachment.registration.container_networks().to_vec(),
                reach: Reach::of(&attachment.registration),
                awaits_names: attachment.awaits_docker(),
                awaits_policies: pod.is_some_and(|pod| !engine.knows(pod)),
                namespace: namespace(&attachment.names)
                    .or(pod.map(|pod| pod.namespace.as_str()))
                    .map(str::to_owned),
            }
        };
        Some(Clients::new(
            containers
                .iter()
                .filter(|one| one.is_connected())
                .map(client),
            Arc::clone(policies),
        ))
    }
}
