//! Objects of the API server as a watch reports them, one after the other.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use futures_util::Stream;
use kube::api::Object;
use kube::runtime::WatchStreamExt as _;
use kube::runtime::utils::Backoff;
use kube::runtime::watcher::{self, Event};
use kube::{Api, ResourceExt as _};
use serde::de::DeserializeOwned;

/// How long one watch lasts. A connection that died in silence is noticed a little later.
const WATCH_SECONDS: u32 = 30;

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
    /// Takes an event; `read` takes from an object what matters here. Returns whether anything of that has changed.
    pub(crate) fn handle<P: Clone + Debug, U: Clone + Debug>(
        &mut self,
        event: Event<Object<P, U>>,
        read: impl Fn(&Object<P, U>) -> T,
    ) -> bool {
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

fn full_name<P: Clone + Debug, U: Clone + Debug>(object: &Object<P, U>) -> String {
    match object.namespace() {
        Some(namespace) => format!("{namespace}/{}", object.name_any()),
        None => object.name_any(),
    }
}

/// The pause after an error, always the same: when the API server is back after an hour, all must soon agree.
struct Pause(Duration);

impl Iterator for Pause {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        Some(self.0)
    }
}

impl Backoff for Pause {
    fn reset(&mut self) {}
}

/// Reports every change of the objects of one kind, over expired watches and restarts of the API server. After an error it waits
/// for this long.
pub(crate) fn watch<P, U>(
    api: Api<Object<P, U>>,
    pause: Duration,
) -> impl Stream<Item = Result<Event<Object<P, U>>, watcher::Error>>
where
    P: Clone + Debug + DeserializeOwned + Send + 'static,
    U: Clone + Debug + Default + DeserializeOwned + Send + 'static,
{
    watcher::watcher(api, watcher::Config::default().timeout(WATCH_SECONDS)).backoff(Pause(pause))
}
