//! Reconciles the router's attachments with the Docker API. It registers the names and the health
//! of containers, which Docker does not pass to network drivers, and removes the attachments of
//! containers that exited while this plugin or the router was down. What it finds goes into the
//! plugin's heartbeats.
//!
//! A scan is one full comparison of Docker with the router. Events are read concurrently, because a
//! scan can wait seconds for Docker, and a container that is stopping must stop being a backend of
//! VIPs and shared DNS names at once.
//!
//! An attachment's `netns` is not a path here, but a placeholder made from Docker's endpoint ID
//! (`driver::netns`).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures_util::future::{join, join_all};
use ipnet::IpNet;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use weft_api::{
    ApiError, Attachment, DockerHeartbeat, Health, Registration, Request, Response, RuntimeNames,
};

use super::docker::{Docker, Event, default_dns};
use super::host::Host;
use super::resolver::{Redirects, Resolver};
use crate::listed::Listed;
use crate::members::{Container, Members, Neighbours, Network, Unlisted, members, outsiders};

/// Retry interval while Docker or the router is down.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time between two scans, in case an event was lost.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// How long Docker's API must fail before the router is told. Single failures are normal: a network
/// may be removed between being listed and being inspected.
const REPORT_AFTER: Duration = Duration::from_secs(10);
/// How long Docker's API must fail before the heartbeat says that no network needs this plugin, as
/// when Docker has been uninstalled.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// The result of the last scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    heartbeat: DockerHeartbeat,
    /// The containers whose DNS queries may have to be redirected.
    resolvers: Vec<Resolver>,
}

/// Sends the router the latest `findings`, at regular intervals and when they change, and redirects
/// the DNS queries of the containers that its response names. Never returns.
pub(crate) async fn send_heartbeats(host: &Host, mut findings: watch::Receiver<Findings>) {
    let mut redirects = Redirects::default();
    loop {
        let Findings {
            mut heartbeat,
            resolvers,
        } = findings.borrow_and_update().clone();
        let on_host = resolvers.iter().filter(|entry| entry.asks_host);
        heartbeat.with_host_resolver = on_host.map(|entry| entry.id.clone()).collect();
        match host.call(Request::DockerHeartbeat(heartbeat)).await {
            Ok(Response::RestrictedDns(ids)) => redirects.update(&resolvers, &ids),
            Ok(_) => redirects.update(&resolvers, &BTreeSet::new()),
            Err(error) => tracing::debug!(%error, "cannot send a heartbeat to the router"),
        }
        // A change and a timeout are both reasons to send.
        let _ = timeout(DockerHeartbeat::INTERVAL, findings.changed()).await;
    }
}

/// A container that Docker has described.
struct Inspected {
    /// The id of its attachment.
    id: String,
    /// Docker's ID.
    container_id: String,
    container: Container,
    names: RuntimeNames,
    network: Option<String>,
    /// Whether all its networks are internal.
    is_internal: bool,
    /// Whether moby issue 47822 may disable DNS forwarding for it.
    may_lack_forwarding: bool,
    /// When Docker last sent it a stop signal.
    stopping_since: Option<Instant>,
    /// What the router was last sent.
    sent: Option<Registration>,
}

impl Inspected {
    fn registration(&self) -> Registration {
        let is_stopping = self
            .stopping_since
            .is_some_and(|since| since.elapsed() < self.container.stop().limit());
        let health = if is_stopping {
            Health::Stopping
        } else {
            self.container.health()
        };
        Registration {
            aliases: self.names.aliases.clone(),
            network: self.network.clone(),
            network_only: self.names.network_only.clone(),
            health,
            is_internal: self.is_internal,
            ..Registration::default()
        }
    }
}

/// Keeps the router's attachments in sync with Docker.
pub(crate) struct Reconciler {
    docker: Docker,
    host: Host,
    /// The name by which Docker knows this plugin.
    driver: String,
    findings: watch::Sender<Findings>,
    /// The containers by the `netns` of their attachments, which is new at each start. The lock is
    /// held while the router is called, so that registrations arrive in order, but never during a
    /// call to Docker, which can block for seconds.
    inspected: Mutex<BTreeMap<String, Inspected>>,
    /// The containers on no Weft network, by their IDs. Each is inspected once, to warn if it seems
    /// meant for Weft (`Container::left_out`).
    outsiders: RefCell<BTreeMap<String, Container>>,
    /// The IDs of the containers that have had no event since they were inspected.
    unchanged: RefCell<BTreeSet<String>>,
    /// The names of the internal networks.
    internal: RefCell<BTreeSet<String>>,
    needs_scan: Notify,
}

