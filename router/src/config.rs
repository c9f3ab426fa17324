//! The router's configuration. The flags of `weft launch` are validated once, here; no other module
//! sees a raw flag.
//!
//! Each flag is parsed and validated by a `FromStr` type in `config/`. Constraints that span
//! several flags are checked by [`Ports::new`], and by the CLI when it builds a [`Config`].

mod init;
mod ipv6;
mod limits;
mod names;
mod ports;
mod range;
mod secret;
mod settings;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZero;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};
use weft_api::TokenError;
use weft_fastpath::PortLimits;
use weft_gossip::{ClusterId, ClusterKey, Keyring, Target};
use weft_sleeve::rate::Rate;

pub use init::Init;
pub use ipv6::{Ipv6Addresses, Ipv6Prefix};
pub use limits::{Capture, Cipher, MetricsAddress, Mtu, Vni};
pub use names::{InterfaceName, Nickname};
pub use ports::Ports;
pub use range::Range;
pub use secret::{format_keys, parse_keyring};
pub use settings::KernelConfig;
pub(crate) use settings::Settings;

/// An invalid configuration value. The message names the value or the allowed values.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub String);

impl From<TokenError> for ConfigError {
    fn from(error: TokenError) -> Self {
        Self(error.to_string())
    }
}

/// The configuration of a router.
#[derive(Clone, Debug)]
pub struct Config {
    /// The human-readable name of this router; by default the hostname.
    pub nickname: Nickname,
    /// The address that TCP, sleeve, VXLAN and QUIC bind to and send from; `None` for all
    /// addresses.
    pub listen: Option<IpAddr>,
    /// The ports to listen on.
    pub ports: Ports,
    /// The VXLAN network identifier. It must be the same on every host.
    pub vni: Vni,
    /// The cluster to join; `None` leaves it to the saved state or to the first member that the
    /// router meets.
    pub cluster_id: Option<ClusterId>,
    /// The content of the secret file; `None` lets every router join.
    pub secret: Option<Keyring>,
    /// The trusted underlay subnets. Two hosts may exchange unencrypted frames if each lists the
    /// other's subnet.
    pub trusted_subnets: Vec<IpNet>,
    /// The subnets whose machines may open connections to containers through this host.
    pub routed_subnets: Vec<IpNet>,
    /// Whether connections from the overlay to these subnets are masqueraded.
    pub route_masquerade: bool,
    /// The IPAM range; `None` disables IPAM.
    pub range: Option<Ipv4Net>,
    /// The previous IPAM range, which the administrator names to confirm that its saved allocations
    /// may be discarded. `daemon/refusal.rs` checks it.
    pub former_range: Option<Ipv4Net>,
    /// The range that `weft join --force` has taken out of a wider LAN of the host.
    pub forced_range: Option<Ipv4Net>,
    /// How container IPv6 addresses are derived from IPv4 addresses; `None` disables IPv6 for
    /// containers.
    pub ipv6: Option<Ipv6Addresses>,
    /// How many routers vote in the election that creates a new cluster.
    pub init: Init,
    /// How long this router may be unreachable before its peers remove it; `None` disables
    /// automatic removal.
    pub remove_after: Option<Duration>,
    /// Whether this router may use fastpath.
    pub fastpath: bool,
    /// Whether busy connections may take the flow cache.
    pub flow_cache: bool,
    /// The interface for native routing; `None` disables native routing.
    pub native_routing: Option<InterfaceName>,
    /// Whether this router may use sleeve.
    pub sleeve: bool,
    /// The packet capture backend of sleeve.
    pub capture: Capture,
    /// The ciphers that sleeve accepts.
    pub cipher: Cipher,
    /// The number of sleeve threads; `None` derives it from the number of CPUs.
    pub threads: Option<NonZero<u8>>,
    /// The container MTU; `None` takes the cluster's.
    pub mtu: Option<Mtu>,
    /// How much each container may send.
    pub limits: PortLimits,
    /// How many DNS queries may wait for a resolver at a time.
    pub dns_pending_limit: u16,
    /// The rate of the link to other sites, to which a gateway paces its traffic.
    pub uplink_rate: Option<Rate>,
    /// The rate at which a gateway can receive from other sites.
    pub downlink_rate: Option<Rate>,
    /// Whether the DNS server for container names is enabled.
    pub dns: bool,
    /// Whether to dial peers learned through gossip.
    pub discovery: bool,
    /// Whether `weft-kube` manages this router. Pods then wait for their network policies, the
    /// router founds no cluster by election, and `cluster_id` applies only if the state has none.
    pub managed: bool,
    /// The site (data centre) of this peer.
    pub site: Nickname,
    /// Whether this peer is a gateway, which connects to other sites.
    pub gateway: bool,
    /// The bridge's name.
    pub bridge: InterfaceName,
    /// The state directory.
    pub state_dir: PathBuf,
    /// The API socket. The attach socket is in the same directory.
    pub socket: PathBuf,
    /// The listen address of `/metrics`; `None` disables it.
    pub metrics: Option<SocketAddr>,
    /// The peers given on the command line.
    pub peers: Vec<Target>,
}

