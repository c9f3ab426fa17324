//! Other sites: keeps the paths to their hosts on good links, and tells which links are bad and which sites are cut off.

use std::collections::BTreeMap;
use std::time::Instant;

use weft_api::{BadLink, DoctorLine};
use weft_gossip::{PeerName, Record};

use super::Network;
use crate::carrier::BadLinks;
use crate::dataplane::{self, Command};
use crate::facts::LinkQuality;
use crate::node::Output;
use crate::sleeve::path::PathState;

impl Network {
    /// Takes an event of the data half. A gateway publishes what that has measured of its links to other sites.
    pub(in crate::node) fn handle_data(&mut self, event: &dataplane::Event, now: Instant) {
        self.carriers.handle_data(event, now);
        let dataplane::Event::Path { peer, path, state: PathState::Up { rtt, loss, .. } } = event else {
            return;
        };
        if !path.is_straight() || !self.is_elsewhere(*peer) {
            return;
        }
        let quality = self.own_links.entry(*peer).or_default().follow(*rtt, *loss, now);
        if self.mesh.facts(self.settings.me).and_then(|facts| facts.get(peer)) != Some(quality) {
            self.mesh.set(peer, Some(&quality), now);
            self.judge_links(now);
        }
    }

    /// Whether a peer is in another site.
    pub(in crate::node) fn is_elsewhere(&self, peer: PeerName) -> bool {
        self.mesh.record(peer).is_some_and(|record| record.site != self.settings.site)
    }

    /// Paths to other sites have few heartbeats, so they are tried at once when the mesh loses a peer there, or finds it again.
    pub(super) fn reachability_changed(&mut self, peer: PeerName, now: Instant) {
        if self.mesh.record(peer).is_some_and(|record| record.gateway.is_some()) {
            self.judge_links(now);
        }
        if self.is_elsewhere(peer) && self.mesh.reaches(peer) {
            self.carriers.handle_return(peer, now);
            self.handshakes.hurry(peer, now);
        } else if self.is_elsewhere(peer) {
            self.outputs.push_back(Output::Data(Command::Ask { peer }));
        }
        self.news.peers.insert(peer);
    }

    /// Forgets the links of a peer that was removed.
    pub(super) fn forget_links(&mut self, peer: PeerName, now: Instant) {
        if self.own_links.remove(&peer).is_some() {
            self.mesh.set::<LinkQuality>(&peer, None, now);
        }
        self.judge_links(now);
    }

    /// Finds out which links are bad. If that has changed, the paths to all other sites are chosen anew.
    pub(super) fn judge_links(&mut self, now: Instant) {
        let bad_links = BadLinks::of(&self.mesh, &self.settings.site);
        if bad_links == self.bad_links {
            return;
        }
        self.bad_links = bad_links;
        let elsewhere = self.mesh.records().filter(|record| record.site != self.settings.site);
        for peer in elsewhere.map(|record| record.name).collect::<Vec<_>>() {
            self.find_paths(peer, now);
        }
    }

    /// Returns the bad links of this site, each with its gateway here and its gateway there.
    fn bad_links_here(&self) -> impl Iterator<Item = (PeerName, &Record, LinkQuality)> {
        let both_ways = self
            .bad_links
            .iter()
            .flat_map(|([one, two], quality)| [(one, two, quality), (two, one, quality)]);
        let from_here = both_ways.filter(|(here, ..)| !self.is_elsewhere(*here));
        from_here.filter_map(|(here, there, quality)| Some((here, self.mesh.record(there)?, quality)))
    }

    /// Returns the bad links of this site for the status.
    pub(in crate::node) fn bad_links(&self) -> Vec<BadLink> {
        let links = self.bad_links_here().map(|(here, there, quality)| BadLink {
            from: self.nickname(here),
            to: there.nickname.clone(),
            site: there.site.clone(),
            rtt_us: u64::from(quality.round_trip) * 1000,
            loss: f64::from(quality.loss) / 100.0,
        });
        links.collect()
    }

    /// Returns a warning for each bad link of this site.
    pub(super) fn link_lines(&self) -> impl Iterator<Item = DoctorLine> {
        self.bad_links_here().map(|(here, there, quality)| {
            let finding = match quality.loss {
                0 => format!("is much slower than another one: a round trip takes {} ms", quality.round_trip),
                loss => format!("loses about {loss} % of all round trips"),
            };
            let text = format!(
                "the link from {} to {} in site {} {finding}",
                self.nickname(here),
                there.nickname,
                there.site
            );
            let advice =
                "check the uplinks of both gateways; frames take a better link meanwhile, if there is one";
            DoctorLine::warning("link", text, advice).about([here, there.name])
        })
    }

    /// Returns the other sites in which no router answers, with their routers. These most likely run, behind a link that is cut.
    pub(in crate::node) fn cut_off_sites(&self) -> BTreeMap<&str, Vec<&Record>> {
        let mut sites: BTreeMap<&str, Vec<&Record>> = BTreeMap::new();
        for record in self.mesh.records().filter(|record| record.site != self.settings.site) {
            sites.entry(&record.site).or_default().push(record);
        }
        sites.retain(|_, routers| routers.iter().all(|router| !self.mesh.reaches(router.name)));
        sites
    }
}
