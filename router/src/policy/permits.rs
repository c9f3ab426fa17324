//! Decides which containers get a permit. The kernel closes the port of every other container.
//!
//! [`permit`] is the only function that makes one. Its two arguments are proofs that only this
//! module can construct: that the container's identity is final, and that the policies for it are
//! known.

use std::collections::BTreeSet;

use weft_api::{Code, Installation, Problem};
use weft_fastpath::{Member, Permits};

use super::admitted::Admitted;
use super::applied::AppliedPolicies;
use super::kubernetes::Kubernetes;
use super::networks::NetworkTracker;
use super::{Workloads, docker};
use crate::containers::names;
use crate::containers::snapshot::LocalContainer;
use crate::peers::network::Network;

/// The most containers that one message names.
const NAMED: usize = 3;

/// How much of a container's identity (its names, namespace and labels) the router has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Identification {
    /// The router has all of it.
    Final,
    /// Docker has started the container, and `weft-docker` has not sent its names yet.
    Pending,
    /// The container was found running, and the saved state does not have it.
    Lost {
        /// Whether the kernel shows all its addresses.
        has_all_addresses: bool,
    },
}

impl Identification {
    pub(super) fn of(container: &LocalContainer) -> Self {
        let attachment = &container.attachment;
        if attachment.is_adopted() {
            Self::Lost {
                has_all_addresses: attachment.spoof_check,
            }
        } else if attachment.awaits_docker() {
            Self::Pending
        } else {
            Self::Final
        }
    }
}

/// What a container without a permit waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wait {
    /// The applied policies, from a peer.
    Peer,
    /// The applied policies that the kernel enforced, and that no router has any more.
    LostPolicies,
    /// A version of a policy that this router can read.
    Readable,
    /// The policies of a pod, from `weft-kube`.
    Kubernetes,
    /// Its names, from `weft-docker`.
    Docker,
    /// Its networks, which the router has lost, from `weft-docker`.
    Networks,
    /// Its names, from another `weft attach`.
    Attach,
}

impl Wait {
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::Peer => "no peer has sent the network policies yet",
            Self::LostPolicies => {
                "the network policies that this host enforced were lost with its saved state"
            }
            Self::Readable => "this host cannot read a network policy that may apply",
            Self::Kubernetes => "weft-kube has not sent the policies yet",
            Self::Docker => "weft-docker has not sent the names that policies select by",
            Self::Networks => "weft-docker has not sent the container's networks",
            Self::Attach => "the names that policies select by were lost with the saved state",
        }
    }

    /// Says what ends the wait. It suggests no names for `weft attach`, because wrong ones could
    /// put the container under more permissive policies.
    pub(crate) fn advice(self, network: &Network) -> String {
        let host = network.host();
        match (self, &host.installation) {
            (Self::Peer, _) => network.founding_advice(),
            (Self::LostPolicies, _) => {
                network.joining_advice("run `weft policy apply` for each policy again")
            }
            (Self::Readable, _) => "upgrade Weft on this host".to_owned(),
            (Self::Kubernetes, Installation::DaemonSet { namespace, pod }) => {
                format!(
                    "`kubectl -n {namespace} logs {pod} -c kube` shows what weft-kube waits for"
                )
            }
            (Self::Kubernetes, _) => {
                "check that weft-kube is running on this node, and read its log".to_owned()
            }
            (Self::Docker | Self::Networks, _) => {
                "check that weft-docker is running on this host, and read its log".to_owned()
            }
            (Self::Attach, _) => {
                "restart each container, or repeat its `weft attach` with the same names and labels"
                    .to_owned()
            }
        }
    }

    /// Reports the containers that wait for this.
    pub(super) fn problem(self, containers: &[String], network: &Network) -> Problem {
        let (named, more) = containers.split_at(containers.len().min(NAMED));
        let more = if more.is_empty() {
            String::new()
        } else {
            format!(" and {} more", more.len())
        };
        let text = format!(
            "all traffic of {}{more} is dropped: {}",
            named.join(", "),
            self.reason()
        );
        Problem::error(
            Code::ContainerClosed,
            containers.join(", "),
            text,
            self.advice(network),
        )
    }
}

/// A container of which the router knows everything that the policies can select on.
struct Identified<'a>(&'a LocalContainer);

/// A container's endpoints in policies that are known to be those of the cluster. There are none if
/// no policy exists.
struct KnownPolicies(Vec<u32>);

/// Returns the kernel's entry for a container. A container that no policy selects gets one too.
fn permit(
    Identified(container): &Identified<'_>,
    KnownPolicies(endpoints): KnownPolicies,
) -> Member {
    let addresses = container
        .addresses
        .iter()
        .copied()
        .chain([container.link_local()])
        .collect();
    Member {
        addresses,
        other_ports: Vec::new(),
        endpoints,
    }
}

/// A container's indices in the resolved policies, by source.
#[derive(Clone, Copy, Debug)]
pub(super) struct Endpoints {
    pub(super) kubernetes: Option<u32>,
    pub(super) applied: Option<u32>,
}

