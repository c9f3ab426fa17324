//! What the plugin asks of the Docker Engine API: networks, containers and events.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use axum::body::{Body, BodyDataStream};
use axum::http::StatusCode;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hyper::client::conn::http1::SendRequest;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::time::{Instant, sleep, timeout};
use weft_api::{StoppedContainer, network_name};
use weft_docker::Response;

use crate::listed::Listed;
use crate::members::{Container, Image};
use crate::networks::Network;
use crate::predecessors::{Predecessors, Role};

/// Request timeout. Docker blocks inspect requests for a container while it is starting.
const TIMEOUT: Duration = Duration::from_secs(5);
/// After this long without any response, `Docker::starting` takes the remaining inspect requests
/// for blocked: if there is one, and if there are several. A longer time delays each restart of a
/// container; a shorter one mistakes a slow response for a start.
const BLOCKED_AFTER: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(500)];
/// Lists the containers that could start. The filter is
/// `{"status":["created","exited","restarting"]}`, URL-encoded.
const LIST_IDLE: &str = "/containers/json?all=1&filters=%7B\
                         %22status%22%3A%5B%22created%22%2C%22exited%22%2C%22restarting%22%5D%7D";
/// The events that change the networks, or a container's names, connections or health.
const EVENTS: [&str; 11] = [
    "create",
    "destroy",
    "connect",
    "disconnect",
    "rename",
    "start",
    "health_status",
    "pause",
    "unpause",
    "kill",
    "die",
];

/// A client for Docker's unix socket. Every request opens its own connection.
#[derive(Clone, Debug)]
pub(crate) struct Docker {
    socket: PathBuf,
    /// Whether there is a subscription to its events. A daemon that is starting its containers
    /// after a reboot accepts connections, but answers nothing.
    is_serving: Arc<AtomicBool>,
    ended: Arc<Mutex<Predecessors>>,
}

fn lock(ended: &Mutex<Predecessors>) -> MutexGuard<'_, Predecessors> {
    ended.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A subscription to Docker's events.
pub(crate) struct Events {
    stream: BodyDataStream,
    /// What has been received and not yet returned. Each event is a line of JSON.
    buffer: Vec<u8>,
    /// Dropping the sender closes the connection.
    _sender: SendRequest<Body>,
    ended: Arc<Mutex<Predecessors>>,
}

/// One of Docker's events.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Event {
    /// What the subject is, such as `container` or `network`.
    r#type: String,
    action: String,
    actor: Actor,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Actor {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Attributes")]
    attributes: BTreeMap<String, String>,
}

impl Event {
    /// The ID of the container or network that the event is about.
    pub(crate) fn subject(&self) -> &str {
        &self.actor.id
    }

    /// The ID of the container that the event changes: its subject, or the one that joins or leaves
    /// a network.
    pub(crate) fn container(&self) -> &str {
        match (self.action.as_str(), self.actor.attributes.get("container")) {
            ("connect" | "disconnect", Some(container)) => container,
            _ => self.subject(),
        }
    }

    pub(crate) fn creates_network(&self) -> bool {
        self.r#type == "network" && self.action == "create"
    }

    pub(crate) fn removes_network(&self) -> bool {
        self.r#type == "network" && self.action == "destroy"
    }

    /// Whether the container joins or leaves a network that may belong to `driver`.
    pub(crate) fn may_concern(&self, driver: &str) -> bool {
        let named = self.actor.attributes.get("type");
        matches!(self.action.as_str(), "connect" | "disconnect")
            && named.is_none_or(|named| named == driver)
    }

    pub(crate) fn is_start(&self) -> bool {
        self.action == "start"
    }

    /// The signal that Docker has sent to the container, if this is a `kill` event.
    pub(crate) fn signal(&self) -> Option<i32> {
        if self.action != "kill" {
            return None;
        }
        self.actor.attributes.get("signal")?.parse().ok()
    }
}

impl Events {
    /// Remembers a container that is ending. Its events have its name and its labels.
    fn note_end(&self, event: &Event) {
        let attributes = &event.actor.attributes;
        if event.r#type == "container"
            && matches!(event.action.as_str(), "kill" | "die" | "destroy")
            && let Some(name) = attributes.get("name")
        {
            let role = Role::new(name, attributes);
            lock(&self.ended).handle_ended(event.subject(), role, Instant::now().into_std());
        }
    }

    /// Waits for the next event.
    pub(crate) async fn next(&mut self) -> Result<Event> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                let event = serde_json::from_slice(&line);
                let event = event.context("cannot decode an event of Docker")?;
                self.note_end(&event);
                return Ok(event);
            }
            ensure!(
                self.buffer.len() <= Response::LIMIT,
                "an event of Docker is too large"
            );
            let chunk = self
                .stream
                .next()
                .await
                .context("Docker closed the event stream")??;
            self.buffer.extend_from_slice(&chunk);
        }
    }
}

impl Docker {
    pub(crate) fn new(socket: PathBuf) -> Self {
        Self {
            socket,
            is_serving: Arc::default(),
            ended: Arc::default(),
        }
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.is_serving.load(Ordering::Relaxed)
    }

    pub(crate) fn set_serving(&self, is_serving: bool) {
        self.is_serving.store(is_serving, Ordering::Relaxed);
    }

    /// Subscribes to the events. While Docker starts, that waits for the moment when it serves.
    pub(crate) async fn events(&self) -> Result<Events> {
        // The filter is `{"event":["create",…]}`, URL-encoded.
        let path = format!(
            "/events?filters=%7B%22event%22%3A%5B%22{}%22%5D%7D",
            EVENTS.join("%22%2C%22")
        );
        let Response { body, sender } = self.get(&path).await?;
        Ok(Events {
            stream: body.into_data_stream(),
            buffer: Vec::new(),
            _sender: sender,
            ended: Arc::clone(&self.ended),
        })
    }

