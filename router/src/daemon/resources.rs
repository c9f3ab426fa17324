//! The host resources that a router acquires before it changes anything: sockets, the claim that
//! keeps other routers off the bridge, and netlink.
//!
//! A launch that cannot succeed fails in this module. All resources are released on drop, so the
//! host stays unchanged.
//!
//! The checks are fatal only at the first launch. On later launches, containers may depend on the
//! router, so it starts even if the host has changed, and `weft status` reports the problems.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::Context as _;
use ipnet::IpNet;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use weft_fastpath::link::Owner;
use weft_fastpath::{BridgeName, Fastpath};
use weft_gossip::io::Transport;

use super::refusal::check_mtu;
use crate::api::io::server::{Api, IncomingCall};
use crate::config::{Config, Ipv6Addresses, Mtu};
use crate::containers::io::attach::AttachSocket;
use crate::reconcile::io::bridge::BridgeClaim;
use crate::reconcile::io::taken_ports::{TakenPorts, unless_taken};
use crate::status::io::http::MetricsServer;
use weft_sleeve::io::udp::Sockets;

/// The capacity of the API call queue. The queue rarely fills, because the servers limit their
/// connections.
const CALLS: usize = 64;

/// The host resources that this router has acquired, and what it has detected about the host.
pub(super) struct HostResources {
    pub(super) claim: BridgeClaim,
    pub(super) fastpath: Fastpath,
    pub(super) transport: Transport,
    pub(super) servers: LocalServers,
    /// The UDP sockets of sleeve and QUIC, until the data plane takes them.
    pub(super) udp: Option<Sockets>,
    /// The local address of the UDP sockets, with an ephemeral port if the configured port is in
    /// use.
    pub(super) listen: SocketAddr,
    pub(super) taken: TakenPorts,
    /// The containers' MTU, unless the cluster has another.
    pub(super) mtu: u32,
    /// Whether the kernel had no objects created by Weft before this launch.
    kernel_was_clean: bool,
    /// Whether an earlier router has left its bridge or its containers on this host.
    pub(super) has_leftovers: bool,
    /// Whether containers are connected to the bridge.
    pub(super) has_containers: bool,
}

impl HostResources {
    /// Acquires all host resources. The error says why the router cannot run on this host.
    pub(super) async fn acquire(config: &Config, has_run_before: bool) -> anyhow::Result<Self> {
        TakenPorts::find(config).wait_for_predecessor().await;
        let servers = LocalServers::bind(config, has_run_before).await?;
        let claim = BridgeClaim::take(config.bridge.as_str())?;
        let bridge: BridgeName = config.bridge.as_str().parse()?;
        let fastpath = Fastpath::new(bridge.clone())?;

        let actual = fastpath.observe_links().await?;
        let kernel_was_clean = actual.ours(&bridge).is_empty();
        let has_containers = !fastpath.attached_links().await?.is_empty();
        let bridge_link = actual.links.get(bridge.as_str());
        let has_own_bridge = bridge_link.is_some_and(|link| matches!(link.owner, Owner::Ours(_)));
        let has_leftovers = has_containers || has_own_bridge;
        let in_use = bridge_link.filter(|_| has_containers).map(|link| link.mtu);
        let mtu = container_mtu(&fastpath, config, in_use).await?;

        let mut listen = SocketAddr::new(
            config.listen.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
            config.ports.mesh,
        );
        let transport = unless_taken(listen_on(listen).await, has_run_before)?;
        let mut taken = TakenPorts {
            mesh: transport.is_none().then_some(listen),
            sleeve: None,
            metrics: config.metrics.filter(|_| servers.metrics.is_none()),
        };
        let mut spare = SocketAddr::new(listen.ip(), 0);
        if taken.is_address_missing() {
            spare.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        let transport = match transport {
            Some(transport) => transport,
            None => listen_on(spare).await?,
        };
        if taken.mesh.is_some() {
            // The mesh port is in use, so the listener has an ephemeral port. Accept no connections
            // there, because the firewall does not block containers from that port.
            transport.stop_listening();
        }

        let mut udp = None;
        if config.sleeve {
            let bound = unless_taken(Sockets::bind(listen), has_run_before).transpose();
            if bound.is_none() {
                taken.sleeve = Some(listen);
                listen = spare;
            }
            let sockets = bound
                .unwrap_or_else(|| Sockets::bind(spare))
                .with_context(|| format!("UDP {listen} cannot be bound"))?;
            listen.set_port(sockets.port()?);
            udp = Some(sockets);
        }

        Ok(Self {
            claim,
            fastpath,
            transport,
            servers,
            udp,
            listen: SocketAddr::new(spare.ip(), listen.port()),
            taken,
            mtu,
            kernel_was_clean,
            has_leftovers,
            has_containers,
        })
    }

    /// Removes the kernel objects that a failed launch created. Does nothing if Weft objects
    /// existed before the launch.
    pub(super) async fn undo(&mut self) {
        if self.kernel_was_clean {
            for error in self.fastpath.teardown().await.errors {
                tracing::warn!(%error, "cannot remove all kernel objects of the failed launch");
            }
        }
    }
}

/// The sockets of the local API and of `/metrics`, bound but not yet served.
pub(super) struct LocalServers {
    metrics: Option<MetricsServer>,
    attach: AttachSocket,
    /// The API socket. It is bound first and dropped last, so that its directory is empty by then
    /// and can be removed.
    api: Api,
}

impl LocalServers {
    async fn bind(config: &Config, has_run_before: bool) -> anyhow::Result<Self> {
        let api = Api::bind(&config.socket)?;
        let attach = AttachSocket::bind(&config.socket)?;
        let metrics = match config.metrics {
            Some(address) => {
                let bound = MetricsServer::bind(address, config.bridge.as_str().parse()?).await;
                unless_taken(bound, has_run_before)?
            }
            None => None,
        };
        Ok(Self {
            metrics,
            attach,
            api,
        })
    }

