//! The API server, the queue of calls to the control loop, and the table of clients that await a
//! response.
//!
//! The API is HTTP on a unix socket. The number and the duration of its connections are limited.

mod cni_times;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody as _};
use axum::http::StatusCode;
use axum::http::header::{CONNECTION, CONTENT_TYPE};
use axum::response::{IntoResponse, Response as HttpResponse};
use axum::routing::{get, post};
use axum::{Router, extract::State, middleware::map_response};
use futures_util::StreamExt as _;
use nix::sys::socket::SockType;
use tokio::sync::{mpsc, oneshot};
use tokio::{net::UnixListener, time::timeout};
use weft_api::{Answer, ApiError, CALL_PATH, CallTimes, Descriptors, ErrorCode, Request, Response};

use super::limit::Bounded;
use super::socket::{SocketError, SocketFile, bind_private};
use crate::api::CallId;
use cni_times::CniTimes;

/// The maximum number of concurrent API connections. Further connections wait in the listen
/// backlog.
const API_CONNECTIONS: usize = 256;
/// The maximum lifetime of an API connection. It must exceed every `Request::client_timeout`, or
/// the server would cut off a call that is still waiting.
const API_LIFETIME: Duration = Duration::from_secs(3_700);
/// The maximum size of a request body, in bytes. Only the network policies of a large cluster
/// approach it.
const LARGEST_REQUEST: usize = 48 << 20;

/// The API server, with a bound socket. It accepts connections once [`Self::serve`] is called.
#[derive(Debug)]
pub struct Api {
    listener: UnixListener,
    file: SocketFile,
}

impl Api {
    /// Binds the API socket at `path`. Must be called within the tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns `SocketError::Live` if another router is listening on `path`.
    pub fn bind(path: &Path) -> Result<Self, SocketError> {
        let (listener, file) = bind_private(path, SockType::Stream)?;
        let listener = UnixListener::from_std(listener).map_err(|reason| SocketError::Refused {
            path: path.to_owned(),
            reason,
        })?;
        Ok(Self { listener, file })
    }

    /// Serves until the receiver of `calls` is dropped, then finishes the responses in progress and
    /// removes the socket. This shutdown has no timeout, so the caller must apply one.
    pub async fn serve(mut self, calls: mpsc::Sender<IncomingCall>) {
        self.file.keep_directories();
        let end = calls.clone();
        let router = Router::new()
            .route(CALL_PATH, post(call))
            .route(
                "/v1/status",
                get(|calls: CallQueue| document(calls, Request::Status)),
            )
            .route(
                "/v1/report",
                get(|calls: CallQueue| document(calls, Request::Report)),
            )
            // A connection that is kept alive would hold its place for its whole lifetime.
            .layer(map_response(|response: HttpResponse| async {
                ([(CONNECTION, "close")], response)
            }))
            .with_state(calls);
        let listener = Bounded::new(self.listener, API_CONNECTIONS, API_LIFETIME);
        // axum's serve never fails.
        let _ = axum::serve(listener, router)
            .with_graceful_shutdown(async move { end.closed().await })
            .await;
    }
}

/// The axum extractor for the queue to the control loop.
pub(crate) type CallQueue = State<mpsc::Sender<IncomingCall>>;

/// `POST /v1/call`.
async fn call(State(calls): CallQueue, body: Body) -> HttpResponse {
    let request = read(body).await.and_then(|body| Request::from_json(&body));
    let result = match request {
        Ok(request) if request.needs_descriptors() => Err(ApiError::usage(
            "this request requires namespace file descriptors; send it to the attach socket",
        )),
        Ok(request) => ask(&calls, request, None).await,
        Err(error) => Err(error),
    };
    respond(result, Answer::to_json)
}

async fn read(body: Body) -> Result<Vec<u8>, ApiError> {
    let announced = body.size_hint().lower();
    let mut chunks = body.into_data_stream();
    let mut bytes = Vec::new();
    while announced.max(bytes.len() as u64) <= LARGEST_REQUEST as u64 {
        match chunks.next().await {
            Some(chunk) => bytes.extend_from_slice(&chunk.map_err(ApiError::undecodable)?),
            None => return Ok(bytes),
        }
    }
    // Most clients read the response only once they have sent everything.
    tokio::spawn(chunks.count());
    let limit = LARGEST_REQUEST >> 20;
    let reason = format!("the request is larger than the limit of {limit} MiB");
    Err(ApiError::usage(reason))
}

