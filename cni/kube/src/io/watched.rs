//! Objects of the API server as a watch reports them, one after the other.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use futures_util::stream::{Stream, StreamExt as _, unfold};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Resource, ResourceExt as _};
use serde::de::DeserializeOwned;

/// How long one watch lasts. A connection that died in silence is noticed a little later.
const WATCH_SECONDS: u32 = 30;
/// The pause after an error. It does not grow: when the API server is back after an hour, all must soon agree.
const RETRY: Duration = Duration::from_secs(2);
/// How often the API server is asked for a kind of object that it does not know.
const UNKNOWN_KIND_RETRY: Duration = Duration::from_secs(20);

/// What is known of all objects of one kind, by name; one in a namespace is called `NAMESPACE/NAME`.
#[derive(Debug)]
pub(crate) struct Watched<T> {
    /// All objects; `None` before the first list is complete.
    pub(crate) all: Option<BTreeMap<String, T>>,
    listed: BTreeMap<String, T>,
}

impl<T> Default for Watched<T> {
    fn default() -> Self {
        Self { all: None, listed: BTreeMap::new() }
    }
}

impl<T: PartialEq> Watched<T> {
    /// All objects; none before the first list is complete.
    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.all.iter().flat_map(BTreeMap::values)
    }

    /// Takes an event; `read` takes from an object what matters here. Returns whether anything of that has changed.
    pub(crate) fn handle<K: Resource>(&mut self, event: Event<K>, read: impl Fn(&K) -> T) -> bool {
        match event {
            Event::Init => self.listed.clear(),
            Event::InitApply(object) => drop(self.listed.insert(full_name(&object), read(&object))),
            Event::InitDone => {
                let listed = Some(std::mem::take(&mut self.listed));
                return std::mem::replace(&mut self.all, listed) != self.all;
            }
            Event::Apply(object) => {
                let (name, new) = (full_name(&object), read(&object));
                let all = self.all.get_or_insert_default();
                return all.insert(name.clone(), new).as_ref() != all.get(&name);
            }
            Event::Delete(object) => {
                return self.all.as_mut().is_some_and(|all| all.remove(&full_name(&object)).is_some());
            }
        }
        false
    }
}

fn full_name(object: &impl Resource) -> String {
    match object.namespace() {
        Some(namespace) => format!("{namespace}/{}", object.name_any()),
        None => object.name_any(),
    }
}

/// Whether the API server does not know a kind of object, or has no such object.
pub(crate) fn is_missing(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 404)
}

/// Reports every change of the objects of one kind, over expired watches and restarts of the API server.
pub(crate) fn watch<K>(api: Api<K>) -> impl Stream<Item = Result<Event<K>, watcher::Error>>
where
    K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let events = watcher::watcher(api, watcher::Config::default().timeout(WATCH_SECONDS)).boxed();
    unfold((events, None), async |(mut events, pause)| {
        if let Some(pause) = pause {
            tokio::time::sleep(pause).await;
        }
        let event = events.next().await?;
        let pause = match &event {
            Ok(_) => None,
            Err(watcher::Error::InitialListFailed(error)) if is_missing(error) => Some(UNKNOWN_KIND_RETRY),
            Err(_) => Some(RETRY),
        };
        Some((event, (events, pause)))
    })
}
