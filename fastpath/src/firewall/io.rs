//! Reads and writes our tables in the host's firewall. `tables.rs` lists them.

mod conntrack;
mod diagnosis;
mod filters;
mod forward;
mod legacy;
mod saved;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use weft_nftables::{
    Connection, Element, Key, Ownership, Session, Table, TableChange, TableId, TableList,
    TableState,
};
use weft_problem::Problem;

use super::boundary;
use super::conntrack_limits::ConntrackLimits;
use super::host_rules::{HostRules, Masquerade, masquerade_table_id};
use super::latch::{self, Latch};
use super::tables::{OwnTable, Stage, ends_with_router, tables};
use crate::drops::{Dropped, io::Reading};
use crate::error::Error;
use crate::io::release::{Release, release};
use crate::io::{Teardown, settings};
use crate::names::{BridgeName, is_table_of};
use crate::nat::Protocol;
use crate::nat::ephemeral::EphemeralPorts;
use crate::native;
use crate::policy::{self, Enforcement, denied, frames_table_id, permits};
use crate::problem::Component;
use crate::subnets::io::forwarding;
use crate::subnets::routing::HostRouting;
use saved::SavedRuleset;

pub use conntrack::ConntrackCleaner;
pub use diagnosis::OtherFirewalls;
pub use filters::Filters;
pub use forward::{ForwardChains, ForwardReport};

/// Reads and writes the firewall state of one bridge.
pub struct Firewall {
    bridge: BridgeName,
    pub(crate) session: Session,
    /// One nftables handle for each of our tables, with the component that depends on the table.
    connections: Vec<(Component, Connection)>,
    /// The kernel's version. If it is unknown, `protect` takes ownership of no table.
    release: Option<Release>,
    saved: SavedRuleset,
    all_tables: TableList,
    /// The last drop counters of each table, by its position in `connections`.
    readings: BTreeMap<usize, Reading>,
    conntrack_limits: Option<ConntrackLimits>,
    /// What the host routes by itself, as last read.
    pub routing: Arc<HostRouting>,
    /// Our rules in the host's FORWARD chains.
    pub forward: ForwardChains,
    /// Deletes stale conntrack entries.
    pub conntrack: ConntrackCleaner,
}

impl Firewall {
    pub(crate) fn open(bridge: BridgeName) -> Self {
        let session = Session::open();
        // The list of tables is the same for every desired state.
        let rules = HostRules::default();
        let enforcement = Enforcement::default();
        let connections = tables(&bridge, None, &rules, &enforcement, None)
            .into_iter()
            .map(|table| (table.component, session.connect(table.id)))
            .collect();
        Self {
            bridge: bridge.clone(),
            session,
            connections,
            release: release(),
            saved: SavedRuleset::default(),
            all_tables: TableList::open(),
            readings: BTreeMap::new(),
            conntrack_limits: None,
            routing: Arc::new(HostRouting {
                opened: forwarding::tagged(),
                ephemeral_ports: ephemeral_ports(),
                ..HostRouting::default()
            }),
            conntrack: ConntrackCleaner::open(),
            forward: ForwardChains::open(bridge),
        }
    }

    /// Returns a number that changes whenever another process has changed an nftables table; `None`
    /// if it is unknown.
    pub fn foreign_revision(&self) -> Option<u32> {
        self.session.foreign_revision()
    }

    /// Returns the conntrack limits in effect, as last computed by
    /// [`Self::update_conntrack_limits`].
    pub fn conntrack_limits(&self) -> Option<ConntrackLimits> {
        self.conntrack_limits
    }

    /// Recomputes the conntrack limits from the occupancy of the conntrack table. Returns whether
    /// they have changed.
    pub fn update_conntrack_limits(&mut self) -> bool {
        let conntrack_limits = settings::connections().and_then(|(used, entries)| {
            ConntrackLimits::needed(self.conntrack_limits, used, entries)
        });
        let has_changed = self.conntrack_limits != conntrack_limits;
        self.conntrack_limits = conntrack_limits;
        has_changed
    }

