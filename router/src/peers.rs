//! The other routers: gossip sessions, datapath selection, IPAM and membership.

pub(crate) mod addresses;
pub mod datapath;
mod departures;
pub mod entries;
mod founding;
mod launch;
pub(crate) mod network;
mod ping;
mod removals;
mod schema;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_api::{ApiError, Response};
use weft_fastpath::{MacAddr, ProbeDatapath};
use weft_gossip::{ClusterEntry, Entropy, Membership, Mesh, MeshConfig, PeerName, Target, TransportKind};
use weft_ipam::{Allocator, AllocatorConfig, Snapshot};
use weft_sleeve::dataplane::Command;
use weft_sleeve::handshake::{HandshakeConfig, Handshakes};

use crate::api::Call;
use crate::config::Settings;
use addresses::Addresses;
use datapath::{Datapaths, Size};
use entries::{HostInstallation, RemoveAfter, Software};
pub use launch::Launch;
use network::{Forwarding, Network, naming};
use ping::Pings;
pub(crate) use removals::Electorate;
use removals::Removals;

/// An effect that [`Peers`] requests.
#[derive(Debug)]
pub(crate) enum Output {
    /// Dial a peer, or send on or close a connection.
    Transport(weft_gossip::Output),
    /// Send a command to the data plane.
    Data(Command),
    /// Probe the kernel datapath to the peer whose VXLAN device has this MAC address.
    Probe { mac: MacAddr, size: Size, datapath: ProbeDatapath },
    /// Look up the source address of the route to a peer.
    FindRoute { peer: PeerName, address: IpAddr },
}

/// The configuration of [`Peers`], including the state saved by the previous run.
pub(crate) struct PeersConfig {
    pub(crate) mesh: MeshConfig,
    pub(crate) mesh_entropy: Entropy,
    pub(crate) datapaths: datapath::DatapathConfig,
    pub(crate) sleeve_entropy: Entropy,
    /// The IPAM configuration; `None` with `--range none`.
    pub(crate) ipam: Option<AllocatorConfig>,
    pub(crate) saved_ipam: Option<Snapshot>,
    /// How long this router may be unreachable before its peers may remove it (`--remove-after`).
    pub(crate) remove_after: Option<Duration>,
    /// What the previous run knew about targets and gateways.
    pub(crate) launch: Launch,
    /// The random seed for the allocator.
    pub(crate) seed: u64,
}

/// The parts of the control plane that deal with other routers. They do not depend on the container modules.
pub(crate) struct Peers {
    settings: Arc<Settings>,
    /// The endpoints behind each router, and the datapath to it.
    pub(crate) network: Network,
    /// The IPAM allocator and the record entries that it publishes.
    pub(crate) addresses: Addresses,
    /// Majority votes on removing unreachable peers.
    pub(crate) removals: Removals,
    pub(crate) pings: Pings,
}

impl Peers {
    /// Creates the peer state from the configuration and the state that the previous run saved.
    pub(crate) fn new(settings: Arc<Settings>, config: PeersConfig, now: Instant) -> Self {
        let datapaths = Datapaths::new(config.datapaths);
        let handshakes = HandshakeConfig {
            identity: config.mesh.identity.clone(),
            psk: config.mesh.psk.clone(),
            incarnation: config.mesh.incarnation,
            boot: config.mesh.boot,
            suites: datapaths.config().suites,
        };
        let handshakes = Handshakes::new(handshakes, config.sleeve_entropy);
        let mut mesh = Mesh::new(config.mesh, config.mesh_entropy, now);
        mesh.vacate_targets(config.launch.vacant_targets.iter().filter_map(|target| target.parse().ok()));
        mesh.recall_gateways(&config.launch.gateways, now);
        mesh.set(&(), config.remove_after.map(RemoveAfter).as_ref(), now);
        mesh.set(&(), Some(&Software { version: env!("CARGO_PKG_VERSION").to_owned() }), now);
        mesh.set(&(), Some(&HostInstallation(settings.host.installation.clone())), now);
        let mut allocator = config
            .ipam
            .map(|ipam| Allocator::new(ipam, settings.me, settings.nickname.clone(), config.seed, now));
        if let Some(Err(reason)) =
            allocator.as_mut().zip(config.saved_ipam).map(|(allocator, saved)| allocator.restore(saved))
        {
            tracing::warn!(%reason, "ignoring part of the saved IPAM state");
        }
        // The cache of peer records may be missing, but the ring also shows that there are peers.
        let mut owners = allocator.iter().flat_map(|allocator| allocator.owners().into_keys());
        if owners.any(|owner| owner != settings.me) {
            mesh.expect_peers(now);
        }
        let forwarding = Forwarding::new(&mesh, datapaths, handshakes);
        let mut network =
            Network::new(Arc::clone(&settings), mesh, forwarding, config.launch.launched_with, now);
        let addresses = Addresses::new(allocator, &mut network, now);
        Self { settings, network, addresses, removals: Removals::default(), pings: Pings::default() }
    }

