//! Ports of the router that another program has taken. They need no privilege, so any user can do that during a restart.
//!
//! A first launch is refused then. A router that has run here before serves its containers without these ports: it dials its
//! peers, and uses spare UDP ports. When one of them is free again, the router starts anew.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use weft_api::DoctorLine;

use super::udp::Sockets;
use crate::config::Config;

/// How often taken ports are tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// The addresses that could not be bound; `None` for those that are free or not needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TakenPorts {
    /// TCP for the mesh.
    pub mesh: Option<SocketAddr>,
    /// UDP for sleeve.
    pub sleeve: Option<SocketAddr>,
    /// UDP for QUIC.
    pub quic: Option<SocketAddr>,
    /// TCP for the metrics.
    pub metrics: Option<SocketAddr>,
}

impl TakenPorts {
    /// Tries all ports that a router with this configuration needs.
    #[must_use]
    pub fn find(config: &Config) -> Self {
        let at = |port| SocketAddr::new(config.listen.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port);
        let needed = Self {
            mesh: Some(at(config.ports.mesh)),
            sleeve: config.sleeve.then_some(at(config.ports.mesh)),
            quic: config.gateway.then_some(at(config.ports.quic)),
            metrics: config.metrics,
        };
        needed.still_taken()
    }

    fn still_taken(self) -> Self {
        Self {
            mesh: self.mesh.filter(|address| is_in_use(TcpListener::bind(address))),
            sleeve: self.sleeve.filter(|address| is_in_use(Sockets::bind(*address))),
            quic: self.quic.filter(|address| is_in_use(UdpSocket::bind(address))),
            metrics: self.metrics.filter(|address| is_in_use(TcpListener::bind(address))),
        }
    }

    /// Waits until one of them is free. If none is taken, this never completes.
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

    /// Returns for each of them what is wrong, and what to do.
    pub fn problems(self) -> impl Iterator<Item = (String, String)> {
        let all = [
            (self.mesh, "TCP", "peers cannot dial this router"),
            (self.sleeve, "UDP", "encrypted frames use a spare port"),
            (self.quic, "UDP", "other sites cannot dial this gateway"),
            (self.metrics, "TCP", "there are no metrics"),
        ];
        all.into_iter().filter_map(|(address, protocol, effect)| {
            let port = address?.port();
            let advice =
                format!("end it (`ss -antup sport {port}` names it); the router then takes the port back");
            Some((format!("another program has {protocol} {port}, so {effect}"), advice))
        })
    }

    /// Returns the same as lines of `weft doctor`.
    #[must_use]
    pub fn lines(self) -> Vec<DoctorLine> {
        self.problems().map(|(what, advice)| DoctorLine::error("port", what, advice.as_str())).collect()
    }
}

fn is_in_use<T>(bound: io::Result<T>) -> bool {
    bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}
