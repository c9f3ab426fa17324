//! How a running router was launched.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::Sensitive;

/// What a router has from its command line and its environment. All paths are absolute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaunchSettings {
    /// Its config file, which need not exist.
    pub config: PathBuf,
    /// The settings that override that file: each key with the words of its value.
    pub overrides: BTreeMap<String, Vec<String>>,
    /// The value of `WEFT_SECRET`, if the router uses it. A secret from a file is never returned.
    pub secret: Option<Sensitive>,
}
