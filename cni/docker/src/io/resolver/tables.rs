//! The nftables tables for DNS in a container's network namespace.
//!
//! - `weftstub` sends the queries for Docker's resolver to the stub, while the plugin runs.
//! - `wefthold` drops them for a moment once it has stopped or crashed, because it is restarted.
//! - `weftdns` keeps a restricted container from Docker's resolver, also without the plugin.
//! - `weftservers` is empty, and says that the container has DNS servers of its own.

use std::hash::{BuildHasher as _, RandomState};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::LazyLock;

use anyhow::{Context as _, Result};
use ipnet::{IpNet, Ipv4Net};
use weft_api::DNS_ADDRESS;
use weft_nftables::field::{IP_DADDR, TCP_FLAGS, TH_DPORT};
use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{
    Chain, Connection, Conntrack, Element, Family, Flow, Hook, IpVersion, Key, Rule, RuleBuilder,
    Session, Set, Table, TableId, has_expression, status,
};

const WHAT: &str = "redirection of DNS queries";
/// The address of Docker's resolver in every container.
pub(super) const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// The source of the stub's queries to it. With a client's source, they would leave conntrack
/// entries by which a later client with the same port passes the stub by.
pub(super) const STUB_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 12);
pub(super) const DNS_PORT: u16 = 53;
const LOOPBACK: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8));
/// A query that goes to the router has a loopback source until it is masqueraded.
const ROUTE_LOCALNET: &str = "/proc/sys/net/ipv4/conf/all/route_localnet";
/// The ports from which the kernel chooses that of a resolver, and the usual start of that range.
const EPHEMERAL_PORTS: &str = "/proc/sys/net/ipv4/ip_local_port_range";
const FIRST_EPHEMERAL_PORT: u16 = 32_768;
/// Just before the priorities of iptables for raw packets, DNAT and SNAT.
const RAW: i32 = -301;
const DNAT: i32 = -101;
const SNAT: i32 = 99;
/// For how many seconds queries are held, which outlasts a restart by systemd, but not the five
/// after which the C library repeats a query.
const HOLD: u64 = 4;
/// After how many seconds without a query a further hold would begin.
const HOLD_AGAIN: u64 = 365 * 24 * 3600;

/// Whether rules can ask which socket would receive a packet. Finding that out takes milliseconds.
pub(super) static MATCHES_SOCKETS: LazyLock<bool> =
    LazyLock::new(|| has_expression(Family::Ipv4, "socket").unwrap_or_default());

/// The table `weftstub`. The kernel removes it with the plugin's socket, also after a crash.
pub(super) struct Redirection {
    connection: Connection,
    /// The table, if the kernel cannot keep others from deleting it.
    unowned: Option<Table>,
    /// The mark of the stub's own queries. A container may set marks too, so it is a secret.
    pub(super) mark: u32,
}

impl Redirection {
    /// Redirects to these addresses for UDP and TCP, in the namespace of this thread.
    pub(super) fn create([udp, tcp]: [SocketAddr; 2]) -> Result<Self> {
        let [a, b, c, ..] = RandomState::new().hash_one(udp).to_ne_bytes();
        let mark = u32::from_ne_bytes([a, b, c, 1]);
        let output = [(UDP, udp), (TCP, tcp)]
            .map(|(protocol, stub)| query(protocol).mark_not(mark).dnat_to_port(stub));
        let mut table = Table::default();
        table.add_chain("output", Hook::Output.nat(DNAT - 1, output.into()));
        table.add_chain("input", real_ports());

        let mut connection = Connection::open(id("weftstub"));
        // Linux before 5.12 has no owned tables. There, a crash leaves it until the next start.
        let unowned = connection
            .create_transient(&table)
            .is_err()
            .then_some(table);
        let mut redirection = Self {
            connection,
            unowned,
            mark,
        };
        redirection.repair()?;
        forget_clients();
        Ok(redirection)
    }

    /// Writes it again if the container has deleted it.
    pub(super) fn repair(&mut self) -> Result<()> {
        if let Some(table) = &self.unowned {
            let plan = |found: Option<&Table>| Table::plan(Some(table), found, WHAT, "to the stub");
            self.connection.converge(plan)?;
        }
        Ok(())
    }

    /// Removes it. This thread must be in its namespace.
    pub(super) fn remove(mut self) -> Result<()> {
        self.connection.remove()?;
        forget_clients();
        Ok(())
    }
}

/// The tables that outlast the plugin, in the namespace of this thread.
pub(super) struct Tables<'a>(pub(super) &'a Session);

impl Tables<'_> {
    /// Returns whether the container has DNS servers of its own, as this or an earlier call says.
    /// Docker reveals those of its own configuration only when it creates an endpoint.
    pub(super) fn remember_servers(&self, has_servers: bool) -> Result<bool> {
        let mut connection = self.0.connect(id("weftservers"));
        let empty = Table::default();
        connection.converge(|found| {
            let desired = (has_servers || found.is_some()).then_some(&empty);
            Table::plan(desired, found, WHAT, "own servers")
        })?;
        Ok(!connection.is_absent())
    }

    /// Has the first query that misses the stub begin a hold.
    pub(super) fn keep_hold(&self) -> Result<()> {
        self.write_hold(Some(&hold(false)))
    }

    /// Begins a hold now.
    pub(super) fn begin_hold(&self) -> Result<()> {
        self.remove_hold()?;
        self.write_hold(Some(&hold(true)))
    }

    pub(super) fn remove_hold(&self) -> Result<()> {
        self.write_hold(None)
    }

    fn write_hold(&self, table: Option<&Table>) -> Result<()> {
        let mut connection = self.0.connect(id("wefthold"));
        connection.converge(|found| Table::plan(table, found, WHAT, "for a restart"))?;
        Ok(())
    }

    /// Sets whether the queries that would reach Docker's resolver go to the router's server.
    pub(super) fn confine(&self, is_confined: bool) -> Result<()> {
        let table = confinement(is_confined);
        // Once there, the table stays with the setting, because it drops what that would admit.
        let changes = self.0.connect(id("weftdns")).converge(|found| {
            let desired = (is_confined || found.is_some()).then_some(&table);
            Table::plan(desired, found, WHAT, "to the router")
        })?;
        if is_confined {
            std::fs::write(ROUTE_LOCALNET, "1")
                .with_context(|| format!("cannot write {ROUTE_LOCALNET}"))?;
        }
        if !changes.is_empty() {
            forget_clients();
        }
        Ok(())
    }
}

