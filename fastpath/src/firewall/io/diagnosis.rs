//! Reads the firewall rules of other programs, and the routes and sysctls that determine which
//! packets they see.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::fd::AsFd;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use weft_nftables::Family;
use weft_nftables::trace::{Interface, LegacyTable, Ruleset};
use weft_problem::Problem;

use super::legacy::{IPV4, IPV6};
use crate::firewall::diagnosis::{
    HostView, NeededTraffic, Route, VolatileRules, diagnose, flows, volatile_rules,
};
use crate::io::sys;
use crate::link::io::bridge_netfilter::sees_bridged_packets;
use crate::names::{GROUP, is_table_of};

/// The socket option `IPT_SO_GET_INFO`, and the size of its reply (`struct ipt_getinfo`). The
/// reply's last field is the total size of the table's rules.
const GET_INFO: i32 = 64;
const INFO: usize = 84;
/// `IPT_SO_GET_ENTRIES`. Its buffer (`struct ipt_get_entries`) holds the table name, the total size
/// of the entries, and then the entries.
const GET_ENTRIES: i32 = 65;
const NAME: usize = 32;
const BEFORE_ENTRIES: usize = 40;

/// A snapshot of the firewall state in the calling thread's network namespace. It is cheap to read,
/// and two snapshots differ if a firewall has changed in between.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherFirewalls {
    /// The kernel's nftables generation ID, which changes with every committed transaction.
    generation: Option<u32>,
    legacy: Vec<LegacyTable>,
    /// The sysctls `bridge-nf-call-iptables` and `bridge-nf-call-ip6tables`.
    netfilter: [bool; 2],
}

impl OtherFirewalls {
    /// Takes a snapshot of the firewall state.
    ///
    /// # Errors
    /// Fails if the kernel rejects a request, or an iptables-legacy table is replaced during the
    /// read.
    pub fn read() -> io::Result<Self> {
        let mut legacy = Vec::new();
        for (family, tables) in [(Family::Ipv4, IPV4), (Family::Ipv6, IPV6)] {
            for name in tables.loaded().iter().filter(|name| *name != "nat") {
                legacy.push(legacy_table(family, name)?);
            }
        }
        Ok(Self {
            generation: Ruleset::generation(),
            legacy,
            netfilter: sees_bridged_packets(false),
        })
    }

    /// Whether firewalld has a table in the namespace of the calling thread.
    pub fn include_firewalld() -> bool {
        Ruleset::read(Vec::new(), |table| table == "firewalld").is_ok_and(|rules| !rules.is_empty())
    }

    /// Returns a problem for each chain that drops required traffic. No packet is sent and no rule
    /// is changed.
    ///
    /// # Errors
    /// Fails if the kernel rejects a request, or the ruleset changes during the read.
    pub fn diagnose(&self, needs: &NeededTraffic) -> io::Result<Vec<Problem>> {
        let is_other = |table: &str| !is_table_of(table, &needs.bridge);
        self.evaluate(needs, is_other, |rules, host| {
            diagnose(needs, &flows(needs, host), |packet, hooks| {
                rules.trace(packet, hooks)
            })
        })
    }

    /// Returns the rules that must see the packets which the flow cache would forward.
    ///
    /// # Errors
    /// As [`Self::diagnose`].
    pub fn volatile_rules(&self, needs: &NeededTraffic) -> io::Result<VolatileRules> {
        // The limits of a second router concern only its own bridge.
        let is_wefts = |table: &str| {
            let bridge = table
                .split_once('-')
                .and_then(|(_, name)| name.parse().ok());
            bridge.is_some_and(|bridge| is_table_of(table, &bridge))
        };
        self.evaluate(
            needs,
            |table| !is_wefts(table),
            |rules, host| {
                volatile_rules(needs, host, |packet, hooks| {
                    rules.find_volatile(packet, hooks)
                })
            },
        )
    }

    /// Reads the `wanted` tables and the host's addresses, and lets `judge` look at them.
    fn evaluate<T: Default>(
        &self,
        needs: &NeededTraffic,
        wanted: impl Fn(&str) -> bool,
        judge: impl FnOnce(&mut Ruleset, &HostView<'_>) -> io::Result<T>,
    ) -> io::Result<T> {
        let name = needs.bridge.to_string();
        let mut rules = Ruleset::read(self.legacy.clone(), wanted)?;
        if rules.is_empty() {
            return Ok(T::default());
        }
        let addresses: Vec<InterfaceAddress> = getifaddrs()?.collect();
        let bridge = Interface {
            index: if_nametoindex(name.as_str())?,
            name,
            group: Some(GROUP),
        };
        let host = HostView {
            bridge,
            netfilter: self.netfilter,
            route: &|to| route(&addresses, to),
        };
        judge(&mut rules, &host)
    }
}

/// Returns the source address that the kernel selects for destination `to`, and the interface that
/// has that address.
fn route(addresses: &[InterfaceAddress], to: IpAddr) -> Option<Route> {
    let any: IpAddr = if to.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    // Connecting a UDP socket looks the route up, and sends nothing.
    socket.connect((to, 1)).ok()?;
    let source = socket.local_addr().ok()?.ip();
    let owner = addresses
        .iter()
        .find(|entry| ip_of(entry) == Some(source))?;
    let name = owner.interface_name.split(':').next()?; // Strip the address label (`eth0:1`).
    Some(Route {
        interface: Interface {
            index: if_nametoindex(name).ok()?,
            name: name.to_owned(),
            group: None,
        },
        source,
    })
}

/// Returns the address of an entry of `getifaddrs`, if it is an IP address.
pub(super) fn ip_of(entry: &InterfaceAddress) -> Option<IpAddr> {
    let address = entry.address.as_ref()?;
    match address.as_sockaddr_in() {
        Some(ipv4) => Some(ipv4.ip().into()),
        None => Some(address.as_sockaddr_in6()?.ip().into()),
    }
}

/// Reads a table of iptables-legacy: first its size, and then its entries.
fn legacy_table(family: Family, name: &str) -> io::Result<LegacyTable> {
    let (domain, level) = if family == Family::Ipv6 {
        (AddressFamily::Inet6, libc::IPPROTO_IPV6)
    } else {
        (AddressFamily::Inet, libc::IPPROTO_IP)
    };
    let socket = socket(
        domain,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::Raw,
    )?;
    let mut info = name.as_bytes().to_vec();
    info.resize(INFO, 0);
    sys::query_option(socket.as_fd(), level, GET_INFO, &mut info)?;
    let length: [u8; 4] = info.last_chunk().copied().unwrap_or_default();
    let mut entries = [&info[..NAME], &length].concat();
    let length = usize::try_from(u32::from_ne_bytes(length)).map_err(io::Error::other)?;
    entries.resize(BEFORE_ENTRIES + length, 0);
    sys::query_option(socket.as_fd(), level, GET_ENTRIES, &mut entries)?;
    LegacyTable::parse(family, &info, &entries[BEFORE_ENTRIES..])
        .ok_or_else(|| io::Error::other(format!("cannot parse iptables-legacy table {name}")))
}
