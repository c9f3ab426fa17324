//! Caches the addresses inside containers whose host veths have not changed recently.
//!
//! Every Docker start triggers a scan, which would otherwise dump the addresses of every container.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::{Addresses, InterfaceDiscovery, addresses};
use crate::error::Error;
use crate::link::io::observe::Observed;

/// How long after a change of its veths a runtime may still assign a container's addresses.
const SETTLING: Duration = Duration::from_secs(10);

/// What is known of each namespace, by its nsid.
pub(super) type Settled = BTreeMap<i32, Inside>;

/// What is known of one namespace.
#[derive(Debug)]
pub(super) struct Inside {
    /// The index of each host veth and of its other end, and whether it has carrier.
    veths: Vec<(u32, Option<u32>, bool)>,
    changed_at: Instant,
    /// The addresses, if they were read after [`SETTLING`].
    addresses: Option<Addresses>,
}

impl InterfaceDiscovery {
    /// Makes the next scan look into every container. Nothing notifies the host of an address that
    /// one adds later.
    pub fn forget_addresses(&mut self) {
        for inside in self.settled.values_mut() {
            inside.addresses = None;
        }
    }

    /// Returns the addresses in a namespace that has these host veths.
    pub(super) async fn addresses_inside(
        &mut self,
        host: &Observed,
        namespace: i32,
        veths: &[&String],
    ) -> Result<Addresses, Error> {
        let seen = veths.iter().map(|veth| host.seen[*veth]);
        let veths = Vec::from_iter(seen.map(|one| (one.index, one.below, one.carrier)));
        let known = self.settled.remove(&namespace);
        let mut inside = known.filter(|one| one.veths == veths).unwrap_or(Inside {
            veths,
            changed_at: Instant::now(),
            addresses: None,
        });
        let is_settled = inside.changed_at.elapsed() > SETTLING;
        let found = match inside.addresses.take() {
            Some(found) => found,
            None => addresses(&self.kernel, Some(namespace)).await?,
        };
        inside.addresses = is_settled.then(|| found.clone());
        self.settled.insert(namespace, inside);
        Ok(found)
    }
}
