//! The names of our interfaces and nftables tables, and the marks by which we recognise them.
//!
//! A Linux interface name has at most 15 bytes. All names are derived from the bridge name, so two
//! routers with different bridges can share a host:
//!
//! ```text
//! weft          the bridge (as given)
//! weft-sl       sleeve port: the end of the sleeve pair that is a port of the bridge
//! weft-io       capture end: the other end, where the router reads and writes frames
//! weft-vx       VXLAN device over IPv4
//! weft-v6       VXLAN device over IPv6
//! weft-fb       ifb device that completes the checksums of fragments; it has neither mark
//! wvBBBXXXXXXXXXX  host veth of a container: 12 bits of a hash of the bridge, and 40 of the ID
//!                  and interface name
//! ```
//!
//! Another program could use the same name, so each interface has two marks. Its *alias*
//! (`IFLA_IFALIAS`) records its role. An alias need not be unique, is long enough for an ID,
//! survives renaming, and is shown by `ip link`. But the kernel ignores an alias in the request
//! that creates an interface, so each is also created in *our link group* (`IFLA_GROUP`). If the
//! router crashes before it sets the alias, the group still identifies the interface, and the alias
//! is added later. The group also lets nftables rules match container traffic with one comparison
//! (see `firewall::boundary`). (Alternative names do not work: they must be unique in the namespace
//! and cannot contain a slash.)

use std::fmt;
use std::str::FromStr;

use crate::error::Error;
use crate::uplink::{Underlay, UplinkPort};

/// The bridge through which Docker gives our containers published ports and external access.
pub(crate) const GATEWAY_BRIDGE: &str = "docker_gwbridge";

/// The link group of our interfaces: `weft` in ASCII.
pub const GROUP: u32 = u32::from_be_bytes(*b"weft");

/// The prefix of the names of all host veths.
pub(crate) const HOST_VETH_PREFIX: &str = "wv";

/// The purpose in the names of the two tables that have nearly all rules, and the latch's marks.
///
/// An upgrade and a rollback change these tables in place, in one transaction. Under another name,
/// both versions' rules would be in force at once.
pub(crate) const RULESET: &str = "_latch";

/// The maximum length of an interface name, in bytes.
const NAME_LIMIT: usize = 15;
/// The maximum length of a bridge name, in bytes. It leaves three bytes for interface name suffixes
/// such as `-vx`.
const BRIDGE_LIMIT: usize = NAME_LIMIT - 3;
/// The maximum length of an attachment ID, in bytes. The ID, the bridge name and the interface name
/// must together fit in a 255-byte interface alias.
const ID_LIMIT: usize = 200;
/// The largest lease time (see `Mark::dated`) that fits in an alias beside the longest ID, in
/// milliseconds since the Unix epoch.
const LATEST_LEASE: u64 = 999_999_999_999_999;

/// The name of the bridge, from which the names of all our objects are derived.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BridgeName(String);

impl BridgeName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name of the sleeve port: the end of the sleeve veth pair that is an isolated
    /// port of the bridge.
    pub fn sleeve_port(&self) -> String {
        format!("{}-sl", self.0)
    }

    /// Returns the name of the capture end of the sleeve veth pair, on which the router captures
    /// and injects frames.
    pub fn capture(&self) -> String {
        format!("{}-io", self.0)
    }

    /// Returns the name of the `ifb` device that completes the checksums of fragments.
    pub(crate) fn detour(&self) -> String {
        format!("{}-fb", self.0)
    }

    /// Returns the name of the VXLAN device for `underlay`.
    pub fn vxlan(&self, underlay: Underlay) -> String {
        match underlay {
            Underlay::V4 => format!("{}-vx", self.0),
            Underlay::V6 => format!("{}-v6", self.0),
        }
    }

    /// Returns the interface name of an uplink port.
    pub fn uplink(&self, port: UplinkPort) -> String {
        match port {
            UplinkPort::Sleeve => self.sleeve_port(),
            UplinkPort::Vxlan(underlay) => self.vxlan(underlay),
        }
    }

    /// Returns the name prefix shared by all uplinks. The names of the bridge and the host veths do
    /// not have this prefix.
    pub(crate) fn uplinks(&self) -> Vec<u8> {
        format!("{}-", self.0).into_bytes()
    }

    /// Returns the underlay of our VXLAN device with this name, if there is one.
    pub fn underlay_of(&self, name: &str) -> Option<Underlay> {
        Underlay::ALL
            .into_iter()
            .find(|underlay| self.vxlan(*underlay) == name)
    }

    /// Returns the name prefix shared by the host veths of this bridge. Rules use it to leave the
    /// containers of a second router alone, because not every kernel can match the bridge of a port
    /// (`CONFIG_NFT_BRIDGE_META`).
    pub fn host_veths(&self) -> String {
        format!("{HOST_VETH_PREFIX}{:03x}", fnv1a(self.0.as_bytes()) & 0xfff)
    }

    /// Returns the name of a container's host veth.
    pub fn host_veth(&self, port: &PortId) -> String {
        let text = [&*self.0, &port.id, &port.ifname].join("\0");
        format!("{}{:010x}", self.host_veths(), fnv1a(text.as_bytes()) >> 24)
    }
}

