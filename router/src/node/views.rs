//! What the daemon and the simulator read from the control plane.

use std::time::Instant;

use weft_api::{Attachment, Status};
use weft_gossip::Target;
use weft_ipam::Allocator;

use super::{LocalHost, Node};
use crate::containers::attachments::LinkKey;
use crate::containers::index::NameIndex;
use crate::containers::snapshot::Snapshot;
use crate::policy::Workloads;
use crate::reconcile::{DesiredKernel, Remotes};
use crate::status::Overview;
use crate::status::problem_log::{Line, ProblemLog};
use crate::store::State;
use crate::vip::PlanContext;

impl Node {
    /// Returns the MTU of the bridge in bytes. It may change while the router runs.
    #[must_use]
    pub fn mtu(&self) -> u16 {
        u16::try_from(self.local.containers.bridge_mtu()).unwrap_or(u16::MAX)
    }

    /// Returns the state to write when [`super::Output::Persist`] asks for it.
    #[must_use]
    pub fn state(&self) -> State {
        State {
            launch: self.peers.launch(self.observed.incarnation),
            ipam: self
                .peers
                .addresses
                .allocator
                .as_ref()
                .map(Allocator::snapshot),
            attachments: self.local.containers.saved(),
            host: self.local.containers.host().clone(),
            cluster_entries: self.peers.network.mesh.cluster_entries().snapshot(),
            membership: self.peers.network.mesh.saved_membership(),
            policies: Some(self.local.policies.saved()),
            vips: self.local.vips.kubernetes().clone(),
            routes: self.local.routes.saved().clone(),
            used_prefixes: self.peers.network.leak_filter().filtered(),
        }
    }

    /// Returns a container for [`super::Output::AttachAgain`]; `None` if it has been detached, or
    /// needs no default route any more.
    #[must_use]
    pub fn lacking_default_route(&self, key: &LinkKey) -> Option<Attachment> {
        let attachment = self.local.containers.lacking_default_route(key)?;
        Some(attachment.shown(&self.local.settings))
    }

    /// Returns the targets that this router dials.
    #[must_use]
    pub fn targets(&self) -> Vec<Target> {
        self.peers.network.mesh.targets()
    }

    /// Returns the data that `weft status` shows.
    #[must_use]
    pub fn status(&self, now: Instant) -> Status {
        self.overview(now).status()
    }

    /// Lets the log follow the problems of the status.
    pub(crate) fn log_problems(&self, log: &mut ProblemLog, now: Instant) {
        let peers = self.peers.network.mesh.records().count();
        log.postpone(peers, now);
        if let Some(problems) = self.overview(now).problems() {
            log.update(&problems, now).iter().for_each(Line::write);
        }
    }

    /// Computes the desired state afresh, and names the part in which the incremental result
    /// differs. `sent` is the sum of all kernel updates. This is slow, and meant for tests.
    #[must_use]
    pub fn find_divergence(&self, sent: &DesiredKernel) -> Option<&'static str> {
        let network = &self.peers.network;
        let settings = &self.local.settings;

        let mut names = NameIndex::new(settings.me);
        let peers = network.mesh.records().map(|record| record.name);
        for peer in peers.chain([settings.me]) {
            names.update(peer, network);
        }
        if names != self.local.names {
            return Some("names");
        }

        let LocalHost {
            containers,
            policies,
            vips,
            routes,
            ..
        } = &self.local;
        let context = PlanContext {
            network,
            containers,
            names: &names,
            others: &self.local.others,
        };
        if vips.compute_plan(&context) != *vips.plan() {
            return Some("VIPs");
        }

        let mut routes = routes.clone();
        routes.inputs_changed();
        if routes.update_plan(&context) {
            return Some("routes");
        }
        let snapshot = Snapshot::new(containers, context.others);
        let workloads = Workloads::new(&snapshot, &names, context.others, settings);
        if !policies.matches_full_computation(&settings.kernel.bridge, network, &workloads) {
            return Some("policies");
        }

        if sent.local != self.desired_host() {
            return Some("links and rules");
        }
        let published = network.mesh.own_record().entries.get(&()).readable();
        if published != self.local.host_ports() {
            return Some("host ports");
        }
        if !containers.are_published(&network.mesh.own_record().entries) {
            return Some("entries of the containers");
        }
        if sent.remotes != Remotes::new(network.remotes(), sent.local.links.mac) {
            return Some("peers");
        }
        None
    }

    pub(super) fn overview(&self, now: Instant) -> Overview<'_> {
        self.local.overview(
            &self.peers,
            &self.updates,
            &self.observed,
            self.durability.is_failing(),
            now,
        )
    }
}
