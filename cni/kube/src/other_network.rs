//! Finds out whether the pods of this node use Weft, or another network.
//!
//! Both problems are expected during a migration, so neither makes the router unready or fails its
//! trial.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_api::{Attachment, Code, Problem};

/// How long a pod may have an address but no attachment. Its status lags while it ends, and after a
/// reboot.
const GRACE: Duration = Duration::from_secs(10);
const GUIDE: &str = "docs/migration.md";

/// The addresses in the status of each pod on this node, by `NAMESPACE/NAME`.
pub type LocalPods = BTreeMap<String, Box<[IpAddr]>>;

/// Checks the CNI configuration that the runtime uses, which is the first in its directory.
pub fn check_configuration(file: &str, text: &str) -> Option<Problem> {
    // Multus sorts first too, and names Weft's configuration or plugin if it delegates to Weft.
    if text.contains("weft") {
        return None;
    }
    Some(Problem::warning(
        Code::CniConfigShadowed,
        file,
        format!(
            "new pods of this node do not use Weft, because the CNI configuration {file} sorts \
             first"
        ),
        format!("if that network is gone, delete the file; otherwise follow {GUIDE}"),
    ))
}

/// Tracks since when pods have had an address that the router has not given them.
#[derive(Debug, Default)]
pub struct ForeignPods {
    since: BTreeMap<String, Instant>,
    /// The pods that have been attached with these addresses. One that ends while the API server is
    /// down keeps its status, and must not count as foreign.
    ours: LocalPods,
}

impl ForeignPods {
    /// Whether a foreign pod has ended, or any pod has got its address, since the last check.
    pub fn needs_check(&self, pods: &LocalPods) -> bool {
        let has_ended = |name| pods.get(name).is_none_or(|addresses| addresses.is_empty());
        let is_known = |name| self.since.contains_key(name) || self.ours.contains_key(name);
        let has_started = |name| !has_ended(name) && !is_known(name);
        self.since.keys().any(has_ended) || pods.keys().any(has_started)
    }

    /// Compares the pods with the router's attachments, and reports those on another network.
    pub fn check(
        &mut self,
        pods: &LocalPods,
        attachments: &[Attachment],
        now: Instant,
    ) -> Option<Problem> {
        let names: BTreeSet<String> = attachments
            .iter()
            .filter_map(|one| one.pod.as_ref())
            .map(ToString::to_string)
            .collect();
        let addresses: BTreeSet<IpAddr> = attachments
            .iter()
            .flat_map(|one| &one.addresses)
            .map(ipnet::IpNet::addr)
            .collect();

        let before = std::mem::take(self);
        for (name, own) in pods.iter().filter(|(_, own)| !own.is_empty()) {
            // A pod that has Weft as a second network is attached under its name, with another
            // address.
            let is_attached =
                names.contains(name) || own.iter().any(|address| addresses.contains(address));
            if is_attached || before.ours.get(name) == Some(own) {
                self.ours.insert(name.clone(), own.clone());
            } else {
                let since = before.since.get(name).copied().unwrap_or(now);
                self.since.insert(name.clone(), since);
            }
        }

        let mut foreign = self
            .since
            .iter()
            .filter(|(_, since)| **since + GRACE <= now);
        let (first, _) = foreign.next()?;
        let subject = match foreign.count() {
            0 => format!("the pod {first} is"),
            others => format!("{} pods of this node, such as {first}, are", others + 1),
        };
        Some(Problem::error(
            Code::PodOnOtherNetwork,
            "pods",
            format!(
                "{subject} on another network, where Weft neither encrypts nor enforces policies"
            ),
            format!(
                "once this node uses Weft's CNI configuration, drain it or delete those pods; see \
                 {GUIDE}"
            ),
        ))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_testbed::assert_problem;

    use super::*;

    #[test]
    fn a_configuration_is_reported_unless_it_leads_to_weft() {
        assert_problem(
            check_configuration("10-flannel.conflist", "{}"),
            Code::CniConfigShadowed,
        );
        let multus = r#"{"type": "multus", "clusterNetwork": "/etc/cni/net.d/10-weft.conflist"}"#;
        assert_eq!(check_configuration("00-multus.conf", multus), None);
    }

    #[test]
    fn a_pod_is_reported_while_it_keeps_an_address_without_an_attachment() {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let start = Instant::now();
        let attached = json!([
            {
                "id": "1",
                "netns": "",
                "interface": "eth0",
                "mac": "",
                "addresses": ["10.32.0.2/12"],
                "state": "ok",
            },
        ]);
        let attached: Vec<Attachment> = serde_json::from_value(attached).unwrap();
        let mut pods = LocalPods::from([
            ("a/moved".to_owned(), [[10, 32, 0, 2].into()].into()),
            ("a/old".to_owned(), [[10, 244, 0, 2].into()].into()),
            ("a/pending".to_owned(), [].into()),
        ]);
        let mut foreign = ForeignPods::default();
        assert_eq!(
            foreign.check(&pods, &attached, start),
            None,
            "it may be ending"
        );
        let problem = assert_problem(
            foreign.check(&pods, &attached, start + GRACE),
            Code::PodOnOtherNetwork,
        );
        assert!(
            problem
                .message
                .starts_with("the pod a/old is on another network")
        );
        pods.remove("a/old");
        assert_eq!(foreign.check(&pods, &attached, start + GRACE), None);

        // The pod ends while the API server is down.
        assert_eq!(foreign.check(&pods, &[], start + GRACE), None);
        assert_eq!(foreign.check(&pods, &[], start + 2 * GRACE), None);

        // A pod of the same name starts on another network.
        pods.insert("a/moved".to_owned(), [[10, 244, 0, 3].into()].into());
        foreign.check(&pods, &[], start + 2 * GRACE);
        assert!(foreign.check(&pods, &[], start + 3 * GRACE).is_some());
    }
}
