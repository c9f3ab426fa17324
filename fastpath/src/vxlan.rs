//! The VXLAN devices, with which the kernel carries frames to other hosts (fastpath).
//!
//! ```text
//!   weft -- weft-vx ==[ VXLAN in UDP over IPv4 ]==> peers with an IPv4 address
//!        -- weft-v6 ==[ the same over IPv6     ]==> peers with an IPv6 address; created on demand
//! ```
//!
//! MAC learning is disabled on the VXLAN devices, and the router writes their FDB (see
//! `link::fdb`).
//!
//! VXLAN has no authentication: any process that can send UDP from a peer's address could inject
//! frames. So the devices send from privileged source ports (below 1024), and the source filter
//! rejects all others.

pub(crate) mod io;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv4Net;

use crate::MacAddr;
use crate::uplink::Underlay;

/// The target address of VXLAN path probes: the IPv4 dummy address of RFC 7600. Every Weft bridge
/// has this address, so a peer's kernel answers ARP requests for it even while the peer's router is
/// down.
pub const PROBE_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);

/// The TTL of the outer IP header. Peers drop VXLAN that arrives with less than 32 (see "Checksum
/// offload" in `firewall/boundary/rules.rs`).
const TTL: u8 = 64;

/// The UDP source port range of our VXLAN devices. Older kernels exclude the upper bound. Using a
/// range spreads the flows between two hosts over CPUs (RSS) and paths (ECMP). The kernel's SNAT
/// maps a source port in this range to a port in the same range.
pub(crate) const SOURCE_PORTS: (u16, u16) = (512, 1023);

/// A VXLAN device's settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct VxlanSettings {
    /// The VXLAN network identifier.
    pub vni: u32,
    /// The UDP port that the device listens on, which is also its default destination port.
    pub port: u16,
    /// The first and the last UDP source port.
    pub source_ports: (u16, u16),
    /// The outer source address. With `None`, the routing table selects it.
    pub local: Option<IpAddr>,
    /// The outer TTL. 0 uses the host's default.
    pub ttl: u8,
    /// Whether the outer header has the DF bit set.
    pub unfragmented: bool,
    /// Whether the device learns FDB entries from received packets.
    pub learning: bool,
    /// Whether the outer UDP header carries a checksum.
    pub checksum: bool,
}

impl VxlanSettings {
    /// Whether a device with these settings can be changed to `wanted` in place. Some settings are
    /// fixed at creation.
    pub fn can_become(&self, wanted: &Self) -> bool {
        self.vni == wanted.vni
            && self.port == wanted.port
            && self.source_ports == wanted.source_ports
            && self.checksum == wanted.checksum
    }
}

impl fmt::Display for VxlanSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (first, last) = self.source_ports;
        write!(
            f,
            "VNI {} on UDP port {}, sending from ports {first} to {last}",
            self.vni, self.port
        )?;
        match self.local {
            Some(local) => write!(f, " and address {local}")?,
            None => f.write_str(" and any address")?,
        }
        write!(f, ", TTL {}", self.ttl)?;
        for (on, yes, no) in [
            (self.unfragmented, ", DF", ", no DF"),
            (self.learning, ", learning", ", not learning"),
            (self.checksum, ", UDP checksums", ", no UDP checksums"),
        ] {
            f.write_str(if on { yes } else { no })?;
        }
        Ok(())
    }
}

/// The desired VXLAN configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vxlan {
    /// The UDP port of our devices.
    pub port: u16,
    /// The network identifier, the same on every host.
    pub vni: u32,
    /// The MAC address of our devices ([`MacAddr::vxlan_of`]).
    pub mac: MacAddr,
    /// The outer source address. With `None`, the routing table selects it.
    pub local: Option<IpAddr>,
}

impl Vxlan {
    /// Returns a configuration without a fixed source address.
    pub fn new(port: u16, vni: u32, mac: MacAddr) -> Self {
        Self {
            port,
            vni,
            mac,
            local: None,
        }
    }

    /// Returns the settings of the device for one underlay.
    pub(crate) fn settings(&self, underlay: Underlay) -> VxlanSettings {
        let local = self.local.map(|local| local.to_canonical());
        VxlanSettings {
            vni: self.vni,
            port: self.port,
            source_ports: SOURCE_PORTS,
            local: local.filter(|local| Underlay::of(*local) == underlay),
            ttl: TTL,
            // With DF, a path with too small an MTU fails the probes instead of fragmenting.
            unfragmented: true,
            learning: false,
            // RFC 7348 recommends a zero UDP checksum. Inner packets keep their own checksums.
            checksum: false,
        }
    }
}

/// Returns the source and destination addresses of a native routing probe: the first and last
/// addresses of the range, which no container has.
pub(crate) fn probe_addresses(range: Ipv4Net) -> [Ipv4Addr; 2] {
    [range.network(), range.broadcast()]
}
