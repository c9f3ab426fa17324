//! Follows the ports of Docker's gateway bridge.
//!
//! Docker configures a container's interface before it brings it up. So the addresses that a port
//! has when it is first seen with carrier are pinned, and whatever the container adds later does
//! not count.
//!
//! The ports of our containers are isolated from each other, which no reload of a firewall undoes.
//!
//! A port is *foreign* if its container is not attached to Weft. A bridge with such a port is
//! *shared*, and is then left open to addresses without a permit (see `policy::gateway`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use netlink_packet_route::link::LinkAttribute;
use tokio::time::Instant;

use super::{addresses, subnets, within};
use crate::MacAddr;
use crate::error::Error;
use crate::io::netlink::{Kernel, all};
use crate::link::Flag;
use crate::link::change::Change;
use crate::link::io::apply;
use crate::link::io::observe::{Observed, Seen, mac_of};
use crate::names::GATEWAY_BRIDGE;
use crate::policy::secondary::{BridgePort, GatewayBridge};

/// How long a port must be foreign to count. One of ours looks foreign while Docker removes its
/// container's interfaces.
const FOREIGN_AFTER: Duration = Duration::from_secs(2);

/// The addresses with which a port came up.
#[derive(Debug)]
struct Pin {
    mac: MacAddr,
    addresses: BTreeSet<IpAddr>,
}

/// What is known about the ports of the bridge, each by its index.
#[derive(Debug, Default)]
pub(super) struct GatewayPorts {
    pins: BTreeMap<u32, Pin>,
    /// The host's addresses on the bridge.
    subnets: Vec<IpNet>,
    /// The foreign ports at the last update, each with the time from which it makes the bridge
    /// shared. `None` before the first update, whose foreign ports count at once.
    foreign: Option<BTreeMap<u32, Instant>>,
    is_shared: bool,
}

impl GatewayPorts {
    /// Pins the new ports whose veth peers are in the namespaces `ours`. Returns whether another
    /// update is needed soon: a port could not be pinned yet, or `FOREIGN_AFTER` is still running.
    pub(super) async fn update(
        &mut self,
        kernel: &Kernel,
        host: &Observed,
        ours: &BTreeSet<i32>,
    ) -> Result<bool, Error> {
        let on_bridge = host.seen.iter().filter(|(name, _)| is_port(host, name));
        let ports: BTreeMap<u32, Seen> = on_bridge.map(|(_, seen)| (seen.index, *seen)).collect();
        let (own, foreign): (Vec<&Seen>, Vec<&Seen>) = ports.values().partition(|port| {
            port.namespace
                .is_some_and(|namespace| ours.contains(&namespace))
        });
        for (name, port) in &host.seen {
            if is_port(host, name) && own.iter().any(|own| own.index == port.index) {
                isolate(kernel, host, name).await;
            }
        }
        let running = foreign.iter().filter(|port| port.carrier);
        self.note_foreign(running.map(|port| port.index));
        let is_undecided = !self.is_shared && self.foreign.iter().flatten().next().is_some();

        self.pins.retain(|index, _| ports.contains_key(index));
        let new: Vec<&Seen> = own
            .into_iter()
            .filter(|port| port.carrier && !self.pins.contains_key(&port.index))
            .collect();
        self.subnets = if host.seen.contains_key(GATEWAY_BRIDGE) {
            subnets(host, &addresses(kernel, None).await?, GATEWAY_BRIDGE)
        } else {
            Vec::new()
        };
        for port in &new {
            match self.read(kernel, port).await {
                Ok(Some(pin)) if self.is_free(&pin) => {
                    self.pins.insert(port.index, pin);
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(
                        %error,
                        "cannot read an interface; its container may have exited"
                    );
                }
            }
        }
        if !self.pins.is_empty() {
            stop_link_local_learning(kernel, host).await;
        }
        Ok(is_undecided || new.iter().any(|port| !self.pins.contains_key(&port.index)))
    }

