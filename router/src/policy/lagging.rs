//! Finds the hosts whose kernels do not enforce this router's applied policies, by the hashes in
//! their records, and those that may have missed policies of Kubernetes.
//!
//! *Applied* policies are those of `weft policy apply`. The hash does not cover those of
//! Kubernetes, for which a host lags while it reports `Code::KubernetesStale`.

use std::net::IpAddr;

use weft_api::{Code, PolicyVerdict, Problem};
use weft_gossip::PeerName;

use super::entries::{PolicyHash, PolicyState};
use crate::peers::entries::HostProblems;
use crate::peers::network::Network;

/// The most hosts that a message names. `weft status -o json` lists all.
const NAMED: usize = 10;

/// The hosts that enforce other applied policies than this router has, or none. This host can be
/// one of them.
#[derive(Debug, Default)]
pub(crate) struct Lagging(Vec<Host>);

#[derive(Debug)]
struct Host {
    name: PeerName,
    nickname: String,
    is_reachable: bool,
    /// Whether the host is a peer that cannot read a policy.
    cannot_read: bool,
}

impl Lagging {
    /// Finds the hosts of this cluster that do not enforce the policies with this hash.
    pub(super) fn behind(hash: PolicyHash, network: &Network) -> Self {
        let mesh = &network.mesh;
        let records = [mesh.own_record()].into_iter().chain(mesh.records());
        let behind = records.filter(|record| {
            let is_stale = HostProblems::of(record)
                .iter()
                .any(|problem| problem.code == Code::KubernetesStale.as_str());
            (is_stale || PolicyState::of(record).enforced != Some(hash))
                && !network.is_other_cluster(record.name)
        });
        let mut hosts: Vec<Host> = behind
            .map(|record| Host {
                name: record.name,
                nickname: record.nickname.clone(),
                is_reachable: record.name == mesh.name() || mesh.reaches(record.name),
                cannot_read: record.name != mesh.name() && PolicyState::of(record).has_unreadable,
            })
            .collect();
        hosts.sort_by(|one, other| one.nickname.cmp(&other.nickname));
        Self(hosts)
    }

    /// Keeps only the hosts that have one of these addresses.
    pub(crate) fn hosting(mut self, addresses: &[IpAddr], network: &Network) -> Self {
        if self.0.is_empty() {
            return self;
        }
        let endpoints = network.all_endpoints();
        let owners =
            endpoints.filter(|(.., one)| addresses.iter().any(|own| one.addresses.contains(own)));
        let owners: Vec<PeerName> = owners.map(|(peer, ..)| peer).collect();
        self.0.retain(|host| owners.contains(&host.name));
        self
    }

    /// Whether waiting a moment may shorten the list.
    pub(crate) fn may_catch_up(&self) -> bool {
        self.0
            .iter()
            .any(|host| host.is_reachable && !host.cannot_read)
    }

    pub(crate) fn nicknames(&self) -> Vec<String> {
        self.0.iter().map(|host| host.nickname.clone()).collect()
    }

    /// Returns a phrase that names the hosts; `None` if there are none.
    pub(crate) fn describe(&self) -> Option<String> {
        if self.0.is_empty() {
            return None;
        }
        let name = |host: &Host| {
            if host.is_reachable {
                host.nickname.clone()
            } else {
                format!("{} (unreachable)", host.nickname)
            }
        };
        let names: Vec<String> = self.0.iter().take(NAMED).map(name).collect();
        let mut text = format!("not in force on {}", names.join(", "));
        if self.0.len() > NAMED {
            text += &format!(" and {} more", self.0.len() - NAMED);
        }
        Some(text)
    }

    /// Marks a verdict as unverified if any host lags.
    pub(crate) fn qualify(&self, verdict: PolicyVerdict) -> PolicyVerdict {
        let Some(hosts) = self.describe() else {
            return verdict;
        };
        let reason = format!(
            "unknown: the policies are {hosts}\nonce they are: {}",
            verdict.reason
        );
        PolicyVerdict {
            reason,
            lagging: self.nicknames(),
            ..verdict
        }
    }

    /// Reports the peers that cannot read a policy, and then the other hosts.
    pub(super) fn problems(self) -> impl Iterator<Item = Problem> {
        let (older, others) = self.0.into_iter().partition(|host| host.cannot_read);
        let unreadable = Self(older).unreadable_problem();
        let stale = Self(others).stale_problem();
        [unreadable, stale].into_iter().flatten()
    }

    fn unreadable_problem(&self) -> Option<Problem> {
        let text = format!(
            "a network policy is {}, whose version of Weft cannot read it",
            self.describe()?
        );
        let advice = "upgrade Weft on those hosts; their status names the policy";
        Some(Problem::error(
            Code::PolicyUnreadable,
            self.nicknames().join(", "),
            text,
            advice,
        ))
    }

    fn stale_problem(&self) -> Option<Problem> {
        let text = format!("the current network policies are {}", self.describe()?);
        let advice = match self.may_catch_up() {
            true => "if this lasts, solve the problems in the status of those hosts",
            false => "a host that is stopped or cut off catches up when it returns",
        };
        Some(Problem::warning(
            Code::PoliciesStale,
            self.nicknames().join(", "),
            text,
            advice,
        ))
    }
}
