//! Native routing: a model of the nftables rules of `fastpath/src/native.rs`, with the sets that
//! the router wants.

use std::net::Ipv4Addr;

use weft_fastpath::{MacAddr, Nic, ProbeEvent, UplinkPort};

use super::World;
use super::events::HostId;
use super::frame::{self, Message};
use super::host::{Effect, Host, QUEUE};
use super::kernel::Port;
use super::paths::Traffic;

/// A packet from one NIC to another.
#[derive(Clone, Debug)]
pub(super) enum Packet {
    /// An IPv4 packet of a container, in the frame that the receiver restores.
    Frame(Vec<u8>),
    /// A probe of the host that has this VXLAN device, with its size in bytes.
    Probe {
        device: MacAddr,
        size: usize,
        is_reflected: bool,
    },
}

impl Host {
    fn nic_mac(&self) -> MacAddr {
        let [a, b, c, d, e, ..] = self.name.as_u64().to_be_bytes();
        MacAddr::new([0x52, a, b, c, d, e])
    }

    /// The NIC that the reconciler reports while the rules are in place.
    pub(super) fn nic(&self) -> Option<Nic> {
        let subnet = "10.99.0.0/16".parse().expect("this is a network");
        self.kernel.native.as_ref().map(|_| Nic {
            mac: self.nic_mac(),
            subnets: [subnet].into(),
        })
    }

    /// Writes the rules, which need the VXLAN device.
    pub(super) fn write_native(&mut self) {
        let wanted = self
            .router
            .as_ref()
            .and_then(|router| router.desired.native());
        self.kernel.native = wanted.filter(|_| self.launch.fastpath && self.launch.has_vxlan);
    }

    /// The NIC to which the chain `leave` redirects a frame that has reached the VXLAN device.
    pub(super) fn native_hop(&self, frame: &[u8]) -> Option<MacAddr> {
        let rules = self.kernel.native.as_ref()?;
        Message::parse(frame).filter(|message| !message.is_ipv6)?;
        let (to, _) = frame::addresses(frame)?;
        let [_, _, address @ ..] = to.octets();
        rules.next.get(&(Ipv4Addr::from(address), to)).copied()
    }

    pub(super) fn probe_natively(&mut self, device: MacAddr, size: usize) {
        let rules = self.kernel.native.as_ref();
        if let Some(hop) =
            rules.and_then(|rules| rules.next.get(&(rules.range.broadcast(), device)))
        {
            self.effects.push_back(Effect::Native(
                *hop,
                Packet::Probe {
                    device,
                    size,
                    is_reflected: false,
                },
            ));
        }
    }

    /// The chain `arrive`.
    fn take_native(&mut self, from: MacAddr, packet: Packet) {
        if !self
            .kernel
            .native
            .as_ref()
            .is_some_and(|rules| rules.neighbours.contains(&from))
        {
            return;
        }
        match packet {
            Packet::Frame(frame) => self.forward(Port::Uplink(UplinkPort::Sleeve), &frame),
            Packet::Probe {
                device,
                size,
                is_reflected: false,
            } => {
                self.effects.push_back(Effect::Native(
                    from,
                    Packet::Probe {
                        device,
                        size,
                        is_reflected: true,
                    },
                ));
            }
            Packet::Probe { device, .. } => self.later(QUEUE, move |host| {
                host.control(|node, time| node.handle_probe(ProbeEvent::Reflected(device), time));
            }),
        }
    }
}

impl World {
    /// Whether both hosts and the path between them allow native routing.
    pub(super) fn can_route_natively(&self, from: HostId, to: HostId) -> bool {
        let allows = |host: HostId| {
            let launch = &self.hosts[host].launch;
            let has_fastpath = launch.fastpath && launch.has_vxlan && launch.allows_clear_text();
            launch.features.native_routing && has_fastpath && !launch.ipv6
        };
        let passes = [Traffic::Vxlan, Traffic::Native]
            .map(|traffic| self.network.paths.passes(from, to, traffic));
        allows(from) && allows(to) && passes == [true; 2] && !self.sites.are_apart(from, to)
    }

    pub(super) fn send_native(&mut self, from: HostId, nic: MacAddr, packet: Packet) {
        let size = match &packet {
            Packet::Frame(frame) => {
                self.check_clear_text(from, frame);
                self.traffic.native += 1;
                frame.len() - 14
            }
            Packet::Probe { size, .. } => *size,
        };
        let Some(to) = self.hosts.iter().position(|host| host.nic_mac() == nic) else {
            return;
        };
        if self.sites.are_apart(from, to) {
            return self.check(Err(format!(
                "host{from} routes natively to host{to} in another site"
            )));
        }
        let source = self.hosts[from].nic_mac();
        self.network
            .send_packet((from, to), Traffic::Native, size, move |world| {
                world.packets += 1;
                world.host(to).take_native(source, packet);
                world.settle(to);
            });
    }
}
