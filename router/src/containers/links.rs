//! Compares the attachments with the container links in the kernel. Where they differ, the kernel
//! is right: the state file may have been lost, or restored from an older copy, while the
//! containers kept running.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use ipnet::Ipv4Net;
use weft_fastpath::{AttachedLink, MacAddr};
use weft_gossip::Stage;
use weft_ipam::arbiter::Timestamp;

use super::Containers;
use super::attachments::{Attachment, LinkKey};
use super::host::EXPOSE_ID;
use crate::peers::addresses::Addresses;

/// What a router finds in the kernel when it starts.
#[derive(Clone, Debug, Default)]
pub struct KernelFindings {
    /// The container links of the bridge.
    pub links: Vec<AttachedLink>,
    /// The names of all interfaces. They include the container links whose alias was removed.
    pub interfaces: BTreeSet<String>,
    /// The addresses of the host itself on the bridge.
    pub exposed: Vec<Ipv4Net>,
    /// Whether the firewall accepts new connections at those addresses.
    pub is_open: bool,
    /// Whether it gives containers external access.
    pub is_outward: bool,
    /// The MAC address of the bridge, which the last router on this host has derived from its name.
    pub bridge_mac: Option<MacAddr>,
}

impl Containers {
    /// Corrects the saved attachments and bridge addresses with what the kernel has. This must
    /// precede the first gossip, or our record would claim addresses that are no longer in use.
    pub(crate) fn adopt_kernel(
        &mut self,
        found: &KernelFindings,
        addresses: &mut Addresses,
        now: Instant,
    ) {
        let linked: BTreeSet<LinkKey> =
            found.links.iter().map(|link| (&link.port).into()).collect();
        let settings = Arc::clone(&self.settings);
        let is_gone = |attachment: &Attachment| {
            let has_veth = attachment
                .key
                .host_veth(&settings)
                .is_some_and(|name| found.interfaces.contains(&name));
            !has_veth && !linked.contains(&attachment.key)
        };
        self.detach(is_gone, addresses, now);

        // A bridge without addresses proves nothing, because a reboot leaves none.
        if !found.exposed.is_empty() {
            // Only the kernel remembers `weft expose` after a loss of state.
            if self.host.exposed.is_empty() && (found.is_open || found.is_outward) {
                self.host.outward = true;
                self.host.is_hidden |= !found.is_open;
            }
            let stale = self
                .host
                .exposed
                .extract_if(.., |net| !found.exposed.contains(net));
            for net in stale {
                addresses.release(EXPOSE_ID, Some(net.addr()), now);
            }
            // A single address within the network of another is the SNAT address.
            let is_snat = |net: &Ipv4Net| {
                let mut others = found.exposed.iter().filter(|other| *other != net);
                net.prefix_len() == 32 && others.any(|other| other.contains(net))
            };
            let missing = found
                .exposed
                .iter()
                .filter(|net| !self.host.exposed.contains(net) && !is_snat(net));
            self.host.exposed.extend(missing.collect::<Vec<_>>());
            self.host.adopt(addresses, now);
            self.unconfirmed
                .retain(|address| !self.host.has((*address).into()));
        }
        self.adopt_links(&found.links, addresses, now);
    }

    /// Handles the reconciler's list of container links.
    ///
    /// Removes attachments whose namespace is gone, and those left incomplete by a crash. An
    /// incomplete link has no carrier, because the interface in the container is brought up last.
    /// After a loss of state, which shows as a `stage` without the cluster's entries, such a link
    /// may belong to a running container, so it stays.
    pub(crate) fn handle_links(
        &mut self,
        links: &[AttachedLink],
        stage: Stage,
        addresses: &mut Addresses,
        now: Instant,
    ) {
        // Adopt unknown links only at startup. An unknown link seen later was just detached and is
        // awaiting removal.
        if !self.has_seen_links {
            self.has_seen_links = true;
            self.adopt_links(links, addresses, now);
            for link in links {
                let is_known = self.attachments.contains_key(&LinkKey::from(&link.port));
                if !is_known && !link.carrier && stage.has_entries() {
                    self.changes.gone_links.push(link.port.clone());
                }
            }
        }

        let in_kernel: BTreeMap<LinkKey, &AttachedLink> = links
            .iter()
            .map(|link| ((&link.port).into(), link))
            .collect();
        let mut gone = BTreeSet::new();
        for attachment in self.attachments.values_mut() {
            // The list may be older than the link of an attach in progress.
            let mut connecting = self.connecting.values();
            if connecting.any(|(key, _)| *key == attachment.key) {
                continue;
            }
            let link = in_kernel.get(&attachment.key);
            if link.is_none_or(|link| !attachment.is_connected && !link.carrier) {
                gone.insert(attachment.key.clone());
            } else if !attachment.is_connected {
                Arc::make_mut(attachment).is_connected = true;
                self.changes.any = true;
            }
        }
        self.detach(|attachment| gone.contains(&attachment.key), addresses, now);
    }

    /// Adopts the links of running containers that the state does not describe.
    fn adopt_links(&mut self, links: &[AttachedLink], addresses: &mut Addresses, now: Instant) {
        for link in links {
            let key = LinkKey::from(&link.port);
            if self.is_connecting(&key) {
                continue;
            }
            let saved = self.attachments.get(&key);
            if saved.is_some_and(|saved| saved.is_replaced_by(link)) {
                tracing::warn!(
                    id = key.id,
                    "the saved state describes an earlier container with this id"
                );
                self.forget(&key, addresses, now);
            }
            // A host veth that is down belongs to a container that was disconnected as a duplicate.
            if !self.attachments.contains_key(&key) && (link.carrier || !link.up) {
                self.adopt(key, link, addresses, now);
            }
        }
    }

    /// Rebuilds an attachment from its host veth. The MAC address is a guess, and the names are
    /// missing, until `recovery.rs` restores them.
    fn adopt(
        &mut self,
        key: LinkKey,
        link: &AttachedLink,
        addresses: &mut Addresses,
        now: Instant,
    ) {
        let Some(address) = link.address else { return };
        tracing::warn!(
            id = key.id,
            %address,
            "running container is missing from the saved state; claiming its address"
        );
        if !link.plain_spoof_check {
            tracing::warn!(
                id = key.id,
                "the container may have other addresses, so anti-spoofing is off until it is \
                 attached again"
            );
        }

        addresses.adopt(&key.allocation_id(), address, now);
        let attachment = Attachment {
            key: key.clone(),
            mac: MacAddr::from_ip(address),
            addresses: self.settings.with_length(&[address]),
            since: link.leased_at.map_or(self.clock.at(now), Timestamp),
            default_route: true,
            spoof_check: link.plain_spoof_check,
            is_connected: true,
            ..Attachment::default()
        };
        let has_yielded = !link.up;
        self.host
            .listed
            .insert(address, attachment.lease(has_yielded));
        self.attachments.insert(key, Arc::new(attachment));
        self.changes.any = true;
    }
}
