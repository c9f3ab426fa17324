//! [`Fastpath`], the entry point for observing and converging the kernel state of one bridge.
//!
//! A netlink socket belongs to the namespace of the thread that opened it, so the thread that calls
//! [`Fastpath::new`] selects the namespace. Requests are sequential, and each has a timeout.

#[expect(clippy::wildcard_enum_match_arm, reason = "newer kernels send more")]
mod addresses;
mod announce;
#[expect(clippy::wildcard_enum_match_arm, reason = "newer kernels send more")]
mod monitor;

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{BorrowedFd, OwnedFd};

use crate::MacAddr;
use crate::error::Error;
use crate::firewall::io::{Filters, Firewall};
use crate::host::io::{Inspector, Prerequisites};
use crate::io::batch::Batches;
use crate::io::netlink::Kernel;
use crate::io::{ROUNDS, Teardown, removal};
use crate::link::actual::Actual;
use crate::link::change::Change;
use crate::link::container::{AttachedLink, ContainerLink};
use crate::link::desired::Desired;
use crate::link::fdb::{Entry, EntryChanges, Fdb};
use crate::link::io::fdb::KernelEntries;
use crate::link::io::observe::{self, Observed};
use crate::link::io::{apply, attach};
use crate::link::plan::{self, Plan, plan};
use crate::link::{Flag, Link, Owner};
use crate::names::{BridgeName, PortId, Role};
use crate::native::io::NativePath;
use crate::policy::io::InterfaceDiscovery;
use crate::subnets::io::RouteKeeper;
use crate::uplink::{Underlay, UplinkPort};
use crate::vip::DesiredVips;
use crate::vip::io::VipKeeper;
pub use addresses::{AddressChange, AddressMonitor};
pub use monitor::{KernelNotification, Monitor};

/// Reads and changes the kernel state of one bridge on this host.
pub struct Fastpath {
    bridge: BridgeName,
    kernel: Kernel,
    batches: Batches,
    /// The FDB and neighbour entries for remote endpoints.
    pub entries: KernelEntries,
    /// Weft's nftables tables and FORWARD rules.
    pub firewall: Firewall,
    /// Weft's tc filters.
    pub filters: Filters,
    /// The rules for native routing.
    pub native: NativePath,
    /// VIPs, and the routes to their owners.
    pub vips: VipKeeper,
    /// The routes to the hosts that announce subnets.
    pub subnets: RouteKeeper,
    /// Discovers the secondary interfaces of containers.
    pub discovery: InterfaceDiscovery,
    /// The host prerequisites: sysctls, routes and table capacity.
    pub prerequisites: Prerequisites,
}

/// The result of [`Fastpath::converge`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Converged {
    /// The changes that were made. Empty if the kernel was already in the desired state.
    pub changes: Plan,
    /// The failures of optional interface changes.
    pub unmet: Vec<Error>,
    /// Why FDB or neighbour entries could not be written. The interfaces have converged
    /// nevertheless.
    pub entries_error: Option<Error>,
    /// The error for each VXLAN device that could not be set up, by underlay. All other state has
    /// converged, and the next call retries the device.
    pub no_vxlan: BTreeMap<Underlay, Error>,
}

impl Fastpath {
    /// Opens the netlink sockets in the namespace of the calling thread. Must be called within a
    /// tokio runtime that has timers and I/O enabled.
    ///
    /// # Errors
    /// Fails if a netlink socket cannot be opened.
    pub fn new(bridge: BridgeName) -> Result<Self, Error> {
        let kernel = Kernel::open()?;
        let firewall = Firewall::open(bridge.clone());
        Ok(Self {
            entries: KernelEntries::open(bridge.clone(), kernel.clone())?,
            discovery: InterfaceDiscovery::open(bridge.clone())?,
            batches: Batches::open()
                .map_err(|error| Error::kernel("netlink socket", "open", &error))?,
            native: NativePath::open(bridge.clone(), kernel.clone(), &firewall.session),
            filters: Filters::new(bridge.clone(), kernel.clone(), &firewall.session),
            firewall,
            vips: VipKeeper::new(bridge.clone(), kernel.clone()),
            subnets: RouteKeeper::new(bridge.clone(), kernel.clone()),
            prerequisites: Prerequisites::new(bridge.clone(), kernel.clone()),
            kernel,
            bridge,
        })
    }

