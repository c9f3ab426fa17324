//! The requests to the router: one variant for each command.
//!
//! Peers, addresses and subnets are strings, as the user typed them. The router validates them
//! itself, because clients other than `weft` may use the socket.
//!
//! `docs/glossary.md` defines admin, member, lock out, cluster entry and ring.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};
use weft_policy::ContainerLabels;

use crate::{
    ApiError, Attachment, CniAdd, CniLease, CniName, Descriptors, DockerAttach, DockerHeartbeat,
    Listing, Namespace, PodAddresses, PolicyUpdate, Problem, Registration, Sensitive,
    ServiceAddress,
};

/// Longest timeout of any request, in milliseconds: one hour.
const TIMEOUT_LIMIT_MS: u64 = 3_600_000;
/// How much longer than the router a client waits, so that it gets the router's own error.
const RESPONSE_MARGIN: Duration = Duration::from_secs(3);
/// The additional time for the requests that inspect or clean up the whole host.
const SLOW_WORK: Duration = Duration::from_secs(20);

/// One request to the router.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// The status document; answered with `Response::Status`.
    #[serde(deserialize_with = "no_fields")]
    Status,
    /// Collect the diagnostic data for a bug report, without secrets; answered with
    /// `Response::Report`.
    #[serde(deserialize_with = "no_fields")]
    Report,
    /// Status and counters for `/metrics`; answered with `Response::Metrics`.
    #[serde(deserialize_with = "no_fields")]
    Metrics,
    /// How the router was launched; answered with `Response::Settings`.
    #[serde(deserialize_with = "no_fields")]
    Settings,
    /// Add addresses to dial, and dial them now; answered with `Response::Done`.
    PeerAdd {
        /// `HOST`, `HOST:PORT`, `[IPV6]:PORT` or `quic://HOST[:PORT]`.
        peers: Vec<String>,
        /// Whether `peers` replaces the current list of addresses instead of extending it.
        replace: bool,
    },
    /// Stop dialling these addresses; existing connections stay. Answered with `Response::Done`.
    PeerForget {
        /// The addresses, exactly as they were given to `PeerAdd`.
        peers: Vec<String>,
    },
    /// Remove a peer, and inherit its part of the address range. If an admin removes a member, that
    /// member is also locked out; otherwise a majority of all routers must have lost the peer.
    /// Answered with `Response::Removed`, or `NotNow` without that majority.
    PeerRemove {
        /// The peer's name or nickname.
        name: String,
        /// Whether to remove the peer without a majority, and even while it is reachable.
        force: bool,
        /// Whether only to reclaim its addresses, without locking it out.
        /// `weft peer remove --unreachable` sets this, because the user has not named the peer.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        may_return: bool,
    },
    /// Remove each listed peer that a majority of all routers has lost, and inherit its addresses.
    /// Meant for controllers that know which hosts are permanently gone. Answered with
    /// `Response::Done`, one line per removed peer, or `NotNow` if none was removed.
    PeerRemoveLost {
        /// The names of the peers to remove.
        names: Vec<String>,
    },
    /// Resolve a nickname; answered with `Response::PeerName`.
    PeerResolve {
        /// The peer's name or nickname.
        name: String,
    },
    /// Authorize the hosts that have joined with a valid token; answered with
    /// `Response::Authorized`.
    #[serde(deserialize_with = "no_fields")]
    PeerAuthorize,
    /// Issue a join token; answered with `Response::Token`.
    TokenIssue {
        /// How long it is valid, in milliseconds.
        ttl_ms: u64,
        /// Whether it admits more than one host.
        reusable: bool,
        /// Whether the client hands the secret over with it.
        admin: bool,
    },
    /// The tokens that are open, or with which a host has joined; answered with `Response::Tokens`.
    #[serde(deserialize_with = "no_fields")]
    TokenList,
    /// Close a token; answered with `Response::Done`.
    TokenRevoke {
        /// The token's ID.
        id: String,
    },
    /// Present a token to the peers; answered with `Response::Joined`. It can be repeated until the
    /// router is authorized.
    Join {
        /// As in [`IssuedToken::keys`](crate::IssuedToken::keys).
        keys: Vec<Sensitive>,
        /// Addresses to dial in order until a peer answers, in the form of `PeerAdd`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        hints: Vec<String>,
    },
    /// Execute a request as an admin. The router forgets the secret afterwards.
    WithSecret {
        /// The content of an admin's secret file.
        secret: Sensitive,
        /// The request.
        request: Box<Self>,
    },
    /// Sign and write cluster entries, all or none. Answered with `Response::Written` once they are
    /// in effect on this host.
    SetClusterEntries {
        /// The encoded entries, in hex.
        entries: Vec<String>,
    },
    /// Validate cluster entries as `SetClusterEntries` does, but write nothing. Any host may ask.
    /// Answered with `Response::Checked`.
    CheckClusterEntries {
        /// The encoded entries, in hex.
        entries: Vec<String>,
    },
    /// Check that no entry that was written on this host has lost against a concurrent write, as
    /// far as this host knows by now. Answered with `Response::Done`.
    VerifyClusterEntries {
        /// The entries, as they were submitted.
        entries: Vec<String>,
    },
    /// List the cluster entries in force; answered with `Response::ClusterEntries`.
    #[serde(deserialize_with = "no_fields")]
    ClusterEntries,
    /// Sign the cluster entries again, and discard their tombstones. Answered with
    /// `Response::Done`, or `NotNow` while a peer is lost.
    RenewClusterEntries {
        /// The entries to discard, as `KIND/ID`.
        without: Vec<String>,
        /// Whether to proceed even if a peer is unreachable, and may hold changes that are then
        /// lost.
        force: bool,
    },
    /// End the conflict that concurrent writes to a cluster entry have caused, and keep the value
    /// that has won. Answered with `Response::Done`, or `NotNow` while a peer is lost.
    KeepClusterEntry {
        /// The name of the entry, as `KIND/ID`.
        name: String,
    },
    /// Connect a network namespace; sent over the attach socket with descriptors. Answered with
    /// `Response::Addresses`.
    Attach(Attach),
    /// Remove an attachment, if there is one. Answered with `Response::Done`.
    Detach {
        /// The id of the attachment; by default, the attachment is found by its namespace.
        id: Option<String>,
        /// The path of the namespace (see `Attach::netns`).
        netns: String,
        /// The inode of the namespace; `None` if it no longer exists, in which case the lookup uses
        /// `netns`.
        netns_inode: Option<u64>,
    },
    /// Replace the DNS names and the labels of an attachment. Answered with `Response::Done`.
    SetNames {
        /// The id of the attachment.
        id: String,
        /// The complete new list of names, as in [`Attach::names`].
        names: Vec<String>,
        /// The complete new labels, as in [`Attach::labels`].
        #[serde(default)]
        labels: ContainerLabels,
        /// The keys of the labels that come from the container's image. Such a label may isolate
        /// the container, but grants it nothing.
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        image_labels: BTreeSet<String>,
    },
    /// Replace the aliases, the health and the networks of an attachment. Answered with
    /// `Response::Done`; for a new attachment on a private network, once the kernel isolates it.
    Register {
        /// The id of the attachment.
        id: String,
        /// The complete new registration.
        registration: Registration,
    },
    /// Have the discovery sockets of all hosts list an attachment. Answered with `Response::Done`.
    SetListing {
        /// The id of the attachment.
        id: String,
        /// What they say about it.
        listing: Box<Listing>,
    },
    /// Execute many `Register`, `SetNames` and `SetListing` requests as one change of the host.
    /// Answered with `Response::Batch` once that is on disk.
    Batch {
        /// The requests of each container, in order. A failure skips the rest of its sequence.
        sequences: Vec<Vec<Self>>,
    },
    /// Connect an endpoint of Docker; sent over the attach socket with descriptors. Answered with
    /// `Response::Addresses`.
    DockerAttach(DockerAttach),
    /// What `weft-docker` needs to know of the router; answered with `Response::DockerHost`.
    #[serde(deserialize_with = "no_fields")]
    DockerHost,
    /// Who is on the networks of the local containers that have several; answered with
    /// `Response::DockerMembers`.
    DockerMembers {
        /// While this is their version, the router waits with the answer until the call times out.
        known: Option<u64>,
    },
    /// The attachments of Docker's containers; answered with `Response::Attachments`. One whose
    /// endpoint was lost has an empty `netns`.
    #[serde(deserialize_with = "no_fields")]
    DockerAttachments,
    /// The attachments of some of Docker's endpoints; answered with `Response::Attachments`.
    DockerEndpoints {
        /// The `netns` of each.
        netns: BTreeSet<String>,
    },
    /// Tell an attachment its endpoint of Docker, which was lost with the router's state. Answered
    /// with `Response::Done`.
    DockerRecover {
        /// The id of the attachment.
        id: String,
        /// Docker's ID of the endpoint, in its short form.
        endpoint: String,
    },
    /// Report that `weft-docker` is running. Answered with `Response::RestrictedDns`.
    DockerHeartbeat(DockerHeartbeat),
    /// The network namespaces of the Docker containers; answered with `Response::DockerNamespaces`.
    #[serde(deserialize_with = "no_fields")]
    DockerNamespaces,
    /// The ports that Docker publishes; answered with `Response::DockerPorts`.
    #[serde(deserialize_with = "no_fields")]
    DockerPorts,
    /// Give the host an address on the bridge; answered with `Response::Addresses`.
    Expose {
        /// The address with its prefix length; by default the router allocates one.
        cidr: Option<String>,
    },
    /// Remove the host's address from the bridge; answered with `Response::Done`.
    #[serde(deserialize_with = "no_fields")]
    Hide,
    /// Allocate an address without attaching anything; the same id always gets the same address.
    /// Answered with `Response::Addresses`.
    IpamAllocate {
        /// The allocation id.
        id: String,
        /// The subnet from which to allocate; by default the whole range.
        cidr: Option<String>,
        /// How long to wait for a free address, in milliseconds.
        timeout_ms: u64,
    },
    /// Allocate one particular address; answered with `Response::Addresses`.
    IpamClaim {
        /// The allocation id.
        id: String,
        /// The address, with or without its prefix length.
        cidr: String,
        /// How long to wait for the peer that owns the address, in milliseconds.
        timeout_ms: u64,
    },
    /// Release the addresses of an id, if it has any. Answered with `Response::Done`.
    IpamRelease {
        /// The allocation id.
        id: String,
        /// The address to release; by default all addresses of the id.
        cidr: Option<String>,
    },
    /// The addresses of an id on this host; answered with `Response::Addresses`, or fails if there
    /// are none.
    IpamLookup {
        /// The allocation id.
        id: String,
        /// If set, only addresses in this subnet are returned.
        cidr: Option<String>,
    },
    /// The stopped containers whose addresses are still free; answered with `Response::Stopped`.
    IpamStopped {
        /// The subnet from which the caller allocates.
        cidr: String,
    },
    /// Found a cluster on this router unless it belongs to one, and make the router the owner of
    /// all addresses that have none. Answered with `Response::Founded`, or `NotNow` while a peer
    /// that may know the cluster does not answer.
    Found {
        /// Whether to proceed even if some peers do not answer.
        force: bool,
    },
    /// Bootstrap the IPAM ring if necessary, and wait until addresses can be allocated. Answered
    /// with `Response::Done`.
    Prime {
        /// How long to wait, in milliseconds.
        timeout_ms: u64,
    },
    /// Check the host and the path to every peer; answered with `Response::Doctor`.
    #[serde(deserialize_with = "no_fields")]
    Doctor,
    /// Ping a peer over the datapath; answered with `Response::Pong`, or fails with `NotNow` on
    /// timeout.
    Ping {
        /// The peer's name or nickname.
        peer: String,
        /// How long to wait, in milliseconds.
        timeout_ms: u64,
    },
    /// The location of every address on the overlay; answered with `Response::Endpoints`.
    #[serde(deserialize_with = "no_fields")]
    Endpoints,
    /// List the kernel changes that the router would apply now; answered with `Response::Plan`.
    #[serde(deserialize_with = "no_fields")]
    Plan,
    /// Connect a pod; sent over the attach socket with descriptors. Answered with
    /// `Response::CniAttached`.
    CniAdd(Box<CniAdd>),
    /// Remove an interface of a pod and release its addresses, if there are any. Answered with
    /// `Response::Done` after the interface is gone.
    CniDel(CniName),
    /// Check the interface of a pod; answered with its addresses, or fails with the problem found.
    CniCheck(CniName),
    /// Allocate an address for a pod without connecting it; answered with `Response::Addresses`.
    CniLease(CniLease),
    /// Release the address allocated by `CniLease`, if there is one. Answered with
    /// `Response::Done`.
    CniRelease(CniName),
    /// Remove all of a network's interfaces and addresses on this host, except the listed ones.
    /// Answered with `Response::Done`, one line per removal.
    CniGc {
        /// The network's name.
        network: String,
        /// The interfaces that are still in use and must be kept.
        valid: Vec<CniName>,
    },
    /// Give the host an address on the bridge, which it needs to reach local and remote pods. Sent
    /// when the CNI plugin is installed. Fails until the host has the address; then answered with
    /// `Response::Done`.
    #[serde(deserialize_with = "no_fields")]
    CniInstalled,
    /// Whether a pod could be connected now: answered with `Response::Done`, or fails with the
    /// reason.
    CniStatus {
        /// Whether to also check that the router can allocate an address for the pod.
        addresses: bool,
    },
    /// Change the Kubernetes network policies or their pods. Answered with `Response::Done`: once
    /// new policies are enforced, and otherwise at once.
    UpdatePolicies(Box<PolicyUpdate>),
    /// Replace the list of problems reported by `weft-kube`. The list is lost when the router
    /// restarts. Answered with `Response::Done`.
    SetProblems {
        /// The problems to show in `weft status` and `weft doctor`.
        problems: Vec<Problem>,
    },
    /// Set the service CIDRs of Kubernetes. They are lost when the router restarts. Answered with
    /// `Response::Done`.
    SetServiceRanges {
        /// The networks that may hold cluster IPs.
        ranges: Vec<ipnet::IpNet>,
    },
    /// Set where the Kubernetes API server listens, so that no subnet route applies to it. Answered
    /// with `Response::Done`.
    SetApiServers {
        /// Its TCP endpoints.
        addresses: Vec<std::net::SocketAddr>,
    },
    /// Replace the VIPs of Kubernetes `LoadBalancer` services. Answered with `Response::Done`.
    SetServices {
        /// One entry for each address.
        services: Vec<ServiceAddress>,
    },
    /// Replace the static IPs and egress VIPs of pods. Answered with `Response::Done`.
    SetPodAddresses(PodAddresses),
    /// The connections most recently denied by policy on any host; answered with
    /// `Response::Denied`.
    #[serde(deserialize_with = "no_fields")]
    PolicyDrops,
    /// Wait a few seconds until every reachable host enforces the same policies from
    /// `weft policy apply` as this router. Answered with `Response::Done`, with a line that names
    /// the hosts that do not.
    #[serde(deserialize_with = "no_fields")]
    PolicyVerify,
    /// All network policies; answered with `Response::Policies`.
    #[serde(deserialize_with = "no_fields")]
    PolicyShow,
    /// The policies from `weft policy apply`; answered with `Response::AppliedPolicies`.
    #[serde(deserialize_with = "no_fields")]
    AppliedPolicies,
    /// Whether a connection is allowed; answered with `Response::PolicyVerdict`.
    PolicyTest {
        /// The source: a container's name or id, a pod's `NAMESPACE/NAME`, or an address.
        from: String,
        /// The destination, in the same forms as `from`.
        to: String,
        /// `80`, `53/udp` or `icmp`.
        port: String,
    },
    /// Stop the router as SIGTERM does, keeping containers, addresses and state. Answered with
    /// `Response::Done`.
    #[serde(deserialize_with = "no_fields")]
    Stop,
    /// Leave the cluster, remove all state and every kernel object, and exit. Answered with
    /// `Response::Done`.
    Reset {
        /// Whether to reset even if no peer can inherit the addresses.
        force: bool,
    },
    /// The cheap check behind `/healthz`, `/readyz` and the probe of the DaemonSet. Answered with
    /// `Response::Done`, with a line that gives the reason if the router is not ready.
    #[serde(deserialize_with = "no_fields")]
    Health,
}

