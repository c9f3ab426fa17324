//! Follows the events of single containers between two scans, so that a start or a stop costs the
//! same among any number of containers.
//!
//! It handles only the ordinary cases: a container whose endpoints all have attachments, and one
//! that has stopped and left none. For anything else, it asks for a scan.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, sleep, sleep_until};
use weft_api::{ApiError, DockerHeartbeat, Request, Response};

use super::{BATCH_TIME, RETRY_INTERVAL, Reconciler, Scan, by_netns};
use crate::members::{Container, Neighbours};
use crate::networks::Networks;

/// Containers by their IDs. One that Docker has removed is `None`.
type Batch<'a> = Vec<(&'a String, Option<Container>)>;

impl Reconciler {
    /// Follows changes until a scan is due. Returns whether an event has asked for that.
    pub(super) async fn follow_changes(&self, scan_at: Instant) -> bool {
        // Docker and the router differ for a moment while a container starts or stops.
        let mut unsettled = BTreeMap::<String, Instant>::new();
        loop {
            let deadline = unsettled.values().copied().fold(scan_at, Instant::min);
            tokio::select! {
                biased;
                () = self.needs_scan.notified() => return true,
                () = sleep_until(deadline) => return false,
                () = self.has_changed.notified() => {}
            }
            let ids = self.changed.take();
            let settled = match self.update_all(&ids).await {
                Ok(settled) => settled,
                Err(error) => {
                    tracing::debug!(error = format!("{error:#}"), "cannot follow a change");
                    return true;
                }
            };
            for id in ids {
                if settled.contains(&id) {
                    unsettled.remove(&id);
                } else {
                    let deadline = Instant::now() + RETRY_INTERVAL;
                    unsettled.entry(id).or_insert(deadline);
                }
            }
        }
    }

    /// Inspects these containers concurrently, because Docker blocks the inspection of a starting
    /// one. Returns the IDs of those on which Docker and the router now agree.
    async fn update_all(&self, ids: &BTreeSet<String>) -> Result<BTreeSet<String>> {
        let inspect = async |id| (id, self.docker.find_container(String::as_str(id)).await);
        let mut inspections = FuturesUnordered::from_iter(ids.iter().map(inspect));
        let mut settled = BTreeSet::new();
        loop {
            let ready = inspections.by_ref().take_until(sleep(BATCH_TIME));
            let ready = ready.collect::<Vec<_>>().await.into_iter();
            let batch = Batch::from_iter(ready.filter_map(|(id, found)| Some((id, found.ok()?))));
            if !batch.is_empty() || self.has_new_network.get() {
                settled.append(&mut self.update(batch).await?);
            }
            if inspections.is_empty() {
                return Ok(settled);
            }
        }
    }

    async fn update(&self, batch: Batch<'_>) -> Result<BTreeSet<String>> {
        let router = self.router().await?;
        self.list_new_networks(&batch).await?;
        let networks = Networks::new(&self.networks.borrow(), &self.driver, &router);

        // The `netns` of each container's endpoints, now and as last described.
        let mut current = BTreeMap::new();
        let mut former = BTreeMap::new();
        let mut outdated = BTreeSet::new();
        let inspected = self.inspected.lock().await;
        for (id, container) in &batch {
            let connections = container
                .iter()
                .flat_map(|own| own.weft_connections(&networks));
            current.insert(
                *id,
                BTreeSet::from_iter(connections.map(|(netns, _)| netns)),
            );
            let known = inspected
                .get(*id)
                .into_iter()
                .flat_map(|entry| entry.attachments());
            outdated.extend(known.clone().map(|attachment| attachment.id.clone()));
            former.insert(
                *id,
                BTreeSet::from_iter(known.map(|known| known.netns.clone())),
            );
        }
        drop(inspected);

        let netns = current.values().chain(former.values()).flatten();
        let request = Request::DockerEndpoints {
            netns: netns.cloned().collect(),
        };
        let Response::Attachments(attachments) = self.host.call(request).await? else {
            bail!(ApiError::failed("unexpected response of the router"));
        };
        let scan = Scan {
            router: &router,
            attachments: by_netns(&attachments),
            networks,
        };

        let mut settled = self.register_batch(batch, &current, &scan).await?;
        settled.retain(|id| {
            let mut all = current[id].union(&former[id]);
            all.all(|netns| {
                scan.attachments.contains_key(netns.as_str()) == current[id].contains(netns)
            })
        });
        self.report(&current.into_keys().collect(), &outdated, &scan)
            .await;
        Ok(settled)
    }

