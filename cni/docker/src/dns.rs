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

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use weft_api::DnsVerdict;

/// The length of the header of a DNS message, in bytes.
const HEADER: usize = 12;
/// The bits of the header's third and fourth bytes (RFC 1035, section 4.1.1).
const QR: u8 = 0x80;
const RA: u8 = 0x80;
const SERVFAIL: u8 = 2;

/// What the plugin knows of a container's DNS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Resolver {
    /// Whether the router has a DNS server. If not, the container gets no stub resolver.
    pub(crate) is_enabled: bool,
    /// The container's addresses on Weft's networks.
    pub(crate) addresses: Vec<Ipv4Addr>,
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
    Docker,
    /// The router's server on the bridge.
    Router,
}

impl Resolver {
    /// Whether a query asks for the alias of a link, which hides a container of that name.
    pub(crate) fn is_for_link(&self, query: &[u8]) -> bool {
        self.link_aliases.iter().any(|alias| asks_for(query, alias))
    }

    /// Follows the router's verdict, which is `None` if the router is away.
    pub(crate) fn next(&self, verdict: Option<DnsVerdict>) -> Next {
        let is_restricted = match verdict {
            Some(DnsVerdict::Answer(response)) => return Next::Respond(response),
            Some(DnsVerdict::Foreign) => false,
            Some(DnsVerdict::Restricted | DnsVerdict::NotYet) => true,
            None => self.is_restricted.unwrap_or(true),
        };
        if is_restricted && !self.has_servers {
            Next::Router
        } else {
            Next::Docker
        }
    }
}

/// Whether a message has a header, and is no response.
pub(crate) fn is_query(message: &[u8]) -> bool {
    message.len() >= HEADER && message[2] & QR == 0
}

/// Turns a query into its SERVFAIL response.
pub(crate) fn failure(query: &[u8]) -> Vec<u8> {
    let mut response = query.to_vec();
    if let [_, _, third, fourth, ..] = &mut *response {
        *third |= QR;
        *fourth = RA | SERVFAIL;
    }
    response
}

/// Whether a query is for the addresses of this name, in upper or lower case.
fn asks_for(query: &[u8], name: &str) -> bool {
    const A: [u8; 3] = [0, 0, 1];
    const AAAA: [u8; 3] = [0, 0, 28];

    let mut rest = query.get(HEADER..).unwrap_or_default();
    for label in name.split('.') {
        let Some((&length, labels)) = rest.split_first() else {
            return false;
        };
        match labels.split_at_checked(length.into()) {
            Some((asked, after)) if asked.eq_ignore_ascii_case(label.as_bytes()) => rest = after,
            _ => return false,
        }
    }
    // The empty label that ends the name, and the type.
    rest.starts_with(&A) || rest.starts_with(&AAAA)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(name: &[u8]) -> Vec<u8> {
        [b"\0\x07\x01\0\0\x01\0\0\0\0\0\0", name, b"\0\0\x01\0\x01"].concat()
    }

    #[test]
    fn only_the_whole_alias_of_a_link_is_left_to_docker() {
        let resolver = Resolver {
            link_aliases: ["sql".to_owned(), "a.b".to_owned()].into(),
            ..Resolver::default()
        };
        for name in [&b"\x03SQL"[..], b"\x01a\x01b"] {
            assert!(resolver.is_for_link(&query(name)));
        }
        for name in [
            &b"\x03sql\x03org"[..],
            b"\x01a",
            b"\x03a.b",
            b"\xffsql",
            b"",
        ] {
            assert!(!resolver.is_for_link(&query(name)));
        }
    }

    #[test]
    fn docker_forwards_no_restricted_query_from_the_host_even_while_the_router_is_away() {
        let next = |has_servers, is_restricted, verdict| {
            let resolver = Resolver {
                has_servers,
                is_restricted,
                ..Resolver::default()
            };
            resolver.next(verdict)
        };
        let restricted = || Some(DnsVerdict::Restricted);
        assert_eq!(next(false, Some(false), restricted()), Next::Router);
        assert_eq!(next(false, Some(true), None), Next::Router);
        assert_eq!(next(false, None, None), Next::Router);
        assert_eq!(next(false, Some(false), None), Next::Docker);
        assert_eq!(next(true, Some(true), restricted()), Next::Docker);
        assert_eq!(next(false, None, Some(DnsVerdict::Foreign)), Next::Docker);
    }
}
