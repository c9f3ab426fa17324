//! Two hosts with a bridge, a VXLAN device, conntrack and a service each.
//!
//! ```text
//!  container 0 ─┬─ br0 ─ vx ┄ eth0 ══ eth0 ┄ vx ─ br0 ─┬─ container 1 ── guest
//!  container 2 ─┘   host 0                host 1       └─ container 3, which can move
//! ```

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use aya::util::KernelVersion;
use caps::{CapSet, Capability};
use netlink_packet_core::{Emitable as _, NLM_F_CREATE, NLM_F_REQUEST, NetlinkMessage};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpfOption, TcHandle, TcMessage, TcOption,
};
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{setsockopt, sockopt};
use weft_cache::{Bridge, Cache, Service};
use weft_testbed::Netns;

pub(crate) const LIMIT: Duration = Duration::from_secs(30);
/// The index of the machine behind container 1, among the containers.
pub(crate) const GUEST: usize = 4;
/// The service's addresses. Container 1 is its first backend.
pub(crate) const SERVICE: [&str; 2] = ["10.96.0.10", "fd96::10"];
pub(crate) const VNI: u32 = 7;

const RULES: &str = "
table inet t {
  chain one_port { type filter hook output priority -300; udp dport 6784 @th,0,16 set 512; }
  chain source { type filter hook input priority 0;
    udp dport 6784 ip saddr 10.99.0.0/30 udp sport 512 ip ttl 64 accept
    udp dport 6784 drop; }
  chain service { type nat hook prerouting priority -100;
    meta l4proto udp jump backend
    ip daddr 10.96.0.10 dnat ip to 10.32.0.2
    ip6 daddr fd96::10 dnat ip6 to fd00::2; }
  chain backend { }
  chain out { type nat hook postrouting priority 100;
    ct status dnat th sport & 1 == 1 masquerade; }
  chain forward { type filter hook forward priority 0;
    udp dport 9 accept
    ct state invalid counter drop
    jump drawn; }
  chain drawn { }
}
table bridge t { chain drawn { type filter hook prerouting priority 300; }; }";

pub(crate) struct World {
    /// The cache of each host, and its programs for ports.
    services: Vec<(Service, [OwnedFd; 2])>,
    pub(crate) hosts: Vec<Netns>,
    pub(crate) containers: Vec<Netns>,
    /// The host of each container.
    pub(crate) homes: [usize; 4],
}

impl World {
    pub(crate) fn new() -> Result<Self> {
        let create = |count, role| {
            (0..count)
                .map(|_| Netns::create(role))
                .collect::<Result<_>>()
        };
        let mut world = Self {
            services: Vec::new(),
            hosts: create(2, "host")?,
            containers: create(5, "container")?,
            homes: [0, 1, 0, 1],
        };
        let peer = world.hosts[1].name();
        world.hosts[0].ip(&format!("link add eth0 type veth peer eth0 netns {peer}"))?;
        for host in 0..2 {
            world.set_host_up(host)?;
        }
        for container in &world.containers {
            // An ICMP error would change what a sender does next, at a time that no test controls.
            let rule = "hook input priority 0; meta l4proto { icmp, ipv6-icmp } drop;";
            sh(
                container,
                &format!(
                    "echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad
                     nft 'table inet t {{ chain input {{ type filter {rule} }}; }}'"
                ),
            )?;
        }
        for (container, host) in world.homes.into_iter().enumerate() {
            world.attach(container, host)?;
        }
        let guest = world.containers[GUEST].name();
        let forwarder = format!(
            "ip link add inner address 02:00:00:00:01:01 type veth \
               peer eth0 address 02:00:00:00:01:02 netns {guest}
             ip address add 10.40.0.1/24 dev inner; ip link set inner up; ethtool -K inner tx off
             echo 1 >/proc/sys/net/ipv4/ip_forward
             ip -n {guest} address add 10.40.0.2/24 dev eth0; ip -n {guest} link set eth0 up
             ip -n {guest} route add default via 10.40.0.1"
        );
        sh(&world.containers[1], &forwarder)?;
        Ok(world)
    }

    fn set_host_up(&self, host: usize) -> Result<()> {
        let own = host + 1;
        let other = 2 - host;
        let script = format!(
            "cd /proc/sys/net; echo 0 >ipv6/conf/default/accept_dad
             for one in ipv4/ip_forward ipv6/conf/all/forwarding bridge/bridge-nf-call-ip*tables
             do echo 1 >$one; done
             ip -batch - <<END
             link set eth0 address 02:00:00:00:99:0{own} up
             address add 10.99.0.{own}/24 dev eth0
             neighbour add 10.99.0.{other} lladdr 02:00:00:00:99:0{other} dev eth0
             link add br0 address 02:00:00:00:00:f{own} type bridge mcast_snooping 0
             link add vx mtu 1450 type vxlan id {VNI} remote 10.99.0.{other} dstport 6784 \
               srcport 512 1023 nolearning noudpcsum df set ttl 64
             link set vx master br0 up
             link set br0 up
             address add 10.32.0.24{own}/24 dev br0
             address add fd00::f{own}/64 dev br0
             route add default dev eth0
             route add fd96::/64 dev br0\n{}END
             tc qdisc add dev vx clsact
             nft '{RULES}'",
            neighbours("br0"),
        );
        sh(&self.hosts[host], &script).map(drop)
    }

