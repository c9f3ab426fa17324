//! Finds the selectors and named ports that have no effect on the current containers.
//!
//! These are not errors, because the containers may start later. But a misspelt label looks the
//! same, and leaves containers open, so `weft policy apply` names them.

use std::collections::BTreeSet;

use serde::Deserialize as _;
use serde_json::Value;

use crate::container::namespace_name;
use crate::label::PORT_PREFIX;
use crate::object::{Kind, Object, Objects, Pod};
use crate::selector::Selector;

impl Objects {
    /// Returns one message for each selector or named port without effect. A message starts with
    /// the full name of its policy and a colon.
    pub fn unmatched(&self) -> Vec<String> {
        let of_policy = |policy: &Object| {
            let mut review = Review {
                objects: self,
                policy,
                notes: Vec::new(),
            };
            review.run();
            review.notes
        };
        let all = self.policies.iter();
        let namespaced = all.filter(|policy| policy.kind == Kind::NetworkPolicy);
        namespaced.flat_map(of_policy).collect()
    }
}

/// Compares one valid policy with the containers.
struct Review<'a> {
    objects: &'a Objects,
    policy: &'a Object,
    notes: Vec<String>,
}

impl<'a> Review<'a> {
    fn run(&mut self) {
        let spec = &self.policy.spec;
        let selected = self.select("spec.podSelector", spec);
        let selector = selector(&spec["podSelector"]).unwrap_or_default();
        // A policy in `default` (stored as "") that selects nothing or everything may have been
        // meant for other namespaces too.
        if self.policy.namespace.is_empty()
            && (selected.is_empty() || selector == Selector::default())
        {
            self.other_namespaces(&selector);
        }

        for (direction, end) in [("ingress", "from"), ("egress", "to")] {
            for (at, rule) in items(&spec[direction]).enumerate() {
                let mut peers = Vec::new();
                for (index, peer) in items(&rule[end]).enumerate() {
                    if peer["ipBlock"].is_null() {
                        let path = format!("spec.{direction}[{at}].{end}[{index}]");
                        peers.extend(self.select(&path, peer));
                    }
                }
                // Without selected peers, any container may be the one that defines a named port.
                if peers.is_empty() {
                    peers.extend(&self.objects.pods);
                }
                let servers = if direction == "ingress" {
                    &selected
                } else {
                    &peers
                };
                for port in items(&rule["ports"]) {
                    self.named_port(port, servers);
                }
            }
        }
    }

    /// Returns the containers that the selectors in `fields` match, and notes those that have no
    /// effect.
    fn select(&mut self, path: &str, fields: &Value) -> Vec<&'a Pod> {
        let (candidates, scope) = self.candidates(&fields["namespaceSelector"]);
        let selector = selector(&fields["podSelector"]).unwrap_or_default();
        let selected: Vec<&Pod> = candidates
            .iter()
            .copied()
            .filter(|pod| selector.selects(&pod.labels))
            .collect();
        if selected.is_empty() {
            let unmet = selector.unmet_by(candidates.iter().map(|pod| &pod.labels));
            self.note(&format!(
                "{path} selects no container yet: {unmet} in {scope}"
            ));
            return selected;
        }
        for key in selector.excluding_keys() {
            if candidates.iter().all(|pod| !pod.labels.contains_key(key)) {
                self.note(&format!(
                    "{path} excludes no container yet: none has the label {key}"
                ));
            }
        }
        selected
    }

    /// Returns the containers of the selected namespaces, or else of the policy's own, and a
    /// description of these namespaces.
    fn candidates(&self, namespace_selector: &Value) -> (Vec<&'a Pod>, String) {
        let pods = self.objects.pods.iter();
        let Some(selector) = selector(namespace_selector) else {
            let own = &self.policy.namespace;
            let pods = pods.filter(|pod| pod.namespace == *own);
            return (pods.collect(), format!("namespace {}", namespace_name(own)));
        };
        let pods = pods.filter(|pod| {
            let labels = self.objects.namespaces.get(&pod.namespace);
            labels.is_some_and(|labels| selector.selects(labels))
        });
        (pods.collect(), format!("namespaces {selector}"))
    }

    /// Notes the namespaces in which the policy would select containers, and which have no policy
    /// among those being applied.
    /// Its author may expect a policy without a namespace to apply everywhere.
    fn other_namespaces(&mut self, selector: &Selector) {
        let Objects {
            pods,
            namespaces,
            policies,
            ..
        } = self.objects;
        let matching = pods.iter().filter(|pod| selector.selects(&pod.labels));
        let matched: BTreeSet<&str> = matching.map(|pod| pod.namespace.as_str()).collect();
        // `namespaces` omits those with an invalid name.
        let is_open = |namespace: &&str| {
            namespaces.contains_key(*namespace)
                && policies.iter().all(|one| one.namespace != *namespace)
        };
        let open: Vec<&str> = matched.into_iter().filter(is_open).collect();
        if !open.is_empty() {
            self.note(&format!(
                "does not apply in the namespaces {}; pass --namespace for each",
                open.join(", ")
            ));
        }
    }

    /// Notes a named port that none of the `servers` defines.
    fn named_port(&mut self, port: &Value, servers: &[&Pod]) {
        let Some(name) = port["port"].as_str() else {
            return;
        };
        let protocol = port["protocol"].as_str().unwrap_or("TCP");
        let mut defined = servers.iter().flat_map(|pod| &pod.ports);
        if !defined.any(|one| one.name == name && one.protocol.as_str() == protocol) {
            let label = format!(
                "{PORT_PREFIX}{name}=NUMBER/{}",
                protocol.to_ascii_lowercase()
            );
            self.note(&format!(
                "port {name} allows nothing yet: give the server the label {label}"
            ));
        }
    }

    fn note(&mut self, text: &str) {
        let note = format!("{}: {text}", self.policy.full_name());
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }
}

/// Parses a selector; `None` if it is absent. Errors are for `manifest.rs` to report.
fn selector(value: &Value) -> Option<Selector> {
    Option::deserialize(value).ok().flatten()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
