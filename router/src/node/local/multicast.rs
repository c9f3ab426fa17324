//! Follows and announces the multicast groups of this host, once the cluster has a second site.

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Instant;

use weft_gossip::PeerName;

use super::LocalHost;
use crate::node::{Node, Output};
use crate::peers::entries::MulticastGroups;
use crate::peers::network::Network;

impl LocalHost {
    /// Sends the snooper the local receivers: first when a router of another site appears, and then
    /// whenever this router is among those that have `changed`.
    pub(super) fn update_receivers(
        &mut self,
        changed: &BTreeSet<PeerName>,
        network: &Network,
        outputs: &mut VecDeque<Output>,
    ) {
        let is_due = if self.is_snooping {
            changed.contains(&self.settings.me)
        } else {
            !changed.is_empty()
                && network
                    .mesh
                    .records()
                    .any(|record| record.site != self.settings.site)
        };
        if is_due {
            self.is_snooping = true;
            outputs.push_back(Output::Snoop(self.containers.receivers()));
        }
    }
}

impl Node {
    /// Announces the multicast groups that this host wants from other sites. `None` means all.
    pub fn handle_groups(&mut self, groups: Option<BTreeSet<IpAddr>>, now: Instant) {
        let mesh = &mut self.peers.network.mesh;
        let wanted_all = !mesh.own_record().entries.contains::<MulticastGroups>(&());
        match groups {
            Some(_) if wanted_all => tracing::info!("announcing the multicast groups of this host"),
            None if !wanted_all => tracing::info!("asking other sites for all multicast groups"),
            _ => {}
        }
        mesh.set(&(), groups.map(MulticastGroups).as_ref(), now);
        self.last_input = Some(now);
    }
}
