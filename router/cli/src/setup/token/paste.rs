//! Reads a pasted token from a terminal, where it may arrive in several lines.
//!
//! The shell would run every line that is left unread, and keep it in its history. So reading goes
//! on until the token is whole, or the user gives up.

use std::io;
use std::os::fd::BorrowedFd;

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::termios::{FlushArg, tcflush};

/// A line that follows another within this many milliseconds was pasted with it, not typed.
const PAUSE: u16 = 300;

/// Reads until the text `is_whole`, the input ends, or the user types an empty line. Calls `prompt`
/// whenever it waits for more.
pub(super) fn read(
    terminal: BorrowedFd<'_>,
    is_whole: impl Fn(&str) -> bool,
    mut prompt: impl FnMut(),
) -> io::Result<String> {
    let mut text = String::new();
    // A terminal passes one line to each read, and has no longer ones.
    let mut buffer = [0; 4096];
    while !is_whole(&text) {
        let is_typed = poll(&mut [PollFd::new(terminal, PollFlags::POLLIN)], PAUSE)? == 0;
        let has_begun = !text.trim().is_empty();
        if is_typed && has_begun {
            prompt();
        }
        let length = nix::unistd::read(terminal, &mut buffer)?;
        let line = String::from_utf8_lossy(&buffer[..length]);
        if length == 0 || (is_typed && has_begun && line.trim().is_empty()) {
            break;
        }
        text.push_str(&line);
    }
    tcflush(terminal, FlushArg::TCIFLUSH)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use nix::{pty::openpty, unistd::write};

    use super::*;

    /// Pastes a text, and presses Enter at each prompt. Returns the words that were read, and what
    /// is left for the shell.
    fn paste(text: &str) -> (String, String) {
        let terminal = openpty(None, None).unwrap();
        let press = |keys: &str| {
            write(&terminal.master, keys.as_bytes()).unwrap();
        };
        press(text);
        let is_whole = |text: &str| text.contains("end");
        let read = read(terminal.slave.as_fd(), is_whole, || press("\r")).unwrap();
        press("next\r");
        let mut left = [0; 100];
        let length = nix::unistd::read(&terminal.slave, &mut left).unwrap();
        let left = String::from_utf8_lossy(&left[..length]).into_owned();
        (read.split_whitespace().collect(), left)
    }

    #[test]
    fn no_pasted_line_is_left_for_the_shell() {
        for (pasted, expected) in [
            ("a\nb\nend\n", "abend"),
            ("\r\na\r\nb\r\nend", "abend"),
            ("a\nend\nRegards\nAnn", "aend"),
            ("a\n\ndamaged\nb", "adamagedb"),
        ] {
            assert_eq!(paste(pasted), (expected.into(), "next\n".into()));
        }
    }
}
