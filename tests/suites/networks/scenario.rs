//! A scenario: the settings of a cluster, and the steps that build and change it. Its text form is
//! YAML.
//!
//! ```text
//!   machine ── back LAN ──┬─ hosts of east ── front LAN ──┬── the internet ──┬── the same for west
//!                         └─ (second NICs)       │        │        │
//!                                             machine   router  machine
//! ```
//!
//! The internet has routes to the front LANs only. The machine of a LAN sends everything else to
//! the first host there, so it is both a client of what is published and a stranger who tries the
//! rest.

use std::fmt;

use anyhow::Result;
use serde::{Deserialize, Serialize};

/// The number of a host, a container, a policy or a VIP.
pub(crate) type Id = u8;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Scenario {
    pub(crate) settings: Settings,
    pub(crate) steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Settings {
    /// Selects the protocol and the port of each flow, and the raw frames.
    pub(crate) salt: u64,
    /// The datapath within a site. Unless it is sleeve, the front LANs are trusted.
    pub(crate) datapath: Datapath,
    pub(crate) secret: bool,
    pub(crate) ipv6: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Datapath {
    Fastpath,
    Native,
    Sleeve,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Tries all flows, and checks the laws.
    Check,
    /// The clients of the last check's connections shut their half down, and get a late answer.
    HalfClose,
    /// The first host of a site is its gateway.
    Join(Host),
    Attach(Container),
    Detach(Id),
    /// A container's interface vanishes, as when its process ends, and nobody detaches it.
    Stop(Id),
    Apply(Policy),
    /// Applies a policy while the router of this host is away.
    ApplyWithout(Id, Policy),
    Remove(Id),
    Publish(Vip),
    Unpublish(Id),
    Egress(Egress),
    Announce(Announcement),
    /// Saves the output of `nft list ruleset` on a host, for its reloads and boots.
    Save(Id),
    Disrupt(Id, Disruption),
}

/// An event on a host after which everything must be as before.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Disruption {
    /// The router is killed and started again.
    Restart,
    /// The ruleset is flushed, and the saved one is loaded if there is one.
    Reload,
    /// The ruleset is flushed while the router is stopped.
    Flush,
    /// The ruleset is flushed again and again, while all flows are tried.
    Flushes,
    /// The conntrack table is flushed.
    Conntrack,
    /// The router is killed, and loses its ruleset, its conntrack entries and its bridge.
    Wreck,
    /// The host gets a new network namespace, and its containers start again.
    Reboot,
    /// A reboot that also loses the disk.
    Reinstall,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Host {
    pub(crate) id: Id,
    pub(crate) site: Site,
    pub(crate) second_nic: bool,
    pub(crate) exposed: bool,
    /// Whether it forwards IPv4 before Weft starts.
    pub(crate) forwards: bool,
    pub(crate) docker: bool,
    /// Whether it joins without the secret. The first host, and any without encryption, is an
    /// admin.
    #[serde(default)]
    pub(crate) member: bool,
    /// The `rp_filter` of its interfaces.
    #[serde(default)]
    pub(crate) rp_filter: u8,
}

impl Host {
    pub(crate) fn lans(self) -> impl Iterator<Item = Lan> {
        [Lan::Front(self.site)]
            .into_iter()
            .chain(self.second_nic.then_some(Lan::Back(self.site)))
    }

    pub(crate) fn is_on(self, lan: Lan) -> bool {
        self.lans().any(|own| own == lan)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Site {
    East,
    West,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Lan {
    Front(Site),
    Back(Site),
    Internet,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Container {
    pub(crate) id: Id,
    pub(crate) host: Id,
    pub(crate) runtime: Runtime,
    pub(crate) service: Service,
    /// Whether it has a port on its host.
    pub(crate) published: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Runtime {
    Attach,
    Cni,
    Docker,
}

/// The name that replicas share.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Service(pub(crate) Name, pub(crate) Namespace);

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Name {
    Web,
    Db,
    Job,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Namespace {
    Default,
    Shop,
}

/// A `NetworkPolicy`. Throughout, `None` restricts nothing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Policy {
    pub(crate) id: Id,
    pub(crate) namespace: Namespace,
    pub(crate) selects: Option<Name>,
    pub(crate) ingress: Option<Vec<Rule>>,
    pub(crate) egress: Option<Vec<Rule>>,
}

/// Allows a peer on one port, for TCP and UDP, or on all.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Rule(pub(crate) Peer, pub(crate) Option<u16>);

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Peer {
    Any,
    /// These containers in the namespace of the policy.
    Named(Name),
    Namespace(Namespace),
    Inside(Block),
    Outside(Block),
}

/// A subnet in each IP version.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Block {
    Overlay,
    Lan(Lan),
    Machine(Lan),
}

/// A service on a VIP, for TCP and UDP.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Vip {
    pub(crate) id: Id,
    pub(crate) lan: Lan,
    pub(crate) version: Version,
    pub(crate) service: Service,
    pub(crate) local: bool,
}

/// An egress IP on the front LAN of a site.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Egress {
    pub(crate) id: Id,
    pub(crate) site: Site,
    pub(crate) version: Version,
    pub(crate) service: Service,
}

/// A host announces one of its LANs. An admin approves that of a member.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Announcement {
    pub(crate) host: Id,
    pub(crate) masquerade: bool,
    /// Whether a gateway announces the LAN of its first NIC, as in the guide.
    #[serde(default)]
    pub(crate) front: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Version {
    V4,
    V6,
}

impl Settings {
    pub(crate) fn versions(self) -> &'static [Version] {
        if self.ipv6 {
            &[Version::V4, Version::V6]
        } else {
            &[Version::V4]
        }
    }
}

impl Scenario {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        Ok(serde_json::from_value(serde_saphyr::from_str(text)?)?)
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "settings: {}\nsteps:", flow_style(&self.settings))?;
        self.steps
            .iter()
            .try_for_each(|step| writeln!(f, "- {}", flow_style(step)))
    }
}

/// Writes a value as one line of YAML. All its strings are identifiers, so they need no quotes.
fn flow_style(value: &impl Serialize) -> String {
    let json = serde_json::to_string(value).expect("all keys are strings");
    json.replace('"', "").replace(':', ": ").replace(',', ", ")
}
