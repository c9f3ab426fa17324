//! Reloads the configuration on SIGHUP.

use std::path::PathBuf;

use weft_api::{Code, Problem};
use weft_gossip::TransportKind;

use super::settings::{plaintext, psk};
use crate::config::{Config, ConfigError};
use crate::io::clock;
use crate::node::Node;
use crate::store::io::protection;

/// A valid configuration that was read while the router runs.
#[derive(Debug)]
pub struct Reloaded {
    /// The new configuration. The router takes its secret and its peers.
    pub config: Config,
    /// The settings that have changed since the launch, and that only a restart applies.
    pub needs_restart: Vec<String>,
}

/// Where the configuration comes from.
pub struct ConfigSource {
    /// The files that `read` opens. The router keeps the capabilities that it needs for them.
    pub files: Vec<PathBuf>,
    /// Reads the configuration again. If it fails, it must have changed nothing.
    pub read: Box<dyn FnMut() -> Result<Reloaded, ConfigError>>,
}

/// The configuration in force. It outlives the restart that follows a freed port.
pub(super) struct Reloader {
    pub(super) config: Config,
    pub(super) source: ConfigSource,
    pub(super) problem: Option<Problem>,
}

impl Reloader {
    /// Reads the configuration and applies it, unless it is invalid.
    pub(super) fn reload(&mut self, node: &mut Node) {
        self.problem = match (self.source.read)() {
            Ok(Reloaded { config, needs_restart }) => {
                self.apply(config, node);
                tracing::info!("configuration reloaded on SIGHUP");
                (!needs_restart.is_empty()).then(|| {
                    let settings = needs_restart.join(", ");
                    let text = format!("changed settings need a restart: {settings}");
                    tracing::warn!("{text}");
                    Problem::warning(
                        Code::ConfigNotApplied,
                        settings,
                        text,
                        node.host().restart("restart the router"),
                    )
                })
            }
            Err(error) => {
                let text = format!("the reload failed and changed nothing: {error}");
                tracing::error!("{text}");
                let remedy = node.host().reload("correct the file, and reload");
                Some(Problem::error(Code::ConfigNotApplied, "config", text, remedy))
            }
        };
        node.show_config(&self.config, self.problem.clone());
    }

    fn apply(&mut self, Config { secret, mut peers, .. }: Config, node: &mut Node) {
        let config = &mut self.config;
        if secret != config.secret {
            config.secret = secret;
            if let Err(error) = protection::record(config) {
                tracing::error!(%error, "cannot record whether the next launch needs a secret");
            }
            node.set_psk(psk(config), plaintext(config), clock::now());
        }
        // QUIC targets wait for the restart that makes this router a gateway.
        peers.retain(|peer| config.gateway || peer.transport() == TransportKind::Tcp);
        if peers != config.peers {
            config.peers.clone_from(&peers);
            node.set_configured_peers(peers, config.resume, clock::now());
        }
    }
}
