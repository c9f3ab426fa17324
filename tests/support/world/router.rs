//! The launch options and running state of a simulated router.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weft_fastpath::{BridgeName, Fdb, MacAddr, NativeRouting};
use weft_gossip::{BootId, Entropy, Identity, Incarnation, MeshConfig, SavedMembership, Target};
use weft_ipam::AllocatorConfig;
use weft_router::config::KernelConfig;
use weft_router::config::Ports;
use weft_router::containers::KernelFindings;
use weft_router::node::{Node, NodeConfig};
use weft_router::peers::datapath::{DatapathConfig, Plaintext};
use weft_router::peers::entries::LinkRates;
use weft_router::policy::PolicyStart;
use weft_router::reconcile::{DesiredKernel, Remotes};
use weft_router::store::State;
use weft_sleeve::dataplane::{Dataplane, Setup};
use weft_sleeve::keys::KeyLimits;
use weft_sleeve::suite::Suites;

use super::events::HostId;
use super::features::Features;
use super::paths::INTERFACE_MTU;
use super::quic::Endpoint;
use super::reconciler::Job;
use crate::Founding;

/// What VXLAN adds to a container's packet, in bytes.
const VXLAN_IPV4: usize = 50;
const VXLAN_IPV6: usize = 70;
const VNI: u32 = 0x77;

/// How a router is launched.
#[derive(Clone, Debug)]
pub(super) struct Launch {
    pub(super) range: ipnet::Ipv4Net,
    pub(super) founding: Founding,
    /// The number in `--init consensus=N`.
    pub(super) voters: Option<usize>,
    /// The others may remove it when it has been silent for this long.
    pub(super) remove_after: Option<Duration>,
    /// There is a cluster secret.
    pub(super) secret: bool,
    /// Frames may travel unencrypted between all hosts, although there is a secret.
    pub(super) trusted: bool,
    /// The hosts that it dials at launch.
    pub(super) peers: Vec<HostId>,
    pub(super) fastpath: bool,
    pub(super) sleeve: bool,
    /// The kernel can make VXLAN devices.
    pub(super) has_vxlan: bool,
    /// The hosts have IPv6 addresses.
    pub(super) ipv6: bool,
    pub(super) key_limits: KeyLimits,
    /// Handshakes and signatures are computed as in production, which takes most of the time of a
    /// simulation.
    pub(super) real_keys: bool,
    /// Where keys are drawn from. None: from the seed of the world.
    pub(super) entropy: Option<fn() -> Entropy>,
    pub(super) features: Features,
}

impl Launch {
    /// The largest container MTU that the links allow.
    pub(super) fn mtu(&self) -> usize {
        INTERFACE_MTU - if self.ipv6 { VXLAN_IPV6 } else { VXLAN_IPV4 }
    }

    /// Where the mesh port of a host is.
    pub(super) fn address(&self, host: HostId) -> SocketAddr {
        SocketAddr::new(
            self.features.sites.address(host, self.ipv6),
            Ports::default().mesh,
        )
    }

    pub(super) fn identity(&self, key: [u8; 32]) -> Identity {
        if self.real_keys {
            Identity::from_secret(key)
        } else {
            Identity::simulated(key)
        }
    }

    fn plaintext(&self) -> Plaintext {
        let subnets = ["10.99.0.0/16", "fd99::/16"]
            .into_iter()
            .filter(|_| self.trusted);
        Plaintext::Within(
            subnets
                .map(|subnet| subnet.parse().expect("this is a network"))
                .collect(),
        )
    }

    /// Whether frames may travel unencrypted between the hosts.
    pub(super) fn allows_clear_text(&self) -> bool {
        !self.secret || self.trusted
    }
}

/// A router that runs.
pub(super) struct Router {
    pub(super) node: Node,
    pub(super) data: Dataplane,
    pub(super) quic: Endpoint,
    /// The transport events of the next batch.
    pub(super) received: Vec<weft_gossip::Input>,
    /// The desired kernel state.
    pub(super) desired: DesiredKernel,
    /// The same, with the updates that the reconciler has yet to take.
    pub(super) sent: DesiredKernel,
    /// The reconciler's queued jobs.
    pub(super) kernel_jobs: VecDeque<Job>,
    /// The last generation that the reconciler applied.
    pub(super) applied: u64,
    pub(super) kernel_is_busy: bool,
    /// Whether a reconcile pass is scheduled.
    pub(super) reconcile_scheduled: bool,
    /// The next timer of the control plane and of the data plane.
    pub(super) control_due: Option<Duration>,
    pub(super) data_due: Option<Duration>,
    /// When a timer last fired, and how often in a row at that instant.
    pub(super) due_again: (Duration, u32),
    pub(super) is_writing: bool,
}