    /// Starts the servers. Calls arrive in the returned queue.
    pub(super) fn serve(self) -> (JoinSet<()>, mpsc::Receiver<IncomingCall>) {
        let (calls_in, calls) = mpsc::channel(CALLS);
        let mut servers = JoinSet::new();
        servers.spawn(self.api.serve(calls_in.clone()));
        servers.spawn(self.attach.serve(calls_in.clone()));
        if let Some(metrics) = self.metrics {
            servers.spawn(metrics.serve(calls_in));
        }
        (servers, calls)
    }
}

/// Listens for peers on all addresses of both families, or only on IPv4 where the host has no IPv6.
async fn listen_on(listen: SocketAddr) -> std::io::Result<Transport> {
    if listen.ip().is_unspecified()
        && let Ok(transport) = Transport::bind((Ipv6Addr::UNSPECIFIED, listen.port()).into()).await
    {
        return Ok(transport);
    }
    Transport::bind(listen).await
}

/// Returns `--mtu`, else `in_use`, the MTU of running containers, else the underlay MTU minus the
/// VXLAN overhead.
pub(super) async fn container_mtu(
    fastpath: &Fastpath,
    config: &Config,
    in_use: Option<u32>,
) -> anyhow::Result<u32> {
    let mtu = match config.mtu.map(|mtu| u32::from(mtu.get())).or(in_use) {
        Some(mtu) => mtu,
        None => {
            let measured = underlay_mtu(fastpath, config).await?;
            measured.clamp(*Mtu::VALID.start(), *Mtu::VALID.end())
        }
    };
    // The underlay may change, so a derived MTU that is too small is not a `ConfigError`, which
    // would keep the service manager from trying again.
    check_mtu(config, mtu).map_err(anyhow::Error::msg)?;
    Ok(mtu)
}

/// Returns the largest container MTU that fits the interfaces and the peers which the settings
/// name, and else the default route.
async fn underlay_mtu(fastpath: &Fastpath, config: &Config) -> anyhow::Result<u32> {
    let inspector = fastpath.inspector();
    let peers: Vec<_> = config
        .peers
        .iter()
        .filter_map(|peer| Some(peer.address()?.ip()))
        .collect();
    let mut networks = config.trusted_subnets.clone();
    networks.extend(config.listen.map(IpNet::from));
    let native = config.native_routing.as_ref().map(|name| name.as_str());
    let Some(mut named) = inspector.container_mtu_on(&networks, native).await? else {
        return Ok(inspector.container_mtu(&peers).await?);
    };
    // Sleeve fragments what a trusted tunnel cannot carry, so that tunnel does not rule IPv6 out.
    if config.ipv6.is_some() {
        named = named.max(Ipv6Addresses::SMALLEST_MTU);
    }
    if peers.is_empty() {
        return Ok(named);
    }
    Ok(named.min(inspector.container_mtu(&peers).await?))
}
