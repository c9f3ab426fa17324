//! `weft connectivity-test`: hands over to `weft-connectivity`, so that the router's binary has
//! none of its code.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::anyhow;

use crate::error::CliError;
use crate::exit_code::ExitCode;

/// The name of the binary, which is installed beside this one.
pub(super) const BINARY: &str = "weft-connectivity";

/// Replaces this process, and therefore returns only an error.
pub(super) fn run(json: bool, arguments: &[OsString]) -> Result<ExitCode, CliError> {
    let binary = weft_api::sibling_program(BINARY).map_err(anyhow::Error::from)?;
    let error = Command::new(&binary)
        .args(json.then_some("--json"))
        .args(arguments)
        .exec();
    Err(anyhow!(
        "cannot run {}: {error}; copy it from where you got `weft`",
        binary.display()
    )
    .into())
}
