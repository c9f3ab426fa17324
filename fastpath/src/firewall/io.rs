//! Reads and writes our tables in the host's firewall. `parts.rs` lists their contents.

mod classifier;
mod conntrack;
mod diagnosis;
mod filters;
mod forward;
mod legacy;
mod saved;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use weft_nftables::{
    Chain, Connection, Element, Family, IpVersion, Ownership, Rule, Session, Table, TableChange,
    TableId, TableList, TableState,
};
use weft_problem::Problem;

use super::boundary;
use super::conntrack_limits::ConntrackLimits;
use super::host_rules::{HostRules, Masquerade};
use super::latch::{self, Latch};
use super::parts::{self, Observed, Part, Ruleset, guard_part, permit_parts};
use crate::drops::{Dropped, io::Reading};
use crate::error::Error;
use crate::io::release::{Release, release};
use crate::io::{Teardown, settings};
use crate::names::{BridgeName, is_table_of, table_name};
use crate::nat::Protocol;
use crate::nat::ephemeral::EphemeralPorts;
use crate::pipeline::{self, FRAMES, OwnTable, PACKETS, Stage, TABLES};
use crate::policy::{self, Enforcement, Grant, Rules, denied, permits};
use crate::problem::Component;
use crate::subnets::io::forwarding;
use crate::subnets::routing::HostRouting;
use crate::{native, ruleset};
use saved::SavedRuleset;

pub use classifier::load_classifiers;
pub use conntrack::ConntrackCleaner;
pub use diagnosis::OtherFirewalls;
pub use filters::Filters;
pub use forward::{ForwardChains, ForwardReport};

/// Policies that a table has, as long as its connection is in this epoch.
struct Written {
    stage: Stage,
    epoch: u64,
    policies: Arc<Rules>,
}

