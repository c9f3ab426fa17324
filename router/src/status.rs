//! Builds the documents of `weft status`, `weft report` and `/metrics`.

mod addresses;
pub(crate) mod counters;
mod doctor;
pub(crate) mod drops;
pub mod io;
pub(crate) mod problem_log;
pub(crate) mod readiness;
pub(crate) mod reporter;
mod starvation;
pub(crate) mod verdict;

use std::collections::BTreeMap;
use std::time::Instant;

use weft_api::{
    Attachment, Code, Counter, Diagnosis, Endpoint, Ipam, IpamState, Metrics, Owner, Problem,
    Report, Status, ThisPeer,
};
use weft_gossip::PeerName;
use weft_ipam::Allocator;

use crate::config::Settings;
use crate::containers::Containers;
use crate::containers::docker::DockerPlugin;
use crate::containers::index::NameIndex;
use crate::containers::names;
use crate::containers::snapshot::Snapshot;
use crate::peers::addresses::CLONE_REASON;
use crate::peers::network::{Network, status};
use crate::policy::{Denials, PolicyEngine};
use crate::reconcile::UpdateTracker;
use crate::routes::Routes;
use crate::vip::{PlanContext, VipController};
use counters::Observations;
use drops::ByContainer;

/// A read-only view of the control plane at one instant.
pub(crate) struct Overview<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) network: &'a Network,
    pub(crate) allocator: Option<&'a Allocator>,
    pub(crate) containers: &'a Containers,
    pub(crate) snapshot: &'a Snapshot,
    pub(crate) others: &'a weft_fastpath::SecondaryInterfaces,
    pub(crate) docker: &'a DockerPlugin,
    pub(crate) names: &'a NameIndex,
    pub(crate) policies: &'a PolicyEngine,
    pub(crate) denials: &'a Denials,
    pub(crate) vips: &'a VipController,
    pub(crate) routes: &'a Routes,
    pub(crate) updates: &'a UpdateTracker,
    pub(crate) observed: &'a Observations,
    /// Whether the last write of the state has failed.
    pub(crate) cannot_save: bool,
    /// Whether addresses of departed routers have taken too long to pass to the routers that
    /// inherit them.
    pub(crate) is_inheritance_overdue: bool,
    pub(crate) now: Instant,
}

