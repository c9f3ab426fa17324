//! Derives the configuration of each component from the router's configuration and the saved state.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::num::NonZero;

use nix::sys::socket::SockType;
use weft_api::Installation;
use weft_dns::{NameServer, Zone};
use weft_fastpath::nat::{HostPort, Protocol, Reserved};
use weft_fastpath::{MacAddr, NativeRouting};
use weft_gossip::{BootId, Entropy, Identity, Incarnation, MeshConfig, PeerName, Psk};
use weft_sleeve::io::capture::CaptureMode;
use weft_sleeve::io::dataplane;
use weft_sleeve::suite::{Suite, Suites};

use crate::api::io::socket::{SocketFile, bind_private};
use crate::config::{Capture, Cipher, Config, ConfigError, KernelConfig};
use crate::discovery::io::DiscoverySocket;
use crate::io::clock;
use crate::node::NodeConfig;
use crate::peers::datapath::{DatapathConfig, Plaintext};
use crate::peers::entries::LinkRates;
use crate::store::State;
use crate::store::io::{self as store, Loaded, Store};
use crate::store::names;

/// Decodes the saved state, and increments the incarnation, so that the record of this run
/// supersedes those of earlier runs.
pub(super) fn next_state(config: &Config, loaded: &Loaded) -> Result<State, ConfigError> {
    let dir = config.state_dir.display();
    let mut state = loaded
        .state(&config.state_dir)
        .map_err(|error| ConfigError(error.to_string()))?;
    // A managed router keeps serving the pods of its old cluster, and `weft-kube` resets it once
    // they are gone.
    if let Some((given, saved)) = config.cluster_id.zip(state.launch.cluster_id)
        && given != saved
        && !config.managed
    {
        return Err(ConfigError(format!(
            "the state in {dir} belongs to the cluster {saved}, not to {given}: set `cluster-id` \
             to {saved}"
        )));
    }
    state.launch.cluster_id = state.launch.cluster_id.or(config.cluster_id);
    state.launch.incarnation += 1;
    Ok(state)
}

pub(super) fn log_start(config: &Config, me: PeerName, incarnation: u64, psk: &Psk) {
    let encrypted = !psk.is_open();
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"), peer = %me, nickname = %config.nickname,
        incarnation, encrypted, "router starts"
    );
}

/// Starts the DNS server, unless it is disabled.
pub(super) fn name_server(
    config: &Config,
    store: &Store,
    loaded: &Loaded,
) -> anyhow::Result<Option<(NameServer, SocketFile)>> {
    if !config.dns {
        return Ok(None);
    }
    let (plugin, file) = bind_private(&weft_api::dns_socket(&config.socket), SockType::Stream)?;
    let bridge = config.bridge.as_str().to_owned();
    let mut zone = Zone::new(config.ranges().collect());
    let state = loaded.state(&config.state_dir)?;
    zone.add_former(names::decode(&store.names(), state));
    let server = NameServer::spawn(bridge, plugin, zone, config.dns_pending_limit.into())?;
    Ok(Some((server, file)))
}

/// Starts the discovery socket. A router that cannot does its other work all the same.
pub(super) fn discovery_socket(config: &Config) -> Option<DiscoverySocket> {
    DiscoverySocket::spawn(&weft_api::discovery_socket(&config.socket))
        .inspect_err(|error| {
            tracing::warn!(
                %error,
                "this host has no discovery socket; free its path, mount only its directory into \
                 containers, and restart the router"
            );
        })
        .ok()
}

/// Returns the ports that this router listens on.
pub(super) fn reserved_ports(config: &Config) -> Reserved {
    let address = config.listen.filter(|address| !address.is_unspecified());
    let mesh_port = |protocol, port| HostPort {
        protocol,
        address,
        port,
    };
    let mut mesh = vec![mesh_port(Protocol::Tcp, config.ports.mesh)];
    if config.sleeve {
        mesh.push(mesh_port(Protocol::Udp, config.ports.mesh));
    }
    if config.fastpath {
        mesh.push(mesh_port(Protocol::Udp, config.ports.vxlan));
    }

    let mut local = Vec::new();
    if let Some(metrics) = config.metrics {
        local.push(HostPort {
            protocol: Protocol::Tcp,
            address: Some(metrics.ip()),
            port: metrics.port(),
        });
    }
    if config.dns {
        let address = Some(weft_api::DNS_ADDRESS.into());
        local.extend([Protocol::Tcp, Protocol::Udp].map(|protocol| HostPort {
            protocol,
            address,
            port: 53,
        }));
    }
    Reserved { mesh, local }
}