    /// Reopens the netlink connection on the current tokio runtime. Until then, the connection runs
    /// on the runtime that called [`Self::new`], and blocks that runtime while the kernel processes
    /// a request.
    ///
    /// # Errors
    /// Fails if a netlink socket cannot be opened. The existing connection then stays in use.
    pub fn move_to_this_runtime(&mut self) -> Result<(), Error> {
        self.discovery.kernel = Kernel::strict()?;
        self.kernel = Kernel::open()?;
        self.filters.kernel = self.kernel.clone();
        self.native.kernel = self.kernel.clone();
        self.prerequisites.kernel = self.kernel.clone();
        self.vips.kernel = self.kernel.clone();
        self.subnets.kernel = self.kernel.clone();
        self.entries.kernel = self.kernel.clone();
        Ok(())
    }

    /// The name of the bridge.
    pub fn bridge(&self) -> &BridgeName {
        &self.bridge
    }

    /// Returns the inspector for the capabilities of this host.
    pub fn inspector(&self) -> Inspector<'_> {
        Inspector {
            bridge: &self.bridge,
            kernel: &self.kernel,
        }
    }

    /// Reads the actual state.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn observe(&self) -> Result<Actual, Error> {
        let observed = observe::observe(&self.kernel, &self.bridge, None).await?;
        Ok(observed.actual)
    }

    /// Reads the actual state without the FDB and neighbour entries, whose number grows with the
    /// cluster.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn observe_links(&self) -> Result<Actual, Error> {
        Ok(observe::links(&self.kernel, &self.bridge).await?.actual)
    }

    /// Whether sleeve may forward before the first convergence: the router's previous run has left
    /// the sleeve veth pair up, and its nftables rules are still in force.
    pub async fn can_forward(&self) -> bool {
        let Ok(actual) = self.observe_links().await else {
            return false;
        };
        let capture = actual.links.get(&self.bridge.capture());
        let is_up = capture.is_some_and(|link| link.flags.get(&Flag::Up) == Some(&true));
        is_up && self.firewall.has_rules()
    }

    /// Returns the changes that converging to `desired` would make, without applying them.
    ///
    /// # Errors
    /// Fails under the same conditions as [`plan::plan`], and if a netlink request fails or times
    /// out.
    pub async fn plan(&self, desired: &Desired) -> Result<Plan, Error> {
        self.check_bridge(desired)?;
        let observed = observe::observe(&self.kernel, &self.bridge, Some(&desired.fdb())).await?;
        plan(desired, &observed.actual)
    }

    /// Brings the interfaces and then their entries to the desired state.
    ///
    /// # Errors
    /// Fails like [`Self::converge_links`], and if the entries cannot be read.
    pub async fn converge(&mut self, desired: &Desired) -> Result<Converged, Error> {
        let (mut report, _) = self.converge_links(desired).await?;
        let found = self.entries.dump().await?.finish().await?;
        match self.converge_entries(desired, found).await {
            Ok(changes) => report.changes.entries = changes,
            Err(error) => report.entries_error = Some(error),
        }
        Ok(report)
    }

    /// Brings the interfaces to the desired state: observes, plans and applies until the plan is
    /// empty. Also returns that last observation, if all have converged.
    ///
    /// If a VXLAN device cannot be created because its name or UDP port is taken, everything else
    /// still converges: see [`Converged::no_vxlan`].
    ///
    /// # Errors
    /// Returns [`Error::Conflict`], before changing anything, if a foreign interface has a name
    /// that Weft needs. If the kernel rejects a change, returns that error; earlier changes stay in
    /// effect, and the next call continues from there. Returns [`Error::NotConverged`] if the
    /// changes keep being reverted.
    pub async fn converge_links(
        &mut self,
        desired: &Desired,
    ) -> Result<(Converged, Option<Observed>), Error> {
        self.check_bridge(desired)?;
        let mut report = Converged::default();
        let mut refused: Vec<Change> = Vec::new();
        let mut changes = Vec::new();
        for _ in 0..ROUNDS {
            let observed = observe::links(&self.kernel, &self.bridge).await?;
            report
                .no_vxlan
                .extend(plan::obstacles(desired, &observed.actual));
            (changes, _) = plan::link_changes(desired, observed.actual.clone())?;
            changes.retain(|change| {
                !refused.contains(change) && !self.is_for_failed_vxlan(change, &report)
            });
            if changes.is_empty() {
                let mut applied = report.changes.links.iter();
                if applied.any(|change| matches!(change, Change::SetMac { .. })) {
                    announce::announce_bridge(desired);
                }
                log_changes(&report.changes.links);
                return Ok((report, Some(observed)));
            }
            self.apply_round(&changes, &mut refused, &mut report)
                .await?;
        }

        // If only VXLAN devices fail to converge, the router can still work with sleeve.
        let first = changes.first().map(ToString::to_string).unwrap_or_default();
        let not_converged = Error::NotConverged {
            rounds: ROUNDS,
            first,
        };
        for change in &changes {
            let Some(underlay) = self.bridge.underlay_of(change.link()) else {
                return Err(not_converged);
            };
            report.no_vxlan.insert(underlay, not_converged.clone());
        }
        log_changes(&report.changes.links);
        Ok((report, None))
    }

    /// Applies one round of interface changes. Optional changes that fail are added to `refused`,
    /// so that later rounds skip them.
    async fn apply_round(
        &self,
        changes: &[Change],
        refused: &mut Vec<Change>,
        report: &mut Converged,
    ) -> Result<(), Error> {
        for change in changes {
            if self.is_for_failed_vxlan(change, report) {
                continue;
            }
            match apply::apply(&self.kernel, change).await {
                Ok(()) => {
                    tracing::debug!(%change, "changed the kernel");
                    report.changes.links.push(change.clone());
                }
                Err(error) if change.is_best_effort() => {
                    tracing::debug!(
                        %change,
                        %error,
                        "skipped an optional interface change that failed"
                    );
                    refused.push(change.clone());
                    report.unmet.push(error);
                }
                Err(error) => match self.bridge.underlay_of(change.link()) {
                    Some(underlay) => {
                        report.no_vxlan.insert(underlay, error);
                    }
                    None => return Err(error),
                },
            }
        }
        Ok(())
    }

    /// Corrects the differences between the desired entries and those that a [`Dump`](crate::Dump)
    /// has `found`, and returns them. An outdated dump does no harm: it only repeats changes that
    /// were made since.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out, or if the kernel rejects an entry. The others
    /// are still written.
    pub async fn converge_entries(
        &self,
        desired: &Desired,
        found: Fdb,
    ) -> Result<EntryChanges, Error> {
        let mut actual = Actual {
            fdb: found,
            ..self.observe_links().await?
        };
        // A VXLAN device whose UDP port is taken stays down, and takes no entries.
        actual
            .links
            .retain(|_, link| link.flags.get(&Flag::Up) == Some(&true));
        let mut changes = plan::entry_changes(desired, &actual);
        self.entries.spare_learned(&mut changes.writes).await?;
        self.write_entries(&changes).await?;
        tracing::debug!(
            writes = changes.writes.len(),
            removals = changes.removals.len(),
            "compared FDB entries"
        );
        Ok(changes)
    }

    /// Applies FDB and neighbour changes. First waits for their uplinks (the bridge ports towards
    /// other hosts) to reach the forwarding state, because the kernel rejects dynamic entries until
    /// then.
    ///
    /// # Errors
    /// Fails like [`KernelEntries::write`].
    pub async fn write_entries(&self, entries: &EntryChanges) -> Result<(), Error> {
        let ports: BTreeSet<UplinkPort> = entries.writes.iter().filter_map(Entry::port).collect();
        for port in ports {
            // A failure can be ignored here, because writing the port's FDB entries reports it
            // again.
            let _ = attach::wait_until_forwarding(&self.kernel, &self.bridge.uplink(port)).await;
        }
        self.entries.write(entries).await
    }

    /// Whether a change is for a VXLAN device that could not be set up.
    fn is_for_failed_vxlan(&self, change: &Change, report: &Converged) -> bool {
        let underlay = self.bridge.underlay_of(change.link());
        underlay.is_some_and(|underlay| report.no_vxlan.contains_key(&underlay))
    }

    /// Deletes container links in one batch, which is almost as fast as deleting a single link.
    /// Returns the error for each link that could not be deleted. Missing links and foreign
    /// interfaces are skipped without an error.
    pub async fn detach_all(&mut self, ports: &BTreeSet<PortId>) -> BTreeMap<PortId, Error> {
        let mut attached = BTreeMap::new();
        let mut failed = BTreeMap::new();
        let mut port_of = BTreeMap::new();
        for port in ports {
            match self.removable(port).await {
                Ok(Some((host_veth, index))) => {
                    port_of.insert(host_veth.clone(), port);
                    attached.insert(host_veth, index);
                }
                Ok(None) => {}
                Err(error) => {
                    failed.insert(port.clone(), error);
                }
            }
        }

        for (host_veth, error) in removal::many(&self.kernel, &attached).await {
            attached.remove(&host_veth);
            if let Some(&port) = port_of.get(&host_veth) {
                failed.insert(port.clone(), error);
            }
        }
        for index in attached.into_values() {
            self.discovery.forget(index);
        }
        failed
    }

    /// Whether a notification about this interface needs no comparison of all interfaces, because
    /// it is a container link that this router has deleted, or that works as `desired`. `inside` is
    /// as for [`InterfaceDiscovery::scan`].
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn is_as_expected(
        &mut self,
        index: u32,
        desired: &Desired,
        inside: bool,
    ) -> Result<bool, Error> {
        let message = self.kernel.link_at(index).await?;
        let Some(name) = message.as_ref().and_then(observe::name_of) else {
            return Ok(self.discovery.has_forgotten(index));
        };
        let observed = observe::pair(&self.kernel, &self.bridge, &name).await?;
        let Some(link) = self.container_links(&observed).pop_first() else {
            return Ok(false);
        };
        let (Some(port), Some(seen)) = (desired.ports.get(&link.port), observed.seen.get(&name))
        else {
            return Ok(false);
        };
        let wanted = port.link(&self.bridge, &link.port);
        let is_working = link.carrier
            && name == self.bridge.host_veth(&link.port)
            && plan::refine(&name, &wanted, &observed.actual)?.is_empty();
        Ok(is_working && self.discovery.accounts_for(*seen, inside).await)
    }

    /// Returns the name and ifindex of a container's host veth, if it exists and is ours. A veth in
    /// our link group without an alias also counts as ours: it is left behind when a router crashes
    /// before setting the alias.
    async fn removable(&self, port: &PortId) -> Result<Option<(String, u32)>, Error> {
        let host_veth = self.bridge.host_veth(port);
        let observed = observe::pair(&self.kernel, &self.bridge, &host_veth).await?;
        let Some(link) = observed.actual.links.get(&host_veth) else {
            return Ok(None);
        };
        let Some(seen) = observed.seen.get(&host_veth) else {
            return Ok(None);
        };
        let ours = match &link.owner {
            Owner::Ours(mark) => {
                mark.bridge == self.bridge && mark.role == Role::Container(port.clone())
            }
            Owner::Unmarked => true,
            Owner::Foreign => false,
        };
        Ok(ours.then_some((host_veth, seen.index)))
    }

    /// Returns the existing container links of our bridge, whether they are desired or not.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn attached_links(&self) -> Result<BTreeSet<AttachedLink>, Error> {
        Ok(self.container_links(&observe::links(&self.kernel, &self.bridge).await?))
    }

    /// Like [`Self::attached_links`], but looks up each `expected` link that the list lacks.
    /// Containers are detached by the result, and a list alone does not prove that a link is gone.
    /// The list is read unless it has just been `observed`.
    ///
    /// # Errors
    /// Fails if a netlink request fails or times out.
    pub async fn confirmed_links(
        &self,
        mut expected: BTreeSet<&PortId>,
        observed: Option<&Observed>,
    ) -> Result<Vec<AttachedLink>, Error> {
        let mut links = Vec::from_iter(match observed {
            Some(observed) => self.container_links(observed),
            None => self.attached_links().await?,
        });
        for link in &links {
            expected.remove(&link.port);
        }
        for port in expected {
            links.extend(self.attached(port).await?);
        }
        Ok(links)
    }

    fn container_links(&self, observed: &Observed) -> BTreeSet<AttachedLink> {
        let attached = |(name, link): (&String, &Link)| {
            let Owner::Ours(mark) = &link.owner else {
                return None;
            };
            let Role::Container(port) = &mark.role else {
                return None;
            };
            let seen = observed.seen.get(name)?;
            (mark.bridge == self.bridge).then(|| AttachedLink {
                port: port.clone(),
                host_veth: name.clone(),
                ifindex: seen.index,
                joined: link.bridge.as_deref() == Some(self.bridge.as_str()),
                up: link.flags.get(&Flag::Up) == Some(&true),
                carrier: seen.carrier,
                mtu: link.mtu,
                address: link.mac.and_then(MacAddr::container_ipv4),
                plain_spoof_check: link.mac.is_some_and(MacAddr::has_plain_spoof_check),
                leased_at: seen.leased_at,
            })
        };
        observed.actual.links.iter().filter_map(attached).collect()
    }

    /// Sets a container's host veth up or down. It is set down during an address conflict. The
    /// caller must also update [`Desired::ports`], or the next convergence reverts the change.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if the link does not exist, and otherwise the kernel's error.
    pub async fn set_port_up(&mut self, id: &str, ifname: &str, up: bool) -> Result<(), Error> {
        let port = PortId::new(id, ifname)?;
        let Some(link) = self.attached(&port).await? else {
            return Err(Error::refused(
                format!("container link {port}"),
                "it does not exist",
            ));
        };
        if link.up == up {
            return Ok(());
        }
        let change = Change::Set {
            link: link.host_veth,
            flag: Flag::Up,
            on: up,
        };
        apply::apply(&self.kernel, &change).await
    }

    /// Removes all our interfaces and then our firewall rules, continuing after errors.
    pub async fn teardown(&mut self) -> Teardown {
        let mut done = Teardown::default();
        let released = self.vips.converge(&DesiredVips::default()).await;
        done.errors.extend(released.err());
        done.errors.extend(self.subnets.teardown().await.err());
        match self.native.remove() {
            Ok(true) => done.removed.push(self.native.table_id().to_string()),
            Ok(false) => {}
            Err(error) => done.errors.push(error),
        }

        let ours = match self.observe_links().await {
            Ok(actual) => actual.ours(&self.bridge),
            Err(error) => {
                done.errors.push(error);
                Vec::new()
            }
        };
        for link in ours {
            match apply::apply(&self.kernel, &Change::Delete { link: link.clone() }).await {
                Ok(()) => done.removed.push(format!("interface {link}")),
                Err(error) => done.errors.push(error),
            }
        }
        done.errors
            .extend(self.prerequisites.teardown().await.err());
        done.errors.extend(self.filters.teardown().await.err());
        // Remove the firewall rules last, because a VXLAN device must never exist without the
        // source filter.
        self.firewall.teardown(&mut done).await;
        done
    }

    async fn attached(&self, port: &PortId) -> Result<Option<AttachedLink>, Error> {
        let observed =
            observe::pair(&self.kernel, &self.bridge, &self.bridge.host_veth(port)).await?;
        Ok(self
            .container_links(&observed)
            .into_iter()
            .find(|link| link.port == *port))
    }

    fn check_bridge(&self, desired: &Desired) -> Result<(), Error> {
        if desired.bridge == self.bridge {
            return Ok(());
        }
        let cause = format!(
            "the fastpath handle belongs to a different bridge, {}",
            self.bridge
        );
        Err(Error::refused(format!("bridge {}", desired.bridge), cause))
    }
}

/// Creates a container link, or completes an existing one. `namespace` is the container's network
/// namespace, and `netlink` a route netlink socket that was opened in it. If a step fails or the
/// future is dropped, a newly created link is deleted and all changes on the host are rolled back.
///
/// # Errors
/// Returns [`Error::Refused`] for invalid arguments or descriptors, [`Error::Conflict`] if the name
/// on the host is taken, and otherwise the kernel's error.
pub async fn attach(
    host: &mut Fastpath,
    link: &ContainerLink,
    namespace: BorrowedFd<'_>,
    netlink: OwnedFd,
) -> Result<(), Error> {
    let side = attach::Host {
        bridge: &host.bridge,
        kernel: &host.kernel,
        batches: &host.batches,
    };
    let nsid = attach::attach(side, link, namespace, netlink).await?;
    host.discovery.note(nsid);
    Ok(())
}

/// Logs interface changes in one line. FDB changes are omitted, because the peer events that cause
/// them are already logged.
fn log_changes(changes: &[Change]) {
    match changes {
        [] => {}
        [change] => tracing::info!(%change, "changed the kernel"),
        _ => tracing::info!(changes = changes.len(), "changed the kernel"),
    }
}
