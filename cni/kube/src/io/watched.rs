//! A copy of all objects of one kind, which follows the API server over expired watches and restarts.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt as _};
use kube::runtime::watcher::{Config, Error, Event, watcher};
use kube::{Api, Resource, ResourceExt as _};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until};

/// How long one watch lasts. A connection that died in silence is noticed a little later.
const WATCH_SECONDS: u32 = 30;
/// The pause after an error. It does not grow: when the API server is back after an hour, all must soon agree.
const RETRY: Duration = Duration::from_secs(2);
/// How often the API server is asked for a kind of object that it does not know.
const UNKNOWN_KIND_RETRY: Duration = Duration::from_secs(20);

/// Keeps a `T` for each object of the kind `K`. It asks the API server only while somebody waits for [`Self::changed`].
pub(crate) struct Watched<K, T> {
    /// All objects by name; one in a namespace is called `NAMESPACE/NAME`. `None` before the first list is complete.
    pub(crate) all: Option<BTreeMap<String, T>>,
    /// The objects of a list that is not complete yet.
    listed: BTreeMap<String, T>,
    events: BoxStream<'static, Result<Event<K>, Error>>,
    read: Box<dyn Fn(&K) -> T>,
    is_optional: bool,
    paused_until: Instant,
}

impl<K: Resource + Clone + Debug + DeserializeOwned + Send + 'static, T: PartialEq> Watched<K, T> {
    /// Watches these objects. `read` takes from each what matters here.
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

    /// Makes it no error if the API server does not know this kind. There are no such objects then.
    pub(crate) fn optional(self) -> Self {
        Self { is_optional: true, ..self }
    }

    /// All objects; none before the first list is complete.
    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.all.iter().flat_map(BTreeMap::values)
    }

    /// Waits until [`Self::all`] has changed. Nothing is lost if the wait is given up, and the watch goes on after an error.
    pub(crate) async fn changed(&mut self) -> Result<(), Error> {
        loop {
            sleep_until(self.paused_until).await;
            let has_changed = match self.events.next().await {
                Some(Ok(event)) => self.handle_event(event),
                Some(Err(error)) => self.handle_error(error)?,
                None => std::future::pending().await,
            };
            if has_changed {
                return Ok(());
            }
        }
    }

    /// Returns whether [`Self::all`] has changed.
    fn handle_event(&mut self, event: Event<K>) -> bool {
        match event {
            Event::Init => self.listed.clear(),
            Event::InitApply(object) => drop(self.listed.insert(full_name(&object), (self.read)(&object))),
            Event::InitDone => {
                let listed = Some(std::mem::take(&mut self.listed));
                return std::mem::replace(&mut self.all, listed) != self.all;
            }
            Event::Apply(object) => {
                let (name, new) = (full_name(&object), (self.read)(&object));
                let all = self.all.get_or_insert_default();
                return all.insert(name.clone(), new).as_ref() != all.get(&name);
            }
            Event::Delete(object) => {
                return self.all.as_mut().is_some_and(|all| all.remove(&full_name(&object)).is_some());
            }
        }
        false
    }

    /// Pauses the watch. Returns the error, or whether the objects of an optional kind have gone with it.
    fn handle_error(&mut self, error: Error) -> Result<bool, Error> {
        let is_unknown = matches!(&error, Error::InitialListFailed(error) if is_missing(error));
        self.paused_until = Instant::now() + if is_unknown { UNKNOWN_KIND_RETRY } else { RETRY };
        if is_unknown && self.is_optional {
            return Ok(self.all.replace(BTreeMap::new()).is_none_or(|before| !before.is_empty()));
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

/// Whether the API server does not know a kind of object, or has no such object.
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

    /// Plays these events, and returns the UIDs after each change that is reported.
    fn changes(events: Vec<Event<Namespace>>) -> Vec<String> {
        let mut watched = Watched {
            all: None,
            listed: BTreeMap::new(),
            events: stream::iter(events).map(Ok).boxed(),
            read: Box::new(|object: &Namespace| object.uid().unwrap()),
            is_optional: false,
            paused_until: Instant::now() - RETRY,
        };
        let mut changes = Vec::new();
        while let Some(changed) = watched.changed().now_or_never() {
            changed.unwrap();
            changes.push(watched.values().cloned().collect());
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
        assert_eq!(changes(events), ["12", "32", "3", ""]);
    }
}