impl Overview<'_> {
    /// Returns the document of `weft status`.
    pub(crate) fn status(&self) -> Status {
        let mesh = &self.network.mesh;
        let bridge_addresses = self.bridge_addresses();
        Status {
            version: self.settings.version.clone(),
            ready: self.is_ready(),
            peer: ThisPeer {
                name: self.settings.me.to_string(),
                nickname: self.settings.nickname.clone(),
                role: self.network.role(self.settings.me),
                incarnation: self.observed.incarnation,
                site: self.settings.site.clone(),
                gateway: self.settings.gateway,
                bridge_addresses: bridge_addresses.iter().map(ipnet::IpNet::addr).collect(),
                underlay_addresses: status::underlay_addresses(mesh.own_record()),
                snat_addresses: self.vips.snat_addresses(self.containers).collect(),
            },
            encryption: !mesh.psk().is_open(),
            rotating: mesh.psk().is_rotating(),
            targets: mesh.targets().iter().map(ToString::to_string).collect(),
            connections: status::connections(self.network, self.now),
            peers: status::peers(self.network, &self.observed.data, self.now),
            ipam: self.ipam_status(),
            attachments: self.attachment_list(),
            exposed: if self.containers.is_hidden() {
                Vec::new()
            } else {
                bridge_addresses
            },
            confined: self.containers.are_confined()
                || (self.containers.is_hidden() && !self.containers.host().outward),
            drops: drops::unintended(self.observed),
            container_drops: self.container_drops().list(),
            // The daemon adds it.
            flow_cache: None,
            bridge: self.settings.kernel.bridge.to_string(),
            mtu: Some(self.containers.mtu()),
            dns: self.answers_names().then_some(weft_api::DNS_ADDRESS),
            bad_links: status::bad_links(self.network),
            published: self.vips.published(&self.vip_context()),
            cluster_id: mesh.cluster_id().map(|id| id.to_string()),
            egress: self.vips.egress(self.network),
            routes: self.routes.list(),
            policies: self.policies.status(self.network),
            starting: self.starting_hosts(),
            problems: Diagnosis::new(self.health(), &self.settings.nickname).problems,
        }
    }

    /// Returns the problems of `weft status`; `None` while the router is starting.
    pub(crate) fn problems(&self) -> Option<Vec<Problem>> {
        let list = || Diagnosis::new(self.health(), &self.settings.nickname).problems;
        (!self.is_starting()).then(list)
    }

    /// Whether the DNS server is enabled and has not failed. It starts once the bridge is set up.
    pub(crate) fn answers_names(&self) -> bool {
        self.settings.kernel.dns && !matches!(self.observed.name_server, Some(Err(_)))
    }

    fn vip_context(&self) -> PlanContext<'_> {
        PlanContext {
            network: self.network,
            containers: self.containers,
            names: self.names,
            others: self.others,
        }
    }

    fn container_drops(&self) -> ByContainer {
        ByContainer::new(self.observed, self.containers, self.settings)
    }

    /// Returns a warning for each peer whose IPAM range or IPv6 prefix differs from this router's.
    fn mismatches(&self) -> Vec<Problem> {
        // Without a range there is no allocator, so the default is never shown.
        let ours = self.settings.range.unwrap_or_default();
        let ranges = self.allocator.into_iter().flat_map(Allocator::other_ranges);
        let ranges = ranges.map(|(peer, theirs)| {
            let name = self.network.nickname(peer);
            let text = format!("{name}: uses the range {theirs}, but this router uses {ours}");
            let remedy = format!(
                "give all routers the same {}",
                self.settings.host.setting("range")
            );
            Problem::warning(Code::SettingMismatch, name, text, remedy).about([peer])
        });
        ranges.chain(status::other_prefixes(self.network)).collect()
    }

    /// Returns the addresses of the host itself on the bridge.
    fn bridge_addresses(&self) -> Vec<ipnet::IpNet> {
        self.settings.with_ipv6(&self.containers.host().exposed)
    }

    /// Returns every MAC address in the container network, with the peer that owns it.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        let endpoints = self
            .network
            .all_endpoints()
            .map(|(peer, mac, endpoint)| Endpoint {
                mac: mac.to_string(),
                addresses: endpoint.addresses.iter().copied().collect(),
                peer: peer.to_string(),
                nickname: self.network.nickname(peer),
                names: names::published(&self.network.mesh, peer, mac),
                out_of_rotation: self
                    .names
                    .get(peer, mac)
                    .and_then(|listed| listed.out_of_rotation(peer, self.network)),
                private_network: self
                    .names
                    .get(peer, mac)
                    .and_then(|listed| listed.named.registration.private_network())
                    .map(str::to_owned),
            });
        endpoints.collect()
    }

    /// Returns all attachments, sorted by namespace and interface.
    fn attachment_list(&self) -> Vec<Attachment> {
        let mut list: Vec<_> = self
            .containers
            .iter()
            .map(|attachment| attachment.shown(self.settings))
            .collect();
        list.sort_by(|one, other| {
            (&one.netns, &one.interface).cmp(&(&other.netns, &other.interface))
        });
        list
    }

    /// Returns the IPAM section of the status.
    pub(crate) fn ipam_status(&self) -> Ipam {
        let Some(ipam) = self.allocator else {
            return Ipam {
                state: IpamState::Off,
                reason: None,
                range: None,
                owned: 0,
                used: 0,
                owners: Vec::new(),
                free: 0,
                unowned: 0,
                reserved: 0,
                duplicates: self.containers.duplicates().all(),
            };
        };

        let status = ipam.status();
        let (state, reason) = match (self.network.split_problem(), ipam.state()) {
            _ if self.network.mesh.is_refused_as_clone() => {
                (IpamState::Waiting, Some(CLONE_REASON.to_owned()))
            }
            (Some(split), _) => (
                IpamState::Split,
                Some(format!("{}: {}", split.message, split.remedy)),
            ),
            (None, weft_ipam::IpamState::Waiting(obstacle)) => {
                (IpamState::Waiting, Some(self.waiting_reason(&obstacle)))
            }
            (None, weft_ipam::IpamState::Ready) => (IpamState::Ready, None),
        };
        let owners = status
            .owners
            .iter()
            .map(|(name, addresses)| self.owner(*name, *addresses))
            .collect();
        Ipam {
            state,
            reason,
            range: self.settings.range,
            owned: status.owned,
            used: status.used,
            owners,
            free: status.free,
            unowned: status.unowned,
            reserved: ipam.reserved(),
            duplicates: self.containers.duplicates().all(),
        }
    }

    fn owner(&self, name: PeerName, addresses: u64) -> Owner {
        let reachable = name == self.settings.me || self.network.mesh.reaches(name);
        Owner {
            peer: name.to_string(),
            nickname: self.network.nickname(name),
            addresses,
            reachable,
        }
    }

    /// Returns the snapshot for `/metrics`. The daemon adds the CNI latencies and the detached
    /// containers.
    pub(crate) fn metrics(&self) -> Metrics {
        let mut counters = self.counter_list();
        counters.extend(counters::sleeve_traffic(&self.observed.data));
        let age = self
            .observed
            .last_contact
            .map(|at| self.now.saturating_duration_since(at));
        let last_contact_ms = age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        Metrics {
            status: self.status(),
            counters,
            last_contact_ms,
            cni: Vec::new(),
            detached: Vec::new(),
            policy_drops: drops::by_policies(self.observed),
            backends: self.vips.backend_counts(&self.vip_context()),
            is_docker_plugin_up: self.docker.is_up(self.containers, self.now),
        }
    }

    /// Returns the document of `weft report`, without the parts that the reconciler and the daemon
    /// add.
    pub(crate) fn report(&self) -> Report {
        Report {
            status: self.status(),
            configuration: self.observed.configuration.clone(),
            state: self.views(),
            counters: self.counter_list(),
            plan: Vec::new(),
            doctor: self.doctor(),
            log: Vec::new(),
        }
    }

    /// Returns the counters of all components.
    fn counter_list(&self) -> Vec<Counter> {
        let mut list = counters::all(self.network.mesh.counters(), self.observed);
        list.extend(self.denials.counters());
        list.extend(self.container_drops().counters());
        list.extend(counters::duplicates(self.containers.duplicates()));
        list.sort_by(|a, b| a.name.cmp(&b.name));
        list
    }

    /// Returns the internal state of the components, for `weft report`.
    fn views(&self) -> BTreeMap<String, serde_json::Value> {
        let mut datapaths = BTreeMap::new();
        for record in self.network.mesh.records() {
            if let Some(peer) = self.network.forwarding.datapaths.peer(record.name) {
                datapaths.insert(record.name.to_string(), peer.report());
            }
        }

        let mut views = BTreeMap::new();
        views.insert("datapaths".to_owned(), serde_json::json!(datapaths));
        views.insert("sleeve".to_owned(), serde_json::json!(self.observed.data));
        if let Some(ipam) = self.allocator {
            views.insert("ipam".to_owned(), serde_json::json!(ipam.snapshot()));
        }
        views
    }
}
