//! `weft cni install` and `weft cni uninstall`: install or remove the CNI plugin and its
//! configuration.
//!
//! A runtime may execute the plugin or read the configuration at any moment, so each file is
//! written to a temporary file and renamed, and the configuration is written last. A modified
//! configuration is neither replaced nor removed. Symbolic links are not followed when writing.
//!
//! The router often starts after the installation, so the installer leaves a marker file
//! (`Installed`) next to the router's socket. When the router finds this file, it gives the host
//! the overlay address that a host with pods needs.

mod conflist;

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, Read, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    process,
    sync::mpsc,
    thread,
    time::Duration,
};

use anyhow::Context as _;
use weft_api::{
    LOOPBACK_SIGNATURE, PendingOperation, Response, install_error_file, pending_directory,
    sibling_program,
};
use weft_program::log;

use super::{
    Context,
    args::{CniCommand, CniDirs, CniInstall},
    error::CliError,
};
use crate::exit_code::ExitCode;
use conflist::{Conflist, FILE};
use weft_router::io::signals;
use weft_router::reconcile::io::firewalld;

/// The file name of the plugin.
pub(super) const PLUGIN: &str = "weft-net";
/// The file name under which the same binary acts as an IPAM plugin.
const IPAM: &str = "weft-ipam";
/// The plugin without which containerd starts no pod. k3s and RKE2 leave it to the pod network.
const LOOPBACK: &str = "loopback";
/// How much of a binary is searched for [`LOOPBACK_SIGNATURE`], in bytes.
const BINARY_LIMIT: u64 = 16 << 20;
/// The standard and the Debian CNI plugin directories, relative to the host's root directory.
const USUAL_BIN_DIR: &str = "opt/cni/bin";
const DEBIAN_BIN_DIR: &str = "usr/lib/cni";
/// Maximum size of a configuration file that is read, in bytes.
const CONFIGURATION_LIMIT: u64 = 1 << 20;
/// How often the file of `--when` is looked for.
const WHEN_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn run(context: &mut Context<'_>, command: CniCommand) -> Result<ExitCode, CliError> {
    let lines = match command {
        CniCommand::Install(arguments) if arguments.stay => {
            let code = log::run(&arguments.logging, || stay(&context.socket, &arguments));
            return Ok(match code {
                process::ExitCode::SUCCESS => ExitCode::Done,
                _ => ExitCode::Failed,
            });
        }
        CniCommand::Install(arguments) => install(&arguments, &context.socket)?,
        CniCommand::Uninstall(dirs) => uninstall(&dirs, &context.socket)?,
    };
    context.show(Response::Done(lines))
}

/// Runs the DaemonSet's installer. Kubernetes considers the node Ready once a CNI configuration
/// exists. So the installer waits for the file of `--when`, which `weft-kube` creates when the
/// router can attach pods.
fn stay(socket: &Path, arguments: &CniInstall) -> anyhow::Result<()> {
    // Configure firewalld from the installer container rather than the router. Access to the host's
    // D-Bus is equivalent to root, and the router is exposed to the network.
    firewalld::keep_trusted(arguments.bridge.to_string())
        .context("cannot start the firewalld thread")?;

    let (end, ended) = mpsc::channel();
    thread::Builder::new()
        .spawn(move || end.send(signals::wait()))
        .context("cannot wait for signals")?;

    let mut was_due = false;
    loop {
        let is_due = arguments.when.as_deref().is_none_or(Path::exists);
        if is_due && !was_due {
            let installed = install(arguments, socket);
            if let Some(when) = &arguments.when {
                record_error(installed.as_ref().err(), &install_error_file(when));
            }
            // An exit makes the pod unready, which stops a rollout. The kubelet then tries again.
            for line in installed? {
                tracing::info!("{line}");
            }
        }
        was_due = is_due;
        if let Ok(result) = ended.recv_timeout(WHEN_INTERVAL) {
            return result.context("cannot keep running");
        }
    }
}

