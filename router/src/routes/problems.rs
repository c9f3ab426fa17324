//! Reports the subnets that are unreachable, ambiguous or refused.

use std::collections::BTreeSet;

use ipnet::IpNet;
use weft_api::{Code, Problem, Remedy};
use weft_fastpath::{NextHop, Reach};
use weft_gossip::PeerName;

use super::admission::Objection;
use super::{Announcer, Distance, Routes};
use crate::containers::Containers;
use crate::containers::attachments::Attachment;
use crate::peers::network::Network;

/// The most problems of each code that `weft status` reports.
const REPORT_LIMIT: usize = 10;
const REPAIR: &str = "check the cable and the address of that NIC, or add a route for the subnet";

impl Routes {
    pub(crate) fn problems(&self, network: &Network, containers: &Containers) -> Vec<Problem> {
        let known = || self.saved.known.iter();
        let unreachable =
            known().filter_map(|(subnet, last)| self.unreachable(*subnet, last, network));
        let conflicts = known().filter_map(|(subnet, used)| self.conflict(*subnet, used, network));
        let unrouted = containers
            .connected()
            .filter_map(|container| self.unrouted(container));

        let mut problems = Vec::new();
        problems.extend(unreachable.chain(unrouted).take(REPORT_LIMIT));
        problems.extend(conflicts.take(REPORT_LIMIT));
        for (peer, subnet, objection) in self.objections().into_iter().take(REPORT_LIMIT) {
            problems.push(self.refusal(peer, subnet, objection, network));
        }
        problems
    }

    /// Returns the announcements that are refused, and those of standby announcers that have no
    /// working route to the subnet. `unreachable` covers the announcer in use.
    fn objections(&self) -> Vec<(PeerName, IpNet, Objection)> {
        let mut objections = self.refused.clone();
        for (subnet, used) in &self.saved.known {
            for &peer in self.admitted.get(subnet).into_iter().flatten() {
                if peer != used.peer && self.reach(peer, subnet) == Some(Reach::CutOff) {
                    objections.push((peer, *subnet, Objection::CutOff));
                }
            }
        }
        // Those of this host come first, so that the report's limit cuts them off last.
        objections.sort_by_key(|(peer, ..)| *peer != self.settings.me);
        objections
    }

    fn unreachable(&self, subnet: IpNet, last: &Announcer, network: &Network) -> Option<Problem> {
        let Announcer {
            peer,
            nickname,
            site,
            ..
        } = last;
        let replace = format!("let a host of site {site} announce it");
        let (reason, remedy) = if !self.is_admitted(*peer, &subnet) {
            ("is gone, or no longer approved", replace)
        } else if Distance::to(*peer, network).is_down && self.starting_until.is_none() {
            ("does not answer", format!("start its router, or {replace}"))
        } else if self.reach(*peer, &subnet) == Some(Reach::CutOff) {
            (
                "has no working route there",
                format!("on {nickname}, {REPAIR}"),
            )
        } else if self.plan.routes.get(&subnet) == Some(&NextHop::Nowhere) {
            (
                "has no address on the bridge",
                format!("read `weft status` on {nickname}"),
            )
        } else {
            return None;
        };
        Some(Problem::warning(
            Code::RouteUnreachable,
            subnet,
            format!("the route to {subnet} drops its packets: its announcer {nickname} {reason}"),
            format!(
                "{remedy}; to send them unencrypted by the default route, run `weft route {subnet} \
                 {peer} --remove` on an admin"
            ),
        ))
    }

    /// Reports a container that has no default route because it was attached before the first
    /// subnet route. The router may be unable to enter its network namespace again to add one. A
    /// lost gateway is reported as a problem of its own.
    fn unrouted(&self, container: &Attachment) -> Option<Problem> {
        if self.plan.routes.is_empty()
            || !container.lacks_default_route()
            || container.has_lost_gateway
        {
            return None;
        }
        let name = container.name();
        let text = format!(
            "{name} has no default route through this host, so it cannot use the subnet routes"
        );
        let remedy = Remedy::new("attach it again; it keeps its addresses")
            .with(container.attach_command(&self.settings)?);
        Some(Problem::warning(Code::RouteUnreachable, name, text, remedy))
    }

    /// Reports a subnet that is in use in two sites.
    fn conflict(&self, subnet: IpNet, used: &Announcer, network: &Network) -> Option<Problem> {
        let mesh = &network.mesh;
        let mut others: BTreeSet<&str> = self
            .announcers(&subnet, mesh)
            .map(|record| record.site.as_str())
            .collect();
        let site = used.site.as_str();
        others.remove(site);
        let text = if let Some(other) = others.first() {
            format!(
                "the sites {site} and {other} both use {subnet}; this host routes it only to {site}"
            )
        } else if site != mesh.own_record().site {
            let neighbour = self
                .plan
                .neighbours
                .iter()
                .find(|address| subnet.contains(*address))?;
            format!("site {site} announces {subnet}, which covers {neighbour} in this site")
        } else {
            return None;
        };
        let remedy = "renumber one of the networks, or announce only the parts that differ in \
                      `routed-subnets`";
        Some(Problem::warning(Code::RouteConflict, subnet, text, remedy))
    }

    fn refusal(
        &self,
        peer: PeerName,
        subnet: IpNet,
        objection: Objection,
        network: &Network,
    ) -> Problem {
        let name = network.nickname(peer);
        let setting = if peer == self.settings.me {
            self.settings.host.setting("routed-subnets")
        } else {
            "the setting `routed-subnets`".to_owned()
        };
        let remedy = match objection {
            Objection::Unapproved | Objection::Withdrawn => {
                format!(
                    "if {name} should get the traffic for this subnet, run `weft route {subnet} \
                     {peer}` on an admin"
                )
            }
            Objection::CutOff => format!("on {name}, {REPAIR}"),
            Objection::OtherVersion => {
                format!(
                    "give containers such addresses, or remove the subnet from {setting} on {name}"
                )
            }
            Objection::TooWide
            | Objection::Special(_)
            | Objection::Range(_)
            | Objection::TooMany => {
                format!("list only the subnets of the machines themselves in {setting} on {name}")
            }
        };
        let text = format!("{subnet} is not routed through {name}: {objection}");
        Problem::warning(Code::RouteRefused, subnet, text, remedy)
    }
}
