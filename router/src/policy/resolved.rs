//! The resolved policies, and the queries on them: `weft policy show`, `weft policy test` and the warnings of
//! `weft doctor`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use weft_api::{ApiError, Code, PodName, PolicyVerdict, PolicyView, Problem};
use weft_ipam::arbiter::Timestamp;
use weft_policy::{Connection, Direction, Policies, Protocol, describe};

use super::others::{Gap, GapKind};
use super::permits::Wait;
use super::{Listed, LocalContainer, Workloads};
use crate::peers::network::Network;

/// The most pairs of containers that one `weft policy test` evaluates, because the control plane waits for it.
const PAIR_LIMIT: usize = 1024;
/// Every Docker container is closed until its names arrive. That is a problem only after this many milliseconds.
const NAMING_TIME: u64 = 3_000;

/// The policies from which the kernel's rules were built, and the gaps in their enforcement.
#[derive(Debug, Default)]
pub(crate) struct Resolved {
    policies: Arc<Policies>,
    /// The interfaces of isolated containers on which policies are not enforced.
    gaps: Vec<Gap>,
    /// The containers of this host that have no permit.
    pub(super) closed: Vec<Closed>,
    /// The ids of the Docker containers of this host that may not query every resolver.
    pub(crate) restricted_dns: BTreeSet<String>,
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
    pub(super) fn new(
        policies: Policies,
        gaps: Vec<Gap>,
        closed: Vec<Closed>,
        restricted_dns: BTreeSet<String>,
    ) -> Self {
        Self { policies: Arc::new(policies), gaps, closed, restricted_dns }
    }

    pub(crate) fn policies(&self) -> &Arc<Policies> {
        &self.policies
    }

    /// Returns the host veths of the containers that have no permit.
    pub(crate) fn closed_ports(&self) -> BTreeSet<String> {
        self.closed.iter().map(|one| one.host_veth.clone()).collect()
    }

    /// Returns all policies for `weft policy show`.
    pub(crate) fn views(&self, workloads: &Workloads<'_>) -> Vec<PolicyView> {
        let policies = &self.policies;
        let endpoints = |addresses: &BTreeSet<IpAddr>| {
            addresses.first().map(|address| policies.at(*address)).unwrap_or_default()
        };
        let here: Vec<_> =
            workloads.here.iter().map(|one| (endpoints(&one.addresses), one.shown())).collect();
        let elsewhere: Vec<_> =
            workloads.elsewhere.iter().map(|one| (endpoints(&one.named.addresses), one.shown())).collect();
        let view = |policy: &weft_policy::Policy| {
            let rules = |direction| {
                let rules = policy.rules(direction)?;
                Some(rules.iter().map(|rule| describe(policies, rule)).collect())
            };
            let selected = |all: &[(Vec<u32>, String)]| {
                let selected =
                    all.iter().filter(|(endpoints, _)| policies.is_member(endpoints, policy.selects));
                selected.map(|(_, name)| name.clone()).collect()
            };
            PolicyView {
                name: policy.name.clone(),
                selects: policies
                    .groups
                    .get(policy.selects)
                    .map(|group| group.name.clone())
                    .unwrap_or_default(),
                here: selected(&here),
                elsewhere: selected(&elsewhere),
                ingress: rules(Direction::Ingress),
                egress: rules(Direction::Egress),
            }
        };
        policies.policies.iter().map(view).collect()
    }

    /// Describes where policies are not enforced as written.
    pub(crate) fn caveats(&self) -> Vec<String> {
        self.policies.too_large.iter().cloned().chain(self.gaps.iter().map(ToString::to_string)).collect()
    }

