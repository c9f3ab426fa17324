//! The bug report and the counters.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Attachment, Diagnosis, Status};

/// The diagnostic data for a bug report. It contains no secrets.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// The status document.
    pub status: Status,
    /// The router's settings. The cluster secret is shown only as set or unset.
    pub configuration: BTreeMap<String, String>,
    /// Internal state by name (topology, routes, ring and so on), without a fixed format.
    pub state: BTreeMap<String, serde_json::Value>,
    /// Every counter.
    pub counters: Vec<Counter>,
    /// The kernel changes that the router would apply now.
    pub plan: Vec<String>,
    /// The results of all `weft doctor` checks.
    pub doctor: Diagnosis,
    /// The last lines of the log, oldest first.
    pub log: Vec<String>,
}

impl Report {
    /// Removes the values of container labels, because users put credentials into them. Their keys
    /// stay.
    pub fn remove_label_values(&mut self) {
        for attachment in &mut self.status.attachments {
            for value in attachment.labels.values_mut() {
                value.clear();
            }
        }

        let problems = self
            .status
            .problems
            .iter_mut()
            .chain(&mut self.doctor.problems);
        let commands = problems.flat_map(|problem| &mut problem.remedy.commands);
        let words = commands.flat_map(|command| &mut command.argv);
        for text in words.chain(&mut self.log) {
            end_at_label_value(text);
        }
    }
}

/// Cuts off a text after its first `--label=KEY=`. That flag appears in remedies that attach a
/// container again, and in log lines that quote them.
fn end_at_label_value(text: &mut String) {
    const FLAG: &str = "--label=";
    let Some(key) = text.find(FLAG).map(|at| at + FLAG.len()) else {
        return;
    };
    if let Some(length) = text[key..].find('=') {
        text.truncate(key + length + 1);
    }
}

/// The status and counters from which the `/metrics` page is rendered.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Metrics {
    /// The status document.
    pub status: Status,
    /// Every counter. Counters with the same name are next to each other and have the same label
    /// names.
    pub counters: Vec<Counter>,
    /// Milliseconds since the last message from any peer; `None` if there has been none.
    #[serde(default)]
    pub last_contact_ms: Option<u64>,
    /// The latency histograms of CNI calls.
    #[serde(default)]
    pub cni: Vec<CallTimes>,
    /// The most recently removed attachments, each with a sequence number. Numbering starts at 1
    /// when the router starts.
    #[serde(default)]
    pub detached: Vec<(u64, Attachment)>,
    /// The frames that network policies have dropped, by reason. [`Status::drops`] has all others.
    #[serde(default)]
    pub policy_drops: BTreeMap<crate::DropReason, u64>,
    /// Each port of `weft publish`, with the number of reachable containers that can serve it.
    #[serde(default)]
    pub backends: Vec<(crate::Published, usize)>,
    /// Whether `weft-docker` is running; `None` if this host does not need it.
    #[serde(default)]
    pub is_docker_plugin_up: Option<bool>,
}

/// The latency histogram and failure count of one CNI verb.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CallTimes {
    /// The CNI verb, in lowercase.
    pub verb: String,
    /// How many calls failed.
    pub failures: u64,
    /// The total duration of all calls, in seconds.
    pub seconds: f64,
    /// The histogram buckets: each has an upper bound in seconds and a count. The counts are not
    /// cumulative.
    pub buckets: Vec<(f64, u64)>,
    /// The number of calls that exceeded the last bucket.
    pub overflow: u64,
}

/// A monotonic counter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counter {
    /// The name in snake case, without the prefix `weft_` and the suffix `_total`.
    pub name: String,
    /// One sentence that says what is counted.
    pub help: String,
    /// Labels that distinguish counters of the same name.
    pub labels: BTreeMap<String, String>,
    /// The current value.
    pub value: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_keeps_only_the_key_of_a_label() {
        for (text, kept) in [
            ("--label=token=a=b", "--label=token="),
            (
                "run weft attach '--label=token=a b' --label=more=c",
                "run weft attach '--label=token=",
            ),
            ("--name=web", "--name=web"),
        ] {
            let mut text = text.to_owned();
            end_at_label_value(&mut text);
            assert_eq!(text, kept);
        }
    }
}
