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
mod tokens;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_api::ApiError;
use weft_fastpath::{MacAddr, ProbeDatapath};
use weft_gossip::{Entropy, Mesh, MeshConfig, PeerName, Target, TransportKind};
use weft_ipam::{Allocator, AllocatorConfig, Snapshot};
use weft_sleeve::dataplane::Command;
use weft_sleeve::handshake::{HandshakeConfig, Handshakes};

use crate::api::Call;
use crate::config::Settings;
use addresses::Addresses;
use datapath::Size;
pub(crate) use departures::Removal;
use entries::{RemoveAfter, Software};
pub use launch::Launch;
use network::joining::Joining;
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
    /// Give the DNS server the sites, nearest first.
    Sites(Vec<weft_dns::SiteId>),
    /// Probe the kernel datapath to the peer whose VXLAN device has this MAC address.
    Probe {
        mac: MacAddr,
        size: Size,
        datapath: ProbeDatapath,
    },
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
    pub(crate) link_rates: entries::LinkRates,
    /// What the previous run knew about targets and addresses.
    pub(crate) launch: Launch,
    /// The random seed for the allocator.
    pub(crate) seed: u64,
}

/// The parts of the control plane that deal with other routers. They do not depend on the container
/// modules.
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
    pub(crate) fn new(settings: Arc<Settings>, mut config: PeersConfig, now: Instant) -> Self {
        let joining = Joining {
            configured: config.mesh.targets.clone(),
            added: saved_targets(&config.launch.targets).collect(),
        };
        config.mesh.targets.extend(joining.added.iter().cloned());
        config.mesh.known_addresses = config.launch.known_addresses;
        let MeshConfig {
            incarnation, boot, ..
        } = config.mesh;
        let identity = config.mesh.identity.clone();
        let mut mesh = Mesh::new(config.mesh, config.mesh_entropy, now);
        let suites = config.datapaths.suites;
        let handshakes = HandshakeConfig {
            identity,
            psk: mesh.psk().clone(),
            incarnation,
            boot,
            suites,
        };
        let handshakes = Handshakes::new(handshakes, config.sleeve_entropy);
        mesh.vacate_targets(saved_targets(&config.launch.vacant_targets));
        mesh.set_hints(&config.launch.hints, now);
        // The type of the value selects the record entry. `()` is the ID of one that exists only
        // once per record.
        mesh.set(&(), config.remove_after.map(RemoveAfter).as_ref(), now);
        let has_rates = config.link_rates != entries::LinkRates::default();
        mesh.set(&(), has_rates.then_some(&config.link_rates), now);
        let version = env!("CARGO_PKG_VERSION").to_owned();
        mesh.set(&(), Some(&Software { version }), now);

        let mut allocator = config.ipam.map(|ipam| {
            Allocator::new(
                ipam,
                settings.me,
                settings.nickname.clone(),
                config.seed,
                now,
            )
        });
        if let Some(allocator) = &mut allocator
            && let Some(saved) = config.saved_ipam
            && let Err(reason) = allocator.restore(saved)
        {
            tracing::warn!(%reason, "ignoring part of the saved IPAM state");
        }

        // Another owner in the saved IPAM ring proves that there are peers to wait for, even if
        // their cached records are missing.
        let mut owners = allocator
            .iter()
            .flat_map(|allocator| allocator.owners().into_keys());
        if owners.any(|owner| owner != settings.me) {
            mesh.expect_peers(now);
        }

        let forwarding = Forwarding::new(&mesh, config.datapaths, handshakes);
        let mut network = Network::new(Arc::clone(&settings), mesh, forwarding, joining, now);
        let addresses = Addresses::new(allocator, &mut network, now);
        Self {
            settings,
            network,
            addresses,
            removals: Removals::default(),
            pings: Pings::default(),
        }
    }

    /// Returns the cluster ID, the incarnation and the dial targets, to be saved for the next
    /// start.
    pub(crate) fn launch(&self, incarnation: u64) -> Launch {
        let Network { mesh, joining, .. } = &self.network;
        let vacant = mesh.vacant_targets();
        Launch {
            cluster_id: mesh.cluster_id(),
            incarnation,
            targets: joining.added.iter().map(ToString::to_string).collect(),
            hints: mesh.hints(),
            known_addresses: mesh.known_addresses(),
            vacant_targets: vacant.iter().map(ToString::to_string).collect(),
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
        let quic = targets
            .iter()
            .find(|target| target.transport() != TransportKind::Tcp);
        if let Some(target) = quic
            && !self.settings.gateway
        {
            return Err(ApiError::failed(format!(
                "{target}: only a gateway can dial QUIC targets, and this router is not one: set \
                 {}",
                self.settings.host.setting("gateway")
            )));
        }

        let mut replaced = self.network.mesh.targets();
        replaced.retain(|target| replace && !targets.contains(target));
        self.network.mesh.forget_targets(&replaced, now);
        let Joining { configured, added } = &mut self.network.joining;
        added.retain(|target| !replaced.contains(target));
        // With `replace`, the list may repeat the configured targets. Those are not saved in
        // `added`, or they would still be dialled after their removal from the config.
        added.extend(
            targets
                .iter()
                .filter(|target| !replace || !configured.contains(target))
                .cloned(),
        );
        self.network.mesh.add_targets(targets, now);
        self.addresses
            .peers_changed(&BTreeSet::new(), &self.network.mesh, now);
        Ok(())
    }

    /// Stops dialling targets. Returns a note for each that the config will bring back.
    pub(crate) fn forget_targets(
        &mut self,
        peers: &[String],
        now: Instant,
    ) -> Result<Vec<String>, ApiError> {
        let targets = targets(peers)?;
        let known = self.network.mesh.targets();
        if let Some(unknown) = targets.iter().find(|target| !known.contains(target)) {
            return Err(ApiError::failed(format!(
                "{unknown} is not a dial target of this router"
            )));
        }
        self.network.mesh.forget_targets(&targets, now);
        self.addresses
            .peers_changed(&BTreeSet::new(), &self.network.mesh, now);
        let Joining { configured, added } = &mut self.network.joining;
        added.retain(|target| !targets.contains(target));
        let returning = targets.iter().filter(|target| configured.contains(target));
        Ok(returning
            .map(|target| {
                format!("{target} returns at a restart, unless you delete it from `peers`")
            })
            .collect())
    }

    /// Finds a router, which may be this one, by name or nickname.
    pub(crate) fn resolve(&self, name: &str) -> Result<PeerName, ApiError> {
        naming::resolve(&self.network.mesh, name)
    }

    /// Starts a ping of a peer, given by name or nickname, over its current datapath. Returns the
    /// request to send.
    pub(crate) fn ping(
        &mut self,
        call: &Call,
        name: &str,
        now: Instant,
    ) -> Result<Output, ApiError> {
        let peer = self.resolve(name)?;
        if peer == self.settings.me {
            return Err(ApiError::failed(format!(
                "cannot ping {name}: it is this host"
            )));
        }
        self.pings
            .begin(call.id, peer, &self.network, call.request.timeout(), now)
    }
}

/// Parses the targets in the state file, and skips any that are invalid.
fn saved_targets(saved: &[String]) -> impl Iterator<Item = Target> {
    saved.iter().filter_map(|target| target.parse().ok())
}

/// Parses the targets of an API call.
fn targets(peers: &[String]) -> Result<Vec<Target>, ApiError> {
    let target = |text: &String| {
        text.parse()
            .map_err(|error| ApiError::usage(format!("peer {text}: {error}")))
    };
    peers.iter().map(target).collect()
}
