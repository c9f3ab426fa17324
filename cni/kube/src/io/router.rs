//! An async client for the local router.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Result, bail};
use tokio::sync::Mutex;
use weft_api::{ApiError, Client, ErrorCode, Problem, Request, Response, Status};

/// A task that reports problems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    AdminPolicies,
    Nodes,
    Policies,
    Range,
    Services,
}

/// The API client of the local router.
#[derive(Clone, Debug)]
pub(crate) struct Router {
    socket: PathBuf,
    problems: Arc<Mutex<BTreeMap<Source, Vec<Problem>>>>,
}

impl Router {
    pub(crate) fn new(socket: PathBuf) -> Self {
        Self {
            socket,
            problems: Arc::default(),
        }
    }

    /// Whether this pod has a router. During a rollout, the node's other pod may have it.
    pub(crate) fn exists(&self) -> bool {
        self.socket.exists()
    }

    /// Replaces the problems of one task in the router's status. If no router answers, the next
    /// report has them too.
    pub(crate) async fn report(&self, source: Source, problems: impl IntoIterator<Item = Problem>) {
        // The lock is held during the call, so that an older list cannot overwrite a newer one.
        let mut all = self.problems.lock().await;
        all.insert(source, problems.into_iter().collect());
        let problems = all.values().flatten().cloned().collect();
        if let Err(error) = self.call(Request::SetProblems { problems }).await {
            tracing::debug!(%error, "cannot report problems");
        }
    }

    pub(crate) async fn status(&self) -> Result<Status> {
        let Response::Status(status) = self.call(Request::Status).await? else {
            bail!("unexpected response to a status request");
        };
        Ok(*status)
    }

    /// Asks the router to remove lost peers. Returns one message per removed peer, or none if the
    /// router cannot remove any yet.
    pub(crate) async fn remove_lost(&self, names: Vec<String>) -> Result<Vec<String>> {
        match self.call(Request::PeerRemoveLost { names }).await {
            Ok(Response::Done(lines)) => Ok(lines),
            Ok(_) => Ok(Vec::new()),
            Err(error) if error.code == ErrorCode::NotNow => {
                tracing::debug!(%error, "no peer removed");
                Ok(Vec::new())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Sends a request on a blocking thread, so that the watches keep running.
    pub(crate) async fn call(&self, request: Request) -> Result<Response, ApiError> {
        let client = Client::new(&self.socket);
        let called = tokio::task::spawn_blocking(move || client.call(&request)).await;
        called.unwrap_or_else(|error| {
            Err(ApiError::failed(format!(
                "the request to the router was aborted: {error}"
            )))
        })
    }
}
