//! Redirects a container's DNS queries from Docker's resolver to the router's (169.254.32.53).
//!
//! Docker answers with the local containers only, and forwards other names to the host's resolvers.
//! It may do that from the host's network namespace, where no rule can tell them from the host's
//! own. So the rules are in the container's namespace:
//!
//! ```text
//! table ip weftdns {
//!   # also for TCP, before Docker's rules
//!   chain output      { ip daddr 127.0.0.11 udp dport 53 dnat to 169.254.32.53 }
//!   chain postrouting { ip daddr 169.254.32.53 masquerade }
//!   # the resolver's real ports, for a container that must not ask the host's resolvers
//!   chain input       { ip daddr 127.0.0.11 drop }
//!   # also as the source; `route_localnet` would admit it
//!   chain prerouting  { iifname != "lo" ip daddr 127.0.0.0/8 drop }
//! }
//! ```

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use ipnet::{IpNet, Ipv4Net};
use weft_api::DNS_ADDRESS;
use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{Connection, Family, Hook, Rule, Table, TableId};

use crate::sandboxes::Resolver;

const WHAT: &str = "redirection of DNS queries";
/// The address of Docker's resolver in every container.
const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const LOOPBACK: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8));
const DNS_PORT: u16 = 53;
/// A redirected query has a loopback source until it is masqueraded. The setting is for all
/// interfaces, because Docker may not have added any yet.
const ROUTE_LOCALNET: &str = "/proc/sys/net/ipv4/conf/all/route_localnet";
/// Just before the priorities of iptables for raw packets, DNAT and SNAT.
const RAW: i32 = -301;
const DNAT: i32 = -101;
const SNAT: i32 = 99;

/// Chooses the resolver of the namespace of this thread.
pub(super) fn choose(resolver: Resolver) -> Result<()> {
    let mut connection = Connection::open(TableId {
        family: Family::Ipv4,
        name: "weftdns".to_owned(),
        what: WHAT,
    });
    let is_redirected = resolver != Resolver::Docker;
    let table = table(resolver);
    // Once there, the table stays with the setting, because it drops what that would admit.
    connection.converge(|found| {
        let desired = Some(&table).filter(|_| is_redirected || found.is_some());
        Table::plan(desired, found, WHAT, "to the router")
    })?;
    if is_redirected {
        std::fs::write(ROUTE_LOCALNET, "1")
            .with_context(|| format!("cannot write {ROUTE_LOCALNET}"))?;
    }
    Ok(())
}

fn table(resolver: Resolver) -> Table {
    let mut table = Table::default();
    let from_outside = || Rule::new("loopback").iifname_not("lo");
    let loopback = vec![
        from_outside().ip_daddr(LOOPBACK).counter().drop(),
        from_outside().ip_saddr(LOOPBACK).counter().drop(),
    ];
    table.add_chain("prerouting", Hook::Prerouting.filter(RAW, loopback));
    if resolver == Resolver::Docker {
        return table;
    }

    let output = [UDP, TCP].map(|protocol| {
        Rule::new("query")
            .ip_daddr(RESOLVER)
            .l4proto(protocol)
            .dport(DNS_PORT)
            .dnat_to(DNS_ADDRESS.into())
    });
    let masquerade = Rule::new("query").ip_daddr(DNS_ADDRESS).masquerade();
    table.add_chain("output", Hook::Output.nat(DNAT, output.into()));
    table.add_chain("postrouting", Hook::Postrouting.nat(SNAT, vec![masquerade]));
    // In other containers, a socket that has been talking to Docker's resolver may go on.
    if resolver == Resolver::OnlyRouter {
        let input = vec![
            // A redirected query may have had the resolver's address as its source.
            Rule::new("reply of the router")
                .ct_reply()
                .iifname_not("lo")
                .accept(),
            Rule::new("Docker's resolver")
                .ip_daddr(RESOLVER)
                .counter()
                .drop(),
        ];
        table.add_chain("input", Hook::Input.filter(0, input));
    }
    table
}
