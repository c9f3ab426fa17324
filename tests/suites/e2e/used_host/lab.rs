//! A host that is already in use, and its surroundings.
//!
//! ```text
//!   guest ── host ──┬── router ──┬── peer
//!     neighbour ────┘            └── far
//! ```
//!
//! The router also stands for the operator's laptop and the resolver. The host's static routes
//! lead to the neighbour. Only the peer has a route to the *vault*, a network behind `far`.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;

use anyhow::{Context as _, Result};
use ipnet::Ipv4Net;
use rand::RngExt as _;
use rand::rngs::StdRng;
use weft_tests::traffic::Echo;
use weft_tests::{Fabric, Host, Machine, Netns, deadline};

use super::LIMIT;
use super::equipment::{Equipment, STOP_VPN, TUNNELLED};

/// The host's addresses, on its LAN and on the bridge of its guest.
pub(super) const HOST: [&str; 4] = ["10.99.0.1", "fd99::1", "172.17.0.1", "fd17::1"];
pub(super) const NEIGHBOUR: [&str; 2] = ["10.99.0.2", "fd99::2"];
pub(super) const GUEST: [&str; 2] = ["172.17.0.2", "fd17::2"];
pub(super) const FAR: [&str; 2] = ["10.99.1.4", "fd99:1::4"];
/// What the static routes lead to.
pub(super) const STORAGE: [&str; 2] = ["10.99.1.130", "fd99:1::7:1"];
pub(super) const VAULT: [&str; 2] = ["10.77.0.1", "fd77::1"];
/// The host forwards this port to its guest.
pub(super) const FORWARDED_PORT: u16 = 8080;
/// The host forwards this port to `far`.
pub(super) const RELAYED_PORT: u16 = 8081;

/// What a seed decides.
#[derive(Clone, Copy, Debug)]
pub(super) struct Draw {
    pub(super) joins: bool,
    pub(super) has_two_sites: bool,
    pub(super) forwards: bool,
    pub(super) has_static_routes: bool,
    pub(super) operator: &'static str,
    pub(super) resolver: &'static str,
    pub(super) dns_server: &'static str,
    /// A command for the host that prints a MAC address.
    pub(super) intruders_next_hop: &'static str,
    pub(super) lan: &'static str,
    guest_bridge: &'static str,
    /// What the rules for the guest's NAT and for the port forward match.
    masqueraded: &'static str,
    forwarded: &'static str,
    rp_filter: &'static str,
    /// Whether DHCP has added host routes to the resolver and the vault, by the default gateway.
    has_dhcp: bool,
    /// A route over the whole range that the host has before Weft, and at each boot.
    pub(super) early_route: Option<Covering>,
    /// One that it gets while Weft runs.
    pub(super) late_route: Covering,
    /// Whether the operator changes the range in the config file, instead of with a flag.
    pub(super) edits_config: bool,
    pub(super) equipment: Equipment,
}

/// A route that covers a whole range, by the host's router.
#[derive(Clone, Copy, Debug)]
pub(super) struct Covering {
    /// Whether it has the range's own length.
    pub(super) is_equal: bool,
    metric: u32,
}

impl Covering {
    fn new(rng: &mut StdRng) -> Self {
        Self {
            is_equal: rng.random_bool(0.6),
            // Those of dhclient and dhcpcd, and one above all of Weft's.
            metric: [0, 1002, 4_000_000_000][rng.random_range(0..3)],
        }
    }

    /// Returns the commands that add the route, and the same for IPv6, before others of its metric.
    pub(super) fn commands(self, range: Ipv4Net) -> String {
        let (four, six) = if self.is_equal {
            let six = format!("fd00:77::{}/{}", range.addr(), 96 + range.prefix_len());
            (range.to_string(), six)
        } else {
            ("10.0.0.0/8".to_owned(), "fd00::/16".to_owned())
        };
        // For IPv6, a metric of 0 means 1024.
        let routes = [
            format!("{four} via 10.99.0.254 metric {}", self.metric),
            format!("{six} via fd99::254 metric {}", self.metric.max(1)),
        ];
        let add = |route| format!("ip route del {route} || true; ip route prepend {route}");
        routes.map(add).join("; ")
    }
}

