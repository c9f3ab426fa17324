//! One step of a plan: a change to an interface.
//!
//! Each change prints as one line, for `weft doctor --plan` and the log, and most have an inverse
//! for rollback. Changes are idempotent: one that is already in effect, or whose object is already
//! deleted, succeeds.

use std::fmt;

use ipnet::IpNet;

use super::Flag;
use crate::MacAddr;
use crate::names::Mark;
use crate::uplink::Underlay;
use crate::vxlan::VxlanSettings;

/// A change to one of our interfaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Creates a bridge. It is down, and has STP, multicast snooping and link-local learning
    /// disabled.
    CreateBridge {
        /// The name of the bridge.
        link: String,
        /// Its MAC address, which is set at creation.
        mac: MacAddr,
    },
    /// Creates a veth pair with both ends down.
    CreatePair {
        /// The name of one end of the pair.
        link: String,
        /// The name of the other end of the pair.
        peer: String,
    },
    /// Creates a VXLAN device that is down and has no FDB entries.
    CreateVxlan {
        /// The name of the VXLAN device.
        link: String,
        /// The IP version of its underlay.
        underlay: Underlay,
        /// The settings of the VXLAN device.
        settings: VxlanSettings,
        /// The MAC address of the VXLAN device.
        mac: MacAddr,
    },
    /// Changes the settings of a VXLAN device.
    UpdateVxlan {
        /// The interface.
        link: String,
        /// The IP version of its underlay.
        underlay: Underlay,
        /// The old settings.
        from: VxlanSettings,
        /// The new settings.
        to: VxlanSettings,
    },
    /// Deletes an interface. Deleting a veth also deletes its peer.
    Delete {
        /// The interface.
        link: String,
    },
    /// Sets the alias that identifies the interface as ours.
    Mark {
        /// The interface.
        link: String,
        /// The bridge and role to write into the alias.
        mark: Mark,
    },
    /// Changes the MAC address.
    SetMac {
        /// The interface.
        link: String,
        /// The old address, if known.
        from: Option<MacAddr>,
        /// The new address.
        to: MacAddr,
    },
    /// Changes the MTU.
    SetMtu {
        /// The interface.
        link: String,
        /// The old MTU.
        from: u32,
        /// The new MTU.
        to: u32,
    },
    /// Adds the interface to a bridge.
    Join {
        /// The interface.
        link: String,
        /// The bridge.
        bridge: String,
        /// The bridge that the interface was a port of before, if any.
        from: Option<String>,
    },
    /// Removes the interface from its bridge.
    Leave {
        /// The interface.
        link: String,
        /// The bridge it was a port of.
        bridge: String,
    },
    /// Sets or clears a flag.
    Set {
        /// The interface.
        link: String,
        /// The flag.
        flag: Flag,
        /// The new value.
        on: bool,
    },
    /// Adds an IP address, marked as ours.
    AddAddress {
        /// The interface.
        link: String,
        /// The address and its prefix length.
        address: IpNet,
    },
    /// Removes one of our IP addresses.
    RemoveAddress {
        /// The interface.
        link: String,
        /// The address and its prefix length.
        address: IpNet,
    },
}

impl Change {
    /// Returns the name of the interface that this change applies to.
    pub fn link(&self) -> &str {
        match self {
            Self::CreateBridge { link, .. }
            | Self::CreatePair { link, .. }
            | Self::CreateVxlan { link, .. }
            | Self::UpdateVxlan { link, .. }
            | Self::Delete { link }
            | Self::Mark { link, .. }
            | Self::SetMac { link, .. }
            | Self::SetMtu { link, .. }
            | Self::Join { link, .. }
            | Self::Leave { link, .. }
            | Self::Set { link, .. }
            | Self::AddAddress { link, .. }
            | Self::RemoveAddress { link, .. } => link,
        }
    }

    /// Returns the change that undoes this one, or `None` if it cannot be undone.
    pub fn inverse(&self) -> Option<Self> {
        Some(match self.clone() {
            Self::CreateBridge { link, .. }
            | Self::CreatePair { link, .. }
            | Self::CreateVxlan { link, .. } => Self::Delete { link },
            Self::UpdateVxlan {
                link,
                underlay,
                from,
                to,
            } => Self::UpdateVxlan {
                link,
                underlay,
                from: to,
                to: from,
            },
            Self::Delete { .. } | Self::Mark { .. } => return None,
            Self::SetMac { link, from, to } => Self::SetMac {
                link,
                to: from?,
                from: Some(to),
            },
            Self::SetMtu { link, from, to } => Self::SetMtu {
                link,
                from: to,
                to: from,
            },
            Self::Join { link, bridge, from } => match from {
                Some(old) => Self::Join {
                    link,
                    bridge: old,
                    from: Some(bridge),
                },
                None => Self::Leave { link, bridge },
            },
            Self::Leave { link, bridge } => Self::Join {
                link,
                bridge,
                from: None,
            },
            Self::Set { link, flag, on } => Self::Set {
                link,
                flag,
                on: !on,
            },
            Self::AddAddress { link, address } => Self::RemoveAddress { link, address },
            Self::RemoveAddress { link, address } => Self::AddAddress { link, address },
        })
    }

