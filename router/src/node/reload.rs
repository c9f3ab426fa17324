//! Applies the settings that can change while the router runs.

use std::time::Instant;

use weft_api::Problem;
use weft_gossip::{Psk, Target};

use super::Node;
use crate::config::Config;
use crate::peers::datapath::Plaintext;

impl Node {
    /// Replaces the cluster secrets, and with them the addresses to which frames may be sent unencrypted.
    pub fn set_psk(&mut self, psk: Psk, plaintext: Plaintext, now: Instant) {
        self.local.containers.set_encrypted(!psk.is_open());
        self.peers.network.set_psk(psk, plaintext, now);
        self.last_input = Some(now);
    }

    /// Replaces the configured peers. Targets from `weft peer add` stay; with `resume`, all targets do.
    pub fn set_configured_peers(&mut self, peers: Vec<Target>, resume: bool, now: Instant) {
        let network = &mut self.peers.network;
        let given = peers.iter().map(ToString::to_string).collect();
        let before = std::mem::replace(&mut network.joining.launched_with, given);
        let mut dropped = network.mesh.targets();
        dropped.retain(|target| !resume && before.contains(&target.to_string()) && !peers.contains(target));
        network.mesh.forget_targets(&dropped, now);
        network.mesh.add_targets(peers, now);
        self.peers.addresses.peers_changed(&[].into(), &network.mesh, now);
        self.durability.change();
        self.last_input = Some(now);
    }

    /// Returns this host, for the commands of remedies.
    pub fn host(&self) -> &weft_api::Host {
        &self.local.settings.host
    }

    /// Sets the configuration that `weft report` shows, and the problem of the latest reload for `weft status`.
    pub fn show_config(&mut self, config: &Config, problem: Option<Problem>) {
        self.observed.configuration = config.describe();
        self.observed.reload_problem = problem;
    }
}
