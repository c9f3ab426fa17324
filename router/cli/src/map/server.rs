//! The HTTP server of the map: static files, and the status as JSON. Any other request gets 404.

use std::{collections::BTreeMap, net::Ipv4Addr, sync::Arc, time::Duration};

use anyhow::Context as _;
use axum::{
    Json, Router,
    extract::State,
    http::{HeaderMap, Method, StatusCode, Uri, header},
    response::{IntoResponse, Response as HttpResponse},
};
use serde::Serialize;
use tokio::{net::TcpListener, task::spawn_blocking};
use weft_api::{Client, Endpoint, Request, Response, Status};
use weft_fastpath::MacAddr;
use weft_gossip::PeerName;

use crate::{error::CliError, secret, status};
use weft_router::api::io::limit::Bounded;
use weft_router::status::io::http::devices::{self, VxlanTraffic};
use weft_router::status::io::http::rebinding::is_for_loopback;

/// Maximum number of concurrent connections. A browser opens at most six; any excess waits in the
/// listen backlog.
const CONNECTIONS: usize = 32;
/// Maximum lifetime of a connection, after which the browser reconnects.
const LIFETIME: Duration = Duration::from_secs(3_600);

/// The static files: name, content type and content.
const FILES: [(&str, &str, &str); 6] = [
    ("", "text/html; charset=utf-8", include_str!("page.html")),
    (
        "page.css",
        "text/css; charset=utf-8",
        include_str!("page.css"),
    ),
    ("page.js", SCRIPT, include_str!("page.js")),
    ("topology.js", SCRIPT, include_str!("topology.js")),
    ("status.js", SCRIPT, include_str!("status.js")),
    ("format.js", SCRIPT, include_str!("format.js")),
];
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Security headers: same-origin resources and scripts only, no framing, no referrer (which would
/// leak the URL), and no caching.
const HEADERS: [(header::HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src \
         data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::CACHE_CONTROL, "no-store"),
];

/// The map's HTTP server, bound to its port. [`Self::serve`] runs it.
pub(super) struct Server {
    listener: TcpListener,
    port: u16,
    page: Page,
}

/// The state shared by request handlers.
struct Page {
    /// The random path prefix, with a slash at both ends.
    prefix: String,
    client: Client,
}

/// The JSON document that the page renders.
#[derive(Serialize)]
struct Snapshot {
    status: Status,
    /// The containers on each peer. A container is described by its first name (if any), its
    /// addresses, and in parentheses why it is out of rotation.
    containers: BTreeMap<String, Vec<String>>,
    /// Fastpath traffic counters, summed over all peers.
    fastpath: Option<VxlanTraffic>,
}

impl Server {
    /// Listens on a free port of the loopback interface.
    pub(super) async fn bind(client: Client) -> Result<Self, CliError> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .await
            .context("cannot listen on 127.0.0.1")?;
        let port = listener
            .local_addr()
            .context("cannot get the listening port")?
            .port();
        let prefix = format!("/{}/", hex::encode(secret::random::<16>()?));
        Ok(Self {
            listener,
            port,
            page: Page { prefix, client },
        })
    }

    /// Returns the URL of the page.
    pub(super) fn address(&self) -> String {
        format!("http://127.0.0.1:{}{}", self.port, self.page.prefix)
    }

    /// The TCP port of the page.
    pub(super) fn port(&self) -> u16 {
        self.port
    }

    /// Serves requests until the future is dropped.
    pub(super) async fn serve(self) {
        let router = Router::new()
            .fallback(answer)
            .with_state(Arc::new(self.page));
        // The result is ignored, because `axum::serve` never fails.
        let _ = axum::serve(Bounded::new(self.listener, CONNECTIONS, LIFETIME), router).await;
    }
}

/// Handles an HTTP request: serves a static file or the status under the secret path prefix, and
/// 404 otherwise.
async fn answer(
    State(page): State<Arc<Page>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> HttpResponse {
    // Another `Host` header may be that of a page that uses DNS rebinding.
    if method != Method::GET || !is_for_loopback(&headers) {
        return StatusCode::NOT_FOUND.into_response();
    }
    let Some(name) = uri.path().strip_prefix(&page.prefix) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let response = if let Some((_, kind, text)) = FILES.iter().find(|(file, ..)| *file == name) {
        ([(header::CONTENT_TYPE, *kind)], *text).into_response()
    } else if name == "status" {
        status(page.client.clone()).await
    } else {
        StatusCode::NOT_FOUND.into_response()
    };
    (HEADERS, response).into_response()
}

/// Queries the router on a blocking thread.
async fn status(client: Client) -> HttpResponse {
    match spawn_blocking(move || snapshot(&client)).await {
        Ok(Ok(snapshot)) => Json(snapshot).into_response(),
        Ok(Err(error)) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

fn snapshot(client: &Client) -> Result<Snapshot, CliError> {
    let status = status::fetch(client)?;
    let Response::Endpoints(endpoints) = client.call(&Request::Endpoints)? else {
        return Err(CliError::Unexpected);
    };
    let fastpath = status
        .bridge
        .parse()
        .ok()
        .and_then(|bridge| devices::carried(&bridge, &status));
    Ok(Snapshot {
        status,
        containers: containers(endpoints),
        fastpath,
    })
}

/// Groups container endpoints by peer. Skips the hosts' own endpoints (`weft expose`), and
/// endpoints that have only a learned MAC address and no IP address.
fn containers(endpoints: Vec<Endpoint>) -> BTreeMap<String, Vec<String>> {
    let mut containers: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for endpoint in endpoints {
        let Ok(peer) = endpoint.peer.parse::<PeerName>() else {
            continue;
        };
        let is_bridge = MacAddr::from_peer(peer.as_u64()).to_string() == endpoint.mac;
        if is_bridge || endpoint.addresses.is_empty() {
            continue;
        }

        let mut words: Vec<String> = endpoint.names.into_iter().take(1).collect();
        words.extend(endpoint.addresses.iter().map(ToString::to_string));
        if let Some(reason) = endpoint.out_of_rotation {
            words.push(format!("({reason})"));
        }
        containers
            .entry(endpoint.peer)
            .or_default()
            .push(words.join(" "));
    }
    containers
}

#[cfg(test)]
mod tests;
