//! QUIC between gateways, after `gossip/src/io/quic.rs`.
//!
//! A connection is a stream like TCP's, but it takes the path and the NAT mapping of sleeve's
//! datagrams. It survives a new mapping, and no kernel resets it when its router dies.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt as _;
use weft_gossip::{Connected, ConnectionId, DEFAULT_PORT};

use super::events::HostId;
use super::paths::Traffic;
use super::{DIAL_ATTEMPTS, DIAL_PAUSE, World};

/// How long a handshake takes.
const HANDSHAKE: Duration = Duration::from_millis(100);
/// The size of a handshake packet, in bytes. It is small, because streams ignore the path MTU.
const PACKET: usize = 100;
/// What a handshake sends in each direction, in bytes.
const HANDSHAKE_SIZE: usize = 2500;

/// The QUIC endpoint of a running router.
#[derive(Debug, Default)]
pub(super) struct Endpoint {
    /// The spare ports, each with the connection that it was opened for.
    spare: BTreeMap<u16, ConnectionId>,
    /// The source port and the destination of each outbound connection.
    dialled: BTreeMap<ConnectionId, (u16, SocketAddr)>,
}

impl Endpoint {
    pub(super) fn is_open(&self, port: u16) -> bool {
        port == DEFAULT_PORT || self.spare.contains_key(&port)
    }
}

impl World {
    pub(super) fn dial_quic(&mut self, host: HostId, connection: ConnectionId, to: SocketAddr) {
        if !self.sites.is_gateway(host) {
            return self.check(Err(format!(
                "host{host} dials quic://{to}, although it is no gateway"
            )));
        }
        self.network.dial(host, connection);
        self.after(HANDSHAKE, host, move |world| {
            world.attempt_quic(host, connection, to, 0)
        });
    }

    /// Tries the main port and, after the first attempt, also a spare one.
    fn attempt_quic(
        &mut self,
        host: HostId,
        connection: ConnectionId,
        to: SocketAddr,
        attempt: u32,
    ) {
        if !self.network.is_wanted(host, connection) {
            return;
        }
        let Some(router) = &mut self.hosts[host].router else {
            return;
        };
        let Endpoint { spare, dialled } = &mut router.quic;
        if attempt == 1 {
            spare.retain(|_, connection| self.network.is_wanted(host, *connection));
            dialled.retain(|connection, _| self.network.is_wanted(host, *connection));
            spare.insert(self.rng.random_range(32_768..61_000), connection);
        }
        let own = spare
            .iter()
            .filter(|(_, owner)| **owner == connection)
            .map(|(port, _)| *port);
        let mut ports: Vec<u16> = own.collect();
        ports.insert(self.rng.random_range(0..=ports.len()), DEFAULT_PORT);
        if ports
            .into_iter()
            .any(|port| self.handshake(host, connection, port, to).is_some())
        {
            return;
        }
        if attempt == DIAL_ATTEMPTS {
            return self.dial_failed(host, connection, "no answer");
        }
        self.after(DIAL_PAUSE, host, move |world| {
            world.attempt_quic(host, connection, to, attempt + 1)
        });
    }

    /// Opens the connection if a packet gets from this port to a gateway, and its answer gets back.
    fn handshake(
        &mut self,
        host: HostId,
        connection: ConnectionId,
        port: u16,
        to: SocketAddr,
    ) -> Option<()> {
        let now = self.now();
        let (server, seen_as) = self.nat.route((host, port), to, now)?;
        let (gateway, _) = server;
        let state = self.hosts.get(gateway)?;
        if !self.sites.is_gateway(gateway) || state.router.is_none() || now < state.stopped_until {
            return None;
        }
        self.network
            .paths
            .packet(host, gateway, Traffic::Sleeve, PACKET)
            .first()?;
        self.network.cross_line((host, gateway), HANDSHAKE_SIZE)?;
        self.network.cross_line((gateway, host), HANDSHAKE_SIZE)?;
        self.nat.route(server, seen_as, now)?;
        self.network
            .paths
            .packet(gateway, host, Traffic::Sleeve, PACKET)
            .first()?;
        self.hosts[host]
            .router
            .as_mut()?
            .quic
            .dialled
            .insert(connection, (port, to));
        let (binding, launch) = (Some(self.rng.random()), &self.hosts[host].launch);
        let local = SocketAddr::new(launch.address(host).ip(), port);
        let outbound = Connected {
            remote: to,
            local: Some(local),
            binding,
        };
        let inbound = Connected {
            remote: seen_as,
            local: Some(launch.address(gateway)),
            binding,
        };
        self.establish((host, outbound), connection, (gateway, inbound));
        Some(())
    }

    /// Refreshes the NAT mapping of a connection that its client sends on.
    pub(super) fn refresh_mapping(&mut self, host: HostId, connection: ConnectionId) {
        let router = self.hosts[host].router.as_ref();
        if let Some((port, to)) = router.and_then(|router| router.quic.dialled.get(&connection)) {
            self.nat.route((host, *port), *to, self.network.now);
        }
    }
}
