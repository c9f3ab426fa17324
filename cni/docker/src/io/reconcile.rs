//! Reconciles the router's attachments with the Docker API. It registers the names, networks and
//! health of containers, which Docker does not pass to network drivers, and removes the attachments
//! of containers that exited while this plugin or the router was down. What it finds goes into the
//! plugin's heartbeats.
//!
//! A scan is one full comparison of Docker with the router, to which it sends its changes as one
//! batch. Between two scans, `changes.rs` follows single containers. Events are read concurrently,
//! because either can wait seconds for Docker, and a container that is stopping must stop being a
//! backend of VIPs and shared DNS names at once.
//!
//! An attachment's `netns` is not a path here, but a placeholder made from Docker's endpoint ID
//! (`ids::netns`).

mod changes;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail};
use futures_util::future::{join_all, join4, try_join_all};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep};
use weft_api::{
    ApiError, Attachment, DOCKER_NETNS, DockerHeartbeat, DockerHost, ErrorCode, Request, Response,
    split_name,
};

use super::docker::{Docker, Event};
use super::host::Host;
use crate::driver::System as _;
use crate::ids::short;
use crate::inspected::Inspected;
use crate::link::{Endpoint, Placement};
use crate::listed::Listed;
use crate::members::{Container, Image, Members, Neighbours, Unlisted};
use crate::networks::{Network, Networks};

/// Retry interval while Docker or the router is down.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a batch waits for further inspections. Docker blocks that of a starting container,
/// which must not keep the others closed.
const BATCH_TIME: Duration = Duration::from_millis(25);
/// The longest time between two scans, in case an event was lost.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// How long Docker's API must fail before the router is told. Single failures are normal: a network
/// may be removed between being listed and being inspected.
const REPORT_AFTER: Duration = Duration::from_secs(10);
/// How long Docker's API must fail before the heartbeat says that no network needs this plugin, as
/// when Docker has been uninstalled.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// What a scan has read before it looks at single containers.
struct Scan<'a> {
    router: &'a DockerHost,
    /// By their `netns`.
    attachments: BTreeMap<&'a str, &'a Attachment>,
    networks: Networks,
}

impl Scan<'_> {
    /// Returns the namespace that the router has for a container, or had when that stopped. Its
    /// short ID is one of its names.
    fn namespace_of(&self, id: &str) -> Option<&str> {
        let names = self.attachments.values().flat_map(|one| &one.names);
        let running = names.map(|full| split_name(full));
        let stopped = self.router.stopped.iter();
        let stopped = stopped.map(|one| (one.id.as_str(), one.namespace.as_deref()));
        running.chain(stopped).find(|(name, _)| *name == id)?.1
    }
}

fn by_netns(attachments: &[Attachment]) -> BTreeMap<&str, &Attachment> {
    let all = attachments.iter();
    all.map(|one| (one.netns.as_str(), one)).collect()
}

/// Keeps the router's attachments in sync with Docker.
pub(crate) struct Reconciler {
    docker: Docker,
    host: Host,
    /// The name by which Docker knows this plugin.
    driver: String,
    findings: watch::Sender<DockerHeartbeat>,
    /// The containers by their IDs. The lock is held while the router is called, so that
    /// registrations arrive in order, but never during a call to Docker, which can block for
    /// seconds.
    inspected: Mutex<BTreeMap<String, Inspected>>,
    /// The containers on no Weft network, by their IDs. Each is inspected once, to warn if it seems
    /// meant for Weft (`Container::left_out`).
    outsiders: RefCell<BTreeMap<String, Container>>,
    /// The IDs of the containers that have had no event since they were inspected.
    unchanged: RefCell<BTreeSet<String>>,
    /// The IDs of the containers on a Weft network.
    watched: RefCell<BTreeSet<String>>,
    /// The IDs of those that have had an event since they were followed.
    changed: RefCell<BTreeSet<String>>,
    /// The IDs of the containers whose events cause a scan: those that should be on a Weft network
    /// and are not.
    irregular: RefCell<BTreeSet<String>>,
    /// Docker's networks, and whether it has created one since it listed them.
    networks: RefCell<Vec<Network>>,
    has_new_network: Cell<bool>,
    has_changed: Notify,
    /// The IDs of the other containers that have started, until they are inspected.
    started: RefCell<BTreeSet<String>>,
    has_started: Notify,
    /// The images of the containers by their IDs. They stay known if Docker removes them.
    images: RefCell<BTreeMap<String, Rc<Image>>>,
    needs_scan: Notify,
}

