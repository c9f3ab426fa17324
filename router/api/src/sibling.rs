//! Finds the other programs of Weft beside the running one.
//!
//! Root runs and installs them, so they must be genuine. Their location does not prove that: in a
//! directory like `/tmp`, any user can create a file with the right name. Only root is trusted, and
//! the users who could have changed the running binary anyway.

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Some systems let a group of administrators write to this directory. Root trusts it anyway,
/// because it is in the `PATH`.
const LOCAL_BIN: &str = "/usr/local/bin";
const GROUP_WRITES: u32 = 0o020;
const OTHERS_WRITE: u32 = 0o002;

/// Returns the path of the program `name` in the directory of the running binary.
///
/// # Errors
///
/// `NotFound` if there is none, and `PermissionDenied` if another user could have put it there. The
/// message names the file, and says what to do.
pub fn sibling_program(name: &str) -> io::Result<PathBuf> {
    let unknown = |error| io::Error::other(format!("cannot find the running binary: {error}"));
    let running = fs::metadata("/proc/self/exe").map_err(unknown)?;
    let path = std::env::current_exe()
        .map_err(unknown)?
        .with_file_name(name);
    check(&path, &running)?;
    Ok(path)
}

/// Checks a program and its directory. For a symbolic link, that includes the directory of its
/// target.
fn check(path: &Path, running: &Metadata) -> io::Result<()> {
    let shown = path.display();
    let unreadable = |error: io::Error| {
        io::Error::new(
            error.kind(),
            format!("cannot read {shown}: {error}; copy it from where you got `weft`"),
        )
    };
    let target = fs::canonicalize(path).map_err(unreadable)?;
    let parts = [path.parent(), target.parent(), Some(&target)]
        .into_iter()
        .flatten();
    for part in parts.filter(|part| *part != Path::new(LOCAL_BIN)) {
        if others_can_write(&fs::metadata(part).map_err(unreadable)?, running) {
            let message = format!(
                "{shown} is not trusted, because another user can change {}; unpack Weft's \
                 programs into a new directory that only you can write to",
                part.display()
            );
            return Err(io::Error::new(ErrorKind::PermissionDenied, message));
        }
    }
    Ok(())
}

fn others_can_write(file: &Metadata, running: &Metadata) -> bool {
    let trusts_owner = file.uid() == 0 || file.uid() == running.uid();
    // With a umask of 002, the user's own group can write to all that the user has built.
    let trusts_group = file.gid() == running.gid() && running.mode() & GROUP_WRITES != 0;
    let forbidden = if trusts_group {
        OTHERS_WRITE
    } else {
        OTHERS_WRITE | GROUP_WRITES
    };
    !trusts_owner || file.mode() & forbidden != 0
}
