//! What the containers' lookups lead to: the bridge driver's answer, or that of the table in
//! `docs/dns.md` where projects and shared networks make a difference.

use std::collections::BTreeSet;
use std::net::UdpSocket;

use anyhow::{Context as _, Result, ensure};
use weft_tests::Netns;
use weft_tests::dns::query;

use super::super::{EXTERNAL, SOON};
use super::{CONTAINERS, Drawn, Endpoint, LOCAL, is_shared};

pub(super) const ALIASES: [&str; 6] = ["db", "db", "web", "cache", "db.shop", PUBLIC];
/// An alias that a public zone has too.
const PUBLIC: &str = "login.example.com";
/// A, NS, CNAME, SOA, MX, TXT, AAAA, SRV, HTTPS, ANY and CAA.
const TYPES: [u16; 11] = [1, 2, 5, 6, 15, 16, 28, 33, 65, 255, 257];
/// A cookie, padding and an option for local use.
const OPTIONS: [u16; 3] = [10, 12, 65_001];
/// The data of each option that a container on Weft sends, which no outside resolver may see.
pub(super) const ONE_HOP: &str = "one-hop!";

type Set = BTreeSet<Endpoint>;

/// Returns the names that each container looks up.
pub(super) fn queries() -> BTreeSet<String> {
    let own = (0..CONTAINERS).map(|at| format!("c{at}"));
    let mut all = BTreeSet::from_iter(own.chain(ALIASES.map(str::to_owned)));
    for name in ["c0", "db", "web"] {
        all.extend([".front", ".shop", ".weft.internal"].map(|end| format!("{name}{end}")));
    }
    all
}

/// One client's view of all containers.
struct View<'a> {
    all: &'a [Drawn],
    client: &'a Drawn,
}

impl View<'_> {
    /// Returns the position of a network in the client's order, which has the internal one last.
    fn position(&self, (_, network): &Endpoint) -> Option<(bool, String)> {
        let is_own = self.client.networks.contains_key(network.as_str());
        is_own.then(|| (network == "closed", network.clone()))
    }

    fn project(&self, (at, _): &Endpoint) -> &str {
        self.all[*at].project
    }

    /// Returns the endpoints with this name or alias that the client can reach on Weft.
    fn holders(&self, name: &str) -> Set {
        let has_shared = self.client.networks.keys().any(|own| is_shared(own));
        let mut holders = Set::new();
        for (at, container) in self.all.iter().enumerate() {
            let is_own = name == format!("c{at}") || container.hostname == Some(name);
            let networks = container.networks.iter();
            for (network, _) in networks.filter(|(_, alias)| is_own || **alias == name) {
                let endpoint = (at, (*network).to_owned());
                let is_seen =
                    self.position(&endpoint).is_some() || has_shared && is_shared(network);
                holders.extend((is_seen && *network != LOCAL).then_some(endpoint));
            }
        }
        holders
    }

    /// Returns the holders of a name that match, without mixing projects or networks.
    fn row(&self, name: &str, matches: impl Fn(&Endpoint) -> bool) -> Option<Set> {
        let mut found = self.holders(name);
        found.retain(matches);
        let projects = BTreeSet::from_iter(found.iter().map(|holder| self.project(holder)));
        let has_own = projects.contains(self.client.project);
        let kept = match projects.len() {
            0 => return None,
            1 => *projects.first()?,
            _ if has_own => self.client.project,
            _ => "",
        };
        found.retain(|holder| self.project(holder) == kept);
        let first = found.iter().filter_map(|own| self.position(own)).min();
        found.retain(|holder| self.position(holder) == first);
        Some(found)
    }

    fn short(&self, name: &str) -> Option<Set> {
        let is_called =
            |(at, _): &Endpoint| name == format!("c{at}") || self.all[*at].service == Some(name);
        let is_near = |holder: &Endpoint| self.position(holder).is_some();
        let own = self.client.project;
        let in_namespace = |holder: &Endpoint| {
            !own.is_empty() && self.project(holder) == own && (is_near(holder) || is_called(holder))
        };
        let holders = self.holders(name);
        let first = holders.iter().filter_map(|own| self.position(own)).min();
        self.row(name, in_namespace)
            .or_else(|| {
                self.row(name, |holder| {
                    is_near(holder) && self.position(holder) == first
                })
            })
            .or_else(|| {
                self.row(name, |holder| {
                    self.project(holder).is_empty() && is_called(holder)
                })
            })
    }

    fn has_shop(&self) -> bool {
        let mut shop = self.all.iter().filter(|other| other.project == "shop");
        shop.any(|other| other.networks.keys().any(|network| *network != LOCAL))
    }

    /// Applies the guide's table. Returns `None` if Weft leaves the name to Docker.
    fn by_the_guide(&self, query: &str) -> Option<Set> {
        if let Some(name) = query.strip_suffix(".weft.internal") {
            return Some(self.short(name).unwrap_or_default());
        }
        let is_near = |holder: &Endpoint| self.position(holder).is_some();
        if let Some(name) = query.strip_suffix(".front") {
            return self.row(name, |holder| holder.1 == "front" && is_near(holder));
        }
        let Some(name) = query.strip_suffix(".shop").filter(|_| self.has_shop()) else {
            return self.short(query);
        };
        let in_shop = |holder: &Endpoint| self.project(holder) == "shop";
        self.row(name, in_shop)
            .or_else(|| self.row(query, |holder| in_shop(holder) && is_near(holder)))
    }

    /// Whether the guide promises the bridge driver's answer.
    fn is_as_on_a_bridge(&self, query: &str) -> bool {
        let holders = self.holders(query.trim_end_matches(".front"));
        let projects = BTreeSet::from_iter(holders.iter().map(|holder| self.project(holder)));
        !query.ends_with(".weft.internal")
            && !query.ends_with(".shop")
            && projects.len() < 2
            && holders.iter().all(|holder| self.position(holder).is_some())
            // Weft's networks are searched before those of other drivers.
            && (holders.is_empty() || !self.client.networks.contains_key(LOCAL))
    }
}