impl Reconciler {
    pub(crate) fn new(
        docker: Docker,
        host: Host,
        driver: String,
        findings: watch::Sender<DockerHeartbeat>,
    ) -> Self {
        Self {
            docker,
            host,
            driver,
            findings,
            inspected: Mutex::default(),
            outsiders: RefCell::default(),
            unchanged: RefCell::default(),
            watched: RefCell::default(),
            changed: RefCell::default(),
            irregular: RefCell::default(),
            networks: RefCell::default(),
            has_new_network: Cell::default(),
            has_changed: Notify::new(),
            started: RefCell::default(),
            has_started: Notify::new(),
            images: RefCell::default(),
            needs_scan: Notify::new(),
        }
    }

    /// Follows Docker, and starts again after each failure. Never returns.
    pub(crate) async fn run(self) {
        join4(
            self.keep_listening(),
            self.keep_scanning(),
            self.keep_checking_outsiders(),
            self.follow_restarts(),
        )
        .await;
    }

    /// Tells a router that has restarted everything again. Its saved state may be out of date.
    async fn follow_restarts(&self) {
        loop {
            self.host.restarted.notified().await;
            let mut inspected = self.inspected.lock().await;
            inspected.values_mut().for_each(Inspected::forget_router);
            self.needs_scan.notify_one();
        }
    }

