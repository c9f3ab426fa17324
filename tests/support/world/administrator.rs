//! The administrator of a cluster with members, who gets a token from any admin for each new host.
//!
//! A router may run long before it has its token. It can then complete a handshake, and must still
//! be refused.

use std::time::Duration;

use rand::RngExt as _;
use weft_api::{Code, IssuedToken, Request, Role};
use weft_gossip::PeerName;

use super::World;
use super::events::HostId;
use super::workload::Operation;

/// The time between two checks for strangers, in milliseconds.
const PAUSE: std::ops::Range<u64> = 500..4_000;
/// The default of `weft token`, in milliseconds.
const TTL: u64 = 3_600_000;

impl World {
    /// Checks that no router has the record of a member without a token, and schedules the next
    /// check.
    pub(super) fn check_strangers(&mut self) {
        let members = self
            .hosts
            .iter()
            .filter(|host| host.launch.features.is_member);
        let strangers = members
            .map(|host| host.name)
            .filter(|name| !self.invited.contains(name));
        for stranger in strangers.collect::<Vec<PeerName>>() {
            let knows = |host: &HostId| {
                let host = &self.hosts[*host];
                let status = host
                    .router
                    .as_ref()
                    .map(|router| router.node.status(host.time()));
                status.is_some_and(|status| {
                    status
                        .peers
                        .iter()
                        .any(|peer| peer.name == stranger.to_string())
                })
            };
            if let Some(host) = (0..self.hosts.len()).find(knows) {
                self.check(Err(format!(
                    "host{host} has admitted {stranger}, which has no token"
                )));
            }
        }
        let pause = Duration::from_millis(self.rng.random_range(PAUSE));
        self.network.after(pause, Self::check_strangers);
    }

    /// Makes a new host join. Host 0 needs no token: it founds the cluster, or is rebuilt with the
    /// secret's backup.
    pub(super) fn invite(&mut self, host: HostId) {
        if self.hosts[host].launch.features.has_members && host != 0 {
            self.repeat(Operation::IssueToken {
                host,
                name: self.hosts[host].name,
            });
        }
    }

    pub(super) fn draw_admin(&mut self) -> HostId {
        let admins: Vec<HostId> = (0..self.hosts.len())
            .filter(|host| !self.hosts[*host].launch.features.is_member)
            .collect();
        admins[self.rng.random_range(0..admins.len())]
    }

    /// Returns the request of `weft token` for this host.
    pub(super) fn token_request(&mut self, host: HostId) -> Request {
        let admin = !self.hosts[host].launch.features.is_member;
        Request::TokenIssue {
            ttl_ms: TTL,
            reusable: self.rng.random_ratio(1, 4),
            admin,
        }
    }

    pub(super) fn token_issued(&mut self, host: HostId, name: PeerName, token: IssuedToken) {
        self.invited.insert(name);
        self.run_operation(Operation::Join {
            host,
            name,
            keys: token.keys,
        });
    }

    /// Checks that no membership still depends on a token, and that all routers know every role.
    pub(super) fn check_members(&self) -> Result<(), String> {
        for (at, host) in self.hosts.iter().enumerate() {
            let Some(router) = &host.router else { continue };
            let status = router.node.status(host.time());
            let codes = [
                Code::AuthorizationPending,
                Code::NotAuthorized,
                Code::NoAdmin,
                Code::EntriesUnsigned,
            ];
            if let Some(problem) = status
                .problems
                .iter()
                .find(|problem| codes.contains(&problem.code))
            {
                return Err(format!("without any fault, host{at} reports {problem:?}"));
            }
            for peer in status.peers {
                let other = self
                    .hosts
                    .iter()
                    .find(|other| other.name.to_string() == peer.name);
                if other.is_some_and(|other| {
                    other.launch.features.is_member != (peer.role == Role::Member)
                }) {
                    return Err(format!("host{at} has the wrong role of {peer:?}"));
                }
            }
        }
        Ok(())
    }
}
