//! What pods request and nodes offer, counted as the scheduler counts it.

use std::collections::BTreeMap;

use kube_quantity::ParsedQuantity;
use serde::Deserialize;

/// The number of billionths in one unit. Kubernetes rounds every quantity to these.
const UNIT: u128 = 1_000_000_000;

/// Amounts by the name of their resource, such as `cpu`, in billionths.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "BTreeMap<String, String>")]
pub struct Resources(BTreeMap<String, u128>);

impl From<BTreeMap<String, String>> for Resources {
    fn from(texts: BTreeMap<String, String>) -> Self {
        let amounts = texts
            .into_iter()
            .filter_map(|(name, text)| Some((name, quantity(&text)?)));
        Self(amounts.collect())
    }
}

impl Resources {
    /// Whether a node that offers these has room for a `new` pod beside the `running` ones.
    pub fn fits<'a>(&self, new: &Self, running: impl Iterator<Item = &'a Self>) -> bool {
        let mut total = new.clone();
        running.for_each(|pod| total.add(pod));
        let mut requested = new.0.iter().filter(|(_, amount)| **amount > 0);
        requested.all(|(name, _)| total.0.get(name) <= self.0.get(name))
    }

    fn add(&mut self, other: &Self) {
        self.combine(other, u128::saturating_add);
    }

    fn combine(&mut self, other: &Self, operation: fn(u128, u128) -> u128) {
        for (name, amount) in &other.0 {
            let own = self.0.entry(name.clone()).or_default();
            *own = operation(*own, *amount);
        }
    }
}

/// The fields of a Pod's `spec` that request resources.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Demands {
    containers: Vec<Container>,
    init_containers: Vec<Container>,
    resources: Requirements,
    overhead: Resources,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    resources: Requirements,
    restart_policy: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Requirements {
    requests: Resources,
}

impl Demands {
    /// The requests of the whole pod, with one of the resource `pods`.
    pub fn requests(&self) -> Resources {
        // Init containers run one at a time, beside the sidecars that have started before them.
        let mut running = Resources::default();
        let mut peak = Resources::default();
        for container in &self.init_containers {
            let mut with_it = running.clone();
            with_it.add(&container.resources.requests);
            peak.combine(&with_it, u128::max);
            if container.restart_policy == "Always" {
                running = with_it;
            }
        }
        for container in &self.containers {
            running.add(&container.resources.requests);
        }
        peak.combine(&running, u128::max);
        peak.combine(&self.resources.requests, |_, of_pod| of_pod);
        peak.add(&self.overhead);
        peak.0.insert("pods".to_owned(), UNIT);
        peak
    }
}

/// Parses a quantity as the API server writes it: an integer with a suffix or an exponent.
#[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
fn quantity(text: &str) -> Option<u128> {
    let billionths = ParsedQuantity::try_from(text).ok()?.to_bytes_f64()? * UNIT as f64;
    Some(billionths.round() as u128)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn requests(spec: Value) -> Resources {
        serde_json::from_value::<Demands>(spec).unwrap().requests()
    }

    fn container(cpu: &str) -> Value {
        json!({"resources": {"requests": {"cpu": cpu}}})
    }

    #[test]
    fn quantities_are_read_in_every_notation() {
        for (one, other) in [
            ("2", "2000m"),
            ("1Gi", "1073741824"),
            ("129M", "129e6"),
            ("500u", "500e-6"),
            ("1.125", "1125m"),
            ("1.250", "1250m"),
            ("1E9", "1G"),
            ("1.5Gi", "1536Mi"),
        ] {
            assert!(quantity(one).is_some() && quantity(one) == quantity(other));
        }
        assert_eq!(["", "1x", "1e99"].map(quantity), [None; 3]);
    }

    #[test]
    fn a_pod_requests_its_peak_and_its_overhead() {
        let mut sidecar = container("100m");
        sidecar["restartPolicy"] = json!("Always");
        let mut spec = json!({
            "initContainers": [container("50m"), sidecar, container("400m")],
            "containers": [container("200m"), container("100m"), {}],
            "overhead": {"cpu": "10m"},
        });
        let of = |cpu| requests(json!({"containers": [container(cpu)]}));
        assert_eq!(requests(spec.clone()), of("510m"));
        spec["containers"][0] = container("1");
        assert_eq!(requests(spec.clone()), of("1210m"));
        spec["resources"] = json!({"requests": {"cpu": "2"}});
        assert_eq!(requests(spec), of("2010m"));
    }

    #[test]
    fn a_pod_fits_unless_something_that_it_requests_runs_out() {
        let pod = requests(json!({"containers": [container("500m")]}));
        let fits = |node: Value| {
            let node: Resources = serde_json::from_value(node).unwrap();
            node.fits(&pod, [&pod, &pod].into_iter())
        };
        assert!(fits(json!({"cpu": "1500m", "pods": "3"})));
        assert!(!fits(json!({"cpu": "1499m", "pods": "3"})));
        assert!(!fits(json!({"cpu": "1500m", "pods": "2"})));
    }
}
