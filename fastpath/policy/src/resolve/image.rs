//! Lets the labels of an image isolate its container, but grant it nothing.
//!
//! Whoever builds an image chooses its labels. A container is therefore in a group only if the
//! selector matches it both with and without them. That alone would free the container from a
//! policy that selects it in one of the two ways only. So if no other policy isolates it in a
//! direction, it gets that policy's rules, which can then only narrow what it may do.

use std::collections::BTreeSet;

use serde::Deserialize as _;

use super::{NetworkPolicy, Reader, Resolver};
use crate::model::{Direction, Policy, Tier};
use crate::object::Object;
use crate::selector::Selector;

/// A policy, and the containers that it selects in only one way.
struct Doubt<'o> {
    object: &'o Object,
    spec: NetworkPolicy,
    selector: Selector,
    with_image: BTreeSet<u32>,
    without_image: BTreeSet<u32>,
}

impl Resolver<'_> {
    /// Adds the policies that only an image's labels apply or evade. `objects` are those of one
    /// namespace, and their resolved policies begin at index `first` of the output.
    pub(super) fn isolate_by_image(&mut self, objects: &[&Object], first: usize) {
        if !self.groups.has_image_labels() {
            return;
        }
        let doubts = Vec::from_iter(objects.iter().filter_map(|object| self.doubt(object)));
        for direction in Direction::ALL {
            let policies = self.output.policies[first..].iter();
            let isolated: BTreeSet<u32> = policies
                .filter(|policy| policy.rules(direction).is_some())
                .flat_map(|policy| &self.groups.all[policy.selects].members)
                .copied()
                .collect();
            let doubts = doubts.iter().filter(|doubt| doubt.spec.isolates(direction));
            // Without its image's labels these would be isolated, so those must add no rules.
            let evading: BTreeSet<u32> = doubts
                .clone()
                .flat_map(|doubt| &doubt.without_image)
                .copied()
                .collect();
            for doubt in doubts {
                let selected = &(&doubt.with_image - &evading) | &doubt.without_image;
                self.add_for(doubt, direction, &selected - &isolated);
            }
        }
    }

    fn doubt<'o>(&self, object: &'o Object) -> Option<Doubt<'o>> {
        let spec = NetworkPolicy::deserialize(&object.spec).ok()?;
        let selector = Option::<Selector>::deserialize(&spec.pod_selector).ok()??;
        let [with_image, without_image] = self.groups.doubtful(&object.namespace, &selector);
        Some(Doubt {
            object,
            spec,
            selector,
            with_image,
            without_image,
        })
    }

    /// Adds one direction of a policy for these containers.
    fn add_for(&mut self, doubt: &Doubt<'_>, direction: Direction, members: BTreeSet<u32>) {
        if members.is_empty() {
            return;
        }
        let name = doubt.object.full_name();
        let group = format!(
            "containers {} by the labels of their images, for the {} of {name}",
            doubt.selector,
            direction.as_str()
        );
        let selects = self.groups.find_or_add(group, members);
        let mut rules = Some(Vec::new());
        if self.groups.budget.begin_policy(&doubt.object.spec) {
            let before = self.groups.all.len();
            let mut reader = Reader {
                object: doubt.object,
                groups: &mut self.groups,
                // The first reading has reported them.
                problems: &mut Vec::new(),
            };
            let read = reader.network_rules(&doubt.spec, direction, selects);
            if self.groups.budget.exceeded {
                self.groups.truncate(before);
            } else {
                rules = read;
            }
        }
        let (ingress, egress) = match direction {
            Direction::Ingress => (rules, None),
            Direction::Egress => (None, rules),
        };
        self.output.policies.push(Policy {
            name,
            tier: Tier::Network,
            selects,
            ingress,
            egress,
        });
    }
}
