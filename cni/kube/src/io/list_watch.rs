//! Sends the requests of a [`Reflector`], and turns their answers into a stream of events.

use std::fmt::Debug;
use std::pin::Pin;
use std::time::Duration;

use futures_util::future::poll_fn;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use hyper::body::Body as _;
use hyper::header::RETRY_AFTER;
use kube::api::{ListParams, ObjectList, WatchEvent, WatchParams};
use kube::core::{Request, Status};
use kube::runtime::watcher::Event;
use kube::{Client, Resource, ResourceExt as _};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::sync::watch::{Receiver, Sender};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep_until, timeout};
use weft_kube::reflector::{History, Outcome, Reflector, SILENCE_LIMIT, Step, WATCH_SECONDS};

/// The number of objects in a page, as in client-go.
const PAGE_SIZE: u32 = 500;

/// The events of a watch.
pub(crate) type Events<K> = BoxStream<'static, Result<Event<K>, Failure>>;

/// Why a request has failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{message}")]
    Refused {
        code: u16,
        message: String,
        retry_after: Option<Duration>,
    },
    #[error("the API server does not answer")]
    Silent,
    #[error("{0}")]
    Other(String),
}

impl From<Elapsed> for Failure {
    fn from(_: Elapsed) -> Self {
        Self::Silent
    }
}

impl From<kube::Error> for Failure {
    /// Keeps the API server's message, or else the innermost cause.
    fn from(error: kube::Error) -> Self {
        if let kube::Error::Api(status) = error {
            let seconds = status.details.map(|details| details.retry_after_seconds);
            return Self::Refused {
                code: status.code,
                message: status.message,
                retry_after: seconds.map(|seconds| Duration::from_secs(seconds.into())),
            };
        }
        let cause = anyhow::Chain::new(&error).next_back();
        Self::Other(cause.map(ToString::to_string).unwrap_or_default())
    }
}

impl Failure {
    /// Whether the API server does not know the kind.
    pub(crate) fn is_missing(&self) -> bool {
        matches!(self, Self::Refused { code: 404, .. })
    }

    fn outcome(&self) -> Outcome {
        match self {
            Self::Refused { code: 410, .. } => Outcome::Expired,
            Self::Refused {
                code: 429,
                retry_after,
                ..
            } => Outcome::Throttled(*retry_after),
            Self::Refused { .. } | Self::Silent | Self::Other(_) => Outcome::Failed,
        }
    }
}

/// What all watches of this process share.
#[derive(Clone)]
pub(crate) struct Watches {
    pub(crate) client: Client,
    relists: Sender<()>,
}

impl Watches {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            relists: Sender::new(()),
        }
    }

    /// Makes every cache list again. Each keeps its objects until its list is complete.
    pub(crate) fn relist_all(&self) {
        self.relists.send_replace(());
    }
}

/// The objects to watch.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selection {
    /// The path of their collection, such as `/api/v1/pods`.
    pub(crate) path: String,
    pub(crate) fields: Option<String>,
    pub(crate) labels: Option<String>,
}

impl Selection {
    /// Selects a kind in all namespaces.
    pub(crate) fn all<K: Resource>(kind: &K::DynamicType) -> Self {
        Self {
            path: K::url_path(kind, None),
            ..Self::default()
        }
    }
}

/// Lists and then watches, for ever. `renewed` gets each time at which the server has confirmed the
/// events so far, which they cannot show themselves: a quiet watch has none.
pub(crate) fn events<K: Resource + Clone + Debug + DeserializeOwned + Send + 'static>(
    watches: &Watches,
    selection: Selection,
    renewed: Sender<Instant>,
) -> Events<K> {
    let start = Instant::now().into_std();
    let list_watch = ListWatch {
        relists: watches.relists.subscribe(),
        watches: watches.clone(),
        selection,
        reflector: Reflector::new(start),
        watch: stream::empty().boxed(),
        renewed,
    };
    let steps = stream::unfold(list_watch, |mut list_watch| async {
        let events = list_watch.step().await;
        Some((stream::iter(events), list_watch))
    });
    steps.flatten().boxed()
}

/// Copies events into two streams. If one is not read, the other waits after a page of events.
pub(crate) fn tee<K: Clone + Send + 'static>(mut events: Events<K>) -> [Events<K>; 2] {
    let (to_first, first) = mpsc::channel(PAGE_SIZE as usize);
    let (to_second, second) = mpsc::channel(PAGE_SIZE as usize);
    tokio::spawn(async move {
        while let Some(event) = events.next().await {
            // One stream goes on if the other is dropped.
            let _ = to_first.send(event.clone()).await;
            let _ = to_second.send(event).await;
        }
    });
    [first, second].map(|mut copy| stream::poll_fn(move |context| copy.poll_recv(context)).boxed())
}

struct ListWatch<K> {
    watches: Watches,
    relists: Receiver<()>,
    selection: Selection,
    reflector: Reflector,
    watch: BoxStream<'static, kube::Result<WatchEvent<K>>>,
    renewed: Sender<Instant>,
}

