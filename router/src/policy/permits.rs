//! Decides which containers get a permit. The kernel closes the port of every other container.
//!
//! [`permit`] is the only function that makes one. Its two arguments are proofs that only this
//! module can construct: that the container's identity is final, and that the policies for it are
//! known.

use weft_api::{Code, Installation, Problem};
use weft_fastpath::Member;

use super::LocalContainer;
use super::applied::AppliedPolicies;
use super::kubernetes::Kubernetes;
use super::networks::NetworkTracker;
use crate::containers::names;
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
struct Identified<'a>(&'a LocalContainer<'a>);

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
        .chain([container.link_local])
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

/// Everything that the decision depends on.
pub(super) struct Admission<'a> {
    /// What the router waits for if it lacks the applied policies.
    pub(super) missing_applied: Option<Wait>,
    /// Whether the cluster has ever had a policy.
    pub(super) had_policy: bool,
    pub(super) kubernetes: &'a Kubernetes,
    pub(super) applied: &'a AppliedPolicies,
    /// Whether any source has a policy at the moment.
    pub(super) has_policies: bool,
    /// Whether a container's name may give it an egress IP.
    pub(super) has_egress: bool,
    pub(super) networks: &'a NetworkTracker,
}

impl Admission<'_> {
    /// Returns a container's permit, or what it waits for.
    pub(super) fn admit(
        &self,
        container: &LocalContainer<'_>,
        endpoints: Endpoints,
    ) -> Result<Member, Wait> {
        // Kubernetes identifies a pod by its address if the router has lost the pod's name.
        let is_found = match container.identity {
            Identification::Lost { has_all_addresses } => {
                has_all_addresses && endpoints.kubernetes.is_some()
            }
            Identification::Final | Identification::Pending => false,
        };
        let is_pod = is_found || (container.pod.is_some() && self.kubernetes.is_in_use());
        let policies = self.policies(container, is_pod, endpoints)?;
        Ok(permit(&self.identify(container, is_pod)?, policies))
    }

    /// Checks that the container's identity is final, if anything depends on it.
    fn identify<'a>(
        &self,
        container: &'a LocalContainer<'a>,
        is_pod: bool,
    ) -> Result<Identified<'a>, Wait> {
        let has_lost_network = self.networks.has_lost_network(container);
        match container.identity {
            Identification::Pending if self.has_policies || self.has_egress => Err(Wait::Docker),
            Identification::Pending if has_lost_network => Err(Wait::Networks),
            Identification::Lost { .. } if has_lost_network => Err(Wait::Attach),
            Identification::Lost { .. } if self.has_policies && !is_pod => Err(Wait::Attach),
            Identification::Final | Identification::Pending | Identification::Lost { .. } => {
                Ok(Identified(container))
            }
        }
    }

    /// Checks that the router has every policy that could select the container.
    fn policies(
        &self,
        container: &LocalContainer<'_>,
        is_pod: bool,
        endpoints: Endpoints,
    ) -> Result<KnownPolicies, Wait> {
        let is_lost = matches!(container.identity, Identification::Lost { .. });
        let lacks_all = self.had_policy && self.kubernetes.is_awaited() && (is_pod || is_lost);
        let lacks_pod = endpoints.kubernetes.is_none()
            && container.pod.is_some_and(|pod| !self.kubernetes.knows(pod));
        // Unreadable policies may select any container, by its address.
        if lacks_all || lacks_pod || self.kubernetes.has_only_unreadable() {
            return Err(Wait::Kubernetes);
        }
        // The policies of `weft policy apply` do not select pods, so pods need not wait for them.
        // Nor are running containers cut off on a host that has never seen a policy.
        if let Some(wait) = self.missing_applied
            && self.had_policy
            && !is_pod
        {
            return Err(wait);
        }
        let namespace = names::namespace(container.names);
        if !is_pod && self.applied.lacks_policy_for(namespace) {
            return Err(Wait::Readable);
        }

        let indices = [endpoints.kubernetes, endpoints.applied];
        Ok(KnownPolicies(indices.into_iter().flatten().collect()))
    }
}
