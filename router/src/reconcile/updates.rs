//! Updates of the desired kernel state by generation, and the status of the last generation
//! applied.
//!
//! ```text
//!  containers, policies, peers ──► UpdateTracker ──► KernelUpdate ──► reconciler
//!                                        ▲                                 │
//!                                        └────────── KernelStatus ◄────────┘
//! ```
//!
//! A generation is the sequence number of an update. A call whose reply must wait for the kernel is
//! stored with the generation that it needs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use weft_api::{ApiError, Finding, Problem, Response};
use weft_fastpath::vip::{ExternalAddress, Nics};
use weft_fastpath::{
    AttachedLink, Component, MacAddr, Nic, PortId, Problems, Remote, SecondaryInterfaces,
};
use weft_gossip::PeerName;

use super::{DesiredContainer, DesiredHost, KernelReport};
use crate::api::{CallId, Reply, done};

/// A change of the desired kernel state, relative to the previous update.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KernelUpdate {
    /// The generation, which counts from 1 in each run.
    pub generation: u64,
    /// The skeleton of this host's links and firewall; `None` if it is unchanged.
    pub host: Option<Arc<DesiredHost>>,
    /// The local containers that have changed; `None` for one that is gone.
    pub containers: BTreeMap<PortId, Option<Arc<DesiredContainer>>>,
    /// The peers that have changed; `None` for one that is gone.
    pub remotes: BTreeMap<PeerName, Option<Remote>>,
    /// Container links to remove. Unknown links are never removed implicitly, because the state may
    /// have been lost while their containers keep running.
    pub gone: BTreeSet<PortId>,
    /// Addresses for which local containers may have cached the wrong MAC address, each with the
    /// right one.
    pub neighbours: BTreeMap<IpAddr, MacAddr>,
}

/// The state of the kernel, as the reconciler reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KernelStatus {
    /// The generation of the last update applied.
    pub applied: u64,
    /// The problems of the components that are not in the desired state.
    pub problems: Problems,
    /// The hash of the applied policies that the kernel enforces; `None` if they are unknown, or
    /// the kernel rejected them.
    pub policy_hash: Option<u64>,
    /// Whether the VXLAN device is set up.
    pub has_vxlan: bool,
    /// The NIC used for native routing, if any.
    pub nic: Option<Nic>,
    /// The containers' non-Weft interfaces.
    pub others: SecondaryInterfaces,
    /// The host's NICs; `None` unless VIPs need them.
    pub nics: Option<Nics>,
    /// The addresses whose ingress rules, and the policies of whose backends, are in the kernel.
    pub vips: BTreeSet<ExternalAddress>,
    /// The result of [`weft_fastpath::bound_ports`].
    pub bound_ports: BTreeMap<u64, Option<u16>>,
    /// The host's addresses in the underlay; `None` until they have been read.
    pub underlay: Option<Vec<weft_fastpath::UnderlayAddress>>,
    /// The interfaces with an address in a trusted subnet; `None` if none can be ruled out.
    pub trusted_interfaces: Option<BTreeSet<String>>,
    /// How the host reaches each subnet that it announces.
    pub reach: BTreeMap<ipnet::IpNet, weft_fastpath::Reach>,
    /// The subnets of other hosts that it reaches without the overlay.
    pub on_link: BTreeSet<ipnet::IpNet>,
    /// All container links in the kernel; `None` if the reconciler did not list them for this
    /// status.
    pub links: Option<Vec<AttachedLink>>,
}

impl KernelStatus {
    /// Returns the lines for `weft doctor` and `weft status`. Bridge, policies and native routing
    /// are reported elsewhere.
    pub(crate) fn lines(&self) -> Vec<Finding> {
        let mut lines = Vec::new();
        if self.has_vxlan {
            lines.push(Finding::passed(
                "fastpath",
                "VXLAN and its source filter are set up",
            ));
        }
        let is_listed = |part| {
            !matches!(
                part,
                Component::Bridge | Component::Policies | Component::Native
            )
        };
        let problems = self.problems.iter().filter(|(part, _)| is_listed(*part));
        lines.extend(problems.map(|(_, problem)| Finding::from(problem.clone())));
        lines
    }

