//! The `weft doctor` checks that need only control plane state. The reconciler adds the checks of
//! the host.
//!
//! Every line that reports a problem says what to do about it.

use std::time::Duration;

use nix::errno::Errno;
use weft_api::{Code, Diagnosis, Finding};
use weft_fastpath::Component;

use super::Overview;
use crate::containers::docker_dns;
use crate::containers::names::unpublished;
use crate::entries;
use crate::peers::Electorate;
use crate::peers::datapath::Peer;
use crate::peers::network;
use crate::reconcile::KernelStatus;

/// How long `weft-kube` may send no update. It sends one at least every ten seconds.
const KUBE_SILENCE: Duration = Duration::from_secs(45);

impl Overview<'_> {
    /// Returns the health checks, and the warnings that `weft status` omits because they are often
    /// harmless.
    pub(crate) fn doctor(&self) -> Diagnosis {
        let ambiguous = docker_dns::ambiguous_answers(self.names, self.containers);
        let warnings = self
            .docker
            .without_dns(self.containers)
            .into_iter()
            .chain(ambiguous);
        Diagnosis::new(
            self.health()
                .into_iter()
                .chain(warnings.filter(|_| self.answers_names()).map(Finding::from)),
            &self.settings.nickname,
        )
    }

    /// Checks the bridge, the addresses, the encryption, the attachments and the path to every
    /// peer.
    pub(super) fn health(&self) -> Vec<Finding> {
        let mut lines = self.prerequisites();
        if self.network.mesh.is_refused_as_clone() {
            // The other lines would only be symptoms, with misleading advice.
            return lines;
        }
        let addresses = self.ipam_line();
        let is_full = addresses.problem().is_some();
        lines.extend([addresses, self.encryption_line()]);
        self.add_host_findings(&mut lines, is_full);
        lines.extend(self.network.split_problem().map(Finding::from));
        lines.extend(self.network.rotation_problem(self.now).map(Finding::from));
        lines.extend(
            self.network
                .membership_problems(self.now)
                .map(Finding::from),
        );
        lines.extend(self.unusable_addresses().map(Finding::from));
        lines.extend(
            docker_dns::problems(self.names, self.containers)
                .into_iter()
                .map(Finding::from),
        );
        lines.extend(self.mismatches().into_iter().map(Finding::from));
        lines.extend(
            self.containers
                .mtu_problems(self.network)
                .into_iter()
                .map(Finding::from),
        );
        lines.extend(self.network.shared_macs().map(Finding::from));
        lines.extend(
            self.observed
                .annotation_problems
                .iter()
                .cloned()
                .map(Finding::from),
        );
        lines.extend(entries::problems(self.network).map(Finding::from));
        lines.extend(
            self.policies
                .lagging_problems(self.network)
                .map(Finding::from),
        );
        lines.extend(self.vips.findings(&self.vip_context()));
        lines.extend(
            self.routes
                .problems(self.network, self.containers)
                .into_iter()
                .map(Finding::from),
        );
        lines.extend(network::doctor::lines(
            self.network,
            self.electorate(),
            self.now,
        ));
        lines
    }

    /// Adds the checks of this host alone. They run every second, so their work must not grow with
    /// the cluster. `is_full` says that a new container would get no address.
    pub(super) fn add_host_findings(&self, lines: &mut Vec<Finding>, is_full: bool) {
        lines.extend(self.observed.reload_problem.clone().map(Finding::from));
        lines.extend(
            self.containers
                .duplicate_problems(self.network, is_full)
                .map(Finding::from),
        );
        lines.extend(
            self.docker
                .line(self.containers, &self.settings.host, self.now),
        );
        lines.extend(self.docker.differences().map(Finding::from));
        lines.extend(
            self.docker
                .container_problems(self.containers)
                .into_iter()
                .map(Finding::from),
        );
        let others = self.policies.other_interfaces();
        lines.extend(
            docker_dns::second_resolvers(self.containers, others)
                .into_iter()
                .map(Finding::from),
        );
        lines.extend(unpublished(self.containers).map(Finding::from));
        lines.extend(self.name_server_problem().map(Finding::from));
        lines.extend(
            self.container_drops()
                .problems(&self.settings.host, self.now)
                .map(Finding::from),
        );
        lines.extend(
            self.updates
                .status()
                .into_iter()
                .flat_map(KernelStatus::lines),
        );
        lines.extend(
            self.observed
                .kube_problems
                .iter()
                .cloned()
                .map(Finding::from),
        );
        lines.extend(self.silent_kube_line());
        lines.extend(
            self.network
                .own_admission_problem(self.now)
                .map(Finding::from),
        );
        lines
            .extend(network::doctor::congestion_problem(self.network, self.now).map(Finding::from));
        lines.extend(
            self.observed
                .starvation
                .problem(&self.settings.host, self.now)
                .map(Finding::from),
        );
        lines.extend(self.vips.host_findings(&self.vip_context()));
        let is_blocked = lines
            .iter()
            .filter_map(Finding::problem)
            .any(|problem| problem.code.makes_unready());
        lines.extend(self.policies.doctor(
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
        [self.bridge_line()]
            .into_iter()
            .chain(self.state_line())
            .collect()
    }

    /// Reports a `weft-kube` that sends no updates, unless it has said why.
    fn silent_kube_line(&self) -> Option<Finding> {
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

    fn state_line(&self) -> Option<Finding> {
        let host = &self.settings.host;
        self.cannot_save.then(|| {
            Finding::error(
                Code::StateUnwritable,
                &host.nickname,
                "the state cannot be written: new containers and addresses are refused",
                format!(
                    "free up space for the state directory, or make it writable; {} has the error",
                    host.log()
                ),
            )
        })
    }

    fn bridge_line(&self) -> Finding {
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
    fn name_server_problem(&self) -> Option<weft_api::Problem> {
        self.updates.check(Component::Bridge)?.ok()?;
        let error = self.observed.name_server?.err()?;
        let address = format!("{}:53", weft_api::DNS_ADDRESS);
        let repair = if error == Errno::EADDRINUSE {
            "bind the process that `ss -lnutp sport 53` shows to specific addresses"
        } else if error == Errno::EACCES {
            "give the router CAP_NET_BIND_SERVICE"
        } else {
            "the router keeps trying"
        };
        Some(weft_api::Problem::error(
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

    fn encryption_line(&self) -> Finding {
        if let Some(problem) = self.network.no_secret_problem() {
            return problem.into();
        }
        let trusted = self.network.mesh.records().filter(|record| {
            self.network
                .forwarding
                .datapaths
                .peer(record.name)
                .is_some_and(Peer::is_probed)
        });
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
