//! Handles the case that another process has bound one of the router's ports. The ports are
//! unprivileged, so any user can bind them while the router restarts.
//!
//! If a port is taken, the first launch on a host fails. A router that has run on the host before
//! keeps serving its containers without the port: it dials its peers and uses a spare UDP port.
//! When a taken port becomes free, the router restarts. A `--listen` address that is missing from
//! the host is handled like a taken port.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use weft_api::{Code, Host, Problem};
use weft_sleeve::io::udp::Sockets;

use crate::config::Config;

/// The interval between attempts to bind ports that another process holds.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How long a starting router waits for the mesh port, and how often it tries to bind it.
const EXIT_TIMEOUT: Duration = Duration::from_millis(300);
const EXIT_INTERVAL: Duration = Duration::from_millis(5);

/// The addresses that could not be bound; `None` for those that are free or not needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TakenPorts {
    /// The TCP address for mesh connections.
    pub mesh: Option<SocketAddr>,
    /// The UDP address for sleeve and QUIC.
    pub sleeve: Option<SocketAddr>,
    /// The TCP address of the metrics endpoint.
    pub metrics: Option<SocketAddr>,
}

impl TakenPorts {
    /// Tries to bind every port that a router with this configuration needs, and returns the
    /// unavailable ones.
    #[must_use]
    pub fn find(config: &Config) -> Self {
        let at =
            |port| SocketAddr::new(config.listen.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port);
        let needed = Self {
            mesh: Some(at(config.ports.mesh)),
            sleeve: config.sleeve.then_some(at(config.ports.mesh)),
            metrics: config.metrics,
        };
        needed.still_taken()
    }

    /// Returns the addresses for which a test bind fails.
    fn still_taken(self) -> Self {
        Self {
            mesh: self
                .mesh
                .filter(|address| is_unavailable(&TcpListener::bind(address))),
            sleeve: self
                .sleeve
                .filter(|address| is_unavailable(&Sockets::bind(*address))),
            metrics: self
                .metrics
                .filter(|address| is_unavailable(&TcpListener::bind(address))),
        }
    }

    /// Waits briefly for the mesh port. A router that exits closes that port last, after its
    /// successor may have started.
    pub(crate) async fn wait_for_predecessor(mut self) {
        let wait = async {
            while self.mesh.is_some() && !self.is_address_missing() {
                tokio::time::sleep(EXIT_INTERVAL).await;
                self = self.still_taken();
            }
        };
        let _ = tokio::time::timeout(EXIT_TIMEOUT, wait).await;
    }

    /// Waits until one of the taken ports becomes free. Never completes if no port is taken.
    pub async fn freed(self) {
        if self == Self::default() {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(RETRY_INTERVAL).await;
            if self.still_taken() != self {
                return;
            }
        }
    }

    /// Whether the host does not have the address that the mesh listens on.
    #[must_use]
    pub fn is_address_missing(self) -> bool {
        self.mesh.is_some_and(is_missing)
    }

    /// Returns a problem, with advice, for each port that could not be bound.
    #[must_use]
    pub fn problems(self, host: &Host) -> Vec<Problem> {
        let all = [
            (self.mesh, "listen", "TCP", "peers cannot dial this router"),
            (
                self.sleeve,
                "listen",
                "UDP",
                "encrypted frames use a spare port",
            ),
            (self.metrics, "metrics", "TCP", "metrics are not served"),
        ];
        let mut problems = Vec::new();
        for (address, setting, protocol, effect) in all {
            let Some(address) = address else { continue };
            let ip = address.ip();
            let port = address.port();
            problems.push(if is_missing(address) {
                missing_address(ip, &host.setting(setting))
            } else {
                Problem::error(
                    Code::PortUnavailable,
                    format!("{protocol} {port}"),
                    format!("another process has bound {protocol} {port}, so {effect}"),
                    format!(
                        "stop that process (see `ss -antup sport {port}`); the router then rebinds \
                         the port"
                    ),
                )
            });
        }
        // A missing listen address gives the same problem for both protocols.
        problems.dedup();
        problems
    }
}

/// Returns the problem that the host lacks the address that `setting` names.
pub(super) fn missing_address(address: IpAddr, setting: &str) -> Problem {
    Problem::error(
        Code::ListenAddressMissing,
        address,
        format!(
            "the router cannot listen on {address}, which is no longer an address of this host"
        ),
        format!("restore the address; or change {setting}, and restart the router"),
    )
}

/// Returns the socket that was bound; `None` if the router has to run without its address.
pub(crate) fn unless_taken<T>(bound: io::Result<T>, has_run_before: bool) -> io::Result<Option<T>> {
    if has_run_before && is_unavailable(&bound) {
        return Ok(None);
    }
    bound.map(Some)
}

fn is_unavailable<T>(bound: &io::Result<T>) -> bool {
    bound.as_ref().is_err_and(|error| {
        matches!(
            error.kind(),
            ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable
        )
    })
}

/// Whether the host lacks the IP address. Binding port 0 tests that apart from the port.
fn is_missing(address: SocketAddr) -> bool {
    UdpSocket::bind((address.ip(), 0))
        .is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_mesh_port_is_taken_only_if_its_owner_keeps_it() {
        let listener = TcpListener::bind("127.0.67.83:0").unwrap();
        let taken = TakenPorts {
            mesh: listener.local_addr().ok(),
            ..TakenPorts::default()
        };
        taken.wait_for_predecessor().await;
        assert_eq!(taken.still_taken(), taken);

        tokio::spawn(async move { drop(listener) });
        taken.wait_for_predecessor().await;
        assert_eq!(taken.still_taken(), TakenPorts::default());
    }
}