impl Router {
    /// Starts a router as `daemon.rs` does, up to its first reconcile pass.
    pub(super) fn start(
        launch: &Launch,
        (nickname, identity): (&str, &Identity),
        state: State,
        (directory, policies): (Vec<u8>, PolicyStart),
        (found, unix_time): (KernelFindings, Duration),
        seed: u64,
        now: Instant,
    ) -> Self {
        let me = identity.name();
        let noise_key = *identity.noise_key();
        let mut config = node_config(
            launch, nickname, identity, &state, directory, unix_time, seed,
        );
        config.policies = policies;
        let mut node = Node::new(config, state, now);
        let setup = Setup {
            me,
            noise_key,
            psk: node.psk().clone(),
            limits: launch.key_limits,
        };
        node.set_clock(unix_time, now);
        node.adopt_kernel(&found, now);
        let (local, remotes) = node.start(now);
        let desired = DesiredKernel {
            me,
            ports: Ports::default(),
            listen: None,
            trusted_subnets: Vec::new(),
            vni: launch.fastpath.then_some(VNI),
            remotes: Remotes::new(remotes, local.links.mac),
            local,
            inherited: Fdb::default(),
            native: launch.features.native_routing.then(|| {
                NativeRouting::new(
                    "eth0".to_owned(),
                    launch.range,
                    MacAddr::vxlan_of(me.as_u64()),
                )
            }),
        };
        Self {
            node,
            data: Dataplane::new(&setup, now),
            quic: Endpoint::default(),
            received: Vec::new(),
            sent: desired.clone(),
            desired,
            kernel_jobs: VecDeque::new(),
            applied: 0,
            kernel_is_busy: false,
            reconcile_scheduled: false,
            control_due: None,
            data_due: None,
            due_again: (Duration::ZERO, 0),
            is_writing: false,
        }
    }
}

fn node_config(
    launch: &Launch,
    nickname: &str,
    identity: &Identity,
    state: &State,
    directory: Vec<u8>,
    unix_time: Duration,
    seed: u64,
) -> NodeConfig {
    let ports = Ports::default();
    let mtu = u16::try_from(launch.mtu() - launch.features.unlike.mtu_deficit).unwrap_or(u16::MAX);
    let mesh = MeshConfig {
        known_addresses: Vec::new(),
        identity: identity.clone(),
        cluster_id: state.launch.cluster_id,
        incarnation: Incarnation(state.launch.incarnation),
        boot: BootId(seed),
        nickname: nickname.to_owned(),
        site: launch.features.site(),
        keyring: launch.keyring(),
        unix_time,
        membership: SavedMembership::default(),
        addresses: Vec::new(),
        listen_port: ports.mesh,
        gateway: launch.features.is_gateway().then_some(ports.mesh),
        discovery: true,
        targets: launch
            .targets()
            .iter()
            .filter_map(|target| target.parse::<Target>().ok())
            .collect(),
        cluster_entries: weft_gossip::EntryBatch::default(),
        directory,
    };
    NodeConfig {
        mesh,
        ipam: Some(AllocatorConfig {
            range: launch.range,
            voters: launch.voters,
        }),
        remove_after: launch.remove_after,
        link_rates: LinkRates::default(),
        ipv6: launch.container_ipv6(),
        datapaths: DatapathConfig {
            sleeve: launch.sleeve.then_some(ports.mesh),
            fastpath: launch.fastpath.then_some(ports.vxlan),
            vni: VNI,
            mtu,
            plaintext: launch.plaintext(),
            suites: Suites::accepted(seed.is_multiple_of(3) && launch.entropy.is_none()),
        },
        kernel: KernelConfig {
            bridge: BridgeName::default(),
            mtu: u32::from(mtu),
            is_mtu_configured: false,
            offloads: true,
            sleeve: launch.sleeve,
            dns: true,
            reserved: weft_fastpath::nat::Reserved::default(),
            limits: weft_fastpath::PortLimits::default(),
            routed_subnets: launch.features.unlike.subnets.clone(),
            route_masquerade: true,
            host_boot: None,
        },
        version: "simulated".to_owned(),
        seed,
        installation: weft_api::Installation::Service,
        policies: PolicyStart::default(),
        mesh_entropy: launch
            .entropy
            .map_or_else(|| Entropy::seeded(seed), |drawn| drawn()),
        sleeve_entropy: launch
            .entropy
            .map_or_else(|| Entropy::seeded(!seed), |drawn| drawn()),
    }
}
