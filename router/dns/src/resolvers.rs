//! Reads the host's resolvers and search domains from `/etc/resolv.conf`, as `resolv.conf(5)`
//! describes it.
//!
//! The crate `resolv-conf` would drop a resolver on an interface such as `br-lan` or `eth0.7`.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV6};
use std::str::SplitWhitespace;

use weft_api::{DNS_ADDRESS, DNS_DOMAIN};

/// The maximum number of resolvers, as in the C library (`MAXNS`).
const LIMIT: usize = 3;
const PORT: u16 = 53;

/// Returns the configured resolvers in order, or localhost if there are none. `index_of` looks up
/// the ifindex of the interface in a scoped address such as `fe80::1%eth0`.
#[must_use]
pub(crate) fn resolvers(text: &str, index_of: impl Fn(&str) -> Option<u32>) -> Vec<SocketAddr> {
    let parse = |word: &str| match word.split_once('%') {
        None => Some(SocketAddr::new(word.parse().ok()?, PORT)),
        Some((address, scope)) => {
            let scope = index_of(scope).or_else(|| scope.parse().ok())?;
            Some(SocketAddrV6::new(address.parse().ok()?, PORT, 0, scope).into())
        }
    };
    let lines = values(text, &["nameserver"]).filter_map(|mut words| parse(words.next()?));
    let mut found: Vec<SocketAddr> = lines.take(LIMIT).collect();
    if found.is_empty() {
        found.push((Ipv4Addr::LOCALHOST, PORT).into());
    }
    found.retain(|resolver| resolver.ip() != DNS_ADDRESS); // Forwarding to ourselves would loop.
    found
}

/// Returns the `resolv.conf` for a container, with the search domains and `ndots` of the host's
/// file (`text`). The last `search` or `domain` line counts, and the default is the domain of
/// `hostname`.
pub(crate) fn for_container(text: &str, hostname: &str) -> String {
    let domains: Vec<&str> = match values(text, &["search", "domain"]).last() {
        Some(listed) => listed.collect(),
        None => Vec::from_iter(hostname.split_once('.').map(|(_, domain)| domain)),
    };
    let mut search = DNS_DOMAIN.to_owned();
    for domain in domains {
        // systemd-resolved writes `search .` for an empty list.
        if domain != "." && domain != DNS_DOMAIN {
            search.push(' ');
            search.push_str(domain);
        }
    }

    let ndots = values(text, &["options"])
        .flatten()
        .filter(|option| option.starts_with("ndots:"))
        .last();
    let options = ndots
        .map(|ndots| format!("options {ndots}\n"))
        .unwrap_or_default();
    format!("nameserver {DNS_ADDRESS}\nsearch {search}\n{options}")
}

/// Returns the remaining words of each line that starts with one of the `keywords`.
fn values<'a>(text: &'a str, keywords: &[&str]) -> impl Iterator<Item = SplitWhitespace<'a>> {
    text.lines().filter_map(|line| {
        let before_comment = line.split(['#', ';']).next()?;
        let mut words = before_comment.split_whitespace();
        let keyword = words.next()?;
        keywords.contains(&keyword).then_some(words)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(text: &str) -> Vec<String> {
        resolvers(text, |name| (name == "eth0").then_some(2))
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn a_container_searches_the_domains_that_its_host_does() {
        for (text, hostname, inherited) in [
            ("", "host", ""),
            ("", "host.a.example", " a.example"),
            ("search .", "host.a.example", ""),
            ("search a.example\ndomain b.example", "host", " b.example"),
            (
                "domain c.example\nsearch a.example weft.internal b.example # VPN",
                "host",
                " a.example b.example",
            ),
            (
                "options ndots:3\noptions rotate ndots:2",
                "host",
                "\noptions ndots:2",
            ),
        ] {
            let expected = format!("nameserver 169.254.32.53\nsearch weft.internal{inherited}\n");
            assert_eq!(for_container(text, hostname), expected, "{text}");
        }
    }

    #[test]
    fn a_link_local_resolver_keeps_its_interface() {
        let text = "nameserver fe80::1%eth0\nnameserver fe80::1%gone\nnameserver fe80::1%7\n";
        assert_eq!(found(text), ["[fe80::1%2]:53", "[fe80::1%7]:53"]);
    }

    #[test]
    fn the_first_three_resolvers_count() {
        let text = "# one\n\
             search example.com\n\
             nameserver 192.0.2.1\n nameserver\t2001:db8::1 # two\n\
             ; three\n\
             options edns0\n";
        assert_eq!(found(text), ["192.0.2.1:53", "[2001:db8::1]:53"]);
        assert_eq!(found(&"nameserver 192.0.2.1\n".repeat(5)).len(), 3);
    }

    #[test]
    fn the_default_is_localhost_and_our_own_address_is_skipped() {
        assert_eq!(found("nameserver x\n"), ["127.0.0.1:53"]);
        assert_eq!(found("nameserver 169.254.32.53\n"), [""; 0]);
    }
}