impl Default for BridgeName {
    fn default() -> Self {
        Self("weft".to_owned())
    }
}

impl fmt::Display for BridgeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for BridgeName {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        valid_interface("bridge", name)?;
        if name.len() > BRIDGE_LIMIT {
            let cause = format!(
                "the name must be at most {BRIDGE_LIMIT} bytes, to leave room for port name \
                 suffixes"
            );
            return Err(Error::refused(format!("bridge `{name}`"), cause));
        }
        Ok(Self(name.to_owned()))
    }
}

/// Identifies a container link by its attachment ID and its interface name in the container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortId {
    /// The ID of the attachment.
    pub id: String,
    /// The name of the interface inside the container.
    pub ifname: String,
}

impl PortId {
    /// Validates the attachment ID and the interface name, and creates the port ID.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if the ID is empty, too long or not printable, or the interface
    /// name is invalid.
    pub fn new(id: &str, ifname: &str) -> Result<Self, Error> {
        if id.is_empty() || id.len() > ID_LIMIT || id.chars().any(char::is_control) {
            let shown = printable(id);
            let cause = format!("the ID must be 1 to {ID_LIMIT} printable bytes");
            return Err(Error::refused(format!("id `{shown}`"), cause));
        }
        valid_interface("interface", ifname)?;
        Ok(Self {
            id: id.to_owned(),
            ifname: ifname.to_owned(),
        })
    }
}

impl fmt::Display for PortId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.ifname, self.id)
    }
}

/// The bridge and role of one of our interfaces, as stored in its alias.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    /// The bridge it belongs to.
    pub bridge: BridgeName,
    /// Its role.
    pub role: Role,
}

/// The role of one of our interfaces.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// The bridge itself.
    Bridge,
    /// The end of the sleeve pair that is an isolated port of the bridge.
    SleevePort,
    /// The end of the sleeve pair on which the router captures and injects frames.
    Capture,
    /// The VXLAN device over one underlay.
    Vxlan(Underlay),
    /// The host veth of a container.
    Container(PortId),
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "weft/{}/", self.bridge)?;
        match &self.role {
            Role::Bridge => f.write_str("bridge"),
            Role::SleevePort => f.write_str("sleeve"),
            Role::Capture => f.write_str("capture"),
            Role::Vxlan(Underlay::V4) => f.write_str("vxlan"),
            Role::Vxlan(Underlay::V6) => f.write_str("vxlan6"),
            Role::Container(port) => write!(f, "link/{}/{}", port.ifname, port.id),
        }
    }
}

impl Mark {
    /// Parses an alias. Returns `None` if it is not one of ours.
    pub fn parse(alias: &str) -> Option<Self> {
        let (bridge, role) = alias.strip_prefix("weft/")?.split_once('/')?;
        let role = match role {
            "bridge" => Role::Bridge,
            "sleeve" => Role::SleevePort,
            "capture" => Role::Capture,
            "vxlan" => Role::Vxlan(Underlay::V4),
            "vxlan6" => Role::Vxlan(Underlay::V6),
            _ => {
                let (_, port) = split_link(role)?;
                let (ifname, id) = port.split_once('/')?;
                Role::Container(PortId::new(id, ifname).ok()?)
            }
        };
        Some(Self {
            bridge: bridge.parse().ok()?,
            role,
        })
    }

