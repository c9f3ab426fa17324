//! Decides which containers can serve. Only those are in DNS answers and behind VIPs, on every
//! host.
//!
//! A container that can serve but whose runtime reports it as not ready gets no clients from a VIP.
//! It stays in DNS under the names that no ready container has.

use std::collections::BTreeSet;
use std::sync::Arc;

use weft_api::{ApiError, Health, Registration};

use super::attachments::Attachment;
use super::{Containers, names};

impl Containers {
    /// Whether clients may be sent to a container: its address is not a duplicate, and it has a
    /// permit, which opens its port once its identity and its policies are known
    /// (`policy/permits.rs`).
    pub(crate) fn can_serve(&self, container: &Attachment) -> bool {
        // Usually no port is closed, and the name of the veth need not be computed.
        let is_closed = !self.closed.is_empty()
            && container
                .key
                .host_veth(&self.settings)
                .is_some_and(|veth| self.closed.contains(&veth));
        container.conflicts.is_empty() && !is_closed
    }

    /// Returns the containers that have this name, can serve and are ready, with one attachment of
    /// each.
    pub(crate) fn serving(&self, name: &str) -> impl Iterator<Item = &Attachment> {
        let ready = self.iter().filter(|one| one.registration.health.is_ready());
        ready.filter(move |one| {
            one.names.contains(name) && self.can_serve(one) && self.sibling_names(one).leaves(name)
        })
    }

    /// Sets the aliases and the health of all attachments with this id.
    pub(crate) fn register(
        &mut self,
        id: &str,
        registration: &Registration,
    ) -> Result<(), ApiError> {
        if names::usable(registration.clone()) != *registration
            || registration.health == Health::Unknown
        {
            return Err(ApiError::usage(format!(
                "cannot register {id}: expected at most {} lowercase DNS names, at most {} \
                 networks, and a known state of health",
                Registration::ALIAS_LIMIT,
                Registration::NETWORK_LIMIT
            )));
        }
        self.check_is_attached(id)?;

        for attachment in self.attachments.values_mut().filter(|one| one.key.id == id) {
            if attachment.registration == *registration {
                continue;
            }
            tracing::info!(
                id,
                name = attachment.name(),
                health = %registration.health,
                "container registered"
            );
            Arc::make_mut(attachment).registration = registration.clone();
            self.changes.any = true;
        }
        Ok(())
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
