//! Keeps the latest lines of the log for `weft report`.
//!
//! The log buffer is process-wide, like the `tracing` subscriber.

use std::collections::VecDeque;
use std::sync::Mutex;

/// The number of log lines kept for `weft report`. They take at most about 400 kB.
const MAX_LINES: usize = 400;

/// The maximum length of a buffered log line, in characters. Longer lines are truncated.
const MAX_LENGTH: usize = 1024;

static LINES: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// Keeps a copy of a line, without colours.
pub fn keep(line: &str) {
    let plain = anstream::adapter::strip_str(line).to_string();
    let line = plain.trim_end().chars().take(MAX_LENGTH).collect();
    if let Ok(mut lines) = LINES.lock() {
        if lines.len() == MAX_LINES {
            lines.pop_front();
        }
        lines.push_back(line);
    }
}

/// Returns the latest lines, oldest first.
#[must_use]
pub fn recent() -> Vec<String> {
    LINES
        .lock()
        .map(|lines| lines.iter().cloned().collect())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_lines_are_kept_and_the_oldest_go_first() {
        for number in 0..=MAX_LINES {
            keep(&format!("\x1b[32mline\x1b[0m {number}\n"));
        }
        let lines = recent();
        assert_eq!(lines.len(), MAX_LINES);
        assert_eq!(
            lines.last().map(String::as_str),
            Some(format!("line {MAX_LINES}").as_str())
        );
        assert!(!lines.contains(&"line 0".to_owned()));
    }
}
