//! Runs `kubectl`, which takes care of the kubeconfig and authentication.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

/// Timeout for one `kubectl` command.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Why a `kubectl` command failed.
#[derive(Debug, thiserror::Error)]
pub enum KubectlError {
    /// The `kubectl` binary was not found.
    #[error("{} was not found: install kubectl, or specify its path with --kubectl", .0.display())]
    Missing(PathBuf),
    /// The `kubectl` process could not be started, or it timed out.
    #[error("cannot run kubectl: {0}")]
    System(std::io::Error),
    /// The `kubectl` process exited with an error.
    #[error("kubectl {verb}: {message}")]
    Refused {
        /// The subcommand.
        verb: String,
        /// The last line that `kubectl` wrote to stderr.
        message: String,
    },
    /// The output was not the expected JSON.
    #[error("cannot parse the output of kubectl {verb}: {error}")]
    Unreadable {
        /// The subcommand.
        verb: String,
        /// The parse error.
        error: serde_json::Error,
    },
}

/// The `kubectl` binary, and the flags for every command.
#[derive(Clone, Debug)]
pub(super) struct Kubectl {
    pub(super) binary: PathBuf,
    pub(super) flags: Vec<OsString>,
}

impl Kubectl {
    /// Runs a command to completion, and returns its output regardless of the exit code.
    async fn output(&self, words: &[&str], input: &[u8]) -> Result<Output, KubectlError> {
        let spawned = Command::new(&self.binary)
            .args(&self.flags)
            .args(words)
            .kill_on_drop(true)
            // In its own process group, Ctrl-C cannot kill it while it deletes the test namespace.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut child = match spawned {
            Ok(child) => child,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(KubectlError::Missing(self.binary.clone()));
            }
            Err(error) => return Err(KubectlError::System(error)),
        };

        let ended = async {
            if let Some(mut stdin) = child.stdin.take() {
                // Ignore write errors: if kubectl closes stdin early, its exit code reports the
                // failure.
                let _ = stdin.write_all(input).await;
            }
            child.wait_with_output().await
        };
        let Ok(output) = timeout(TIMEOUT, ended).await else {
            let message = format!("timed out after {} s", TIMEOUT.as_secs());
            let error = std::io::Error::new(ErrorKind::TimedOut, message);
            return Err(KubectlError::System(error));
        };
        output.map_err(KubectlError::System)
    }

    /// Runs a `kubectl` command and returns its stdout. A non-zero exit code is an error.
    pub(super) async fn run(&self, words: &[&str], input: &[u8]) -> Result<Vec<u8>, KubectlError> {
        let output = self.output(words, input).await?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        Err(KubectlError::Refused {
            verb: verb(words),
            message: last_error_line(&output),
        })
    }

    /// Runs `kubectl get … -o json`.
    pub(super) async fn get<T: DeserializeOwned>(&self, words: &[&str]) -> Result<T, KubectlError> {
        let words = [&["get", "-o", "json"][..], words].concat();
        let printed = self.run(&words, &[]).await?;
        serde_json::from_slice(&printed).map_err(|error| KubectlError::Unreadable {
            verb: verb(&words),
            error,
        })
    }

    /// Runs `weft` in a container and parses its JSON output. The exit code is ignored, because the
    /// JSON has the same information. `pod` holds the arguments of `kubectl exec` that select the
    /// container.
    pub(super) async fn weft<T: DeserializeOwned>(
        &self,
        pod: &[&str],
        words: &[&str],
    ) -> Result<T, String> {
        let words = [&["exec"][..], pod, &["--", "weft"], words].concat();
        let output = self
            .output(&words, &[])
            .await
            .map_err(|error| error.to_string())?;
        serde_json::from_slice(&output.stdout).map_err(|error| {
            if output.status.success() {
                format!("cannot parse the output of 'weft': {error}")
            } else {
                last_error_line(&output)
            }
        })
    }
}

/// The first words of a command without its flags, such as `-o json`, for error messages.
fn verb(words: &[&str]) -> String {
    words
        .iter()
        .filter(|word| !word.starts_with('-') && **word != "json")
        .take(2)
        .copied()
        .collect::<Vec<_>>()
        .join(" ")
}

/// Returns the last line of a command's stderr, which is the error message. Earlier lines may be
/// kubectl's retry logs.
fn last_error_line(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr);
    let last = text.lines().map(str::trim).rfind(|line| !line.is_empty());
    last.map_or_else(|| output.status.to_string(), str::to_owned)
}