    /// Gives a container a new port on a host, with the same addresses.
    pub(crate) fn attach(&mut self, container: usize, host: usize) -> Result<()> {
        self.homes[container] = host;
        let name = self.hosts[host].name();
        let own = container + 1;
        let gateway = host + 1;
        let script = format!(
            "ip link delete eth0 2>/dev/null || true
             ip link add eth0 address 02:00:00:00:00:0{own} mtu 1450 type veth \
               peer port{container} mtu 1450 netns {name}
             tc -n {name} qdisc add dev port{container} clsact
             ip -n {name} link set port{container} master br0 up
             ip -batch - <<END
             link set eth0 up
             address add 10.32.0.{own}/24 dev eth0
             address add fd00::{own}/64 dev eth0
             route add default via 10.32.0.24{gateway}
             route add default via fd00::f{gateway}
             route add 10.40.0.0/16 via 10.32.0.2\n{}END",
            neighbours("eth0"),
        );
        sh(&self.containers[container], &script)?;
        if let Some((_, programs)) = self.services.get(host) {
            add_filters(&self.hosts[host], &format!("port{container}"), programs)?;
        }
        // The bridge uses a port only once the kernel has noticed its carrier.
        weft_testbed::deadline::until_true("the port forwards", LIMIT, || {
            let shown = self.hosts[host].ip(&format!("-d link show port{container}"))?;
            Ok(shown.contains("state forwarding") && shown.contains("state UP"))
        })?;
        for (at, netns) in self.hosts.iter().enumerate() {
            let port = if at == host {
                format!("port{container}")
            } else {
                "vx".to_owned()
            };
            let mac = format!("02:00:00:00:00:0{own}");
            sh(
                netns,
                &format!("bridge fdb replace {mac} dev {port} master dynamic"),
            )?;
        }
        Ok(())
    }

    /// Starts the caches of both hosts, or starts them again.
    pub(crate) fn start_caches(&mut self) -> Result<()> {
        self.services.clear();
        (0..2).try_for_each(|_| self.start_next_cache())
    }

    /// Starts the cache of the first host that has none.
    pub(crate) fn start_next_cache(&mut self) -> Result<()> {
        let host = self.services.len();
        let mut service = self.hosts[host].run(|| {
            drop_privileges()?;
            Ok(Service::start(Some(Bridge {
                name: "br0".to_owned(),
                vxlan: "vx".to_owned(),
                other_uplinks: ["v6", "sl"].map(str::to_owned),
                filter_priorities: [u16::MAX; 2],
                marks: 0xf000_0000,
            }))?)
        })?;
        let programs = service.take_port_programs();
        let programs = programs.ok_or_else(|| anyhow!("off: {:?}", service.cache().reason()))?;
        let peer = Ipv4Addr::new(10, 99, 0, if host == 0 { 2 } else { 1 });
        service.cache().set_peers([peer].into());
        let own = (0..4).filter(|container| self.homes[*container] == host);
        for port in own.map(|at| format!("port{at}")).chain(["vx".to_owned()]) {
            add_filters(&self.hosts[host], &port, &programs)?;
        }
        self.services.push((service, programs));
        Ok(())
    }

    /// Ends the caches. As a router that is killed, they leave their filters and their pins.
    pub(crate) fn stop_caches(&mut self) {
        self.services.clear();
    }

    pub(crate) fn caches(&self) -> impl Iterator<Item = &Cache> {
        self.services.iter().map(|(service, _)| service.cache())
    }

    /// Returns the hits of each host.
    pub(crate) fn hits(&self) -> Vec<u64> {
        self.caches().map(|cache| cache.counters().hits).collect()
    }

    /// Connects container 0 to an address, at which the container `server` must answer.
    pub(crate) fn connect(&self, address: IpAddr, server: usize) -> Result<Connection> {
        self.connect_at(address, server, 0)
    }

    /// Connects container 0 to an address and a port, or to any port if that is 0.
    pub(crate) fn connect_at(
        &self,
        address: IpAddr,
        server: usize,
        port: u16,
    ) -> Result<Connection> {
        let listener = self.containers[server].run(|| Ok(TcpListener::bind(("::", port))?))?;
        // Its segments fit every MTU that a test sets.
        setsockopt(&listener, sockopt::TcpMaxSeg, &1000)?;
        let address = SocketAddr::new(address, listener.local_addr()?.port());
        let client = self.containers[0].run(|| Ok(TcpStream::connect_timeout(&address, LIMIT)?));
        let ends = [client.context(address)?, listener.accept()?.0];
        for end in &ends {
            end.set_nodelay(true)?;
            end.set_read_timeout(Some(LIMIT))?;
            end.set_write_timeout(Some(LIMIT))?;
        }
        Ok(Connection(ends))
    }
}

