//! The `weft doctor` checks that need only control plane state. The reconciler adds those that
//! inspect the kernel.
//!
//! A [`Diagnosis`] sorts the problems by code, so their order here matters only within a code.

use std::time::Duration;

use nix::errno::Errno;
use weft_api::{Code, Diagnosis, Finding, Problem};
use weft_fastpath::Component;

use super::Overview;
use crate::containers::budget::unpublished;
use crate::containers::docker_dns;
use crate::entries;
use crate::peers::Electorate;
use crate::peers::datapath::Peer;
use crate::peers::network;
use crate::policy::networks;

/// How long `weft-kube` may send no update. It sends one at least every ten seconds.
const KUBE_SILENCE: Duration = Duration::from_secs(45);

/// Appends findings or problems.
fn add(findings: &mut Vec<Finding>, more: impl IntoIterator<Item = impl Into<Finding>>) {
    findings.extend(more.into_iter().map(Into::into));
}

impl Overview<'_> {
    /// Returns the health checks.
    pub(crate) fn doctor(&self) -> Diagnosis {
        Diagnosis::new(self.health(), &self.settings.nickname)
    }

    /// Checks the bridge, the addresses, the encryption, the attachments and the path to every
    /// peer.
    pub(super) fn health(&self) -> Vec<Finding> {
        let mut findings = self.prerequisites();
        if self.network.mesh.is_refused_as_clone() {
            // The other findings would only be symptoms, with misleading advice.
            return findings;
        }

        let addresses = self.ipam_finding();
        let is_full = addresses.problem().is_some();
        findings.extend([addresses, self.encryption_finding()]);
        self.add_host_findings(&mut findings, is_full);
        add(&mut findings, self.cluster_problems());
        add(&mut findings, self.vips.findings(&self.vip_context()));
        let routes = self.routes.problems(self.network, self.containers);
        add(&mut findings, routes);
        let peers = network::doctor::lines(self.network, self.electorate(), self.now);
        add(&mut findings, peers);
        findings
    }

    /// Returns the problems that involve other hosts or cluster-wide state.
    fn cluster_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        problems.extend(self.network.split_problem());
        problems.extend(self.network.rotation_problem(self.now));
        problems.extend(self.network.membership_problems(self.now));
        problems.extend(self.unusable_addresses());
        problems.extend(docker_dns::problems(self.names, self.containers));
        problems.extend(self.mismatches());
        problems.extend(self.containers.mtu_problems(self.network));
        problems.extend(self.network.shared_macs());
        problems.extend(network::doctor::nickname_problem(self.network));
        problems.extend(self.observed.annotation_problems.iter().cloned());
        problems.extend(entries::problems(self.network));
        problems.extend(self.policies.lagging_problems(self.network));
        problems.extend(networks::problems(self.names, self.network));
        problems
    }

    /// Adds the checks of this host alone. `reporter.rs` runs them every second, so their work must
    /// not grow with the cluster. `is_full` says that a new container would get no address.
    pub(super) fn add_host_findings(&self, findings: &mut Vec<Finding>, is_full: bool) {
        let host = &self.settings.host;
        let containers = self.containers;
        let network = self.network;

        add(findings, self.observed.reload_problem.clone());
        add(findings, containers.duplicate_problems(network, is_full));

        add(findings, self.docker.line(containers, host, self.now));
        add(findings, self.docker.differences());
        add(findings, self.docker.container_problems(containers));

        add(
            findings,
            docker_dns::second_resolvers(containers, self.others),
        );
        if self.answers_names() {
            add(findings, self.docker.without_dns(containers));
        }
        add(findings, unpublished(containers, &self.network.mesh));
        add(findings, self.name_server_problem());

        add(findings, self.container_drops().problems(host, self.now));
        add(findings, self.observed.drops.problem(host, self.now));
        add(findings, self.observed.drops.leak_problem(host, self.now));
        let arrival = self.observed.drops.arrival_problem(host, self.now);
        add(findings, arrival);
        if let Some(kernel) = self.updates.status() {
            if network.forwarding.allows_plaintext() {
                add(findings, kernel.lines());
            } else {
                add(findings, kernel.lines_without_fastpath());
            }
        }
        add(findings, self.observed.kube_problems.iter().cloned());
        add(findings, self.silent_kube_finding());

        add(findings, network.own_admission_problem(self.now));
        let congestion = network::doctor::congestion_problem(network, self.now);
        add(findings, congestion);
        add(findings, self.observed.starvation.problem(host, self.now));
        add(findings, self.vips.host_findings(&self.vip_context()));

        // The policies come last, because their report depends on whether the router is unready for
        // another reason.
        let is_blocked = findings
            .iter()
            .filter_map(Finding::problem)
            .any(|problem| problem.code.makes_unready());
        findings.extend(self.policies.doctor(
            self.updates.check(Component::Policies),
            is_blocked,
            self.containers.unix_time(self.now),
            self.network,
        ));
    }

    /// Checks what every attachment needs, apart from an address.
    pub(super) fn prerequisites(&self) -> Vec<Finding> {
        if self.network.mesh.is_refused_as_clone() {
            return vec![self.network.clone_problem().into()];
        }
        let mut findings = vec![self.bridge_finding()];
        findings.extend(self.state_finding());
        findings
    }

    /// Reports a `weft-kube` that sends no updates, unless it has said why.
    fn silent_kube_finding(&self) -> Option<Finding> {
        let age = self
            .now
            .saturating_duration_since(self.observed.kube_updated?);
        let is_explained = self
            .observed
            .kube_problems
            .iter()
            .any(|problem| problem.code == Code::KubernetesStale);
        (age > KUBE_SILENCE && !is_explained).then(|| {
            Finding::error(
                Code::KubernetesStale,
                "weft-kube",
                format!(
                    "weft-kube has sent no update for {} s, so this node enforces its last known \
                     network policies, and new pods wait",
                    age.as_secs()
                ),
                format!(
                    "see {}; if that shows no cause, delete Weft's pod on this node",
                    self.settings.host.kube_log()
                ),
            )
        })
    }

    fn state_finding(&self) -> Option<Finding> {
        let host = &self.settings.host;
        self.cannot_save.then(|| {
            Finding::error(
                Code::StateUnwritable,
                &host.nickname,
                format!(
                    "the state cannot be written, so new containers and addresses are refused: {}",
                    self.observed.save_error
                ),
                "free up space for the state directory, or make it writable",
            )
        })
    }

    fn bridge_finding(&self) -> Finding {
        let name = &self.settings.kernel.bridge;
        let Some(status) = self.updates.status() else {
            return Finding::skipped("bridge", format!("bridge {name} is being set up"));
        };
        match status.problems.of(Component::Bridge) {
            None => Finding::passed("bridge", format!("bridge {name} is set up")),
            Some(cause) => Finding::error(
                Code::BridgeFailed,
                name,
                format!("bridge {name}: {}", cause.message),
                cause.remedy.clone(),
            ),
        }
    }

    /// Reports a DNS server that cannot listen, unless the cause is that it has no bridge.
    fn name_server_problem(&self) -> Option<Problem> {
        if !matches!(self.updates.check(Component::Bridge), Some(Ok(_))) {
            return None;
        }
        let Some(Err(error)) = self.observed.name_server else {
            return None;
        };

        let address = format!("{}:53", weft_api::DNS_ADDRESS);
        let repair = if error == Errno::EADDRINUSE {
            "bind the process that `ss -lnutp sport 53` shows to specific addresses"
        } else if error == Errno::EACCES {
            "give the router CAP_NET_BIND_SERVICE"
        } else {
            "the router keeps trying"
        };
        Some(Problem::error(
            Code::DnsServerFailed,
            &address,
            format!(
                "the DNS server for containers cannot listen on {address}: {}",
                error.desc()
            ),
            format!(
                "{repair}; to do without names, set {}",
                self.settings.host.setting("no-dns")
            ),
        ))
    }

    pub(super) fn electorate(&self) -> Electorate {
        Electorate::new(&self.network.mesh, self.allocator)
    }

    fn encryption_finding(&self) -> Finding {
        if let Some(problem) = self.network.no_secret_problem() {
            return problem.into();
        }

        // A peer is probed whenever fastpath to it is allowed, and fastpath does not encrypt.
        let datapaths = &self.network.forwarding.datapaths;
        let trusted = self
            .network
            .mesh
            .records()
            .filter(|record| datapaths.peer(record.name).is_some_and(Peer::is_probed));
        let trusted: Vec<&str> = trusted.map(|record| record.nickname.as_str()).collect();
        if trusted.is_empty() {
            return Finding::passed(
                "encryption",
                "a secret is set: frames to all peers are encrypted",
            );
        }
        let text = format!(
            "a secret is set, but frames to and from {} may be unencrypted (trusted subnets on \
             both hosts)",
            trusted.join(", ")
        );
        Finding::passed("encryption", text)
    }
}