    /// Lists all networks, without their containers.
    pub(crate) async fn networks(&self) -> Result<Vec<Network>> {
        self.read("/networks").await
    }

    /// Returns a network with its containers; `None` if it has been removed.
    pub(crate) async fn network(&self, id: &str) -> Result<Option<Network>> {
        self.find(&format!("/networks/{id}")).await
    }

    pub(crate) async fn create_network(&self, network: &serde_json::Value) -> Result<()> {
        ensure!(self.is_serving(), "Docker's API does not answer");
        let sent = weft_docker::send(&self.socket, "POST", "/networks/create", Some(network));
        let answered = timeout(2 * TIMEOUT, sent).await;
        answered.context("creating a network timed out")?.map(drop)
    }

    /// Lists all containers, also the stopped ones.
    pub(crate) async fn containers(&self) -> Result<Vec<Listed>> {
        self.read("/containers/json?all=1").await
    }

    /// Inspects a container. The caller must compare it with its image (`members/image.rs`).
    pub(crate) async fn container(&self, id: &str) -> Result<Container> {
        self.read(&format!("/containers/{id}/json")).await
    }

    /// Like [`Self::container`], but returns `None` if the container has been removed.
    pub(crate) async fn find_container(&self, id: &str) -> Result<Option<Container>> {
        self.find(&format!("/containers/{id}/json")).await
    }

    /// Returns those of these containers that Docker is starting, or replacing with one that it is
    /// starting. A daemon that is restoring its containers answers nothing, so all count then.
    pub(crate) async fn starting(&self, stopped: Vec<StoppedContainer>) -> Vec<StoppedContainer> {
        if stopped.is_empty() || !self.is_serving() {
            return stopped;
        }
        let Ok(listed) = self.read::<Vec<Listed>>(LIST_IDLE).await else {
            return stopped;
        };

        // The containers that may be asking, each with what it would take over.
        let idle = Vec::from_iter(listed.iter().map(Listed::to_idle));
        let networks = BTreeSet::from_iter(stopped.iter().filter_map(|one| one.network.as_ref()));
        let now = Instant::now().into_std();
        let mut candidates = BTreeMap::new();
        for (container, listed) in idle.iter().zip(&listed) {
            let heritage = lock(&self.ended).inheritance(container, &idle, &stopped, now);
            let mut own = listed.network_names();
            if !heritage.is_empty() || own.any(|name| networks.contains(&network_name(name))) {
                candidates.insert(container.id.as_str(), (&container.role.project, heritage));
            }
        }

        let is_heir = |id: &str| !candidates[id].1.is_empty();
        let locked = self.locked(candidates.keys().copied().collect(), is_heir);
        let locked = Vec::from_iter(locked.await.into_iter().map(|id| &candidates[id]));
        // Docker does not say which of them asks, and no address may pass to another project.
        if locked.windows(2).any(|pair| pair[0].0 != pair[1].0) {
            return Vec::new();
        }
        let heritage = locked.into_iter().flat_map(|(_, heritage)| heritage);
        heritage.copied().cloned().collect()
    }

    /// Returns those of these containers that Docker has locked. It may return others too if none
    /// of them `matters`.
    ///
    /// No event announces a start. But Docker locks a container until it has its address, so a
    /// request to describe it blocks, while the list needs no lock.
    async fn locked<'a>(
        &self,
        mut pending: BTreeSet<&'a str>,
        matters: impl Fn(&str) -> bool,
    ) -> BTreeSet<&'a str> {
        let inspect = async |id: &'a str| {
            // An error also shows that the container is not locked.
            let _ = self.get(&format!("/containers/{id}/json")).await;
            id
        };
        let mut answers = FuturesUnordered::from_iter(pending.iter().copied().map(inspect));
        while pending.iter().any(|id| matters(id)) {
            let limit = BLOCKED_AFTER[usize::from(pending.len() > 1)];
            // A busy daemon is slow for all requests, so a later one must overtake these.
            let overtaken = async {
                sleep(limit).await;
                let _ = self.read::<IgnoredAny>(LIST_IDLE).await;
            };
            tokio::select! {
                biased;
                Some(id) = answers.next() => pending.remove(id),
                () = overtaken => break,
            };
        }
        pending
    }

    /// Returns a container's image; `None` if it has been removed.
    pub(crate) async fn image(&self, container: &Container) -> Result<Option<Image>> {
        let path = format!("/images/{}/json", container.image_id());
        if let Some(image) = self.find(&path).await? {
            return Ok(Some(image));
        }
        // With the containerd image store, even a build without changes replaces the image's ID.
        let path = format!("/images/{}/json?manifests=1", container.image_name());
        let rebuilt: Option<Image> = self.find(&path).await.unwrap_or_default();
        Ok(rebuilt.filter(|image| container.has_manifest_of(image)))
    }

    async fn find<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        match self.read(path).await {
            Err(error) if error.downcast_ref() == Some(&StatusCode::NOT_FOUND) => Ok(None),
            result => result,
        }
    }

    async fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let answered = async { self.get(path).await?.json().await };
        timeout(TIMEOUT, answered)
            .await
            .with_context(|| format!("Docker API request {path} timed out"))?
    }

    async fn get(&self, path: &str) -> Result<Response> {
        weft_docker::send(&self.socket, "GET", path, None).await
    }
}
