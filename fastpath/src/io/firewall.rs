//! Lists our tables in the host's firewall, and reads and writes them.
//!
//! A new kind of rule needs one entry in [`tables`]. It is then written before the container that needs it is connected,
//! repaired when others change it, shown by `weft doctor --plan`, and removed by `weft reset`. Only the table of `direct` is
//! not listed: it names interfaces by their index, so it is written after them.

mod flows;
mod forward;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use weft_nftables::{Connection, Element, Family, OwnTransactions, Place, Table, TableChange, TableState};

use super::{Teardown, settings};
use crate::error::Error;
use crate::filter::{self, Filter};
use crate::host_rules::{self, HostRules};
use crate::isolation::{self, Isolation, refused};
use crate::lan::{entrances, exits};
use crate::names::BridgeName;
use crate::nat::{self, Protocol};
use crate::other_interfaces;
use crate::problem::Part;
use crate::shares::{self, Shares};

pub use flows::Flows;
pub use forward::{ForwardChains, ForwardReport};

/// Returns the changes that turn the table in the kernel, if there is one, into the wanted one.
type Planner<'a> = Box<dyn Fn(Option<&Table>) -> Vec<TableChange> + Send + 'a>;

/// One table of ours, and what is wanted of it.
pub struct OwnTable<'a> {
    /// What does not work without it.
    pub part: Part,
    /// Its family and name.
    pub place: Place,
    pub(crate) plan: Planner<'a>,
    /// The table must exist only while another one translates destinations. It makes the kernel track all connections, and a
    /// host without NAT should not pay for that.
    only_beside_nat: bool,
}

/// Lists all tables of a bridge in the order in which they are written, also those that must not exist.
pub fn tables<'a>(
    bridge: &'a BridgeName,
    filter: Option<&'a Filter>,
    rules: &'a HostRules,
    isolation: &'a Isolation,
    shares: Option<Shares>,
) -> Vec<OwnTable<'a>> {
    let mut all = vec![
        table(Part::SourceFilter, filter::place(bridge), move |found| filter::plan_table(filter, found)),
        table(Part::Policies, isolation::packets_place(bridge), |found| isolation.plan_packets(found)),
        table(Part::Policies, isolation::frames_place(bridge), |found| isolation.plan_frames(found)),
    ];
    all.extend(tables_of_host_rules(bridge, filter, rules, shares));
    all
}

/// Lists the tables that follow from the [`HostRules`]: translation of addresses, floating addresses, and the limits of containers.
fn tables_of_host_rules<'a>(
    bridge: &'a BridgeName,
    filter: Option<&'a Filter>,
    rules: &'a HostRules,
    shares: Option<Shares>,
) -> Vec<OwnTable<'a>> {
    let others = move |found: Option<&Table>| other_interfaces::plan(filter, &rules.other_entrances, found);
    let (lasting, with_router) = (entrances::Which::Lasting, entrances::Which::WithRouter);
    vec![
        table(Part::Translation, host_rules::masquerade_place(bridge), |found| {
            rules.plan_masquerade(bridge, found)
        }),
        table(Part::Translation, host_rules::masquerade6_place(bridge), |found| {
            rules.plan_masquerade6(bridge, found)
        }),
        OwnTable {
            only_beside_nat: rules.masquerade.is_none() && !rules.nat.publishes(),
            ..table(Part::HostPorts, nat::place(bridge), |found| rules.nat.plan(found))
        },
        table(Part::Floating, lasting.place(bridge), move |found| lasting.plan(&rules.lan, found)),
        table(Part::Floating, with_router.place(bridge), move |found| with_router.plan(&rules.lan, found)),
        table(Part::Floating, exits::place(bridge), |found| exits::plan(&rules.lan, bridge, found)),
        table(Part::PortRules, host_rules::ports_place(bridge), |found| rules.plan_ports(bridge, found)),
        table(Part::PortRules, other_interfaces::place(Family::Bridge, bridge), others),
        table(Part::PortRules, other_interfaces::place(Family::Inet, bridge), others),
        table(Part::Shares, shares::place(bridge), move |found| {
            shares::plan(shares, bridge, &rules.other_addresses, found)
        }),
    ]
}

fn table<'a>(
    part: Part,
    place: Place,
    plan: impl Fn(Option<&Table>) -> Vec<TableChange> + Send + 'a,
) -> OwnTable<'a> {
    OwnTable { part, place, plan: Box::new(plan), only_beside_nat: false }
}

/// How many packets were dropped, by chain and reason.
pub type DropCounts = BTreeMap<(String, String), u64>;

/// Reads and changes what one bridge needs in the host's firewall.
pub struct Firewall {
    connections: Vec<(Part, Connection)>,
    shares: Option<Shares>,
    /// Our rules in the host's FORWARD chains.
    pub forward: ForwardChains,
    /// The kernel's records of connections.
    pub flows: Flows,
}

impl Firewall {
    pub(super) fn open(bridge: BridgeName) -> Self {
        let own = OwnTransactions::default();
        let connections = tables(&bridge, None, &HostRules::default(), &Isolation::default(), None)
            .into_iter()
            .map(|table| (table.part, Connection::open(table.place).sharing(&own)))
            .collect();
        Self { connections, shares: None, flows: Flows::open(), forward: ForwardChains::open(bridge) }
    }

