//! The systemd units. A host without the package gets the package's files from this binary, below
//! `/etc`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use super::files::Installed;

/// Returns a file of the Debian package.
macro_rules! packaged {
    ($name:literal) => {
        include_str!(concat!("../../../../packages/", $name))
    };
}

/// The user of the router.
const USER: &str = "weft";
const SYSUSERS: &str = "/etc/sysusers.d/weft.conf";
/// The directories of units: that of the administrator, then those of packages.
const UNIT_DIRECTORIES: [&str; 3] = [
    "/etc/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];
/// The services, each with the link that enables it.
const LINKS: [(&str, &str); 2] = [
    (
        "weft",
        "/etc/systemd/system/multi-user.target.wants/weft.service",
    ),
    (
        "weft-docker",
        "/etc/systemd/system/docker.service.wants/weft-docker.service",
    ),
];
/// The files to install: the directory of the program that reads it, the path below that, and the
/// content. A file is skipped if that directory does not exist.
const FILES: [(&str, &str, &str); 11] = [
    ("/etc", "tmpfiles.d/weft.conf", packaged!("weft.tmpfiles")),
    (
        "/etc/systemd",
        "system/weft.service",
        packaged!("weft.service"),
    ),
    (
        "/etc/systemd",
        "system/weft-docker.service",
        packaged!("weft-docker.service"),
    ),
    (
        "/etc/systemd",
        "system/weft-guard.service",
        packaged!("weft-guard.service"),
    ),
    (
        "/etc/systemd",
        "system/weft-names.service",
        packaged!("weft-names.service"),
    ),
    (
        "/etc/systemd",
        "system/weft-resolved.service",
        packaged!("weft-resolved.service"),
    ),
    (
        "/etc/systemd",
        "network/05-weft.link",
        packaged!("05-weft.link"),
    ),
    (
        "/etc/systemd",
        "network/05-weft.network",
        packaged!("05-weft.network"),
    ),
    (
        "/etc/NetworkManager",
        "conf.d/05-weft.conf",
        packaged!("05-weft.conf"),
    ),
    (
        "/etc/firewalld",
        "zones/weft.xml",
        packaged!("weft-zone.xml"),
    ),
    (
        "/etc/firewalld",
        "policies/to-weft.xml",
        packaged!("weft-policy.xml"),
    ),
];
/// The commands that make running network managers leave Weft's interfaces alone, as in the
/// package's `postinst`.
const RELOADS: [(&str, &[&str]); 3] = [
    ("systemd-networkd", &["networkctl", "reload"]),
    ("NetworkManager", &["nmcli", "general", "reload", "conf"]),
    (
        "firewalld",
        &["firewall-cmd", "--zone=trusted", "--add-interface=weft"],
    ),
];

/// Whether systemd manages this host; see `sd_booted(3)`.
pub(super) fn is_running() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

pub(super) fn has_unit(name: &str) -> bool {
    UNIT_DIRECTORIES
        .iter()
        .any(|directory| Path::new(&format!("{directory}/{name}.service")).exists())
}

/// Whether a package has installed the units.
pub(super) fn is_packaged() -> bool {
    UNIT_DIRECTORIES[1..]
        .iter()
        .any(|directory| Path::new(directory).join("weft.service").exists())
}

/// Returns every path that [`install`] may create.
pub(super) fn archive_files() -> impl Iterator<Item = PathBuf> {
    FILES
        .into_iter()
        .map(|(program, path, _)| Path::new(program).join(path))
        .chain([SYSUSERS.into()])
}

/// Installs the user and the units for binaries in `bin`, unless the package has done that. A file
/// that Weft has not created stays as it is. Returns whether a file has changed.
pub(super) fn install(bin: &Path, installed: &mut Installed) -> Result<bool> {
    if is_packaged() {
        return Ok(false);
    }
    if !has_user() {
        installed.create(
            Path::new(SYSUSERS),
            packaged!("weft.sysusers").as_bytes(),
            0o644,
        )?;
        run(&["systemd-sysusers", SYSUSERS])?;
    }

    let mut is_changed = false;
    for (program, path, text) in FILES {
        if !Path::new(program).is_dir() {
            continue;
        }
        let text = text.replace("/usr/bin/weft", &format!("{}/weft", bin.display()));
        let path = Path::new(program).join(path);
        // A symbolic link is how systemd masks a unit.
        if !path.is_symlink() && (installed.contains(&path) || !path.exists()) {
            is_changed |= installed.put(&path, text.as_bytes(), 0o644)?;
        }
    }
    if is_changed {
        read_units()?;
        for (unit, reload) in RELOADS {
            if run(&["systemctl", "is-active", unit]).is_ok() {
                // `weft doctor` reports a manager that still interferes.
                let _ = run(reload);
            }
        }
    }
    Ok(is_changed)
}

/// Makes systemd read the units again.
pub(super) fn read_units() -> Result<()> {
    // A unit that has moved between the package's directory and `/etc` leaves a dangling link,
    // which `enable` would keep.
    for (name, link) in LINKS {
        if Path::new(link).is_symlink() && !Path::new(link).exists() && has_unit(name) {
            run(&["systemctl", "reenable", name])?;
        }
    }
    run(&["systemctl", "daemon-reload"]).map(drop)
}

/// Removes all that was installed, and the user if [`install`] has created it.
pub(super) fn uninstall(installed: Installed) -> Result<()> {
    // This fails if the unit has never been loaded.
    let _ = run(&["systemctl", "stop", "weft-guard"]);
    if installed.contains(Path::new(SYSUSERS)) && has_user() {
        // `weft.tmpfiles` has given this lock of iptables to the group `weft`. Return it to root,
        // because the group's ID may be reused.
        let _ = std::os::unix::fs::chown("/run/xtables.lock", None, Some(0));
        run(&["userdel", USER])?;
        // Most systems have removed the group with its user.
        let _ = run(&["groupdel", USER]);
    }
    installed.remove_all()?;
    read_units()
}

/// Runs `systemctl` with a verb for a service. If the service fails, the error is the one that it
/// has logged.
pub(super) fn control(verb: &[&str], name: &str) -> Result<()> {
    let Err(error) = run(&[&["systemctl"], verb, &[name]].concat()) else {
        return Ok(());
    };

    // journald may not have written the service's last lines yet.
    let _ = run(&["journalctl", "--sync"]);
    let query = [
        "journalctl",
        "--unit",
        name,
        "--since=-2min",
        "--output=cat",
    ];
    let log = run(&query).unwrap_or_default();
    match fatal_error(&log) {
        Some(reason) => anyhow::bail!("{reason}"),
        None => Err(error),
    }
}

/// Returns the last error in a log with which `weft` has exited.
fn fatal_error(log: &str) -> Option<&str> {
    log.lines()
        .rev()
        .find_map(|line| line.strip_prefix("weft: "))
}

/// Returns why the last run of a service has failed; `None` if it has not.
pub(super) fn last_failure(name: &str) -> Option<String> {
    let selection = "--property=Result,ExecMainStatus,InvocationID";
    let properties = run(&["systemctl", "show", selection, name]).ok()?;
    let property = |key: &str| {
        properties
            .lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
    };
    let result = property("Result").filter(|result| *result != "success")?;
    let invocation = format!("_SYSTEMD_INVOCATION_ID={}", property("InvocationID")?);
    let log = run(&["journalctl", &invocation, "--lines=20", "--output=cat"]).unwrap_or_default();
    if let Some(reason) = fatal_error(&log) {
        return Some(reason.to_owned());
    }
    let status = property("ExecMainStatus")?;
    Some(format!(
        "{result}, status {status}; see `journalctl -u {name}`"
    ))
}

/// Whether the router is a service whose user may not read a file. Only root can find that out.
pub(super) fn is_denied(file: &Path) -> bool {
    if !is_running() || !nix::unistd::geteuid().is_root() {
        return false;
    }
    let file = file.to_string_lossy();
    let mut test = vec!["setpriv", "--reuid", USER, "--regid", USER, "--init-groups"];
    // The test is negated, so that a failure of `setpriv` itself does not count as a denial.
    test.extend(["test", "!", "-r", &file]);
    if run(&test).is_err() {
        return false;
    }
    // A drop-in may have changed the user.
    run(&["systemctl", "show", "--property=User", "--value", "weft"])
        .is_ok_and(|user| user.trim() == USER)
}

/// Stops a service, and keeps it from starting at boot.
pub(super) fn disable(name: &str) -> Result<()> {
    if has_unit(name) {
        run(&["systemctl", "disable", "--now", name])?;
        // This fails if systemd has already unloaded the unit.
        let _ = run(&["systemctl", "reset-failed", name]);
    }
    Ok(())
}

fn has_user() -> bool {
    run(&["id", USER]).is_ok()
}

/// Runs a program and returns its output. systemd limits how long its own commands take.
pub(super) fn run(words: &[&str]) -> Result<String> {
    let line = words.join(" ");
    // `userdel` is in an `sbin` directory, which the caller's `PATH` may lack.
    let path = format!(
        "{}:/usr/sbin:/usr/bin:/sbin:/bin",
        std::env::var("PATH").unwrap_or_else(|_| "/bin".to_owned())
    );
    let output = Command::new(words[0])
        .args(&words[1..])
        .env("PATH", path)
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run `{line}`"))?;
    ensure!(
        output.status.success(),
        "`{line}` failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
