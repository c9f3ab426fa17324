//! What the kernel must have for the containers of this host: links, addresses and firewall rules.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net};
use weft_fastpath::lan::Lan;
use weft_fastpath::nat::{Nat, NatTarget};
use weft_fastpath::{
    ContainerPort, Desired, HostRules, LocalPorts, Lock, Masquerade, OtherInterfaces, Sleeve,
};

use super::Containers;
use crate::node::attachments::Attachment;

/// The address of the name server, which every host has.
pub(super) const NAME_SERVER: Ipv4Net = Ipv4Net::new_assert(weft_api::DNS_ADDRESS, 32);

impl Containers {
    /// Returns the desired bridge with its ports and addresses.
    pub(in crate::node) fn desired_links(&self) -> Desired {
        let kernel = &self.settings.kernel;
        let exposed = self.settings.with_ipv6(&self.host.exposed).into_iter();
        Desired {
            addresses: exposed.chain(kernel.dns.then_some(NAME_SERVER.into())).collect(),
            ranges: self.settings.with_ipv6(self.settings.range.as_slice()).into_iter().collect(),
            sleeve: kernel.sleeve.then_some(Sleeve { offloads: kernel.offloads }),
            ports: self.iter().filter_map(|a| Some((a.key.port()?, self.port(a)))).collect(),
            ..Desired::new(kernel.bridge.clone(), self.settings.bridge_mac(), kernel.mtu)
        }
    }

    fn port(&self, attachment: &Attachment) -> ContainerPort {
        let pod = attachment.pod.as_ref();
        ContainerPort {
            mtu: pod.and_then(|pod| pod.mtu).unwrap_or(self.settings.kernel.mtu),
            up: attachment.conflicts.is_empty(),
            hairpin: pod.is_none_or(|pod| pod.hairpin),
        }
    }

    /// Returns the firewall rules for this host.
    pub(in crate::node) fn firewall(&self, others: &OtherInterfaces, lan: Lan) -> HostRules {
        let settings = &self.settings;
        let locks = self.iter().filter(|attachment| attachment.locked).filter_map(|attachment| {
            let lock = Lock { mac: attachment.mac, addresses: self.all_addresses(attachment) };
            Some((settings.host_end(&attachment.key)?, lock))
        });
        let unlocked = self.iter().filter(|attachment| !attachment.locked);
        let addresses = self.connected().flat_map(|attachment| &attachment.addresses);
        let exposed = &self.host.exposed;
        let name_server = settings.kernel.dns.then_some(&NAME_SERVER);
        let (masquerade, masquerade6) = self.masquerades();
        HostRules {
            other_entrances: others.entrances.clone(),
            other_addresses: others.addresses(),
            masquerade,
            masquerade6,
            nat: self.nat(),
            lan,
            local_ports: Some(LocalPorts {
                name_server: name_server.map(Ipv4Net::addr),
                ..LocalPorts::default()
            }),
            locks: locks.collect(),
            unlocked: unlocked.filter_map(|a| Some((settings.host_end(&a.key)?, a.mac))).collect(),
            local_addresses: addresses.chain(exposed).chain(name_server).map(Ipv4Net::addr).collect(),
            forward: true,
            forward6: settings.ipv6.is_some(),
        }
    }

    /// Returns the address translation of IPv4 and of IPv6.
    fn masquerades(&self) -> (Option<Masquerade>, Option<Masquerade>) {
        let exposed = self.host.exposed.first();
        // With a secret, this host's connections to pods are always masqueraded, or their answers would travel in clear.
        let guards_answers = exposed.is_some() && !self.settings.psk.is_open();
        if !self.host.outward && !guards_answers {
            return (None, None);
        }
        let masquerade = |range: IpNet| {
            let here = self.connected().flat_map(|attachment| self.all_addresses(attachment));
            let pods = self.connected().filter(|attachment| attachment.pod.is_some());
            let networks =
                pods.flat_map(|pod| &pod.addresses).filter(|net| self.host.address_in(**net).is_some());
            let networks = networks.flat_map(|net| self.settings.with_ipv6(&[*net]));
            let is_earlier =
                |net: &IpNet| net.addr().is_ipv4() == range.addr().is_ipv4() && !range.contains(&net.addr());
            Masquerade {
                range,
                earlier: networks.filter(is_earlier).map(|net| net.trunc()).collect(),
                outward: self.host.outward,
                here: here.filter(|address| range.contains(address)).collect(),
            }
        };
        let range = self.settings.range.or(exposed.map(Ipv4Net::trunc));
        let range6 = range.and_then(|range| self.settings.ipv6?.of(range));
        (range.map(IpNet::V4).map(masquerade), range6.map(IpNet::V6).map(masquerade))
    }

    fn nat(&self) -> Nat {
        let containers = self.connected().filter_map(|attachment| {
            let ports = attachment.ports().to_vec();
            let target = NatTarget { addresses: self.all_addresses(attachment), ports };
            Some((self.settings.host_end(&attachment.key)?, target))
        });
        Nat { reserved: self.settings.kernel.reserved.clone(), containers: containers.collect() }
    }

    /// Returns the addresses of a container, of both kinds.
    pub(in crate::node) fn all_addresses(&self, attachment: &Attachment) -> BTreeSet<IpAddr> {
        self.settings.with_ipv6(&attachment.addresses).iter().map(IpNet::addr).collect()
    }
}