    async fn list_new_networks(&self, batch: &Batch<'_>) -> Result<()> {
        let is_unknown = |id: &str| self.networks.borrow().iter().all(|known| known.id != id);
        let containers = batch.iter().filter_map(|(_, container)| container.as_ref());
        if self.has_new_network.take()
            || containers.flat_map(Container::network_ids).any(is_unknown)
        {
            self.networks.replace(self.docker.networks().await?);
        }
        Ok(())
    }

    /// Registers the containers that have endpoints, and forgets the others. Returns the IDs of
    /// those that the router has accepted, and of those that have stopped.
    async fn register_batch(
        &self,
        batch: Batch<'_>,
        endpoints: &BTreeMap<&String, BTreeSet<String>>,
        scan: &Scan<'_>,
    ) -> Result<BTreeSet<String>> {
        let mut done = BTreeSet::new();
        let mut members = Vec::new();
        for (id, container) in batch {
            match container {
                Some(container) if !endpoints[id].is_empty() => {
                    members.push((id, Some(self.compare_with_image(container, scan).await?)));
                }
                _ => {
                    self.inspected.lock().await.remove(id);
                    if container.is_none() {
                        self.watched.borrow_mut().remove(id);
                    }
                    if container.is_none_or(|container| !container.is_running()) {
                        done.insert(id.clone());
                    }
                }
            }
        }
        let endpoints = endpoints.iter().map(|(id, all)| (*id, Vec::from_iter(all)));
        done.append(&mut self.register(members, &endpoints.collect(), scan).await);
        Ok(done)
    }

    /// Describes these containers to the sandboxes, and replaces their part of the findings.
    /// `outdated` has the ids of the attachments that they had.
    async fn report(&self, ids: &BTreeSet<&String>, outdated: &BTreeSet<String>, scan: &Scan<'_>) {
        let inspected = self.inspected.lock().await;
        let neighbours = Neighbours {
            containers: inspected.values().map(|entry| &entry.container).collect(),
            networks: &scan.networks,
        };
        // What a link means depends on its target.
        let affected = inspected.iter();
        let affected =
            affected.filter(|(id, entry)| ids.contains(id) || entry.container.has_links());
        self.findings.send_modify(|heartbeat| {
            self.report_networks(scan, heartbeat);
            heartbeat
                .containers
                .retain(|known| !ids.contains(&known.id));
            outdated.iter().for_each(|id| withdraw(id, heartbeat));
            for (id, entry) in affected {
                entry
                    .attachments()
                    .for_each(|own| withdraw(&own.id, heartbeat));
                entry.report(&neighbours, heartbeat);
                self.describe(entry, &neighbours, scan);
                if ids.contains(id) {
                    heartbeat
                        .containers
                        .extend(entry.container.to_compare(&scan.networks));
                }
            }
        });
    }
}

/// Removes what [`Inspected::report`](crate::inspected::Inspected::report) has said of the
/// attachment with this id.
fn withdraw(id: &str, heartbeat: &mut DockerHeartbeat) {
    heartbeat.with_static_address.remove(id);
    heartbeat.namespaces.remove(id);
    heartbeat.unusable_names.remove(id);
    heartbeat.ignored_options.remove(id);
    heartbeat.ports.remove(id);
}