    /// Returns the limits that containers need, as last found by [`Self::update_shares`].
    pub fn shares(&self) -> Option<Shares> {
        self.shares
    }

    /// Reads how full the kernel's table of connections is; returns whether containers need other limits than before.
    pub fn update_shares(&mut self) -> bool {
        let shares =
            settings::connections().and_then(|(used, entries)| Shares::needed(self.shares, used, entries));
        std::mem::replace(&mut self.shares, shares) != shares
    }

    fn position(&self, place: &Place) -> Result<usize, Error> {
        let position = self.connections.iter().position(|(_, connection)| connection.place() == place);
        position.ok_or_else(|| Error::refused(place.to_string(), "it is not a table of this bridge"))
    }

    /// Reads a table, and what its rules have counted.
    ///
    /// # Errors
    /// When this kernel has no nf_tables, or refuses, or others change the table faster than it can be read.
    pub fn observe(&self, place: &Place) -> Result<TableState, Error> {
        let (_, connection) = &self.connections[self.position(place)?];
        Ok(connection.observe()?.1)
    }

    /// Returns what [`Self::converge`] would change, and changes nothing.
    ///
    /// # Errors
    /// As [`Self::observe`], unless the table is not wanted.
    pub fn plan(&self, table: &OwnTable<'_>) -> Result<Vec<TableChange>, Error> {
        let plan = self.planner(table);
        match self.observe(&table.place) {
            Ok(state) => Ok(plan(state.table.as_ref())),
            Err(_) if plan(None).is_empty() => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Makes a table what is wanted, and returns what was changed. The kernel answers within the call: for a source filter with
    /// a thousand peers, finding that all is right takes 0.2 ms, one more peer 0.4 ms, and the whole table 2 ms.
    ///
    /// # Errors
    /// When this kernel has no nf_tables (unless the table is not wanted), or refuses (then nothing was changed); or Restless
    /// when somebody undoes our changes.
    pub fn converge(&mut self, table: &OwnTable<'_>) -> Result<Vec<TableChange>, Error> {
        let position = self.position(&table.place)?;
        let plan = self.planner(table);
        let (_, connection) = &mut self.connections[position];
        let was_untracked = table.part == Part::Policies && !flows::has_records();
        let changes = connection.converge(plan)?;
        if was_untracked && matches!(changes[..], [TableChange::Create { .. }]) {
            self.flows.policies_began_tracking();
        }
        if table.part == Part::HostPorts {
            self.flows.table_changed(&changes);
        }
        Ok(changes)
    }

    /// Returns the function that plans a table, or plans its removal if this host does not need it.
    fn planner<'a>(&self, table: &'a OwnTable<'a>) -> impl Fn(Option<&Table>) -> Vec<TableChange> + use<'a> {
        let is_needed = !table.only_beside_nat || self.flows.others_translate(&table.place.name);
        move |found| if is_needed { (table.plan)(found) } else { Table::plan(None, found, table.place.what) }
    }

    /// Returns how many packets the tables of a part have dropped. A chain that is written again begins at zero.
    ///
    /// # Errors
    /// When the kernel refuses to show its tables.
    pub fn dropped(&self, by: Part) -> Result<DropCounts, Error> {
        let mut dropped = DropCounts::new();
        for (_, connection) in self.connections.iter().filter(|(part, _)| *part == by) {
            dropped.extend(connection.counts()?.into_iter().map(|(rule, count)| (rule, count.packets)));
        }
        Ok(dropped)
    }

    /// Returns the connections that network policies have refused lately: the number of their protocol, their client and their server.
    ///
    /// # Errors
    /// When the kernel refuses to show its tables.
    pub fn refused(&self) -> Result<BTreeSet<(u8, SocketAddr, SocketAddr)>, Error> {
        let mut found = BTreeSet::new();
        for (_, connection) in self.connections.iter().filter(|(part, _)| *part == Part::Policies) {
            for (set, key) in refused::sets() {
                for element in connection.elements(set, key)? {
                    if let Element::Connection(protocol, mut client, mut server) = element {
                        if Protocol::ALL.iter().all(|known| *known as u8 != protocol) {
                            // These bytes are no ports, and differ from one packet to the next.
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

    /// Removes everything. An error does not stop it.
    pub(super) async fn teardown(&mut self, done: &mut Teardown) {
        for (_, connection) in &mut self.connections {
            match connection.remove() {
                Ok(true) => done.removed.push(connection.place().to_string()),
                Ok(false) => {}
                Err(error) => done.errors.push(error.into()),
            }
        }
        let report = self.forward.converge(&HostRules::default()).await;
        for change in report.changes {
            done.removed.push(format!("rule in the FORWARD chain of {}", change.backend()));
        }
        done.errors.extend(report.unmet);
    }
}

/// Checks that a bridge can pass packets to the host's firewall, which network policies need.
///
/// # Errors
/// Refused, with what to do, when the kernel module for that is missing and cannot be loaded.
pub fn check_bridge_netfilter() -> Result<(), Error> {
    if super::bridge_netfilter::load() {
        return Ok(());
    }
    let cause = "the kernel shows packets between containers to no firewall, because its module br_netfilter is not loaded: \
                 run `modprobe br_netfilter`, and name it in /etc/modules-load.d for the next start of this host";
    Err(Error::refused("network policies", cause))
}
