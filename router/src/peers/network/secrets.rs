//! Passes new cluster secrets to gossip, sleeve and the datapath selector, and reports who lacks them.

use std::time::Instant;

use weft_api::{Code, Finding};
use weft_gossip::{PeerName, PeerSecret, Psk};

use super::Network;
use super::doctor::list;
use crate::peers::datapath::Plaintext;

impl Network {
    /// Replaces the cluster secrets. Traffic continues with every peer that has one of them.
    pub(crate) fn set_psk(&mut self, psk: Psk, plaintext: Plaintext, now: Instant) {
        self.forwarding.set_psk(psk.clone(), plaintext, &self.mesh, now);
        self.mesh.set_psk(psk, now);
        for peer in self.mesh.records().map(|record| record.name).collect::<Vec<_>>() {
            self.record_changed(peer, now);
        }
    }

    /// Reports the progress of a key rotation; `None` unless this router has several secrets.
    pub(crate) fn rotation_line(&self) -> Option<Finding> {
        if !self.mesh.psk().is_rotating() {
            return None;
        }
        let peers = self.mesh.records().map(|record| record.name);
        let old: Vec<PeerName> =
            peers.filter(|peer| self.mesh.peer_secret(*peer) == Some(PeerSecret::Old)).collect();
        if old.is_empty() {
            return Some(Finding::warning(
                Code::Other,
                "secret",
                "the old secret is still accepted, but no peer needs it",
                "keep only the first line of the secret file, and run `systemctl reload weft`",
            ));
        }
        let mut names: Vec<String> = old.iter().map(|peer| self.nickname(*peer)).collect();
        names.sort();
        let text = format!("the old secret is still used by {}", list(&names));
        let advice = "add the new secret there, and run `systemctl reload weft`";
        Some(Finding::warning(Code::Other, "secret", text, advice).about(old))
    }
}
