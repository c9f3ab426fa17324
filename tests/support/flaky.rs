//! Random netlink failures, injected by a small library that is preloaded into routers.
//!
//! A tracer would stop the router at every system call of every thread. It also could not
//! distinguish netlink sockets from mesh sockets, where an error rightly closes the connection.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use crate::{Fabric, Host, command};

const SOURCE: &str = include_str!("flaky/flaky.c");

/// The compiled library.
#[derive(Debug)]
pub struct Flaky {
    library: PathBuf,
}

impl Flaky {
    /// Compiles it into the fabric's directory.
    ///
    /// # Errors
    /// When there is no C compiler.
    pub fn compile(fabric: &Fabric) -> Result<Self> {
        Ok(Self {
            library: compile_library(fabric, "flaky", SOURCE)?,
        })
    }

    /// Makes one netlink call in this many fail, in later launches on a host.
    pub fn enable(&self, host: &mut Host, one_in: u32, seed: u64) {
        let tally = tally(host);
        let words = [
            ("LD_PRELOAD", self.library.display().to_string()),
            ("FLAKY_ONE_IN", one_in.to_string()),
            ("FLAKY_SEED", seed.to_string()),
            ("FLAKY_TALLY", tally.display().to_string()),
        ];
        words
            .iter()
            .for_each(|(name, value)| host.set_environment(name, value));
    }

    /// How many calls have failed on a host.
    pub fn failures(host: &Host) -> u64 {
        std::fs::metadata(tally(host)).map_or(0, |file| file.len())
    }
}

/// Where failures are counted: a byte each.
fn tally(host: &Host) -> PathBuf {
    host.state_dir().with_extension("failures")
}

/// Compiles C source into a shared library in the fabric's directory, and returns its path.
pub(crate) fn compile_library(fabric: &Fabric, name: &str, source: &str) -> Result<PathBuf> {
    let library = fabric.home().join(format!("{name}.so"));
    let mut gcc = Command::new("gcc");
    // GCC 12 of Debian 12 knows C23 only by this name.
    gcc.args([
        "-std=gnu2x",
        "-O2",
        "-Wall",
        "-Werror",
        "-shared",
        "-fPIC",
        "-x",
        "c",
        "-",
        "-ldl",
        "-o",
    ])
    .arg(&library);
    command::run(&mut gcc, source, Duration::from_secs(30))?.success(&format!("gcc {name}.c"))?;
    Ok(library)
}
