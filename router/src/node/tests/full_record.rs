//! Tests of a host whose record is full: the newcomer pays, and never a running container.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::containers::entries::Container;

/// An entry that only takes room, with its ID.
struct Filler;

impl weft_gossip::schema::Schema for Filler {
    type Wire = ();

    fn to_wire(&self) {}

    fn from_wire((): ()) -> Result<Self, weft_gossip::schema::Unreadable> {
        Ok(Self)
    }
}

impl weft_gossip::RecordEntry for Filler {
    const KIND: u16 = 0x7000;
    type Id = String;
}

impl Bench {
    /// Attaches a container without letting time pass. Returns the error if it is refused.
    fn try_attach(&mut self, attach: Attach) -> Option<String> {
        let call = self.call(Request::Attach(attach));
        let refusal = self.drain().into_iter().find_map(|output| {
            let Output::Reply(_, Err(error)) = output else {
                return None;
            };
            Some(error.message)
        });
        if refusal.is_none() {
            let done = KernelReport::Attached(call, Ok(()));
            self.node.handle_kernel(done, self.now);
        }
        refusal
    }

    /// Returns the number of labels of each container in the record, by its id.
    fn published(&self) -> BTreeMap<String, usize> {
        let entries = &self.node.peers.network.mesh.own_record().entries;
        let containers = entries.readable::<Container>();
        containers
            .map(|(_, one)| (one.id.unwrap(), one.labels.len()))
            .collect()
    }
}

/// Returns a router that has its range, so that it attaches at once.
fn ready() -> Bench {
    let mut bench = Bench::new();
    bench.attached("first");
    bench
}

/// Returns labels of 132 bytes each.
fn labels(count: usize) -> weft_api::ContainerLabels {
    let label = |key| (format!("k{key:062}"), "v".repeat(63));
    (0..count).map(label).collect()
}

#[test]
fn no_container_loses_its_labels_to_another() {
    let mut random = StdRng::seed_from_u64(1);
    let mut bench = ready();
    let mut refusals = 0;
    for _ in 0..80 {
        let before = bench.published();
        let id = format!("c{}", random.random_range(0..24));
        let count = random.random_range(150..400);
        let was_attached = !bench.held(&id).is_empty();
        match random.random_range(0..8) {
            0 => {
                _ = bench.call(Request::Detach {
                    id: Some(id.clone()),
                    netns: String::new(),
                    netns_inode: None,
                })
            }
            1 => {
                _ = bench.call(Request::SetNames {
                    id: id.clone(),
                    names: vec![id.clone()],
                    labels: labels(count),
                    image_labels: BTreeSet::new(),
                })
            }
            _ => {
                let labels = labels(count);
                let refusal = bench.try_attach(Attach {
                    labels,
                    ..attach(&id)
                });
                if let Some(refusal) = refusal {
                    refusals += 1;
                    assert!(refusal.contains("fewer labels"), "{refusal}");
                    assert_eq!(bench.published(), before);
                } else {
                    // Only `SetNames` can have left a container out.
                    let may_be_left_out = was_attached && !before.contains_key(&id);
                    assert!(may_be_left_out || bench.published()[&id] == count);
                }
            }
        }
        bench.drain();

        let after = bench.published();
        for (other, count) in before.iter().filter(|(other, _)| **other != id) {
            assert_eq!(after.get(other), Some(count), "{other} after {id}");
        }
    }
    assert!(refusals > 10, "{refusals}");
}

#[test]
fn a_nearly_full_record_refuses_new_addresses_only() {
    let mut bench = ready();
    let filler = (0..920).map(|id| (format!("{id:01000}"), Filler));
    bench.node.peers.network.mesh.set_all(filler, bench.now);

    let refusal = bench.try_attach(attach("new")).unwrap();
    assert!(refusal.contains("as it can gossip"), "{refusal}");
    assert!(bench.held("new").is_empty());
    assert_eq!(bench.try_attach(attach("first")), None);
}
