//! Reads and writes our tables in the host's firewall. `tables.rs` lists them.

mod conntrack;
mod diagnosis;
mod forward;
mod legacy;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use weft_nftables::{
    Connection, Element, Key, OwnTransactions, Table, TableChange, TableId, TableList, TableState,
};

use super::conntrack_limits::ConntrackLimits;
use super::guard;
use super::host_rules::HostRules;
use super::tables::{OwnTable, Stage, tables};
use crate::drops::{Dropped, io::Reading};
use crate::error::Error;
use crate::io::release::{Release, release};
use crate::io::{Teardown, settings};
use crate::names::{BridgeName, is_table_of};
use crate::nat::Protocol;
use crate::native;
use crate::policy::{Enforcement, denied, permits};
use crate::problem::Component;
use crate::vip::ingress::IngressTable;

pub use conntrack::ConntrackCleaner;
pub use diagnosis::OtherFirewalls;
pub use forward::{ForwardChains, ForwardReport};

/// Reads and writes the firewall state of one bridge.
pub struct Firewall {
    bridge: BridgeName,
    connections: Vec<(Component, Connection)>,
    /// The guards, by the position of their originals in `connections`.
    guards: BTreeMap<usize, Connection>,
    /// The positions of the tables that have not changed since their guards were written.
    guarded: BTreeSet<usize>,
    all_tables: TableList,
    /// The last drop counters of each table, by its position in `connections`.
    readings: BTreeMap<usize, Reading>,
    conntrack_limits: Option<ConntrackLimits>,
    /// Our rules in the host's FORWARD chains.
    pub forward: ForwardChains,
    /// Deletes stale conntrack entries.
    pub conntrack: ConntrackCleaner,
}

impl Firewall {
    pub(crate) fn open(bridge: BridgeName) -> Self {
        let own = OwnTransactions::default();
        let connections: Vec<_> = tables(&bridge, None, &HostRules::default(), &Enforcement::default(), None)
            .into_iter()
            .map(|table| (table.component, Connection::open(table.id).sharing(&own)))
            .collect();
        let has_owners = release().is_some_and(Release::has_table_owners);
        let guards = (connections.iter().enumerate())
            .filter(|(_, (component, _))| has_owners && guard::is_guarded(*component))
            .map(|(at, (_, original))| {
                (at, Connection::open(guard::table_id(original.table_id())).sharing(&own))
            })
            .collect();
        Self {
            bridge: bridge.clone(),
            connections,
            guards,
            guarded: BTreeSet::new(),
            all_tables: TableList::open(),
            readings: BTreeMap::new(),
            conntrack_limits: None,
            conntrack: ConntrackCleaner::open(),
            forward: ForwardChains::open(bridge),
        }
    }

    /// Returns the conntrack limits in effect, as last computed by [`Self::update_conntrack_limits`].
    pub fn conntrack_limits(&self) -> Option<ConntrackLimits> {
        self.conntrack_limits
    }

    /// Recomputes the conntrack limits from the occupancy of the conntrack table. Returns whether they have changed.
    pub fn update_conntrack_limits(&mut self) -> bool {
        let conntrack_limits = settings::connections()
            .and_then(|(used, entries)| ConntrackLimits::needed(self.conntrack_limits, used, entries));
        std::mem::replace(&mut self.conntrack_limits, conntrack_limits) != conntrack_limits
    }

    fn position(&self, table_id: &TableId) -> Result<usize, Error> {
        let position = self.connections.iter().position(|(_, connection)| connection.table_id() == table_id);
        position.ok_or_else(|| {
            Error::refused(table_id.to_string(), "the nftables table does not belong to this bridge")
        })
    }

    /// Reads a table and the counters of its rules.
    ///
    /// # Errors
    /// Fails if the kernel lacks nf_tables or rejects the request, or if the table keeps changing during the dump.
    pub fn observe(&self, table_id: &TableId) -> Result<TableState, Error> {
        let (_, connection) = &self.connections[self.position(table_id)?];
        Ok(connection.observe()?.1)
    }

