//! Remembers the refusals between routers of different clusters or sites, so that both sides can
//! report them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::error::Refusal;

/// How long a refusal is reported. The refused router dials again within 5 s, and a dial can take
/// as long again.
const LIFETIME: Duration = Duration::from_secs(15);
/// The maximum number of refusals that are remembered. They serve only for diagnosis, so further
/// ones are dropped.
const LIMIT: usize = 8;

/// The latest refusal for each remote address, and when it expires.
#[derive(Debug, Default)]
pub(crate) struct Refusals(BTreeMap<IpAddr, (Refusal, Instant)>);

impl Refusals {
    pub(super) fn insert(&mut self, remote: IpAddr, refusal: Refusal, now: Instant) {
        let remote = remote.to_canonical();
        if self.0.len() < LIMIT || self.0.contains_key(&remote) {
            self.0.insert(remote, (refusal, now + LIFETIME));
        }
    }

    /// Forgets the refusal of a host that has now been accepted.
    pub(super) fn remove(&mut self, remote: IpAddr) {
        self.0.remove(&remote.to_canonical());
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (IpAddr, &Refusal)> {
        self.0
            .iter()
            .map(|(remote, (refusal, _))| (*remote, refusal))
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.0.values().map(|(_, until)| *until).min()
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.0.retain(|_, (_, until)| now < *until);
    }
}
