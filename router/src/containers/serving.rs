//! Decides which containers can serve. Only those are in DNS answers and behind VIPs, on every host.

use std::collections::BTreeSet;

use super::Containers;
use super::attachments::Attachment;

impl Containers {
    /// Whether clients may be sent to a container: its address is not a duplicate, and it has a permit.
    pub(crate) fn can_serve(&self, container: &Attachment) -> bool {
        let is_closed = !self.closed.is_empty()
            && container.key.host_veth(&self.settings).is_some_and(|veth| self.closed.contains(&veth));
        container.conflicts.is_empty() && !is_closed
    }

    /// Returns the containers that have this name and can serve.
    pub(crate) fn serving(&self, name: &str) -> impl Iterator<Item = &Attachment> {
        self.iter().filter(move |one| one.names.contains(name) && self.can_serve(one))
    }

    /// Sets the host veths of the containers that have no permit.
    pub(crate) fn set_closed(&mut self, closed: BTreeSet<String>) {
        self.changes.serving |= self.closed != closed;
        self.closed = closed;
    }

    /// Whether the record has yet to follow [`Self::set_closed`].
    pub(crate) fn has_serving_changed(&self) -> bool {
        self.changes.serving
    }
}
