//! Opens a network namespace and the two file descriptors that the router needs to configure it.
//!
//! The router may run in a container that sees neither the path of the namespace nor its process.
//! So the client opens the namespace and passes on two descriptors: the namespace itself, into
//! which the router moves one end of a veth pair, and a netlink socket from inside the namespace,
//! through which the router sets addresses and routes.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::fs::{MetadataExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
    thread,
};

use nix::{
    sched::{CloneFlags, setns},
    sys::{
        socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket},
        statfs::{NSFS_MAGIC, fstatfs},
    },
};

use crate::{ApiError, sys};

/// The directory in which `ip netns` keeps named namespaces.
pub(crate) const NAMES: &str = "/run/netns";

/// The descriptors that accompany an attach request.
#[derive(Debug)]
pub struct Descriptors {
    /// The namespace.
    pub netns: OwnedFd,
    /// A route netlink socket that was opened inside the namespace and is not bound yet.
    pub netlink: OwnedFd,
}

/// An open network namespace.
#[derive(Debug)]
pub struct Namespace {
    path: PathBuf,
    inode: u64,
    file: File,
}

/// Why a namespace cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum NetnsError {
    /// The argument is neither a path, nor a name, nor `pid:N`.
    #[error("invalid network namespace '{0}'; specify a path, a name under {NAMES}, or pid:N")]
    Malformed(String),
    /// The path does not exist.
    #[error("no network namespace at {}", .0.display())]
    Missing(PathBuf),
    /// The path exists, but is not a network namespace.
    #[error("{} is not a network namespace", .0.display())]
    NotOne(PathBuf),
    /// The path refers to this process's own network namespace.
    #[error(
        "{} is the host's own network namespace; 'weft expose' gives the host an address",
        .0.display()
    )]
    Own(PathBuf),
    /// A system call failed.
    #[error("cannot open network namespace {}: {reason}", path.display())]
    Refused {
        /// The path of the namespace.
        path: PathBuf,
        /// The error from the kernel.
        reason: io::Error,
    },
}

impl From<NetnsError> for ApiError {
    fn from(error: NetnsError) -> Self {
        match error {
            NetnsError::Malformed(_) => Self::usage(error.to_string()),
            NetnsError::Missing(_)
            | NetnsError::NotOne(_)
            | NetnsError::Own(_)
            | NetnsError::Refused { .. } => Self::failed(error.to_string()),
        }
    }
}

impl Namespace {
    /// Turns a path, a name under `/run/netns`, or `pid:N` into a path. The path does not have to
    /// exist.
    ///
    /// # Errors
    ///
    /// `Malformed` if `name` has none of these forms.
    pub fn locate(name: &str) -> Result<PathBuf, NetnsError> {
        let malformed = || NetnsError::Malformed(name.to_owned());
        if let Some(pid) = name.strip_prefix("pid:") {
            let pid: u32 = pid.parse().map_err(|_| malformed())?;
            return Ok(format!("/proc/{pid}/ns/net").into());
        }
        match name {
            "" | "." | ".." => Err(malformed()),
            _ if name.contains('\0') => Err(malformed()),
            _ if name.contains('/') => std::path::absolute(name).map_err(|_| malformed()),
            _ => Ok(Path::new(NAMES).join(name)),
        }
    }

    /// Opens a network namespace.
    ///
    /// # Errors
    ///
    /// Any [`NetnsError`] except `Own`.
    pub fn open(name: &str) -> Result<Self, NetnsError> {
        let path = Self::locate(name)?;
        let refused = |reason| not_opened(&path, reason);
        // Without `O_NONBLOCK`, the call would block if the path is a FIFO.
        let file = OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(&path)
            .map_err(refused)?;
        if !is_network_namespace(&file).map_err(refused)? {
            return Err(NetnsError::NotOne(path));
        }
        let inode = file.metadata().map_err(refused)?.ino();
        Ok(Self { path, inode, file })
    }

    /// Returns the path through which the namespace was opened.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The inode, which is the same for every path to this namespace.
    pub fn inode(&self) -> u64 {
        self.inode
    }

    /// Checks that this is not the calling process's own network namespace.
    ///
    /// # Errors
    ///
    /// `Own` if it is, and `Refused` if a system call fails.
    pub fn refuse_own(&self) -> Result<(), NetnsError> {
        match is_own(&self.file) {
            Ok(false) => Ok(()),
            Ok(true) => Err(NetnsError::Own(self.path.clone())),
            Err(reason) => Err(NetnsError::Refused {
                path: self.path.clone(),
                reason,
            }),
        }
    }

