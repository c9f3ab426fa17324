//! Brings the attachments back into step with the kernel and with the owners of addresses: after a restart, when a container has
//! vanished, and when another peer owns its address.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use weft_fastpath::{MacAddr, StandingLink};
use weft_gossip::PeerName;

use super::{Containers, Output};
use crate::ipam::{self, Command};
use crate::node::addresses::Purpose;
use crate::node::attachments::{Attachment, LinkKey, Stage, Wiring};

/// How long the claim of a running container's address waits for the owner before it is repeated.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(30);

impl Containers {
    /// Compares the attachments with the container links that exist in the kernel. Removes attachments whose
    /// namespace is gone, and those that were only half made when the router crashed.
    pub(in crate::node) fn handle_links(&mut self, standing: &[StandingLink], now: Instant) {
        // Inside the container the interface is brought up last. Without a carrier the link was never completed.
        if self.unknown_links.is_none() {
            let is_unknown =
                |link: &&StandingLink| self.attachments.get(&LinkKey::from(&link.port)).is_none();
            let (unfinished, unknown): (Vec<_>, Vec<_>) =
                standing.iter().filter(is_unknown).partition(|link| self.has_state && !link.carrier);
            self.outputs.extend(unfinished.into_iter().map(|link| Output::Disconnect(link.port.clone())));
            self.unknown_links = Some(unknown.into_iter().map(|link| LinkKey::from(&link.port)).collect());
        }
        let stands = |a: &Attachment| {
            let is = |s: &&StandingLink| LinkKey::from(&s.port) == a.key;
            standing.iter().find(is).is_some_and(|s| a.stage == Stage::Wired || s.carrier)
        };
        let busy = |a: &&Attachment| self.attaching.values().any(|attaching| attaching.key == a.key);
        let settled = self.iter().filter(|a| !busy(a));
        let (finished, gone): (Vec<&Attachment>, Vec<&Attachment>) = settled.partition(|a| stands(a));
        let finished = finished.into_iter().filter(|a| a.stage == Stage::Begun).map(|a| a.key.clone());
        let (finished, gone): (Vec<_>, Vec<_>) =
            (finished.collect(), gone.into_iter().map(|a| a.key.clone()).collect());
        for key in finished {
            // The last run made this link, but did not record it as complete.
            if let Some(attachment) = self.attachments.get_mut(&key) {
                attachment.stage = Stage::Wired;
                self.outputs.push_back(Output::Changed);
            }
        }
        for key in gone {
            tracing::info!(id = key.id, ifname = key.ifname, "container is gone: its addresses are released");
            self.disconnect(&key);
        }
        // This comes last: a removed attachment may have held an address that one of these containers still uses.
        self.adopt_unknown_links(standing, now);
    }

    /// Takes over container links that existed at start without being in the journal: the state was lost, but the
    /// containers still run, so their addresses are claimed again. A link that appears later is not taken over,
    /// because it was just detached and will be removed.
    fn adopt_unknown_links(&mut self, standing: &[StandingLink], now: Instant) {
        for link in standing.iter().filter(|link| link.carrier) {
            let key = LinkKey::from(&link.port);
            if !self.unknown_links.as_mut().is_some_and(|unknown_links| unknown_links.remove(&key)) {
                continue;
            }
            let being_made = self.attaching.values().any(|attaching| attaching.key == key);
            let Some(address) = link.address.filter(|_| !being_made && self.attachments.get(&key).is_none())
            else {
                continue;
            };
            tracing::warn!(id = key.id, %address, "running container was not in the state: claiming its address");
            if !link.plain_lock {
                tracing::warn!(
                    id = key.id,
                    "it may have other addresses, so it has no lock until it is attached again"
                );
            }
            self.attachments.insert(Attachment {
                key: key.clone(),
                netns: String::new(),
                mac: MacAddr::from_ip(address),
                addresses: self.settings.with_length(&[address]),
                wiring: Wiring { default_route: true, locked: link.plain_lock },
                stage: Stage::Wired,
                conflicts: Vec::new(),
            });
            self.outputs.push_back(Output::Changed);
            self.reclaim(key, address, now);
        }
    }

    /// Claims the addresses of all containers again before any address is given out: the allocator's part of the
    /// state may be older than the journal, or belong to another range. Claiming an address that is ours already
    /// changes nothing.
    pub(super) fn reclaim_all(&mut self, now: Instant) {
        let held = self.connected().flat_map(|a| a.addresses.iter().map(|net| (a.key.clone(), net.addr())));
        for (key, address) in held.collect::<Vec<_>>() {
            self.reclaim(key, address, now);
        }
    }

    /// Claims the address of a running container, which the allocator may not know after a restart.
    fn reclaim(&mut self, key: LinkKey, address: Ipv4Addr, now: Instant) {
        let command = Command::Claim { id: key.allocation_id(), address };
        let purpose = Purpose::Reclaim(key, address);
        self.outputs.push_back(Output::Request(purpose, command, now + RECLAIM_TIMEOUT));
    }

    /// Handles the allocator's answer to [`Self::reclaim`].
    pub(in crate::node) fn reclaimed(
        &mut self,
        key: LinkKey,
        address: Ipv4Addr,
        result: Result<ipam::Reply, ipam::IpamError>,
        now: Instant,
    ) {
        match result {
            Ok(_) => {}
            Err(_) if self.attachments.get(&key).is_none() => {}
            Err(ipam::IpamError::Conflict { holder: ipam::Holder::Peer { name, .. }, .. }) => {
                self.conflict(&key.id, address, name);
            }
            Err(error) if error.is_transient() => self.reclaim(key, address, now),
            Err(error) => {
                tracing::warn!(id = key.id, %address, %error, "the address of a running container cannot be claimed")
            }
        }
    }

    /// Takes the port of a container down because another peer owns its address.
    pub(in crate::node) fn conflict(&mut self, id: &str, address: Ipv4Addr, owner: PeerName) {
        tracing::warn!(id, %address, %owner, "another peer owns this container's address: port taken down");
        for key in self.attachments.using(address) {
            if let Some(attachment) = self.attachments.get_mut(&key)
                && !attachment.conflicts.contains(&address)
            {
                attachment.conflicts.push(address);
            }
            self.outputs.push_back(Output::Changed);
        }
    }
}