impl Draw {
    pub(super) fn new(seed: u64, rng: &mut StdRng) -> Self {
        let pick = |rng: &mut StdRng, all: &[&'static str]| all[rng.random_range(0..all.len())];
        Self {
            joins: rng.random(),
            has_two_sites: rng.random_bool(0.7),
            forwards: rng.random_bool(0.8),
            has_static_routes: rng.random(),
            operator: pick(
                rng,
                &["192.0.2.11", "10.48.0.11", "10.31.0.11", "10.40.0.11"],
            ),
            resolver: pick(
                rng,
                &["192.0.2.53", "10.48.0.53", "10.31.0.53", "10.40.0.53"],
            ),
            dns_server: pick(rng, &["0.0.0.0", "127.0.0.53", HOST[0]]),
            intruders_next_hop: pick(
                rng,
                &[
                    "ip -brief link show weft | awk '{print $3}'",
                    "ip -n web -brief link show eth0 | awk '{print $3}'",
                    "echo ff:ff:ff:ff:ff:ff",
                ],
            ),
            lan: pick(rng, &["eth0", "br0", "br-lan", "vmbr0"]),
            guest_bridge: pick(rng, &["docker0", "virbr0", "br-0123456789ab", "vmbr1"]),
            masqueraded: pick(rng, &["oifname != $guests", "oifname $lan"]),
            forwarded: pick(rng, &["fib daddr type local", "iifname != $guests"]),
            rp_filter: pick(rng, &["0", "1", "2"]),
            has_dhcp: rng.random(),
            early_route: rng.random_bool(0.6).then(|| Covering::new(rng)),
            late_route: Covering::new(rng),
            edits_config: rng.random(),
            equipment: Equipment::new(seed, rng),
        }
    }

    pub(super) fn uses_range(self) -> bool {
        self.operator.starts_with("10.40.") || self.resolver.starts_with("10.40.")
    }

    /// The range that the host ends up with, if it cannot choose a free one.
    pub(super) fn fixed_range(self) -> Ipv4Net {
        if self.uses_range() {
            Ipv4Net::new_assert([10, 200, 0, 0].into(), 16)
        } else {
            Ipv4Net::new_assert([10, 32, 0, 0].into(), 12)
        }
    }

    pub(super) fn site_flags(self, site: &str) -> String {
        let flags = self.equipment.flags();
        if self.has_two_sites {
            format!("--site {site} --gateway {flags}")
        } else {
            flags
        }
    }

    fn boot_script(self) -> String {
        let Self {
            lan,
            guest_bridge,
            masqueraded,
            forwarded,
            rp_filter,
            resolver,
            has_static_routes,
            has_dhcp,
            ..
        } = self;
        let early_route = self.early_route.map(|one| one.commands(self.fixed_range()));
        let early_route = early_route.unwrap_or_default();
        let forwards = u8::from(self.forwards);
        format!(
            r#"set -e; lan={lan} guests={guest_bridge}
            echo nameserver {resolver} >/etc/resolv.conf
            sysctl net.ipv4.ip_forward={forwards} net.ipv6.conf.all.forwarding={forwards} \
                net.ipv4.conf.all.rp_filter={rp_filter} net.ipv6.conf.default.accept_dad=0
            ip address flush eth0 scope global
            if [ $lan != eth0 ]; then
                ip link add $lan address 02:00:00:00:00:01 up type bridge
                ip link set eth0 master $lan
            fi
            ip link add $guests up type bridge
            ip link add veth0 up master $guests type veth peer eth0 netns guest
            ip -n guest link set eth0 up
            configure() {{
                ip address add ${{1}}1/$3 dev $lan $4
                ip route replace default via ${{1}}254
                ip address add ${{2}}1/$3 dev $guests $4
                ip -n guest address add ${{2}}2/$3 dev eth0 $4
                ip -n guest route add default via ${{2}}1
            }}
            configure 10.99.0. 172.17.0. 24
            configure fd99:: fd17:: 64 nodad
            if {has_static_routes}; then
                ip route replace 10.99.1.128/26 via 10.99.0.2
                ip route replace fd99:1::7:0/112 via fd99::2
            fi
            if {has_dhcp}; then
                for to in default {resolver} 10.77.0.1; do
                    ip route replace $to via 10.99.0.254 proto dhcp metric 1024
                done
                ip route replace fd77::1 via fd99::254 proto dhcp
            fi
            {early_route}
            nft "table inet own {{
                chain in {{ type nat hook prerouting priority -100
                    ip daddr 10.99.0.1 tcp dport {RELAYED_PORT} dnat ip to 10.99.1.4:7007
                    meta l4proto {{ tcp, udp }} th dport {FORWARDED_PORT} {forwarded} jump {{
                        meta l4proto {{ tcp, udp }} dnat ip to 172.17.0.2:7007
                        meta l4proto {{ tcp, udp }} dnat ip6 to [fd17::2]:7007
                    }}
                }}
                chain out {{ type nat hook postrouting priority 100
                    iifname $guests {masqueraded} masquerade
                    oifname $lan ct status dnat masquerade
                }}
            }}""#
        )
    }
}

