//! Redirects the DNS queries of restricted containers from Docker's resolver to the router's.
//!
//! A container is restricted if a network policy limits its egress. The router's resolver
//! (169.254.32.53) forwards a query only if that policy allows it.
//!
//! For a container without `--dns`, Docker forwards queries from the host's network namespace,
//! where no rule can tell them from the host's own. So the rules are in the container's namespace:
//!
//! ```text
//! table ip weftdns {
//!   # also for TCP, before Docker's rules
//!   chain output      { ip daddr 127.0.0.11 udp dport 53 dnat to 169.254.32.53 }
//!   chain postrouting { ip daddr 169.254.32.53 masquerade }
//!   chain input       { ip daddr 127.0.0.11 drop }                     # the resolver's real ports
//!   # `route_localnet` would admit it
//!   chain prerouting  { iifname != "lo" ip daddr 127.0.0.0/8 drop }
//! }
//! ```
//!
//! An internal container with `--dns 169.254.32.53` may get them too. With the first fix for
//! CVE-2024-29018, which Debian 12 has, Docker forwards none of its queries (moby issue 47822).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context as _, Result, anyhow};
use ipnet::{IpNet, Ipv4Net};
use nix::ifaddrs::getifaddrs;
use nix::sched::{CloneFlags, setns};
use weft_api::DNS_ADDRESS;
use weft_nftables::protocol::{TCP, UDP};
use weft_nftables::{Connection, Family, Hook, Rule, Table, TableId};

const WHAT: &str = "redirection of DNS queries";
/// The address of Docker's resolver in every container.
const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const LOOPBACK: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8));
const DNS_PORT: u16 = 53;
/// Just before the priorities of iptables for raw packets, DNAT and SNAT.
const RAW: i32 = -301;
const DNAT: i32 = -101;
const SNAT: i32 = 99;

/// Docker's resolver in a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Resolver {
    /// The id of the container's attachment in the router.
    pub(crate) id: String,
    /// The attachment's `netns`. It is new at each start, so a restarted container gets new rules.
    pub(crate) endpoint: String,
    /// The container's Weft address.
    pub(crate) address: Ipv4Addr,
    /// The paths under which its network namespace may be found.
    pub(crate) namespaces: [PathBuf; 2],
    /// Whether it has no DNS server of its own, so that Docker forwards from the host.
    pub(crate) asks_host: bool,
    /// Whether it is denied all external access, and so is redirected even without a policy.
    pub(crate) is_internal: bool,
}

/// The network namespace of a container.
struct Sandbox {
    namespace: File,
    /// The name of the container's Weft interface.
    interface: String,
}

/// What has been written into the containers, by their endpoints.
#[derive(Default)]
pub(crate) struct Redirects {
    /// Whether each container is redirected. A container that is not listed may still have rules
    /// from an earlier run of the plugin, so `set` enters it even if it needs none.
    written: BTreeMap<String, (Sandbox, bool)>,
    /// The containers whose failure has been logged.
    failed: BTreeSet<String>,
}

impl Redirects {
    /// Redirects the internal containers and those with `restricted` ids, and no others. The next
    /// call retries a failure.
    pub(crate) fn update(&mut self, resolvers: &[Resolver], restricted: &BTreeSet<String>) {
        let is_listed = |endpoint: &String| {
            resolvers
                .iter()
                .any(|resolver| resolver.endpoint == *endpoint)
        };
        self.failed.retain(is_listed);
        // A container that has left the network may keep running.
        let gone = self
            .written
            .extract_if(.., |endpoint, _| !is_listed(endpoint));
        for (_, (sandbox, is_on)) in gone {
            if !is_on {
                continue;
            }
            if let Err(error) = sandbox.redirect(false) {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot give a container Docker's resolver back"
                );
            }
        }

