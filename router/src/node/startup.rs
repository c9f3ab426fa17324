//! What the daemon finds on the host and tells the control plane before [`Node::start`].

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_fastpath::vip::Nics;
use weft_fastpath::{PortId, UnderlayAddress};
use weft_gossip::PeerName;
use weft_sleeve::dataplane::Command;

use super::Node;
use crate::containers::KernelFindings;

impl Node {
    /// Looks up this host's source address towards each peer at startup, before any gossip session
    /// is established.
    ///
    /// Some peers accept unencrypted frames only from certain source networks. The kernel keeps
    /// sending those frames while the router restarts, so the source address is needed right away.
    pub(crate) fn find_own_addresses(
        &mut self,
        towards: impl Fn(IpAddr) -> Option<IpAddr>,
        now: Instant,
    ) {
        self.peers.network.find_own_addresses(towards, now);
    }

    /// Sets the host's addresses. The first handshakes need them to rank their paths.
    pub(crate) fn handle_underlay(&mut self, addresses: &[UnderlayAddress], now: Instant) {
        let network = &mut self.peers.network;
        let plaintext = &network.forwarding.datapaths.config().plaintext;
        let nic = |one: &UnderlayAddress| weft_gossip::Nic {
            address: one.address,
            is_tunnel: one.is_tunnel,
            has_small_mtu: one.has_small_mtu,
            is_trusted: plaintext.allows(Some(one.address.addr())),
        };
        network
            .mesh
            .set_nics(addresses.iter().map(nic).collect(), now);
    }

    /// Sets the interfaces with an address in a trusted subnet; `None` if none can be ruled out.
    pub(crate) fn handle_trusted_interfaces(&mut self, interfaces: Option<BTreeSet<String>>) {
        let known = &mut self.peers.network.forwarding.trusted_interfaces;
        if *known != interfaces {
            *known = interfaces;
            self.updates.compare_host();
        }
    }

    /// Returns the current metrics, without asking the data plane for fresh counters.
    pub(crate) fn metrics(&self, now: Instant) -> weft_api::Metrics {
        self.overview(now).metrics()
    }

    /// Sets the Unix time, for leases and tokens. Call it before [`Self::start`], and again to
    /// follow a clock step.
    pub fn set_clock(&mut self, unix_time: Duration, now: Instant) {
        self.local.containers.set_clock(unix_time, now);
        self.peers.network.mesh.set_clock(unix_time, now);
    }

    /// Corrects the saved state with what the kernel has. Call it before [`Self::start`].
    pub fn adopt_kernel(&mut self, found: &KernelFindings, now: Instant) {
        self.local
            .containers
            .adopt_kernel(found, &mut self.peers.addresses, now);
    }

    /// Notes the MTU that a running container has. Call it after [`Self::adopt_kernel`].
    pub(crate) fn adopt_mtu(&mut self, port: &PortId, bytes: u32) {
        self.local.containers.adopt_mtu(port.into(), bytes);
    }

    /// Restores the pods of other nodes from the records of [`super::Output::SavePods`]. Call it
    /// before [`Self::start`].
    pub fn restore_pods(&mut self, records: &[Vec<u8>]) {
        self.local.policies.restore_pods(records);
    }

    /// Notes that the state of this start is not on disk. The write is retried, and reported while
    /// it fails.
    pub(crate) fn handle_unsaved_start(&mut self) {
        self.durability.change();
    }

    /// Sets the host's NICs before [`Self::start`], so that VIPs left on them by the previous run
    /// are kept.
    pub(crate) fn handle_nics(&mut self, nics: Nics) {
        self.local.vips.set_nics(Some(nics), None);
    }

    /// Advances only the sleeve sessions, and returns the commands for the data plane.
    pub(crate) fn resume_sleeve(&mut self, now: Instant) -> Vec<Command> {
        let mut commands = self.held.take_commands();
        commands.extend(self.peers.network.resume_sleeve(now));
        commands
    }

    /// Starts the next burst of handshakes for [`Self::resume_sleeve`].
    pub(crate) fn start_handshakes(&mut self, now: Instant) {
        self.peers.network.forwarding.handshakes.handle_timeout(now);
    }

    /// Whether the peers have answered enough of the last burst for the next.
    pub(crate) fn has_room_for_handshakes(&self, now: Instant) -> bool {
        self.peers.network.forwarding.handshakes.has_room(now)
    }

    /// Returns the peers that wait for the first answer on a direct sleeve path.
    pub(crate) fn peers_to_resume(&self) -> impl DoubleEndedIterator<Item = &PeerName> {
        self.peers.network.forwarding.datapaths.untried()
    }

    /// Records that the kernel rules out fastpath for as long as this router runs.
    pub(crate) fn handle_no_fastpath(&mut self, reason: &str, now: Instant) {
        tracing::info!(reason, "fastpath is unavailable");
        self.peers
            .network
            .forwarding
            .datapaths
            .handle_kernel(Err(reason.to_owned()), now);
    }
}