pub(super) struct Lab<'a> {
    pub(super) draw: Draw,
    /// Both ends of each open connection to the host.
    sessions: Vec<[TcpStream; 2]>,
    dns_server: Option<UdpSocket>,
    servers: Vec<Echo>,
    /// The commands for the routes that the host has got since its first boot.
    later_routes: Vec<String>,
    namespaces: BTreeMap<&'static str, Netns>,
    pub(super) host: Machine,
    pub(super) peer: Machine,
    neighbour: Host,
    far: Host,
    router: &'a Netns,
}

impl<'a> Lab<'a> {
    pub(super) fn new(fabric: &'a Fabric, draw: Draw) -> Result<Self> {
        let [host, neighbour, peer, far] = wire(fabric, draw)?;
        let host = Machine::start(fabric, host)?;
        let peer = Machine::start(fabric, peer)?;
        peer.shell("echo nameserver 127.0.0.53 >/etc/resolv.conf")?;
        let mut namespaces = BTreeMap::new();
        for (machine, names) in [
            (&host, &["guest", "web", "console", "vm1", "vm2"][..]),
            (&peer, &["user", "intruder"]),
        ] {
            for &name in names {
                machine.shell(&format!("ip netns add {name}"))?;
                namespaces.insert(name, machine.netns(name)?);
            }
        }
        let mut lab = Self {
            draw,
            sessions: Vec::new(),
            dns_server: None,
            servers: Vec::new(),
            later_routes: Vec::new(),
            namespaces,
            host,
            peer,
            neighbour,
            far,
            router: fabric.netns(),
        };
        lab.boot()?;
        let tunnelled = Vec::from_iter(draw.equipment.machines.map(|_| TUNNELLED));
        // Behind NAT, a client needs the reply from the very address that it has asked.
        for (name, addresses) in [
            ("host", vec!["::"]),
            ("guest", vec!["::"]),
            ("neighbour", [NEIGHBOUR, STORAGE].concat()),
            ("far", [FAR, VAULT].concat()),
            ("router", vec![draw.operator, draw.resolver]),
            ("vm2", tunnelled),
        ] {
            let netns = lab.client(name)?;
            deadline::until_true("IPv6 is up", LIMIT, || {
                Ok(netns.ip("-6 address show tentative")?.is_empty())
            })?;
            for address in addresses {
                let server = Echo::start_at(lab.client(name)?, address.parse::<IpAddr>()?)?;
                lab.servers.push(server);
            }
        }
        lab.start_services()?;
        Ok(lab)
    }

    pub(super) fn client(&self, name: &str) -> Result<&Netns> {
        Ok(match name {
            "host" => self.host.host().netns(),
            "peer" => self.peer.host().netns(),
            "neighbour" => self.neighbour.netns(),
            "far" => self.far.netns(),
            "router" => self.router,
            _ => self.namespaces.get(name).context("no such client")?,
        })
    }

    fn boot(&self) -> Result<()> {
        let equipment = self.draw.equipment;
        self.host.shell(&self.draw.boot_script())?;
        self.host
            .shell(&equipment.boot_script(self.draw.fixed_range()))?;
        equipment.connect(&self.host, &self.peer)
    }

    /// Binds the DNS server's port, and lets the operator and `far` log in.
    fn start_services(&mut self) -> Result<()> {
        let host = self.host.host().netns();
        let bound = host.run(|| Ok(UdpSocket::bind((self.draw.dns_server, 53))?));
        self.dns_server = Some(bound.context("the host's DNS server cannot start")?);
        let listener = host.run(|| Ok(TcpListener::bind((HOST[0], 22))?))?;
        let address = listener.local_addr()?;
        for netns in [self.router, self.far.netns()] {
            let client =
                netns.run(|| TcpStream::connect_timeout(&address, LIMIT).context("no login"))?;
            self.sessions.push([client, listener.accept()?.0]);
        }
        Ok(())
    }

    /// Ends the sessions that no longer pass data, and describes them.
    pub(super) fn broken_sessions(&mut self) -> Vec<String> {
        let passes = |mut from: &TcpStream, mut to: &TcpStream| {
            from.write_all(b"?")?;
            to.set_read_timeout(Some(LIMIT))?;
            to.read_exact(&mut [0])
        };
        self.sessions
            .extract_if(.., |[client, server]| {
                passes(server, client)
                    .and_then(|()| passes(client, server))
                    .is_err()
            })
            .map(|[client, _]| format!("the session {client:?} is cut off"))
            .collect()
    }

