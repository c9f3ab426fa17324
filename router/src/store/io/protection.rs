//! Keeps a launch that omits the secret from running unencrypted, where any machine could join.
//!
//! A router that has run with a secret leaves a mark, because it needs that secret and not a new
//! one. The mark is an empty file. Unlike an entry in the state, it outlasts a damaged state file.

use super::{StoreError, remove, sync_directory, write};
use crate::config::{Config, ConfigError};

/// The name of the mark.
pub(in crate::store) const SECRET: &str = "needs-secret";

/// Checks that the configuration sets a secret, or turns encryption off on purpose.
///
/// # Errors
/// Names the setting that is missing, and both of its forms.
pub fn check(config: &Config) -> Result<(), ConfigError> {
    if config.secret.is_some() {
        return Ok(());
    }
    if config.state_dir.join(SECRET).exists() {
        return Err(ConfigError(format!(
            "the state in {} was made with a secret, but none is configured: set --secret-file as \
             before, or `--secret-file none` to turn encryption off and let any machine join",
            config.state_dir.display()
        )));
    }
    Err(ConfigError(
        "the settings have no 'secret-file', so any machine could join: run `weft init` or `weft \
         join`, or set --secret-file to a file from `weft secret generate`; to run unencrypted, \
         set `--secret-file none`"
            .to_owned(),
    ))
}

/// Records whether a secret is now in force.
///
/// # Errors
/// Returns `System` if the state directory cannot be written.
pub fn record(config: &Config) -> Result<(), StoreError> {
    let path = config.state_dir.join(SECRET);
    match (path.exists(), config.has_secret()) {
        (false, true) => write(&path, &[]).and_then(|()| sync_directory(&config.state_dir)),
        (true, false) => remove(&path),
        (true, true) | (false, false) => Ok(()),
    }
}
