//! The codes of all problems. A released code is never renamed or reused.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Defines [`Code`] from its table. A row has the meaning, the variant, its name, and any of these
/// marks:
///
/// - `commands`: a remedy may have commands, so a test on real hosts runs them.
/// - `doctor`: only an active check of `weft doctor` finds the problem, so it is in no status and
///   no metric.
/// - `unready`: the router cannot attach containers, so `/readyz` fails.
macro_rules! codes {
    ($($(#[doc = $meaning:literal])+ $variant:ident = $name:literal [$($mark:ident),*],)+) => {
        /// The kind of a problem. Causes come before their consequences, and lists of problems are
        /// in this order.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum Code {
            $($(#[doc = $meaning])+ #[serde(rename = $name)] $variant,)+
            /// A code of a later version. It is not in [`Code::ALL`]; the message and the remedy
            /// still apply.
            #[serde(rename = "unknown", other)]
            Unknown,
        }

        impl Code {
            /// All codes, in order.
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            /// The name in JSON and in metrics.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ Self::Unknown => "unknown" }
            }

            /// What the code means, in Markdown.
            pub fn meaning(self) -> &'static str {
                match self {
                    $(Self::$variant => concat!($($meaning),+).trim_start(),)+
                    Self::Unknown => "A code of a later version.",
                }
            }

            fn marks(self) -> &'static [&'static str] {
                match self { $(Self::$variant => &[$(stringify!($mark)),*],)+ Self::Unknown => &[] }
            }
        }
    };
}