    /// Whether the rest of the plan continues if this change fails. This applies to two changes.
    /// Setting `accept_ra` needs `/proc/sys`, which is read-only in some containers. Enabling
    /// bridge netfilter needs `br_netfilter`, which some kernels lack.
    pub fn is_best_effort(&self) -> bool {
        matches!(
            self,
            Self::Set {
                flag: Flag::RouterAdvertisements | Flag::Netfilter,
                ..
            }
        )
    }

    /// Returns the operation as a verb phrase for error messages.
    pub(crate) fn operation(&self) -> &'static str {
        match self {
            Self::CreateBridge { .. } | Self::CreatePair { .. } | Self::CreateVxlan { .. } => {
                "create"
            }
            Self::UpdateVxlan { .. } => "change the settings of",
            Self::Delete { .. } => "delete",
            Self::Mark { .. } => "set the alias of",
            Self::SetMac { .. } => "set the MAC address of",
            Self::SetMtu { .. } => "set the MTU of",
            Self::Join { .. } => "set the bridge of",
            Self::Leave { .. } => "clear the bridge of",
            Self::Set { flag, on, .. } => flag_operation(*flag, *on),
            Self::AddAddress { .. } => "add an address to",
            Self::RemoveAddress { .. } => "remove an address from",
        }
    }
}

/// Returns the verb phrase for setting or clearing a flag.
fn flag_operation(flag: Flag, on: bool) -> &'static str {
    match flag {
        Flag::Up if on => "set up",
        Flag::Up => "set down",
        Flag::Grouped => "set the link group of",
        Flag::SpanningTree => "set the spanning tree of",
        Flag::MulticastSnooping => "set multicast snooping of",
        Flag::LinkLocalLearning => "set learning from link-local frames of",
        Flag::LldpToPort => "set the group forwarding mask of",
        Flag::Netfilter => "set bridge netfilter of",
        Flag::AddressGeneration => "set IPv6 address generation of",
        Flag::RouterAdvertisements => "set IPv6 router advertisements of",
        Flag::RoutesLoopback => "set routing of loopback addresses of",
        Flag::IgnoreIpv4 => "set ARP and reverse path filter of",
        Flag::StrictSources => "set the reverse path filter of",
        Flag::Offloads => "set transmit offloads of",
        Flag::Learning => "set learning of",
        Flag::Flood => "set flooding of",
        Flag::Isolated => "set isolation of",
        Flag::Hairpin => "set hairpin of",
        Flag::ArpProxy => "set proxy ARP of",
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CreateBridge { link, mac } => write!(f, "create bridge {link} with MAC {mac}"),
            Self::CreatePair { link, peer } => write!(f, "create veth pair {link} and {peer}"),
            Self::CreateVxlan {
                link,
                settings,
                mac,
                ..
            } => {
                write!(f, "create VXLAN device {link} with MAC {mac}, {settings}")
            }
            Self::UpdateVxlan { link, from, to, .. } => write!(f, "{link}: {from} -> {to}"),
            Self::Delete { link } => write!(f, "delete {link}"),
            Self::Mark { link, mark } => write!(f, "{link}: set alias {mark}"),
            Self::SetMac { link, from, to } => match from {
                Some(from) => write!(f, "{link}: MAC {from} -> {to}"),
                None => write!(f, "{link}: MAC -> {to}"),
            },
            Self::SetMtu { link, from, to } => write!(f, "{link}: MTU {from} -> {to}"),
            Self::Join { link, bridge, from } => match from {
                Some(old) => write!(f, "{link}: move from {old} to bridge {bridge}"),
                None => write!(f, "{link}: join bridge {bridge}"),
            },
            Self::Leave { link, bridge } => write!(f, "{link}: leave bridge {bridge}"),
            Self::Set { link, flag, on } => match (flag, on) {
                (Flag::Up, true) => write!(f, "{link}: up"),
                (Flag::Up, false) => write!(f, "{link}: down"),
                (_, true) => write!(f, "{link}: {flag} on"),
                (_, false) => write!(f, "{link}: {flag} off"),
            },
            Self::AddAddress { link, address } => write!(f, "{link}: add address {address}"),
            Self::RemoveAddress { link, address } => write!(f, "{link}: remove address {address}"),
        }
    }
}
