//! The two HTTP servers: the API on a unix socket, and `/metrics`, `/healthz` and `/readyz` on a TCP address.
//!
//! Each request becomes a [`Call`] to the control loop, and its answer becomes the response. If a client goes away,
//! its call is dropped. The number and the duration of connections are limited.

pub(crate) mod devices;
pub(crate) mod limit;
mod metrics;
pub(crate) mod rebinding;

use std::{io, net::SocketAddr, path::Path, time::Duration};

use axum::{
    Json, Router,
    extract::{DefaultBodyLimit, Request as HttpRequest, State, rejection::JsonRejection},
    http::{StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response as HttpResponse},
    routing::{get, post},
};
use nix::sys::socket::SockType;
use tokio::{
    net::{TcpListener, UnixListener},
    sync::mpsc,
};
use weft_api::{Answer, ApiError, CALL_PATH, ErrorCode, Metrics, Request, Response};
use weft_fastpath::BridgeName;

use super::{
    call::{Call, ask},
    socket::{SocketError, SocketFile, bind_private},
};
use limit::Bounded;

/// The most connections to the API at once. A command needs one; further ones wait in the kernel's queue.
const API_CONNECTIONS: usize = 64;
/// The longest time that a connection to the API may last: longer than any request may take.
const API_LIFETIME: Duration = Duration::from_secs(3_700);
/// The longest request, in bytes. Only the policies of a large cluster come near it.
const LARGEST_REQUEST: usize = 64 << 20;
/// The most connections to `/metrics`, `/healthz` and `/readyz` at once. Another one ends the oldest: a health check takes
/// milliseconds, and must be answered however many connections somebody on this host holds.
const METRICS_CONNECTIONS: usize = 32;
/// The longest time that a connection to `/metrics` may last.
const METRICS_LIFETIME: Duration = Duration::from_secs(20);

/// The API socket. It is bound and waits for [`Self::serve`].
#[derive(Debug)]
pub struct Api {
    listener: UnixListener,
    file: SocketFile,
}

impl Api {
    /// Listens on the path. Must be called on the runtime.
    ///
    /// # Errors
    ///
    /// `Live` when another router answers there.
    pub fn bind(path: &Path) -> Result<Self, SocketError> {
        let (listener, file) = bind_private(path, SockType::Stream)?;
        let listener = UnixListener::from_std(listener)
            .map_err(|reason| SocketError::Refused { path: path.to_owned(), reason })?;
        Ok(Self { listener, file })
    }

    /// Serves until the queue's receiver is dropped, then finishes the answers in progress and removes the socket.
    /// The caller has to limit how long it waits for that.
    pub async fn serve(mut self, calls: mpsc::Sender<Call>) {
        self.file.keep_directories();
        let end = calls.clone();
        let router = Router::new()
            .route(CALL_PATH, post(call).layer(DefaultBodyLimit::max(LARGEST_REQUEST)))
            .route("/v1/status", get(status))
            .route("/v1/report", get(report))
            .with_state(calls);
        let listener = Bounded::new(self.listener, API_CONNECTIONS, API_LIFETIME);
        // axum's serve never fails.
        let _ = axum::serve(listener, router).with_graceful_shutdown(async move { end.closed().await }).await;
    }
}

/// The server of `/metrics`. It is bound and waits for [`Self::serve`].
#[derive(Debug)]
pub struct MetricsServer {
    listener: TcpListener,
    bridge: BridgeName,
}

impl MetricsServer {
    /// Listens on the address. The bridge tells which devices of the kernel are ours.
    ///
    /// # Errors
    ///
    /// When the address is not available.
    pub async fn bind(address: SocketAddr, bridge: BridgeName) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await.map_err(|error| {
            io::Error::new(error.kind(), format!("cannot listen on {address} for metrics: {error}"))
        })?;
        Ok(Self { listener, bridge })
    }

    /// Returns the address, with the port that the kernel chose if 0 was given.
    ///
    /// # Errors
    ///
    /// The error of the operating system.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves until the queue's receiver is dropped, then finishes the answers in progress.
    pub async fn serve(self, calls: mpsc::Sender<Call>) {
        let end = calls.clone();
        let only_loopback = self.address().is_ok_and(|address| address.ip().is_loopback());
        let bridge = self.bridge;
        let mut router = Router::new()
            .route("/metrics", get(move |calls: Calls| scrape(calls, bridge.clone())))
            .route("/healthz", get(health))
            .route("/readyz", get(readiness))
            .with_state(calls);
        // On any other address, Prometheus may know this host by any name.
        if only_loopback {
            router = router.layer(middleware::from_fn(refuse_other_names));
        }
        let listener = Bounded::ending_oldest(self.listener, METRICS_CONNECTIONS, METRICS_LIFETIME);
        // axum's serve never fails.
        let _ = axum::serve(listener, router).with_graceful_shutdown(async move { end.closed().await }).await;
    }
}

