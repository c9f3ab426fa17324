//! Runs a delegated IPAM plugin as a runtime would: with the same environment and stdin.
//!
//! The specification requires the main plugin to invoke the IPAM plugin ("Delegated plugins"). Its
//! name must be a plain file name and is looked up only in the directories of `CNI_PATH`. No shell
//! is involved.

use std::{
    io::{self, Read, Seek, Write},
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use nix::sys::memfd::{MFdFlags, memfd_create};

use crate::{call::Verb, error::Error, result::CniResult};

/// Maximum size of the plugin's output in bytes.
const ANSWER_LIMIT: u64 = 1 << 20;
/// Timeout for the IPAM plugin's output. It is long because DHCP can be slow.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the plugin may take to exit after closing stdout.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between two checks whether the plugin has exited.
const EXIT_POLL: Duration = Duration::from_millis(2);

/// Runs a delegated IPAM plugin. Only ADD returns a result.
pub(super) fn run(
    plugin: &str,
    directories: Option<&str>,
    verb: Verb,
    input: &[u8],
) -> Result<Option<CniResult>, Error> {
    let binary = find(plugin, directories.unwrap_or_default())?;
    let failed =
        |error: io::Error| Error::rejected(format!("IPAM plugin {}: {error}", binary.display()));
    let stdin = memfd_with(input).map_err(failed)?;
    let child = Command::new(&binary)
        .env("CNI_COMMAND", verb.as_str())
        .stdin(stdin)
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .map_err(failed)?;
    let (status, output) = Running(child).finish().map_err(failed)?;

    if !status.success() {
        return Err(plugin_error(plugin, status, &output));
    }
    if verb != Verb::Add {
        return Ok(None);
    }
    let read = serde_json::from_slice(&output).and_then(|value| CniResult::parse(&value));
    read.map(Some)
        .map_err(|error| Error::rejected(format!("IPAM plugin {plugin}: invalid result: {error}")))
}

/// Looks up a plugin in the directories of `CNI_PATH`.
fn find(plugin: &str, directories: &str) -> Result<PathBuf, Error> {
    if directories.is_empty() {
        return Err(Error::environment(format!(
            "CNI_PATH is missing, so IPAM plugin {plugin} cannot be found"
        )));
    }
    directories
        .split(':')
        .filter(|directory| directory.starts_with('/'))
        .map(|directory| Path::new(directory).join(plugin))
        .find(|path| path.is_file())
        .ok_or_else(|| {
            Error::environment(format!("IPAM plugin {plugin} was not found in CNI_PATH"))
        })
}

/// Copies `input` to a memfd that serves as the plugin's stdin. Unlike a pipe, a memfd never blocks
/// the writer.
fn memfd_with(input: &[u8]) -> io::Result<OwnedFd> {
    let mut file = std::fs::File::from(memfd_create(c"netconf", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(input)?;
    file.rewind()?;
    Ok(file.into())
}

/// A running plugin, which is killed when this value is dropped.
struct Running(Child);

impl Running {
    /// Reads the plugin's stdout and waits for it to exit.
    fn finish(mut self) -> io::Result<(ExitStatus, Vec<u8>)> {
        let output = self.read_output()?;
        let status = self.wait_for_exit()?;
        Ok((status, output))
    }

    /// Reads on a thread, because a read from a pipe has no timeout.
    fn read_output(&mut self) -> io::Result<Vec<u8>> {
        let stdout = self.0.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let (sender, receiver) = mpsc::channel();
        thread::Builder::new()
            .name("plugin".to_owned())
            .spawn(move || {
                let mut output = Vec::new();
                let read = stdout.take(ANSWER_LIMIT).read_to_end(&mut output);
                // Sending fails only if the receiver has already timed out.
                let _ = sender.send(read.map(|_| output));
            })?;
        receiver
            .recv_timeout(ANSWER_TIMEOUT)
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }

    fn wait_for_exit(&mut self) -> io::Result<ExitStatus> {
        let mut left = EXIT_TIMEOUT;
        loop {
            if let Some(status) = self.0.try_wait()? {
                return Ok(status);
            }
            let step = EXIT_POLL.min(left);
            if step.is_zero() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            #[expect(
                clippy::disallowed_methods,
                reason = "there is no portable way to wait for a child with a timeout"
            )]
            thread::sleep(step);
            left -= step;
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Converts the output of a failed plugin to an error, keeping the plugin's code.
fn plugin_error(plugin: &str, status: ExitStatus, output: &[u8]) -> Error {
    match serde_json::from_slice::<Error>(output) {
        Ok(error) if error.code != 0 => Error {
            msg: format!("IPAM plugin {plugin}: {}", error.msg),
            ..error
        },
        Ok(_) | Err(_) => Error::rejected(format!(
            "IPAM plugin {plugin} failed ({status}) without an error message"
        )),
    }
}
