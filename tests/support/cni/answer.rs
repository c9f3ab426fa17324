//! The output of a plugin process, parsed into a result or an error.

use std::time::Duration;

use serde_json::Value;

/// The exit code and output of a plugin process.
#[derive(Debug, Clone)]
pub struct Answer {
    /// The plugin's name, for messages.
    pub plugin: String,
    /// The exit code; 128 + the signal when it was killed.
    pub code: i32,
    /// All it wrote to standard output.
    pub stdout: Vec<u8>,
    /// All it wrote to standard error.
    pub stderr: String,
    /// The time from spawn to exit.
    pub took: Duration,
}

/// Why a call failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Failure {
    /// The plugin returned a CNI error object.
    #[error("{plugin}: code {code}: {msg} {details}")]
    Refused {
        /// The plugin's name.
        plugin: String,
        /// The error code: below 100 the specification's, else the plugin's own.
        code: u64,
        /// The short text.
        msg: String,
        /// The long text; may be empty.
        details: String,
    },
    /// The plugin's output does not follow the specification.
    #[error("{plugin}: exit {exit}: {why}: stdout {stdout:?}, stderr {stderr:?}")]
    Garbled {
        /// The plugin's name.
        plugin: String,
        /// The exit code.
        exit: i32,
        /// What is wrong with the answer.
        why: String,
        /// Standard output, truncated.
        stdout: String,
        /// Standard error, truncated.
        stderr: String,
    },
    /// It was killed at its deadline.
    #[error("{plugin}: still running after {limit:?}")]
    Late {
        /// The plugin's name.
        plugin: String,
        /// The timeout.
        limit: Duration,
    },
    /// The plugin could not be started.
    #[error("{plugin}: cannot be started: {reason}")]
    NotStarted {
        /// The plugin's name.
        plugin: String,
        /// The cause.
        reason: String,
    },
    /// The plugin list is invalid.
    #[error("the network configuration: {0}")]
    Configuration(String),
}

impl Failure {
    /// The plugin's own error code, when it gave one.
    pub fn code(&self) -> Option<u64> {
        match self {
            Self::Refused { code, .. } => Some(*code),
            Self::Garbled { .. }
            | Self::Late { .. }
            | Self::NotStarted { .. }
            | Self::Configuration(_) => None,
        }
    }
}

impl Answer {
    /// Standard output as text, for messages.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// The result of a call that must print one.
    ///
    /// # Errors
    /// When the plugin refused, or did not print exactly one JSON object.
    pub fn result(&self) -> Result<Value, Failure> {
        self.accepted()?;
        match serde_json::from_slice::<Value>(&self.stdout) {
            Ok(value) if value.is_object() => Ok(value),
            Ok(_) => Err(self.garbled("not a JSON object")),
            Err(error) => Err(self.garbled(&format!("not JSON: {error}"))),
        }
    }

    /// Success of a call that prints nothing (DEL, CHECK, GC, STATUS).
    ///
    /// # Errors
    /// When the plugin refused or printed something.
    pub fn silence(&self) -> Result<(), Failure> {
        self.accepted()?;
        if self.stdout.iter().all(u8::is_ascii_whitespace) {
            Ok(())
        } else {
            Err(self.garbled("it printed"))
        }
    }

    /// Success, whatever it printed: old reference plugins print on DEL.
    ///
    /// # Errors
    /// When the plugin refused.
    pub fn accepted(&self) -> Result<(), Failure> {
        if self.code == 0 {
            Ok(())
        } else {
            Err(self.refusal())
        }
    }

    /// The error object of a call that must fail.
    ///
    /// # Errors
    /// When it succeeded, or did not print exactly one error object.
    pub fn refused(&self) -> Result<(u64, String), Failure> {
        if self.code == 0 {
            return Err(self.garbled("it succeeded where it must fail"));
        }
        match self.refusal() {
            Failure::Refused {
                code, msg, details, ..
            } => Ok((code, format!("{msg} {details}"))),
            other @ (Failure::Garbled { .. }
            | Failure::Late { .. }
            | Failure::NotStarted { .. }
            | Failure::Configuration(_)) => Err(other),
        }
    }

    fn refusal(&self) -> Failure {
        let error: Value = match serde_json::from_slice(&self.stdout) {
            Ok(error) => error,
            Err(error) => return self.garbled(&format!("failed without an error object: {error}")),
        };
        let text = |key: &str| error[key].as_str().unwrap_or_default().to_owned();
        match error["code"].as_u64() {
            Some(code) if error["msg"].is_string() => Failure::Refused {
                plugin: self.plugin.clone(),
                code,
                msg: text("msg"),
                details: text("details"),
            },
            _ => self.garbled("an error object needs a numeric code and a msg"),
        }
    }

    fn garbled(&self, why: &str) -> Failure {
        let shorten = |text: &str| text.chars().take(2000).collect();
        Failure::Garbled {
            plugin: self.plugin.clone(),
            exit: self.code,
            why: why.to_owned(),
            stdout: shorten(&self.text()),
            stderr: shorten(&self.stderr),
        }
    }
}
