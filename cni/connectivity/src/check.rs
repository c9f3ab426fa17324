//! A check is a list of attempts with expected results. This module compares the actual results
//! with the expected ones and derives the check's verdict.

use std::net::IpAddr;

use crate::action::{Action, ActionError, ActionResult, Answer};
use crate::report::{Failure, Outcome};

/// How quickly a connection must be refused, in milliseconds, in a check that expects a rejection.
const REJECT_LIMIT_MS: u32 = 1000;

/// A named check.
#[derive(Clone, Debug)]
pub(crate) struct Check {
    /// The name of the check, in kebab-case.
    pub(crate) name: &'static str,
    /// The property that the check verifies, as shown in the report.
    pub(crate) description: &'static str,
    /// What to do if the check fails.
    pub(crate) advice: &'static str,
    /// The attempts that make up the check. A single failed attempt fails the check.
    pub(crate) attempts: Vec<Attempt>,
    /// The reason to report if the check is skipped because it has no attempts.
    pub(crate) skip_reason: &'static str,
}

/// One action of one test pod, with its expected result.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    /// The name of the test pod that runs the action.
    pub(crate) from: String,
    /// Source and destination, as shown in the report.
    pub(crate) tried: String,
    /// The action to run.
    pub(crate) action: Action,
    /// The expected result.
    pub(crate) expect: Expect,
}

/// The expected result of an action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Expect {
    /// A response from the named pod, or from any pod if `None`.
    Answer(Option<String>),
    /// A response in which the server reports one of the listed addresses as the request's source.
    SourceIn(Vec<IpAddr>),
    /// A response in which the server reports none of the listed addresses as the request's source.
    SourceNotIn(Vec<IpAddr>),
    /// A response from each of the listed pods.
    AnswersOf(Vec<String>),
    /// An immediate rejection.
    Refused,
    /// No response: a timeout, a rejection or an unreachable host.
    NoAnswer,
    /// Every connection succeeds, and the number of distinct responding pods is between the given
    /// minimum and maximum, inclusive.
    Pods(usize, usize),
    /// The action succeeds.
    Done,
    /// A packet as large as the MTU arrives.
    FullSize,
    /// The kernel rejects a packet that is larger than the MTU.
    NothingLarger,
    /// The DNS name resolves to exactly the listed addresses. An empty list accepts any addresses.
    Addresses(Vec<IpAddr>),
    /// The capture shows no plaintext pod traffic: it contains the control marker (sent outside the
    /// overlay), but not the secret marker (sent through the overlay).
    Encrypted,
    /// Any result. The action only generates traffic for other attempts.
    Anything,
    /// Any result. Unless the action succeeds, the next attempt is not evaluated.
    Precondition,
}

/// Whether one result matches its expectation.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Evaluation {
    Pass,
    Fail(String),
    /// The result neither passes nor fails; the string gives the reason.
    Inconclusive(String),
}

impl Check {
    /// Derives the outcome of the check from `found`, which holds one result per attempt, in the
    /// order of the attempts.
    pub(crate) fn evaluate(&self, found: &[ActionResult]) -> Outcome {
        if self.attempts.is_empty() {
            return Outcome::skipped(self.name, self.skip_reason);
        }

        let mut failures = Vec::new();
        let mut inconclusive = None;
        let mut has_passed = false;
        let mut results = self.attempts.iter().zip(found);
        while let Some((attempt, found)) = results.next() {
            if attempt.expect == Expect::Precondition {
                if let ActionResult::Failed { why, .. } = found {
                    inconclusive = Some(format!("{}: {why}", attempt.tried));
                    results.next();
                }
                continue;
            }
            match evaluate(&attempt.expect, found) {
                // An attempt that only generates traffic proves nothing.
                Evaluation::Pass if attempt.expect == Expect::Anything => {}
                Evaluation::Pass => has_passed = true,
                Evaluation::Fail(found) => failures.push(Failure {
                    tried: attempt.tried.clone(),
                    found,
                }),
                Evaluation::Inconclusive(why) => inconclusive = Some(why),
            }
        }

        match inconclusive {
            Some(why) if failures.is_empty() && !has_passed => Outcome::skipped(self.name, why),
            _ => Outcome::evaluated(self.name, self.description, failures, self.advice),
        }
    }
}

