//! Reads the settings that a running router has from its command line and its environment.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::ArgAction;

use super::service::listener;
use super::settings::Settings;
use crate::config_file;

/// How a router was launched.
pub(super) struct Launched {
    pub(super) config: PathBuf,
    /// The settings that override its config file.
    pub(super) settings: Settings,
    /// The value of `WEFT_SECRET`.
    pub(super) secret: Option<String>,
}

/// Returns `None` if no router listens on the socket.
pub(super) fn launched(socket: &Path) -> Result<Option<Launched>> {
    let Some(pid) = listener("the router", socket)? else { return Ok(None) };
    let process = PathBuf::from(format!("/proc/{pid}"));
    let words = |name: &str| -> Result<Vec<String>> {
        let bytes = fs::read(process.join(name)).context("cannot read the settings of the running router")?;
        Ok(String::from_utf8_lossy(&bytes).split_terminator('\0').map(str::to_owned).collect())
    };
    let variables = words("environ")?;
    let environment: BTreeMap<&str, &str> =
        variables.iter().filter_map(|word| word.split_once('=')).collect();
    let arguments: Vec<OsString> = words("cmdline")?.into_iter().map(OsString::from).collect();
    let matches = crate::command().try_get_matches_from(arguments)?;
    let mut settings = Settings::default();
    for (key, arg) in config_file::keys() {
        let value = arg.get_env().and_then(|name| environment.get(name.to_str()?));
        let Some(value) = value.filter(|value| !value.is_empty()) else { continue };
        if matches!(arg.get_action(), ArgAction::SetTrue) {
            settings.set(&key, ["true", "1", "yes", "on"].contains(value).to_string());
        } else {
            let is_separator = |c| arg.get_value_delimiter() == Some(c);
            settings.set_list(&key, value.split(is_separator).map(str::to_owned).collect());
        }
    }
    settings.take_from(&matches, &[clap::parser::ValueSource::CommandLine])?;
    let directory = fs::read_link(process.join("cwd"))?;
    settings.resolve_paths(&directory);
    let config = matches
        .get_one::<PathBuf>("config")
        .cloned()
        .or_else(|| environment.get("WEFT_CONFIG").map(PathBuf::from));
    Ok(Some(Launched {
        config: directory.join(config.unwrap_or_else(|| config_file::DEFAULT_PATH.into())),
        settings,
        secret: environment.get("WEFT_SECRET").map(ToString::to_string),
    }))
}
