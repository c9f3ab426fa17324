//! Makes one thread of a router hang, or its disk, through a small library that is preloaded.

use std::fs;
use std::path::PathBuf;

use anyhow::Result;

use crate::flaky::compile_library;
use crate::{Fabric, Host};

/// The switches of one host.
#[derive(Debug)]
pub struct Stall {
    directory: PathBuf,
}

impl Stall {
    /// Preloads the library in later launches on a host.
    ///
    /// # Errors
    /// When there is no C compiler.
    pub fn enable(fabric: &Fabric, host: &mut Host) -> Result<Self> {
        let library = compile_library(fabric, "stall", include_str!("stall/stall.c"))?;
        let directory = host.state_dir().with_extension("stalls");
        fs::create_dir_all(&directory)?;
        host.set_environment("LD_PRELOAD", &library.to_string_lossy());
        host.set_environment("STALL_DIRECTORY", &directory.to_string_lossy());
        Ok(Self { directory })
    }

    /// Runs `check` while the threads with this name hang. The name `disk` stands for every sync.
    ///
    /// # Errors
    /// Those of `check`.
    pub fn during(&self, name: &str, check: impl FnOnce() -> Result<()>) -> Result<()> {
        let switch = self.directory.join(name);
        fs::write(&switch, "")?;
        let result = check();
        fs::remove_file(switch)?;
        result
    }
}
