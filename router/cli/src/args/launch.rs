//! The flags of `weft launch`.

use std::{net::IpAddr, num::NonZero, path::PathBuf};

use clap::Args as Group;
use ipnet::IpNet;
use weft_fastpath::PortLimits;
use weft_gossip::{ClusterId, Target};
use weft_program::log::LogFlags;
use weft_program::value::{item, switch};
use weft_sleeve::rate::Rate;

use crate::value::Lifetime;
use weft_router::config::{
    self, Init, InterfaceName, Ipv6Prefix, MetricsAddress, Mtu, Nickname, Range, Vni,
};

/// The router settings that `doctor`, `reset` and `uninstall` also need, for when the router is not
/// running.
#[derive(Debug, PartialEq, Group)]
pub(crate) struct RouterFlags {
    /// State directory
    #[arg(
        long,
        value_name = "DIR",
        env = "WEFT_STATE_DIR",
        default_value = "/var/lib/weft"
    )]
    pub state_dir: PathBuf,
    /// Linux bridge that containers are attached to
    #[arg(long, value_name = "NAME", env = "WEFT_BRIDGE", default_value = "weft")]
    pub bridge: InterfaceName,
    /// TCP port for gossip, and UDP port for sleeve and QUIC
    #[arg(long, value_name = "N", env = "WEFT_PORT", default_value = "6783")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub port: u16,
    /// UDP port for VXLAN [default: port + 1]
    #[arg(long, value_name = "N", env = "WEFT_VXLAN_PORT")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub vxlan_port: Option<u16>,
}

/// The flags of `weft init` and `weft join`.
#[derive(Debug, Group)]
pub(crate) struct Setup {
    #[command(flatten)]
    pub launch: Launch,
    /// Take the range despite traffic to it, or a route over it
    #[arg(long)]
    pub force: bool,
}

