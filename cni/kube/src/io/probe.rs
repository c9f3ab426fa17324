//! The readiness probe of the pod. A TCP port would not do, because both pods of a rollout are on
//! the host's network and would compete for it. `weft-kube ready` asks the supervisor over a unix
//! socket instead.

use std::io::Read as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixListener;
use tokio::sync::watch;

use super::pod_directory::PodDirectory;

/// The answer of a ready pod. Any other is the reason why it is not.
const READY: &str = "ready";
const TIMEOUT: Duration = Duration::from_secs(10);

/// Sets the answer to the readiness probe.
pub(crate) struct Probe {
    answer: watch::Sender<String>,
    event: watch::Sender<String>,
}

impl Probe {
    /// Starts to answer on `socket`.
    pub(crate) fn serve(socket: &Path) -> Result<Self> {
        let _ = std::fs::remove_file(socket); // An earlier container of this pod may have left it.
        let listener = UnixListener::bind(socket)
            .with_context(|| format!("cannot listen on {}", socket.display()))?;
        let (answer, answers) = watch::channel("the pod is starting".to_owned());
        let (event, events) = watch::channel(String::new());
        tokio::spawn(answer_probes(listener, answers, events));
        Ok(Self { answer, event })
    }

    pub(crate) fn set_ready(&self) {
        self.answer.send_replace(READY.to_owned());
    }

    pub(crate) fn set_unready(&self, reason: impl Into<String>) {
        self.answer.send_replace(reason.into());
    }

    /// Fails one probe with this text. The kubelet records that as an event of the pod, which stays
    /// ready.
    pub(crate) fn record_event(&self, text: String) {
        self.event.send_replace(text);
    }
}

async fn answer_probes(
    listener: UnixListener,
    answers: watch::Receiver<String>,
    mut events: watch::Receiver<String>,
) {
    let mut last_was_event = false;
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(Duration::from_secs(1)).await;
            continue;
        };
        // At most every other answer is an event: several failures in a row make the pod unready.
        let is_event = !last_was_event && events.has_changed().unwrap_or(false);
        last_was_event = is_event;
        let text = if is_event {
            events.borrow_and_update().clone()
        } else {
            answers.borrow().clone()
        };
        let _ = stream.write_all(text.as_bytes()).await; // The kubelet may have ended the probe.
    }
}

/// Fails with the reason why the pod is not ready.
pub(crate) fn ask(pod: &PodDirectory) -> Result<()> {
    ensure!(
        !pod.is_giving_way(),
        "this node has no room for two Weft pods, so this one gives way to its successor"
    );
    let mut stream =
        UnixStream::connect(pod.probe_socket()).context("the container has not started yet")?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut answer = String::new();
    stream
        .read_to_string(&mut answer)
        .context("`weft-kube launch` does not answer")?;
    ensure!(answer == READY, answer);
    Ok(())
}
