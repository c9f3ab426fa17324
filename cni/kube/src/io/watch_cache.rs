//! A watch cache of all objects of one kind. It survives expired watches and API server restarts.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt as _};
use kube::runtime::watcher::{Config, Error, Event, watcher};
use kube::{Api, Resource, ResourceExt as _};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until};

/// The timeout of one watch request, in seconds. A connection that died silently is detected shortly after the timeout.
const WATCH_SECONDS: u32 = 30;
/// Retry interval after an error. There is no backoff, so that nodes converge quickly even after a long outage.
const RETRY: Duration = Duration::from_secs(2);
/// Retry interval for a resource kind that the API server does not know.
const UNKNOWN_KIND_RETRY: Duration = Duration::from_secs(20);

/// Caches a `T` for each object of kind `K`. The watch only makes progress while [`Self::changed`] is awaited.
pub(crate) struct WatchCache<K, T> {
    /// All objects by name, or by `NAMESPACE/NAME` if namespaced. `None` until the initial list is complete.
    pub(crate) all: Option<BTreeMap<String, T>>,
    /// The objects received so far from a list request that is still in progress. One that `all` has in the same
    /// form is `None`, so that a new list does not double the memory.
    listed: BTreeMap<String, Option<T>>,
    events: BoxStream<'static, Result<Event<K>, Error>>,
    read: Box<dyn Fn(&K) -> T>,
    is_optional: bool,
    paused_until: Instant,
}

impl<K: Resource + Clone + Debug + DeserializeOwned + Send + 'static, T: PartialEq> WatchCache<K, T> {
    /// Watches `api`. `read` extracts the value to cache from each object.
    pub(crate) fn new(api: Api<K>, read: impl Fn(&K) -> T + 'static) -> Self {
        Self {
            all: None,
            listed: BTreeMap::new(),
            events: watcher(api, Config::default().timeout(WATCH_SECONDS)).boxed(),
            read: Box::new(read),
            is_optional: false,
            paused_until: Instant::now(),
        }
    }

    /// Treats a kind that the API server does not know as an empty list instead of an error.
    pub(crate) fn optional(self) -> Self {
        Self { is_optional: true, ..self }
    }

    /// All objects; empty until the initial list is complete.
    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.all.iter().flat_map(BTreeMap::values)
    }

    /// Waits until [`Self::all`] has changed, and returns the names of the objects that differ. Cancel-safe. After an
    /// error, the next call resumes the watch.
    pub(crate) async fn changed(&mut self) -> Result<Vec<String>, Error> {
        loop {
            sleep_until(self.paused_until).await;
            let was_listed = self.all.is_some();
            let changed = match self.events.next().await {
                Some(Ok(event)) => self.handle_event(event),
                Some(Err(error)) => self.handle_error(error)?,
                None => std::future::pending().await,
            };
            if !changed.is_empty() || was_listed != self.all.is_some() {
                return Ok(changed);
            }
        }
    }

    /// Applies a watch event to the cache. Returns the names of the objects that have changed.
    fn handle_event(&mut self, event: Event<K>) -> Vec<String> {
        match event {
            Event::Init => self.listed.clear(),
            Event::InitApply(object) => {
                let (name, new) = self.compare(&object);
                self.listed.insert(name, new);
            }
            Event::InitDone => return self.finish_list(),
            Event::Apply(object) => {
                if let (name, Some(new)) = self.compare(&object) {
                    self.all.get_or_insert_default().insert(name.clone(), new);
                    return vec![name];
                }
            }
            Event::Delete(object) => {
                let removed = self.all.as_mut().and_then(|all| all.remove_entry(&full_name(&object)));
                return Vec::from_iter(removed.map(|(name, _)| name));
            }
        }
        Vec::new()
    }

    /// Returns the name of an object, and its value unless the cache has that.
    fn compare(&self, object: &K) -> (String, Option<T>) {
        let name = full_name(object);
        let old = self.all.as_ref().and_then(|all| all.get(&name));
        (name, Some((self.read)(object)).filter(|new| Some(new) != old))
    }

    /// Replaces the cache by the listed objects. Returns the names of those that have changed.
    fn finish_list(&mut self) -> Vec<String> {
        let listed = std::mem::take(&mut self.listed);
        let all = self.all.get_or_insert_default();
        let gone = all.extract_if(.., |name, _| !listed.contains_key(name));
        let mut changed: Vec<String> = gone.map(|(name, _)| name).collect();
        for (name, new) in listed {
            let Some(new) = new else { continue };
            all.insert(name.clone(), new);
            changed.push(name);
        }
        changed
    }

    /// Pauses the watch and returns the error. If the kind is optional and the API server does not know it, empties the
    /// cache instead and returns the names that it had.
    fn handle_error(&mut self, error: Error) -> Result<Vec<String>, Error> {
        let is_unknown = matches!(&error, Error::InitialListFailed(error) if is_missing(error));
        self.paused_until = Instant::now() + if is_unknown { UNKNOWN_KIND_RETRY } else { RETRY };
        if is_unknown && self.is_optional {
            return Ok(self.all.replace(BTreeMap::new()).unwrap_or_default().into_keys().collect());
        }
        Err(error)
    }
}

fn full_name(object: &impl Resource) -> String {
    match object.namespace() {
        Some(namespace) => format!("{namespace}/{}", object.name_any()),
        None => object.name_any(),
    }
}

/// Whether the error is a 404: the API server does not know the kind or the object.
pub(crate) fn is_missing(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 404)
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, stream};
    use k8s_openapi::api::core::v1::Namespace;

    use super::*;

    fn object(name: &str, uid: &str) -> Namespace {
        let mut object = Namespace::default();
        object.metadata.name = Some(name.to_owned());
        object.metadata.uid = Some(uid.to_owned());
        object
    }

    /// Replays these events, and returns the changed names and the cached UIDs after each reported change.
    fn changes(events: Vec<Event<Namespace>>) -> Vec<String> {
        let mut watched = WatchCache {
            all: None,
            listed: BTreeMap::new(),
            events: stream::iter(events).map(Ok).boxed(),
            read: Box::new(|object: &Namespace| object.uid().unwrap()),
            is_optional: false,
            paused_until: Instant::now() - RETRY,
        };
        let mut changes = Vec::new();
        while let Some(changed) = watched.changed().now_or_never() {
            changes.push(changed.unwrap().iter().chain(watched.values()).cloned().collect());
        }
        changes
    }

    #[tokio::test]
    async fn a_list_counts_when_it_is_complete_and_only_what_differs_is_a_change() {
        let events = vec![
            Event::Init,
            Event::InitApply(object("a", "1")),
            Event::InitApply(object("b", "2")),
            Event::InitDone,
            Event::Apply(object("a", "1")),
            Event::Apply(object("a", "3")),
            Event::Delete(object("c", "4")),
            // The watch has expired twice, and b was deleted meanwhile.
            Event::Init,
            Event::InitApply(object("b", "2")),
            Event::Init,
            Event::InitApply(object("a", "3")),
            Event::InitDone,
            Event::Delete(object("a", "3")),
        ];
        assert_eq!(changes(events), ["ab12", "a32", "b3", "a"]);
    }
}
