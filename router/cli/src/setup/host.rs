//! The settings that a host has before a command: its config file, and the flags and the secret of
//! a router that was launched by hand.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use weft_api::{ErrorCode, Request, Response};
use weft_gossip::Keyring;
use weft_router::config::parse_keyring;

use super::files::{self, Installed};
use super::settings::Settings;
use crate::config_file::{self, ConfigFile, Reader};
use crate::{Context, error::CliError, launch::NONE, peer};

/// The text of a new config file, which explains the common settings and sets none.
const TEMPLATE: &str = include_str!("../../../../packages/weft.toml");

/// The config file of this host, as it was when the command began.
pub(super) struct Host {
    pub(super) path: PathBuf,
    pub(super) config: ConfigFile,
    /// The settings of `config` that a running router has from its flags or its environment.
    flags: Settings,
    /// The secret that it has from its environment.
    secret: Option<String>,
}

impl Host {
    /// Reads the given config file or the default one. It need not exist.
    pub(super) fn read(given: Option<&Path>) -> Result<Self, CliError> {
        let path = given.unwrap_or(Path::new(config_file::DEFAULT_PATH));
        let path = std::path::absolute(path).context("invalid path of the config file")?;
        let config = if path.exists() {
            ConfigFile::read(Some(&path), Reader::Client)?
        } else {
            ConfigFile::default()
        };
        Ok(Self {
            path,
            config,
            flags: Settings::default(),
            secret: None,
        })
    }

    /// Reads the config file for a command that changes the host. No other such command runs until
    /// it ends.
    pub(super) fn lock(given: Option<&Path>) -> Result<(Self, Installed), CliError> {
        if !nix::unistd::geteuid().is_root() {
            return Err(anyhow!("this command changes the host; run it as root").into());
        }
        let installed = Installed::open(Self::read(given)?.directory())?;
        // Another command may have changed the file before this one had the lock.
        Ok((Self::read(given)?, installed))
    }

    /// Whether the config file is the default one, that of the host's main router. A router with
    /// another config file gets no binaries, units or Docker plugin.
    pub(super) fn is_default(&self) -> bool {
        self.path == Path::new(config_file::DEFAULT_PATH)
    }

    /// Whether the settings of the router are known, from the config file or from the running
    /// router.
    pub(super) fn is_configured(&self) -> bool {
        self.secret.is_some()
            || self.setting("secret-file").is_some()
            || self.setting("cluster-id").is_some()
    }

    pub(super) fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    pub(super) fn setting(&self, key: &str) -> Option<&str> {
        self.config.get(key)?.first().map(String::as_str)
    }

    pub(super) fn default_secret_file(&self) -> PathBuf {
        self.directory().join("secret")
    }

    /// Returns the path of the secret file, which is [`NONE`] if encryption is off.
    pub(super) fn secret_file(&self) -> PathBuf {
        self.setting("secret-file")
            .map_or_else(|| self.default_secret_file(), PathBuf::from)
    }

    /// Returns where a secret goes, also if the host has none so far.
    pub(super) fn writable_secret_file(&self) -> PathBuf {
        let file = self.secret_file();
        if file == Path::new(NONE) {
            self.default_secret_file()
        } else {
            file
        }
    }

    /// Returns the content of the secret file; `None` if it does not exist yet.
    pub(super) fn keyring(&self) -> anyhow::Result<Option<Keyring>> {
        let path = self.secret_file();
        let text = match &self.secret {
            Some(secret) => Some(secret.clone()),
            None if path == Path::new(NONE) => Some(NONE.to_owned()),
            None => files::read(&path)?,
        };
        text.as_deref()
            .map(parse_keyring)
            .transpose()
            .with_context(|| format!("invalid secret file {}", path.display()))
    }

    /// Returns the text of the config file or of the template, with the flags of a running router.
    pub(super) fn text(&self) -> anyhow::Result<String> {
        let text = files::read(&self.path)?;
        self.flags.edit(text.as_deref().unwrap_or(TEMPLATE))
    }

    /// Returns the settings of the running router, however it was launched; or those of the config
    /// file.
    pub(super) fn running(context: &Context<'_>) -> Result<Self, CliError> {
        let config = context.config.as_deref();
        let launched = match context.client.call(&Request::Settings) {
            Ok(Response::Settings(launched)) => launched,
            Ok(_) => return Err(CliError::Unexpected),
            Err(error) if error.code == ErrorCode::NoRouter => return Self::read(config),
            Err(error) => return Err(error.into()),
        };

        let mut host = Self::read(Some(&launched.config))?;
        host.flags = Settings(launched.overrides).changes_to(&host.config);
        if host.setting("secret-file").is_none() && host.flags.get("secret-file").is_none() {
            host.secret = launched.secret.map(|secret| secret.0);
            if host.secret.is_none() && !peer::status(context)?.encryption {
                host.flags.set("secret-file", NONE.to_owned());
            }
        }
        host.config = ConfigFile::parse(&host.text()?, Reader::Client)
            .map_err(|(_, error)| anyhow!(error))?;
        Ok(host)
    }

    /// Fails if the router is *managed*: launched by `weft-kube` in the Kubernetes DaemonSet.
    pub(super) fn check_is_unmanaged(&self) -> anyhow::Result<()> {
        ensure!(
            self.setting("managed") != Some("true"),
            "the DaemonSet runs this router; change its variables or its Secret"
        );
        Ok(())
    }

    /// Writes the flags and the `WEFT_SECRET` of a router that was launched by hand to files. They
    /// are committed at once, because a rollback restarts the router from these files.
    pub(super) fn save_flags(&mut self, installed: &mut Installed) -> anyhow::Result<()> {
        let file = self.writable_secret_file();
        if let Some(secret) = &self.secret {
            installed.put(&file, secret.as_bytes(), 0o600)?;
            self.flags.set("secret-file", file.display().to_string());
        }
        if self.flags.iter().next().is_none() {
            return Ok(());
        }
        installed.put(&self.path, self.text()?.as_bytes(), 0o644)?;
        installed.commit()
    }
}