    /// Returns the alias of a new host veth, which also records when its address was leased. That
    /// time is no part of the mark, so the planner neither compares nor restores it.
    pub(crate) fn dated(&self, leased_at: u64) -> String {
        let Role::Container(port) = &self.role else {
            return self.to_string();
        };
        format!(
            "weft/{}/link@{}/{}/{}",
            self.bridge,
            leased_at.min(LATEST_LEASE),
            port.ifname,
            port.id
        )
    }

    /// Reads the time from an alias that [`Self::dated`] returned.
    pub(crate) fn leased_at(alias: &str) -> Option<u64> {
        let (_bridge, role) = alias.strip_prefix("weft/")?.split_once('/')?;
        let (time, _port) = split_link(role)?;
        time
    }
}

/// Splits `link/PORT` or `link@TIME/PORT`.
fn split_link(role: &str) -> Option<(Option<u64>, &str)> {
    match role.strip_prefix("link")?.split_once('/')? {
        ("", port) => Some((None, port)),
        (time, port) => Some((Some(time.strip_prefix('@')?.parse().ok()?), port)),
    }
}

/// Validates an interface name as the kernel would, but with a more helpful error.
fn valid_interface(what: &str, name: &str) -> Result<(), Error> {
    // The kernel would take a name with `%` as a template, such as `eth%d`.
    let odd = |c: char| c == '/' || c == ':' || c == '%' || c.is_whitespace() || c.is_control();
    let cause = if name.is_empty() {
        "the name is empty".to_owned()
    } else if name.len() > NAME_LIMIT {
        format!("an interface name must be at most {NAME_LIMIT} bytes")
    } else if name == "." || name == ".." || name.contains(odd) {
        "an interface name must not contain a slash, colon, percent sign or whitespace, or be `.` \
         or `..`"
            .to_owned()
    } else {
        return Ok(());
    };
    let shown = printable(name);
    Err(Error::refused(format!("{what} `{shown}`"), cause))
}

/// Shortens and escapes invalid input for an error message.
fn printable(text: &str) -> String {
    let start = text.chars().take(40);
    start.flat_map(char::escape_default).collect()
}

/// Computes the 64-bit FNV-1a hash, which is stable across releases. If two host veth names
/// collide, the alias shows that the link is another container's, and the second attach fails.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// Returns the name of one of our nftables tables: `weft<purpose>-<bridge>`, in every family.
///
/// `purpose` consists of lower-case ASCII letters and digits, and may be empty. The first hyphen
/// therefore ends it, and no name belongs to two bridges. After a rollback, the older version of
/// Weft recognises the newer one's tables by this pattern, and removes them. Only the
/// ruleset's purpose does not fit the pattern.
pub fn table_name(purpose: &str, bridge: &BridgeName) -> String {
    let name = format!("weft{purpose}-{bridge}");
    debug_assert!(
        is_table_of(&name, bridge),
        "{name} would outlive a rollback"
    );
    name
}

/// Whether [`table_name`] could return this name for the bridge, in this or any other version of
/// Weft.
pub fn is_table_of(table: &str, bridge: &BridgeName) -> bool {
    let parts = table
        .strip_prefix("weft")
        .and_then(|rest| rest.split_once('-'));
    parts.is_some_and(|(purpose, owner)| {
        let fits = purpose
            .chars()
            .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
        owner == bridge.as_str() && (fits || purpose == RULESET)
    })
}

