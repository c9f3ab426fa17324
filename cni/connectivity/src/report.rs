//! The report of `weft connectivity-test`.

use serde::Serialize;

/// The result of all checks.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Whether no check has failed.
    pub ok: bool,
    /// The number of nodes with test pods.
    pub nodes: usize,
    /// The duration of the run, in seconds.
    pub seconds: f64,
    /// The namespace of the test pods.
    pub namespace: String,
    /// The outcome of every check.
    pub checks: Vec<Outcome>,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Outcome {
    /// The name of the check, in kebab-case.
    pub name: &'static str,
    /// Whether the check passed.
    pub verdict: Verdict,
    /// What was checked, or why the check was skipped.
    pub message: String,
    /// The attempts that failed.
    pub failures: Vec<Failure>,
    /// What to do about the failures, if there are any.
    pub advice: Option<String>,
}

/// One attempt that failed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Failure {
    /// The source and destination of the attempt.
    pub tried: String,
    /// What went wrong.
    pub found: String,
}

/// The verdict of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// No attempt failed.
    Passed,
    /// At least one attempt failed.
    Failed,
    /// The check does not apply to this cluster, or could not be run.
    Skipped,
}

impl Report {
    /// Returns how many checks have this verdict.
    pub fn count(&self, verdict: Verdict) -> usize {
        self.checks
            .iter()
            .filter(|check| check.verdict == verdict)
            .count()
    }
}

impl Outcome {
    pub(crate) fn skipped(name: &'static str, why: impl Into<String>) -> Self {
        Self {
            name,
            verdict: Verdict::Skipped,
            message: why.into(),
            failures: Vec::new(),
            advice: None,
        }
    }

    /// The outcome of a check that ran: passed if `failures` is empty.
    pub(crate) fn evaluated(
        name: &'static str,
        description: &str,
        failures: Vec<Failure>,
        advice: &str,
    ) -> Self {
        let failed = !failures.is_empty();
        Self {
            name,
            verdict: if failed {
                Verdict::Failed
            } else {
                Verdict::Passed
            },
            message: description.to_owned(),
            failures,
            advice: failed.then(|| advice.to_owned()),
        }
    }
}
