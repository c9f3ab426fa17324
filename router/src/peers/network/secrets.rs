//! Passes new cluster secrets to gossip, sleeve and the datapath selector, and reports who lacks them.

use std::time::Instant;

use weft_api::{Code, Installation, Problem, Remedy};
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
    pub(crate) fn rotation_problem(&self) -> Option<Problem> {
        if !self.mesh.psk().is_rotating() {
            return None;
        }
        let peers = self.mesh.records().map(|record| record.name);
        let old: Vec<PeerName> =
            peers.filter(|peer| self.mesh.peer_secret(*peer) == Some(PeerSecret::Old)).collect();
        let place = self.secret_place();
        if old.is_empty() {
            let text = "the old secret is still accepted, but no peer needs it";
            let remedy = format!("keep only the first line of {place}, and then reload the router");
            let remedy = self.settings.host.reload(remedy);
            return Some(Problem::warning(Code::RotationUnfinished, &self.settings.nickname, text, remedy));
        }
        let mut names: Vec<String> = old.iter().map(|peer| self.nickname(*peer)).collect();
        names.sort();
        let text = format!("the old secret is still used by {}", list(&names));
        let remedy =
            Remedy::new(format!("add the new secret to {place} there, and then reload those routers"));
        let running = old.iter().filter(|peer| self.mesh.reaches(**peer));
        let remedy = running.fold(remedy, |remedy, peer| self.host(*peer).reload(remedy));
        Some(Problem::warning(Code::RotationUnfinished, names.join(", "), text, remedy).about(old))
    }

    /// Says where this installation keeps the cluster secret.
    pub(super) fn secret_place(&self) -> &'static str {
        match self.settings.host.installation {
            Installation::Service | Installation::Manual { .. } => "the secret file",
            Installation::DaemonSet { .. } => "the Secret weft",
        }
    }

    /// Reports that routers without a secret can join.
    pub(crate) fn no_secret_problem(&self) -> Option<Problem> {
        let psk = Some(self.mesh.psk()).filter(|psk| psk.is_open())?;
        let host = &self.settings.host;
        let remedy = match host.installation {
            _ if psk.is_rotating() => {
                "when every router has the secret, remove the line 'none' and reload the routers".to_owned()
            }
            Installation::DaemonSet { .. } => {
                format!(
                    "create a secret with `weft secret generate`, and store it in {}",
                    self.secret_place()
                )
            }
            Installation::Service | Installation::Manual { .. } => format!(
                "create a secret with `weft secret generate`, and give it to every router with {}",
                host.setting("secret-file")
            ),
        };
        let reason = without_secret(psk);
        let text = format!("{reason}: anyone who reaches the mesh port can join, and frames are unencrypted");
        Some(Problem::warning(Code::NoSecret, &host.nickname, text, remedy))
    }
}

/// Explains why routers without a secret can join, for use in warnings.
pub(crate) fn without_secret(psk: &Psk) -> &'static str {
    match psk.is_rotating() {
        true => "the list of secrets still contains the line 'none'",
        false => "no secret is set",
    }
}
