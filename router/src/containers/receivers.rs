//! The local ports whose multicast groups the router follows.

use std::collections::BTreeMap;

use weft_fastpath::{BridgeName, MacAddr};

use super::Containers;

/// The possible receivers of multicast on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Receivers {
    /// The bridge that they are connected to.
    pub bridge: BridgeName,
    /// The MAC address of the bridge, and so of the host itself.
    pub host: MacAddr,
    /// The host veth of each container, by MAC address.
    pub containers: BTreeMap<MacAddr, String>,
}

impl Containers {
    /// Returns the host, and the containers whose ports are open. Those without a spoof check get
    /// all groups anyway.
    pub(crate) fn receivers(&self) -> Receivers {
        let checked = self.connected().filter(|one| one.spoof_check);
        let ports = checked.filter_map(|one| Some((one.mac, one.key.host_veth(&self.settings)?)));
        Receivers {
            bridge: self.settings.kernel.bridge.clone(),
            host: self.settings.bridge_mac(),
            containers: ports
                .filter(|(_, host_veth)| !self.closed.contains(host_veth))
                .collect(),
        }
    }
}
