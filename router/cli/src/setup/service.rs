//! Installs, replaces, starts and stops the router and the Docker plugin: as systemd services, or
//! else as detached processes.
//!
//! A detached process has no pid file. It is identified by the socket that it listens on, so a
//! reused pid is never signalled.
//!
//! Weft comes as a distribution *package*, which owns its files, or as a release *archive*, whose
//! binaries this module copies to `/usr/local/bin`.

use std::fs::{self, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{
    self, AddressFamily, SockFlag, SockType, UnixAddr, getsockopt, sockopt::PeerCredentials,
};
use nix::unistd::Pid;
use weft_router::io::clock;
use weft_router::reconcile::io::taken_ports::TakenPorts;

use super::Host;
use super::files::Installed;
use super::systemd;
use crate::{cni, connectivity, launch, ports};

/// The binaries of the archive. All but the first are optional.
const BINARIES: [&str; 4] = [ROUTER, cni::PLUGIN, PLUGIN, connectivity::BINARY];
/// The names of the two binaries that run as services, and of their units.
const ROUTER: &str = "weft";
const PLUGIN: &str = "weft-docker";
/// Where the package has its binaries, and where those of the archive are installed.
const PACKAGE_BIN: &str = "/usr/bin";
const LOCAL_BIN: &str = "/usr/local/bin";
/// The running binary, even if its path leads to another file by now.
const THIS_BINARY: &str = "/proc/self/exe";
const PLUGIN_SOCKET: &str = "/run/docker/plugins/weft.sock";
/// The directory of the default API socket.
const RUNTIME_DIRECTORY: &str = "/run/weft";
/// How long a process may take to open or to close its socket.
const TIMEOUT: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_millis(50);
/// How much of the end of a log is searched for its last line, in bytes.
const LOG_TAIL: u64 = 4096;

/// The two long-running processes of a host.
#[derive(Clone)]
pub(super) struct Service {
    config: PathBuf,
    socket: PathBuf,
    /// The binary that a start of the router uses.
    router: PathBuf,
    /// The directory of the installed binaries.
    bin: PathBuf,
    /// The directory for the logs of detached processes.
    logs: PathBuf,
    /// See [`Host::is_default`].
    is_default: bool,
    uses_systemd: bool,
}

impl Service {
    pub(super) fn new(host: &Host, socket: &Path) -> Result<Self> {
        let is_default = host.is_default();
        let has_package = Path::new(PACKAGE_BIN).join(ROUTER).exists();
        let bin = Path::new(if has_package { PACKAGE_BIN } else { LOCAL_BIN });
        let router = if is_default {
            bin.join(ROUTER)
        } else {
            std::env::current_exe().context("cannot find the path of this binary")?
        };
        let logs = if is_default {
            Path::new("/var/log")
        } else {
            host.directory()
        };
        Ok(Self {
            config: host.path.clone(),
            socket: std::path::absolute(socket).context("invalid socket path")?,
            bin: bin.to_owned(),
            router,
            logs: logs.to_owned(),
            is_default,
            uses_systemd: is_default && systemd::is_running(),
        })
    }

    /// Whether the binaries belong to a package.
    fn is_packaged(&self) -> bool {
        self.is_default && self.bin == Path::new(PACKAGE_BIN)
    }

    /// Installs the binaries and the units of this build. If a package has done that, removes those
    /// of an archive, which would take precedence. Returns whether a file has changed.
    pub(super) fn install(&self, installed: &mut Installed) -> Result<bool> {
        let mut is_changed = false;
        if self.is_packaged() {
            ensure!(
                have_same_content(Path::new(THIS_BINARY), &self.router),
                "{PACKAGE_BIN}/{ROUTER} is another build of Weft, and belongs to a package; \
                 upgrade the package, or run that binary"
            );
            for path in archive_files() {
                is_changed |= installed.retire(&path)?;
            }
            if is_changed && self.uses_systemd {
                systemd::read_units()?;
            }
        } else if self.is_default {
            for name in BINARIES {
                is_changed |= self.install_binary(name, installed)?;
            }
        }
        if self.uses_systemd {
            is_changed |= systemd::install(&self.bin, installed)?;
        }
        Ok(is_changed)
    }

    fn install_binary(&self, name: &str, installed: &mut Installed) -> Result<bool> {
        let from = if name == ROUTER {
            Ok(THIS_BINARY.into())
        } else {
            weft_api::sibling_program(name)
        };
        let from = match from {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            from => from?,
        };
        let content = fs::read(&from).with_context(|| format!("cannot read {}", from.display()))?;
        let is_changed = installed.put(&self.bin.join(name), &content, 0o755)?;
        if is_changed && name == cni::PLUGIN {
            // Container runtimes run the copies in the CNI directories, so those are upgraded too.
            for copy in cni::default_copies() {
                installed.put(&copy, &content, 0o755)?;
            }
        }
        Ok(is_changed)
    }

    /// Returns the service as it runs now; `None` if the router is stopped. A rollback restarts
    /// this one, whose binaries may be in another directory than the new ones.
    pub(super) fn running(&self) -> Option<Self> {
        let binary = running_binary(ROUTER, &self.socket).and_then(|link| fs::read_link(link).ok());
        if self.is_default {
            let is_of_archive = binary.is_some_and(|binary| binary.starts_with(LOCAL_BIN));
            let bin = if is_of_archive {
                LOCAL_BIN.into()
            } else {
                self.bin.clone()
            };
            return is_listening(&self.socket).then(|| Self {
                router: bin.join(ROUTER),
                bin,
                ..self.clone()
            });
        }
        let binary = binary?;
        // The link of a binary that was replaced leads nowhere.
        let router = if binary.exists() {
            binary
        } else {
            self.router.clone()
        };
        Some(Self {
            router,
            ..self.clone()
        })
    }

    /// Whether the router runs from another binary than a start would use, has started before the
    /// last edit of its config file, or runs outside its unit.
    pub(super) fn is_outdated(&self) -> bool {
        let Some(binary) = running_binary(ROUTER, &self.socket) else {
            return false;
        };
        let modified = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).ok();
        // The router binds its socket at launch, so that file's time is the start of the process.
        modified(&self.config) > modified(&self.socket)
            || !have_same_content(&binary, &self.router)
            || (self.uses_systemd && !self.is_unit(ROUTER, &self.socket))
    }

    /// Whether the Docker plugin runs from another binary than a start would use.
    pub(super) fn is_plugin_outdated(&self) -> bool {
        let installed = self.bin.join(PLUGIN);
        let running = running_binary(PLUGIN, Path::new(PLUGIN_SOCKET));
        running
            .is_some_and(|running| installed.exists() && !have_same_content(&running, &installed))
    }

    /// Asks the installed binary whether it accepts the config and the state, so that a working
    /// router is not stopped for one that would refuse to start.
    pub(super) fn check(&self) -> Result<()> {
        let mut check = self.launch();
        let output = as_service(&mut check)
            .arg("--check")
            .output()
            .context("cannot run the new router")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "the router would not start: {}",
            exit_reason(&stderr)
        );
        Ok(())
    }

    /// Checks the ports before a first launch. The router would fail on a port in use too, but
    /// lacks the privileges to name the process that holds it.
    pub(super) fn check_ports_are_free(&self) -> Result<()> {
        // The router itself reports an invalid configuration.
        let Ok(config) = launch::configured(Some(&self.config)) else {
            return Ok(());
        };
        // A trial bind decides whether a port is taken. `in_use` reads `/proc` to name the holder.
        if TakenPorts::find(&config) != TakenPorts::default()
            && let Some(port) = ports::in_use(&config).first()
        {
            bail!("{}; {}", port.message, port.remedy);
        }
        Ok(())
    }

    /// Returns why the last run of the router has failed; `None` if it has not, or has not said
    /// why.
    pub(super) fn last_failure(&self) -> Option<String> {
        if self.uses_systemd {
            return systemd::last_failure(ROUTER);
        }
        let mut log = fs::File::open(self.log(ROUTER)).ok()?;
        let start = log.metadata().ok()?.len().saturating_sub(LOG_TAIL);
        log.seek(SeekFrom::Start(start)).ok()?;
        let mut tail = Vec::new();
        log.read_to_end(&mut tail).ok()?;
        // A fatal error is the last line that `weft` prints, and has this prefix.
        String::from_utf8_lossy(&tail)
            .lines()
            .last()?
            .strip_prefix("weft: ")
            .map(str::to_owned)
    }

    fn launch(&self) -> Command {
        let mut launch = Command::new(&self.router);
        launch.arg("launch").arg("--config").arg(&self.config);
        launch
    }

    /// Restarts the router. Containers stay attached.
    pub(super) fn restart_router(&self, installed: &mut Installed) -> Result<()> {
        self.end_for_restart(ROUTER, &self.socket)
            .context("the router does not restart")?;
        self.start_router(installed)
    }

    pub(super) fn restart_plugin(&self, installed: &mut Installed) -> Result<()> {
        self.end_for_restart(PLUGIN, Path::new(PLUGIN_SOCKET))
            .context("the Docker plugin does not restart")?;
        self.start_plugin(installed)
    }

    /// Ends a process. A unit is restarted rather than stopped, so that it comes back even if this
    /// command is interrupted.
    fn end_for_restart(&self, name: &str, socket: &Path) -> Result<()> {
        if self.is_unit(name, socket) {
            systemd::control(&["restart"], name)
        } else {
            terminate(name, socket)
        }
    }

    /// Whether the process runs in its systemd unit, and was not launched by hand. If no process is
    /// found, the unit is assumed wherever systemd is used.
    fn is_unit(&self, name: &str, socket: &Path) -> bool {
        let cgroups = listener(name, socket)
            .ok()
            .flatten()
            .and_then(|pid| fs::read_to_string(format!("/proc/{pid}/cgroup")).ok());
        self.uses_systemd
            && cgroups.is_none_or(|cgroups| cgroups.contains(&format!("/{name}.service")))
    }

    /// Makes the router read its secrets again, which interrupts no traffic.
    pub(super) fn reload_router(&self) -> Result<()> {
        if self.is_unit(ROUTER, &self.socket) {
            return systemd::control(&["reload"], ROUTER);
        }
        let pid = listener(ROUTER, &self.socket)?.context("the router has ended")?;
        kill(pid, Signal::SIGHUP).with_context(|| format!("cannot reload the router (pid {pid})"))
    }

    /// Puts the files back as they were before this command.
    pub(super) fn restore(&self, installed: &mut Installed) -> Result<()> {
        installed.restore()?;
        if self.uses_systemd {
            systemd::read_units()
        } else {
            Ok(())
        }
    }

    /// Returns the path of the installed `weft-net`.
    pub(super) fn cni_plugin(&self) -> PathBuf {
        self.bin.join(cni::PLUGIN)
    }

    pub(super) fn socket(&self) -> &Path {
        &self.socket
    }

    pub(super) fn is_plugin_running(&self) -> bool {
        self.is_default && is_listening(Path::new(PLUGIN_SOCKET))
    }

    /// Starts the router unless it runs, and waits for its socket.
    pub(super) fn start_router(&self, installed: &mut Installed) -> Result<()> {
        self.start(ROUTER, self.launch(), &self.socket, installed)
            .context("the router does not start")
    }

    /// Starts the Docker plugin unless it runs, and waits for its socket.
    pub(super) fn start_plugin(&self, installed: &mut Installed) -> Result<()> {
        let binary = self.bin.join(PLUGIN);
        ensure!(
            binary.exists(),
            "{} is missing; copy it from the archive",
            binary.display()
        );
        let mut plugin = Command::new(binary);
        plugin.arg("--socket").arg(&self.socket);
        self.start(PLUGIN, plugin, Path::new(PLUGIN_SOCKET), installed)
            .context("the Docker plugin does not start")
    }

    /// Starts the Docker plugin so that Docker can remove its networks. When a package is purged,
    /// the unit is gone, and only a copy of the binary is left beside this one (`packages/prerm`).
    pub(super) fn start_plugin_for_removal(&self, installed: &mut Installed) -> Result<()> {
        let mut service = self.clone();
        if !self.bin.join(PLUGIN).exists() {
            service.bin = weft_api::sibling_program(PLUGIN)?;
            service.bin.pop();
            service.uses_systemd = false;
        }
        service.start_plugin(installed)
    }

    fn start(
        &self,
        name: &str,
        command: Command,
        socket: &Path,
        installed: &mut Installed,
    ) -> Result<()> {
        if self.uses_systemd {
            systemd::control(&["enable", "--now"], name)?;
            ensure!(wait(|| is_listening(socket)), "see `journalctl -u {name}`");
            return Ok(());
        }
        if is_listening(socket) {
            return Ok(());
        }

        let log = self.log(name);
        installed.create(&log, io::empty(), 0o600)?;
        let mut child = detach(command, &log)?;
        let mut has_ended = false;
        let is_decided = wait(|| {
            has_ended = !matches!(child.try_wait(), Ok(None));
            has_ended || (is_listening(socket) && (name != ROUTER || answers(socket)))
        });
        if has_ended || !is_decided {
            let _ = child.kill().and_then(|()| child.wait());
            let log = fs::read_to_string(&log).unwrap_or_default();
            bail!("{}", exit_reason(&log));
        }
        Ok(())
    }

    pub(super) fn stop_router(&self) -> Result<()> {
        self.stop(ROUTER, &self.socket)
    }

    pub(super) fn stop_plugin(&self) -> Result<()> {
        self.stop(PLUGIN, Path::new(PLUGIN_SOCKET))
    }

    fn stop(&self, name: &str, socket: &Path) -> Result<()> {
        if self.uses_systemd {
            systemd::disable(name)?;
        }
        terminate(name, socket)
    }

    /// Removes all that was installed. The processes must have been stopped.
    pub(super) fn uninstall(&self, installed: Installed) -> Result<()> {
        if self.is_default && self.socket.starts_with(RUNTIME_DIRECTORY) {
            // systemd leaves it behind (`RuntimeDirectoryPreserve`). It may also not exist.
            let _ = fs::remove_dir_all(RUNTIME_DIRECTORY);
        }
        if self.uses_systemd {
            systemd::uninstall(installed)
        } else {
            installed.remove_all()
        }
    }

    /// Says how the router runs.
    pub(super) fn describe(&self) -> Vec<String> {
        if self.uses_systemd {
            return vec!["the router runs as the service 'weft', and starts at boot".to_owned()];
        }
        vec![
            format!(
                "the router runs in the background, and logs to {}",
                self.log(ROUTER).display()
            ),
            "without a systemd service, a reboot ends it; `weft init` starts it again".to_owned(),
        ]
    }

    /// Returns a line for each file that Weft has not installed, and that takes precedence over one
    /// of the package.
    pub(super) fn describe_shadows(&self) -> Vec<String> {
        if !self.is_packaged() {
            return Vec::new();
        }
        archive_files()
            .filter(|path| path.is_file() && !path.is_symlink())
            .map(|path| {
                format!(
                    "{} hides the package's file; remove it unless you need it",
                    path.display()
                )
            })
            .collect()
    }

    fn log(&self, name: &str) -> PathBuf {
        self.logs.join(format!("{name}.log"))
    }
}

