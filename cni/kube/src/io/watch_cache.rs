//! A watch cache of all objects of one kind. It survives expired watches and API server restarts,
//! and knows its age.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use futures_util::stream::StreamExt as _;
use kube::runtime::watcher::Event;
use kube::{Resource, ResourceExt as _};
use serde::de::DeserializeOwned;
use tokio::sync::watch::Sender;
use tokio::time::Instant;
use weft_api::{Code, Problem};
use weft_kube::reflector::MAX_AGE;

use super::list_watch::{self, Events, Failure, Selection, Watches};

/// How often the users of a cache report [`WatchCache::problem`].
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Caches a `T` for each object of kind `K`. The watch only makes progress while [`Self::changed`]
/// is awaited.
pub(crate) struct WatchCache<K, T> {
    /// All objects by name, or by `NAMESPACE/NAME` if namespaced. `None` until the initial list is
    /// complete.
    pub(crate) all: Option<BTreeMap<String, T>>,
    /// The objects received so far from a list request that is still in progress. The value is
    /// `None` if it equals that in `all`, so that a new list does not double the memory.
    listed: BTreeMap<String, Option<T>>,
    events: Events<K>,
    /// Extracts the value to cache from an object.
    read: Box<dyn Fn(&K) -> T>,
    /// The name of the resource, such as `pods`.
    resource: String,
    /// When the API server last confirmed the cache.
    renewed: Sender<Instant>,
    last_error: Option<(Instant, String)>,
}

impl<K: Resource + Clone + Debug + DeserializeOwned + Send + 'static, T: PartialEq>
    WatchCache<K, T>
{
    /// Watches a kind in all namespaces. `read` extracts the value to cache from each object.
    pub(crate) fn new(
        watches: &Watches,
        kind: &K::DynamicType,
        read: impl Fn(&K) -> T + 'static,
    ) -> Self {
        Self::selecting(watches, Selection::all::<K>(kind), read)
    }

    /// Like [`Self::new`], for some objects of a kind.
    pub(crate) fn selecting(
        watches: &Watches,
        selection: Selection,
        read: impl Fn(&K) -> T + 'static,
    ) -> Self {
        let path = selection.path.clone();
        let resource = path.rsplit('/').next().unwrap_or_default();
        let events = |renewed| list_watch::events(watches, selection, renewed);
        Self::with_events(resource, events, read)
    }

    /// Like [`Self::new`], and feeds a second cache from the same watch. Both must be awaited.
    pub(crate) fn pair<U: PartialEq>(
        watches: &Watches,
        kind: &K::DynamicType,
        read: impl Fn(&K) -> T + 'static,
        read_second: impl Fn(&K) -> U + 'static,
    ) -> (Self, WatchCache<K, U>) {
        let mut first = Self::new(watches, kind, read);
        let [events, copy] = list_watch::tee(first.events);
        first.events = events;
        let second = WatchCache {
            renewed: first.renewed.clone(),
            ..WatchCache::with_events(&first.resource, |_| copy, read_second)
        };
        (first, second)
    }

    /// Like [`Self::new`], with a custom watch. That must send each time at which the server has
    /// confirmed its events.
    pub(crate) fn with_events(
        resource: &str,
        events: impl FnOnce(Sender<Instant>) -> Events<K>,
        read: impl Fn(&K) -> T + 'static,
    ) -> Self {
        let renewed = Sender::new(Instant::now());
        Self {
            all: None,
            listed: BTreeMap::new(),
            events: events(renewed.clone()),
            read: Box::new(read),
            resource: resource.to_owned(),
            renewed,
            last_error: None,
        }
    }

    /// Reports a cache that may have missed changes. `effect` says what that means for the user.
    pub(crate) fn problem(&self, effect: &str) -> Option<Problem> {
        let renewed = *self.renewed.borrow();
        let age = renewed.elapsed();
        if age <= MAX_AGE {
            return None;
        }

        let age = age.as_secs();
        let error = self.last_error.as_ref().filter(|(at, _)| *at >= renewed);
        let cause = error.map_or("the API server does not answer", |(_, error)| error);
        Some(Problem::error(
            Code::KubernetesStale,
            &self.resource,
            format!(
                "weft-kube has been unable to watch {} for {age} s, so {effect}: {cause}",
                self.resource
            ),
            "let this node reach the Service `kubernetes`; if the request is forbidden, apply \
             Weft's manifest again; if it is unauthorized, delete Weft's pod on this node",
        ))
    }

    /// Looks up an object by its key in [`Self::all`].
    pub(crate) fn get(&self, name: &str) -> Option<&T> {
        self.all.as_ref()?.get(name)
    }

    /// All objects; empty until the initial list is complete.
    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.all.iter().flat_map(BTreeMap::values)
    }

    /// Waits until [`Self::all`] has changed, and returns the names of the objects that differ.
    /// Cancel-safe. After an error, the next call resumes the watch.
    pub(crate) async fn changed(&mut self) -> Result<Vec<String>, Failure> {
        loop {
            let was_listed = self.all.is_some();
            let changed = match self.events.next().await {
                Some(Ok(event)) => self.handle_event(event),
                Some(Err(error)) => {
                    self.last_error = Some((Instant::now(), error.to_string()));
                    return Err(error);
                }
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
                let name = full_name(&object);
                let Some(all) = &mut self.all else {
                    return Vec::new();
                };
                if all.remove(&name).is_some() {
                    return vec![name];
                }
            }
        }
        Vec::new()
    }

    /// Returns the name of an object, and its value unless the cache has that.
    fn compare(&self, object: &K) -> (String, Option<T>) {
        let name = full_name(object);
        let new = (self.read)(object);
        let has_changed = self.get(&name) != Some(&new);
        (name, has_changed.then_some(new))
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

    /// Replays these events, and returns the changed names and the cached UIDs after each reported
    /// change.
    fn changes(events: Vec<Event<Namespace>>) -> Vec<String> {
        let mut watched = WatchCache::with_events(
            "namespaces",
            |_| stream::iter(events).map(Ok).boxed(),
            |object: &Namespace| object.uid().unwrap(),
        );
        let mut changes = Vec::new();
        while let Some(changed) = watched.changed().now_or_never() {
            changes.push(
                changed
                    .unwrap()
                    .iter()
                    .chain(watched.values())
                    .cloned()
                    .collect(),
            );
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
