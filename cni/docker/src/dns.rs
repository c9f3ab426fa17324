//! Decides who answers a container's DNS query.
//!
//! ```text
//! container ─► 127.0.0.11:53 ─► stub resolver ─┬─► router: the names of Weft's networks
//!                               (this plugin)  ├─► Docker's resolver: all other names
//!                                              └─► 169.254.32.53: those, if they are restricted
//! ```
//!
//! Docker forwards a query to the container's own servers from the container's network namespace,
//! where policies apply. To the host's resolvers it may forward from the host's namespace, where
//! none do. So a restricted query goes to the router's server instead, which refuses it, or asks
//! only the resolvers that are allowed.

mod memory;
mod names;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use weft_api::DnsVerdict;
use weft_dns_message::Question;

pub(crate) use memory::{Asked, Memory};
pub(crate) use names::{Names, forms};

/// What the plugin knows of a container's DNS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Resolver {
    /// Whether the router has a DNS server. If not, the container gets no stub resolver.
    pub(crate) is_enabled: bool,
    /// The container's addresses on Weft's networks, with their prefix lengths.
    pub(crate) subnets: Vec<Ipv4Net>,
    /// The names of those networks.
    pub(crate) networks: BTreeSet<String>,
    /// Whether it has DNS servers of its own, so that Docker asks none of the host's.
    pub(crate) has_servers: bool,
    /// The aliases of its links, which only Docker knows.
    pub(crate) link_aliases: BTreeSet<String>,
    /// Whether a policy or an internal network restricts its queries; `None` until Docker has
    /// described it.
    pub(crate) is_restricted: Option<bool>,
}

/// Where a query goes next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Nowhere: this is its response.
    Respond(Vec<u8>),
    /// Nowhere: it gets SERVFAIL.
    Fail,
    Docker,
    /// The router's server on the bridge.
    Router,
}

impl Resolver {
    /// Whether a query asks for the alias of a link, which hides a container of that name.
    fn is_for_link(&self, question: &Question) -> bool {
        let mut aliases = self.link_aliases.iter();
        question.is_for_addresses()
            && aliases.any(|alias| alias.eq_ignore_ascii_case(&question.name))
    }

    /// Follows the router's verdict, which is `None` if the router is away.
    pub(crate) fn next(&self, verdict: Option<DnsVerdict>) -> Next {
        let is_restricted = match verdict {
            Some(DnsVerdict::Answer(response)) => return Next::Respond(response),
            Some(DnsVerdict::Foreign) => false,
            Some(DnsVerdict::Restricted | DnsVerdict::NotYet | DnsVerdict::Names(_)) => true,
            None => self.is_restricted.unwrap_or(true),
        };
        if is_restricted && !self.has_servers {
            Next::Router
        } else {
            Next::Docker
        }
    }
}

/// Returns the IPv4 address whose reverse name this is.
pub(crate) fn reverse_address(name: &str) -> Option<Ipv4Addr> {
    let reversed: Ipv4Addr = name.strip_suffix(".in-addr.arpa")?.parse().ok()?;
    Some(Ipv4Addr::from_bits(reversed.to_bits().swap_bytes()))
}

#[cfg(test)]
mod tests;
