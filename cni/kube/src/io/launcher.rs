//! Builds the router's command line from the saved settings.

use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use super::files::Files;

/// The settings of this pod's router, apart from the environment that it inherits.
pub(crate) struct Launcher {
    pub(crate) files: Files,
    /// The value of `WEFT_RANGE`.
    pub(crate) range: Option<String>,
    /// Whether `WEFT_IPV6_PREFIX` is set.
    pub(crate) has_ipv6_setting: bool,
}

impl Launcher {
    /// Returns `weft launch` with the settings that are saved now.
    pub(crate) fn command(&self) -> Result<Command> {
        let mut command = Command::new(weft_api::sibling_program("weft")?);
        command
            .args(["launch", "--managed", "--config"])
            .arg(self.files.settings_path());
        // The file has this node's peers and site. The variables, which are the cluster's, would
        // override them.
        command.env_remove("WEFT_PEERS").env_remove("WEFT_SITE");

        let range = match &self.range {
            Some(configured) => configured.clone(),
            None => self.files.range()?,
        };
        // The ID keeps two clusters from allocating the same addresses, so a router without IPAM
        // (the range `none`) needs none.
        let id = self.files.cluster_id()?;
        if !id.is_empty() && range != "none" {
            command.env("WEFT_CLUSTER_ID", id);
        }
        let prefix = self.files.ipv6_prefix()?;
        if !prefix.is_empty() && !self.has_ipv6_setting && range != "none" {
            command.env("WEFT_IPV6_PREFIX", prefix);
        }
        if !range.is_empty() {
            command.env("WEFT_RANGE", range);
        }
        Ok(command)
    }

    /// Fails if the router would refuse its settings or its state. This is safe while the router of
    /// the node's old pod still runs.
    pub(crate) fn check(&self) -> Result<()> {
        let status = self
            .command()?
            .arg("--check")
            .stdout(Stdio::null())
            .status()
            .context("cannot start the router")?;
        ensure!(
            status.success(),
            "this pod does not take over the node: correct the settings or the Secret weft, or \
             roll back"
        );
        Ok(())
    }
}