/// Saves or clears the error for `weft status`. If that fails, it is still in the container's log.
fn record_error(error: Option<&anyhow::Error>, path: &Path) {
    let _ = match error {
        Some(error) => install_text(&format!("{error:#}"), path),
        None => fs::remove_file(path),
    };
}

fn install(arguments: &CniInstall, socket: &Path) -> anyhow::Result<Vec<String>> {
    let CniDirs { bin_dir, conf_dir } = &arguments.dirs;
    let source = match &arguments.from {
        Some(source) => source.clone(),
        None => sibling_program(PLUGIN)
            .map_err(|error| anyhow::anyhow!("{error}, or specify the plugin with --from"))?,
    };
    for directory in [bin_dir, conf_dir] {
        create_directory(directory, 0o755)?;
    }

    let mut lines = install_plugin(&source, bin_dir)?;
    let debian = debian_directory(bin_dir);
    if let Some(directory) = &debian {
        // Not fatal: the directory may be read-only on other distributions, which do not need this
        // copy.
        match install_plugin(&source, directory) {
            Ok(installed) => lines.extend(installed),
            Err(error) => lines.push(format!("{error:#}")),
        }
    }

    let socket = std::path::absolute(socket).context("invalid socket path")?;
    // The runtime may read either directory, and starts no pod if a chained plugin is not there.
    let (with, without): (Vec<_>, Vec<_>) = [bin_dir]
        .into_iter()
        .chain(&debian)
        .partition(|directory| directory.join("bandwidth").is_file());
    if let ([_], [directory]) = (&with[..], &without[..]) {
        lines.push(format!(
            "did not chain the bandwidth plugin: {} lacks it",
            directory.display()
        ));
    }
    let conflist = Conflist::new(&socket, without.is_empty());
    lines.push(install_conflist(&conflist, &conf_dir.join(FILE))?);

    lines.push(match write_marker(&socket) {
        Ok(()) => "the router will give this host an overlay address".to_owned(),
        Err(error) => {
            format!("this host will get an overlay address only with its first pod: {error:#}")
        }
    });
    Ok(lines)
}

/// Writes the configuration unless a user has modified it. Returns a line that says what happened.
fn install_conflist(conflist: &Conflist, path: &Path) -> anyhow::Result<String> {
    let wanted = conflist.text();
    let shown = path.display();
    let verb = match read_existing(path).with_context(|| format!("cannot read {shown}"))? {
        Existing::None => "wrote",
        Existing::Ours(text) if text == wanted => return Ok(format!("{shown} is up to date")),
        Existing::Ours(_) => "updated",
        Existing::Changed(why) => return Ok(format!("did not replace {shown}: {why}")),
    };
    install_text(&wanted, path).with_context(|| format!("cannot write {shown}"))?;
    Ok(format!("{verb} {shown}"))
}

fn create_directory(path: &Path, mode: u32) -> anyhow::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(mode)
        .create(path)
        .with_context(|| format!("cannot create the directory {}", path.display()))
}

/// Installs the plugin binary in `directory` under each of its names.
fn install_plugin(source: &Path, directory: &Path) -> anyhow::Result<Vec<String>> {
    let plugin = directory.join(PLUGIN);
    let ipam = directory.join(IPAM);
    let mut lines = Vec::new();
    // The second name comes from the first, so that it can be a hard link.
    for (from, to) in [(source, &plugin), (plugin.as_path(), &ipam)] {
        install_binary(from, to).with_context(|| format!("cannot install {}", to.display()))?;
        lines.push(format!("installed {}", to.display()));
    }

    let loopback = directory.join(LOOPBACK);
    let is_installed = install_loopback(source, &loopback)
        .with_context(|| format!("cannot install {}", loopback.display()))?;
    if is_installed {
        lines.push(format!("installed {}", loopback.display()));
    }
    Ok(lines)
}

/// Installs `loopback`; returns false if the host has another one. It is a copy and no link, or
/// else a later `cp` of another `loopback` would overwrite `weft-net` too.
fn install_loopback(source: &Path, to: &Path) -> io::Result<bool> {
    if is_our_loopback(to) {
        copy_binary(source, to)?.rename(to)?;
        return Ok(true);
    }
    if fs::symlink_metadata(to).is_ok() {
        return Ok(false);
    }
    // Unlike a rename, this spares a file that another installer has written in the meantime.
    let temporary = copy_binary(source, to)?;
    match fs::hard_link(&temporary.0, to) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        linked => linked.map(|()| true),
    }
}