/// The parsed flags of `weft launch`. `crate::launch` converts them to a `Config`.
#[derive(Debug, PartialEq, Group)]
pub(crate) struct Launch {
    /// Human-readable name of this router [default: the hostname]
    #[arg(long, value_name = "NAME", env = "WEFT_NICKNAME")]
    pub nickname: Option<Nickname>,
    /// Local address to listen on and send from [default: all addresses]
    #[arg(long, value_name = "ADDR", env = "WEFT_LISTEN")]
    pub listen: Option<IpAddr>,
    #[command(flatten)]
    pub router: RouterFlags,
    /// Join only the cluster with this ID, and never found another
    #[arg(long, value_name = "ID", env = "WEFT_CLUSTER_ID")]
    pub cluster_id: Option<ClusterId>,
    /// Cluster secret file (or set WEFT_SECRET), or 'none'. During a rotation, a second line has
    /// the old secret
    #[arg(long, value_name = "PATH", env = "WEFT_SECRET_FILE")]
    pub secret_file: Option<PathBuf>,
    /// Allow unencrypted traffic to peers in these subnets, if they allow it too
    #[arg(long, value_name = "CIDR,...", env = "WEFT_TRUSTED_SUBNETS")]
    #[arg(value_delimiter = ',', value_parser = item::<IpNet>)]
    pub trusted_subnets: Vec<IpNet>,
    /// Route between the cluster and the machines in these subnets through this host
    #[arg(long, value_name = "CIDR,...", env = "WEFT_ROUTED_SUBNETS")]
    #[arg(value_delimiter = ',', value_parser = item::<IpNet>)]
    pub routed_subnets: Vec<IpNet>,
    /// Keep source addresses towards these subnets; their machines then need a return route
    #[arg(long, env = "WEFT_NO_ROUTE_MASQUERADE", value_parser = switch)]
    pub no_route_masquerade: bool,
    /// IPAM range for containers, the same on every host; 'none' disables IPAM
    #[arg(
        long,
        value_name = "CIDR",
        env = "WEFT_RANGE",
        default_value = "10.32.0.0/12"
    )]
    pub range: Range,
    /// Give up this range for a new one that does not contain it
    #[arg(long, value_name = "CIDR", env = "WEFT_FORMER_RANGE")]
    pub former_range: Option<ipnet::Ipv4Net>,
    /// Enable dual stack: a container's IPv6 address is this prefix plus its IPv4 address; the same
    /// on every host
    #[arg(
        long,
        value_name = "CIDR",
        env = "WEFT_IPV6_PREFIX",
        default_value = "none"
    )]
    pub ipv6_prefix: Ipv6Prefix,
    /// Who founds a new cluster: a majority of the given peers (consensus), or of N routers
    /// (consensus=N)
    #[arg(
        long,
        value_name = "MODE",
        env = "WEFT_INIT",
        default_value = "consensus"
    )]
    pub init: Init,
    /// Let peers remove this host once it has been unreachable this long, such as 10m; for
    /// ephemeral machines
    #[arg(long, value_name = "DURATION", env = "WEFT_REMOVE_AFTER")]
    pub remove_after: Option<Lifetime>,
    /// VXLAN network identifier, the same on every host
    #[arg(long, value_name = "N", env = "WEFT_VNI", default_value_t)]
    pub vni: Vni,
    /// Disable the fastpath datapath (kernel VXLAN)
    #[arg(long, env = "WEFT_NO_FASTPATH", value_parser = switch)]
    pub no_fastpath: bool,
    /// Route IPv4 without encapsulation to peers in this interface's subnet, if they enable it too
    #[arg(long, value_name = "INTERFACE", env = "WEFT_NATIVE_ROUTING")]
    pub native_routing: Option<InterfaceName>,
    /// Disable the sleeve datapath (encrypted UDP)
    #[arg(long, env = "WEFT_NO_SLEEVE", value_parser = switch)]
    pub no_sleeve: bool,
    /// Let busy connections between containers skip the bridge and netfilter
    #[arg(
        long,
        value_name = "true|false",
        env = "WEFT_FLOW_CACHE",
        action = clap::ArgAction::Set,
        value_parser = switch,
        default_value = "true"
    )]
    pub flow_cache: bool,
    /// Packet capture backend for sleeve: pcap (libpcap), vnet (faster), or auto (the fastest that
    /// works)
    #[arg(
        long,
        value_name = "auto|pcap|vnet",
        env = "WEFT_CAPTURE",
        value_enum,
        hide_possible_values = true,
        default_value = "auto"
    )]
    pub capture: config::Capture,
    /// Sleeve cipher: aes-256-gcm, chacha20-poly1305, or auto (AES if both hosts' CPUs accelerate
    /// it)
    #[arg(
        long,
        value_name = "CIPHER",
        env = "WEFT_CIPHER",
        value_enum,
        hide_possible_values = true,
        default_value = "auto"
    )]
    pub cipher: config::Cipher,
    /// Number of sleeve threads [default: one per CPU; with two CPUs, one except on a gateway]
    #[arg(long, value_name = "N", env = "WEFT_THREADS")]
    pub threads: Option<NonZero<u8>>,
    /// Container MTU [default: that of the cluster]
    #[arg(long, value_name = "N", env = "WEFT_MTU")]
    pub mtu: Option<Mtu>,
    /// Multicast frames per second that a container may send
    #[arg(long, value_name = "N", env = "WEFT_MULTICAST_LIMIT")]
    #[arg(value_parser = limit(), default_value_t = PortLimits::default().multicast)]
    pub multicast_limit: u32,
    /// Broadcasts per second above which a container counts as a storm
    #[arg(long, value_name = "N", env = "WEFT_BROADCAST_LIMIT")]
    #[arg(value_parser = limit(), default_value_t = PortLimits::default().broadcast)]
    pub broadcast_limit: u32,
    /// ARP and NDP requests per second that a container may send
    #[arg(long, value_name = "N", env = "WEFT_ARP_LIMIT")]
    #[arg(value_parser = limit(), default_value_t = PortLimits::default().arp)]
    pub arp_limit: u32,
    /// Packets per second that a container may send to the DNS server
    #[arg(long, value_name = "N", env = "WEFT_DNS_LIMIT")]
    #[arg(value_parser = limit(), default_value_t = PortLimits::default().dns)]
    pub dns_limit: u32,
    /// DNS queries of all containers that may wait for a resolver
    #[arg(
        long,
        value_name = "N",
        env = "WEFT_DNS_PENDING_LIMIT",
        default_value = "128"
    )]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub dns_pending_limit: u16,
    /// MAC addresses behind a container without a spoof check
    #[arg(long, value_name = "N", env = "WEFT_MAC_LIMIT")]
    #[arg(value_parser = limit(), default_value_t = PortLimits::default().macs)]
    pub mac_limit: u32,
    /// Disable the DNS server for container names
    #[arg(long, env = "WEFT_NO_DNS", value_parser = switch)]
    pub no_dns: bool,
    /// Disable peer discovery: dial only the given peers
    #[arg(long, env = "WEFT_NO_DISCOVERY", value_parser = switch)]
    pub no_discovery: bool,
    /// Leave the choice of the cluster and the admission of pods to weft-kube; set by
    /// `weft-kube launch`
    #[arg(long, env = "WEFT_MANAGED", value_parser = switch, hide = true)]
    pub managed: bool,
    /// Site (data centre) of this router
    #[arg(
        long,
        value_name = "NAME",
        env = "WEFT_SITE",
        default_value = "default"
    )]
    pub site: Nickname,
    /// Act as a site gateway: connect to other sites over QUIC
    #[arg(long, env = "WEFT_GATEWAY", value_parser = switch)]
    pub gateway: bool,
    /// On a gateway: rate of its link to other sites, such as 20mbit
    #[arg(long, value_name = "RATE", env = "WEFT_UPLINK_RATE")]
    pub uplink_rate: Option<Rate>,
    /// On a gateway: rate of its link from other sites, which pace to it
    #[arg(long, value_name = "RATE", env = "WEFT_DOWNLINK_RATE")]
    pub downlink_rate: Option<Rate>,
    /// Listen address for /metrics, /healthz and /readyz, or 'none'
    #[arg(
        long,
        value_name = "ADDR",
        env = "WEFT_METRICS",
        default_value = "127.0.0.1:6782"
    )]
    pub metrics: MetricsAddress,
    #[command(flatten)]
    pub logging: LogFlags,
    /// HOST, HOST:PORT, [IPV6]:PORT or quic://HOST[:PORT]
    #[arg(value_name = "PEER", env = "WEFT_PEERS")]
    #[arg(value_delimiter = ',', value_parser = item::<Target>)]
    pub peers: Vec<Target>,
}

/// Parses a limit. No container reaches the maximum, which therefore lifts the limit.
fn limit() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=10_000_000)
}
