//! Tells the networks that a prune has removed from those that a user has removed by name.
//!
//! Docker's `prune` event lists no networks. It follows their `destroy` events.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::members::Network;

/// The longest time between two events of one prune.
const GAP: Duration = Duration::from_secs(5);

/// Follows the Weft networks that Compose would not create again.
#[derive(Debug, Default)]
pub(crate) struct Pruned {
    /// The name and the options of each network, by its ID.
    existing: BTreeMap<String, (String, String)>,
    /// The networks of the latest series of `destroy` events, and the time of the last event.
    destroyed: Vec<(String, String)>,
    destroyed_at: Option<Instant>,
    /// See [`weft_api::DockerHeartbeat::pruned`].
    pub(crate) networks: BTreeMap<String, String>,
}

impl Pruned {
    /// Notes a Weft network that Docker has listed.
    pub(crate) fn handle_listed(&mut self, network: &Network) {
        if let Some(options) = network.options() {
            self.existing.insert(network.id.clone(), (network.name.clone(), options));
        }
    }

    /// Handles an event about a network of any driver.
    pub(crate) fn handle_event(&mut self, action: &str, id: &str, name: &str, now: Instant) {
        if self.destroyed_at.is_some_and(|at| now > at + GAP) {
            self.destroyed.clear();
        }
        match action {
            "create" => {
                self.destroyed.retain(|(destroyed, _)| destroyed != name);
                self.networks.remove(name);
            }
            "destroy" => {
                self.destroyed.extend(self.existing.remove(id));
                self.destroyed_at = Some(now);
            }
            "prune" => self.networks.extend(self.destroyed.drain(..)),
            _ => {}
        }
    }
}
