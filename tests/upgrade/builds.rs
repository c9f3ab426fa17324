//! The two builds between which hosts change.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use weft_tests::{Fabric, cni, host};

/// The binaries of one commit.
#[derive(Clone)]
pub(crate) struct Build {
    pub(crate) name: &'static str,
    pub(crate) weft: PathBuf,
    /// The directory of its CNI plugin.
    pub(crate) plugins: PathBuf,
}

/// The build that a host runs, and the one that it changes to next.
#[derive(Clone)]
pub(crate) struct Builds {
    pub(crate) running: Build,
    pub(crate) other: Build,
}

impl Builds {
    /// Returns the baseline as the running build, and this build as the other.
    pub(crate) fn find(fabric: &Fabric) -> Result<Self> {
        let directory = std::env::var_os("WEFT_BASELINE_BIN")
            .context("WEFT_BASELINE_BIN is not set: run `make e2e-upgrade`")?;
        let directory = std::fs::canonicalize(&directory)
            .with_context(|| format!("WEFT_BASELINE_BIN: {}", directory.display()))?;
        let baseline = Build {
            name: "the baseline",
            weft: directory.join("weft"),
            plugins: directory,
        };
        let this = Build {
            name: "this build",
            weft: host::binary()?,
            plugins: cni::plugins(fabric)?,
        };
        ensure_distinct(&baseline.weft, &this.weft)?;
        ensure_distinct(
            &baseline.plugins.join("weft-net"),
            &this.plugins.join("weft-net"),
        )?;
        Ok(Self {
            running: baseline,
            other: this,
        })
    }

    pub(crate) fn switch(&mut self) {
        std::mem::swap(&mut self.running, &mut self.other);
    }
}

fn ensure_distinct(baseline: &Path, this: &Path) -> Result<()> {
    ensure!(
        !is_same_file(baseline, this)?,
        "{} is this build's own binary, so nothing would be upgraded: run `make e2e-upgrade`",
        baseline.display()
    );
    Ok(())
}

/// Whether two paths lead to one file, through links of either kind.
pub(crate) fn is_same_file(one: &Path, other: &Path) -> Result<bool> {
    let identity = |path: &Path| {
        let file =
            std::fs::metadata(path).with_context(|| format!("cannot read {}", path.display()))?;
        anyhow::Ok((file.dev(), file.ino()))
    };
    Ok(identity(one)? == identity(other)?)
}
