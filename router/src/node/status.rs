//! Builds the documents of `weft status`, `weft report` and `/metrics`.

use std::collections::BTreeMap;
use std::time::Instant;

use weft_api::{
    Attachment, AttachmentState, Counter, Endpoint, Ipam, IpamState, Metrics, Owner, Report, Response,
    Severity, Status, ThisPeer,
};
use weft_fastpath::Part;
use weft_gossip::{PeerName, Psk};

use super::{CallId, Inspection, Node, Output, attachments, counters};
use crate::dataplane::Command;
use crate::ipam;

/// What to do when this router is connected to another cluster.
pub(crate) const SPLIT_ADVICE: &str = "run `weft reset` on every host of one of the two, and launch those again with a host of the other as their peer";

/// Which document a call gets when the counters of the data half have arrived.
#[derive(Clone, Copy, Debug)]
pub(super) enum CountersUse {
    Report,
    Metrics,
}

/// Says why routers without a secret can join.
pub(crate) fn without_secret(psk: &Psk) -> &'static str {
    match psk.is_changing() {
        true => "the secret still has a line 'none'",
        false => "no secret is set",
    }
}

impl Node {
    /// Returns the document of `weft status`.
    #[must_use]
    pub fn status(&self, now: Instant) -> Status {
        Status {
            version: self.settings.version.clone(),
            ready: self.is_ready(),
            peer: ThisPeer {
                name: self.settings.me.to_string(),
                nickname: self.settings.nickname.clone(),
                incarnation: self.incarnation,
                site: self.settings.site.clone(),
                gateway: self.settings.gateway,
            },
            encryption: !self.settings.psk.is_open(),
            targets: self.network.mesh.targets().iter().map(ToString::to_string).collect(),
            connections: self.network.connections(now),
            peers: self.network.peers(&self.counters, now),
            ipam: self.ipam_status(),
            attachments: self.attachment_list(),
            exposed: self.exposed(),
            drops: self.drops(),
            warnings: self.warnings(),
            bridge: self.settings.kernel.bridge.to_string(),
            dns: self.answers_names().then(|| weft_api::DNS_ADDRESS.to_string()),
            bad_links: self.network.bad_links(),
            problems: self
                .doctor(now)
                .into_iter()
                .filter(|line| line.severity >= Severity::Warning)
                .collect(),
        }
    }

    /// Whether the bridge is set up and addresses can be given out.
    pub(super) fn is_ready(&self) -> bool {
        let has_addresses = |ipam: &ipam::Allocator| {
            matches!(ipam.status().state, ipam::IpamState::Ready | ipam::IpamState::Off)
        };
        matches!(self.wishes.check(Part::Bridge), Some(Ok(())))
            && self.addresses.allocator.as_ref().is_none_or(has_addresses)
    }

    /// Whether containers can ask this router for names; it begins with that when the bridge is set up.
    fn answers_names(&self) -> bool {
        self.settings.kernel.dns && !matches!(self.name_server, Some(Err(_)))
    }

    /// Returns the dropped frames by reason: those of the data half with the names that its counters have, and those that network
    /// policies have dropped.
    fn drops(&self) -> BTreeMap<String, u64> {
        let counted = serde_json::to_value(&self.counters.drops).and_then(serde_json::from_value);
        let mut drops: BTreeMap<String, u64> = counted.unwrap_or_default();
        drops.extend(self.policies.dropped().iter().map(|(reason, count)| (reason.clone(), *count)));
        drops
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.settings.psk.is_open() {
            let reason = without_secret(&self.settings.psk);
            warnings.push(format!("{reason}: anyone can join the mesh, and frames travel unencrypted"));
        }
        warnings.extend(self.network.flapping().map(|mac| {
            format!("{mac} is announced by this host and by another one in turn: does a container run twice?")
        }));
        if let Some(Err(error)) = self.wishes.check(Part::Bridge) {
            warnings.push(format!("the bridge cannot be set up: {error}"));
        }
        warnings.extend(self.faults());
        if let Some(Err(error)) = &self.name_server {
            warnings.push(format!("containers cannot ask for names: {error}"));
        }
        if self.durability.is_failing() {
            warnings.push("the state cannot be written: new containers and addresses are refused".to_owned());
        }
        warnings
    }

    /// Returns the peers whose messages about addresses could not be used, and those that use another IPv6 prefix.
    pub(super) fn faults(&self) -> Vec<String> {
        let faults = self.addresses.allocator.iter().flat_map(|ipam| ipam.status().faults);
        let faults = faults.filter(|(peer, _)| self.network.mesh.record(*peer).is_some()); // Others have left.
        let faults = faults.map(|(peer, reason)| format!("{}: {reason}", self.network.nickname(peer)));
        faults.chain(self.network.other_prefixes()).collect()
    }

    /// Returns the addresses of the host itself on the bridge.
    fn exposed(&self) -> Vec<String> {
        let exposed = self.containers.exposed().map(|exposed| self.settings.with_ipv6(&exposed.addresses));
        exposed.iter().flatten().map(ToString::to_string).collect()
    }

    /// Returns every MAC address of the container network and where it is.
    pub(super) fn endpoint_list(&self) -> Vec<Endpoint> {
        let endpoints = self.network.all_endpoints().map(|(peer, mac, endpoint)| Endpoint {
            mac: mac.to_string(),
            addresses: endpoint.addresses.iter().map(ToString::to_string).collect(),
            peer: peer.to_string(),
            nickname: self.network.nickname(peer),
            names: super::names::published(&self.network.mesh, peer, mac),
        });
        endpoints.collect()
    }

