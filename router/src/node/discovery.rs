//! The updates for the discovery socket.

use std::time::Instant;

use super::Node;
use crate::discovery::Update;

impl Node {
    /// Starts or ends the subscription of the discovery socket.
    pub(crate) fn subscribe_discovery(&mut self, is_subscribed: bool) {
        self.local.discovery.set_subscribed(is_subscribed);
    }

    /// Returns what the discovery socket lacks. Call it once [`Self::poll_output`] returns `None`.
    pub(crate) fn poll_discovery(&mut self, now: Instant) -> Option<Update> {
        let local = &mut self.local;
        let lacks_names = || local.containers.lacks_names();
        local
            .discovery
            .poll_update(&local.names, lacks_names, &self.peers.network, now)
    }
}