/// Both ends of a TCP connection.
pub(crate) struct Connection(pub(crate) [TcpStream; 2]);

impl Connection {
    /// Sends the bytes there and back, in pieces that fit the sockets' buffers.
    pub(crate) fn echo(&self, bytes: &[u8]) -> Result<()> {
        let [client, server] = &self.0;
        for piece in bytes.chunks(30_000) {
            for (mut from, mut to) in [(client, server), (server, client)] {
                let mut arrived = vec![0; piece.len()];
                from.write_all(piece)?;
                to.read_exact(&mut arrived)
                    .with_context(|| format!("{from:?} stalls"))?;
                ensure!(arrived == piece, "{from:?} has changed its bytes");
            }
        }
        Ok(())
    }

    /// Sends enough packets for an admission.
    pub(crate) fn chat(&self) -> Result<()> {
        (0..50).try_for_each(|_| self.echo(b"hello"))
    }
}

/// Gives a port the cache's programs as its last filters, as the router does.
fn add_filters(host: &Netns, port: &str, programs: &[OwnedFd; 2]) -> Result<()> {
    host.run(|| {
        let socket = netlink_sys::Socket::new(libc::NETLINK_ROUTE)?;
        for (hook, program) in [TcHandle::MIN_INGRESS, TcHandle::MIN_EGRESS]
            .into_iter()
            .zip(programs)
        {
            let mut filter = TcMessage::with_index(if_nametoindex(port)?.cast_signed());
            filter.header.parent = TcHandle::new(u16::MAX, hook);
            filter.header.handle = 1.into();
            filter.header.info = u32::from(u16::MAX) << 16 | u32::from(3_u16.to_be());
            let options = [
                TcFilterBpfOption::ProgFd(program.as_raw_fd().cast_unsigned()),
                TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
            ];
            filter.attributes = vec![
                TcAttribute::Kind("bpf".to_owned()),
                TcAttribute::Options(options.map(TcOption::Bpf).into()),
            ];
            let mut request = NetlinkMessage::from(RouteNetlinkMessage::NewFilter(filter));
            request.header.flags = NLM_F_REQUEST | NLM_F_CREATE;
            let mut bytes = Vec::new();
            request.emit(&mut bytes)?;
            socket.send(&bytes, 0)?;
        }
        // Only a failure has an answer.
        socket.set_nonblocking(true)?;
        ensure!(socket.recv_from_full().is_err(), "{port} refuses a filter");
        Ok(())
    })
}

/// Whether the kernel can give a NIC the programs, and so has the second level.
pub(crate) fn has_tcx() -> bool {
    KernelVersion::current().is_ok_and(|found| found >= KernelVersion::new(6, 6, 0))
}

/// Leaves the calling thread only the capabilities with which the router loads the programs.
pub(crate) fn drop_privileges() -> Result<()> {
    let kept = [
        Capability::CAP_BPF,
        Capability::CAP_PERFMON,
        Capability::CAP_NET_ADMIN,
    ];
    Ok(caps::set(None, CapSet::Effective, &kept.into())?)
}

/// Returns the seeds of a generated test: `WEFT_SEED` is the first, and `WEFT_SEEDS` their number.
pub(crate) fn seeds() -> Result<std::ops::Range<u64>> {
    let number = |name| std::env::var(name).map_or(Ok(1), |text| text.parse::<u64>());
    let first = number("WEFT_SEED")?;
    Ok(first..first + number("WEFT_SEEDS")?)
}

pub(crate) fn address(container: usize, is_ipv6: bool) -> IpAddr {
    let own = u8::try_from(container + 1).expect("there are five");
    match container {
        GUEST => Ipv4Addr::new(10, 40, 0, 2).into(),
        _ if is_ipv6 => Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, own.into()).into(),
        _ => Ipv4Addr::new(10, 32, 0, own).into(),
    }
}

/// Returns the commands for permanent neighbour entries, so that no packet waits for ARP.
fn neighbours(device: &str) -> String {
    let all = [(1, 1), (2, 2), (3, 3), (4, 4), (241, 0xf1), (242, 0xf2)];
    let lines = all.map(|(ipv4, id): (u8, u8)| {
        let rest = format!("lladdr 02:00:00:00:00:{id:02x} dev {device}");
        format!("neighbour add 10.32.0.{ipv4} {rest}\nneighbour add fd00::{id:x} {rest}\n")
    });
    lines.concat()
}

pub(crate) fn sh(netns: &Netns, script: &str) -> Result<String> {
    let outcome = netns.execute(Command::new("sh").args(["-ec", script]), "", LIMIT)?;
    outcome.success(script)
}
