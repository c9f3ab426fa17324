//! The results of checks. `weft doctor` shows all of them, and every other view only the problems.

use serde::{Deserialize, Serialize};

use crate::{Code, Problem, Remedy};

/// A check that has found no problem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// What was checked, in a word or two.
    pub check: String,
    /// Whether the check could not be run.
    pub skipped: bool,
    /// What the check has found, or why it was skipped.
    pub message: String,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The check has passed, or was skipped.
    Check(Check),
    /// The check has failed.
    Problem(Problem),
}

impl Finding {
    /// A check that has passed.
    pub fn passed(check: impl Into<String>, message: impl Into<String>) -> Self {
        Self::Check(Check {
            check: check.into(),
            skipped: false,
            message: message.into(),
        })
    }

    /// A check that could not be run; the message says why.
    pub fn skipped(check: impl Into<String>, message: impl Into<String>) -> Self {
        Self::Check(Check {
            check: check.into(),
            skipped: true,
            message: message.into(),
        })
    }

    /// See [`Problem::error`].
    pub fn error(
        code: Code,
        subject: impl ToString,
        message: impl Into<String>,
        remedy: impl Into<Remedy>,
    ) -> Self {
        Self::Problem(Problem::error(code, subject, message, remedy))
    }

    /// See [`Problem::warning`].
    pub fn warning(
        code: Code,
        subject: impl ToString,
        message: impl Into<String>,
        remedy: impl Into<Remedy>,
    ) -> Self {
        Self::Problem(Problem::warning(code, subject, message, remedy))
    }

    /// See [`Problem::about`].
    #[must_use]
    pub fn about(self, peers: impl IntoIterator<Item = impl ToString>) -> Self {
        match self {
            Self::Problem(problem) => Self::Problem(problem.about(peers)),
            Self::Check(_) => self,
        }
    }

    /// The problem, if the check has failed.
    pub fn problem(&self) -> Option<&Problem> {
        match self {
            Self::Problem(problem) => Some(problem),
            Self::Check(_) => None,
        }
    }
}

impl From<Problem> for Finding {
    fn from(problem: Problem) -> Self {
        Self::Problem(problem)
    }
}

/// The document of `weft doctor -o json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnosis {
    /// The problems, causes first.
    pub problems: Vec<Problem>,
    /// The checks that have found none.
    pub checks: Vec<Check>,
}

impl Diagnosis {
    /// Sorts the findings of the host with this nickname.
    pub fn new(findings: impl IntoIterator<Item = Finding>, nickname: &str) -> Self {
        let mut diagnosis = Self::default();
        diagnosis.add(findings, nickname);
        diagnosis
    }

    /// Adds findings of the host with this nickname.
    pub fn add(&mut self, findings: impl IntoIterator<Item = Finding>, nickname: &str) {
        for finding in findings {
            match finding {
                Finding::Check(check) => self.checks.push(check),
                Finding::Problem(problem) => self.problems.push(problem),
            }
        }

        // `Command::local` leaves `host` empty, to be filled in here.
        let commands = self
            .problems
            .iter_mut()
            .flat_map(|problem| &mut problem.remedy.commands);
        for command in commands.filter(|command| command.host.is_empty()) {
            nickname.clone_into(&mut command.host);
        }
        // `Code` declares causes before their consequences.
        self.problems.sort_by_key(|problem| problem.code);
    }
}
