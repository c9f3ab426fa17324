//! Sends probes by VXLAN and without a tunnel, and receives the answers of the peers' kernels.
//!
//! The socket is bound to the bridge. It is opened when the bridge has been set up, and again if the bridge was
//! replaced.

use std::time::Duration;

use ipnet::Ipv4Net;
use tokio::time::sleep;
use weft_fastpath::{BridgeName, Direct, MacAddr, ProbeEvent, ProbeSocket};

use crate::carrier::ProbeCarrier;

/// How often the socket is opened again after an error. A bridge that was removed is made again in about 100 ms.
const RETRY: Duration = Duration::from_millis(200);

/// The probe socket, while there is a bridge.
pub struct Prober {
    bridge: BridgeName,
    /// The range of the containers' addresses, if packets may travel without a tunnel.
    range: Option<Ipv4Net>,
    socket: Option<ProbeSocket>,
    /// The socket has failed and must be opened again.
    broken: bool,
    /// The missing permission was logged.
    warned: bool,
}

impl Prober {
    /// Remembers the bridge. [`Self::open`] opens the socket.
    #[must_use]
    pub fn new(bridge: BridgeName, range: Option<Ipv4Net>) -> Self {
        Self { bridge, range, socket: None, broken: false, warned: false }
    }

    /// Opens the socket, unless it is open. The bridge and the VXLAN device must exist.
    pub fn open(&mut self) {
        if self.socket.is_none() {
            match ProbeSocket::open(&self.bridge) {
                Ok(socket) => (self.socket, self.broken, self.warned) = (Some(socket), false, false),
                // Without probes fastpath is never used. The reason is logged once.
                Err(error) if error.errno() == Some(libc::EPERM) && !self.warned => {
                    self.warned = true;
                    tracing::warn!(%error, "VXLAN paths cannot be probed, so fastpath is not used");
                }
                Err(error) => tracing::debug!(%error, "the probe socket cannot be opened yet"),
            }
        }
    }

    /// Sends a probe. If that fails, the probe counts as lost on the path.
    pub fn send(&mut self, to: MacAddr, size: u16, way: ProbeCarrier) {
        let sent = self.socket.as_mut().map(|socket| match (way, self.range) {
            (ProbeCarrier::Direct, Some(range)) => {
                socket.send_direct(to, size, Direct::probe_addresses(range))
            }
            (ProbeCarrier::Direct, None) | (ProbeCarrier::Vxlan, _) => socket.send(to, size),
        });
        if let Some(Err(error)) = sent {
            tracing::debug!(%error, "a probe cannot be sent");
            // The bridge is gone. Receiving may not report that, so the socket is closed here.
            if error.is_gone() {
                (self.socket, self.broken) = (None, true);
            }
        }
    }

    /// Returns an event that has already arrived.
    pub fn try_recv(&mut self) -> Option<ProbeEvent> {
        self.socket.as_mut()?.try_recv()
    }

    /// Waits for the next event. It can be cancelled without losing one.
    pub async fn recv(&mut self) -> ProbeEvent {
        loop {
            match &mut self.socket {
                Some(socket) => match socket.recv().await {
                    Ok(event) => return event,
                    Err(error) => {
                        tracing::debug!(%error, "the probe socket has failed and is opened again");
                        (self.socket, self.broken) = (None, true);
                    }
                },
                None if self.broken => {
                    sleep(RETRY).await;
                    self.open();
                }
                None => std::future::pending().await,
            }
        }
    }
}