    /// All attachments, in the order in which people look for them.
    fn attachment_list(&self) -> Vec<Attachment> {
        let mut list: Vec<_> = self.containers.iter().map(|attachment| self.attachment(attachment)).collect();
        list.sort_by(|one, other| (&one.netns, &one.interface).cmp(&(&other.netns, &other.interface)));
        list
    }

    pub(super) fn attachment(&self, attachment: &attachments::Attachment) -> Attachment {
        let conflict = !attachment.conflicts.is_empty();
        Attachment {
            id: attachment.key.id.clone(),
            netns: attachment.netns.clone(),
            interface: attachment.key.ifname.clone(),
            mac: attachment.mac.to_string(),
            addresses: self
                .settings
                .with_ipv6(&attachment.addresses)
                .iter()
                .map(ToString::to_string)
                .collect(),
            state: if conflict { AttachmentState::Conflict } else { AttachmentState::Ok },
            locked: attachment.wiring.locked,
            default_route: attachment.wiring.default_route
                && !self.containers.pods().links.contains_key(&attachment.key),
            pod: self.containers.pod_name(&attachment.key),
            names: self.names.own(attachment.mac),
        }
    }

    /// Returns the part of the status about addresses.
    pub(super) fn ipam_status(&self) -> Ipam {
        let Some(ipam) = &self.addresses.allocator else {
            return Ipam {
                state: IpamState::Off,
                reason: None,
                range: None,
                owned: 0,
                used: 0,
                owners: Vec::new(),
                free: 0,
            };
        };
        let status = ipam.status();
        let (state, reason) = match status.state {
            ipam::IpamState::Off => (IpamState::Off, None),
            ipam::IpamState::Waiting(reason) => {
                (IpamState::Waiting, Some(self.network.waiting_reason(reason)))
            }
            ipam::IpamState::Ready => (IpamState::Ready, None),
            ipam::IpamState::Split(peers) => {
                (IpamState::Split, Some(format!("{}: {SPLIT_ADVICE}", self.split_text(&peers))))
            }
        };
        let owners = status.owners.iter().map(|(name, addresses)| self.owner(*name, *addresses)).collect();
        Ipam {
            state,
            reason,
            range: Some(status.range.to_string()),
            owned: status.owned,
            used: status.used,
            owners,
            free: status.free,
        }
    }

    pub(super) fn split_text(&self, peers: &[PeerName]) -> String {
        let names: Vec<String> = peers.iter().map(|peer| self.network.nickname(*peer)).collect();
        let belong = if names.len() == 1 { "belongs" } else { "belong" };
        format!("{} {belong} to another cluster; the two cannot be joined", names.join(", "))
    }

    fn owner(&self, name: PeerName, addresses: u64) -> Owner {
        let reachable = name == self.settings.me || self.network.mesh.reaches(name);
        Owner { peer: name.to_string(), nickname: self.network.nickname(name), addresses, reachable }
    }

    /// Requests the counters of the data half. The call is answered when they arrive.
    pub(super) fn request_counters(&mut self, call: CallId, counting: CountersUse) {
        self.counting.push((call, counting));
        self.outputs.push_back(Output::Data(Command::Counters));
    }

    /// Answers the calls that waited for the counters of the data half.
    pub(super) fn answer_with_counters(&mut self, now: Instant) {
        for (call, counting) in std::mem::take(&mut self.counting) {
            let (status, mut counters) = (self.status(now), self.counter_list());
            match counting {
                CountersUse::Metrics => {
                    // The number of peers that ever were has no limit, and a scraper keeps every name.
                    counters.retain(|counter| !counter.name.starts_with("data_sessions"));
                    counters.extend(counters::sleeve(&self.counters));
                    let age = self.counted.last_contact.map(|at| now.saturating_duration_since(at));
                    let last_contact_ms = age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
                    let metrics = Box::new(Metrics {
                        status,
                        counters,
                        last_contact_ms,
                        cni: Vec::new(),
                        detached: Vec::new(),
                    });
                    self.outputs.push_back(Output::Reply(call, Ok(Response::Metrics(metrics))));
                }
                CountersUse::Report => {
                    let report = Report {
                        status,
                        configuration: self.settings.described.clone(),
                        state: self.views(),
                        counters,
                        plan: Vec::new(),
                        doctor: self.doctor(now),
                        log: Vec::new(),
                    };
                    self.outputs.push_back(Output::Inspect(call, Inspection::Report(Box::new(report))));
                }
            }
        }
    }

    /// Returns the counters of all parts.
    fn counter_list(&self) -> Vec<Counter> {
        let (mut list, none) = (Vec::new(), BTreeMap::new());
        counters::list("data", &serde_json::json!(self.counters), &none, &mut list);
        counters::list("mesh", &serde_json::json!(self.network.mesh.counters()), &none, &mut list);
        counters::list("node", &serde_json::json!(self.counted), &none, &mut list);
        list.sort_by(|a, b| a.name.cmp(&b.name));
        list
    }

    /// Returns the internal state of the parts, for a bug report.
    fn views(&self) -> BTreeMap<String, serde_json::Value> {
        let known = self
            .network
            .mesh
            .records()
            .filter_map(|record| Some((record.name, self.network.carriers.peer(record.name)?)));
        let carriers: BTreeMap<String, serde_json::Value> =
            known.map(|(name, peer)| (name.to_string(), peer.report())).collect();
        let mut views = BTreeMap::new();
        views.insert("carriers".to_owned(), serde_json::json!(carriers));
        if let Some(ipam) = &self.addresses.allocator {
            let allocations: Vec<String> =
                ipam.allocations().map(|(id, address)| format!("{address} {id}")).collect();
            views.insert("ipam".to_owned(), serde_json::json!(ipam.snapshot()));
            views.insert("allocations".to_owned(), serde_json::json!(allocations));
        }
        views
    }
}
