//! Reloads the configuration on SIGHUP, and follows the Secret of a DaemonSet.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use weft_api::{ApiError, Code, LaunchSettings, Problem};
use weft_gossip::{Keyring, TransportKind};

use crate::config::{Config, ConfigError};
use crate::io::clock;
use crate::node::Node;
use crate::store::io::protection;

/// How often a router managed by `weft-kube` reads its secret file, which the kubelet replaces
/// without a signal.
pub(super) const SECRET_INTERVAL: Duration = Duration::from_secs(2);
/// How long a replaced Secret stays valid at most. A kubelet needs up to 90 s to deliver the new
/// one.
const OVERLAP: Duration = Duration::from_secs(180);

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
    /// The secret file among them.
    pub secret_file: Option<PathBuf>,
    /// Reads the keys in a secret file.
    pub read_secret: fn(&Path) -> Result<Keyring, ConfigError>,
    /// The answer to a client that asks for the settings. It is an error if the router runs with
    /// flags that no config file can express, such as a path that is not UTF-8.
    pub launch: Result<LaunchSettings, ApiError>,
    /// Reads the configuration again. If it fails, it must have changed nothing.
    pub read: Box<dyn FnMut() -> Result<Reloaded, ConfigError>>,
}

/// The configuration in force. It is kept when the router restarts within the same process, to bind
/// a port that was in use at first.
pub(super) struct Reloader {
    pub(super) config: Config,
    pub(super) source: ConfigSource,
    pub(super) problem: Option<Problem>,
    /// When the router stops accepting a Secret that was replaced in one step.
    overlap_end: Option<Instant>,
}

impl Reloader {
    pub(super) fn new(config: Config, source: ConfigSource) -> Self {
        Self {
            config,
            source,
            problem: None,
            overlap_end: None,
        }
    }

    /// Applies a changed secret file, and retires a replaced secret once no running peer needs it.
    pub(super) fn follow_secret(&mut self, node: &mut Node) {
        const SUBJECT: &str = "secret";
        let Some(path) = &self.source.secret_file else {
            return;
        };
        if !path.is_file() {
            return;
        }

        match (self.source.read_secret)(path) {
            Ok(keyring) => {
                self.problem.take_if(|problem| problem.subject == SUBJECT);
                self.set_secret(Some(keyring), node);
            }
            Err(error) => {
                let text = format!(
                    "the Secret weft is invalid, so this router keeps the previous one: {error}"
                );
                let remedy = "correct the Secret before a router restarts";
                self.problem = Some(Problem::error(
                    Code::ConfigNotApplied,
                    SUBJECT,
                    text,
                    remedy,
                ));
            }
        }

        let now = clock::now();
        if let Some(end) = self.overlap_end
            && (end <= now || !node.needs_previous_secret(now))
        {
            self.overlap_end = None;
            node.set_keyring(self.config.keyring(), now);
        }
        node.show_config(&self.config, self.problem.clone());
    }

    fn set_secret(&mut self, secret: Option<Keyring>, node: &mut Node) {
        if self.config.secret == secret {
            return;
        }
        let before = self.config.keyring();
        self.config.secret = secret;
        if let Err(error) = protection::record(&self.config) {
            tracing::error!(%error, "cannot record whether the next launch needs a secret");
        }

        let mut keyring = self.config.keyring();
        // The nodes get a new Secret at different times, so replacing the key outright would split
        // the cluster. Keep accepting the old key for up to `OVERLAP`.
        let is_replaced =
            keyring.previous.is_none() && before.keys().all(|key| key != keyring.current);
        if self.config.managed && is_replaced {
            self.overlap_end = Some(clock::now() + OVERLAP);
            keyring.previous = Some(before.current);
        } else {
            self.overlap_end = None;
        }
        node.set_keyring(keyring, clock::now());
    }

    /// Reads the configuration and applies it, unless it is invalid.
    pub(super) fn reload(&mut self, node: &mut Node) {
        self.problem = match (self.source.read)() {
            Ok(Reloaded {
                config,
                needs_restart,
            }) => {
                self.apply(config, node);
                tracing::info!("configuration reloaded on SIGHUP");
                if needs_restart.is_empty() {
                    None
                } else {
                    let settings = needs_restart.join(", ");
                    let text = format!("changed settings need a restart: {settings}");
                    let remedy = node.host().restart("restart the router");
                    Some(Problem::warning(
                        Code::ConfigNotApplied,
                        settings,
                        text,
                        remedy,
                    ))
                }
            }
            Err(error) => {
                // Every SIGHUP gets an answer, also while the problem lasts.
                tracing::error!(%error, "configuration not reloaded on SIGHUP");
                let text = format!("the reload failed and changed nothing: {error}");
                let remedy = node.host().reload("correct the file, and reload");
                Some(Problem::error(
                    Code::ConfigNotApplied,
                    "config",
                    text,
                    remedy,
                ))
            }
        };
        node.show_config(&self.config, self.problem.clone());
    }

    /// Takes the secret and the peers from a new configuration.
    fn apply(&mut self, new: Config, node: &mut Node) {
        self.set_secret(new.secret, node);

        let mut peers = new.peers;
        let config = &mut self.config;
        // QUIC targets wait for the restart that makes this router a gateway.
        peers.retain(|peer| config.gateway || peer.transport() == TransportKind::Tcp);
        if peers != config.peers {
            config.peers.clone_from(&peers);
            node.set_configured_peers(peers, clock::now());
        }
    }
}