/// Reads and writes the firewall state of one bridge.
pub struct Firewall {
    bridge: BridgeName,
    pub(crate) session: Session,
    /// One nftables handle for each of the [`TABLES`].
    connections: [Connection; TABLES.len()],
    written: Vec<Written>,
    /// The latch of the last [`Self::write`].
    latch: Option<Latch>,
    /// Whether a flush may have removed some parts of that write, and left the later ones.
    is_torn: bool,
    /// The kernel's version. If it is unknown, `protect` takes ownership of no table.
    release: Option<Release>,
    saved: SavedRuleset,
    all_tables: TableList,
    /// The last drop counters of each table.
    readings: [Reading; TABLES.len()],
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
        Self {
            bridge: bridge.clone(),
            connections: TABLES.map(|table| session.connect(table.id(&bridge))),
            session,
            written: Vec::new(),
            latch: None,
            is_torn: false,
            release: release(),
            saved: SavedRuleset::default(),
            all_tables: TableList::open(),
            readings: Default::default(),
            conntrack_limits: None,
            routing: Arc::new(HostRouting {
                opened: forwarding::tagged(),
                ephemeral_ports: ephemeral_ports(),
                resolvers: resolvers(),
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

    /// Reads the host's ephemeral ports and resolvers again. Returns whether they have changed.
    pub fn update_host_settings(&mut self) -> bool {
        let ports = ephemeral_ports();
        let resolvers = resolvers();
        let known = &self.routing;
        let has_changed = known.ephemeral_ports != ports || known.resolvers != resolvers;
        if has_changed {
            let routing = Arc::make_mut(&mut self.routing);
            routing.ephemeral_ports = ports;
            routing.resolvers = resolvers;
        }
        has_changed
    }

    /// Looks for copies of our tables in the host's saved ruleset. Returns whether
    /// [`Self::write`] is due.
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

    fn connection(&self, table: OwnTable) -> &Connection {
        &self.connections[position(table)]
    }

    /// Reads and caches the tables, for the queries at startup.
    pub fn read(&mut self) {
        for connection in &mut self.connections {
            // Each question and each write meets the error again.
            let _ = connection.refresh();
        }
    }

    /// Reads a table and the counters of its rules.
    ///
    /// # Errors
    /// Fails if the kernel lacks nf_tables or rejects the request, or if the table keeps changing
    /// during the dump.
    pub fn observe(&self, table: OwnTable) -> Result<TableState, Error> {
        Ok(self.connection(table).observe()?.1)
    }

    /// Returns the changes that [`Self::converge`] would make, without applying them.
    ///
    /// # Errors
    /// Fails like [`Self::observe`], except that read errors are ignored for a table that should
    /// not exist.
    pub fn plan(&self, parts: &[Part<'_>]) -> Result<Vec<TableChange>, Error> {
        let name = PACKETS.id(&self.bridge).name;
        let mut changes = Vec::new();
        for table in TABLES
            .into_iter()
            .filter(|table| has_part_of(parts, *table))
        {
            let state = self.observe(table);
            let on = Observed {
                found: state.as_ref().ok().and_then(|state| state.table.as_ref()),
                written: None,
                host: &self.routing,
                conntrack_limits: self.conntrack_limits,
                others_translate: &|| self.conntrack.others_translate(&name),
            };
            let planned = parts::plan(table, parts, on);
            if !planned.is_empty() {
                state?;
            }
            changes.extend(planned);
        }
        Ok(changes)
    }

    /// Brings these parts to their desired state in one transaction, and returns the changes. All
    /// other parts stay as the kernel has them. The call is synchronous.
    ///
    /// # Errors
    /// Fails if a part is desired and the kernel lacks nf_tables, or if the kernel rejects the
    /// transaction, which then changes nothing. Returns [`Error::NotConverged`] if another program
    /// keeps reverting the changes.
    pub fn converge(&mut self, parts: &[Part<'_>]) -> Result<Vec<TableChange>, Error> {
        // This must be read first, because the rules enable conntrack.
        let was_untracked = !conntrack::has_entries();
        let created = RefCell::new(Vec::new());
        let name = PACKETS.id(&self.bridge).name;
        let is_planned = |one: &mut Written| parts.iter().any(|part| part.stage == one.stage);
        let written = Vec::from_iter(self.written.extract_if(.., is_planned));
        let plan = |connection: &Connection| {
            let (id, found) = (connection.table_id(), connection.cached());
            let table = TABLES.into_iter().find(|table| table.what == id.what);
            let table = table.expect("each connection is to one of the `TABLES`");
            let own = parts.iter().map(|part| part.stage);
            let missing = own.filter(|one| one.table == table && !ruleset::is_called(found, *one));
            created.borrow_mut().extend(missing);
            let epoch = connection.epoch();
            let holds = |one: &&Written| one.stage.table == table && Some(one.epoch) == epoch;
            let on = Observed {
                found,
                written: written.iter().find(holds).map(|one| &*one.policies),
                host: &self.routing,
                conntrack_limits: self.conntrack_limits,
                others_translate: &|| self.conntrack.others_translate(&name),
            };
            parts::plan(table, parts, on)
        };
        let tables = TABLES.into_iter().zip(&mut self.connections);
        let tables = tables.filter(|(table, _)| has_part_of(parts, *table));
        let mut connections = Vec::from_iter(tables.map(|(_, connection)| connection));
        let changes = Connection::converge_together(&mut connections, plan)?;
        self.note_written(parts);

        // Tell the conntrack cleaner. An empty conntrack table is taken to mean that it was off.
        let created = created.into_inner();
        let is_new = |stage| created.contains(&stage) && self.calls(stage);
        let has_new_policies = was_untracked && is_new(pipeline::POLICY_FORWARD);
        let has_new_routes = is_new(pipeline::ROUTE_MARK) || is_new(pipeline::NOT_A_ROUTER);
        let has_new_vips = is_new(pipeline::VIPS_IN) || is_new(pipeline::EGRESS_MARK);
        if has_new_vips {
            self.conntrack.vip_rules_created();
        }
        if has_new_policies {
            self.conntrack.policies_began_tracking();
        }
        if has_new_routes {
            self.conntrack.subnet_rules_created();
        }
        if ruleset::adds_to(&changes, pipeline::RESERVED_IN) {
            self.conntrack.host_ports_changed();
        }
        Ok(changes)
    }

    fn note_written(&mut self, parts: &[Part<'_>]) {
        for part in parts {
            let epoch = self.connection(part.stage.table).epoch();
            if let Some((policies, epoch)) = part.policies.zip(epoch) {
                self.written.push(Written {
                    stage: part.stage,
                    epoch,
                    policies: Arc::clone(policies),
                });
            }
        }
    }

    /// Writes the whole ruleset, and returns the errors of each component, even if it has none.
    /// Permits are revoked, but not granted.
    ///
    /// If the kernel rejects the transaction, the parts are written one by one. A rejected part
    /// keeps its last rules, and what those lack stays closed: the containers whose policies differ
    /// lose their permits, those whose egress differs their external traffic, and the latch waits
    /// for the source filter and the rules for ports.
    pub fn write(&mut self, ruleset: Ruleset<'_>) -> BTreeMap<Component, Vec<Error>> {
        let Ruleset {
            bridge,
            enforcement,
            ..
        } = ruleset;
        self.latch = ruleset.latch.cloned();
        let parts = ruleset.parts(Grant::Nothing);
        let mut errors = BTreeMap::from_iter(parts.iter().map(|part| (part.component, Vec::new())));

        // A port must be closed before it loses its policies, even for a packet under way. An
        // error here or in `protect` comes again below.
        if self.calls(pipeline::PERMITS_IN) {
            let _ = self.converge(&permit_parts(bridge, enforcement, Grant::Nothing));
        }
        let _ = self.protect(enforcement);
        if std::mem::take(&mut self.is_torn) {
            // The missing parts must come back before the latch, not with it.
            self.write_each(ruleset, &mut errors);
        } else if let Err(error) = self.converge(&parts) {
            tracing::debug!(%error, "cannot write the ruleset at once; writing part by part");
            self.write_each(ruleset, &mut errors);
        }
        let unprotected = self.protect(enforcement).err();
        errors
            .entry(Component::PortRules)
            .or_default()
            .extend(unprotected);
        errors
    }

    fn write_each(&mut self, ruleset: Ruleset<'_>, errors: &mut BTreeMap<Component, Vec<Error>>) {
        let revision = self.foreign_revision();
        // A read waits a while for another owner to exit, so each table gets one attempt.
        let reads = self.connections.each_mut().map(Connection::refresh);
        let mut lacks_policies = false;
        let mut has_earlier_policies = true;
        let mut accepted = Vec::new();
        // The two lists differ only in their permits.
        let strict = ruleset.parts(Grant::OnlyUnrestricted);
        for (usual, strict) in ruleset.parts(Grant::Nothing).into_iter().zip(strict) {
            let mut part = if has_earlier_policies { usual } else { strict };
            if part.stage == pipeline::EGRESS_GUARD {
                part = guard_part(ruleset.bridge, &ruleset.rules.vips);
            }
            let (component, table) = (part.component, part.stage.table);
            // A VIP must not forward to a new backend whose policies are missing.
            let ingress = [pipeline::VIPS_IN, pipeline::SLEEVE_VIPS_IN];
            if lacks_policies && ingress.contains(&part.stage) {
                continue;
            }
            let parts = [part];
            let result = match &reads[position(table)] {
                Ok(()) if component == Component::Latch => {
                    accepted.extend(parts);
                    continue;
                }
                Ok(()) => self.converge(&parts).map(|_| accepted.extend(parts)),
                Err(_) if self.plan(&parts).is_ok_and(|plan| plan.is_empty()) => Ok(()),
                Err(error) => Err(error.clone().into()),
            };
            let Err(error) = result else { continue };
            if component == Component::Policies && ruleset.enforcement.has_tables() {
                lacks_policies = true;
                has_earlier_policies = matches!(self.found(pipeline::POLICY_FORWARD), Ok(Some(_)));
            }
            let known = errors.entry(component).or_default();
            if !known.contains(&error) {
                known.push(error);
            }
        }

        // A flush may have removed the first parts again, for which a new latch would vouch. Any
        // other program's change leads to another write.
        self.is_torn = !self.has_latch() && self.foreign_revision() != revision;
        if !self.is_torn {
            // The maps of the other parts are filled in the transaction that adds the latch.
            let error = self.converge(&accepted).err();
            errors.entry(Component::Latch).or_default().extend(error);
        }
        if lacks_policies && has_earlier_policies {
            // The rejection is reported already, and leads to another write.
            let _ = self.revoke_outdated(ruleset);
        }
    }

    /// Closes the containers for which the kernel has other policies or networks than it should.
    fn revoke_outdated(&mut self, ruleset: Ruleset<'_>) -> Result<(), Error> {
        let packets = self.found(pipeline::POLICY_FORWARD)?.unwrap_or_default();
        let frames = self.found(pipeline::POLICY_FRAMES)?.unwrap_or_default();
        let containers = &ruleset.rules.nat.containers;
        let rest = ruleset
            .enforcement
            .without_outdated(containers, &packets, &frames);
        let parts = permit_parts(ruleset.bridge, &rest, Grant::Nothing);
        self.converge(&parts).map(drop)
    }

    /// Whether the last [`Self::write`] was for another latch.
    pub fn is_due(&self, latch: &Latch) -> bool {
        self.latch.as_ref() != Some(latch)
    }

    /// Whether the rules that were written last mark frames for the tc filters.
    pub fn has_latch(&self) -> bool {
        self.calls(pipeline::LATCH_BRIDGE) && self.calls(pipeline::LATCH_ARRIVAL)
    }

    /// Whether the kernel rejects rules that write to packets, and only those. Recent kernels do in
    /// a user namespace.
    pub fn forbids_payload_writes(&self) -> bool {
        let what = "trial";
        let mut connection = self.session.connect(TableId {
            family: Family::Inet,
            name: table_name(what, &self.bridge),
            what,
        });
        // The transaction leaves nothing behind.
        let mut attempt = |rule: Rule| {
            let mut table = Table::default();
            table.add_chain(what, Chain::regular([rule]));
            let mut changes = Table::plan(Some(&table), None, what, "");
            changes.push(TableChange::Delete { what });
            connection.apply(&changes).map_err(|error| error.errno())
        };
        let rule = Rule::new(what).nfproto(IpVersion::V4);
        let write = rule.clone().set(IpVersion::V4.ttl(), 1_u8);
        attempt(write.build()) == Err(Some(libc::EPERM)) && attempt(rule.build()).is_ok()
    }

    /// Sets the ownership of each table.
    ///
    /// Other processes can then no longer change or remove the ruleset (Linux 6.9 or later). Tables
    /// that need a running router vanish with its process.
    ///
    /// No table is owned while the host's saved ruleset has copies of ours, because the kernel
    /// would then reject that whole file.
    fn protect(&mut self, enforcement: &Enforcement) -> Result<(), Error> {
        let mut result = Ok(());
        let release = self.release.filter(|_| self.saved.copies.is_empty());
        let can_own = release.is_some_and(Release::has_table_owners);
        let can_protect = release.is_some_and(Release::has_persistent_tables);
        for (table, connection) in TABLES.iter().zip(&mut self.connections) {
            // Not the leak filter: it is written early in a boot, and the kernel would then reject
            // a saved ruleset that has it with other flags.
            let ownership = if can_own && [pipeline::VIA_SLEEVE, pipeline::UNKNOWN].contains(table)
            {
                Ownership::Transient
            } else if can_protect && [PACKETS, FRAMES].contains(table) {
                Ownership::Persistent
            } else {
                Ownership::Shared
            };
            // A failure does not stop the other tables. The first one is reported.
            result = result.and(connection.protect(ownership));
        }
        match result {
            // A newer Weft may have left expressions that this one cannot write. Inherited parts
            // are soon replaced anyway.
            Err(error) if enforcement.is_inherited() => {
                tracing::debug!(%error, "cannot protect a table")
            }
            result => result?,
        }
        Ok(())
    }

    /// Lists the tables that are named like those of this bridge, but that only another version of
    /// Weft writes.
    ///
    /// # Errors
    /// Fails if the kernel rejects the request. A kernel without nf_tables has no tables.
    pub fn unknown_tables(&self) -> Result<Vec<TableId>, Error> {
        let mut known = Vec::from(TABLES.map(|table| table.id(&self.bridge)));
        known.extend([native::table_id, latch::new_ports::table_id].map(|id| id(&self.bridge)));
        let is_known = |table: &TableId| {
            let mut known = known.iter();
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

    /// Whether a stage was in effect when its table was last read or written.
    fn calls(&self, stage: Stage) -> bool {
        ruleset::is_called(self.connection(stage.table).cached(), stage)
    }

    /// Reads the part of a stage, if that is in effect.
    fn found(&self, stage: Stage) -> Result<Option<Table>, Error> {
        let connection = self.connection(stage.table);
        Ok(if connection.is_unchanged()? {
            ruleset::part(connection.cached(), stage)
        } else {
            ruleset::part(self.observe(stage.table)?.table.as_ref(), stage)
        })
    }

    /// Whether Weft's rules are already installed. This reads only the smaller table.
    pub(crate) fn has_rules(&self) -> bool {
        let found = self.observe(FRAMES).ok().and_then(|state| state.table);
        found.is_some_and(|table| table.has_base_chain())
    }

    /// Whether the source filter in the kernel is that of an exposed host. A missing one is not.
    pub fn is_host_open(&self) -> bool {
        let found = self.found(pipeline::FILTER_INPUT).ok().flatten();
        found.is_some_and(|table| !boundary::Hidden::is_in(&table))
    }

    /// Whether the rules in the kernel give containers external access.
    pub fn masquerades_outward(&self) -> bool {
        let found = self.found(pipeline::MASQUERADE).ok().flatten();
        found.as_ref().is_some_and(Masquerade::is_outward_in)
    }

    /// Whether the kernel has rules that enforce policies. Returns `true` if it cannot be read.
    pub fn has_policy_rules(&self) -> bool {
        !matches!(self.found(pipeline::POLICY_FRAMES), Ok(None))
    }

    /// Returns the addresses whose ingress policies the kernel evaluates; none after an error.
    pub fn isolated_addresses(&self) -> BTreeSet<IpAddr> {
        let table = self.found(pipeline::POLICY_FORWARD).ok().flatten();
        table.iter().flat_map(policy::isolated_addresses).collect()
    }

    /// Returns the local addresses that the kernel keeps on private networks; none after an error.
    pub fn private_addresses(&self) -> BTreeSet<IpAddr> {
        let table = self.found(pipeline::POLICY_FORWARD).ok().flatten();
        table.iter().flat_map(policy::private_addresses).collect()
    }

    /// Returns the [stamp](crate::Permits::stamp) of the permits in the kernel, if there is one.
    pub fn stamp(&self) -> Option<u32> {
        let part = self.found(pipeline::PERMITS_IN).ok()??;
        let Element::Mark(stamp) = part.sets.get(permits::STAMP.0)?.elements.iter().next()? else {
            return None;
        };
        Some(stamp)
    }

    /// Returns the recent ARP requests of ports without a permit, each as the port and the target
    /// address. The router answers them when it grants the permit, to save the container a retry.
    pub(crate) fn dropped_arp_requests(&self) -> Vec<(String, IpAddr)> {
        let (set, key) = permits::ASKED;
        let set = format!("{}{set}", pipeline::PERMITS_IN.prefix());
        let mut requests = Vec::new();
        for element in self
            .connection(FRAMES)
            .elements(&set, key)
            .unwrap_or_default()
        {
            if let Element::InterfaceAddress(port, target) = element {
                requests.push((port.into(), target));
            }
        }
        requests
    }

    /// Returns what the rules of all tables have dropped since the last call. The drops of a table
    /// that cannot be read are left for the next call.
    pub fn newly_dropped(&mut self) -> Dropped {
        let mut dropped = Dropped::default();
        let tables = TABLES.into_iter().zip(&self.connections);
        for ((table, connection), reading) in tables.zip(&mut self.readings) {
            if let Err(error) = reading.advance(table, connection, &mut dropped) {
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
        for (set, key) in denied::sets() {
            for element in self.connection(PACKETS).elements(set, key)? {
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
        Ok(found)
    }

    /// Removes all our tables and FORWARD rules, continuing after errors.
    pub(crate) async fn teardown(&mut self, done: &mut Teardown) {
        self.written.clear();
        for connection in &mut self.connections {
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

fn position(table: OwnTable) -> usize {
    let position = TABLES.iter().position(|one| *one == table);
    position.expect("`TABLES` has every table")
}

fn has_part_of(parts: &[Part<'_>], table: OwnTable) -> bool {
    parts.iter().any(|part| part.stage.table == table)
}

fn ephemeral_ports() -> EphemeralPorts {
    let text = settings::read::<String>("net/ipv4/ip_local_port_range");
    text.and_then(|text| EphemeralPorts::parse(&text))
        .unwrap_or_default()
}

/// Returns the host's resolvers. Behind the stub of systemd-resolved, Docker uses the second file.
fn resolvers() -> BTreeSet<IpAddr> {
    let files = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];
    let texts = files.map(|file| std::fs::read_to_string(file).unwrap_or_default());
    let lines = texts.iter().flat_map(|text| text.lines());
    let values = lines.filter_map(|line| line.strip_prefix("nameserver"));
    values
        .filter_map(|value| value.split_whitespace().next()?.parse().ok())
        .collect()
}