    /// Decides whether the bridge is shared, given the ports that are now foreign.
    fn note_foreign(&mut self, ports: impl Iterator<Item = u32>) {
        let now = Instant::now();
        let counts_at = |index| match &self.foreign {
            Some(known) => known.get(&index).copied().unwrap_or(now + FOREIGN_AFTER),
            None => now,
        };
        let foreign: BTreeMap<u32, Instant> =
            ports.map(|index| (index, counts_at(index))).collect();
        self.is_shared = foreign.values().any(|counts_at| *counts_at <= now);
        self.foreign = Some(foreign);
    }

    /// Reads the addresses of the container's end of a port. `None` if it has no usable ones yet.
    async fn read(&self, kernel: &Kernel, port: &Seen) -> Result<Option<Pin>, Error> {
        let Seen {
            below: Some(index),
            namespace: Some(namespace),
            ..
        } = *port
        else {
            return Ok(None);
        };
        let request = || {
            let mut request = kernel.handle.link().dump().match_ifindex(index);
            request
                .message_mut()
                .attributes
                .push(LinkAttribute::IfNetNsId(namespace));
            request.execute()
        };
        let mac = all("gateway interface", "read", request)
            .await?
            .first()
            .and_then(mac_of);
        let own = addresses(kernel, Some(namespace))
            .await?
            .remove(&index)
            .unwrap_or_default();
        let addresses = within(&self.subnets, &own);
        if addresses.is_empty() {
            return Ok(None);
        }
        Ok(mac.map(|mac| Pin { mac, addresses }))
    }

    /// Whether no older port has one of these addresses. The first pin wins, so that a container
    /// cannot claim the MAC or IP address of another.
    fn is_free(&self, pin: &Pin) -> bool {
        self.pins
            .values()
            .all(|other| other.mac != pin.mac && other.addresses.is_disjoint(&pin.addresses))
    }

    /// Returns the port with this name, if it is on the bridge. It has no addresses until it is
    /// pinned.
    pub(super) fn port(&self, host: &Observed, name: &str) -> Option<BridgePort> {
        let pin = self.pins.get(&host.seen.get(name)?.index);
        is_port(host, name).then(|| BridgePort {
            bridge: GATEWAY_BRIDGE.to_owned(),
            host_veth: name.to_owned(),
            addresses: pin.map(|pin| pin.addresses.clone()).unwrap_or_default(),
            pinned_mac: pin.map(|pin| pin.mac),
        })
    }

    pub(super) fn bridge(&self) -> GatewayBridge {
        GatewayBridge {
            subnets: self.subnets.clone(),
            is_shared: self.is_shared,
        }
    }
}

fn is_port(host: &Observed, name: &str) -> bool {
    host.actual
        .links
        .get(name)
        .is_some_and(|link| link.bridge.as_deref() == Some(GATEWAY_BRIDGE))
}

/// Keeps a port from the bridge's other isolated ports.
async fn isolate(kernel: &Kernel, host: &Observed, name: &str) {
    let flag = Flag::Isolated;
    if host.actual.links[name].flags.get(&flag) == Some(&false) {
        let change = Change::Set {
            link: name.to_owned(),
            flag,
            on: true,
        };
        if let Err(error) = apply::apply(kernel, &change).await {
            tracing::debug!(%error, "cannot isolate a port; its container may have exited");
        }
    }
}

/// Frames to the link-local group addresses skip the spoof check, so the bridge must not learn from
/// them.
async fn stop_link_local_learning(kernel: &Kernel, host: &Observed) {
    let flag = Flag::LinkLocalLearning;
    if let Some(bridge) = host.actual.links.get(GATEWAY_BRIDGE)
        && bridge.flags.get(&flag) == Some(&true)
    {
        let change = Change::Set {
            link: GATEWAY_BRIDGE.to_owned(),
            flag,
            on: false,
        };
        if let Err(error) = apply::apply(kernel, &change).await {
            tracing::warn!(
                %error,
                "containers can take each other's MAC addresses on {GATEWAY_BRIDGE}"
            );
        }
    }
}
