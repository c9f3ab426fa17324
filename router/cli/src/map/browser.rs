//! Opens the page in the desktop user's browser.
//!
//! The URL is a secret, and any local user can read a process's arguments. The browser is therefore
//! given a private HTML file that redirects to the URL.

use std::{
    env,
    fs::{self, OpenOptions},
    io::{self, Write},
    os::unix::{
        fs::{MetadataExt, OpenOptionsExt, fchown},
        process::CommandExt,
    },
    path::PathBuf,
    process::{Command, Stdio},
};

use rand::{TryRng, rngs::SysRng};

/// The HTML file that redirects to the page. It is removed on drop.
pub(super) struct Redirect(PathBuf);

impl Redirect {
    fn create(address: &str, owner: u32) -> io::Result<Self> {
        let random = SysRng.try_next_u64().map_err(io::Error::other)?;
        let path = env::temp_dir().join(format!("weft-map-{random:016x}.html"));
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        let redirect = Self(path);
        writeln!(
            file,
            r#"<!doctype html><meta http-equiv="refresh" content="0;url={address}">"#
        )?;
        fchown(&file, Some(owner), None)?;
        Ok(redirect)
    }
}

impl Drop for Redirect {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0); // A leftover file is harmless: its URL has expired.
    }
}

/// Opens the URL if there is a local desktop. Failures are ignored, because the URL is also
/// printed.
pub(super) fn open(address: &str) -> Option<Redirect> {
    // Accept only a local X display. A remote display (`ssh -X`) has a hostname before the colon.
    let has_display = env::var("DISPLAY").is_ok_and(|display| display.starts_with(':'));
    if !has_display && env::var_os("WAYLAND_DISPLAY").is_none() {
        return None;
    }
    let (mut command, user) = opener()?;
    let redirect = Redirect::create(address, user).ok()?;
    command
        .arg(&redirect.0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    // A separate process group keeps Ctrl-C from killing the browser.
    command.process_group(0).spawn().ok()?;
    Some(redirect)
}

/// Returns an `xdg-open` command and the UID that it runs as. Under sudo, the command runs as the
/// invoking user. Returns `None` if the browser would have to run as root.
fn opener() -> Option<(Command, u32)> {
    // The owner of /proc/self is the effective user.
    let own = fs::metadata("/proc/self").ok()?.uid();
    if own != 0 {
        return Some((Command::new("xdg-open"), own));
    }
    let user = env::var("SUDO_USER").ok()?;
    let id = env::var("SUDO_UID")
        .ok()?
        .parse()
        .ok()
        .filter(|id| *id != 0)?;
    let mut command = Command::new("sudo");
    let runtime_dir = format!("XDG_RUNTIME_DIR=/run/user/{id}");
    command.args(["-n", "-u", &user, &runtime_dir, "xdg-open"]);
    Some((command, id))
}
