//! Applies the settings that can change while the router runs.

use std::time::Instant;

use weft_api::Problem;
use weft_gossip::{Keyring, Psk, Target};

use super::Node;
use crate::config::Config;
use crate::peers::Electorate;

impl Node {
    /// Replaces the cluster's keys. Traffic continues with every peer that one of them admits.
    pub(crate) fn set_keyring(&mut self, keyring: Keyring, now: Instant) {
        self.peers.network.mesh.set_keyring(keyring, now);
        self.last_input = Some(now);
    }

    /// Returns the pre-shared keys with which the data plane starts.
    pub fn psk(&self) -> &Psk {
        self.peers.network.mesh.psk()
    }

    /// Whether a replaced secret must stay valid: a reachable peer still lacks the new one, or this
    /// router is cut off from the majority, and may lack cluster entries that the old one signed.
    pub(crate) fn needs_previous_secret(&self, now: Instant) -> bool {
        let network = &self.peers.network;
        if !Electorate::new(&network.mesh, None).is_majority_reachable() {
            return true;
        }
        let lagging = network.peers_with_previous_key(now);
        lagging.iter().any(|peer| network.mesh.reaches(peer.name))
    }

    /// Replaces the configured peers. Targets from `weft peer add` stay.
    pub(crate) fn set_configured_peers(&mut self, peers: Vec<Target>, now: Instant) {
        let network = &mut self.peers.network;
        let mut dropped = std::mem::replace(&mut network.joining.configured, peers.clone());
        dropped.retain(|target| !peers.contains(target) && !network.joining.added.contains(target));
        network.mesh.forget_targets(&dropped, now);
        network.mesh.add_targets(peers, now);

        // No record has changed, but the targets count towards the quorum that founds a cluster.
        self.peers
            .addresses
            .peers_changed(&[].into(), &network.mesh, now);
        self.reporter.inputs_changed(now);
        self.durability.change();
        self.last_input = Some(now);
    }

    /// Returns this host, for the commands of remedies.
    pub fn host(&self) -> &weft_api::Host {
        &self.local.settings.host
    }

    /// Sets the configuration that `weft report` shows, and the problem of the latest reload for
    /// `weft status`.
    pub(crate) fn show_config(&mut self, config: &Config, problem: Option<Problem>) {
        self.observed.configuration = config.describe();
        self.observed.reload_problem = problem;
    }
}