/// Returns the paths at which an archive installs what the package has elsewhere.
fn archive_files() -> impl Iterator<Item = PathBuf> {
    let mut paths = Vec::from(BINARIES.map(|name| Path::new(LOCAL_BIN).join(name)));
    if systemd::is_packaged() {
        paths.extend(systemd::archive_files());
    }
    paths.into_iter()
}

/// Returns a link to the binary of the process that listens on a socket.
fn running_binary(name: &str, socket: &Path) -> Option<PathBuf> {
    let pid = listener(name, socket).ok().flatten()?;
    Some(format!("/proc/{pid}/exe").into())
}

/// Returns the process that listens on a socket; `None` if there is none.
pub(crate) fn listener(name: &str, socket: &Path) -> Result<Option<Pid>> {
    let stream = match connect(socket) {
        Ok(stream) => stream,
        Err(Errno::EAGAIN) => bail!(
            "{name} accepts no connections on {}; kill it",
            socket.display()
        ),
        Err(_) => return Ok(None),
    };
    let pid = getsockopt(&stream, PeerCredentials)
        .with_context(|| format!("cannot identify {name}"))?
        .pid();
    // The kernel reports 0 for a process that this PID namespace cannot see.
    ensure!(
        pid > 0,
        "{name} runs in another PID namespace; stop it there"
    );
    Ok(Some(Pid::from_raw(pid)))
}