    /// Returns [`Self::lines`] for a router that may not use fastpath, and so needs no VXLAN.
    pub(crate) fn lines_without_fastpath(&self) -> Vec<Finding> {
        let mut lines = self.lines();
        if let Some(unused) = self.problems.of(Component::VxlanModule) {
            lines.retain(|line| line.problem() != Some(unused));
        }
        lines
    }

    /// Returns whether a component is in the desired state, or the message of its first problem.
    pub(crate) fn check(&self, part: Component) -> Result<(), String> {
        match self.problems.of(part) {
            Some(problem) => Err(problem.message.clone()),
            None => Ok(()),
        }
    }

    /// Returns whether VXLAN works, or why not; `None` if it is disabled or could not be tried.
    pub(crate) fn fastpath(&self) -> Option<Result<(), String>> {
        let module = self.check(Component::VxlanModule);
        match module.and(self.check(Component::Fastpath)) {
            Ok(()) if !self.has_vxlan => None,
            result => Some(result),
        }
    }

    /// Returns the NIC for native routing, or why there is none; `None` if it is disabled or could
    /// not be tried.
    pub(crate) fn native(&self) -> Option<Result<Nic, String>> {
        match self.check(Component::Native) {
            Ok(()) => self.nic.clone().map(Ok),
            Err(why) => Some(Err(why)),
        }
    }
}

/// The answer to a call that waits for the kernel.
#[derive(Debug)]
pub(crate) enum Pending {
    /// Send this reply, regardless of the kernel status.
    Answer(Result<Response, ApiError>),
    /// Reply with these messages if the network policies are enforced, and with an error otherwise.
    Policies(Response),
    /// Reply with success if the private networks are enforced, and with an error otherwise.
    Network,
}

impl Pending {
    /// Builds the reply from the kernel status. Replies to policy changes include the warnings from
    /// `caveats`.
    fn answer(
        self,
        status: &KernelStatus,
        caveats: impl Fn() -> Vec<String>,
    ) -> Result<Response, ApiError> {
        match (self, status.check(Component::Policies)) {
            (Self::Answer(answer), _) => answer,
            (Self::Policies(mut response), Ok(())) => {
                if let Response::Done(messages) | Response::Written { messages, .. } = &mut response
                {
                    messages.extend(caveats());
                }
                Ok(response)
            }
            (Self::Policies(_), Err(why)) => Err(ApiError::failed(format!(
                "the policies were saved, but are not in force: {why}"
            ))),
            (Self::Network, rules) => {
                let result = rules.and(status.check(Component::Bridge));
                result.map(|()| done()).map_err(|why| {
                    ApiError::failed(format!("this host cannot keep the network private: {why}"))
                })
            }
        }
    }
}

/// Accumulates the next update, holds the calls that wait for a generation, and keeps the last
/// status.
#[derive(Debug, Default)]
pub(crate) struct UpdateTracker {
    /// The generation of the last update sent.
    sent: u64,
    /// Whether this host's links or firewall may have changed since the last update was sent.
    is_host_due: bool,
    /// The skeleton that the reconciler has.
    host: Option<Arc<DesiredHost>>,
    next: KernelUpdate,
    /// The held calls, each with the generation that it waits for.
    waiting: Vec<(u64, CallId, Pending)>,
    status: Option<KernelStatus>,
}

impl UpdateTracker {
    /// Has the next update look for changed containers, and compare the skeleton with the one that
    /// the reconciler has.
    pub(crate) fn compare_host(&mut self) {
        self.is_host_due = true;
    }

    /// Has the links and the firewall compared, unless a report only acknowledges an update or
    /// an attach, or is about traffic, on which neither depends.
    pub(crate) fn handle_report(&mut self, report: &KernelReport) {
        if let KernelReport::Applied(status) = report
            && let Some(last) = &mut self.status
        {
            last.applied = status.applied;
            if last == status {
                return;
            }
        }
        self.is_host_due |= matches!(report, KernelReport::Applied(_));
    }