    /// Returns the cluster ID, the incarnation and the dial targets, to be saved for the next start.
    pub(crate) fn launch(&self, incarnation: u64) -> Launch {
        let targets = self.network.mesh.targets().iter().map(ToString::to_string).collect();
        Launch {
            cluster_id: self.network.mesh.cluster_id(),
            incarnation,
            launched_with: self.network.joining.launched_with.clone(),
            targets,
            gateways: self.network.mesh.gateway_addresses(),
            vacant_targets: self.network.mesh.vacant_targets().iter().map(ToString::to_string).collect(),
        }
    }

    /// Adds dial targets. With `replace`, forgets all other targets.
    pub(crate) fn add_targets(
        &mut self,
        peers: &[String],
        replace: bool,
        now: Instant,
    ) -> Result<(), ApiError> {
        let targets = targets(peers)?;
        let dialled = |target: &&Target| target.transport() == TransportKind::Tcp || self.settings.gateway;
        if let Some(target) = targets.iter().find(|target| !dialled(target)) {
            return Err(ApiError::failed(format!(
                "{target}: only a gateway can dial QUIC targets, and this router is not one: set {}",
                self.settings.host.setting("gateway")
            )));
        }
        let mut replaced = self.network.mesh.targets();
        replaced.retain(|target| replace && !targets.contains(target));
        self.network.mesh.forget_targets(&replaced, now);
        self.network.mesh.add_targets(targets, now);
        self.addresses.peers_changed(&BTreeSet::new(), &self.network.mesh, now);
        Ok(())
    }

    pub(crate) fn forget_targets(&mut self, peers: &[String], now: Instant) -> Result<(), ApiError> {
        let (targets, known) = (targets(peers)?, self.network.mesh.targets());
        if let Some(unknown) = targets.iter().find(|target| !known.contains(target)) {
            return Err(ApiError::failed(format!("{unknown} is not a dial target of this router")));
        }
        self.network.mesh.forget_targets(&targets, now);
        self.addresses.peers_changed(&BTreeSet::new(), &self.network.mesh, now);
        Ok(())
    }

    /// Finds a peer by name or nickname among the known peers and the owners of addresses.
    fn resolve(&self, name: &str) -> Result<PeerName, ApiError> {
        naming::resolve(&self.network.mesh, name, self.addresses.owners())
    }

    /// Returns the public key of a peer.
    pub(crate) fn key(&self, name: Option<&str>) -> Result<Response, ApiError> {
        let record = match name.filter(|name| !self.settings.is_me(name)) {
            None => self.network.mesh.own_record(),
            Some(name) => self.network.mesh.record(self.resolve(name)?).ok_or_else(|| {
                ApiError::failed(format!(
                    "the public key of {name} is no longer known; pass the public key instead of the name"
                ))
            })?,
        };
        Ok(Response::Done(vec![hex::encode(record.signing_key)]))
    }

    /// Starts a ping of a peer, given by name or nickname, over its current datapath. Returns the request to send.
    pub(crate) fn ping(&mut self, call: &Call, name: &str, now: Instant) -> Result<Output, ApiError> {
        if self.settings.is_me(name) {
            return Err(ApiError::failed(format!("cannot ping {name}: it is this host")));
        }
        self.pings.begin(call.id, self.resolve(name)?, &self.network, call.request.timeout(), now)
    }

    /// Applies the CA's decision to authorize or revoke a router. Inherits the addresses of a revoked router.
    pub(crate) fn decide_membership(
        &mut self,
        entry: &ClusterEntry,
        key: &[u8; 32],
        membership: Membership,
        now: Instant,
    ) -> Result<Response, ApiError> {
        let (peer, authorizes) = (PeerName::of_key(key), membership == Membership::Authorized);
        if !authorizes && !self.network.mesh.cluster_entries().has_ca() {
            let text = "this cluster has no CA (--ca), so no peer can be revoked; `weft peer remove` removes a \
                        peer that will not come back";
            return Err(ApiError::failed(text));
        }
        let who = format!("{} ({peer})", self.network.nickname(peer));
        let mesh = &mut self.network.mesh;
        mesh.set_cluster_entry(entry.clone(), now)
            .map_err(|error| ApiError::failed(network::refusals::explain_entry_error(&error)))?;
        if mesh.cluster_entries().awaits_signature(entry) {
            return Ok(Response::Done(vec![format!("authorized {who} for a CA key that is not in use yet")]));
        }
        tracing::info!(%peer, authorizes, "the CA has authorized or revoked a router");
        if !authorizes && peer != self.settings.me {
            self.addresses.inherit(peer, now);
        }
        let verb = if authorizes { "authorized" } else { "revoked" };
        Ok(Response::Done(vec![format!("{verb} {who}")]))
    }
}

fn targets(peers: &[String]) -> Result<Vec<Target>, ApiError> {
    let target =
        |text: &String| text.parse().map_err(|error| ApiError::usage(format!("peer {text}: {error}")));
    peers.iter().map(target).collect()
}