codes! {
    // The router and its configuration.
    /// No router answers on the API socket.
    NoRouter = "no-router" [commands, doctor],
    /// While no router runs: the config, a missing privilege, the state directory or the socket's
    /// path, may hinder its launch.
    LaunchHindered = "launch-hindered" [doctor],
    /// The router runs with other settings than its files have: a reload has failed, or a change
    /// needs a restart.
    ConfigNotApplied = "config-not-applied" [commands],

    // The state and the identity.
    /// Another running router has this router's identity, because a disk was copied with the state
    /// directory. The peers keep the machine that connected first.
    ClonedIdentity = "cloned-identity" [commands, unready],
    /// The state directory is full or read-only. Running containers keep working, but new ones are
    /// refused.
    StateUnwritable = "state-unwritable" [unready],

    // The kernel and the host.
    /// The kernel lacks an option that every host needs, or `vxlan`, which fastpath needs.
    ModuleMissing = "module-missing" [doctor],
    /// The bridge cannot be set up, so no container can be attached.
    BridgeFailed = "bridge-failed" [unready],
    /// The router cannot read or write one of its interfaces, routes or firewall rules. It keeps
    /// trying.
    KernelFailed = "kernel-failed" [],
    /// The VXLAN device cannot be set up, usually because its port is in use. Frames use sleeve,
    /// which is slower.
    VxlanFailed = "vxlan-failed" [],
    /// The router is configured to listen on an address that this host does not have.
    ListenAddressMissing = "listen-address-missing" [],
    /// The router does not have one of its ports, usually because another process has bound it.
    PortUnavailable = "port-unavailable" [],
    /// The DNS server for containers cannot listen, so containers resolve no names.
    DnsServerFailed = "dns-server-failed" [],
    /// A sysctl costs containers traffic: it has a harmful value, or the neighbour or conntrack
    /// table that it limits is too small.
    Sysctl = "sysctl" [commands],
    /// A route of another program overlaps the range of the containers, or a routed subnet.
    RouteOverlap = "route-overlap" [],
    /// A routing rule, such as that of a VPN, keeps this host's packets for containers or a routed
    /// subnet from the bridge.
    RouteDiverted = "route-diverted" [commands],
    /// Another program has added an address to the bridge. It exposes the host, and may be that of
    /// a container.
    ForeignAddress = "foreign-address" [commands],
    /// The containers' MTU leaves no room for the encapsulation on the path to a peer.
    MtuTooLarge = "mtu-too-large" [doctor],
    /// Containers have another MTU than their router, or than those of another host, so they lose
    /// large packets.
    ContainerMtu = "container-mtu" [],
    /// An interface is marked as Weft's, but no attachment uses it.
    LeftoverInterface = "leftover-interface" [commands, doctor],
    /// The system clock has not been set.
    ClockUnset = "clock-unset" [doctor],

    // The host's other firewalls.
    /// A chain of another firewall on this host drops packets of containers or routers.
    FirewallDrops = "firewall-drops" [commands],
    /// A file from which the host loads its nftables rules has a copy of Weft's tables.
    SavedRules = "saved-rules" [commands],

    // Peers and sites.
    /// Another router runs a version of Weft that is more than one minor version from this one,
    /// or has no protocol version in common with it.
    VersionMismatch = "version-mismatch" [],
    /// This router cannot read a cluster entry, or part of a peer's record, that a later version of
    /// Weft has written.
    EntryUnreadable = "entry-unreadable" [],
    /// Another router answers, but has no cluster secret in common with this one.
    SecretMismatch = "secret-mismatch" [],
    /// This host or a peer is no member: it was removed, or its token is expired, used or revoked.
    NotAuthorized = "not-authorized" [],
    /// This host has joined, but no admin has seen that yet. Its membership ends when its token
    /// expires.
    AuthorizationPending = "authorization-pending" [],
    /// No admin is reachable. All keeps running, but hosts, policies and VIPs cannot be changed.
    NoAdmin = "no-admin" [],
    /// This router is alone in its cluster, and meets the routers of another. Clusters cannot be
    /// merged.
    StrayHost = "stray-host" [commands],
    /// A router of another cluster dials this one, or answers its dials. No frames pass between the
    /// two.
    OtherCluster = "other-cluster" [],
    /// Two routers of different sites try to connect, but one of them is not a gateway; or a site
    /// of a Kubernetes cluster has none.
    NoGateway = "no-gateway" [],
    /// A peer has another address range, IPv6 prefix, VNI or cipher, or no datapath that this
    /// router has too.
    SettingMismatch = "setting-mismatch" [],
    /// The path to another router drops packets of the size that VXLAN or QUIC needs.
    PathTooSmall = "path-too-small" [],
    /// Several Kubernetes nodes have the same `InternalIP`, so their routers cannot dial each other
    /// there.
    NodeAddressShared = "node-address-shared" [],
    /// Another running host has this host's nickname, so commands cannot tell them apart by it.
    DuplicateNickname = "duplicate-nickname" [],
    /// No router answers at an address that this router was told to dial, and no known peer has
    /// that address.
    TargetUnreachable = "target-unreachable" [commands],
    /// No router of another site is reachable. They probably still run, behind a failed link.
    SiteUnreachable = "site-unreachable" [],
    /// A peer does not answer, either directly or through a relay. It is a warning while the peer's
    /// kernel still forwards frames. Each command removes one peer, and is only for a host that is
    /// gone for good.
    PeerUnreachable = "peer-unreachable" [commands],
    /// A peer is connected, but a datapath to it does not work, usually because a UDP port is
    /// blocked. It is a warning while frames take a relay or a slower datapath.
    DatapathFailed = "datapath-failed" [],
    /// A link between two sites loses packets, or is much slower than another.
    LinkDegraded = "link-degraded" [],
    /// A gateway sends more than its link to other sites carries, so a queue in the network delays
    /// all traffic.
    UplinkCongested = "uplink-congested" [],
    /// Under traffic, sleeve spends most of its time waiting for a CPU.
    CpuStarved = "cpu-starved" [],
    /// Routers without a secret can join, and frames are unencrypted.
    NoSecret = "no-secret" [],
    /// The cluster secret is being replaced, and the old one is still accepted.
    RotationUnfinished = "rotation-unfinished" [],

    // Addresses.
    /// A new cluster gives out no address until a majority of its configured peers are connected.
    NoQuorum = "no-quorum" [unready],
    /// The host belongs to an existing cluster, and no reachable peer has sent it that cluster's
    /// address ring.
    NoRing = "no-ring" [unready],
    /// Part of the range belongs to no router, or to one of which this router has no record.
    AddressesUnowned = "addresses-unowned" [commands],
    /// Addresses cannot be used, because unreachable hosts own them, or a host has not confirmed
    /// their new owner.
    AddressesStranded = "addresses-stranded" [],
    /// No reachable host has a free address, so new containers get none.
    RangeFull = "range-full" [],
    /// Two hosts have leased the same address, and the older lease keeps it. The container that has
    /// lost its address, or its gateway, must be attached again.
    DuplicateAddress = "duplicate-address" [commands],
    /// Containers on two hosts have the same MAC address, so only one of them gets its traffic.
    DuplicateMac = "duplicate-mac" [],

    // Cluster entries and network policies.
    /// Cluster entries are in force that the current secret has not signed.
    EntriesUnsigned = "entries-unsigned" [],
    /// The cluster entries, or the tokens and hosts, are close to their size limit, at which more
    /// are refused.
    EntriesFull = "entries-full" [],
    /// Two hosts have changed the same policy, VIP or static IP at the same time, and one change
    /// was discarded.
    EntryConflict = "entry-conflict" [commands],
    /// The router lacks the cluster's network policies, so it attaches no container.
    PoliciesUnknown = "policies-unknown" [unready],
    /// A later version of Weft has written a policy that this router or a peer cannot read.
    PolicyUnreadable = "policy-unreadable" [],
    /// A policy has a rule that Weft does not understand, or exceeds a size limit. That part allows
    /// no traffic.
    PolicyInvalid = "policy-invalid" [],
    /// A policy is close to a size limit, beyond which it would allow no traffic.
    PolicyNearLimit = "policy-near-limit" [],
    /// The kernel has rejected the rules for the network policies.
    PoliciesRejected = "policies-rejected" [],
    /// The node's view of the Kubernetes API is more than 45 seconds old. It keeps the last known
    /// policies and VIPs.
    KubernetesStale = "kubernetes-stale" [],
    /// A host may not enforce the current network policies, because it is cut off or cannot apply
    /// them.
    PoliciesStale = "policies-stale" [],
    /// A Docker network is private on some hosts, and shared on others.
    NetworkConflict = "network-conflict" [],
    /// An isolated container has another interface, on which its policies are not enforced.
    PolicyBypassed = "policy-bypassed" [],
    /// All traffic of a container is dropped, because the router cannot tell which policies apply
    /// to it.
    ContainerClosed = "container-closed" [],

    // Containers, Docker and Kubernetes.
    /// `weft-docker` has sent no heartbeat for five seconds, so Docker cannot start containers on
    /// Weft networks.
    DockerPluginDown = "docker-plugin-down" [commands],
    /// `weft-docker` cannot use Docker's API, so the names and labels of containers may be stale.
    DockerUnreachable = "docker-unreachable" [],
    /// `weft-docker` runs, but Docker has no Weft network, or has lost that of a stopped container.
    DockerNetworkMissing = "docker-network-missing" [commands],
    /// A Weft network of Docker has a subnet outside the router's range, so no container starts on
    /// it.
    DockerNetworkStale = "docker-network-stale" [],
    /// A Docker container runs without its Weft network, as after `weft reset` or `weft uninstall`.
    DockerContainerDetached = "docker-container-detached" [],
    /// A port that Docker publishes misses its server, which listens only on another address of the
    /// container.
    PublishedPortMissed = "published-port-missed" [doctor],
    /// Docker has accepted an option of a container that does not work on a Weft network.
    DockerOptionIgnored = "docker-option-ignored" [],
    /// `weft-docker` cannot set up DNS in a container, which therefore does not resolve the
    /// containers of other hosts.
    DockerWithoutDns = "docker-without-dns" [],
    /// `weft-docker` cannot set up the interfaces, the routes or the NAT in a container, which may
    /// therefore miss some of its networks or published ports.
    DockerSandboxFailed = "docker-sandbox-failed" [],
    /// Docker has accepted a name, alias or host name that is not a DNS name, so other hosts cannot
    /// resolve it.
    NameUnusable = "name-unusable" [],
    /// An alias is the qualified name of another namespace, or Podman's resolver answers before
    /// Weft's.
    NameShadowed = "name-shadowed" [],
    /// A Docker container has a static address from which Weft also allocates, so it may not start
    /// after a reboot.
    StaticAddressUnprotected = "static-address-unprotected" [],
    /// A container's names and labels are too large to gossip, so other hosts do not know them.
    LabelsTooLarge = "labels-too-large" [],
    /// The DaemonSet cannot install the CNI plugin or its configuration, so new pods may not start.
    CniInstallFailed = "cni-install-failed" [],
    /// The CNI configuration of another network sorts before Weft's, so new pods of the node use
    /// that network.
    CniConfigShadowed = "cni-config-shadowed" [],
    /// A pod is on another network, where Weft neither encrypts its traffic nor enforces its
    /// policies.
    PodOnOtherNetwork = "pod-on-other-network" [],
    /// Kubernetes asks for something that this node does not provide: a bandwidth limit, an
    /// `AdminNetworkPolicy`, or IPv6 for pods.
    KubernetesUnsupported = "kubernetes-unsupported" [],
    /// The pod range overlaps the service CIDR of Kubernetes, so pods cannot reach those services.
    ServiceCidrOverlap = "service-cidr-overlap" [],
    /// The API server rejects the address of a `LoadBalancer` service, which stays pending.
    ServiceAddressRejected = "service-address-rejected" [],
    /// kube-proxy's `clusterCIDR` does not cover the pod range, so services do not see the
    /// addresses of their clients.
    OutsideClusterCidr = "outside-cluster-cidr" [],
    /// The ConfigMap `weft-range`, from which new nodes take the pod range, differs from this
    /// node's range.
    RecordedRangeDiffers = "recorded-range-differs" [],
    /// The annotation `weft.dev/egress` of a namespace is malformed, so its pods have no egress
    /// VIP.
    InvalidAnnotation = "invalid-annotation" [],
    /// A container has exceeded a limit in the last five minutes, and the excess was dropped.
    LimitExceeded = "limit-exceeded" [],
    /// A built-in rule, such as anti-spoofing, has dropped frames of a container or a routed
    /// machine in the last five minutes. What a network policy drops is not a problem.
    FramesForbidden = "frames-forbidden" [],

    // VIPs.
    /// Another device in the LAN has the address of a VIP, so no host announces it.
    VipInUse = "vip-in-use" [],
    /// No host owns a VIP. This is a warning during an election, and an error if no reachable host
    /// can own it.
    VipWithoutOwner = "vip-without-owner" [],
    /// No reachable container can serve a published port.
    VipWithoutBackend = "vip-without-backend" [],
    /// A backend does not see its external clients' addresses: it has no default route, or its host
    /// runs Weft 0.3.0.
    VipHidesClient = "vip-hides-client" [],
    /// A program has bound a port of this host after `weft publish` took it. Only clients of a
    /// loopback address reach that program.
    PortShadowed = "port-shadowed" [],
    /// A container has an egress VIP, but no default route that leads to it.
    EgressWithoutRoute = "egress-without-route" [commands],

    // Routed subnets.
    /// A host announces a subnet that this router does not route to it, because of what it covers,
    /// or because no admin has approved it.
    RouteRefused = "route-refused" [],
    /// A known subnet has no working announcer, or a container has no default route that leads to
    /// it.
    RouteUnreachable = "route-unreachable" [],
    /// Two sites use the same addresses, and this host reaches only one of them.
    RouteConflict = "route-conflict" [],

    // Test packets.
    /// A temporary container cannot reach this host, another local container, the DNS server or an
    /// external address.
    TestPacketsLost = "test-packets-lost" [doctor],
    /// No tested container of a peer answers the pings of a temporary container.
    NoPingReply = "no-ping-reply" [doctor],
}

impl Code {
    /// Whether a remedy for this code may have commands.
    pub fn has_commands(self) -> bool {
        self.marks().contains(&"commands")
    }

    /// Whether only `weft doctor` finds this problem.
    pub fn needs_doctor(self) -> bool {
        self.marks().contains(&"doctor")
    }

    /// Whether a router with this problem cannot attach containers.
    pub fn makes_unready(self) -> bool {
        self.marks().contains(&"unready")
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_the_variants_in_kebab_case_and_marks_are_known() {
        for code in Code::ALL {
            assert_eq!(
                code.as_str().replace('-', ""),
                format!("{code:?}").to_lowercase()
            );
            assert!(
                code.marks()
                    .iter()
                    .all(|mark| ["commands", "doctor", "unready"].contains(mark)),
                "{code}"
            );
        }
    }
}
