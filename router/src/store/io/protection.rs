//! Remembers that a router has run with a secret or a CA, so that a launch which omits the setting does not open it.
//!
//! Each mark is an empty file. Unlike an entry in the state, it outlasts a damaged state file.

use std::path::Path;

use super::{StoreError, remove, sync_directory, write};
use crate::config::{Config, ConfigError, Secret};

/// The names of the marks.
pub(in crate::store) const SECRET: &str = "needs-secret";
pub(in crate::store) const CA: &str = "needs-ca";

/// Checks that the configuration sets, or turns off on purpose, each protection that the state was made with.
///
/// # Errors
/// Names the setting that is missing.
pub fn check(config: &Config) -> Result<(), ConfigError> {
    let dir = &config.state_dir;
    let refuse = |what: &str, setting: &str, risk: &str| {
        Err(ConfigError(format!(
            "the state in {} was made with {what}, but none is configured: set --{setting} as before, or \
             `--{setting} none` to {risk}",
            dir.display()
        )))
    };
    if config.secret.is_none() && dir.join(SECRET).exists() {
        return refuse("a secret", "secret-file", "turn encryption off and let any machine join");
    }
    if config.ca.is_none() && !config.is_ca_off && dir.join(CA).exists() {
        return refuse("a CA", "ca", "admit routers without authorization");
    }
    Ok(())
}

/// Records the protections that are now in force.
///
/// # Errors
/// Returns `System` if the state directory cannot be written.
pub fn record(config: &Config) -> Result<(), StoreError> {
    mark(&config.state_dir, SECRET, config.secret.as_ref().is_some_and(Secret::has_key))?;
    mark(&config.state_dir, CA, config.ca.is_some())
}

fn mark(dir: &Path, name: &str, is_needed: bool) -> Result<(), StoreError> {
    let path = dir.join(name);
    match (path.exists(), is_needed) {
        (false, true) => write(&path, &[]).and_then(|()| sync_directory(dir)),
        (true, false) => remove(&path),
        (true, true) | (false, false) => Ok(()),
    }
}