/// Ends the process that listens on a socket, if there is one.
fn terminate(name: &str, socket: &Path) -> Result<()> {
    let Some(pid) = listener(name, socket)? else {
        return Ok(());
    };
    kill(pid, Signal::SIGTERM).with_context(|| format!("cannot stop {name} (pid {pid})"))?;
    // Wait for the process, because its socket closes before it releases its locks. The `exe` link
    // is gone once it has exited, even while it is a zombie.
    let has_exited = wait(|| fs::read_link(format!("/proc/{pid}/exe")).is_err());
    ensure!(has_exited, "{name} (pid {pid}) does not stop");
    Ok(())
}

fn have_same_content(one: &Path, other: &Path) -> bool {
    fs::read(one).ok() == fs::read(other).ok()
}

/// Returns the reason why a process has ended, given its log.
fn exit_reason(log: &str) -> &str {
    log.lines().last().map_or("it has logged nothing", |line| {
        line.trim_start_matches("weft: ")
    })
}

/// Makes a command run like a service, which takes no settings from the environment.
fn as_service(command: &mut Command) -> &mut Command {
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"WEFT_") {
            command.env_remove(name);
        }
    }
    command.current_dir("/").stdin(Stdio::null())
}

/// Starts a process that outlives this one and its terminal.
fn detach(mut command: Command, log: &Path) -> Result<Child> {
    let log = OpenOptions::new()
        .append(true)
        .custom_flags(libc::O_NOFOLLOW)
        .open(log)
        .with_context(|| format!("cannot open {}", log.display()))?;
    as_service(&mut command)
        .process_group(0)
        .stdout(log.try_clone()?)
        .stderr(log);
    command
        .spawn()
        .with_context(|| format!("cannot run {}", command.get_program().display()))
}

pub(super) fn is_listening(socket: &Path) -> bool {
    matches!(connect(socket), Ok(_) | Err(Errno::EAGAIN))
}

/// Connects without waiting, because the backlog of a hung process may be full. That is `EAGAIN`.
fn connect(path: &Path) -> nix::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let stream = socket::socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    socket::connect(stream.as_raw_fd(), &UnixAddr::new(path)?)?;
    Ok(stream)
}

/// Whether the router has started. It binds its socket first, and may fail after that.
fn answers(socket: &Path) -> bool {
    weft_api::Client::new(socket)
        .call(&weft_api::Request::Status)
        .is_ok()
}

/// Polls a condition. Returns false if it does not hold within [`TIMEOUT`].
fn wait(mut holds: impl FnMut() -> bool) -> bool {
    let deadline = clock::now() + TIMEOUT;
    while !holds() {
        if clock::now() >= deadline {
            return false;
        }
        clock::pause(INTERVAL);
    }
    true
}