/// Rejects any field of a verb that has none. `deny_unknown_fields` does not cover such variants.
fn no_fields<'de, D: Deserializer<'de>>(fields: D) -> Result<(), D::Error> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Empty {}

    Empty::deserialize(fields).map(drop)
}

/// The parameters for attaching a network namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Attach {
    /// The id of the attachment; by default it is made from the inode of the namespace.
    pub id: Option<String>,
    /// The addresses, each with or without a prefix length; if empty, the router allocates one.
    pub addresses: Vec<String>,
    /// The name of the interface inside the namespace.
    pub ifname: String,
    /// Whether the namespace gets a default route to the bridge.
    pub default_route: bool,
    /// Whether anti-spoofing is off, so the container may use any source address and act as a
    /// router or DHCP server.
    #[serde(default)]
    pub no_spoof_check: bool,
    /// The path of the namespace, only for logs and status; the router uses the descriptor.
    pub netns: String,
    /// The inode of the namespace, which identifies it as long as it exists.
    pub netns_inode: u64,
    /// How long to wait for an address, in milliseconds.
    pub timeout_ms: u64,
    /// The container's [full names](crate::full_name) for DNS, all in one namespace. If the list is
    /// empty, an existing attachment keeps its names, and a new attachment of a namespace in
    /// `/run/netns` takes the namespace's name.
    #[serde(default)]
    pub names: Vec<String>,
    /// The labels that policies select on; the router keeps the
    /// [selectable](crate::selectable_labels) part. If there are none, an existing attachment keeps
    /// its labels.
    #[serde(default)]
    pub labels: ContainerLabels,
}

