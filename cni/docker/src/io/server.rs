//! The plugin's HTTP server on a unix socket. Each request is a POST of JSON to `/DRIVER.METHOD`.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use axum::body::Bytes;
use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Path as UrlPath, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use axum::serve::IncomingStream;
use axum::{Json, Router};
use tokio::net::UnixListener;

use super::host::Host;
use crate::driver;

/// The listening socket. Its file is removed on drop.
#[derive(Debug)]
pub(crate) struct Server {
    listener: UnixListener,
    _file: SocketFile,
}

#[derive(Debug)]
struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // If the file stays, the next `Server::bind` replaces it.
        let _ = fs::remove_file(&self.0);
    }
}

impl Server {
    /// Listens on `path`, replacing a stale socket file left by a killed plugin.
    pub(crate) fn bind(path: &Path) -> Result<Self> {
        let shown = path.display();
        ensure!(
            UnixStream::connect(path).is_err(),
            "another plugin is already listening on {shown}"
        );
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)
                .with_context(|| format!("cannot create {}", directory.display()))?;
        }
        // There may be no file. If one remains, `bind` reports that.
        let _ = fs::remove_file(path);
        let listener =
            UnixListener::bind(path).with_context(|| format!("cannot listen on {shown}"))?;
        Ok(Self {
            listener,
            _file: SocketFile(path.to_owned()),
        })
    }

    /// Serves requests until the future is dropped.
    pub(crate) async fn serve(self, host: Host) -> Result<()> {
        let router = Router::new()
            .route("/{method}", post(call))
            .with_state(host);
        let service = router.into_make_service_with_connect_info::<Caller>();
        Ok(axum::serve(self.listener, service).await?)
    }
}

/// The ID of the process that has connected.
#[derive(Clone, Copy, Debug)]
struct Caller(Option<i32>);

impl Connected<IncomingStream<'_, UnixListener>> for Caller {
    fn connect_info(stream: IncomingStream<'_, UnixListener>) -> Self {
        Self(stream.io().peer_cred().ok().and_then(|peer| peer.pid()))
    }
}

/// Handles one request on a blocking thread, because it may wait for the router.
async fn call(
    State(host): State<Host>,
    ConnectInfo(Caller(pid)): ConnectInfo<Caller>,
    UrlPath(method): UrlPath<String>,
    body: Bytes,
) -> Response {
    let host = host.called_by(pid);
    let name = method.clone();
    let answered = tokio::task::spawn_blocking(move || driver::answer(&method, &body, &host)).await;
    tracing::debug!(method = name, ?answered, "handled a Docker request");
    match answered {
        Ok(Some(answer)) => {
            if let Some(error) = answer.get("Err") {
                tracing::warn!(method = name, %error, "Docker request failed");
            }
            // Docker reads a failure from the `Err` field, so the status is 200 either way.
            Json(answer).into_response()
        }
        Ok(None) => StatusCode::NOT_FOUND.into_response(),
        Err(_panic) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}
