//! Builds the commands that fit a router's installation.

use crate::{Command, Remedy};

/// How a router is run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Installation {
    /// The systemd service of the package, or of `weft init` and `weft join`.
    #[default]
    Service,
    /// A pod of the DaemonSet.
    DaemonSet {
        /// The pod's namespace.
        namespace: String,
        /// The pod's name.
        pod: String,
    },
    /// A `weft launch` without a service manager.
    Manual {
        /// The ID of the process.
        pid: u32,
        /// The path of the API socket; `None` for the default.
        socket: Option<String>,
    },
}

/// This host. A remedy has no command for another one, because that would be built from what the
/// peer gossips, and a hostile peer could then choose what root runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Host {
    /// The nickname of its router.
    pub nickname: String,
    /// How its router is run.
    pub installation: Installation,
}

impl Host {
    /// Returns a command that runs a program of the host.
    pub fn run(&self, argv: impl IntoIterator<Item = impl ToString>) -> Command {
        Command {
            host: self.nickname.clone(),
            ..Command::local(argv)
        }
    }

    /// Returns a command that runs `weft` with these arguments against this host's router.
    pub fn weft(&self, arguments: impl IntoIterator<Item = impl ToString>) -> Command {
        let mut command = match &self.installation {
            Installation::Service | Installation::Manual { socket: None, .. } => self.run(["weft"]),
            Installation::Manual {
                socket: Some(socket),
                ..
            } => self.run(["weft", "--socket", socket]),
            Installation::DaemonSet { namespace, pod } => self.run([
                "kubectl", "-n", namespace, "exec", pod, "-c", "weft", "--", "weft",
            ]),
        };
        command
            .argv
            .extend(arguments.into_iter().map(|word| word.to_string()));
        command
    }

    /// Appends to `remedy` what starts or restarts the router.
    pub fn restart(&self, remedy: impl Into<Remedy>) -> Remedy {
        let remedy = remedy.into();
        match &self.installation {
            Installation::Service => remedy.with(self.run(["systemctl", "restart", "weft"])),
            Installation::DaemonSet { namespace, pod } => {
                remedy.with(self.run(["kubectl", "-n", namespace, "delete", "pod", pod]))
            }
            // No command can restart it: only the person who launched it has its command line and
            // its environment.
            Installation::Manual { .. } => remedy,
        }
    }

    /// Appends to `remedy` what makes the router read its config and its secret again.
    pub fn reload(&self, remedy: impl Into<Remedy>) -> Remedy {
        let remedy = remedy.into();
        match &self.installation {
            Installation::Service => remedy.with(self.run(["systemctl", "reload", "weft"])),
            Installation::Manual { pid, .. } => {
                remedy.with(self.run(["kill", "-HUP", &pid.to_string()]))
            }
            Installation::DaemonSet { .. } => self.restart(remedy),
        }
    }

    /// Names a setting, such as `range`, in the place where this installation keeps it.
    pub fn setting(&self, key: &str) -> String {
        match &self.installation {
            Installation::Service => format!("`{key}` in /etc/weft/weft.toml"),
            Installation::Manual { .. } => format!("--{key}"),
            // These differ between the nodes.
            Installation::DaemonSet { .. } if ["gateway", "site"].contains(&key) => {
                format!("the node label weft.dev/{key}")
            }
            Installation::DaemonSet { .. } => {
                let variable = key.to_uppercase().replace('-', "_");
                format!("WEFT_{variable} in the DaemonSet")
            }
        }
    }

    /// Says where the log of `weft-kube` is.
    pub fn kube_log(&self) -> String {
        match &self.installation {
            Installation::Service | Installation::Manual { .. } => {
                "the log of weft-kube".to_owned()
            }
            Installation::DaemonSet { namespace, pod } => {
                format!("`kubectl -n {namespace} logs {pod} -c kube`")
            }
        }
    }

    /// Says where the router's log is.
    pub fn log(&self) -> String {
        match &self.installation {
            Installation::Service => "`journalctl -u weft`".to_owned(),
            Installation::Manual { .. } => "the router's log".to_owned(),
            Installation::DaemonSet { namespace, pod } => {
                format!("`kubectl -n {namespace} logs {pod} -c weft`")
            }
        }
    }
}