/// Refuses a request that a web page may have sent. One without `Host` is not from a browser.
async fn refuse_other_names(request: HttpRequest, next: Next) -> HttpResponse {
    if request.headers().contains_key(header::HOST) && !rebinding::is_for_loopback(request.headers()) {
        let text = "this port is for this host only: ask for 127.0.0.1 or localhost\n";
        return (StatusCode::FORBIDDEN, text).into_response();
    }
    next.run(request).await
}

type Calls = State<mpsc::Sender<Call>>;

/// `POST /v1/call`.
async fn call(State(calls): Calls, request: Result<Json<Request>, JsonRejection>) -> HttpResponse {
    let result = match request {
        Ok(Json(Request::Attach(_) | Request::CniAdd(_))) => Err(ApiError::usage(
            "this request needs the descriptors of a namespace: send it to the attach socket",
        )),
        Ok(Json(request)) => ask(&calls, request, None).await,
        Err(rejection) => Err(ApiError::usage(format!("malformed request: {}", rejection.body_text()))),
    };
    let code = result.as_ref().map_or_else(http_status, |_| StatusCode::OK);
    (code, Json(Answer::from(result))).into_response()
}

/// `GET /v1/status`, for clients such as curl.
async fn status(State(calls): Calls) -> HttpResponse {
    document(ask(&calls, Request::Status, None).await)
}

/// `GET /v1/report`, for clients such as curl.
async fn report(State(calls): Calls) -> HttpResponse {
    document(ask(&calls, Request::Report, None).await)
}

fn document(result: Result<Response, ApiError>) -> HttpResponse {
    match result {
        Ok(Response::Status(status)) => Json(status).into_response(),
        Ok(Response::Report(report)) => Json(report).into_response(),
        Ok(other) => Json(other).into_response(),
        Err(error) => (http_status(&error), Json(error)).into_response(),
    }
}

/// `GET /metrics`.
async fn scrape(State(calls): Calls, bridge: BridgeName) -> HttpResponse {
    match snapshot(&calls).await {
        Ok(snapshot) => match metrics::encode(snapshot, devices::counters(&bridge)) {
            Ok(text) => ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response(),
            Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        },
        Err(error) => (http_status(&error), error.message).into_response(),
    }
}

/// `GET /healthz` succeeds if the control loop answers.
async fn health(State(calls): Calls) -> HttpResponse {
    match snapshot(&calls).await {
        Ok(_) => (StatusCode::OK, "ok\n").into_response(),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
    }
}

/// `GET /readyz` succeeds if the bridge is set up and addresses can be given out.
async fn readiness(State(calls): Calls) -> HttpResponse {
    match snapshot(&calls).await {
        Ok(snapshot) if snapshot.status.ready => (StatusCode::OK, "ready\n").into_response(),
        Ok(snapshot) => {
            let ipam = snapshot.status.ipam;
            let reason = ipam.reason.map(|reason| format!(": {reason}")).unwrap_or_default();
            (StatusCode::SERVICE_UNAVAILABLE, format!("not ready; addresses {}{reason}\n", ipam.state))
                .into_response()
        }
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
    }
}

async fn snapshot(calls: &mpsc::Sender<Call>) -> Result<Metrics, ApiError> {
    match ask(calls, Request::Metrics, None).await? {
        Response::Metrics(metrics) => Ok(*metrics),
        Response::Done(_)
        | Response::Addresses(_)
        | Response::Status(_)
        | Response::Report(_)
        | Response::Doctor(_)
        | Response::Plan(_)
        | Response::Pong(_)
        | Response::Endpoints(_)
        | Response::Policies(_)
        | Response::Judgement(_)
        | Response::Refused(_)
        | Response::CniAttached(_) => Err(ApiError::failed("the control loop sent the wrong kind of answer")),
    }
}

fn http_status(error: &ApiError) -> StatusCode {
    match error.code {
        ErrorCode::Failed => StatusCode::CONFLICT,
        ErrorCode::Usage => StatusCode::BAD_REQUEST,
        ErrorCode::NoRouter | ErrorCode::NotNow => StatusCode::SERVICE_UNAVAILABLE,
    }
}

#[cfg(test)]
mod tests;
