//! Reads the configuration from stdin, with a size limit and a timeout, and prints one JSON
//! document to stdout.

use std::{
    io::{self, IsTerminal, Read, Write},
    os::fd::AsFd,
    process::ExitCode,
};

use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
};

use crate::error::Error;

/// Maximum size of the configuration in bytes.
const INPUT_LIMIT: usize = 1 << 20;
/// How long to wait for more input, in milliseconds.
const INPUT_TIMEOUT_MS: u16 = 10_000;

/// Reads the configuration.
pub(crate) fn read() -> Result<Vec<u8>, Error> {
    let mut stdin = io::stdin().lock();
    if stdin.is_terminal() {
        return Err(Error::unreadable(
            "stdin is a terminal: expected a network configuration",
        ));
    }
    let mut input = Vec::new();
    let mut chunk = [0; 16 << 10];
    loop {
        wait(&stdin)?;
        match stdin.read(&mut chunk) {
            Ok(0) => return Ok(input),
            Ok(read) if input.len() + read > INPUT_LIMIT => {
                return Err(Error::unreadable(
                    "the network configuration is larger than 1 MiB",
                ));
            }
            Ok(read) => input.extend_from_slice(&chunk[..read]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(unreadable(&error)),
        }
    }
}

/// Waits until stdin is readable.
fn wait(stdin: &impl AsFd) -> Result<(), Error> {
    loop {
        let mut fds = [PollFd::new(stdin.as_fd(), PollFlags::POLLIN)];
        match poll(&mut fds, PollTimeout::from(INPUT_TIMEOUT_MS)) {
            Ok(0) => {
                return Err(Error::unreadable(
                    "timed out after 10 s waiting for the network configuration on stdin",
                ));
            }
            Ok(_) => return Ok(()),
            Err(Errno::EINTR) => {}
            Err(error) => return Err(unreadable(&error.into())),
        }
    }
}

fn unreadable(error: &io::Error) -> Error {
    Error::unreadable(format!("the network configuration cannot be read: {error}"))
}

/// Prints the result, if there is one, and returns the exit code.
pub(crate) fn done(document: Option<&str>) -> ExitCode {
    let Some(document) = document else {
        return ExitCode::SUCCESS;
    };
    match print(document) {
        Ok(()) => ExitCode::SUCCESS,
        // Printing the result failed. The runtime will treat the pod as failed and delete it.
        Err(_) => ExitCode::FAILURE,
    }
}

/// Prints an error document to stdout and returns the failure exit code.
pub(crate) fn failed(document: &str) -> ExitCode {
    // The exit code reports the failure even if stdout is closed.
    let _ = print(document);
    ExitCode::FAILURE
}

fn print(document: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(document.as_bytes())?;
    stdout.write_all(b"\n")?;
    stdout.flush()
}
