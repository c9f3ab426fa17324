//! Makes sure that a bridge has only one router, even if a second one has another state directory
//! and socket.
//!
//! The claim is an abstract unix socket. Its name is scoped to the network namespace, like the
//! bridge. It leaves no file behind, and the kernel releases it however the process exits. But any
//! user can bind such a name, so only a process that runs as root or as our own user counts as a
//! router.

use std::io;
use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

use nix::sys::socket::sockopt::PeerCredentials;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, UnixAddr, UnixCredentials, connect, getsockopt, socket,
};

/// Why a bridge cannot be claimed.
#[derive(Debug, thiserror::Error)]
pub enum BridgeError {
    /// Another router is using the bridge.
    #[error("bridge {bridge} is in use by another router (pid {pid})")]
    InUse {
        /// The bridge.
        bridge: String,
        /// The other router's pid in this pid namespace, or `?` if it is not visible here.
        pid: String,
    },
    /// A system call failed.
    #[error("cannot claim bridge {bridge}: {reason}")]
    System {
        /// The bridge.
        bridge: String,
        /// The error of the operating system.
        reason: io::Error,
    },
}

/// The claim of this process on a bridge. It is released when dropped.
#[derive(Debug)]
pub struct BridgeClaim {
    /// The abstract socket that represents the claim. It never accepts connections; other routers
    /// connect only to learn our pid. `None` if a process that is not a router has bound the name.
    _name: Option<UnixListener>,
}

impl BridgeClaim {
    /// Claims the bridge of this name in this network namespace.
    ///
    /// # Errors
    ///
    /// Returns `InUse` if another router is using the bridge.
    pub fn take(bridge: &str) -> Result<Self, BridgeError> {
        let name = format!("weft-bridge-{bridge}");
        let listening = SocketAddr::from_abstract_name(&name)
            .and_then(|address| UnixListener::bind_addr(&address));
        match listening {
            Ok(listener) => Ok(Self {
                _name: Some(listener),
            }),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                let Some(router) = owner(&name).filter(is_router) else {
                    tracing::warn!(
                        "another process has bound the socket @{name}, so a second router on this \
                         bridge cannot be detected"
                    );
                    return Ok(Self { _name: None });
                };
                // The pid is 0 if that router is in another pid namespace.
                let pid = if router.pid() > 0 {
                    router.pid().to_string()
                } else {
                    "?".to_owned()
                };
                Err(BridgeError::InUse {
                    bridge: bridge.to_owned(),
                    pid,
                })
            }
            Err(reason) => Err(BridgeError::System {
                bridge: bridge.to_owned(),
                reason,
            }),
        }
    }
}

/// Whether a process runs as root or as our own user.
fn is_router(process: &UnixCredentials) -> bool {
    process.uid() == 0 || process.uid() == UnixCredentials::new().uid()
}

/// Returns the credentials of the process that listens on `name`; `None` if there is none or its
/// backlog is full.
fn owner(name: &str) -> Option<UnixCredentials> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let probe = socket(AddressFamily::Unix, SockType::Stream, flags, None).ok()?;
    let address = UnixAddr::new_abstract(name.as_bytes()).ok()?;
    connect(probe.as_raw_fd(), &address).ok()?;
    getsockopt(&probe, PeerCredentials).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bridge_has_one_router_and_is_free_when_that_ends() {
        let bridge = format!("t{}", std::process::id());
        let claim = BridgeClaim::take(&bridge).unwrap();
        let _other =
            BridgeClaim::take(&format!("{bridge}b")).expect("another bridge is another claim");
        let error = BridgeClaim::take(&bridge).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!(
                "bridge {bridge} is in use by another router (pid {})",
                std::process::id()
            )
        );
        drop(claim);
        BridgeClaim::take(&bridge).unwrap();
    }
}