/// `GET /v1/status` and `GET /v1/report`, for clients such as curl.
async fn document(State(calls): CallQueue, request: Request) -> HttpResponse {
    respond(ask(&calls, request, None).await, Answer::to_document)
}

fn respond(
    result: Result<Response, ApiError>,
    encode: fn(&Answer) -> serde_json::Result<Vec<u8>>,
) -> HttpResponse {
    let code = result.as_ref().map_or_else(http_status, |_| StatusCode::OK);
    match encode(&result.into()) {
        Ok(json) => (code, [(CONTENT_TYPE, "application/json")], json).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

pub(crate) fn http_status(error: &ApiError) -> StatusCode {
    match error.code {
        ErrorCode::Failed => StatusCode::CONFLICT,
        ErrorCode::Usage => StatusCode::BAD_REQUEST,
        ErrorCode::NoRouter | ErrorCode::NotNow => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// A request that awaits its response. `reply` is closed if the client has disconnected.
#[derive(Debug)]
pub struct IncomingCall {
    /// The request.
    pub request: Request,
    /// The file descriptors of the container's network namespace, for requests that need them.
    pub descriptors: Option<Descriptors>,
    /// The channel for the response. If it is dropped unused, the client is notified that the
    /// router is stopping.
    pub reply: oneshot::Sender<Result<Response, ApiError>>,
}

/// Sends a request to the control loop and waits for the response, up to the request's timeout.
///
/// If the client disconnects, this future is dropped, which closes `reply`.
pub(crate) async fn ask(
    calls: &mpsc::Sender<IncomingCall>,
    request: Request,
    descriptors: Option<Descriptors>,
) -> Result<Response, ApiError> {
    let client_timeout = request.client_timeout();
    let ending = || ApiError::no_router("the router is stopping");
    let asked = async {
        let (reply, answer) = oneshot::channel();
        let call = IncomingCall {
            request,
            descriptors,
            reply,
        };
        calls.send(call).await.map_err(|_| ending())?;
        answer.await.map_err(|_| ending())?
    };
    let late = |_| {
        ApiError::not_now(format!(
            "the request to the router timed out after {} s",
            client_timeout.as_secs()
        ))
    };
    timeout(client_timeout, asked).await.map_err(late)?
}

/// The clients that are waiting for a response from the control loop.
#[derive(Default)]
pub struct Callers {
    waiting: BTreeMap<CallId, Caller>,
    next: u64,
    cni_times: CniTimes,
}

struct Caller {
    reply: oneshot::Sender<Result<Response, ApiError>>,
    descriptors: Option<Descriptors>,
    /// The verb and arrival time of a CNI call.
    cni: Option<(&'static str, Instant)>,
}

impl Callers {
    /// Registers a call, and returns its id and its request.
    pub fn add(&mut self, call: IncomingCall, now: Instant) -> (CallId, Request) {
        let id = CallId(self.next);
        self.next += 1;
        let cni = cni_times::verb(&call.request).map(|verb| (verb, now));
        let caller = Caller {
            reply: call.reply,
            descriptors: call.descriptors,
            cni,
        };
        self.waiting.insert(id, caller);
        (id, call.request)
    }

    /// Takes the namespace file descriptors that the client passed with a call.
    pub fn take_descriptors(&mut self, call: CallId) -> Option<Descriptors> {
        self.waiting.get_mut(&call)?.descriptors.take()
    }

    /// Sends the response to a call. It is discarded if the client has disconnected.
    pub fn answer(&mut self, call: CallId, result: Result<Response, ApiError>) {
        let Some(caller) = self.waiting.remove(&call) else {
            return;
        };
        if let Some((verb, began)) = caller.cni {
            self.cni_times.add(verb, began.elapsed(), result.is_err());
        }
        let _ = caller.reply.send(result);
    }

    /// Returns the latency histograms of the CNI calls.
    pub fn cni_times(&self) -> Vec<CallTimes> {
        self.cni_times.list()
    }
}

#[cfg(test)]
mod tests;