        for resolver in resolvers {
            let on = resolver.is_internal || restricted.contains(&resolver.id);
            let Err(error) = self.set(resolver, on) else {
                continue;
            };
            if on && !self.failed.contains(&resolver.endpoint) {
                self.failed.insert(resolver.endpoint.clone());
                tracing::warn!(
                    id = resolver.id,
                    error = format!("{error:#}"),
                    "cannot redirect DNS queries; retrying"
                );
            }
        }
    }

    fn set(&mut self, resolver: &Resolver, on: bool) -> Result<()> {
        if let Some((_, is_on)) = self.written.get(&resolver.endpoint)
            && *is_on == on
        {
            return Ok(());
        }
        let [key, of_process] = &resolver.namespaces;
        let sandbox = Sandbox::open(key, resolver.address)
            .or_else(|_| Sandbox::open(of_process, resolver.address))?;
        sandbox.redirect(on)?;
        self.written
            .insert(resolver.endpoint.clone(), (sandbox, on));
        Ok(())
    }
}

impl Sandbox {
    /// Opens a network namespace. Fails unless it has `address`, because a process ID can be
    /// reused.
    fn open(path: &Path, address: Ipv4Addr) -> Result<Self> {
        let namespace =
            File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
        let interface = within(&namespace, || {
            let found = getifaddrs()?.find(|entry| {
                entry
                    .address
                    .is_some_and(|own| own.as_sockaddr_in().is_some_and(|own| own.ip() == address))
            });
            let found = found.with_context(|| format!("the container does not have {address}"))?;
            Ok(found.interface_name)
        })?;
        Ok(Self {
            namespace,
            interface,
        })
    }

    fn redirect(&self, on: bool) -> Result<()> {
        within(&self.namespace, || {
            // A redirected query has a loopback source until it is masqueraded.
            let setting = format!("/proc/sys/net/ipv4/conf/{}/route_localnet", self.interface);
            let mut connection = Connection::open(TableId {
                family: Family::Ipv4,
                name: "weftdns".to_owned(),
                what: WHAT,
            });
            // The rules come first and go last, because they drop what the setting would admit.
            if on {
                let table = table();
                connection
                    .converge(|found| Table::plan(Some(&table), found, WHAT, "to the router"))?;
                return std::fs::write(&setting, "1")
                    .with_context(|| format!("cannot write {setting}"));
            }
            let (_, state) = connection.observe()?;
            if state.table.is_some() {
                // The interface may be gone.
                let _ = std::fs::write(&setting, "0");
                connection.remove()?;
            }
            Ok(())
        })
    }
}

/// Runs `work` on a thread in a network namespace.
fn within<T: Send>(namespace: &File, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| {
        let entered = || {
            setns(namespace, CloneFlags::CLONE_NEWNET)
                .context("cannot enter the container's namespace")?;
            work()
        };
        let ended = thread::Builder::new()
            .name("resolver".to_owned())
            .spawn_scoped(scope, entered)?;
        ended
            .join()
            .unwrap_or_else(|_| Err(anyhow!("the thread in the container's namespace panicked")))
    })
}

fn table() -> Table {
    let output = [UDP, TCP].map(|protocol| {
        Rule::new("query")
            .ip_daddr(RESOLVER)
            .l4proto(protocol)
            .dport(DNS_PORT)
            .dnat_to(DNS_ADDRESS.into())
    });
    let masquerade = Rule::new("query").ip_daddr(DNS_ADDRESS).masquerade();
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
    let to_loopback = Rule::new("loopback")
        .iifname_not("lo")
        .ip_daddr(LOOPBACK)
        .counter()
        .drop();

    let mut table = Table::default();
    table.add_chain("output", Hook::Output.nat(DNAT, output.into()));
    table.add_chain("postrouting", Hook::Postrouting.nat(SNAT, vec![masquerade]));
    table.add_chain("input", Hook::Input.filter(0, input));
    table.add_chain(
        "prerouting",
        Hook::Prerouting.filter(RAW, vec![to_loopback]),
    );
    table
}
