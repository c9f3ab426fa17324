//! Checks that frames between sites take a short path, by the true latencies of the links.

use std::time::Duration;

use weft_api::ConnectionState;

use super::World;
use super::events::HostId;
use super::paths::{Traffic, pairs};

/// How long a link may stay expensive after its last fault, in seconds.
const SETTLING: u32 = 60;
/// A path may take twice as long as the shortest, plus this. Published costs lag by a quarter
/// either way, and costs within a quarter are ties.
const MARGIN: Duration = Duration::from_millis(30);

impl World {
    /// Advances time until no router takes a needless detour.
    pub(super) fn await_short_paths(&mut self) -> Result<(), String> {
        // Routers cannot know every path that is blocked for good, so they may settle for a longer
        // one.
        let is_blocked = |(from, to)| !self.network.paths.passes(from, to, Traffic::Sleeve);
        if self.sites.all.len() == 1 || pairs(self.hosts.len()).any(is_blocked) {
            return Ok(());
        }
        for _ in 0..SETTLING {
            if self.detour().is_none() {
                return Ok(());
            }
            self.run_for(Duration::from_secs(1))?;
        }
        self.detour().map_or(Ok(()), Err)
    }

    /// Describes a path in use that is much longer than another.
    fn detour(&self) -> Option<String> {
        let number = |name: &String| {
            self.hosts
                .iter()
                .position(|host| host.name.to_string() == *name)
        };
        let mut links = Vec::new();
        let mut used = Vec::new();
        for (from, host) in self.hosts.iter().enumerate() {
            let status = host.router.as_ref()?.node.status(host.time());
            let sessions = status
                .connections
                .iter()
                .filter(|one| one.state == ConnectionState::Established);
            links.extend(sessions.filter_map(|one| Some((from, number(one.peer.as_ref()?)?))));
            for peer in &status.peers {
                let Some(to) = number(&peer.name) else {
                    continue;
                };
                let relays = peer.path.iter().filter_map(number);
                used.push((
                    from,
                    to,
                    [from]
                        .into_iter()
                        .chain(relays)
                        .chain([to])
                        .collect::<Vec<_>>(),
                ));
            }
        }
        links.retain(|link| self.network.paths.usual(*link).lost == 0);
        used.into_iter().find_map(|(from, to, hops)| {
            let taken: Duration = hops
                .windows(2)
                .map(|hop| self.distance((hop[0], hop[1])))
                .sum();
            let shortest = self.shortest(from, to, &links, weft_sleeve::path::MAX_RELAYS)?;
            (taken > 2 * shortest + MARGIN).then(|| {
                format!(
                    "without any fault, {hops:?} takes {taken:?}, and another path {shortest:?}"
                )
            })
        })
    }

    /// Returns the lowest latency through at most this many gateways, by trying every path.
    fn shortest(
        &self,
        from: HostId,
        to: HostId,
        links: &[(HostId, HostId)],
        relays: usize,
    ) -> Option<Duration> {
        let through = |link: &(HostId, HostId)| match link.1 {
            next if next == to => Some(self.distance(*link)),
            next if relays > 0 && self.sites.is_gateway(next) => {
                Some(self.distance(*link) + self.shortest(next, to, links, relays - 1)?)
            }
            _ => None,
        };
        links
            .iter()
            .filter(|(start, _)| *start == from)
            .filter_map(through)
            .min()
    }

    /// Returns the one-way latency of a hop between sites. A hop within a site is free.
    fn distance(&self, (from, to): (HostId, HostId)) -> Duration {
        if self.sites.are_apart(from, to) {
            self.network.paths.latency((from, to))
        } else {
            Duration::ZERO
        }
    }
}