    /// Reports the policies that are not enforced as written, and the closed containers.
    pub(super) fn problems(&self, network: &Network, now: Timestamp) -> Vec<Problem> {
        let Self { policies, gaps, closed, .. } = self;
        let mut problems = Vec::new();
        problems.extend(policies.problems.iter().map(|text| {
            let advice =
                "correct the policy, or upgrade Weft; a rule that Weft does not understand allows no traffic";
            Problem::warning(Code::PolicyInvalid, "policies", text, advice)
        }));
        problems.extend(policies.too_large.iter().map(|text| {
            let advice = "use fewer rules, selectors and ports; docs/network-policy.md has the limits";
            Problem::warning(Code::PolicyInvalid, "policies", text, advice)
        }));
        problems.extend(gaps.iter().map(|gap| {
            Problem::warning(Code::PolicyBypassed, &gap.container, gap.to_string(), gap.advice())
        }));
        let is_starting =
            |one: &Closed| one.wait == Wait::Docker && now.0.abs_diff(one.since.0) < NAMING_TIME;
        let mut waiting = BTreeMap::<Wait, Vec<String>>::new();
        for one in closed.iter().filter(|one| !is_starting(one)) {
            waiting.entry(one.wait).or_default().push(one.name.clone());
        }
        problems.extend(waiting.iter().map(|(wait, containers)| wait.problem(containers, network)));
        problems
    }

    /// Computes the verdict that the client's and server's hosts would give a connection. Either end may be remote.
    /// If a name has several containers, the connection counts as allowed only if it is between all of them.
    /// Also returns the addresses of the ends on whose hosts the verdict depends.
    pub(crate) fn evaluate(
        &self,
        (from, to, port): (&str, &str, &str),
        workloads: &Workloads<'_>,
    ) -> Result<(PolicyVerdict, Vec<IpAddr>), ApiError> {
        let port = parse(port)?;
        let (clients, servers) =
            (self.addresses_called(from, workloads)?, self.addresses_called(to, workloads)?);
        if clients.len() * servers.len() > PAIR_LIMIT {
            return Err(ApiError::usage(format!(
                "{from} and {to} are too many containers; specify an IP address"
            )));
        }
        let ends = clients.iter().flat_map(|client| servers.iter().map(move |server| (client, server)));
        let mut pairs: Vec<(IpAddr, IpAddr)> =
            ends.filter_map(|(one, other)| same_family(one, other)).collect();
        if pairs.len() > 1 {
            pairs.retain(|(client, server)| client != server); // Between replicas, only the others are meant.
        }
        let results: Vec<_> = pairs.iter().map(|pair| (pair, self.evaluate_pair(*pair, port))).collect();
        let denied: Vec<_> = results.iter().filter(|(_, (verdict, _))| !verdict.allowed).collect();
        let ((client, server), (verdict, _)) =
            denied.first().copied().or(results.first()).ok_or_else(|| {
                ApiError::usage(format!("{from} and {to} have no addresses of the same IP version"))
            })?;
        let mut verdict = verdict.clone();
        if (1..pairs.len()).contains(&denied.len()) {
            let (some, all, reason) = (denied.len(), pairs.len(), verdict.reason);
            verdict.reason =
                format!("denied for {some} of {all} pairs of containers\n{client} to {server}: {reason}");
        }
        let deciding: BTreeSet<IpAddr> = results.iter().flat_map(|(_, (_, ends))| ends).copied().collect();
        Ok((verdict, deciding.into_iter().collect()))
    }

    fn evaluate_pair(
        &self,
        (client, server): (IpAddr, IpAddr),
        port: Option<(Protocol, u16)>,
    ) -> (PolicyVerdict, Vec<IpAddr>) {
        let verdict = |allowed, reason| PolicyVerdict { allowed, reason, lagging: Vec::new() };
        let is_end = |one: &&Closed| one.addresses.contains(&client) || one.addresses.contains(&server);
        if let Some(Closed { name, wait, .. }) = self.closed.iter().find(is_end) {
            let reason = format!("denied, as is all traffic of {name}:\n{}", wait.reason());
            return (verdict(false, reason), Vec::new());
        }
        match (Connection { client, server, port }).evaluate(&self.policies) {
            Ok(()) => (verdict(true, "allowed".to_owned()), vec![client, server]),
            Err(denial) => {
                let isolated = if denial.direction == Direction::Egress { client } else { server };
                let applies =
                    |gap: &&Gap| gap.kind != GapKind::HostResolver || denial.direction == Direction::Egress;
                let reason =
                    match self.gaps.iter().filter(applies).find(|gap| gap.addresses.contains(&isolated)) {
                        Some(gap) => format!("only partly {denial}:\n{gap}"),
                        None => denial.to_string(),
                    };
                (verdict(false, reason), vec![isolated])
            }
        }
    }