impl Attach {
    /// Returns the explicit id of the attachment, or else the default id derived from the
    /// namespace's inode.
    pub fn id(&self) -> String {
        self.id
            .clone()
            .unwrap_or_else(|| attachment_id(self.netns_inode))
    }
}

impl Attachment {
    /// How many requests from [`Self::again`] to send at once. They share the router's work.
    pub const BATCH: usize = 32;

    /// Opens the namespace and returns a request that re-attaches it unchanged, except that it adds
    /// a default route.
    ///
    /// # Errors
    /// This process cannot enter the namespace, or a `/proc` path may now refer to another one
    /// because of PID reuse.
    pub fn again(&self) -> Result<(Request, Descriptors), ApiError> {
        let namespace = Namespace::open(&self.netns)?;
        if namespace.path().starts_with("/proc") && self.id != attachment_id(namespace.inode()) {
            return Err(ApiError::failed(format!(
                "cannot reattach {}: its PID may have been reused",
                self.netns
            )));
        }
        // With empty addresses, names and labels, the attachment keeps those that it has.
        let request = Request::Attach(Attach {
            id: Some(self.id.clone()),
            addresses: Vec::new(),
            ifname: self.interface.clone(),
            default_route: true,
            no_spoof_check: !self.spoof_check,
            netns: self.netns.clone(),
            netns_inode: namespace.inode(),
            timeout_ms: 10_000,
            names: Vec::new(),
            labels: ContainerLabels::new(),
        });
        Ok((request, namespace.into_descriptors()?))
    }
}

