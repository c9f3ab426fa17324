//! What can be wrong with a router.
//!
//! Each feature returns its [`Problem`]s. `weft status`, `weft doctor`, the map, `/readyz` and the
//! metric `weft_problems` all show that one list. Programs act on a problem's [`Code`] and on the
//! commands of its [`Remedy`], never on its text.
//!
//! # Example
//!
//! ```
//! use weft_problem::{Code, Host, Installation, Problem, Remedy};
//!
//! let host = Host { nickname: "host1".to_owned(), installation: Installation::Service };
//! let forget = host.weft(["peer", "forget", "192.0.2.1"]);
//! let remedy = Remedy::new("if the address is wrong, forget it").with(forget);
//! let message = "192.0.2.1 does not answer";
//! let problem = Problem::error(Code::TargetUnreachable, "192.0.2.1", message, remedy);
//! assert_eq!(problem.remedy.commands[0].to_string(), "weft peer forget 192.0.2.1");
//! ```

#![forbid(unsafe_code)]

mod code;
mod drop_reason;
mod finding;
mod host;
mod remedy;

use serde::{Deserialize, Serialize};

pub use code::Code;
pub use drop_reason::DropReason;
pub use finding::{Check, Diagnosis, Finding};
pub use host::{Host, Installation};
pub use remedy::{Command, Remedy};

/// How serious a problem is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Something works, but is degraded or at risk.
    Warning,
    /// Something does not work. A severity of a later version is read as this one, so that it is
    /// not overlooked.
    #[serde(other)]
    Error,
}

impl Severity {
    /// The name in JSON, in metrics and in text.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// Something that is wrong, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The kind of problem.
    pub code: Code,
    /// How serious it is.
    pub severity: Severity,
    /// What it concerns, such as a nickname, an address or a container. Several names are separated
    /// by `, `.
    pub subject: String,
    /// One sentence for people. Its wording may change in any release.
    pub message: String,
    /// What ends the problem.
    pub remedy: Remedy,
    /// The names of the affected peers, if the problem concerns only specific peers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<String>,
}

impl Problem {
    /// Creates a problem with something that does not work.
    pub fn error(
        code: Code,
        subject: impl ToString,
        message: impl Into<String>,
        remedy: impl Into<Remedy>,
    ) -> Self {
        Self {
            code,
            severity: Severity::Error,
            subject: subject.to_string(),
            message: message.into(),
            remedy: remedy.into(),
            peers: Vec::new(),
        }
    }

    /// Creates a problem with something that is degraded or at risk.
    pub fn warning(
        code: Code,
        subject: impl ToString,
        message: impl Into<String>,
        remedy: impl Into<Remedy>,
    ) -> Self {
        Self {
            severity: Severity::Warning,
            ..Self::error(code, subject, message, remedy)
        }
    }

    /// Sets the affected peers.
    #[must_use]
    pub fn about(self, peers: impl IntoIterator<Item = impl ToString>) -> Self {
        Self {
            peers: peers.into_iter().map(|peer| peer.to_string()).collect(),
            ..self
        }
    }

    /// Whether something does not work.
    pub fn is_error(&self) -> bool {
        self.severity == Severity::Error
    }
}