    /// Resolves an address, container id, container name or pod name to the addresses of each container, IPv4 first.
    fn addresses_called(
        &self,
        word: &str,
        workloads: &Workloads<'_>,
    ) -> Result<BTreeSet<BTreeSet<IpAddr>>, ApiError> {
        if let Ok(address) = word.parse() {
            return Ok([[address].into()].into());
        }
        let here =
            workloads.here.iter().filter(|one| one.id == word || one.names.iter().any(|name| name == word));
        let elsewhere = workloads
            .elsewhere
            .iter()
            .filter(|one| one.id.as_deref() == Some(word) || one.named.names.contains(word));
        let pods = self.policies.endpoints.iter().filter(|endpoint| endpoint.name == word);
        let found: BTreeSet<BTreeSet<IpAddr>> = here
            .map(|one| one.addresses.clone())
            .chain(elsewhere.map(|one| one.named.addresses.clone()))
            .chain(pods.map(|endpoint| endpoint.addresses.clone()))
            .filter(|addresses| !addresses.is_empty())
            .collect();
        if found.is_empty() {
            return Err(ApiError::usage(format!("no container is called {word}")));
        }
        Ok(found)
    }

    /// Returns the display name of the container with this address, or else the address itself.
    pub(super) fn name_of(&self, address: IpAddr, workloads: &Workloads<'_>) -> String {
        let here = workloads.here.iter().find(|one| one.addresses.contains(&address)).map(|one| one.shown());
        let elsewhere =
            || Some(workloads.elsewhere.iter().find(|one| one.named.addresses.contains(&address))?.shown());
        let pod = || {
            Some(self.policies.endpoints.iter().find(|one| one.addresses.contains(&address))?.name.clone())
        };
        here.or_else(elsewhere).or_else(pod).unwrap_or_else(|| address.to_string())
    }
}

impl LocalContainer {
    /// Returns the container's display name: its pod name, else one of its names, else its id.
    pub(super) fn shown(&self) -> String {
        let pod = self.pod.as_ref().map(PodName::to_string);
        pod.or_else(|| best_name(&self.names)).unwrap_or_else(|| self.id.clone())
    }
}

impl Listed {
    /// Returns the container's display name: one of its names, else its id.
    pub(super) fn shown(&self) -> String {
        best_name(&self.named.names).or_else(|| self.id.clone()).unwrap_or_default()
    }
}

/// Returns the first address of a client for which the server has one of the same IP version, and that address.
fn same_family(client: &BTreeSet<IpAddr>, server: &BTreeSet<IpAddr>) -> Option<(IpAddr, IpAddr)> {
    client.iter().find_map(|from| Some((*from, *server.iter().find(|to| to.is_ipv4() == from.is_ipv4())?)))
}

fn best_name<'a>(names: impl IntoIterator<Item = &'a String>) -> Option<String> {
    weft_api::best_name_first(names).into_iter().next()
}

/// Parses `80`, `53/udp` or `icmp`.
fn parse(text: &str) -> Result<Option<(Protocol, u16)>, ApiError> {
    if text.eq_ignore_ascii_case("icmp") {
        return Ok(None);
    }
    let (port, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = Protocol::ALL.into_iter().find(|known| known.as_str().eq_ignore_ascii_case(protocol));
    let port = port.parse().ok().filter(|port| *port != 0);
    let both = protocol.zip(port).map(Some);
    both.ok_or_else(|| {
        ApiError::usage(format!("invalid port {text}; expected a value such as 80, 53/udp, 9/sctp or icmp"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_may_name_its_protocol() {
        assert_eq!(parse("80").unwrap(), Some((Protocol::Tcp, 80)));
        assert_eq!(parse("53/UDP").unwrap(), Some((Protocol::Udp, 53)));
        assert_eq!(parse("icmp").unwrap(), None);
        for wrong in ["", "0", "http", "80/", "80/icmp", "65536", "-1"] {
            assert!(parse(wrong).unwrap_err().message.contains("53/udp"), "{wrong}");
        }
    }
}