fn is_our_loopback(path: &Path) -> bool {
    if !fs::symlink_metadata(path).is_ok_and(|file| file.is_file()) {
        return false;
    }
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(BINARY_LIMIT).read_to_end(&mut bytes));
    let signature = LOOPBACK_SIGNATURE.as_bytes();
    read.is_ok() && bytes.windows(signature.len()).any(|part| part == signature)
}

/// Returns Debian's plugin directory, `ROOT/usr/lib/cni`, if it exists and `bin_dir` is
/// `ROOT/opt/cni/bin`.
fn debian_directory(bin_dir: &Path) -> Option<PathBuf> {
    if !bin_dir.ends_with(USUAL_BIN_DIR) {
        return None;
    }
    let root = bin_dir.ancestors().nth(3)?;
    Some(root.join(DEBIAN_BIN_DIR)).filter(|directory| directory.is_dir())
}

/// Writes the `Installed` marker file, which tells the router to give this host an overlay address.
fn write_marker(socket: &Path) -> anyhow::Result<()> {
    let directory = pending_directory(socket);
    create_directory(&directory, 0o700)?;
    let path = directory.join(PendingOperation::Installed.file());
    let text = serde_json::to_string(&PendingOperation::Installed)?;
    install_text(&text, &path).with_context(|| format!("cannot write {}", path.display()))
}

/// Returns the copies of the plugin that exist in the default directories.
pub(super) fn default_copies() -> Vec<PathBuf> {
    let mut copies = copies(Path::new(CniDirs::BIN));
    copies.retain(|path| fs::symlink_metadata(path).is_ok_and(|file| file.is_file()));
    copies
}

/// Returns the paths at which an installation into `bin_dir` puts the plugin.
fn copies(bin_dir: &Path) -> Vec<PathBuf> {
    let directories = [bin_dir.to_owned()]
        .into_iter()
        .chain(debian_directory(bin_dir));
    directories
        .flat_map(|directory| [LOOPBACK, IPAM, PLUGIN].map(|name| directory.join(name)))
        .filter(|path| !path.ends_with(LOOPBACK) || is_our_loopback(path))
        .collect()
}

/// Removes the plugin from the default directories.
pub(super) fn uninstall_default(socket: &Path) -> anyhow::Result<Vec<String>> {
    let dirs = CniDirs {
        bin_dir: CniDirs::BIN.into(),
        conf_dir: CniDirs::CONF.into(),
    };
    uninstall(&dirs, socket)
}

fn uninstall(dirs: &CniDirs, socket: &Path) -> anyhow::Result<Vec<String>> {
    // Ignore errors: the router may already have processed and removed the `Installed` marker file.
    let _ = fs::remove_file(pending_directory(socket).join(PendingOperation::Installed.file()));
    let mut lines = Vec::new();
    let path = dirs.conf_dir.join(FILE);
    // Remove the configuration first, so that no runtime tries to execute a missing plugin.
    match read_existing(&path).with_context(|| format!("cannot read {}", path.display()))? {
        Existing::None => {}
        Existing::Ours(_) => remove(&path, &mut lines)?,
        Existing::Changed(why) => lines.push(format!("did not remove {}: {why}", path.display())),
    }
    for path in copies(&dirs.bin_dir) {
        match fs::symlink_metadata(&path) {
            // Its installer may have found this `loopback`, and brought none.
            Ok(_) if path.ends_with(LOOPBACK) && has_other_network(&dirs.conf_dir) => {
                let shown = path.display();
                lines.push(format!(
                    "did not remove {shown}: another network may need it"
                ));
            }
            Ok(file) if file.is_file() => remove(&path, &mut lines)?,
            Ok(_) => lines.push(format!(
                "did not remove {}: it is not a regular file",
                path.display()
            )),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", path.display()));
            }
        }
    }
    Ok(lines)
}