impl Reconciler {
    pub(crate) fn new(
        docker: Docker,
        host: Host,
        driver: String,
        findings: watch::Sender<Findings>,
    ) -> Self {
        Self {
            docker,
            host,
            driver,
            findings,
            inspected: Mutex::default(),
            outsiders: RefCell::default(),
            unchanged: RefCell::default(),
            internal: RefCell::default(),
            needs_scan: Notify::new(),
        }
    }

    /// Follows Docker, and starts again after each failure. Never returns.
    pub(crate) async fn run(self) {
        join(self.keep_listening(), self.keep_scanning()).await;
    }

    async fn keep_listening(&self) {
        loop {
            let Err(error) = self.listen().await;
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
        // Events from before the subscription are lost.
        self.rescan_all();
        loop {
            let event = events.next().await?;
            self.note_stop(&event).await;
            self.unchanged.borrow_mut().remove(event.container());
            self.needs_scan.notify_one();
        }
    }

    /// Tells the router if the event begins the stop of a container. If that call fails, the next
    /// scan repeats it.
    async fn note_stop(&self, event: &Event) {
        let Some(signal) = event.signal() else { return };
        let mut inspected = self.inspected.lock().await;
        let found = inspected
            .values_mut()
            .find(|entry| entry.container_id == event.subject());
        let Some(entry) = found else { return };
        if !entry.container.stop().is_requested_by(signal) {
            return;
        }
        entry.stopping_since = Some(Instant::now());
        if let Err(error) = self.send_registration(entry).await {
            tracing::debug!(id = entry.id, %error, "cannot report that a container is stopping");
        }
    }

    /// Scans at once, and then after Docker's events.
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
                    let pause = if follows_event { RETRY_INTERVAL } else { pause };
                    let mut next = Instant::now() + pause;
                    if let Some(stale_at) = unlisted.poll_timeout() {
                        next = next.min(stale_at.into());
                    }
                    follows_event = timeout_at(next, self.needs_scan.notified()).await.is_ok();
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
        self.findings.send_modify(|Findings { heartbeat, .. }| {
            heartbeat.error = (lasted >= REPORT_AFTER).then(|| error.to_owned());
            heartbeat.has_networks = (lasted >= FORGET_AFTER).then_some(false);
        });
    }

    /// Compares the router with Docker. Returns the longest time until the next scan.
    async fn scan(&self, unlisted: &mut Unlisted) -> Result<Duration> {
        // Ask the router first: a container that has a name by then is one that Docker has already
        // listed. If the lists below lack it, it has exited, and is not still starting. `Unlisted`
        // relies on that.
        let answers = (
            self.host.call(Request::DockerAttachments).await?,
            self.host.call(Request::DockerHost).await?,
        );
        let (Response::Attachments(attachments), Response::DockerHost(router)) = answers else {
            bail!(ApiError::failed("unexpected response of the router"));
        };
        let networks = self.docker.networks().await?;
        let listed = self.docker.containers().await?;

        let mut heartbeat = self.network_findings(&networks, &listed);
        let internal = networks.iter().filter(|network| network.is_internal);
        *self.internal.borrow_mut() = internal.map(|network| network.name.clone()).collect();
        let ours = &heartbeat.networks & &*self.internal.borrow();
        if !ours.is_empty() && !self.docker.forwards_internal_queries().await? {
            heartbeat.without_forwarding = ours;
        }
        let outsiders = outsiders(&networks, &self.driver);
        let members = members(networks);

        let is_complete = self.register_all(&attachments, &members).await;
        self.inspect_outsiders(&outsiders).await;

        self.add_container_findings(&mut heartbeat).await;
        let resolvers = self.resolvers(&attachments, router.has_dns).await;
        self.findings.send_replace(Findings {
            heartbeat,
            resolvers,
        });

        for netns in unlisted.update(&attachments, &members, Instant::now().into_std()) {
            tracing::info!(
                netns,
                "removing a stale attachment: Docker no longer lists its container"
            );
            let request = Request::Detach {
                id: None,
                netns,
                netns_inode: None,
            };
            self.host.call(request).await?;
        }
        Ok(if is_complete {
            SCAN_INTERVAL
        } else {
            RETRY_INTERVAL
        })
    }

