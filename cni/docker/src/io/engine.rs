//! Sends requests to Docker's unix socket, each on a connection of its own.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use axum::body::{Body, to_bytes};
use axum::http::{Request, header};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::UnixStream;

/// A response of Docker, whose body may still be arriving.
pub struct Response {
    /// The body.
    pub body: Body,
    /// Dropping it closes the connection.
    pub sender: SendRequest<Body>,
}

impl Response {
    /// The maximum size of a body or an event, in bytes.
    pub const LIMIT: usize = 64 << 20;

    /// Reads the body as JSON.
    ///
    /// # Errors
    /// It is incomplete, too large, or no `T`.
    pub async fn json<T: DeserializeOwned>(self) -> Result<T> {
        let bytes = to_bytes(self.body, Self::LIMIT).await?;
        serde_json::from_slice(&bytes).context("cannot decode Docker's response")
    }
}

/// Sends a request. It waits as long as Docker takes, so the caller needs a timeout.
///
/// # Errors
/// Docker does not answer, or rejects the request. Then the error has Docker's message, and
/// downcasts to the `StatusCode`.
pub async fn send(
    socket: &Path,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> Result<Response> {
    let stream = UnixStream::connect(socket)
        .await
        .with_context(|| format!("cannot connect to Docker at {}", socket.display()))?;
    let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);

    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, "docker")
        .header(header::CONTENT_TYPE, "application/json")
        .body(Body::from(body.map(Value::to_string).unwrap_or_default()))?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Body::new(body);
    let response = Response { body, sender };
    if head.status.is_success() {
        return Ok(response);
    }
    let error: Value = response.json().await.unwrap_or_default();
    let message = error["message"].as_str().unwrap_or("no reason given");
    Err(anyhow!(head.status).context(format!("Docker rejects {method} {path}: {message}")))
}
