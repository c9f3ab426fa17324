//! The resolved policies, and the queries on them: `weft policy show`, `weft policy test` and the
//! warnings of `weft doctor`.
//!
//! *Resolved* means that selectors have been replaced with the endpoints that they match. A
//! container is *closed*, with all its traffic dropped, until it has a permit (`permits.rs`).

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use weft_api::{ApiError, Code, PolicyView, Problem};
use weft_ipam::arbiter::Timestamp;
use weft_policy::{
    Connection, Denial, Direction, Endpoint, Group, Networks, PodIndex, Policies, describe,
};

use super::Workloads;
use super::others::Gap;
use super::permits::Wait;
use crate::containers::index::Listed;
use crate::peers::network::Network;

/// Every Docker container is closed until its names arrive. That is a problem only after this many
/// milliseconds.
const NAMING_TIME: u64 = 3_000;

/// The policies from which the kernel's rules were built, and the gaps in their enforcement.
#[derive(Debug, Default)]
pub(crate) struct Resolved {
    pub(super) policies: Arc<Policies>,
    /// The members of all Docker networks, if one of them is private.
    pub(super) networks: Networks,
    /// How many ports of this host are on private networks.
    pub(super) private: usize,
    /// The addresses of `docker-proxy` on this host.
    pub(super) proxies: BTreeSet<IpAddr>,
    /// The Weft address for each address that a local container has on another bridge.
    pub(super) aliases: BTreeMap<IpAddr, IpAddr>,
    /// Whether a container of this host has an egress policy.
    pub(super) restricts_egress: bool,
    /// The interfaces of isolated containers on which policies are not enforced.
    pub(super) gaps: Vec<Gap>,
    /// The containers of this host that have no permit.
    pub(super) closed: Vec<Closed>,
    /// The ids of the Docker containers of this host that may not query every resolver.
    pub(crate) restricted_dns: BTreeSet<String>,
}

/// What happens to a connection.
#[derive(Debug)]
pub(crate) struct Outcome {
    /// The connection as the rules see it.
    pub(crate) connection: Connection,
    /// Why it is dropped; `None` if it is allowed.
    pub(crate) denial: Option<String>,
    /// The addresses whose hosts enforce this verdict. It holds only if they have the current
    /// policies.
    pub(crate) deciding: Vec<IpAddr>,
}

/// A container without a permit.
#[derive(Debug)]
pub(super) struct Closed {
    pub(super) name: String,
    pub(super) host_veth: String,
    pub(super) addresses: BTreeSet<IpAddr>,
    pub(super) wait: Wait,
    /// When it was attached.
    pub(super) since: Timestamp,
}

impl Resolved {
    pub(crate) fn policies(&self) -> &Arc<Policies> {
        &self.policies
    }

    /// Returns the host veths of the containers that have no permit.
    pub(crate) fn closed_ports(&self) -> BTreeSet<String> {
        self.closed
            .iter()
            .map(|one| one.host_veth.clone())
            .collect()
    }

    /// Returns all policies for `weft policy show`.
    pub(crate) fn views(&self, workloads: &Workloads<'_>) -> Vec<PolicyView> {
        let policies = &self.policies;
        let here = workloads
            .here
            .iter()
            .map(|container| (container.addresses.first(), container.attachment.name()));
        let here = Listing::new(here, policies);
        let elsewhere = workloads
            .names
            .elsewhere()
            .map(|container| (container.named.addresses.first(), container.shown()));
        let elsewhere = Listing::new(elsewhere, policies);
        let view = |policy: &weft_policy::Policy| {
            let rules = |direction| {
                let rules = policy.rules(direction)?;
                Some(rules.iter().map(|rule| describe(policies, rule)).collect())
            };
            let group = &policies.groups[policy.selects];
            PolicyView {
                name: policy.name.clone(),
                selects: group.name.clone(),
                here: here.names_in(group),
                elsewhere: elsewhere.names_in(group),
                ingress: rules(Direction::Ingress),
                egress: rules(Direction::Egress),
            }
        };
        policies.policies.iter().map(view).collect()
    }

    /// Describes where policies are not enforced as written, or soon may not be.
    pub(crate) fn caveats(&self) -> Vec<String> {
        let sizes = self
            .policies
            .too_large
            .iter()
            .chain(&self.policies.near_limit);
        sizes
            .cloned()
            .chain(self.gaps.iter().map(ToString::to_string))
            .collect()
    }

