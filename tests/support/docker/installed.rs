//! Docker as a distribution installs it on a [`Machine`]: default paths, and no plugin of Weft.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use crate::containerd::{box_dir, leftovers};
use crate::{Fabric, Machine, deadline};

const START_LIMIT: Duration = Duration::from_secs(60);

/// Debian has Compose only as a separate program, hence the wrapper.
const INSTALL_DOCKER: &str = r#"set -e
rm -f /etc/docker/daemon.json
docker=$(command -v docker)
cat > /usr/local/bin/docker <<END
#!/bin/sh
if [ "\$1" = compose ]; then shift; exec docker-compose "\$@"; fi
exec $docker "\$@"
END
chmod +x /usr/local/bin/docker"#;

/// The Docker of one machine. Dropping it removes its containers and their cgroup.
#[derive(Debug)]
pub struct InstalledDocker {
    home: PathBuf,
    cgroup: String,
}

impl InstalledDocker {
    /// Starts Docker, and gives it the image `busybox`.
    ///
    /// # Errors
    /// When Docker does not answer in time.
    pub fn start(fabric: &Fabric, machine: &Machine) -> Result<Self> {
        let name = machine.host().name();
        let run = fabric
            .home()
            .file_name()
            .unwrap_or_default()
            .to_string_lossy();
        let docker = Self {
            home: fabric.home().join(format!("{name}-docker")),
            cgroup: format!("/{run}-{name}-docker"),
        };
        box_dir(&docker.home)?;
        machine.shell(INSTALL_DOCKER)?;
        docker.start_daemon(machine)?;
        machine.shell(&format!(
            "tar -C {} -c . | docker import - busybox",
            docker.home.display()
        ))?;
        Ok(docker)
    }

    /// Starts the daemon, which must not be running.
    ///
    /// # Errors
    /// When Docker does not answer in time.
    pub fn start_daemon(&self, machine: &Machine) -> Result<()> {
        machine.shell(&format!(
            "dockerd --storage-driver vfs --cgroup-parent {} &>> /var/log/docker.log &",
            self.cgroup
        ))?;
        deadline::until("Docker answers", START_LIMIT, || {
            machine.shell("docker version").map(Some)
        })
        .map(drop)
    }
}

impl Drop for InstalledDocker {
    fn drop(&mut self) {
        leftovers::remove(&self.home, &self.cgroup);
    }
}