    /// Inspects those of these containers that are new, and forgets all others. The next scan
    /// repeats a failed inspection.
    async fn inspect_outsiders(&self, ids: &BTreeSet<String>) {
        self.outsiders.borrow_mut().retain(|id, _| ids.contains(id));
        let new = ids
            .iter()
            .filter(|id| !self.outsiders.borrow().contains_key(*id));
        let attempts =
            new.map(async |id| Some((id.clone(), self.docker.container(id).await.ok()?)));
        let inspected = join_all(attempts).await;
        self.outsiders
            .borrow_mut()
            .extend(inspected.into_iter().flatten());
    }

    /// Starts a heartbeat with Weft's networks, and the containers that belong on them.
    fn network_findings(&self, networks: &[Network], listed: &[Listed]) -> DockerHeartbeat {
        let ours = || {
            networks
                .iter()
                .filter(|network| network.driver == self.driver)
        };
        DockerHeartbeat {
            has_networks: Some(ours().next().is_some()),
            networks: ours().map(|network| network.name.clone()).collect(),
            pools: ours().flat_map(Network::pools).cloned().collect(),
            subnets: ours()
                .filter_map(|network| Some((network.name.clone(), network.subnet()?)))
                .collect(),
            containers: listed
                .iter()
                .filter_map(|container| container.to_compare(networks, &self.driver))
                .collect(),
            ..DockerHeartbeat::default()
        }
    }

    /// Adds what the inspection of each container has shown.
    async fn add_container_findings(&self, heartbeat: &mut DockerHeartbeat) {
        let inspected = self.inspected.lock().await;
        let containers = inspected.values().map(|entry| &entry.container).collect();
        let internal_networks = self.internal.borrow();
        let neighbours = Neighbours {
            containers,
            internal_networks: &internal_networks,
        };

        for (netns, entry) in &*inspected {
            let Inspected { id, container, .. } = entry;
            if container.has_static_address(netns) {
                heartbeat.with_static_address.insert(id.clone());
            }
            if !container.uses_router_dns() {
                heartbeat.without_dns.insert(id.clone());
            }
            if !entry.names.unusable.is_empty() {
                let names = entry.names.unusable.clone();
                heartbeat.unusable_names.insert(id.clone(), names);
            }
            let paths = container.netns_paths();
            heartbeat.namespaces.insert(id.clone(), paths.into());
            let ports = container.published_ports();
            if !ports.is_empty() {
                heartbeat.ports.insert(id.clone(), ports);
            }
            let ignored = container.ignored_options(netns, &neighbours);
            if !ignored.is_empty() {
                heartbeat.ignored_options.insert(id.clone(), ignored);
            }
        }

        for container in self.outsiders.borrow().values() {
            if let Some((name, ignored)) = container.left_out(&heartbeat.networks) {
                heartbeat.ignored_options.insert(name, vec![ignored]);
            }
        }
    }

    /// Lists the containers whose DNS queries may have to be redirected.
    async fn resolvers(&self, attachments: &[Attachment], has_dns: bool) -> Vec<Resolver> {
        let defaults = default_dns();
        let inspected = self.inspected.lock().await;
        let neighbours = Neighbours {
            containers: inspected.values().map(|entry| &entry.container).collect(),
            internal_networks: &self.internal.borrow(),
        };
        let resolver = |attachment: &Attachment| {
            let entry = inspected.get(&attachment.netns)?;
            let servers = entry.container.dns_servers(&defaults);
            let asks_host = servers.is_empty();
            let needs_workaround = entry.may_lack_forwarding
                && has_dns
                && servers == [weft_api::DNS_ADDRESS.to_string()]
                && !entry.container.needs_dockers_names(&neighbours);
            if !asks_host && !needs_workaround {
                return None;
            }
            let IpNet::V4(address) = attachment.addresses.first()? else {
                return None;
            };
            Some(Resolver {
                id: entry.id.clone(),
                endpoint: attachment.netns.clone(),
                address: address.addr(),
                namespaces: entry.container.netns_paths(),
                asks_host,
                is_internal: entry.is_internal,
            })
        };
        attachments.iter().filter_map(resolver).collect()
    }

