//! Opens and enters the network namespaces of containers, and lists their interfaces.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context as _, Result, anyhow};
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use nix::sched::{CloneFlags, setns};
use nix::sys::statfs::{NSFS_MAGIC, fstatfs};

/// An open network namespace, which stays alive as long as this does.
#[derive(Debug)]
pub(super) struct Netns(File);

/// An interface in a namespace.
#[derive(Debug, Default)]
pub(super) struct Interface {
    pub(super) name: String,
    pub(super) ifindex: u32,
    pub(super) mac: String,
    pub(super) is_up: bool,
    pub(super) addresses: Vec<IpAddr>,
}

impl Netns {
    /// Opens the namespace of this thread.
    pub(super) fn own() -> Result<Self> {
        Ok(Self(File::open("/proc/thread-self/ns/net")?))
    }

    /// Opens the first of these paths that is a namespace. Docker creates an empty file before it
    /// mounts one there.
    pub(super) fn open(paths: &[PathBuf]) -> Option<Self> {
        let is_namespace =
            |file: &File| fstatfs(file).is_ok_and(|found| found.filesystem_type() == NSFS_MAGIC);
        let mut files = paths.iter().filter_map(|path| File::open(path).ok());
        files.find(is_namespace).map(Self)
    }

    pub(super) fn is(&self, other: &Self) -> bool {
        let inode = |netns: &Self| netns.0.metadata().ok().map(|file| file.ino());
        inode(self) == inode(other)
    }

    /// Moves this thread into the namespace.
    pub(super) fn enter(&self) -> nix::Result<()> {
        setns(&self.0, CloneFlags::CLONE_NEWNET)
    }

    /// Runs `work` on a thread in this namespace.
    pub(super) fn within<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        thread::scope(|scope| {
            let entered = || {
                self.enter()
                    .context("cannot enter the container's namespace")?;
                work()
            };
            let ended = thread::Builder::new()
                .name("sandbox".to_owned())
                .spawn_scoped(scope, entered)?;
            ended
                .join()
                .unwrap_or_else(|_| Err(anyhow!("the thread in a container's namespace panicked")))
        })
    }
}

impl AsFd for Netns {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Returns the interfaces in the namespace of this thread.
pub(super) fn interfaces() -> Result<Vec<Interface>> {
    let mut all = BTreeMap::<String, Interface>::new();
    for entry in getifaddrs().context("cannot list the container's interfaces")? {
        // An address may have a label, such as `eth0:1`.
        let name = entry.interface_name.split(':').next().unwrap_or_default();
        let interface = all.entry(name.to_owned()).or_default();
        name.clone_into(&mut interface.name);
        interface.is_up = entry.flags.contains(InterfaceFlags::IFF_UP);
        let Some(address) = entry.address else {
            // A tunnel may have no link-layer address.
            interface.ifindex = nix::net::if_::if_nametoindex(name).unwrap_or_default();
            continue;
        };
        if let Some(link) = address.as_link_addr() {
            interface.ifindex = u32::try_from(link.ifindex())?;
            interface.mac = link.to_string();
        }
        let ipv4 = address.as_sockaddr_in().map(|own| IpAddr::V4(own.ip()));
        let ipv6 = address.as_sockaddr_in6().map(|own| IpAddr::V6(own.ip()));
        interface.addresses.extend(ipv4.or(ipv6));
    }
    Ok(all.into_values().collect())
}

/// Returns the paths of the sandbox that Docker calls `key`: in the plugin's mount namespace, and
/// in that of Docker's process.
pub(super) fn paths(key: &str, docker: Option<i32>) -> Vec<PathBuf> {
    // The link from /var/run to /run would lead back into the plugin's namespace.
    let direct = match Path::new(key).strip_prefix("/var/run") {
        Ok(rest) => format!("/run/{}", rest.display()),
        Err(_) => key.to_owned(),
    };
    let of_docker = docker.map(|pid| format!("/proc/{pid}/root{direct}").into());
    [key.into()].into_iter().chain(of_docker).collect()
}
