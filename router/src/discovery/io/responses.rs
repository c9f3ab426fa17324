//! Answers the HTTP requests of the discovery socket from the catalogue.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Query, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::serve::IncomingStream;
use futures_util::stream::{self, Stream, StreamExt as _};
use serde::Serialize;
use serde_json::json;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{Server, lock};
use crate::api::io::limit::Bounded;
use crate::discovery::catalogue::{Catalogue, Container};
use crate::discovery::documents;
use crate::discovery::filters::{ContainerFilter, EventFilter};
use crate::discovery::request::{Request, RequestError, Version};
use crate::io::{clock, or_never};

/// How many containers or events make one chunk of a response. Other clients get their turn
/// between two chunks.
const CHUNK: usize = 32;

/// What is remembered of one connection.
#[derive(Clone, Debug, Default)]
pub(super) struct Connection {
    /// The number of the first event after its last list. Traefik lists and inspects all containers
    /// before it asks for events, and would miss what has changed meanwhile.
    after_list: Arc<Mutex<Option<u64>>>,
}

impl Connected<IncomingStream<'_, Bounded<UnixListener>>> for Connection {
    fn connect_info(_: IncomingStream<'_, Bounded<UnixListener>>) -> Self {
        Self::default()
    }
}

impl IntoResponse for RequestError {
    fn into_response(self) -> Response {
        let status = match self {
            Self::Invalid(_) => StatusCode::BAD_REQUEST,
            Self::NotFound(_) => StatusCode::NOT_FOUND,
            Self::Unsupported => StatusCode::FORBIDDEN,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        };
        (status, Json(json!({"message": self.to_string()}))).into_response()
    }
}

pub(super) async fn respond(
    State(server): State<Arc<Server>>,
    ConnectInfo(connection): ConnectInfo<Connection>,
    Query(parameters): Query<BTreeMap<String, String>>,
    method: Method,
    uri: Uri,
) -> impl IntoResponse {
    let response = match Request::parse(method.as_str(), uri.path(), &parameters) {
        Ok((version, request)) => answer(&server, &connection, version, request).await,
        Err(error) => Err(error),
    };
    let headers = [
        ("api-version", Version::NEWEST.to_string()),
        ("ostype", "linux".to_owned()),
    ];
    (headers, response)
}

async fn answer(
    server: &Server,
    connection: &Connection,
    version: Version,
    request: Request,
) -> Result<Response, RequestError> {
    Ok(match request {
        Request::Ping => ([(CACHE_CONTROL, "no-cache")], "OK").into_response(),
        Request::Version => Json(documents::version()).into_response(),
        Request::Containers { .. } if *server.is_stopping.borrow() => {
            return Err(RequestError::Unavailable);
        }
        Request::Containers { filter, limit } => {
            let read = |catalogue: &Catalogue| {
                *lock(&connection.after_list) = Some(catalogue.next_event());
                filter.narrow(catalogue.all(), |word| find(catalogue, word))
            };
            let containers = server.read(read).await?;
            let chunks = list(containers, filter, limit, version);
            streamed("application/json", chunks)
        }
        Request::Container(word) => {
            let container = server.read(|catalogue| find(catalogue, &word)).await?;
            Json(documents::inspection(&container)).into_response()
        }
        Request::Networks(filter) => {
            let read = |catalogue: &Catalogue| {
                let mut networks = catalogue.networks();
                networks.retain(|name, id| filter.admits(name, id));
                let networks = networks.iter();
                Ok(Vec::from_iter(
                    networks.map(|(name, id)| documents::network(name, id)),
                ))
            };
            Json(server.read(read).await?).into_response()
        }
        Request::Network(word) => {
            let read = |catalogue: &Catalogue| {
                let networks = catalogue.networks();
                let by_id = || networks.iter().find(|(_, id)| id.starts_with(&word));
                let found = networks.get_key_value(word.as_str()).or_else(by_id);
                let document = found.map(|(name, id)| documents::network(name, id));
                document.ok_or_else(|| RequestError::NotFound(format!("network {word} not found")))
            };
            Json(server.read(read).await?).into_response()
        }
        Request::Events {
            filter,
            since,
            until,
        } => {
            let after_list = lock(&connection.after_list).take();
            let read = |catalogue: &Catalogue| {
                // As in Docker, `until` alone also asks for the past.
                let since = since.or(until.map(|_| Duration::ZERO));
                let first = since.map(|time| catalogue.first_event_since(time));
                Ok(first.or(after_list).unwrap_or(catalogue.next_event()))
            };
            let next = server.read(read).await?;
            let events = Events {
                catalogue: server.catalogue.subscribe(),
                is_stopping: server.is_stopping.subscribe(),
                next,
                until,
                filter,
                version,
            };
            let chunks = stream::unfold(events, Events::next_chunk);
            streamed(documents::events_type(version), chunks)
        }
    })
}