/// Returns the table that drops all queries for [`HOLD`] seconds, from the first that the stub's
/// table has not taken. Docker's resolver would send the names of other hosts outside, whereas a
/// retry finds the plugin's next run.
fn hold(has_begun: bool) -> Table {
    const HELD: &str = "held";
    const MISSED: &str = "missed";
    let mut table = Table::default();
    for (name, seconds) in [(HELD, HOLD), (MISSED, HOLD_AGAIN)] {
        let mut set = Set::dynamic(Key::Ipv4, seconds, 2);
        if has_begun {
            set.elements.insert(Element::Address(RESOLVER.into()));
        }
        table.add_set(name, set);
    }

    // The kernel skips the later NAT chains once one has translated a packet.
    let missed = [UDP, TCP].into_iter().flat_map(|protocol| {
        let missed = || query(protocol).ip_saddr_not(STUB_SOURCE);
        let first = missed().ip_daddr_not_in(IpVersion::V4, MISSED);
        [
            first.update(HELD, IP_DADDR),
            missed().update(MISSED, IP_DADDR),
        ]
    });
    let missed = Vec::from_iter(missed.map(RuleBuilder::build));
    table.add_chain("missed", Hook::Output.nat(DNAT, missed));

    let held_query = || {
        let rule = Rule::new("query").ip_daddr_in(IpVersion::V4, HELD);
        rule.ct_status(status::DNAT)
    };
    // A SYN must leave no conntrack entry, which would lead its retry to Docker's resolver.
    let tcp = held_query().l4proto(TCP).drop();
    table.add_chain("output", Hook::Output.filter(0, vec![tcp]));
    // On the output hook, a drop would fail a UDP client at once.
    table.add_chain("input", Hook::Input.filter(0, vec![held_query().drop()]));
    table
}

fn confinement(is_confined: bool) -> Table {
    let mut table = Table::default();
    let from_outside = || Rule::new("loopback").iifname_not("lo");
    let loopback = vec![
        from_outside().ip_daddr(LOOPBACK).counter().drop(),
        from_outside().ip_saddr(LOOPBACK).counter().drop(),
    ];
    table.add_chain("prerouting", Hook::Prerouting.filter(RAW, loopback));
    if is_confined {
        let output = [UDP, TCP].map(|protocol| query(protocol).dnat_to(DNS_ADDRESS.into()));
        let masquerade = Rule::new("query").ip_daddr(DNS_ADDRESS).masquerade();
        table.add_chain("output", Hook::Output.nat(DNAT, output.into()));
        table.add_chain("postrouting", Hook::Postrouting.nat(SNAT, vec![masquerade]));
        table.add_chain("input", real_ports());
    }
    table
}

fn query(protocol: u8) -> RuleBuilder {
    let rule = Rule::new("query").ip_daddr(RESOLVER);
    rule.l4proto(protocol).dport(DNS_PORT)
}

/// Closes the ports on which the resolvers really listen, which would be a way around. Docker binds
/// its own later, and anew after a restart, so the rules recognise such a socket instead: it has
/// only the resolver's address, and an ephemeral port.
fn real_ports() -> Chain {
    const SYN: u8 = 0x02;
    const ACK: u8 = 0x10;
    let range = std::fs::read_to_string(EPHEMERAL_PORTS).unwrap_or_default();
    let first = range
        .split_whitespace()
        .next()
        .and_then(|port| port.parse().ok());
    let first: u16 = first.unwrap_or(u16::MAX).min(FIRST_EPHEMERAL_PORT);

    let mut rules = vec![
        Rule::new("another address").ip_daddr_not(RESOLVER).accept(),
        Rule::new("redirected").ct_status(status::DNAT).accept(),
    ];
    let to_resolver = |protocol| {
        let rule = Rule::new("a resolver's own port").l4proto(protocol);
        rule.ge(TH_DPORT, first)
    };
    let mut closed = [
        to_resolver(UDP),
        to_resolver(TCP).bits_eq(TCP_FLAGS, SYN | ACK, SYN),
    ];
    if *MATCHES_SOCKETS {
        let unbound = Rule::new("a server on all addresses").has_wildcard_socket();
        rules.push(unbound.accept());
        closed = closed.map(RuleBuilder::has_socket);
    }
    rules.extend(closed.map(|rule| rule.counter().drop()));
    Hook::Input.filter(0, rules)
}

/// Deletes the conntrack entries of UDP clients. A socket that stays open, as nginx's does, would
/// keep its old resolver.
fn forget_clients() {
    let is_stale =
        |flow: &Flow| flow.protocol == UDP && flow.destination == (RESOLVER, DNS_PORT).into();
    if let Err(error) = Conntrack::open().and_then(|entries| entries.delete(is_stale)) {
        tracing::debug!(%error, "cannot delete the conntrack entries of a container's queries");
    }
}

fn id(name: &str) -> TableId {
    TableId {
        family: Family::Ipv4,
        name: name.to_owned(),
        what: WHAT,
    }
}
