//! Announces MAC addresses to containers, by gratuitous ARP.
//!
//! While policies are enforced, a container's packets are dropped until it has a *permit* (see
//! `policy/permits.rs`). `granted` below are the nftables changes that have just added permits.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, AsRawFd};

use nix::sys::socket::{self, MsgFlags, SockFlag, SockType};
use weft_nftables::TableChange;

use super::Fastpath;
use crate::MacAddr;
use crate::firewall::host_rules::HostRules;
use crate::io::sys;
use crate::link::desired::Desired;
use crate::policy::{gateway, permits};
use crate::vip::frames::Message;

/// Sends gratuitous ARP for the bridge's IP addresses after its MAC address has changed. Otherwise
/// containers would use the old MAC address for half a minute. Link-local addresses are announced
/// only to local containers, because every host uses the same ones.
pub(super) fn announce_bridge(desired: &Desired) {
    for address in &desired.addresses {
        let IpAddr::V4(address) = address.addr() else {
            continue;
        };
        let interfaces = if address.is_link_local() {
            desired
                .ports
                .keys()
                .map(|port| desired.bridge.host_veth(port))
                .collect()
        } else {
            vec![desired.bridge.to_string()]
        };
        if let Err(error) = announce(desired.mac, address, &interfaces) {
            tracing::warn!(%address, %error, "cannot send gratuitous ARP for the bridge");
        }
    }
}

impl Fastpath {
    /// Corrects the ARP or NDP caches of the containers in `desired`: `address` belongs to `mac`.
    pub fn announce_neighbour(&self, desired: &Desired, address: IpAddr, mac: MacAddr) {
        let host_veths: Vec<String> = desired
            .ports
            .keys()
            .map(|port| self.bridge.host_veth(port))
            .collect();
        if let Err(error) = announce(mac, address, &host_veths) {
            tracing::warn!(%address, %error, "cannot send gratuitous ARP to the containers");
        }
    }

    /// Announces the host's address on Docker's gateway bridge to the containers that the `granted`
    /// changes admit there. Their first packets may still be queued for ARP resolution of that
    /// address.
    pub fn announce_gateway(granted: &[TableChange], rules: &HostRules) {
        let opened = rules
            .gateway_checks
            .iter()
            .filter(|(_, check)| gateway::opens(granted, &check.addresses));
        let ports: Vec<String> = opened.map(|(port, _)| port.clone()).collect();
        if ports.is_empty() {
            return;
        }
        for subnet in &rules.gateway_bridge.subnets {
            let IpAddr::V4(address) = subnet.addr() else {
                continue;
            };
            let Some(mac) = host_mac(address) else {
                continue;
            };
            if let Err(error) = announce(mac, address, &ports) {
                tracing::debug!(
                    %address,
                    %error,
                    "cannot announce the gateway; the containers will ask again"
                );
            }
        }
    }

    /// Answers the ARP requests that containers sent before the `granted` changes gave them
    /// permits, so that their first packets need not wait for the next request. `container` looks
    /// up the MAC address of a container.
    pub fn answer_dropped_arp(
        &self,
        granted: &[TableChange],
        container: impl Fn(IpAddr) -> Option<MacAddr>,
    ) {
        for (port, target) in self.firewall.dropped_arp_requests() {
            let IpAddr::V4(address) = target else {
                continue;
            };
            if !permits::opens(granted, &port) {
                continue;
            }
            let Some(mac) = container(target).or_else(|| host_mac(address)) else {
                continue;
            };
            if let Err(error) = announce(mac, address, &[port]) {
                tracing::debug!(
                    %address,
                    %error,
                    "cannot answer an ARP request; the container will repeat it"
                );
            }
        }
    }
}

/// Returns the MAC address of this host's interface with an IP address, such as a container's
/// gateway.
fn host_mac(address: Ipv4Addr) -> Option<MacAddr> {
    let all: Vec<_> = nix::ifaddrs::getifaddrs()
        .ok()?
        .filter_map(|one| Some((one.address?, one.interface_name)))
        .collect();
    let (_, name) = all
        .iter()
        .find(|(own, _)| own.as_sockaddr_in().is_some_and(|own| own.ip() == address))?;
    let mut of_interface = all.iter().filter(|(_, other)| other == name);
    of_interface
        .find_map(|(own, _)| own.as_link_addr()?.addr())
        .map(MacAddr::new)
}

/// Sends a gratuitous ARP or a neighbour advertisement on each of the `interfaces` that exists.
fn announce(mac: MacAddr, address: impl Into<IpAddr>, interfaces: &[String]) -> io::Result<()> {
    let socket = socket::socket(
        socket::AddressFamily::Packet,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        None,
    )?;
    let frame = Message::Announcement.frame(address.into(), mac, None);
    for name in interfaces {
        let Ok(index) = sys::index(socket.as_fd(), name) else {
            continue;
        };
        // With protocol 0, the socket sends but receives nothing.
        sys::bind_packet(socket.as_fd(), index, 0)?;
        // Ignore send errors: a container whose link is down needs no announcement.
        let _ = socket::send(socket.as_raw_fd(), &frame, MsgFlags::MSG_DONTWAIT);
    }
    Ok(())
}