/// Compares a result with its expectation.
fn evaluate(expect: &Expect, found: &ActionResult) -> Evaluation {
    use ActionResult::{Addresses, Answers, Captured, Done, Failed, Many, PathMtu};
    use Evaluation::{Fail, Inconclusive, Pass};

    match (expect, found) {
        (_, Failed { why, after }) => evaluate_error(expect, why, *after),
        (Expect::Anything, _) | (Expect::Answer(None), Answers(_)) | (Expect::Done, Done) => Pass,
        (Expect::Refused | Expect::NoAnswer, Answers(answers)) => {
            Fail(format!("answered by {}", pods(answers)))
        }
        (Expect::Answer(Some(pod)), Answers(answers)) => require(
            answers.iter().all(|answer| answer.pod == *pod),
            format!("answered by the wrong pod: {}", pods(answers)),
        ),
        (Expect::SourceIn(sources), Answers(answers)) => evaluate_source(
            answers,
            |source| sources.contains(&source),
            &format!("instead of {}", list(sources)),
        ),
        (Expect::SourceNotIn(sources), Answers(answers)) => evaluate_source(
            answers,
            |source| !sources.contains(&source),
            "which should have been masqueraded",
        ),
        (Expect::AnswersOf(all), Answers(answers)) => evaluate_responders(all, answers),
        (
            Expect::Pods(least, most),
            Many {
                answered,
                failed,
                why,
            },
        ) => {
            let total = answered.values().sum::<u32>() + failed;
            if *failed > 0
                && let Some(why) = why
            {
                return Fail(format!("{failed} of {total} connections failed: {why}"));
            }
            let pods = answered.len();
            require(
                (*least..=*most).contains(&pods),
                format!("{total} connections were answered by {pods} pods"),
            )
        }
        (Expect::FullSize, PathMtu { mtu, arrived, .. }) => require(
            arrived >= mtu,
            format!("packets of {mtu} bytes are lost; the largest that arrived had {arrived}"),
        ),
        (Expect::NothingLarger, PathMtu { refused_beyond, .. }) if *refused_beyond => Pass,
        (Expect::NothingLarger, PathMtu { mtu, .. }) => {
            Fail(format!("the kernel sent a packet of more than {mtu} bytes"))
        }
        (Expect::Addresses(expected), Addresses(found)) => {
            evaluate_addresses(expected.clone(), found.clone())
        }
        (Expect::Encrypted, Captured { secret: 1.., .. }) => {
            Fail("pod traffic was captured in plaintext".to_owned())
        }
        (Expect::Encrypted, Captured { control: 1.., .. }) => Pass,
        (Expect::Encrypted, Captured { packets, .. }) => Inconclusive(format!(
            "the capture missed the control marker ({packets} packets seen)"
        )),
        (_, other) => Fail(format!("unexpected result: {other:?}")),
    }
}

/// Evaluates an action that has failed, which some checks expect.
fn evaluate_error(expect: &Expect, why: &ActionError, after_ms: u32) -> Evaluation {
    use ActionError::{NotPermitted, Refused, Timeout, Unreachable};
    use Evaluation::{Fail, Inconclusive, Pass};

    match (expect, why) {
        // A missing permission says nothing about the network.
        (_, NotPermitted) => Inconclusive(why.to_string()),
        (Expect::Anything, _) | (Expect::NoAnswer, Timeout | Refused | Unreachable) => Pass,
        (Expect::Refused, Refused | Unreachable) => require(
            after_ms <= REJECT_LIMIT_MS,
            format!("refused too slowly, after {after_ms} ms"),
        ),
        (Expect::Refused, Timeout) => Fail("timed out instead of being refused".to_owned()),
        _ => {
            let seconds = after_ms / 1000;
            let tenths = after_ms % 1000 / 100;
            Fail(format!("{why} after {seconds}.{tenths} s"))
        }
    }
}

fn evaluate_responders(expected: &[String], answers: &[Answer]) -> Evaluation {
    let missing: Vec<&str> = expected
        .iter()
        .filter(|pod| !answers.iter().any(|answer| answer.pod == **pod))
        .map(String::as_str)
        .collect();
    require(
        missing.is_empty(),
        format!("no answer from {}", missing.join(", ")),
    )
}

fn evaluate_addresses(mut expected: Vec<IpAddr>, mut found: Vec<IpAddr>) -> Evaluation {
    expected.sort_unstable();
    found.sort_unstable();
    found.dedup();
    require(
        expected.is_empty() || expected == found,
        format!("found {} instead of {}", list(&found), list(&expected)),
    )
}

fn evaluate_source(
    answers: &[Answer],
    allowed: impl Fn(IpAddr) -> bool,
    instead: &str,
) -> Evaluation {
    match answers.iter().find(|answer| !allowed(answer.source)) {
        Some(answer) => Evaluation::Fail(format!(
            "{} saw the source address {}, {instead}",
            answer.pod, answer.source
        )),
        None => Evaluation::Pass,
    }
}

fn require(holds: bool, failure: String) -> Evaluation {
    if holds {
        Evaluation::Pass
    } else {
        Evaluation::Fail(failure)
    }
}

fn pods(answers: &[Answer]) -> String {
    answers
        .iter()
        .map(|answer| answer.pod.as_str())
        .collect::<Vec<_>>()
        .join(", ")
}

fn list(addresses: &[IpAddr]) -> String {
    if addresses.is_empty() {
        return "nothing".to_owned();
    }
    let texts: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    texts.join(", ")
}

#[cfg(test)]
mod tests;