    /// Registers all containers. Returns whether that has succeeded; it can fail while a container
    /// starts or stops.
    async fn register_all(&self, attachments: &[Attachment], members: &Members) -> bool {
        self.inspected
            .lock()
            .await
            .retain(|netns, _| members.contains_key(netns));
        self.unchanged
            .borrow_mut()
            .retain(|id| members.values().any(|member| member == id));

        // The attempts run concurrently, because Docker blocks the inspection of a starting
        // container.
        let mut attempts = Vec::new();
        for attachment in attachments {
            if let Some(container_id) = members.get(&attachment.netns) {
                attempts.push(self.try_register(attachment, container_id));
            }
        }
        let results = join_all(attempts).await;
        results.into_iter().all(|succeeded| succeeded)
    }

    /// Returns whether the container is registered. If not, the next scan inspects it again.
    async fn try_register(&self, attachment: &Attachment, container_id: &str) -> bool {
        let Err(error) = self.register(attachment, container_id).await else {
            return true;
        };
        tracing::debug!(
            id = attachment.id,
            error = format!("{error:#}"),
            "cannot register a container yet"
        );
        self.unchanged.borrow_mut().remove(container_id);
        false
    }

    /// Sends the router what it lacks about a container. The health goes first, because VIPs and
    /// DNS find a container by its names, and would otherwise use one that is not ready.
    async fn register(&self, attachment: &Attachment, container_id: &str) -> Result<()> {
        // The ID enters `unchanged` before the inspection, so that an event in the meantime removes
        // it again.
        let has_changed = self.unchanged.borrow_mut().insert(container_id.to_owned());
        let is_new = !self.inspected.lock().await.contains_key(&attachment.netns);
        if has_changed || is_new {
            self.inspect(attachment, container_id).await?;
        }

        let mut inspected = self.inspected.lock().await;
        let entry = inspected
            .get_mut(&attachment.netns)
            .context("the container is not inspected")?;
        let registration = entry.registration();
        let router_differs =
            attachment.health != registration.health || attachment.network != registration.network;
        if router_differs || entry.sent != Some(registration) {
            self.send_registration(entry).await?;
        }

        let expected = weft_api::best_name_first(&entry.names.full);
        if attachment.names.iter().ne(&expected) {
            let names = Vec::from_iter(entry.names.full.clone());
            let (labels, not_selectable) = entry.container.labels();
            let request = Request::SetNames {
                id: attachment.id.clone(),
                names: names.clone(),
                labels,
                image_labels: [].into(),
            };
            self.host.call(request).await?;
            tracing::info!(
                id = attachment.id,
                ?names,
                ?not_selectable,
                "registered container names and labels"
            );
        }
        Ok(())
    }

    async fn inspect(&self, attachment: &Attachment, container_id: &str) -> Result<()> {
        let container = self.docker.container(container_id).await?;
        let names = container
            .names(&attachment.netns)
            .context("Docker does not list the endpoint yet")?;
        let is_internal = container.is_only_on(&self.internal.borrow());
        let may_lack_forwarding = is_internal && !self.docker.forwards_internal_queries().await?;
        let mut inspected = self.inspected.lock().await;
        let (stopping_since, sent) = match inspected.remove(&attachment.netns) {
            Some(before) => (before.stopping_since, before.sent),
            // Only the router remembers a stop that began before this process did.
            None if attachment.health == Health::Stopping => (Some(Instant::now()), None),
            None => (None, None),
        };
        let container_id = container_id.to_owned();
        let network = container.network(&attachment.netns);
        let entry = Inspected {
            id: attachment.id.clone(),
            container_id,
            container,
            names,
            network,
            is_internal,
            may_lack_forwarding,
            stopping_since,
            sent,
        };
        inspected.insert(attachment.netns.clone(), entry);
        Ok(())
    }

    async fn send_registration(&self, entry: &mut Inspected) -> Result<(), ApiError> {
        let registration = entry.registration();
        let register = Request::Register {
            id: entry.id.clone(),
            registration: registration.clone(),
        };
        self.host.call(register).await?;
        entry.sent = Some(registration);
        Ok(())
    }
}
