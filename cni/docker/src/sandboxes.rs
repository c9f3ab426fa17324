//! The network namespaces (sandboxes) that Docker's endpoints have joined.
//!
//! A second Weft network in one sandbox fails inside Docker, with an error about a route. This
//! record only serves to explain that in advance, so it does no harm that a restart of the plugin
//! empties it.

use std::collections::BTreeMap;

/// The sandbox of each endpoint.
#[derive(Debug, Default)]
pub(crate) struct Sandboxes(BTreeMap<String, String>);

impl Sandboxes {
    /// Records that an endpoint joins a sandbox. Returns false, and records nothing, if another
    /// endpoint is in it.
    pub(crate) fn join(&mut self, endpoint: &str, sandbox: &str) -> bool {
        let is_taken = self
            .0
            .iter()
            .any(|(other, joined)| other != endpoint && joined == sandbox);
        // Requests without a `SandboxKey` cannot be compared.
        if is_taken && !sandbox.is_empty() {
            return false;
        }
        self.0.insert(endpoint.to_owned(), sandbox.to_owned());
        true
    }

    pub(crate) fn leave(&mut self, endpoint: &str) {
        self.0.remove(endpoint);
    }
}