    /// Reads the host's range of ephemeral ports again. Returns whether it has changed.
    pub fn update_ephemeral_ports(&mut self) -> bool {
        let ports = ephemeral_ports();
        let has_changed = self.routing.ephemeral_ports != ports;
        if has_changed {
            Arc::make_mut(&mut self.routing).ephemeral_ports = ports;
        }
        has_changed
    }

    /// Looks for copies of our tables in the host's saved ruleset. Returns whether
    /// [`Self::protect`] is due.
    pub fn update_saved_ruleset(&mut self) -> bool {
        self.saved.update(&self.bridge)
    }

    /// Returns the warnings about conntrack limits and about saved copies of our tables.
    pub fn warnings(&self) -> Vec<Problem> {
        let copies = self
            .saved
            .copies
            .iter()
            .map(|file| super::saved::warning(file, &self.bridge));
        copies
            .chain(self.conntrack_limits.map(ConntrackLimits::warning))
            .collect()
    }

    fn position(&self, table_id: &TableId) -> Result<usize, Error> {
        let position = self
            .connections
            .iter()
            .position(|(_, connection)| connection.table_id() == table_id);
        position.ok_or_else(|| {
            Error::refused(
                table_id.to_string(),
                "the nftables table does not belong to this bridge",
            )
        })
    }

    /// Reads a table and the counters of its rules.
    ///
    /// # Errors
    /// Fails if the kernel lacks nf_tables or rejects the request, or if the table keeps changing
    /// during the dump.
    pub fn observe(&self, table_id: &TableId) -> Result<TableState, Error> {
        let (_, connection) = &self.connections[self.position(table_id)?];
        Ok(connection.observe()?.1)
    }