/// Computes a hash that is stable across builds.
pub(crate) fn stable_hash(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0, |sum: u16, byte| {
        sum.wrapping_mul(31).wrapping_add((*byte).into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn port(id: &str, ifname: &str) -> PortId {
        PortId::new(id, ifname).unwrap()
    }

    #[test]
    fn all_names_fit_and_follow_the_bridge() {
        let bridge: BridgeName = "twelve-bytes".parse().unwrap();
        for name in [
            bridge.sleeve_port(),
            bridge.capture(),
            bridge.host_veth(&port("c1", "eth0")),
        ] {
            assert!(name.len() <= NAME_LIMIT, "{name}");
        }
        for underlay in Underlay::ALL {
            let name = bridge.vxlan(underlay);
            assert!(name.len() <= NAME_LIMIT, "{name}");
            assert_eq!(bridge.underlay_of(&name), Some(underlay));
            let mark = Mark {
                bridge: bridge.clone(),
                role: Role::Vxlan(underlay),
            };
            assert_eq!(Mark::parse(&mark.to_string()), Some(mark));
        }
        let other = BridgeName::default();
        assert_ne!(
            other.host_veth(&port("c1", "eth0")),
            bridge.host_veth(&port("c1", "eth0"))
        );
    }

    #[test]
    fn a_host_veth_keeps_its_name_over_releases() {
        assert_eq!(
            fnv1a(b"foobar"),
            0x8594_4171_f739_67e8,
            "the published FNV-1a vector"
        );
        let name = BridgeName::default().host_veth(&port("c1", "eth0"));
        assert_eq!(name, "wv48bcce48ef32c");
    }

    #[test]
    fn an_invalid_bridge_name_is_rejected_with_a_reason() {
        let error = "thirteen-byte"
            .parse::<BridgeName>()
            .unwrap_err()
            .to_string();
        assert!(error.contains("at most 12 bytes"), "{error}");
        for name in [
            "",
            ".",
            "..",
            "a/b",
            "a b",
            "a:b",
            "we%d",
            "sixteen-bytes-xx",
        ] {
            assert!(name.parse::<BridgeName>().is_err(), "{name}");
        }
    }

    #[test]
    fn a_table_belongs_to_one_bridge_at_most() {
        let bridges = ["weft", "a", "b", "a-b", "-b", "policy-b"]
            .map(|name| name.parse::<BridgeName>().unwrap());
        for owner in &bridges {
            for table in ["", "a", "policy", "nat64"].map(|purpose| table_name(purpose, owner)) {
                let owners: Vec<_> = bridges
                    .iter()
                    .filter(|bridge| is_table_of(&table, bridge))
                    .collect();
                assert_eq!(owners, [owner], "{table}");
            }
        }
        for foreign in [
            "weft",
            "filter",
            "myweft-weft",
            "weft_mine-weft",
            "weftMine-weft",
            "weft-weft2",
        ] {
            assert!(!is_table_of(foreign, &BridgeName::default()), "{foreign}");
        }
    }

    #[test]
    fn an_alias_of_others_is_not_ours() {
        for alias in [
            "",
            "weft",
            "weft/",
            "weft/weft",
            "weft/weft/",
            "weft/weft/other",
            "weft/a b/bridge",
            "lan",
        ] {
            assert_eq!(Mark::parse(alias), None, "{alias}");
        }
        assert_eq!(Mark::parse("weft/weft/link/eth0/"), None, "no id");
    }

    proptest! {
        #[test]
        fn a_mark_is_read_back(id in "[a-z0-9/:. -]{1,200}", ifname in "[a-z0-9.-]{1,15}") {
            prop_assume!(ifname != "." && ifname != "..");
            let mark = Mark {
                bridge: BridgeName::default(),
                role: Role::Container(port(&id, &ifname)),
            };
            let dated = Mark {
                bridge: "twelve-bytes".parse().unwrap(),
                ..mark.clone()
            }
            .dated(u64::MAX);
            prop_assert!(dated.len() <= 255);
            prop_assert_eq!(Mark::leased_at(&mark.dated(7)), Some(7));
            prop_assert_eq!(Mark::parse(&mark.dated(7)), Some(mark.clone()));
            prop_assert_eq!(Mark::parse(&mark.to_string()), Some(mark));
        }

        #[test]
        fn no_alias_panics(alias in "\\PC*") {
            let _ = Mark::parse(&alias);
        }
    }
}
