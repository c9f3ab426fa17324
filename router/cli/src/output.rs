//! Command output: results go to stdout, errors to stderr.

use std::io::{self, ErrorKind, IsTerminal, Write};

use anyhow::Context as _;
use serde::Serialize;

use super::{error::CliError, table};

/// The stdout and stderr streams, which tests can replace. Colours are used only if stdout is a
/// terminal and `NO_COLOR` is not set.
pub(super) struct Output {
    out: Box<dyn Write>,
    err: Box<dyn Write>,
    /// Whether the reader of stdout has closed the pipe.
    closed: bool,
}

impl Output {
    pub(super) fn new() -> Self {
        Self {
            out: Box::new(anstream::stdout()),
            err: Box::new(io::stderr()),
            closed: false,
        }
    }

    #[cfg(test)]
    pub(super) fn into(out: impl Write + 'static, err: impl Write + 'static) -> Self {
        Self {
            out: Box::new(out),
            err: Box::new(err),
            closed: false,
        }
    }

    /// Prints text verbatim.
    pub(super) fn text(&mut self, text: &str) -> Result<(), CliError> {
        let written = self
            .out
            .write_all(text.as_bytes())
            .and_then(|()| self.out.flush());
        match written {
            // The reader has closed the pipe, as in `weft status | head`.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {
                self.closed = true;
                Ok(())
            }
            other => Ok(other.context("cannot write the output")?),
        }
    }

    /// Clears the terminal.
    pub(super) fn clear(&self) -> Result<(), CliError> {
        // Cursor home, then erase to the end of the screen. Bypasses `self.out`, which may strip
        // escape sequences.
        Ok(io::stdout()
            .write_all(b"\x1b[H\x1b[J")
            .context("cannot write to the terminal")?)
    }

    /// Whether the reader of stdout has closed the pipe. Streaming commands then exit.
    pub(super) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Prints lines of text.
    pub(super) fn lines(&mut self, lines: &[String]) -> Result<(), CliError> {
        let mut text = lines.join("\n");
        if !text.is_empty() {
            text.push('\n');
        }
        self.text(&text)
    }

    /// Prints a value as JSON.
    pub(super) fn json(&mut self, document: &impl Serialize) -> Result<(), CliError> {
        let mut text =
            serde_json::to_string_pretty(document).context("cannot encode the output as JSON")?;
        text.push('\n');
        self.text(&text)
    }

    /// Prints a value as one line of JSON.
    pub(super) fn json_line(&mut self, document: &impl Serialize) -> Result<(), CliError> {
        let text = serde_json::to_string(document).context("cannot encode the output as JSON")?;
        self.text(&(text + "\n"))
    }

    /// Prints an error to stderr as one line. On a terminal, a long line is word-wrapped.
    pub(super) fn error(&mut self, message: &str) {
        // Clap quotes an invalid argument, which may be a token in the wrong place.
        let line = weft_api::Token::redact(message)
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        let mut text = format!("weft: {line}");
        if let Some(width) = table::terminal_width()
            && width > 0
            && io::stderr().is_terminal()
        {
            text = wrap(&text, "", "      ", width.into());
        }
        // A failure to write to stderr cannot be reported.
        let _ = writeln!(self.err, "{text}");
    }

    /// Prints a progress message to stderr.
    pub(super) fn progress(&mut self, line: &str) {
        let _ = writeln!(self.err, "{line}");
    }

    /// Prints the usage to stderr, for a command line that lacks a command.
    pub(super) fn usage(&mut self, help: &str) {
        let _ = write!(self.err, "{help}");
    }
}

/// Wraps a text to `width` columns. The first line begins with `first`, and the others with
/// `indent`. A command in backticks is never split, so that it can be copied.
pub(super) fn wrap(text: &str, first: &str, indent: &str, width: usize) -> String {
    let mut words = Vec::new();
    let mut start = 0;
    let mut is_quoted = false;
    for (index, character) in text.char_indices() {
        if character == '`' {
            is_quoted = !is_quoted;
        } else if character == ' ' && !is_quoted {
            words.push(&text[start..index]);
            start = index + 1;
        }
    }
    words.push(&text[start..]);

    let mut lines: Vec<String> = Vec::new();
    for word in words {
        match lines.last_mut() {
            None => lines.push(format!("{first}{word}")),
            Some(line) if line.chars().count() + word.chars().count() < width => {
                line.extend([" ", word])
            }
            Some(_) => lines.push(format!("{indent}{word}")),
        }
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_broken_neither_in_a_word_nor_in_a_command() {
        let error = "weft: start it with `weft launch`";
        assert_eq!(wrap(error, "", "      ", error.len()), error);
        assert_eq!(
            wrap(error, "", "      ", error.len() - 1),
            "weft: start it with\n      `weft launch`"
        );
    }
}