impl<K: Resource + Clone + Debug + DeserializeOwned + Send + 'static> ListWatch<K> {
    /// Carries out the next step, and returns its events.
    async fn step(&mut self) -> Vec<Result<Event<K>, Failure>> {
        let (step, due) = self.reflector.poll_step();
        if matches!(step, Step::List(_) | Step::Watch(_)) {
            self.watch = stream::empty().boxed();
        }
        if Instant::now() < due.into() {
            sleep_until(due.into()).await;
        }

        let mut events = Vec::new();
        let result = match step {
            Step::List(token) => self.list(token, &mut events).await,
            Step::Watch(version) => self.open(&version).await,
            Step::Confirm => self.ask_version().await,
            Step::Read(limit) => tokio::select! {
                event = timeout(limit, self.watch.next()) => match event {
                    Ok(Some(event)) => read(event, &mut events),
                    Ok(None) => Ok(Outcome::Ended),
                    Err(_) => Ok(Outcome::Silent),
                },
                Ok(()) = self.relists.changed() => {
                    self.reflector.relist();
                    return Vec::new();
                }
            },
        };

        let mut events: Vec<_> = events.into_iter().map(Ok).collect();
        let outcome = result.unwrap_or_else(|failure| {
            let outcome = failure.outcome();
            events.push(Err(failure));
            outcome
        });
        let before = self.reflector.renewed();
        if self.reflector.handle(outcome, Instant::now().into_std()) == History::Rewound {
            tracing::warn!("the API server is behind this node, as after a restore of etcd");
            self.watches.relist_all();
        }
        if self.reflector.renewed() != before {
            self.renewed.send_replace(self.reflector.renewed().into());
        }
        events
    }

    async fn list(
        &mut self,
        token: Option<String>,
        events: &mut Vec<Event<K>>,
    ) -> Result<Outcome, Failure> {
        if token.is_none() {
            self.relists.mark_unchanged();
            events.push(Event::Init);
        }
        let params = ListParams {
            field_selector: self.selection.fields.clone(),
            label_selector: self.selection.labels.clone(),
            limit: Some(PAGE_SIZE),
            continue_token: token,
            ..ListParams::default()
        };
        let page = fetch(&self.watches.client, &self.selection.path, &params).await?;
        let version = version(page.metadata.resource_version)?;
        let next = page.metadata.continue_.filter(|token| !token.is_empty());
        events.extend(page.items.into_iter().map(Event::InitApply));
        if next.is_none() {
            events.push(Event::InitDone);
        }
        Ok(Outcome::Page { version, next })
    }

    async fn open(&mut self, version: &str) -> Result<Outcome, Failure> {
        let params = WatchParams {
            field_selector: self.selection.fields.clone(),
            label_selector: self.selection.labels.clone(),
            timeout: Some(WATCH_SECONDS),
            ..WatchParams::default()
        };
        let request = Request::new(&self.selection.path)
            .watch(&params, version)
            .map_err(kube::Error::BuildRequest)?;
        let opening = self.watches.client.request_events(request);
        self.watch = timeout(SILENCE_LIMIT, opening).await??.boxed();
        Ok(Outcome::Accepted)
    }

    /// Asks for one object. With a selector, the server would read all of them from etcd.
    #[expect(clippy::needless_pass_by_ref_mut, reason = "`self` is not `Sync`")]
    async fn ask_version(&mut self) -> Result<Outcome, Failure> {
        let params = ListParams::default().limit(1);
        let page = fetch::<K>(&self.watches.client, &self.selection.path, &params).await?;
        version(page.metadata.resource_version).map(Outcome::Version)
    }
}

fn read<K: Resource>(
    event: kube::Result<WatchEvent<K>>,
    events: &mut Vec<Event<K>>,
) -> Result<Outcome, Failure> {
    let (seen, event) = match event? {
        WatchEvent::Added(object) | WatchEvent::Modified(object) => {
            (object.resource_version(), Some(Event::Apply(object)))
        }
        WatchEvent::Deleted(object) => (object.resource_version(), Some(Event::Delete(object))),
        WatchEvent::Bookmark(bookmark) => (Some(bookmark.metadata.resource_version), None),
        WatchEvent::Error(status) => return Err(kube::Error::Api(status).into()),
    };
    events.extend(event);
    version(seen).map(Outcome::Event)
}

/// A watch without a version would start at any time, and miss deletions.
fn version(text: Option<String>) -> Result<String, Failure> {
    text.filter(|text| !text.is_empty())
        .ok_or_else(|| Failure::Other("the API server sent no resource version".to_owned()))
}

/// Gets one page. `kube::Api` would drop the header `Retry-After`, and cannot tell a slow page from
/// one that has stalled.
async fn fetch<K: Clone + DeserializeOwned>(
    client: &Client,
    path: &str,
    params: &ListParams,
) -> Result<ObjectList<K>, Failure> {
    let request = Request::new(path)
        .list(params)
        .map_err(kube::Error::BuildRequest)?;
    let response = timeout(SILENCE_LIMIT, client.send(request.map(Into::into))).await??;
    let (head, mut body) = response.into_parts();
    let mut bytes = Vec::new();
    loop {
        let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context));
        let Some(frame) = timeout(SILENCE_LIMIT, frame).await? else {
            break;
        };
        bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    if head.status.is_success() {
        return Ok(serde_json::from_slice(&bytes).map_err(kube::Error::SerdeError)?);
    }

    let status = serde_json::from_slice::<Status>(&bytes);
    let header = head.headers.get(RETRY_AFTER);
    let seconds = header.and_then(|value| value.to_str().ok()?.parse().ok());
    Err(Failure::Refused {
        code: head.status.as_u16(),
        message: status.map_or_else(|_| head.status.to_string(), |status| status.message),
        retry_after: seconds.map(Duration::from_secs),
    })
}