/// The default id of an attachment. It does not depend on the path of the namespace.
pub fn attachment_id(netns_inode: u64) -> String {
    format!("netns-{netns_inode}")
}

impl Request {
    /// Decodes a request. This is not generic, so only this crate compiles the large deserializer.
    ///
    /// # Errors
    /// A usage error if it is malformed, or has a verb or a field that this version lacks.
    pub fn from_json(json: &[u8]) -> Result<Self, ApiError> {
        serde_json::from_slice(json).map_err(ApiError::undecodable)
    }

    /// Whether the request attaches a namespace, and so belongs on the attach socket.
    pub fn needs_descriptors(&self) -> bool {
        matches!(
            self,
            Self::Attach(_) | Self::CniAdd(_) | Self::DockerAttach(_)
        )
    }

    /// Returns the router's timeout for this request. The client's timeout is slightly longer.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "ten seconds suit every request without a timeout of its own"
    )]
    pub fn timeout(&self) -> Duration {
        let milliseconds = match self {
            Self::Attach(Attach { timeout_ms, .. })
            | Self::DockerAttach(DockerAttach { timeout_ms, .. })
            | Self::IpamAllocate { timeout_ms, .. }
            | Self::IpamClaim { timeout_ms, .. }
            | Self::CniLease(CniLease { timeout_ms, .. })
            | Self::Ping { timeout_ms, .. }
            | Self::Prime { timeout_ms } => *timeout_ms,
            Self::CniAdd(add) => add.timeout_ms,
            Self::WithSecret { request, .. } => return request.timeout(),
            Self::CniInstalled => 0,
            Self::CniStatus { .. } => 1_000,
            Self::PeerRemove { .. } => 5_000,
            Self::PeerRemoveLost { .. } => 2_000,
            _ => 10_000,
        };
        Duration::from_millis(milliseconds.min(TIMEOUT_LIMIT_MS))
    }

    /// How long a client waits for the response.
    pub fn client_timeout(&self) -> Duration {
        let is_slow = matches!(self, Self::Doctor | Self::Report | Self::Reset { .. });
        let extra = if is_slow { SLOW_WORK } else { Duration::ZERO };
        self.timeout() + extra + RESPONSE_MARGIN
    }
}