/// Returns the native routing state; `None` if it is disabled. `neighbours` holds the MAC addresses
/// of the hosts whose natively routed packets the kernel already accepts.
pub(super) fn native(
    config: &Config,
    me: PeerName,
    neighbours: BTreeSet<MacAddr>,
) -> Option<NativeRouting> {
    let interface = config.native_routing.as_ref()?.to_string();
    let new = NativeRouting::new(interface, config.range?, MacAddr::vxlan_of(me.as_u64()));
    Some(NativeRouting { neighbours, ..new })
}

fn random<const N: usize>() -> [u8; N] {
    Entropy::system().bytes()
}

/// Reads the identity from the state directory, or generates one at the first start.
pub(super) fn identity(config: &Config, store: &Store) -> anyhow::Result<Identity> {
    if let Some(key) = store::identity(&config.state_dir)? {
        return Ok(Identity::from_secret(key));
    }
    let key = random();
    store.save_identity(&key)?;
    Ok(Identity::from_secret(key))
}

/// Finds out how this router is run. The DaemonSet names its pod in the environment, and systemd
/// its main process.
pub(super) fn installation(config: &Config) -> Installation {
    let pid = std::process::id();
    if let Ok(namespace) = std::env::var("WEFT_POD_NAMESPACE")
        && let Ok(pod) = std::env::var("WEFT_POD_NAME")
    {
        return Installation::DaemonSet { namespace, pod };
    }
    if std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|main| main == pid.to_string()) {
        return Installation::Service;
    }
    let socket = config.socket.display().to_string();
    Installation::Manual {
        pid,
        socket: (socket != weft_api::DEFAULT_SOCKET).then_some(socket),
    }
}

/// Returns how many routers have crashed in this container; `None` unless `weft-kube launch`
/// supervises them.
pub(super) fn crashes() -> Option<u64> {
    std::env::var("WEFT_POD_CRASHES").ok()?.parse().ok()
}

fn suites(cipher: Cipher) -> Suites {
    match cipher {
        Cipher::Auto => dataplane::accepted_suites(),
        Cipher::Aes256Gcm => Suites::only(Suite::Aes),
        Cipher::ChaCha20Poly1305 => Suites::only(Suite::ChaCha),
    }
}

pub(super) fn capture_mode(config: &Config) -> CaptureMode {
    match config.capture {
        Capture::Auto => CaptureMode::Auto,
        Capture::Vnet => CaptureMode::Vnet,
        Capture::Pcap => CaptureMode::Pcap,
    }
}

/// Returns the configuration of the control plane. The fields that are left empty here are filled
/// in from the disk and the kernel by `saved::restore` and `Node::new`.
pub(super) fn node_config(
    config: &Config,
    identity: Identity,
    state: &State,
    kernel: KernelConfig,
) -> NodeConfig {
    let mesh = MeshConfig {
        identity,
        cluster_id: state.launch.cluster_id,
        incarnation: Incarnation(state.launch.incarnation),
        boot: BootId(u64::from_le_bytes(random())),
        nickname: config.nickname.to_string(),
        site: config.site.to_string(),
        keyring: config.keyring(),
        unix_time: clock::unix_time(),
        membership: weft_gossip::SavedMembership::default(),
        addresses: config
            .listen
            .map(|ip| SocketAddr::new(ip, config.ports.mesh))
            .into_iter()
            .collect(),
        listen_port: config.ports.mesh,
        gateway: config.gateway.then_some(config.ports.mesh),
        discovery: config.discovery,
        targets: config.peers.clone(),
        cluster_entries: weft_gossip::EntryBatch::default(),
        known_addresses: Vec::new(),
        directory: Vec::new(),
    };
    let ipam = config.range.map(|range| weft_ipam::AllocatorConfig {
        range,
        voters: config.init.voters.map(NonZero::get),
    });
    let datapaths = DatapathConfig {
        sleeve: config.sleeve.then_some(config.ports.mesh),
        fastpath: config.fastpath.then_some(config.ports.vxlan),
        vni: config.vni.get(),
        mtu: u16::try_from(kernel.mtu).unwrap_or(u16::MAX),
        plaintext: Plaintext::Within(config.trusted_subnets.clone()),
        suites: suites(config.cipher),
    };
    NodeConfig {
        mesh,
        ipam,
        remove_after: config.remove_after,
        link_rates: LinkRates {
            uplink: config.uplink_rate,
            downlink: config.downlink_rate,
        },
        ipv6: config.ipv6,
        datapaths,
        kernel,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        seed: u64::from_le_bytes(random()),
        installation: installation(config),
        policies: crate::policy::PolicyStart::default(),
        mesh_entropy: Entropy::system(),
        sleeve_entropy: Entropy::system(),
    }
}
