//! The startup configuration of the control plane.

use std::time::Duration;

use weft_api::{Host, Installation};
use weft_gossip::{Entropy, MeshConfig};
use weft_ipam::AllocatorConfig;

use crate::config::{Ipv6Addresses, KernelConfig, Settings};
use crate::peers::datapath;
use crate::peers::entries::LinkRates;
use crate::policy::PolicyStart;

/// The configuration of the control plane.
#[derive(Debug)]
pub struct NodeConfig {
    /// The configuration of the mesh.
    pub mesh: MeshConfig,
    /// The configuration of the allocator; `None` with `--range none`.
    pub ipam: Option<AllocatorConfig>,
    /// How long this router may be unreachable before its peers may remove it (`--remove-after`).
    pub remove_after: Option<Duration>,
    /// The rates of a gateway's link to other sites.
    pub link_rates: LinkRates,
    /// How the containers' IPv6 addresses are derived; `None` if they have none.
    pub ipv6: Option<Ipv6Addresses>,
    /// The datapaths that this router offers.
    pub datapaths: datapath::DatapathConfig,
    /// The desired state of the kernel, apart from the attachments.
    pub kernel: KernelConfig,
    /// The version that `status` reports.
    pub version: String,
    /// How the router is run.
    pub installation: Installation,
    /// The seed for the allocator's random choices and for the initial version of the policy marks.
    pub seed: u64,
    /// The circumstances of this start that affect network policies.
    pub policies: PolicyStart,
    /// The source of random bytes for the sessions of the mesh.
    pub mesh_entropy: Entropy,
    /// The source of random bytes for sleeve.
    pub sleeve_entropy: Entropy,
}

impl NodeConfig {
    pub(super) fn settings(&self) -> Settings {
        Settings {
            kernel: self.kernel.clone(),
            ipv6: self.ipv6,
            range: self.ipam.as_ref().map(|ipam| ipam.range),
            version: self.version.clone(),
            me: self.mesh.identity.name(),
            nickname: self.mesh.nickname.clone(),
            host: Host {
                nickname: self.mesh.nickname.clone(),
                installation: self.installation.clone(),
            },
            site: self.mesh.site.clone(),
            gateway: self.mesh.gateway.is_some(),
        }
    }
}