    /// Returns the changes that [`Self::converge`] would make to a table, without applying them.
    ///
    /// # Errors
    /// Fails like [`Self::observe`], except that read errors are ignored for a table that should not exist.
    pub fn plan(&self, table: &OwnTable<'_>) -> Result<Vec<TableChange>, Error> {
        let plan = self.planner(table);
        match self.observe(&table.id) {
            Ok(state) => Ok(plan(state.table.as_ref())),
            Err(_) if plan(None).is_empty() => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Brings a table to its desired state, and returns the changes. The call is synchronous. For a source filter with
    /// a thousand peers, it takes 0.2 ms without changes, 0.4 ms to add a peer, and 2 ms to write the whole table.
    ///
    /// # Errors
    /// Fails if the table is desired and the kernel lacks nf_tables, or if the kernel rejects the transaction, which
    /// then changes nothing. Returns [`Error::NotConverged`] if another program keeps reverting the changes.
    pub fn converge(&mut self, table: &OwnTable<'_>) -> Result<Vec<TableChange>, Error> {
        let position = self.position(&table.id)?;
        let plan = self.planner(table);
        let (_, connection) = &mut self.connections[position];
        let was_untracked = table.component == Component::Policies && !conntrack::has_entries();
        let changes = connection.converge(plan);
        if !changes.as_ref().is_ok_and(Vec::is_empty) {
            self.guarded.remove(&position);
        }
        let changes = changes?;
        self.table_changed(table, &changes, was_untracked);
        Ok(changes)
    }

    /// Brings the guard of a table up to date, after [`Self::converge`] has succeeded for that table. A guard is a copy
    /// that other processes cannot remove. It exists if `enforcement` asks for it, since Linux 5.12.
    ///
    /// # Errors
    /// Fails like [`Self::converge`]. The guard then keeps its earlier rules.
    pub fn guard(&mut self, table: &OwnTable<'_>, enforcement: &Enforcement) -> Result<(), Error> {
        let position = self.position(&table.id)?;
        let Some(connection) = self.guards.get_mut(&position) else { return Ok(()) };
        let original = self.connections[position].1.cached();
        let original =
            original.filter(|table| enforcement.has_guards() && table.flags & Table::FLAG_OWNER == 0);
        let Some(original) = original else {
            // Inherited tables are not restored after a flush, so their guards are all that is left.
            if !enforcement.is_inherited() && !connection.is_absent() {
                self.guarded.remove(&position);
                connection.remove()?;
            }
            return Ok(());
        };
        if self.guarded.contains(&position) {
            return Ok(());
        }
        let wanted = guard::table(table.component, original);
        let what = connection.table_id().what;
        match connection.converge(|found| Table::plan_parts(Some((&wanted, table.id.what)), found, what)) {
            Ok(_) => _ = self.guarded.insert(position),
            // A later version may have left expressions that this one cannot write. It soon replaces those tables.
            Err(error) if enforcement.is_inherited() => tracing::debug!(%error, "cannot copy a table"),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Changes the tables of [`Stage::Together`] in one transaction. It neither retries nor verifies, so call
    /// [`Self::converge`] for each table afterwards.
    ///
    /// # Errors
    /// Fails if the kernel rejects the transaction, which then changes nothing.
    pub fn change_together(&mut self, tables: &[OwnTable<'_>]) -> Result<(), Error> {
        let mut planned = BTreeMap::new();
        for table in tables.iter().filter(|table| table.stage == Stage::Together) {
            let (position, plan) = (self.position(&table.id)?, self.planner(table));
            let changes = self.connections[position].1.prepare(plan)?;
            if !changes.is_empty() {
                self.guarded.remove(&position);
                planned.insert(position, (table, changes));
            }
        }
        let was_untracked = !conntrack::has_entries();
        let connections = self.connections.iter_mut().enumerate();
        let mut changing: Vec<_> = connections
            .filter_map(|(position, (_, connection))| Some((connection, planned.get(&position)?.1.clone())))
            .collect();
        // Only the socket that owns this table may change it.
        let owned = IngressTable::WithRouter.table_id(&self.bridge);
        changing.sort_by_key(|(connection, _)| *connection.table_id() != owned);
        Connection::apply_together(&mut changing)?;
        planned.values().for_each(|(table, changes)| self.table_changed(table, changes, was_untracked));
        Ok(())
    }

    /// Lists the tables that are named like those of this bridge, but that only another version of Weft writes.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request. A kernel without nf_tables has no tables.
    pub fn unknown_tables(&self) -> Result<Vec<TableId>, Error> {
        let native = native::table_id(&self.bridge);
        let is_known = |table: &TableId| {
            let connections = self.connections.iter().map(|(_, one)| one).chain(self.guards.values());
            let mut known = connections.map(Connection::table_id).chain([&native]);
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
            Err(error) => return done.errors.push(error),
        };
        for table in tables {
            match self.all_tables.delete(&table) {
                Ok(()) => done.removed.push(table.to_string()),
                Err(error) => done.errors.push(error.into()),
            }
        }
    }

    /// Tells the conntrack cleaner about the changes to a table.
    fn table_changed(&mut self, table: &OwnTable<'_>, changes: &[TableChange], was_untracked: bool) {
        let has_rules = table.component == Component::Policies && table.stage != Stage::Permits;
        if was_untracked && has_rules && matches!(changes, [TableChange::Create { .. }]) {
            self.conntrack.policies_began_tracking();
        }
        if table.component == Component::HostPorts {
            self.conntrack.table_changed(changes);
        }
    }

    /// Returns the [stamp](crate::Permits::stamp) of the permits in the kernel, if there is one.
    pub fn stamp(&self) -> Option<u32> {
        let stamp = |element| if let Element::Mark(stamp) = element { Some(stamp) } else { None };
        self.elements_of_permits(permits::STAMP).into_iter().find_map(stamp)
    }

    /// Returns the ARP requests that closed ports have just sent, each as the port and the target address.
    pub(crate) fn dropped_arp_requests(&self) -> Vec<(String, IpAddr)> {
        let request = |element| {
            if let Element::InterfaceAddress(port, target) = element { Some((port, target)) } else { None }
        };
        self.elements_of_permits(permits::ASKED).into_iter().filter_map(request).collect()
    }

    /// Reads a set of the table of permits and of its guard. A kernel without nftables has no such set.
    fn elements_of_permits(&self, (set, key): (&str, Key)) -> BTreeSet<Element> {
        let Ok(at) = self.position(&permits::table_id(&self.bridge)) else { return BTreeSet::new() };
        let tables = [&self.connections[at].1].into_iter().chain(self.guards.get(&at));
        tables.filter_map(|table| table.elements(set, key).ok()).flatten().collect()
    }

    /// Returns the planning function for a table. If this host does not need the table, the function plans its removal.
    fn planner<'a>(&self, table: &'a OwnTable<'a>) -> impl Fn(Option<&Table>) -> Vec<TableChange> + use<'a> {
        let is_needed = !table.only_beside_nat || self.conntrack.others_translate(&table.id.name);
        move |found| {
            if is_needed { (table.plan)(found) } else { Table::plan(None, found, table.id.what) }
        }
    }

    /// Returns what the rules of all tables have dropped since the last call. The drops of a table that cannot be read
    /// are left for the next call.
    pub fn newly_dropped(&mut self) -> Dropped {
        let mut dropped = Dropped::default();
        for (position, (_, connection)) in self.connections.iter().enumerate() {
            if let Err(error) = self.readings.entry(position).or_default().advance(connection, &mut dropped) {
                tracing::debug!(%error, "failed to read drop counters");
            }
        }
        dropped
    }

    /// Returns the connections that network policies have recently denied. Each is a tuple of IP protocol number,
    /// client address and server address.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn denied(&self) -> Result<BTreeSet<(u8, SocketAddr, SocketAddr)>, Error> {
        let mut found = BTreeSet::new();
        for (_, connection) in
            self.connections.iter().filter(|(component, _)| *component == Component::Policies)
        {
            for (set, key) in denied::sets() {
                for element in connection.elements(set, key)? {
                    if let Element::Connection(protocol, mut client, mut server) = element {
                        if Protocol::ALL.iter().all(|known| *known as u8 != protocol) {
                            // This protocol has no ports, so the recorded port numbers are arbitrary packet bytes.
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
        self.guarded.clear();
        for connection in self.guards.values_mut().chain(self.connections.iter_mut().map(|(_, one)| one)) {
            match connection.remove() {
                Ok(true) => done.removed.push(connection.table_id().to_string()),
                Ok(false) => {}
                Err(error) => done.errors.push(error.into()),
            }
        }
        self.remove_unknown_tables(done);
        let report = self.forward.converge(&HostRules::default()).await;
        for change in report.changes {
            done.removed.push(format!("rule in the FORWARD chain of {}", change.backend()));
        }
        done.errors.extend(report.unmet);
    }
}