    /// Returns the changes that [`Self::converge`] would make to a table, without applying them.
    ///
    /// # Errors
    /// Fails like [`Self::observe`], except that read errors are ignored for a table that should
    /// not exist.
    pub fn plan(&self, table: &OwnTable<'_>) -> Result<Vec<TableChange>, Error> {
        let plan = self.planner(table);
        match self.observe(&table.id) {
            Ok(state) => Ok(plan(state.table.as_ref())),
            Err(_) if plan(None).is_empty() => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Brings a table to its desired state, and returns the changes. The call is synchronous. For a
    /// source filter with a thousand peers, it takes 0.2 ms without changes, 0.4 ms to add a peer,
    /// and 2 ms to write the whole table.
    ///
    /// # Errors
    /// Fails if the table is desired and the kernel lacks nf_tables, or if the kernel rejects the
    /// transaction, which then changes nothing. Returns [`Error::NotConverged`] if another program
    /// keeps reverting the changes.
    pub fn converge(&mut self, table: &OwnTable<'_>) -> Result<Vec<TableChange>, Error> {
        let position = self.position(&table.id)?;
        let plan = self.planner(table);
        let (_, connection) = &mut self.connections[position];
        // This must be read first, because writing the table enables conntrack.
        let was_untracked = table.component == Component::Policies && !conntrack::has_entries();
        let changes = connection.converge(plan)?;
        self.table_changed(table, &changes, was_untracked);
        Ok(changes)
    }

    /// Sets the ownership of each table. Call it after [`Self::converge`].
    ///
    /// Other processes can then no longer change or remove the filtering tables (Linux 6.9 or
    /// later). Tables that need a running router vanish with its process.
    ///
    /// No table is owned while the host's saved ruleset has copies of ours, because the kernel
    /// would then reject that whole file.
    ///
    /// # Errors
    /// Fails if the kernel rejects the transaction for a table, which then stays as it was.
    pub fn protect(&mut self, enforcement: &Enforcement) -> Result<(), Error> {
        let mut result = Ok(());
        let release = self.release.filter(|_| self.saved.copies.is_empty());
        let can_own = release.is_some_and(Release::has_table_owners);
        let can_protect = release.is_some_and(Release::has_persistent_tables);
        for (component, connection) in &mut self.connections {
            // Not the leak filter: it is written early in a boot, and the kernel would then reject
            // a saved ruleset that has it with other flags. Without any NAT chain, the host would
            // reset the connections that it has masqueraded.
            let filters = restricts(*component)
                || matches!(component, Component::Latch | Component::Translation);
            let ownership = if can_own && ends_with_router(connection.table_id(), &self.bridge) {
                Ownership::Transient
            } else if can_protect && filters {
                Ownership::Persistent
            } else {
                Ownership::Shared
            };
            // A failure does not stop the other tables. The first one is reported.
            let protected = connection.protect(ownership);
            result = result.and(protected);
        }
        match result {
            // A newer Weft may have left expressions that this one cannot write. Inherited tables
            // are soon replaced anyway.
            Err(error) if enforcement.is_inherited() => {
                tracing::debug!(%error, "cannot protect a table")
            }
            result => result?,
        }
        Ok(())
    }

    /// Makes the tables of the latch mark frames, and returns whether they do. Call it after all
    /// tables have been written. It leaves them closed if a flush has come in between.
    ///
    /// # Errors
    /// Fails like [`Self::converge`].
    pub fn open_latch(&mut self, latch: &Latch) -> Result<bool, Error> {
        for family in latch::FAMILIES {
            let position = self.position(&latch::table_id(family, &self.bridge))?;
            let is_open =
                |connection: &Connection| connection.cached().is_some_and(Table::has_base_chain);
            if !is_open(&self.connections[position].1) {
                for (component, connection) in &self.connections {
                    if restricts(*component) && connection.was_removed()? {
                        return Ok(false);
                    }
                }
            }
            let (_, connection) = &mut self.connections[position];
            connection.converge(|found| latch.plan_open(family, &self.bridge, found))?;
            if !is_open(connection) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Changes the tables of [`Stage::Together`] in one transaction. It neither retries nor
    /// verifies, so call [`Self::converge`] for each table afterwards.
    ///
    /// # Errors
    /// Fails if the kernel rejects the transaction, which then changes nothing.
    pub fn change_together(&mut self, tables: &[OwnTable<'_>]) -> Result<(), Error> {
        let mut planned = BTreeMap::new();
        for table in tables.iter().filter(|table| table.stage == Stage::Together) {
            let position = self.position(&table.id)?;
            let plan = self.planner(table);
            let (_, connection) = &mut self.connections[position];
            let changes = connection.prepare(plan)?;
            if !changes.is_empty() {
                planned.insert(position, (table, changes));
            }
        }
        let was_untracked = !conntrack::has_entries();
        let mut changing = Vec::new();
        for (position, (_, connection)) in self.connections.iter_mut().enumerate() {
            if let Some((_, changes)) = planned.get(&position) {
                changing.push((connection, changes.clone()));
            }
        }
        Connection::apply_together(&mut changing)?;

        for (table, changes) in planned.values() {
            self.table_changed(table, changes, was_untracked);
        }
        Ok(())
    }

    /// Lists the tables that are named like those of this bridge, but that only another version of
    /// Weft writes.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request. A kernel without nf_tables has no tables.
    pub fn unknown_tables(&self) -> Result<Vec<TableId>, Error> {
        // The `netdev` tables are ours too, but are not among `connections`.
        let netdev = [native::table_id, latch::new_ports::table_id].map(|id| id(&self.bridge));
        let is_known = |table: &TableId| {
            let connections = self.connections.iter().map(|(_, one)| one);
            let mut known = connections.map(Connection::table_id).chain(&netdev);
            known.any(|one| one.family == table.family && one.name == table.name)
        };
        let mut tables = self.all_tables.read()?;
        tables.retain(|table| is_table_of(&table.name, &self.bridge) && !is_known(table));
        Ok(tables)
    }

    /// Removes the [unknown tables](Self::unknown_tables), continuing after errors.
    pub fn remove_unknown_tables(&self, done: &mut Teardown) {
        let tables = match self.unknown_tables() {
            Ok(tables) => tables,
            Err(error) => {
                done.errors.push(error);
                return;
            }
        };
        for table in tables {
            match self.all_tables.delete(&table) {
                Ok(()) => done.removed.push(table.to_string()),
                Err(error) => done.errors.push(error.into()),
            }
        }
    }

    /// Tells the conntrack cleaner about the changes to a table. `was_untracked` says that the
    /// conntrack table was empty before them, which is taken to mean that conntrack was off.
    fn table_changed(
        &mut self,
        table: &OwnTable<'_>,
        changes: &[TableChange],
        was_untracked: bool,
    ) {
        let has_rules = table.component == Component::Policies && table.stage != Stage::Permits;
        let is_created = matches!(changes, [TableChange::Create { .. }]);
        if was_untracked && has_rules && is_created {
            self.conntrack.policies_began_tracking();
        }
        if table.component == Component::SubnetRules && is_created {
            self.conntrack.subnet_rules_created();
        }
        if table.component == Component::HostPorts {
            self.conntrack.table_changed(changes);
        }
    }

    /// Reads a table, unless it is missing or half-created.
    fn table_in_effect(&self, table_id: &TableId) -> Result<Option<Table>, Error> {
        Ok(self.observe(table_id)?.table.filter(Table::has_base_chain))
    }

    /// Returns the source filter in the kernel.
    pub(crate) fn source_filter(&self) -> Option<Table> {
        self.table_in_effect(&boundary::table_id(&self.bridge))
            .ok()?
    }

    /// Whether the source filter in the kernel is that of an exposed host. A missing one is not.
    pub fn is_host_open(&self) -> bool {
        self.source_filter()
            .is_some_and(|table| !boundary::Hidden::is_in(&table))
    }

    /// Whether the rules in the kernel give containers external access.
    pub fn masquerades_outward(&self) -> bool {
        self.observe(&masquerade_table_id(&self.bridge))
            .is_ok_and(|found| found.table.as_ref().is_some_and(Masquerade::is_outward_in))
    }

    /// Whether the kernel has rules that enforce policies. Returns `true` if it cannot be read.
    pub fn has_policy_rules(&self) -> bool {
        match self.table_in_effect(&frames_table_id(&self.bridge)) {
            Ok(found) => found.is_some(),
            Err(_) => true,
        }
    }

    /// Returns the addresses whose ingress policies the kernel evaluates; none after an error.
    pub fn isolated_addresses(&self) -> BTreeSet<IpAddr> {
        let found = self.table_in_effect(&policy::packets_table_id(&self.bridge));
        let table = found.ok().flatten();
        table.iter().flat_map(policy::isolated_addresses).collect()
    }

    /// Returns the local addresses that the kernel keeps on private networks; none after an error.
    pub fn private_addresses(&self) -> BTreeSet<IpAddr> {
        let found = self.table_in_effect(&policy::packets_table_id(&self.bridge));
        let table = found.ok().flatten();
        table.iter().flat_map(policy::private_addresses).collect()
    }

    /// Returns the [stamp](crate::Permits::stamp) of the permits in the kernel, if there is one.
    pub fn stamp(&self) -> Option<u32> {
        for element in self.elements_of_permits(permits::STAMP) {
            if let Element::Mark(stamp) = element {
                return Some(stamp);
            }
        }
        None
    }

    /// Returns the recent ARP requests of ports without a permit, each as the port and the target
    /// address. The router answers them when it grants the permit, to save the container a retry.
    pub(crate) fn dropped_arp_requests(&self) -> Vec<(String, IpAddr)> {
        let mut requests = Vec::new();
        for element in self.elements_of_permits(permits::ASKED) {
            if let Element::InterfaceAddress(port, target) = element {
                requests.push((port, target));
            }
        }
        requests
    }

    /// Reads a set of the table that opens container ports (see `policy::permits`). A failed read
    /// counts as an empty set, because a kernel without nftables has no such table.
    fn elements_of_permits(&self, (set, key): (&str, Key)) -> BTreeSet<Element> {
        let Ok(at) = self.position(&permits::table_id(&self.bridge)) else {
            return BTreeSet::new();
        };
        let (_, connection) = &self.connections[at];
        connection.elements(set, key).unwrap_or_default()
    }

    /// Returns the planning function for a table. If this host does not need the table, the
    /// function plans its removal.
    fn planner<'a>(
        &self,
        table: &'a OwnTable<'a>,
    ) -> impl Fn(Option<&Table>) -> Vec<TableChange> + use<'a> {
        let is_needed = !table.only_beside_nat || self.conntrack.others_translate(&table.id.name);
        let routing = Arc::clone(&self.routing);
        move |found| {
            if is_needed {
                (table.plan)(found, &routing)
            } else {
                Table::plan_removal(found, table.id.what)
            }
        }
    }

    /// Returns what the rules of all tables have dropped since the last call. The drops of a table
    /// that cannot be read are left for the next call.
    pub fn newly_dropped(&mut self) -> Dropped {
        let mut dropped = Dropped::default();
        for (position, (_, connection)) in self.connections.iter().enumerate() {
            let reading = self.readings.entry(position).or_default();
            if let Err(error) = reading.advance(connection, &mut dropped) {
                tracing::debug!(%error, "failed to read drop counters");
            }
        }
        dropped
    }

    /// Returns the connections that network policies have recently denied. Each is a tuple of IP
    /// protocol number, client address and server address.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn denied(&self) -> Result<BTreeSet<(u8, SocketAddr, SocketAddr)>, Error> {
        let mut found = BTreeSet::new();
        for (component, connection) in &self.connections {
            if *component != Component::Policies {
                continue;
            }
            for (set, key) in denied::sets() {
                for element in connection.elements(set, key)? {
                    if let Element::Connection(protocol, mut client, mut server) = element {
                        if Protocol::ALL.iter().all(|known| *known as u8 != protocol) {
                            // This protocol has no ports, so the recorded port numbers are
                            // arbitrary packet bytes.
                            client.set_port(0);
                            server.set_port(0);
                        }
                        found.insert((protocol, client, server));
                    }
                }
            }
        }
        Ok(found)
    }

    /// Removes all our tables and FORWARD rules, continuing after errors.
    pub(crate) async fn teardown(&mut self, done: &mut Teardown) {
        for (_, connection) in &mut self.connections {
            match connection.remove() {
                Ok(true) => done.removed.push(connection.table_id().to_string()),
                Ok(false) => {}
                Err(error) => done.errors.push(error.into()),
            }
        }
        self.remove_unknown_tables(done);
        let report = self.forward.converge(&HostRules::default()).await;
        for change in report.changes {
            done.removed.push(format!(
                "rule in the {} chain of {}",
                change.backend().chain(),
                change.backend()
            ));
        }
        done.errors.extend(report.unmet);
    }
}

/// Whether the latch vouches for the tables of a component. Those of VIPs count, because without
/// them the host's own sockets answer at a VIP.
fn restricts(component: Component) -> bool {
    matches!(
        component,
        Component::SourceFilter
            | Component::Policies
            | Component::PortRules
            | Component::SubnetRules
            | Component::VipRules
    )
}

fn ephemeral_ports() -> EphemeralPorts {
    let text = settings::read::<String>("net/ipv4/ip_local_port_range");
    text.and_then(|text| EphemeralPorts::parse(&text))
        .unwrap_or_default()
}