fn has_other_network(conf_dir: &Path) -> bool {
    let mut entries = fs::read_dir(conf_dir).into_iter().flatten().flatten();
    entries.any(|entry| {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        matches!(
            name.rsplit_once('.'),
            Some((_, "conf" | "conflist" | "json"))
        ) && name != FILE
    })
}

fn remove(path: &Path, lines: &mut Vec<String>) -> anyhow::Result<()> {
    fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))?;
    lines.push(format!("removed {}", path.display()));
    Ok(())
}

/// The state of the existing CNI configuration file, if there is one.
enum Existing {
    None,
    /// An unmodified configuration written by `weft cni install`.
    Ours(String),
    /// Any other file, with the reason why it is left alone.
    Changed(&'static str),
}

fn read_existing(path: &Path) -> io::Result<Existing> {
    // Without `O_NONBLOCK`, opening a FIFO would wait for a writer.
    let opened = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
        .open(path);
    let file = match opened {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Existing::None),
        Err(error) if error.raw_os_error() == Some(libc::ELOOP) => {
            return Ok(Existing::Changed("it is a symbolic link"));
        }
        Err(error) => return Err(error),
    };
    if !file.metadata()?.is_file() {
        return Ok(Existing::Changed("it is not a regular file"));
    }
    let mut bytes = Vec::new();
    file.take(CONFIGURATION_LIMIT).read_to_end(&mut bytes)?;
    let text = String::from_utf8(bytes).unwrap_or_default();
    Ok(if Conflist::is_ours(&text) {
        Existing::Ours(text)
    } else {
        Existing::Changed("it was modified")
    })
}

/// Installs a binary. Uses a hard link if `from` and `to` are in the same directory, and falls back
/// to copying.
fn install_binary(from: &Path, to: &Path) -> io::Result<()> {
    let temporary = Temporary::new(to)?;
    if from.parent() == to.parent()
        && let Ok(()) = fs::hard_link(from, &temporary.0)
    {
        return temporary.rename(to);
    }
    copy_binary(from, to)?.rename(to)
}

/// Copies a binary to a temporary file beside `to`, and closes it: the kernel executes no file that
/// is open for writing.
fn copy_binary(from: &Path, to: &Path) -> io::Result<Temporary> {
    let temporary = Temporary::new(to)?;
    let mut source = File::open(from)?;
    let mut target = temporary.create(0o755)?;
    io::copy(&mut source, &mut target)?;
    // Override the umask, because other users may execute the plugin.
    target.set_permissions(fs::Permissions::from_mode(0o755))?;
    target.sync_all()?;
    Ok(temporary)
}

fn install_text(text: &str, to: &Path) -> io::Result<()> {
    let temporary = Temporary::new(to)?;
    let mut target = temporary.create(0o644)?;
    target.write_all(text.as_bytes())?;
    target.set_permissions(fs::Permissions::from_mode(0o644))?;
    target.sync_all()?;
    temporary.rename(to)
}

/// The path of a temporary file, which is removed when this value is dropped.
struct Temporary(PathBuf);

impl Temporary {
    /// Chooses a path in the same directory as `path`, because a rename cannot cross file systems.
    /// Removes what an earlier process with the same pid has left there.
    fn new(path: &Path) -> io::Result<Self> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let temporary = Self(path.with_file_name(format!(".{name}.{}", process::id())));
        match fs::remove_file(&temporary.0) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(temporary),
        }
    }

    fn create(&self, mode: u32) -> io::Result<File> {
        OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .custom_flags(libc::O_NOFOLLOW)
            .open(&self.0)
    }

    /// Renames the file and syncs the directory.
    fn rename(self, to: &Path) -> io::Result<()> {
        fs::rename(&self.0, to)?;
        if let Some(directory) = to.parent() {
            File::open(directory)?.sync_all()?;
        }
        Ok(())
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        // Ignore errors: after a successful rename the temporary file no longer exists.
        let _ = fs::remove_file(&self.0);
    }
}

#[cfg(test)]
mod tests;
