//! Reads the settings again when the router gets SIGHUP, and describes them to clients.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use weft_api::{LaunchSettings, Sensitive};
use weft_program::log::Log;
use weft_router::daemon::Reloaded;
use weft_router::store::io::protection;

use crate::config_file::{self, ConfigFile, DEFAULT_PATH, Reader};
use crate::error::CliError;
use crate::setup::Settings;

/// The settings that a reload applies.
pub(crate) const RELOADABLE: [&str; 3] = ["log", "peers", "secret-file"];

/// The command line of a router, and the settings with which it started.
pub(crate) struct Invocation {
    pub(crate) arguments: Vec<OsString>,
    pub(crate) config_path: Option<std::path::PathBuf>,
    pub(crate) file: ConfigFile,
}

impl Invocation {
    /// Returns what a client cannot read from the config file.
    pub(super) fn settings(&self, secret: Option<String>) -> anyhow::Result<LaunchSettings> {
        let config = self
            .config_path
            .as_deref()
            .unwrap_or(Path::new(DEFAULT_PATH));
        Ok(LaunchSettings {
            config: std::path::absolute(config)?,
            overrides: Settings::given(&self.arguments)?.0,
            secret: secret.map(Sensitive),
        })
    }

    /// Validates all settings, and only then applies the log filter. The router applies the other
    /// reloadable settings from the result. `secret` is the value of `WEFT_SECRET`.
    pub(super) fn reload(&self, secret: Option<String>, log: &Log) -> Result<Reloaded, CliError> {
        check_rereadable(self.config_path.as_deref())?;
        let file = ConfigFile::read(self.config_path.as_deref(), Reader::Router)?;
        let (flags, socket) = super::flags_of(&self.arguments, &file)?;
        check_rereadable(flags.secret_file.as_deref())?;
        let filter = flags.logging.log.clone();
        let config = super::config(flags, socket, secret)?;
        // A router that has had a secret must not lose it merely because the setting is missing.
        protection::check(&config)?;

        let before = self.values(&self.file)?;
        let mut needs_restart = Vec::new();
        for (name, value) in self.values(&file)? {
            let is_same = |before: &Vec<String>| config_file::is_same(&name, before, &value);
            if !RELOADABLE.contains(&name.as_str()) && !before.get(&name).is_some_and(is_same) {
                needs_restart.push(name);
            }
        }
        log.set_filter(filter);
        Ok(Reloaded {
            config,
            needs_restart,
        })
    }

    /// Returns the value of every setting, from whichever source takes precedence.
    fn values(&self, file: &ConfigFile) -> Result<BTreeMap<String, Vec<String>>, CliError> {
        let mut command = crate::configured_command(file);
        let matches = command
            .try_get_matches_from_mut(&self.arguments)
            .map_err(|error| CliError::usage(&error))?;
        let launch = command
            .find_subcommand("launch")
            .zip(matches.subcommand_matches("launch"));
        let (launch, matches) = launch.ok_or(CliError::Unexpected)?;
        let values = launch.get_arguments().map(|arg| {
            let id = arg.get_id().as_str();
            let words = matches.try_get_raw(id).ok().flatten().into_iter().flatten();
            let key = arg.get_long().unwrap_or(id);
            let words = words.map(|word| word.display().to_string());
            (key.to_owned(), words.collect())
        });
        Ok(values.collect())
    }
}

/// Rejects a pipe or a terminal, which would block the control plane.
fn check_rereadable(path: Option<&Path>) -> Result<(), CliError> {
    if let Some(path) = path
        && path != Path::new("/dev/null")
        && path.metadata().is_ok_and(|found| !found.is_file())
    {
        let message = format!("{} is not a regular file", path.display());
        return Err(CliError::Usage(message));
    }
    Ok(())
}