fn find(catalogue: &Catalogue, word: &str) -> Result<Arc<Container>, RequestError> {
    match &catalogue.find(word)[..] {
        [only] => Ok(Arc::clone(only)),
        [] => Err(RequestError::NotFound(format!("No such container: {word}"))),
        several => Err(RequestError::Invalid(format!(
            "{word} may mean any of {} containers; give the whole ID",
            several.len()
        ))),
    }
}

fn streamed(kind: &'static str, chunks: impl Stream<Item = Vec<u8>> + Send + 'static) -> Response {
    let chunks = chunks.then(|chunk| async {
        tokio::task::yield_now().await;
        Ok::<_, Infallible>(chunk)
    });
    ([(CONTENT_TYPE, kind)], Body::from_stream(chunks)).into_response()
}

fn append(bytes: &mut Vec<u8>, document: &impl Serialize) {
    serde_json::to_writer(bytes, document).expect("all maps have string keys");
}

/// Returns the chunks of the JSON array with the first `limit` containers that `filter` admits.
fn list(
    containers: Vec<Arc<Container>>,
    filter: Box<ContainerFilter>,
    limit: usize,
    version: Version,
) -> impl Stream<Item = Vec<u8>> {
    let mut count = 0;
    let items = stream::iter(containers).chunks(CHUNK).map(move |chunk| {
        let mut bytes = Vec::new();
        for container in chunk {
            if count < limit && filter.admits(&container) {
                bytes.extend((count > 0).then_some(b','));
                append(&mut bytes, &documents::summary(&container, version));
                count += 1;
            }
        }
        bytes
    });
    let text = |text: &str| stream::iter([text.as_bytes().to_vec()]);
    text("[").chain(items).chain(text("]\n"))
}

/// One client's stream of events.
struct Events {
    catalogue: watch::Receiver<Option<Catalogue>>,
    is_stopping: watch::Receiver<bool>,
    /// The number of the next event.
    next: u64,
    until: Option<Duration>,
    filter: EventFilter,
    version: Version,
}

impl Events {
    /// Waits for further events. The stream ends at `until`, when the router stops, and when the
    /// client has missed events. It then lists the containers again.
    async fn next_chunk(mut self) -> Option<(Vec<u8>, Self)> {
        loop {
            if let Some(chunk) = self.take_ready().ok()? {
                return Some((chunk, self));
            }
            let left = self.until.map(|end| end.saturating_sub(clock::unix_time()));
            tokio::select! {
                changed = self.catalogue.changed() => changed.ok()?,
                _ = self.is_stopping.changed() => return None,
                () = or_never(left.map(sleep)) => return None,
            }
        }
    }

    /// Encodes the next events, if there are any.
    fn take_ready(&mut self) -> Result<Option<Vec<u8>>, RequestError> {
        let catalogue = self.catalogue.borrow_and_update();
        let events = catalogue
            .as_ref()
            .and_then(|all| all.events_from(self.next));
        let events = events.ok_or(RequestError::Unavailable)?.take(CHUNK);
        let mut chunk = None;
        for event in events.take_while(|event| self.until.is_none_or(|end| event.time <= end)) {
            self.next += 1;
            let bytes: &mut Vec<u8> = chunk.get_or_insert_default();
            if self.filter.admits(event) {
                append(bytes, &documents::event(event, self.version));
                bytes.push(b'\n');
            }
        }
        Ok(chunk)
    }
}
