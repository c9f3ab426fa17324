//! The HTTP server for `/metrics`, `/healthz` and `/readyz`, on a TCP address.
//!
//! Each request becomes an [`IncomingCall`] to the control loop. The number and the duration of
//! connections are limited.

pub mod devices;
pub(crate) mod metrics;
pub mod rebinding;

use std::{io, net::SocketAddr, time::Duration};

use axum::{
    Router,
    extract::{Request as HttpRequest, State},
    http::{StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response as HttpResponse},
    routing::get,
};
use tokio::{net::TcpListener, sync::mpsc};
use weft_api::{ApiError, Metrics, Request, Response};
use weft_fastpath::BridgeName;

use crate::api::io::limit::Bounded;
use crate::api::io::server::{CallQueue, IncomingCall, ask, http_status};

/// The maximum number of metrics connections. At the limit, a new connection evicts the oldest, so
/// that health checks are answered even if a local process holds many connections open.
const METRICS_CONNECTIONS: usize = 32;
/// The longest time that a connection to `/metrics` may last.
const METRICS_LIFETIME: Duration = Duration::from_secs(20);

/// The metrics server, with a bound socket. It accepts connections once [`Self::serve`] is called.
#[derive(Debug)]
pub struct MetricsServer {
    listener: TcpListener,
    bridge: BridgeName,
}

impl MetricsServer {
    /// Listens on the address. `bridge` identifies the VXLAN devices whose counters are exported.
    ///
    /// # Errors
    ///
    /// Fails if the address cannot be bound.
    pub async fn bind(address: SocketAddr, bridge: BridgeName) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await.map_err(|error| {
            let message = format!("cannot listen on {address} for metrics: {error}");
            io::Error::new(error.kind(), message)
        })?;
        Ok(Self { listener, bridge })
    }

    /// Returns the address, with the port that the kernel chose if 0 was given.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot report the socket's address.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves until the receiver of `calls` is dropped, then finishes the responses in progress.
    pub async fn serve(self, calls: mpsc::Sender<IncomingCall>) {
        let end = calls.clone();
        let only_loopback = self
            .address()
            .is_ok_and(|address| address.ip().is_loopback());
        let bridge = self.bridge;
        let mut router = Router::new()
            .route(
                "/metrics",
                get(move |calls: CallQueue| scrape(calls, bridge.clone())),
            )
            .route("/healthz", get(health))
            .route("/readyz", get(readiness))
            .with_state(calls);
        // Check `Host` only on loopback. On other addresses, Prometheus may use any host name.
        if only_loopback {
            router = router.layer(middleware::from_fn(refuse_other_names));
        }

        let listener = Bounded::ending_oldest(self.listener, METRICS_CONNECTIONS, METRICS_LIFETIME);
        // axum's serve never fails.
        let _ = axum::serve(listener, router)
            .with_graceful_shutdown(async move { end.closed().await })
            .await;
    }
}

/// Rejects a request whose `Host` is not a loopback name, to prevent DNS rebinding. A request
/// without `Host` is allowed, because it cannot come from a browser.
async fn refuse_other_names(request: HttpRequest, next: Next) -> HttpResponse {
    if request.headers().contains_key(header::HOST)
        && !rebinding::is_for_loopback(request.headers())
    {
        let text = "this port is for this host only: use 127.0.0.1 or localhost as the host name\n";
        return (StatusCode::FORBIDDEN, text).into_response();
    }
    next.run(request).await
}

/// `GET /metrics`.
async fn scrape(State(calls): CallQueue, bridge: BridgeName) -> HttpResponse {
    match snapshot(&calls).await {
        Ok(snapshot) => {
            let fastpath = devices::counters(&bridge, &snapshot.status);
            match metrics::encode(snapshot, fastpath) {
                Ok(text) => ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response(),
                Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
            }
        }
        Err(error) => (http_status(&error), error.message).into_response(),
    }
}

/// `GET /healthz` succeeds if the control loop and the data plane answer.
async fn health(State(calls): CallQueue) -> HttpResponse {
    match ask(&calls, Request::Health, None).await {
        Ok(_) => (StatusCode::OK, "ok\n").into_response(),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
    }
}

/// `GET /readyz` succeeds if the router can attach containers.
async fn readiness(State(calls): CallQueue) -> HttpResponse {
    match ask(&calls, Request::Health, None).await {
        // The reply to `Health` lists why the router is not ready.
        Ok(Response::Done(reasons)) if !reasons.is_empty() => {
            let text = format!("not ready: {}\n", reasons.join("; "));
            (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
        }
        Ok(_) => (StatusCode::OK, "ready\n").into_response(),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
    }
}

async fn snapshot(calls: &mpsc::Sender<IncomingCall>) -> Result<Metrics, ApiError> {
    let Response::Metrics(metrics) = ask(calls, Request::Metrics, None).await? else {
        return Err(ApiError::failed(
            "unexpected response type from the control loop",
        ));
    };
    Ok(*metrics)
}

#[cfg(test)]
mod tests;
