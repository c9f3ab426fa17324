//! The used parts of the IPv4 range, for the kernel's leak filter.
//!
//! Addresses are rounded up to a *block*, a /24, so that most containers come and go without a
//! change. A block with an external lease is not rounded, because another interface may lead there.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use ipnet::Ipv4Net;
use weft_ipam::arbiter::Arbiter;

/// The prefixes that cover the addresses of all containers and bridges.
#[derive(Debug, Default)]
pub(crate) struct UsedPrefixes {
    pub(crate) all: Arc<BTreeSet<Ipv4Net>>,
    /// The prefixes of the previous run, which stay until gossip has caught up.
    inherited: BTreeSet<Ipv4Net>,
    /// Whether `all` has changed since this was last reset.
    pub(crate) has_changed: bool,
}

impl UsedPrefixes {
    /// Adds the prefixes that the previous run has saved.
    pub(crate) fn inherit(&mut self, saved: BTreeSet<Ipv4Net>) {
        Arc::make_mut(&mut self.all).extend(&saved);
        self.inherited = saved;
    }

    /// Recomputes the blocks of the addresses whose leases have `changed`.
    pub(super) fn update(
        &mut self,
        changed: &BTreeSet<Ipv4Addr>,
        arbiter: &Arbiter,
        has_caught_up: bool,
    ) {
        let mut blocks: BTreeSet<_> = changed.iter().copied().map(block_of).collect();
        if has_caught_up {
            let expired = std::mem::take(&mut self.inherited);
            blocks.extend(expired.iter().map(|prefix| block_of(prefix.addr())));
        }
        for block in blocks {
            let within = block..=Ipv4Net::from(block.broadcast());
            let mut wanted = arbiter.attached_in(block);
            wanted.extend(self.inherited.range(within.clone()));
            if self.all.range(within.clone()).ne(&wanted) {
                let all = Arc::make_mut(&mut self.all);
                all.extract_if(within, |_| true).for_each(drop);
                all.extend(wanted);
                self.has_changed = true;
            }
        }
    }
}

fn block_of(address: Ipv4Addr) -> Ipv4Net {
    Ipv4Net::new_assert(address, 24).trunc()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use weft_gossip::PeerName;
    use weft_ipam::arbiter::{Lease, Lessee, Presence, Timestamp};

    use super::*;

    /// The first, the second and the last address of three blocks.
    fn address(number: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 32, number / 3, [0, 1, 255][usize::from(number % 3)])
    }

    fn lease(is_attached: bool) -> Lease {
        Lease {
            since: Timestamp(0),
            lessee: if is_attached {
                Lessee::Container
            } else {
                Lessee::External(None)
            },
            has_yielded: false,
        }
    }

    proptest! {
        #[test]
        fn containers_are_covered_and_external_leases_and_unused_blocks_are_not(
            updates in vec((0_u64..3, btree_map(0_u8..9, any::<bool>(), 0..4)), 1..20),
        ) {
            let mut arbiter = Arbiter::default();
            let mut used = UsedPrefixes::default();
            let mut records = BTreeMap::new();
            for (peer, listed) in updates {
                let leases = listed.iter().map(|(at, kind)| (address(*at), lease(*kind)));
                arbiter.set(PeerName::from_u64(peer), Presence::Reachable, leases.collect());
                records.insert(peer, listed);
                let before = Arc::clone(&used.all);
                used.update(&arbiter.take_changed(), &arbiter, true);
                prop_assert_eq!(std::mem::take(&mut used.has_changed), before != used.all);

                let leases = Vec::from_iter(records.values().flatten());
                for number in 0..9 {
                    let is_covered = used.all.iter().any(|net| net.contains(&address(number)));
                    let is_unused = leases.iter().all(|(other, _)| *other / 3 != number / 3);
                    if leases.contains(&(&number, &true)) {
                        prop_assert!(is_covered);
                    } else if is_unused || leases.contains(&(&number, &false)) {
                        prop_assert!(!is_covered);
                    }
                }
            }
        }
    }

    #[test]
    fn a_saved_prefix_stays_until_gossip_has_caught_up() {
        let mut used = UsedPrefixes::default();
        used.inherit([block_of(address(1)), address(4).into()].into());
        used.update(&[1, 4].map(address).into(), &Arbiter::default(), false);
        assert_eq!(used.all.len(), 2);
        used.update(&BTreeSet::new(), &Arbiter::default(), true);
        assert!(used.all.is_empty());
    }
}