    /// Notes that a local container has changed or is gone.
    pub(crate) fn change_container(&mut self, id: PortId, desired: Option<Arc<DesiredContainer>>) {
        self.next.containers.insert(id, desired);
    }

    /// Notes that a peer has changed or is gone.
    pub(crate) fn change_remote(&mut self, peer: PeerName, remote: Option<Remote>) {
        self.next.remotes.insert(peer, remote);
    }

    /// Returns the generation of the next update.
    pub(crate) fn next_generation(&self) -> u64 {
        self.sent + 1
    }

    /// Notes that the local containers must be told the MAC address of an IP address.
    pub(crate) fn announce_neighbour(&mut self, address: IpAddr, mac: MacAddr) {
        self.next.neighbours.insert(address, mac);
    }

    /// Notes that a container link must be removed.
    pub(crate) fn remove_link(&mut self, port: PortId) {
        self.next.gone.insert(port);
    }

    /// Holds a call until the reconciler has applied the next update.
    pub(crate) fn answer_when_applied(&mut self, call: CallId, answer: Pending) {
        self.waiting.push((self.next_generation(), call, answer));
    }

    /// Delays the replies to pending policy changes until the next kernel update, which has the
    /// rules for newly discovered non-Weft interfaces, has been applied.
    pub(crate) fn postpone_policies(&mut self) {
        for (generation, _, pending) in &mut self.waiting {
            if matches!(pending, Pending::Policies(_)) {
                *generation = self.sent + 1;
            }
        }
    }

    /// Whether the containers must be compared, and [`Self::finish_next`] needs the skeleton.
    pub(crate) fn needs_host(&self) -> bool {
        self.is_host_due
    }

    /// Finishes and returns the next update; `None` if nothing has changed, and no call waits for
    /// it.
    pub(crate) fn finish_next(&mut self, host: Option<DesiredHost>) -> Option<KernelUpdate> {
        self.is_host_due = false;
        let host = host.map(Arc::new);
        let host = host.filter(|host| self.host.as_ref() != Some(host));
        let is_awaited = self
            .waiting
            .iter()
            .any(|(generation, ..)| *generation > self.sent);
        if host.is_some() {
            self.host.clone_from(&host);
        } else if self.next == KernelUpdate::default() && !is_awaited {
            return None;
        }
        self.sent += 1;
        Some(KernelUpdate {
            generation: self.sent,
            host,
            ..std::mem::take(&mut self.next)
        })
    }

    /// Stores a new status. Returns the replies to the calls whose generation is now applied.
    pub(crate) fn applied(
        &mut self,
        status: KernelStatus,
        caveats: impl Fn() -> Vec<String>,
    ) -> Vec<Reply> {
        let due = self
            .waiting
            .extract_if(.., |(generation, ..)| *generation <= status.applied);
        let answers = due
            .map(|(_, call, pending)| (call, pending.answer(&status, &caveats)))
            .collect();
        self.status = Some(status);
        answers
    }

    /// Whether the last status had this problem.
    pub(crate) fn knows(&self, problem: &Problem) -> bool {
        self.status
            .iter()
            .flat_map(|status| status.problems.iter())
            .any(|(_, known)| known == problem)
    }

    /// Returns the hash of the applied policies that the kernel enforces.
    pub(crate) fn policy_hash(&self) -> Option<u64> {
        self.status.as_ref()?.policy_hash
    }

    /// Returns the last status; `None` before the first.
    pub(crate) fn status(&self) -> Option<&KernelStatus> {
        self.status.as_ref()
    }

    /// Returns whether a component is in the desired state, or the reason it is not; `None` before
    /// the first status.
    pub(crate) fn check(&self, part: Component) -> Option<Result<(), String>> {
        Some(self.status.as_ref()?.check(part))
    }
}
