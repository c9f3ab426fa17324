//! What the plugin asks of the Docker Engine API: networks, containers and events.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use axum::body::{Body, BodyDataStream};
use axum::http::StatusCode;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hyper::client::conn::http1::SendRequest;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};
use weft_api::StoppedContainer;
use weft_docker::Response;

use crate::listed::Listed;
use crate::members::{Container, Image};
use crate::networks::Network;

/// Request timeout. Docker blocks inspect requests for a container while it is starting.
const TIMEOUT: Duration = Duration::from_secs(5);
/// After this long without any response, `Docker::starting` takes the remaining inspect requests
/// for blocked. A longer time delays each restart of a container; a shorter one mistakes a slow
/// response for a start.
const BLOCKED_AFTER: Duration = Duration::from_millis(500);
/// Lists the containers that could start again. The filter is `{"status":["exited","restarting"]}`,
/// URL-encoded.
const LIST_STOPPED: &str =
    "/containers/json?all=1&filters=%7B%22status%22%3A%5B%22exited%22%2C%22restarting%22%5D%7D";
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
}

/// A subscription to Docker's events.
pub(crate) struct Events {
    stream: BodyDataStream,
    /// What has been received and not yet returned. Each event is a line of JSON.
    buffer: Vec<u8>,
    /// Dropping the sender closes the connection.
    _sender: SendRequest<Body>,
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

    /// Whether a network has been created or removed.
    pub(crate) fn changes_networks(&self) -> bool {
        self.r#type == "network" && matches!(self.action.as_str(), "create" | "destroy")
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
    /// Waits for the next event.
    pub(crate) async fn next(&mut self) -> Result<Event> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return serde_json::from_slice(&line).context("cannot decode an event of Docker");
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
        }
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.is_serving.load(Ordering::Relaxed)
    }

    pub(crate) fn set_serving(&self, is_serving: bool) {
        self.is_serving.store(is_serving, Ordering::Relaxed);
    }

    pub(crate) async fn events(&self) -> Result<Events> {
        // The filter is `{"event":["create",…]}`, URL-encoded.
        let path = format!(
            "/events?filters=%7B%22event%22%3A%5B%22{}%22%5D%7D",
            EVENTS.join("%22%2C%22")
        );
        let Response { body, sender } = timeout(TIMEOUT, self.get(&path))
            .await
            .context("subscribing to Docker events timed out")??;
        Ok(Events {
            stream: body.into_data_stream(),
            buffer: Vec::new(),
            _sender: sender,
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

    /// Lists all containers, also the stopped ones.
    pub(crate) async fn containers(&self) -> Result<Vec<Listed>> {
        self.read("/containers/json?all=1").await
    }

    /// Inspects a container. The caller must compare it with its image (`members/image.rs`).
    pub(crate) async fn container(&self, id: &str) -> Result<Container> {
        self.read(&format!("/containers/{id}/json")).await
    }

    /// Returns those of these containers that Docker is starting.
    ///
    /// No event announces a start. But Docker locks a container until it has its address, so a
    /// request to describe it blocks, while the list needs no lock. A daemon that is restoring its
    /// containers answers nothing, so all of `stopped` count as starting.
    pub(crate) async fn starting(
        &self,
        mut stopped: Vec<StoppedContainer>,
    ) -> Vec<StoppedContainer> {
        if stopped.is_empty() {
            return stopped;
        }

        let asked_at = Instant::now();
        let mut limit = BLOCKED_AFTER;
        if let Ok(listed) = self.read::<Vec<Listed>>(LIST_STOPPED).await {
            stopped
                .retain(|container| listed.iter().any(|item| item.id.starts_with(&container.id)));
            limit += asked_at.elapsed(); // A busy daemon is slow for all requests.
        }

        let mut pending = BTreeMap::new();
        let mut answers = FuturesUnordered::new();
        for container in &stopped {
            pending.insert(&container.id, container);
            answers.push(async move {
                let path = format!("/containers/{}/json", container.id);
                // An error also shows that the container is not locked.
                let _ = self.get(&path).await;
                &container.id
            });
        }
        while let Ok(Some(id)) = timeout(limit, answers.next()).await {
            pending.remove(id);
        }
        pending.into_values().cloned().collect()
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
