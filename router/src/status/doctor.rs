//! The `weft doctor` checks that need only control plane state. The reconciler adds the checks of the host.
//!
//! Every line that reports a problem says what to do about it.

use weft_api::{Code, Diagnosis, Finding, IpamState};
use weft_fastpath::Component;
use weft_gossip::PeerName;
use weft_ipam::{Allocator, address::Span};

use super::{Overview, without_secret};
use crate::containers::names::unpublished_lines;
use crate::entries::conflict_lines;
use crate::peers::Electorate;
use crate::peers::addresses::{CLONE_ADVICE, CLONE_REASON};
use crate::peers::datapath::Peer;
use crate::peers::{FOUND_ADVICE, network};
use crate::reconcile::KernelStatus;
use crate::vip::PlanContext;

/// The share of the cluster entries' size limit from which `weft doctor` warns, in percent.
const NEARLY_FULL: usize = 90;

impl Overview<'_> {
    /// Returns the health checks, and the warnings that `weft status` omits because their cause may be intended.
    pub(crate) fn doctor(&self) -> Diagnosis {
        let without_dns = self.docker.dns_line(self.containers).filter(|_| self.answers_names());
        let forbidden = self.container_drops().rule_lines(self.now);
        Diagnosis::new(self.health().into_iter().chain(without_dns).chain(forbidden), &self.settings.nickname)
    }

    /// Checks the bridge, the addresses, the encryption, the attachments and the path to every peer.
    pub(super) fn health(&self) -> Vec<Finding> {
        let mut lines = vec![self.bridge_line(), self.ipam_line(), self.encryption_line()];
        if self.network.mesh.is_refused_as_clone() {
            // The other lines would only be symptoms, with misleading advice.
            return vec![Finding::error(Code::Other, "identity", CLONE_REASON, CLONE_ADVICE)];
        }
        lines.extend(self.observed.reload_problem.clone());
        lines.extend(self.network.rotation_line());
        lines.extend(self.unowned_line());
        lines.extend(self.containers.duplicate_lines());
        lines.extend(self.docker.line(self.containers, self.now));
        lines.extend(unpublished_lines(self.containers));
        lines.extend(self.faults().into_iter().map(|fault| {
            Finding::warning(
                Code::Other,
                "addresses",
                fault,
                "launch every router of a cluster with the same --range, --ipv6-prefix and version",
            )
        }));
        lines.extend(self.network.shared_macs().map(|text| {
            Finding::warning(
                Code::Other,
                "container",
                text,
                "check whether the same container runs on both hosts, and stop one copy",
            )
        }));
        if self.cannot_save {
            let text = "the state cannot be written: new containers and addresses are refused";
            lines.push(Finding::error(
                Code::Other,
                "state",
                text,
                "free up disk space for the state directory, or make it writable; the log has the error",
            ));
        }
        lines.extend(self.observed.kube_problems.iter().cloned().map(Finding::from));
        lines.extend(self.observed.kube_errors.iter().map(|text| {
            Finding::error(
                Code::Other,
                "lan",
                text.clone(),
                "use this format: 192.0.2.52 for app=billing; 192.0.2.51",
            )
        }));
        lines.extend(self.name_server_line());
        lines.extend(self.entry_lines());
        lines.extend(self.container_drops().limit_lines(self.now));
        lines.extend(self.updates.status().into_iter().flat_map(KernelStatus::lines));
        lines.extend(self.policies.doctor(
            self.updates.check(Component::Policies),
            self.is_ready(),
            self.network,
        ));
        let Self { containers, names, policies, vips, .. } = self;
        let others = policies.other_interfaces();
        lines.extend(vips.doctor(&PlanContext { network: self.network, containers, names, others }));
        lines.extend(network::doctor::lines(self.network, self.electorate(), self.now));
        lines
    }

    fn bridge_line(&self) -> Finding {
        let name = &self.settings.kernel.bridge;
        match self.updates.check(Component::Bridge) {
            Some(Ok(())) => Finding::passed("bridge", format!("bridge {name} is set up")),
            Some(Err(error)) => Finding::error(
                Code::Other,
                "bridge",
                format!("bridge {name}: {error}"),
                "`weft doctor --plan` shows what is missing; the router keeps trying",
            ),
            None => Finding::warning(
                Code::Other,
                "bridge",
                format!("bridge {name} is being set up"),
                "run `weft doctor` again in a moment",
            ),
        }
    }

    /// Reports cluster entries that this router's CA has not signed, a map that is nearly full, and conflicts.
    fn entry_lines(&self) -> impl Iterator<Item = Finding> {
        let entries = self.network.mesh.cluster_entries();
        let awaiting =
            entries.in_force().filter(|entry| !entry.is_tombstone() && entries.awaits_signature(entry));
        let unsigned = match awaiting.count() {
            0 => None,
            1 => Some("1 cluster entry is in force, but awaits the signature of the CA".to_owned()),
            count => Some(format!("{count} cluster entries are in force, but await the signature of the CA")),
        };
        let unsigned = unsigned.map(|text| {
            Finding::warning(
                Code::Other,
                "entries",
                text,
                "review `weft entries`, then run `weft entries renew --key-file FILE`",
            )
        });
        let full = (entries.percent_full() >= NEARLY_FULL).then(|| {
            Finding::warning(
                Code::Other,
                "entries",
                format!("the cluster entries use {} % of their size limit", entries.percent_full().min(100)),
                "`weft entries renew` frees the room of deleted ones",
            )
        });
        unsigned.into_iter().chain(full).chain(conflict_lines(entries))
    }

    fn name_server_line(&self) -> Option<Finding> {
        let error = self.observed.name_server.as_ref()?.as_ref().err()?;
        Some(Finding::warning(
            Code::Other,
            "names",
            format!("the DNS server for containers is not running: {error}"),
            "if another process listens on port 53 of all addresses, bind it to specific ones; or launch the router with --no-dns",
        ))
    }

    fn ipam_line(&self) -> Finding {
        if let Some(split) = self.split() {
            return split.into();
        }
        if let Some(reason) = self.missing_ring() {
            return Finding::error(
                Code::Other,
                "addresses",
                format!("no address can be allocated yet: {reason}"),
                FOUND_ADVICE,
            );
        }
        let ipam = self.ipam_status();
        let reason = ipam.reason.unwrap_or_default();
        let stranded = self.pending_line(ipam.free == 0).or_else(|| self.silent_owners_line(ipam.free == 0));
        if let Some(line) = stranded.filter(|_| ipam.state == IpamState::Ready) {
            return line;
        }
        match ipam.state {
            IpamState::Off => Finding::passed("addresses", "address allocation is off (--range none)"),
            IpamState::Ready if ipam.free == 0 => Finding::error(
                Code::Other,
                "addresses",
                format!(
                    "every address of {} is in use: new containers get none",
                    ipam.range.unwrap_or_default()
                ),
                "detach containers that are not needed, or launch all routers with a larger --range",
            ),
            IpamState::Ready if ipam.owners.is_empty() => {
                let range = ipam.range.unwrap_or_default();
                Finding::passed(
                    "addresses",
                    format!("{range} is divided among the peers at the first allocation"),
                )
            }
            IpamState::Ready => {
                let text = format!("{} of the {} addresses of this host are in use", ipam.used, ipam.owned);
                Finding::passed("addresses", text)
            }
            IpamState::Waiting if self.allocator.is_some_and(Allocator::awaits_join) => Finding::error(
                Code::Other,
                "addresses",
                format!("no address can be allocated yet: {reason}"),
                "restore connectivity to the peers that IPAM is waiting for; `weft status peers` lists the known peers",
            ),
            IpamState::Waiting | IpamState::Split => Finding::error(
                Code::Other,
                "addresses",
                format!("no address can be allocated yet: {reason}"),
                "start the peers it waits for, or drop those that will not come (`weft peer forget`, `weft peer remove`)",
            ),
        }
    }

    fn unowned_line(&self) -> Option<Finding> {
        let unowned = self.allocator?.status().unowned;
        (unowned > 0 && !self.network.is_catching_up()).then(|| {
            Finding::warning(Code::Other,
                "addresses",
                format!("{unowned} addresses have no known owner and cannot be allocated"),
                "start the missing routers; if they are gone for good, `weft peer remove` or `weft found` takes their addresses",
            )
        })
    }

    /// Reports address space owned by unreachable peers, if they own most of the range or no free address is left.
    fn silent_owners_line(&self, is_exhausted: bool) -> Option<Finding> {
        let (allocator, range, mesh) = (self.allocator?, self.settings.range?, &self.network.mesh);
        let mut silent = allocator.owners();
        silent.retain(|owner, _| *owner != self.settings.me && !mesh.reaches(*owner));
        let text = format!("unreachable hosts own {} addresses of {range}", silent.values().sum::<u64>());
        let is_most = silent.values().sum::<u64>() * 2 >= Span::from(range).size();
        let peers: Vec<PeerName> = silent.into_keys().collect();
        let advice = self.unreachable_advice(&peers);
        if is_exhausted
            && allocator.owners().keys().any(|owner| *owner != self.settings.me && !mesh.reaches(*owner))
        {
            return Some(Finding::error(
                Code::Other,
                "addresses",
                format!("new containers get no address: {text}"),
                advice,
            ));
        }
        // A single unreachable host is not reported here, because the `peer` check already reports it.
        let local = peers.iter().filter(|peer| !self.network.is_in_other_site(**peer));
        (is_most && local.count() > 1).then(|| Finding::warning(Code::Other, "addresses", text, advice))
    }

    /// Reports inherited addresses that cannot be used because an unreachable router has not acknowledged their heir.
    fn pending_line(&self, is_exhausted: bool) -> Option<Finding> {
        let (count, awaited) = self.allocator?.pending();
        let peers: Vec<PeerName> =
            awaited.into_iter().filter(|peer| !self.network.mesh.reaches(*peer)).collect();
        let first = self.network.nickname(*peers.first()?);
        let names = if peers.len() == 1 { first } else { format!("{first} and {} more", peers.len() - 1) };
        let text =
            format!("{count} addresses of removed hosts stay unused, because {names} may have received some");
        let advice = self.unreachable_advice(&peers);
        Some(if is_exhausted {
            Finding::error(Code::Other, "addresses", format!("new containers get no address: {text}"), advice)
        } else {
            Finding::warning(Code::Other, "addresses", text, advice)
        })
    }

    /// Says what to do about unreachable peers that hold up addresses.
    fn unreachable_advice(&self, peers: &[PeerName]) -> String {
        // Hosts in another site are probably running behind a failed link, so their removal is not suggested.
        let local: Vec<PeerName> =
            peers.iter().copied().filter(|peer| !self.network.is_in_other_site(*peer)).collect();
        match network::doctor::removal_arguments(self.network, &local).as_str() {
            "" => "restore the link to their site".to_owned(),
            _ if !self.electorate().is_majority_reachable() => {
                network::doctor::minority_advice(self.electorate())
            }
            arguments => format!(
                "start them; or run `weft peer remove {arguments}`, but only if they are gone for good"
            ),
        }
    }

    fn electorate(&self) -> Electorate {
        Electorate::new(&self.network.mesh, self.allocator)
    }

    fn encryption_line(&self) -> Finding {
        if self.network.mesh.psk().is_open() {
            let reason = without_secret(self.network.mesh.psk());
            return Finding::warning(
                Code::Other,
                "encryption",
                format!("{reason}: anyone who reaches the mesh port can join, and frames are unencrypted"),
                match self.network.mesh.psk().is_rotating() {
                    true => "when every router has the secret, remove the line 'none' and reload the routers",
                    false => {
                        "create a secret with `weft secret generate`, and launch every router with --secret-file"
                    }
                },
            );
        }
        let trusted = self.network.mesh.records().filter(|record| {
            self.network.forwarding.datapaths.peer(record.name).is_some_and(Peer::is_probed)
        });
        let trusted: Vec<&str> = trusted.map(|record| record.nickname.as_str()).collect();
        if trusted.is_empty() {
            return Finding::passed("encryption", "a secret is set: frames to all peers are encrypted");
        }
        let text = format!(
            "a secret is set, but frames to and from {} may be unencrypted (--trusted-subnets on both hosts)",
            trusted.join(", ")
        );
        Finding::passed("encryption", text)
    }
}