    /// Reports the policies that are not enforced as written, and the closed containers.
    pub(super) fn problems(&self, network: &Network, now: Timestamp) -> Vec<Problem> {
        let policies = &self.policies;
        let mut problems = Vec::new();
        for text in &policies.problems {
            let advice = "correct the policy, or upgrade Weft; a rule that Weft does not \
                          understand allows no traffic";
            let problem = Problem::warning(Code::PolicyInvalid, "policies", text, advice);
            problems.push(problem);
        }
        let advice = "use fewer rules, selectors and ports; docs/network-policy.md has the limits";
        for text in &policies.too_large {
            let problem = Problem::error(Code::PolicyInvalid, "policies", text, advice);
            problems.push(problem);
        }
        for text in &policies.near_limit {
            let problem = Problem::warning(Code::PolicyNearLimit, "policies", text, advice);
            problems.push(problem);
        }
        problems.extend(self.gaps.iter().map(|gap| {
            Problem::warning(
                Code::PolicyBypassed,
                &gap.container,
                gap.to_string(),
                gap.advice(),
            )
        }));

        let is_starting = |one: &Closed| {
            matches!(one.wait, Wait::Docker | Wait::Networks)
                && now.0.abs_diff(one.since.0) < NAMING_TIME
        };
        let mut waiting = BTreeMap::<Wait, Vec<String>>::new();
        for one in self.closed.iter().filter(|one| !is_starting(one)) {
            waiting.entry(one.wait).or_default().push(one.name.clone());
        }
        for (wait, containers) in &waiting {
            problems.push(wait.problem(containers, network));
        }
        problems
    }

    /// Maps a local container's address on another bridge to its Weft address. Other addresses are
    /// returned unchanged.
    pub(crate) fn own_address(&self, address: IpAddr) -> IpAddr {
        self.aliases.get(&address).copied().unwrap_or(address)
    }

    /// Computes the verdict that the client's and the server's hosts give a packet with these
    /// addresses.
    pub(crate) fn evaluate(&self, connection: Connection) -> Outcome {
        self.outcome(
            connection,
            connection.evaluate(&self.for_client(connection.client)),
        )
    }

    /// Like [`Self::evaluate`], for a connection from `docker-proxy` on any host.
    pub(crate) fn evaluate_proxied(&self, connection: Connection) -> Outcome {
        self.outcome(
            connection,
            connection.evaluate(&self.for_proxy(connection.client)),
        )
    }