    /// Opens a netlink socket inside the namespace and returns both descriptors.
    ///
    /// # Errors
    ///
    /// `Own` if this is the calling process's own namespace, and `Refused` if a system call fails.
    pub fn into_descriptors(self) -> Result<Descriptors, NetnsError> {
        self.refuse_own()?;
        let refused = |reason| NetnsError::Refused {
            path: self.path,
            reason,
        };
        let netlink = netlink_inside(&self.file).map_err(refused)?;
        Ok(Descriptors {
            netns: self.file.into(),
            netlink,
        })
    }
}

impl AsFd for Namespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// Converts the error from opening a namespace file.
fn not_opened(path: &Path, reason: io::Error) -> NetnsError {
    if matches!(
        reason.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
    ) {
        NetnsError::Missing(path.to_owned())
    } else {
        NetnsError::Refused {
            path: path.to_owned(),
            reason,
        }
    }
}

/// Whether an open file is a network namespace.
///
/// The file system type is checked first, because a device file might misinterpret the ioctl.
///
/// # Errors
///
/// The kernel reports an error.
pub fn is_network_namespace(file: &impl AsFd) -> io::Result<bool> {
    if fstatfs(file)?.filesystem_type() != NSFS_MAGIC {
        return Ok(false);
    }
    sys::is_network_namespace(file.as_fd())
}

/// Whether the descriptor refers to this process's own network namespace.
///
/// # Errors
///
/// The kernel reports an error.
pub fn is_own(namespace: &impl AsFd) -> io::Result<bool> {
    let own = fs::metadata("/proc/self/ns/net")?;
    let other = nix::sys::stat::fstat(namespace)?;
    Ok((own.dev(), own.ino()) == (other.st_dev, other.st_ino))
}

/// Opens a route netlink socket inside a namespace. A temporary thread calls `setns`, so the caller
/// is unaffected.
fn netlink_inside(namespace: &File) -> io::Result<OwnedFd> {
    let inside = || -> io::Result<OwnedFd> {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        let flags = SockFlag::SOCK_CLOEXEC;
        Ok(socket(
            AddressFamily::Netlink,
            SockType::Raw,
            flags,
            SockProtocol::NetlinkRoute,
        )?)
    };
    thread::scope(|scope| {
        let thread = thread::Builder::new()
            .name("netns".to_owned())
            .spawn_scoped(scope, inside)?;
        thread
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("network namespace helper thread panicked")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_is_a_path_a_name_or_a_process() {
        for (name, path) in [
            ("c1", "/run/netns/c1"),
            ("/run/netns/c1", "/run/netns/c1"),
            ("/proc/1/ns/net", "/proc/1/ns/net"),
            ("pid:42", "/proc/42/ns/net"),
        ] {
            assert_eq!(Namespace::locate(name).unwrap(), Path::new(path));
        }
        for name in ["", ".", "..", "pid:", "pid:x", "pid:-1", "a\0b"] {
            assert!(
                matches!(Namespace::locate(name), Err(NetnsError::Malformed(_))),
                "{name}"
            );
        }
    }

    #[test]
    fn other_files_are_refused_by_name() {
        let error = Namespace::open("weft-test-no-such-name").unwrap_err();
        assert_eq!(
            error.to_string(),
            "no network namespace at /run/netns/weft-test-no-such-name"
        );
        let error = Namespace::open("/etc/passwd").unwrap_err();
        assert_eq!(error.to_string(), "/etc/passwd is not a network namespace");
        let error = Namespace::open("/etc/passwd/x").unwrap_err();
        assert!(matches!(error, NetnsError::Missing(_)));
        let error = Namespace::open("/dev/null").unwrap_err();
        assert!(matches!(error, NetnsError::NotOne(_)));
        let error = Namespace::open("/proc/self/ns/mnt").unwrap_err();
        assert!(matches!(error, NetnsError::NotOne(_)));
    }

    #[test]
    fn the_callers_own_namespace_is_refused() {
        let own = Namespace::open("/proc/self/ns/net").unwrap();
        assert!(own.inode() > 0);
        assert!(matches!(own.into_descriptors(), Err(NetnsError::Own(_))));
    }
}
