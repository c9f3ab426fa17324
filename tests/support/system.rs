//! The system services of a host: a real D-Bus, firewalld, ufw, systemd-networkd, udev and
//! NetworkManager.
//!
//! `setup.sh` unpacks them into a directory, which is overlaid on `/usr` and `/etc` in a mount
//! namespace. The services run there and in the host's network namespace, so they neither see nor
//! change this machine's network and settings.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::process::Process;
use crate::{Fabric, Host, Netns, deadline};

const UNPACKED: &str = "/opt/weft-tests/system";
/// How long a program may take. Those written in Python start slowly on a busy machine.
const LIMIT: Duration = Duration::from_secs(90);

/// Sets up the file system and runs D-Bus. The arguments are the unpacked directory and the
/// directory for the bus socket. A read-only `/sys` keeps the network managers from waiting for
/// udev.
const BOOT: &str = r#"
for dir in /run /var/lib /var/log; do mount -n -t tmpfs -o mode=755 tmpfs $dir; done
mount -n -t sysfs -o ro sysfs /sys
for dir in usr etc; do
  mkdir -p /run/upper/$dir /run/work/$dir
  mount -n -t overlay -o "lowerdir=$1/$dir:/$dir,upperdir=/run/upper/$dir,workdir=/run/work/$dir" \
    overlay /$dir
done
mkdir -p /run/dbus /run/systemd /var/lib/NetworkManager "$2"
mount -n --bind "$2" /run/dbus
cp /usr/share/ufw/iptables/*.rules /usr/share/ufw/ufw.conf /etc/ufw
cat > /run/bus.conf <<END
<busconfig>
  <type>system</type>
  <listen>unix:path=/run/dbus/system_bus_socket</listen>
  <policy context="default">
    <allow user="*"/><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/>
  </policy>
</busconfig>
END
exec dbus-daemon --nofork --nosyslog --config-file=/run/bus.conf
"#;

/// The file system and the bus of one host.
#[derive(Debug)]
pub struct System {
    bus: Process,
    netns: Netns,
}

impl System {
    /// The address that the bus of a host will have, for `DBUS_SYSTEM_BUS_ADDRESS`.
    pub fn bus_address(host: &Host) -> String {
        format!("unix:path={}/system_bus_socket", bus_dir(host).display())
    }

    /// Starts the bus, and nothing else yet.
    ///
    /// # Errors
    /// When the programs were not unpacked, or the bus does not start.
    pub fn boot(fabric: &Fabric, host: &Host) -> Result<Self> {
        ensure!(
            Path::new(UNPACKED).exists(),
            "{UNPACKED} is missing: run `tests/scripts/setup.sh test`"
        );
        let dir = bus_dir(host);
        let mut boot = Command::new("unshare");
        boot.args(["--mount", "--uts", "sh", "-ec", BOOT, "boot", UNPACKED])
            .arg(&dir);
        let log = fabric.home().join(format!("{}-system.log", host.name()));
        let bus = Process::start(host.netns(), boot, &log)?;
        deadline::until_true("the bus listens", LIMIT, || {
            Ok(dir.join("system_bus_socket").exists())
        })?;
        Ok(Self {
            bus,
            netns: host.netns().clone(),
        })
    }

    /// Runs a line of shell, and returns what it printed.
    ///
    /// # Errors
    /// When it fails.
    pub fn run(&self, line: &str) -> Result<String> {
        self.netns
            .execute(&mut self.shell(line), "", LIMIT)?
            .success(line)
    }

    /// Runs a line of shell again and again until it succeeds.
    ///
    /// # Errors
    /// When it never does.
    pub fn wait(&self, line: &str) -> Result<()> {
        deadline::until(line, LIMIT, || self.run(line).map(Some)).map(drop)
    }

    /// Starts a service, which ends when the result is dropped.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start(&self, line: &str) -> Result<Process> {
        Process::start(
            &self.netns,
            self.shell(&format!("exec {line}")),
            self.bus.log(),
        )
    }

    fn shell(&self, line: &str) -> Command {
        let mut shell = Command::new("nsenter");
        shell.args([
            "--mount",
            "--uts",
            "--target",
            &self.bus.pid().to_string(),
            "sh",
            "-ec",
            line,
        ]);
        shell
            .env_clear()
            .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
            .env("SYSTEMD_LOG_TARGET", "console");
        shell
    }
}

fn bus_dir(host: &Host) -> PathBuf {
    host.socket().with_file_name("dbus")
}