/// Checks the endpoints that a client has found for a name.
pub(super) fn check(
    all: &[Drawn],
    (client, query): &(usize, String),
    found: &Set,
    on_bridge: &Set,
) -> Result<()> {
    let view = View {
        all,
        client: &all[*client],
    };
    let expected = view.by_the_guide(query);
    let is_right = match &expected {
        Some(expected) => found == expected,
        None => found.iter().all(|endpoint| endpoint.1 == LOCAL),
    };
    ensure!(
        is_right && (found == on_bridge || !view.is_as_on_a_bridge(query)),
        "for c{client}, {query} is {found:?}; on a bridge {on_bridge:?}; by the guide {expected:?}"
    );
    Ok(())
}

/// Asks for each type of a public name that may be an alias, with EDNS options that have this
/// data. Returns the types that an outside resolver has answered.
pub(super) fn forwarded_types(client: &Netns, data: &str) -> Result<BTreeSet<u16>> {
    let socket = client.run(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    socket.set_read_timeout(Some(SOON))?;
    let length = u16::try_from(data.len())?.to_be_bytes();
    let mut forwarded = BTreeSet::new();
    for (kind, option) in TYPES.into_iter().zip(OPTIONS.into_iter().cycle()) {
        let mut message = query(PUBLIC);
        message.truncate(message.len() - 4);
        message[11] = 1; // The number of additional records.
        let option = [&option.to_be_bytes(), &length, data.as_bytes()].concat();
        let size = u16::try_from(option.len())?.to_be_bytes();
        let opt = [&b"\0\0\x29\x04\xd0\0\0\0\0"[..], &size, &option].concat();
        message.extend([&kind.to_be_bytes()[..], &[0, 1], &opt].concat());
        socket.send_to(&message, "127.0.0.11:53")?;

        let mut response = [0; 1232];
        let received = socket.recv(&mut response);
        let response = &response[..received.with_context(|| format!("type {kind}"))?];
        if response.windows(4).any(|bytes| bytes == EXTERNAL.octets()) {
            forwarded.insert(kind);
        }
    }
    Ok(forwarded)
}