    /// Returns the policies as they apply to a client of this host's containers.
    pub(super) fn for_client(&self, client: IpAddr) -> Cow<'_, Policies> {
        if self.proxies.contains(&client) {
            Cow::Owned(self.for_proxy(client))
        } else {
            Cow::Borrowed(&self.policies)
        }
    }

    fn for_proxy(&self, proxy: IpAddr) -> Policies {
        let mut policies = Policies::clone(&self.policies);
        policies.hide_proxies(&[proxy].into());
        policies
    }

    /// Returns the outcome of a connection without DNAT, if a private network denies it.
    pub(crate) fn between_networks(&self, connection: Connection) -> Option<Outcome> {
        let (direction, networks) = self.networks.denial(connection.client, connection.server)?;
        let denial = Denial {
            direction,
            policies: vec![networks.as_str()],
        };
        Some(Outcome {
            connection,
            denial: Some(denial.to_string()),
            deciding: Vec::new(),
        })
    }

    /// Computes the verdict of the server's host alone, for a packet after DNAT. The client's
    /// egress rules saw the original destination, so the caller evaluates them separately.
    pub(crate) fn evaluate_ingress(&self, connection: Connection) -> Outcome {
        self.outcome(
            connection,
            connection.evaluate_direction(&self.policies, Direction::Ingress),
        )
    }

    /// Combines the `verdict` of the policies with missing permits and gaps in enforcement.
    fn outcome(&self, connection: Connection, verdict: Result<(), Denial<'_>>) -> Outcome {
        let Connection { client, server, .. } = connection;
        let unfiltered = self.exempt(connection);
        if unfiltered.denial.is_some() {
            return unfiltered;
        }
        let Err(denial) = verdict else {
            return Outcome {
                deciding: vec![client, server],
                ..unfiltered
            };
        };
        let isolated = if denial.direction == Direction::Egress {
            client
        } else {
            server
        };
        let gap = self
            .gaps
            .iter()
            .find(|gap| gap.addresses.contains(&isolated));
        let reason = match gap {
            Some(gap) => format!("only partly {denial}:\n{gap}"),
            None => denial.to_string(),
        };
        Outcome {
            connection,
            denial: Some(reason),
            deciding: vec![isolated],
        }
    }

    /// Computes the verdict for a packet to which no policy applies. It is denied only if one end
    /// has no permit.
    pub(crate) fn exempt(&self, connection: Connection) -> Outcome {
        let ends = [connection.client, connection.server];
        let closed = self
            .closed
            .iter()
            .find(|closed| ends.iter().any(|end| closed.addresses.contains(end)));
        let denial = closed.map(|Closed { name, wait, .. }| {
            format!("denied, as is all traffic of {name}:\n{}", wait.reason())
        });
        Outcome {
            connection,
            denial,
            deciding: Vec::new(),
        }
    }

    /// Resolves an address, container id, container name or pod name to the addresses of each
    /// container, IPv4 first.
    pub(crate) fn addresses_called(
        &self,
        word: &str,
        workloads: &Workloads<'_>,
        pods: &PodIndex,
    ) -> Result<BTreeSet<BTreeSet<IpAddr>>, ApiError> {
        if let Ok(address) = word.parse() {
            return Ok([[address].into()].into());
        }
        let here = workloads
            .here
            .iter()
            .filter(|one| one.attachment.key.id == word || one.attachment.names.contains(word));
        let is_meant = |container: &&Listed| {
            container
                .id
                .iter()
                .chain(&container.named.names)
                .any(|name| name == word)
        };
        let elsewhere = workloads.names.elsewhere().filter(is_meant);
        let endpoints = self
            .policies
            .endpoints
            .iter()
            .filter(|endpoint| endpoint.name == word);
        let found: BTreeSet<BTreeSet<IpAddr>> = here
            .map(|container| container.addresses.clone())
            .chain(elsewhere.map(|container| container.named.addresses.iter().copied().collect()))
            .chain(endpoints.map(|endpoint| endpoint.addresses.clone()))
            .chain([pods.addresses_of(word)])
            .filter(|addresses| !addresses.is_empty())
            .collect();
        if found.is_empty() {
            return Err(ApiError::usage(format!("no container is called {word}")));
        }
        Ok(found)
    }

    /// Returns the display name of the container with this address, or else the address itself.
    pub(super) fn name_of(
        &self,
        address: IpAddr,
        workloads: &Workloads<'_>,
        pods: &PodIndex,
    ) -> String {
        let mut here = workloads.here.iter();
        if let Some(local) = here.find(|one| one.addresses.contains(&address)) {
            return local.attachment.name();
        }
        if let Some(remote) = workloads.names.at(address) {
            return remote.shown();
        }
        if let Some(pod) = pods.name_of(address) {
            return pod.to_owned();
        }
        let mut endpoints = self.policies.endpoints.iter();
        match endpoints.find(|one| one.addresses.contains(&address) && !one.is_shared()) {
            Some(node) => node.name.clone(),
            None => address.to_string(),
        }
    }
}

/// The names of some containers, by endpoint.
struct Listing {
    names: Vec<String>,
    /// The positions in `names`, for each endpoint.
    by_endpoint: Vec<Vec<usize>>,
}

impl Listing {
    /// Takes the first address and the name of each container.
    fn new<'a>(
        containers: impl Iterator<Item = (Option<&'a IpAddr>, String)>,
        policies: &Policies,
    ) -> Self {
        let (addresses, names): (Vec<_>, Vec<_>) = containers.unzip();
        let positions: BTreeMap<Option<&IpAddr>, usize> = addresses.into_iter().zip(0..).collect();
        let of_endpoint = |endpoint: &Endpoint| {
            endpoint
                .addresses
                .iter()
                .filter_map(|address| positions.get(&Some(address)).copied())
                .collect()
        };
        Self {
            names,
            by_endpoint: policies.endpoints.iter().map(of_endpoint).collect(),
        }
    }

    fn names_in(&self, group: &Group) -> Vec<String> {
        let positions: BTreeSet<&usize> = group
            .members
            .iter()
            .flat_map(|at| &self.by_endpoint[*at as usize])
            .collect();
        positions
            .into_iter()
            .map(|at| self.names[*at].clone())
            .collect()
    }
}

impl Listed {
    /// Returns the container's display name: one of its names, else its id.
    pub(super) fn shown(&self) -> String {
        best_name(&self.named.names)
            .or_else(|| self.id.clone())
            .unwrap_or_default()
    }
}

fn best_name<'a>(names: impl IntoIterator<Item = &'a String>) -> Option<String> {
    weft_api::best_name_first(names).into_iter().next()
}