/// The reasons for which containers need permits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    /// What the router waits for if it lacks the applied policies.
    pub(super) missing_applied: Option<Wait>,
    /// Whether the cluster has ever had a policy.
    pub(super) had_policy: bool,
    /// Whether any source has a policy at the moment.
    pub(super) has_policies: bool,
    /// Whether a container's name may give it an egress IP.
    pub(super) has_egress: bool,
    /// See [`Permits::stamp`].
    pub(super) stamp: Option<u32>,
}

impl Demand {
    /// Returns the permits for the kernel; `None` if containers need none.
    pub(super) fn permits<'a>(
        self,
        here: impl Iterator<Item = &'a Admitted> + Clone,
        workloads: &Workloads<'_>,
    ) -> Option<Permits> {
        let are_needed = self.had_policy
            || here.clone().any(Admitted::is_private)
            || (self.has_egress && workloads.has_docker);
        if !are_needed {
            return None;
        }

        // Networks restrict nothing on other bridges, so a container's ports there stay open.
        let is_closed = |one: &&Admitted| {
            one.permit
                .as_ref()
                .is_err_and(|wait| *wait != Wait::Networks)
        };
        let mut closed = here.clone().filter(is_closed);
        let ports = closed.clone().flat_map(|one| one.container.other_ports());
        let mut closed_elsewhere = BTreeSet::from_iter(ports.map(|port| port.host_veth.clone()));
        // A port shared with a permitted link stays open, as when a container joins a network.
        let open = here.clone().filter(|one| one.permit.is_ok());
        for port in open.clone().flat_map(|one| one.container.other_ports()) {
            closed_elsewhere.remove(&port.host_veth);
        }

        let may_restrict = self.has_policies
            || self.has_egress
            || (self.had_policy && self.missing_applied.is_some())
            || closed.next().is_some();
        // Closing a shared gateway bridge would cut off containers that are not on a Weft network.
        let closes_gateway =
            workloads.has_docker && may_restrict && !workloads.others.gateway_bridge.is_shared;
        Some(Permits {
            ports: open.map(|one| one.host_veth.clone()).collect(),
            gateway: closes_gateway.then(|| docker::gateway_permits(here)),
            closed_elsewhere,
            stamp: self.stamp,
        })
    }
}

/// Everything that the decision about one container depends on.
pub(super) struct Admission<'a> {
    pub(super) demand: Demand,
    pub(super) kubernetes: &'a Kubernetes,
    pub(super) applied: &'a AppliedPolicies,
    pub(super) networks: &'a NetworkTracker,
}

impl Admission<'_> {
    /// Returns a container's permit, or what it waits for.
    pub(super) fn admit(
        &self,
        container: &LocalContainer,
        endpoints: Endpoints,
    ) -> Result<Member, Wait> {
        // Kubernetes identifies a pod by its address if the router has lost the pod's name.
        let is_found = match Identification::of(container) {
            Identification::Lost { has_all_addresses } => {
                has_all_addresses && endpoints.kubernetes.is_some()
            }
            Identification::Final | Identification::Pending => false,
        };
        let is_pod =
            is_found || (container.attachment.pod_name().is_some() && self.kubernetes.is_in_use());
        let policies = self.policies(container, is_pod, endpoints)?;
        Ok(permit(&self.identify(container, is_pod)?, policies))
    }

    /// Checks that the container's identity is final, if anything depends on it.
    fn identify<'a>(
        &self,
        container: &'a LocalContainer,
        is_pod: bool,
    ) -> Result<Identified<'a>, Wait> {
        let has_lost_network = self.networks.has_lost_network(container);
        match Identification::of(container) {
            Identification::Pending if self.demand.has_policies || self.demand.has_egress => {
                Err(Wait::Docker)
            }
            Identification::Pending if has_lost_network => Err(Wait::Networks),
            Identification::Lost { .. } if has_lost_network => Err(Wait::Attach),
            Identification::Lost { .. } if self.demand.has_policies && !is_pod => Err(Wait::Attach),
            Identification::Final | Identification::Pending | Identification::Lost { .. } => {
                Ok(Identified(container))
            }
        }
    }

    /// Checks that the router has every policy that could select the container.
    fn policies(
        &self,
        container: &LocalContainer,
        is_pod: bool,
        endpoints: Endpoints,
    ) -> Result<KnownPolicies, Wait> {
        let is_lost = matches!(Identification::of(container), Identification::Lost { .. });
        let lacks_all =
            self.demand.had_policy && self.kubernetes.is_awaited() && (is_pod || is_lost);
        let lacks_pod = endpoints.kubernetes.is_none()
            && container
                .attachment
                .pod_name()
                .is_some_and(|pod| !self.kubernetes.knows(pod));
        // Unreadable policies may select any container, by its address.
        if lacks_all || lacks_pod || self.kubernetes.has_only_unreadable() {
            return Err(Wait::Kubernetes);
        }
        // The policies of `weft policy apply` do not select pods, so pods need not wait for them.
        // Nor are running containers cut off on a host that has never seen a policy.
        if let Some(wait) = self.demand.missing_applied
            && self.demand.had_policy
            && !is_pod
        {
            return Err(wait);
        }
        let namespace = names::namespace(&container.attachment.names);
        if !is_pod && self.applied.lacks_policy_for(namespace) {
            return Err(Wait::Readable);
        }

        let indices = [endpoints.kubernetes, endpoints.applied];
        Ok(KnownPolicies(indices.into_iter().flatten().collect()))
    }
}
