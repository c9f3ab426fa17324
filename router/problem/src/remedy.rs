//! A remedy is data, so that a test or a playbook can follow it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What ends a problem. A remedy changes no more than it must: a problem of one host never calls
/// for a cluster-wide write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remedy {
    /// What to do, and any condition for the commands. It does not repeat them.
    pub text: String,
    /// The commands to run, in order; empty if a person must find the cause or supply something.
    pub commands: Vec<Command>,
}

impl Remedy {
    /// Creates a remedy without commands.
    pub fn new(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            commands: Vec::new(),
        }
    }

    /// Appends a command.
    #[must_use]
    pub fn with(mut self, command: Command) -> Self {
        self.commands.push(command);
        self
    }
}

impl From<&str> for Remedy {
    fn from(text: &str) -> Self {
        Self::new(text)
    }
}

impl From<String> for Remedy {
    fn from(text: String) -> Self {
        Self::new(text)
    }
}

/// Formats the text and the commands as one line, for an error message or the log.
impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)?;
        for (index, command) in self.commands.iter().enumerate() {
            write!(f, "{} `{command}`", if index == 0 { ":" } else { ", then" })?;
        }
        Ok(())
    }
}

/// A complete command, without placeholders. It needs root, and no shell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The nickname of the host that runs it. A `kubectl` command runs wherever `kubectl` reaches
    /// the cluster.
    pub host: String,
    /// The program and its arguments.
    pub argv: Vec<String>,
}

impl Command {
    /// Creates a command for the host that has the problem.
    /// [`Diagnosis::new`](crate::Diagnosis::new) names that host.
    pub fn local(argv: impl IntoIterator<Item = impl ToString>) -> Self {
        Self {
            host: String::new(),
            argv: argv.into_iter().map(|word| word.to_string()).collect(),
        }
    }
}

/// Formats the command for a POSIX shell.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@%+".contains(c);
        let quoted = |word: &String| {
            if !word.is_empty() && word.chars().all(is_plain) {
                word.clone()
            } else {
                format!("'{}'", word.replace('\'', r"'\''"))
            }
        };
        f.write_str(&self.argv.iter().map(quoted).collect::<Vec<_>>().join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hostile_name_stays_one_word_in_a_shell() {
        let command = Command::local(["weft", "peer", "remove", "a'; reboot #", ""]);
        assert_eq!(
            command.to_string(),
            r"weft peer remove 'a'\''; reboot #' ''"
        );
    }
}
