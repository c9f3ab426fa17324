//! One local container, as the rules see it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use weft_fastpath::{Fact, Member, PrivatePort};
use weft_policy::{Direction, Membership, Policies};

use super::docker;
use super::permits::{Identification, Wait};
use super::resolved::Closed;
use crate::containers::snapshot::LocalContainer;

/// A local container, and the decision about its permit.
#[derive(Debug)]
pub(super) struct Admitted {
    pub(super) container: Arc<LocalContainer>,
    pub(super) host_veth: String,
    pub(super) permit: Result<Member, Wait>,
    pub(super) membership: Option<Arc<Membership>>,
    /// Whether it has an egress policy.
    pub(super) restricts_egress: bool,
    /// Whether it is of Docker, and may not query every resolver.
    pub(super) restricts_dns: bool,
}

impl Admitted {
    pub(super) fn member(&self) -> Option<&Member> {
        self.permit.as_ref().ok()
    }

    /// Notes what the policies forbid it.
    pub(super) fn evaluate(&mut self, policies: &Policies) {
        let member = self.permit.as_ref().ok();
        let has_egress =
            |one: &Member| !policies.about(&one.endpoints, Direction::Egress).is_empty();
        self.restricts_egress = member.is_some_and(has_egress);
        self.restricts_dns = docker::restricts_dns(&self.container, member, policies);
    }

    /// Returns its addresses on this link, including the link-local one.
    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let assigned = self.container.addresses.iter().copied();
        assigned.chain([self.container.link_local()])
    }

    /// Returns each of its addresses on other bridges with its Weft address, of the same IP version
    /// if possible.
    pub(super) fn aliases(&self) -> impl Iterator<Item = (IpAddr, IpAddr)> {
        let aliases = self.member().into_iter().flat_map(Member::aliases);
        aliases.filter_map(|alias| {
            // `false` sorts first, so an address of the same version wins.
            let own = self.container.addresses.iter();
            let own = own.min_by_key(|own| own.is_ipv4() != alias.is_ipv4());
            Some((alias, *own?))
        })
    }

    pub(super) fn is_private(&self) -> bool {
        self.membership.as_ref().is_some_and(|one| one.is_private)
    }

    /// Returns what the rules must know about it. The shared network counts only if the cluster
    /// `has_private` ones.
    pub(super) fn facts(&self, has_private: bool) -> impl Iterator<Item = Fact> + use<> {
        let member = self.member().cloned();
        let local = member.map(|member| Fact::Local(self.host_veth.clone(), member));
        let network = match &self.membership {
            Some(membership) if membership.is_private => {
                let port = PrivatePort {
                    addresses: BTreeSet::from_iter(self.addresses()),
                    membership: Arc::clone(membership),
                };
                Some(Fact::Private(self.host_veth.clone(), port))
            }
            _ if !has_private => None,
            // Docker names a network before the container starts. Until then it counts for none, or
            // every start would write the private addresses of the cluster and remove them again.
            None if Identification::of(&self.container) == Identification::Pending => None,
            Some(_) | None => Some(Fact::Shared),
        };
        local.into_iter().chain(network)
    }

    /// Describes it if it has no permit.
    pub(super) fn closed(&self) -> Option<Closed> {
        let wait = self.permit.as_ref().err().copied()?;
        Some(Closed {
            name: self.container.attachment.name(),
            host_veth: self.host_veth.clone(),
            addresses: self.container.addresses.clone(),
            wait,
            since: self.container.attachment.since,
        })
    }

    /// Logs that its permit is granted or withheld, unless that was so `before`.
    pub(super) fn log(&self, before: Option<&Self>) {
        let wait = self.permit.as_ref().err();
        if before.is_some_and(|before| before.permit.as_ref().err() == wait) {
            return;
        }
        let container = self.container.attachment.name();
        let host_veth = &self.host_veth;
        match wait {
            None => tracing::debug!(container, host_veth, "permit granted"),
            Some(wait) => {
                tracing::debug!(container, host_veth, waits_for = ?wait, "permit withheld");
            }
        }
    }
}