impl Config {
    /// Returns the cluster's keys or, without a secret, the well-known key that admits every
    /// router.
    pub fn keyring(&self) -> Keyring {
        self.secret.unwrap_or(Keyring::OPEN)
    }

    pub(crate) fn has_secret(&self) -> bool {
        self.keyring().keys().any(|key| key != ClusterKey::OPEN)
    }

    /// Returns the container address ranges: IPv4, and IPv6 if it is enabled.
    pub fn ranges(&self) -> impl Iterator<Item = IpNet> {
        self.with_ipv6(self.range)
    }

    /// Returns an IPv4 range, and the IPv6 range that this configuration derives from it.
    pub fn with_ipv6(&self, range: Option<Ipv4Net>) -> impl Iterator<Item = IpNet> {
        let range6 = range.and_then(|range| self.ipv6?.of(range));
        range
            .map(IpNet::V4)
            .into_iter()
            .chain(range6.map(IpNet::V6))
    }

    /// Returns the configuration as text, for a bug report. The secret is reported only as `set` or
    /// `none`.
    pub fn describe(&self) -> BTreeMap<String, String> {
        let Ports { mesh, vxlan } = self.ports;
        let secret = if self.has_secret() { "set" } else { "none" };
        let ipv6_prefix = self.ipv6.map(|ipv6| ipv6.prefix);
        let remove_after = self.remove_after.map(|time| format!("{}s", time.as_secs()));
        let native_routing = self.native_routing.as_ref();

        let settings = [
            ("nickname", self.nickname.to_string()),
            ("listen", text_or(self.listen, "all addresses")),
            ("ports", format!("mesh {mesh}, VXLAN {vxlan}")),
            ("vni", self.vni.get().to_string()),
            ("cluster_id", text_or(self.cluster_id, "none")),
            ("secret", secret.to_owned()),
            ("trusted_subnets", list(&self.trusted_subnets)),
            ("routed_subnets", list(&self.routed_subnets)),
            ("route_masquerade", self.route_masquerade.to_string()),
            ("range", text_or(self.range, "none")),
            ("ipv6_prefix", text_or(ipv6_prefix, "none")),
            ("init", self.init.to_string()),
            ("remove_after", text_or(remove_after, "never")),
            ("fastpath", self.fastpath.to_string()),
            ("flow_cache", self.flow_cache.to_string()),
            ("native_routing", text_or(native_routing, "off")),
            ("sleeve", self.sleeve.to_string()),
            ("capture", format!("{:?}", self.capture).to_lowercase()),
            ("cipher", self.cipher.to_string()),
            ("threads", text_or(self.threads, "auto")),
            ("mtu", text_or(self.mtu, "measured")),
            ("multicast_limit", self.limits.multicast.to_string()),
            ("broadcast_limit", self.limits.broadcast.to_string()),
            ("arp_limit", self.limits.arp.to_string()),
            ("dns_limit", self.limits.dns.to_string()),
            ("mac_limit", self.limits.macs.to_string()),
            ("dns_pending_limit", self.dns_pending_limit.to_string()),
            ("downlink_rate", text_or(self.downlink_rate, "none")),
            ("uplink_rate", text_or(self.uplink_rate, "none")),
            ("dns", self.dns.to_string()),
            ("discovery", self.discovery.to_string()),
            ("site", self.site.to_string()),
            ("gateway", self.gateway.to_string()),
            ("bridge", self.bridge.as_str().to_owned()),
            ("state_dir", self.state_dir.display().to_string()),
            ("socket", self.socket.display().to_string()),
            ("peers", list(&self.peers)),
        ];
        settings
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }
}

fn text_or(value: Option<impl ToString>, absent: &str) -> String {
    value.map_or_else(|| absent.to_owned(), |value| value.to_string())
}

fn list(values: &[impl ToString]) -> String {
    let texts: Vec<String> = values.iter().map(ToString::to_string).collect();
    texts.join(" ")
}
