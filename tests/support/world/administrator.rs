//! The administrator of a cluster with a CA, who looks after it every few seconds.

use std::time::Duration;

use rand::RngExt as _;
use weft_api::{Request, Token};
use weft_gossip::{ClusterEntry, Membership, PeerName};

use super::World;
use super::events::HostId;
use super::workload::Operation;

/// The time between two rounds, in milliseconds.
const PAUSE: std::ops::Range<u64> = 500..4_000;

impl World {
    /// Runs one round, and schedules the next.
    pub(super) fn administer(&mut self) {
        if self.hosts[0].launch.features.has_ca {
            self.check_strangers();
            self.authorize();
        }
        let pause = Duration::from_millis(self.rng.random_range(PAUSE));
        self.network.after(pause, Self::administer);
    }

    /// Checks that no router has the record of a peer for which the CA has signed nothing.
    fn check_strangers(&mut self) {
        let strangers =
            self.hosts.iter().map(|host| host.name).filter(|name| !self.authorized.contains(name));
        for stranger in strangers.collect::<Vec<PeerName>>() {
            let knows = |host: &HostId| {
                let host = &self.hosts[*host];
                let status = host.router.as_ref().map(|router| router.node.status(host.time()));
                status.is_some_and(|status| status.peers.iter().any(|peer| peer.name == stranger.to_string()))
            };
            if let Some(host) = (0..self.hosts.len()).find(knows) {
                self.check(Err(format!("host{host} has admitted {stranger}, which is not authorized")));
            }
        }
    }

    /// Submits most of the missing authorizations to a member, or to host 0 if there has never been one.
    fn authorize(&mut self) {
        let entries = |host: HostId| {
            let entries = self.hosts[host].router.as_ref()?.node.state().cluster_entries;
            let keys = entries.iter().filter_map(ClusterEntry::read::<Membership>).map(|(key, _)| key);
            Some((host, keys.map(|key| PeerName::of_key(&key)).collect::<Vec<_>>()))
        };
        let is_member = |(host, admitted): &(HostId, Vec<PeerName>)| {
            !admitted.is_empty() || (*host == 0 && self.faults.replaced == 0)
        };
        let Some((member, admitted)) = (0..self.hosts.len()).filter_map(entries).find(is_member) else {
            return;
        };
        let router = self.hosts[member].router.as_ref();
        let Some(cluster) = router.and_then(|router| router.node.state().launch.cluster_id) else {
            // The first signature founds the cluster.
            return self.run_operation(Operation::SendRequest(
                member,
                Request::PrepareSignature { authorizes: true },
            ));
        };
        for host in 0..self.hosts.len() {
            let name = self.hosts[host].name;
            if admitted.contains(&name) || (host != member && self.rng.random_ratio(1, 4)) {
                continue;
            }
            let ca = self.hosts[host].launch.ca();
            let entry = Membership::Authorized.of(self.hosts[host].identity.signing_key(), &ca, cluster);
            let entry = Token::ClusterEntry.write(&entry.encode());
            self.authorized.insert(name);
            self.run_operation(Operation::SendRequest(
                member,
                Request::SetClusterEntries { entries: vec![entry] },
            ));
        }
    }
}