    async fn keep_listening(&self) {
        loop {
            let Err(error) = self.listen().await;
            self.docker.set_serving(false);
            tracing::debug!(
                error = format!("{error:#}"),
                "cannot follow Docker's events; retrying"
            );
            self.rescan_all();
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn rescan_all(&self) {
        self.unchanged.borrow_mut().clear();
        self.needs_scan.notify_one();
    }

    async fn listen(&self) -> Result<Infallible> {
        let mut events = self.docker.events().await?;
        self.docker.set_serving(true);
        // Events from before the subscription are lost.
        self.rescan_all();
        loop {
            let event = events.next().await?;
            self.note_stop(&event).await;
            self.handle_event(&event);
        }
    }

    /// Has the container or the network followed, or asks for a scan.
    fn handle_event(&self, event: &Event) {
        let id = event.container();
        self.unchanged.borrow_mut().remove(id);
        let mut watched = self.watched.borrow_mut();
        if event.may_concern(&self.driver) {
            watched.insert(id.to_owned());
        }
        let irregular = self.irregular.borrow();
        // A new network may be the one that a stopped container lacks.
        let is_awaited = event.creates_network() && !irregular.is_empty();
        if irregular.contains(id) || is_awaited || event.removes_network() {
            self.needs_scan.notify_one();
        } else if event.creates_network() {
            self.has_new_network.set(true);
            self.has_changed.notify_one();
        } else if watched.contains(id) {
            self.changed.borrow_mut().insert(id.to_owned());
            self.has_changed.notify_one();
        } else if event.is_start() {
            self.started.borrow_mut().insert(id.to_owned());
            self.has_started.notify_one();
        }
    }

    /// Asks for a scan when a container starts outside Weft that seems meant for it. The periodic
    /// scan finds one that Docker fails to describe.
    async fn keep_checking_outsiders(&self) {
        loop {
            self.has_started.notified().await;
            for id in self.started.take() {
                if let Ok(container) = self.docker.container(&id).await
                    && container.left_out(&BTreeSet::new()).is_some()
                {
                    self.irregular.borrow_mut().insert(id);
                    self.needs_scan.notify_one();
                }
            }
        }
    }

    /// Tells the router if the event begins the stop of a container. If that call fails, the next
    /// scan repeats it.
    async fn note_stop(&self, event: &Event) {
        let Some(signal) = event.signal() else { return };
        let mut inspected = self.inspected.lock().await;
        let Some(entry) = inspected.get_mut(event.subject()) else {
            return;
        };
        if !entry.container.stop().is_requested_by(signal) {
            return;
        }
        entry.stopping_since = Some(Instant::now().into_std());
        self.send_requests(vec![entry]).await;
    }

    /// Scans at once, and then whenever following single containers is not enough.
    async fn keep_scanning(&self) {
        let mut unlisted = Unlisted::default();
        let mut last_error = String::new();
        let mut failing_since = None;
        let mut follows_event = false;
        loop {
            match self.scan(&mut unlisted).await {
                Ok(pause) => {
                    failing_since = None;
                    // Docker sends an event before it updates its list of containers, so look again
                    // soon.
                    let pause = if follows_event {
                        pause.min(RETRY_INTERVAL)
                    } else {
                        pause
                    };
                    let mut next = Instant::now() + pause;
                    if let Some(stale_at) = unlisted.poll_timeout() {
                        next = next.min(stale_at.into());
                    }
                    follows_event = self.follow_changes(next).await;
                }
                Err(error) => {
                    // Only an unbroken series of scans can declare an attachment stale.
                    unlisted = Unlisted::default();
                    let text = format!("{error:#}");
                    let is_router_error = error.is::<ApiError>();
                    if !is_router_error {
                        let since = *failing_since.get_or_insert_with(Instant::now);
                        self.note_docker_failure(&text, since.elapsed());
                    }
                    if text != last_error {
                        tracing::info!(error = text, "cannot register container names; retrying");
                        last_error = text;
                    }
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    fn note_docker_failure(&self, error: &str, lasted: Duration) {
        self.findings.send_modify(|heartbeat| {
            heartbeat.error = (lasted >= REPORT_AFTER).then(|| error.to_owned());
            heartbeat.has_networks = (lasted >= FORGET_AFTER).then_some(false);
        });
    }

    /// Compares the router with Docker. Returns the longest time until the next scan.
    async fn scan(&self, unlisted: &mut Unlisted) -> Result<Duration> {
        // Ask the router first: a container that has a name by then is one that Docker has already
        // listed. If the lists below lack it, it has exited, and is not still starting. `Unlisted`
        // relies on that.
        let mut attachments = self.attachments().await?;
        let router = self.router().await?;
        let networks = self.docker.networks().await?;
        let listed = self.docker.containers().await?;
        if self.recover(&mut attachments, &listed).await {
            return Ok(Duration::ZERO);
        }
        let scan = Scan {
            router: &router,
            attachments: by_netns(&attachments),
            networks: Networks::new(&networks, &self.driver, &router),
        };
        let members = self.members(&listed, &scan).await?;
        let compared = listed.iter();
        let compared =
            compared.filter_map(|container| container.to_compare(&networks, &self.driver));
        let mut heartbeat = DockerHeartbeat {
            containers: compared.collect(),
            ..DockerHeartbeat::default()
        };
        self.watch(&members, &heartbeat, &listed);

        let is_complete = self.register_all(&members, &scan).await;
        let outsiders = listed
            .iter()
            .filter(|one| one.is_outsider(&networks, &self.driver));
        self.inspect_outsiders(outsiders.map(|one| &one.id).collect(), &scan)
            .await;
        let in_use = BTreeSet::from_iter(listed.iter().map(|one| &one.image));
        self.images.borrow_mut().retain(|id, _| in_use.contains(id));

        self.networks.replace(networks);
        self.report_networks(&scan, &mut heartbeat);
        let heartbeat = self.container_findings(heartbeat, &scan).await;
        self.findings.send_replace(heartbeat);

        for stale in unlisted.update(&attachments, &members, Instant::now().into_std()) {
            self.remove(stale).await?;
        }
        Ok(if is_complete {
            SCAN_INTERVAL
        } else {
            RETRY_INTERVAL
        })
    }

    /// Gives the attachments of running containers the endpoints that the router has lost with its
    /// state, and takes these attachments out of the list. Returns whether any has its own again.
    async fn recover(&self, attachments: &mut Vec<Attachment>, listed: &[Listed]) -> bool {
        let mut lost = Vec::new();
        attachments.retain(|attachment| {
            let mut containers = listed.iter().filter(|_| attachment.netns.is_empty());
            let endpoint = containers.find_map(|container| container.endpoint_of(&attachment.id));
            lost.extend(endpoint.map(|endpoint| Request::DockerRecover {
                id: attachment.id.clone(),
                endpoint: endpoint.to_owned(),
            }));
            endpoint.is_none()
        });
        let results = join_all(lost.into_iter().map(|request| self.host.call(request))).await;
        for error in results.iter().filter_map(|result| result.as_ref().err()) {
            tracing::debug!(%error, "cannot give an attachment its endpoint back");
        }
        results.iter().any(Result::is_ok)
    }

    async fn remove(&self, Attachment { id, netns, .. }: &Attachment) -> Result<()> {
        tracing::info!(
            id,
            netns,
            "removing a stale attachment: Docker no longer lists its container"
        );
        let endpoint = netns.replace(DOCKER_NETNS, "");
        self.host
            .sandboxes(|sandboxes, now| sandboxes.handle_leave(&endpoint, now));
        // The id may pass to a new endpoint with the same MAC address.
        let request = Request::Detach {
            id: netns.is_empty().then(|| id.clone()),
            netns: netns.clone(),
            netns_inode: None,
        };
        self.host.call(request).await?;
        Ok(())
    }

    /// Follows the events of the containers that a scan has found, and forgets those that are
    /// gone. One that is newer than the list is followed after the scan.
    fn watch(&self, members: &Members, heartbeat: &DockerHeartbeat, listed: &[Listed]) {
        let existing = BTreeSet::from_iter(listed.iter().map(|one| &one.id));
        let mut watched = self.watched.borrow_mut();
        watched.retain(|id| existing.contains(id) || self.changed.borrow().contains(id));
        watched.extend(members.values().cloned());
        let compared = heartbeat.containers.iter();
        let irregular = compared.filter(|container| {
            let netns = container.netns.as_ref();
            netns.is_none_or(|netns| !members.contains_key(netns))
        });
        let irregular = irregular.map(|container| container.id.clone());
        self.irregular.replace(irregular.collect());
    }

    async fn router(&self) -> Result<DockerHost> {
        let Response::DockerHost(router) = self.host.call(Request::DockerHost).await? else {
            bail!(ApiError::failed("unexpected response of the router"));
        };
        Ok(router)
    }

    async fn attachments(&self) -> Result<Vec<Attachment>> {
        let Response::Attachments(all) = self.host.call(Request::DockerAttachments).await? else {
            bail!(ApiError::failed("unexpected response of the router"));
        };
        Ok(all)
    }

    /// Finds the container of each attachment. Docker's list lacks the endpoints of a container
    /// that is starting, so the networks of the remaining attachments are inspected.
    async fn members(&self, listed: &[Listed], scan: &Scan<'_>) -> Result<Members> {
        let mut members: Members = listed.iter().flat_map(Listed::members).collect();
        let mut to_inspect = BTreeSet::new();
        let attachments = scan.attachments.values();
        for attachment in attachments.filter(|one| !members.contains_key(&one.netns)) {
            let all = scan.networks.ours.iter();
            let mut own = Vec::from_iter(
                all.clone()
                    .filter(|(_, network)| attachment.network.as_ref() == Some(&network.name)),
            );
            // An endpoint that has not joined yet has no network, and causes an event when it does.
            if own.is_empty() && (attachment.network.is_some() || !attachment.names.is_empty()) {
                own.extend(all);
            }
            to_inspect.extend(own.into_iter().map(|(id, _)| id));
        }
        let inspected = try_join_all(to_inspect.iter().map(|id| self.docker.network(id))).await?;
        members.extend(inspected.iter().flatten().flat_map(Network::members));
        members.retain(|netns, _| scan.attachments.contains_key(netns.as_str()));
        Ok(members)
    }

    /// Inspects those of these containers that are new, and forgets all others. The next scan
    /// repeats a failed inspection.
    async fn inspect_outsiders(&self, ids: BTreeSet<&String>, scan: &Scan<'_>) {
        self.outsiders.borrow_mut().retain(|id, _| ids.contains(id));
        let new = ids
            .into_iter()
            .filter(|id| !self.outsiders.borrow().contains_key(*id));
        let attempts = new.map(async |id| Some((id.clone(), self.inspect(id, scan).await.ok()?)));
        let inspected = join_all(attempts).await;
        self.outsiders
            .borrow_mut()
            .extend(inspected.into_iter().flatten());
    }

    /// Writes Weft's networks into a heartbeat.
    fn report_networks(&self, scan: &Scan<'_>, heartbeat: &mut DockerHeartbeat) {
        let networks = self.networks.borrow();
        let ours = || {
            networks
                .iter()
                .filter(|network| network.driver == self.driver)
        };
        let mut saved = scan.networks.ours.clone();
        for (id, network) in &mut saved {
            if let Some(pool) = self.host.pools().of(id) {
                network.pool = Some(pool.to_string());
            }
        }
        heartbeat.has_networks = Some(ours().next().is_some());
        // Without a range, nothing says which networks are private.
        heartbeat.saved_networks = scan.router.range.map(|_| saved);
        heartbeat.networks = ours().map(|network| network.name.clone()).collect();
        heartbeat.pools = ours().flat_map(Network::pools).cloned().collect();
        let subnets = ours().filter_map(|network| Some((network.name.clone(), network.subnet()?)));
        heartbeat.subnets = subnets.collect();
    }

    /// Describes a container to the sandboxes. Returns the short IDs of its endpoints.
    fn describe(
        &self,
        entry: &Inspected,
        neighbours: &Neighbours<'_>,
        scan: &Scan<'_>,
    ) -> Vec<String> {
        let Some(described) = entry.describe(neighbours, scan.router.has_dns) else {
            return Vec::new();
        };
        let endpoints = described.connections.endpoints.iter();
        let ids = endpoints.map(|endpoint| endpoint.id().to_owned()).collect();
        self.host
            .sandboxes(|sandboxes, now| sandboxes.handle_described(described, now));
        ids
    }

    /// Describes each container to the sandboxes, and adds what its inspection has shown.
    async fn container_findings(
        &self,
        mut heartbeat: DockerHeartbeat,
        scan: &Scan<'_>,
    ) -> DockerHeartbeat {
        let inspected = self.inspected.lock().await;
        let neighbours = Neighbours {
            containers: inspected.values().map(|entry| &entry.container).collect(),
            networks: &scan.networks,
        };
        let mut found = BTreeSet::new();
        for entry in inspected.values() {
            entry.report(&neighbours, &mut heartbeat);
            found.extend(self.describe(entry, &neighbours, scan));
        }
        self.host
            .sandboxes(|sandboxes, now| sandboxes.handle_scanned(&found, now));
        for container in self.outsiders.borrow().values() {
            if let Some((name, ignored)) = container.left_out(&heartbeat.networks) {
                heartbeat.ignored_options.insert(name, vec![ignored]);
                self.irregular
                    .borrow_mut()
                    .insert(container.id().to_owned());
            }
        }
        heartbeat
    }

    /// Registers all containers. Returns whether that has succeeded; it can fail while a container
    /// starts or stops.
    async fn register_all(&self, members: &Members, scan: &Scan<'_>) -> bool {
        let mut containers = BTreeMap::<&String, Vec<&String>>::new();
        for (netns, id) in members {
            containers.entry(id).or_default().push(netns);
        }
        let is_member = |id: &String| containers.contains_key(id);
        let mut known = Vec::new();
        // The inspections run concurrently, because Docker blocks that of a starting container.
        let mut inspections = FuturesUnordered::new();
        {
            let mut inspected = self.inspected.lock().await;
            let mut unchanged = self.unchanged.borrow_mut();
            inspected.retain(|id, _| is_member(id));
            unchanged.retain(is_member);
            for (&id, endpoints) in &containers {
                // The ID enters `unchanged` before the inspection, so that an event in the
                // meantime removes it again.
                let has_changed = unchanged.insert(id.clone());
                let entry = inspected.get(id).filter(|_| !has_changed);
                if entry.is_some_and(|entry| has_all(&entry.container, endpoints)) {
                    known.push((id, None));
                } else {
                    inspections.push(async move { (id, self.inspect(id, scan).await) });
                }
            }
        }

        let mut batch = known;
        let mut registered = BTreeSet::new();
        while !batch.is_empty() || !inspections.is_empty() {
            let ready = inspections.by_ref().take_until(sleep(BATCH_TIME));
            for (id, result) in ready.collect::<Vec<_>>().await {
                match result {
                    Ok(container) => batch.push((id, Some(container))),
                    Err(error) => {
                        let error = format!("{error:#}");
                        tracing::debug!(id, error, "cannot inspect a container yet");
                    }
                }
            }
            if !batch.is_empty() {
                let batch = std::mem::take(&mut batch);
                registered.append(&mut self.register(batch, &containers, scan).await);
            }
        }
        let mut unchanged = self.unchanged.borrow_mut();
        unchanged.retain(|id| registered.contains(id));
        registered.len() == containers.len()
    }

    /// Sends the router what it lacks about these containers, some of which have a new
    /// description. Returns the IDs of those whose `endpoints` it now knows completely.
    async fn register(
        &self,
        batch: Vec<(&String, Option<Container>)>,
        endpoints: &BTreeMap<&String, Vec<&String>>,
        scan: &Scan<'_>,
    ) -> BTreeSet<String> {
        // While its inspection was blocked, a container may have joined further networks.
        let has_joined = batch.iter().any(|(id, fresh)| {
            let joined = |one: &Container| one.weft_connections(&scan.networks).len();
            fresh.as_ref().map_or(0, joined) > endpoints[id].len()
        });
        let mut later = None;
        if has_joined {
            let Ok(attachments) = self.attachments().await else {
                return BTreeSet::new();
            };
            later = Some(attachments);
        }
        let later = later.as_deref().map(by_netns);
        let attachments = later.as_ref().unwrap_or(&scan.attachments);

        let mut inspected = self.inspected.lock().await;
        let ids = BTreeSet::from_iter(batch.iter().map(|(id, _)| *id));
        for (id, fresh) in batch {
            let Some(container) = fresh else { continue };
            match inspected.get_mut(id) {
                Some(entry) => entry.refresh(container),
                None => drop(inspected.insert(id.clone(), Inspected::new(container))),
            }
        }
        let mut entries = Vec::new();
        let mut listed = Vec::new();
        for (id, entry) in inspected.iter_mut().filter(|(id, _)| ids.contains(id)) {
            entry.handle_scan(attachments, &scan.networks, Instant::now().into_std());
            listed.push(has_all(&entry.container, &endpoints[id]).then(|| id.clone()));
            entries.push(entry);
        }
        let accepted = self.send_requests(entries).await;
        let results = listed.into_iter().zip(accepted);
        let complete = results.filter_map(|(id, is_accepted)| id.filter(|_| is_accepted));
        complete.collect()
    }

    async fn inspect(&self, id: &str, scan: &Scan<'_>) -> Result<Container> {
        let container = self.docker.container(id).await?;
        self.compare_with_image(container, scan).await
    }

    async fn compare_with_image(
        &self,
        mut container: Container,
        scan: &Scan<'_>,
    ) -> Result<Container> {
        let mut image = self.images.borrow().get(container.image_id()).cloned();
        if image.is_none() {
            image = self.docker.image(&container).await?.map(Rc::new);
            let known = image
                .clone()
                .map(|image| (container.image_id().to_owned(), image));
            self.images.borrow_mut().extend(known);
        }
        let namespace = scan.namespace_of(short(container.id()));
        container.compare_with(image.as_deref(), namespace);
        Ok(container)
    }

    /// Sends the requests of these containers as one batch. Returns for each whether the router
    /// has accepted them all.
    async fn send_requests(&self, entries: Vec<&mut Inspected>) -> Vec<bool> {
        let mut accepted = vec![true; entries.len()];
        let mut senders = Vec::new();
        let mut sequences = Vec::new();
        for (at, entry) in entries.into_iter().enumerate() {
            let mut requests = entry.requests(Instant::now().into_std());
            // The container goes on once its first interface is open, so the others are named
            // before.
            let [key, _] = entry.container.netns_paths();
            let is_first = |id: &str| {
                let is_it = |own: &Endpoint| {
                    own.placement != Placement::Plugin && own.link.attachment == id
                };
                self.host.store().read().undescribed(&key).any(is_it)
            };
            requests.sort_by_key(|one| matches!(one, Request::SetNames { id, .. } if is_first(id)));
            if !requests.is_empty() {
                senders.push((at, entry));
                sequences.push(requests);
            }
        }
        if sequences.is_empty() {
            return accepted;
        }

        let errors = self.send_batch(&sequences).await;
        for (((at, entry), requests), error) in senders.into_iter().zip(&sequences).zip(errors) {
            if let Some(error) = error {
                let id = entry.container.id();
                tracing::debug!(id, %error, "cannot register a container yet");
                accepted[at] = false;
            } else {
                requests.iter().for_each(|one| entry.handle_accepted(one));
            }
        }
        accepted
    }

    /// Returns the error, if any, at which each sequence has stopped.
    async fn send_batch(&self, sequences: &[Vec<Request>]) -> Vec<Option<ApiError>> {
        let batch = Request::Batch {
            sequences: sequences.to_vec(),
        };
        let error = match self.host.call(batch).await {
            Ok(Response::Batch(errors)) if errors.len() == sequences.len() => return errors,
            Ok(_) => ApiError::failed("unexpected response of the router"),
            Err(error) => error,
        };
        if error.code != ErrorCode::Usage {
            return vec![Some(error); sequences.len()];
        }
        // The batch is too large, or the router is of version 0.2, which lacks the verb.
        let mut errors = Vec::new();
        for sequence in sequences {
            let mut error = None;
            for request in sequence {
                error = self.host.call(request.clone()).await.err();
                if error.is_some() {
                    break;
                }
            }
            errors.push(error);
        }
        errors
    }
}

/// Whether Docker's description of a container has all these endpoints.
fn has_all(container: &Container, endpoints: &[&String]) -> bool {
    endpoints.iter().all(|one| container.has(one))
}
