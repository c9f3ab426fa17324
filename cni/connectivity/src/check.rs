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
        let (mut failures, mut unknown, mut good) = (Vec::new(), None, 0);
        for (attempt, found) in self.attempts.iter().zip(found) {
            match evaluate(&attempt.expect, found) {
                Evaluation::Pass => good += usize::from(attempt.expect != Expect::Anything),
                Evaluation::Fail(found) => failures.push(Failure {
                    tried: attempt.tried.clone(),
                    found,
                }),
                Evaluation::Inconclusive(why) => unknown = Some(why),
            }
        }
        match unknown {
            Some(why) if failures.is_empty() && good == 0 => Outcome::skipped(self.name, why),
            _ => Outcome::evaluated(self.name, self.description, failures, self.advice),
        }
    }
}

/// Compares a result with its expectation.
fn evaluate(expect: &Expect, found: &ActionResult) -> Evaluation {
    use Evaluation::{Fail, Inconclusive, Pass};
    let check = |good: bool, text: &dyn Fn() -> String| if good { Pass } else { Fail(text()) };
    match (expect, found) {
        (
            _,
            ActionResult::Failed {
                why: ActionError::NotPermitted,
                ..
            },
        ) => Inconclusive(ActionError::NotPermitted.to_string()),
        (Expect::Anything, _) => Pass,
        (
            Expect::Refused,
            ActionResult::Failed {
                why: ActionError::Refused | ActionError::Unreachable,
                after,
            },
        ) => check(*after <= REJECT_LIMIT_MS, &|| {
            format!("refused too slowly, after {after} ms")
        }),
        (
            Expect::Refused,
            ActionResult::Failed {
                why: ActionError::Timeout,
                ..
            },
        ) => Fail("timed out instead of being refused".to_owned()),
        (
            Expect::NoAnswer,
            ActionResult::Failed {
                why: ActionError::Timeout | ActionError::Refused | ActionError::Unreachable,
                ..
            },
        ) => Pass,
        (_, ActionResult::Failed { why, after }) => Fail(format!(
            "{why} after {}.{} s",
            after / 1000,
            after % 1000 / 100
        )),
        (Expect::Refused | Expect::NoAnswer, ActionResult::Answers(answers)) => {
            Fail(format!("answered by {}", pods(answers)))
        }
        (Expect::Answer(None), ActionResult::Answers(_)) | (Expect::Done, ActionResult::Done) => {
            Pass
        }
        (Expect::Answer(Some(pod)), ActionResult::Answers(answers)) => {
            check(answers.iter().all(|answer| answer.pod == *pod), &|| {
                format!("answered by the wrong pod: {}", pods(answers))
            })
        }
        (Expect::SourceIn(sources), ActionResult::Answers(answers)) => source(
            answers,
            |source| sources.contains(&source),
            &format!("instead of {}", list(sources)),
        ),
        (Expect::SourceNotIn(sources), ActionResult::Answers(answers)) => source(
            answers,
            |source| !sources.contains(&source),
            "which should have been masqueraded",
        ),
        (Expect::AnswersOf(all), ActionResult::Answers(answers)) => {
            let missing: Vec<&str> = all
                .iter()
                .filter(|pod| !answers.iter().any(|one| one.pod == **pod))
                .map(String::as_str)
                .collect();
            check(missing.is_empty(), &|| {
                format!("no answer from {}", missing.join(", "))
            })
        }
        (
            Expect::Pods(least, most),
            ActionResult::Many {
                answered,
                failed,
                why,
            },
        ) => {
            let total = answered.values().sum::<u32>() + failed;
            if let (Some(why), true) = (why, *failed > 0) {
                return Fail(format!("{failed} of {total} connections failed: {why}"));
            }
            check((*least..=*most).contains(&answered.len()), &|| {
                format!(
                    "{total} connections were answered by {} pods",
                    answered.len()
                )
            })
        }
        (Expect::FullSize, ActionResult::PathMtu { mtu, arrived, .. }) => {
            check(arrived >= mtu, &|| {
                format!("packets of {mtu} bytes are lost; the largest that arrived had {arrived}")
            })
        }
        (
            Expect::NothingLarger,
            ActionResult::PathMtu {
                mtu,
                refused_beyond,
                ..
            },
        ) => check(*refused_beyond, &|| {
            format!("the kernel sent a packet of more than {mtu} bytes")
        }),
        (Expect::Addresses(expected), ActionResult::Addresses(found)) => {
            let (mut expected, mut found) = (expected.clone(), found.clone());
            expected.sort_unstable();
            found.sort_unstable();
            found.dedup();
            check(expected.is_empty() || expected == found, &|| {
                format!("found {} instead of {}", list(&found), list(&expected))
            })
        }
        (Expect::Encrypted, ActionResult::Captured { secret: 1.., .. }) => {
            Fail("pod traffic was captured in plaintext".to_owned())
        }
        (
            Expect::Encrypted,
            ActionResult::Captured {
                control: 0,
                packets,
                ..
            },
        ) => Inconclusive(format!(
            "the capture missed the control marker ({packets} packets seen)"
        )),
        (Expect::Encrypted, ActionResult::Captured { .. }) => Pass,
        (_, other) => Fail(format!("unexpected result: {other:?}")),
    }
}

fn source(answers: &[Answer], allowed: impl Fn(IpAddr) -> bool, instead: &str) -> Evaluation {
    match answers.iter().find(|answer| !allowed(answer.source)) {
        Some(answer) => Evaluation::Fail(format!(
            "{} saw the source address {}, {instead}",
            answer.pod, answer.source
        )),
        None => Evaluation::Pass,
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
    match addresses {
        [] => "nothing".to_owned(),
        [_, ..] => addresses
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(", "),
    }
}

#[cfg(test)]
mod tests;