    /// Starts a server at `address` on the neighbour, and gives the host a lasting route to it.
    pub(super) fn route_to_neighbour(&mut self, address: IpAddr, protocol: &str) -> Result<()> {
        let neighbour = self.neighbour.netns();
        let (via, flags) = match address {
            IpAddr::V4(_) => (NEIGHBOUR[0], ""),
            IpAddr::V6(_) => (NEIGHBOUR[1], " nodad preferred_lft 0"),
        };
        neighbour.ip(&format!("address add {address} dev lo{flags}"))?;
        self.servers.push(Echo::start_at(neighbour, address)?);
        self.add_lasting(format!(
            "ip route replace {address} via {via} proto {protocol}"
        ))
    }

    /// Runs a command on the host now, and at each boot.
    pub(super) fn add_lasting(&mut self, command: String) -> Result<()> {
        self.host.shell(&command)?;
        self.later_routes.push(command);
        Ok(())
    }

    /// Reboots the host. The command `start` runs before its own services.
    pub(super) fn reboot(&mut self, start: &str) -> Result<()> {
        self.sessions.clear();
        self.dns_server = None;
        self.host.power_off()?;
        self.host.shell(STOP_VPN)?;
        self.host.shell(
            "conntrack -F; for ip in 'ip -4' 'ip -6'; do
                for rule in $($ip rule | grep -o '^6..'); do $ip rule del priority $rule; done
                for kind in blackhole throw unreachable; do
                    $ip route flush table all type $kind
                done
            done",
        )?;
        self.boot()?;
        self.host
            .shell(&format!("set -e; {}", self.later_routes.join("\n")))?;
        self.host.shell(start)?;
        self.start_services()
    }

    /// Describes what a refused command must leave as it is.
    pub(super) fn snapshot(&self) -> Result<String> {
        self.host.shell(
            "ip -brief address; ip route; ip rule; nft list ruleset; find /etc -path '*weft*'",
        )
    }
}

/// Creates the host, its neighbour, its peer and `far`, and configures all but the host.
fn wire(fabric: &Fabric, draw: Draw) -> Result<[Host; 4]> {
    let hosts = [
        fabric.host("host")?,
        fabric.host("neighbour")?,
        fabric.host_on("peer", &[1])?,
        fabric.host_on("far", &[1])?,
    ];
    let [_, neighbour, peer, far] = hosts.each_ref().map(Host::netns);
    let shell = |netns: &Netns, script: &str| {
        netns
            .execute(Command::new("sh").args(["-ec", script]), "", LIMIT)?
            .success(script)
    };
    // `Machine::power_off` keeps only `eth0`.
    shell(peer, "ip link set eth1 down; ip link set eth1 name eth0 up")?;
    fabric.route(&hosts)?;
    let Draw {
        operator, resolver, ..
    } = draw;
    shell(
        fabric.netns(),
        &format!(
            "sysctl net.ipv6.conf.all.forwarding=1 net.ipv6.conf.all.disable_ipv6=0
            ip address add fd99::254/64 dev seg0; ip address add fd99:1::254/64 dev seg1
            ip address add {operator} dev lo; ip address add {resolver} dev lo
            ip route add 10.99.0.1 dev seg0 src {operator}"
        ),
    )?;
    shell(
        neighbour,
        "ip address add fd99::2/64 dev eth0; ip route add default via fd99::254
        ip address add 10.99.1.130 dev lo; ip address add fd99:1::7:1 dev lo
        sysctl net.ipv4.conf.all.accept_redirects=0 net.ipv4.conf.eth0.accept_redirects=0
        for to in 10.77.0.0/24 172.17.0.0/24 10.32.0.0/16; do ip route add $to via 10.99.0.1; done
        for to in fd77::/64 fd17::/64; do ip route add $to via fd99::1; done",
    )?;
    shell(
        peer,
        "sysctl net.ipv6.conf.all.forwarding=1
        ip address add fd99:1::3/64 dev eth0; ip route add default via fd99:1::254
        ip route add 10.77.0.0/24 via 10.99.1.4; ip route add fd77::/64 via fd99:1::4",
    )?;
    shell(
        far,
        "ip address add fd99:1::4/64 dev eth1; ip route add default via fd99:1::254
        ip address add 10.77.0.1 dev lo; ip address add fd77::1 dev lo",
    )?;
    Ok(hosts)
}
