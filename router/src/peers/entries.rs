//! Record entries about datapaths, endpoints and the removal of peers.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use weft_api::{Code, PeerProblem, Problem, Severity};
use weft_fastpath::MacAddr;
use weft_gossip::{Incarnation, PeerName, Record, RecordEntry};
use weft_schema::Kind;
use weft_sleeve::rate::Rate;

use super::datapath::Offer;

impl RecordEntry for Offer {
    const KIND: u16 = Kind::Offer as u16;
    type Id = ();
}

/// A container or another device behind a router.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Endpoint {
    /// The IP addresses of the endpoint.
    pub addresses: BTreeSet<IpAddr>,
    /// How often this MAC address has moved between routers. Among otherwise equal claims, the
    /// highest count wins (`network/locations.rs`).
    pub moves: u32,
    /// True if the MAC address belongs to an attached container, false if the bridge learned it on
    /// a local port.
    pub attached: bool,
    /// Whether the IP addresses cannot move to another MAC address. Only then may peers answer ARP
    /// requests for them.
    pub is_pinned: bool,
    /// Whether this is the bridge of a host that accepts connections there.
    pub is_exposed: bool,
}

impl RecordEntry for Endpoint {
    const KIND: u16 = Kind::Endpoint as u16;
    type Id = MacAddr;
}

/// The multicast groups that the publishing router's pinned endpoints have joined, except
/// link-local ones. Without this entry, or with an endpoint that is not pinned, a router wants all
/// groups. Such an endpoint has no spoof check, and may bridge or route for other receivers.
#[derive(Debug)]
pub struct MulticastGroups(pub BTreeSet<IpAddr>);

impl RecordEntry for MulticastGroups {
    const KIND: u16 = Kind::MulticastGroups as u16;
    type Id = ();
}

/// The quality of the link between two gateways of different sites. Small changes are not
/// published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LinkQuality {
    /// The RTT in milliseconds.
    pub round_trip: u16,
    /// Round-trip loss in per cent; 0 if below 10, where it is mostly sampling noise.
    pub loss: u16,
    /// Whether the link is full of Weft's own traffic. The other fields then leave out the delay
    /// and loss that this traffic causes (`datapath/load.rs`).
    pub is_full: bool,
}

impl RecordEntry for LinkQuality {
    const KIND: u16 = Kind::LinkQuality as u16;
    type Id = PeerName;
}

/// The configured rates of a gateway's link to other sites.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LinkRates {
    /// What the gateway can send (`uplink-rate`).
    pub uplink: Option<Rate>,
    /// What the gateway can receive (`downlink-rate`).
    pub downlink: Option<Rate>,
}

impl RecordEntry for LinkRates {
    const KIND: u16 = Kind::LinkRates as u16;
    type Id = ();
}

/// A record entry stating that the publishing router reaches a peer (the entry's key) only through
/// relays.
#[derive(Debug)]
pub struct RelayedPeer;

impl RecordEntry for RelayedPeer {
    const KIND: u16 = Kind::RelayedPeer as u16;
    type Id = PeerName;
}

/// The address from which the publishing host sends VXLAN to a peer (the entry's key). It is
/// published only if the peer knows the host by another address. The kernel takes it from the
/// routing table, and cannot set it per peer.
#[derive(Debug)]
pub struct VxlanSource(pub IpAddr);

impl RecordEntry for VxlanSource {
    const KIND: u16 = Kind::VxlanSource as u16;
    type Id = PeerName;
}

/// Other routers may remove the publishing router after it has been unreachable for this long.
#[derive(Debug)]
pub struct RemoveAfter(pub Duration);

impl RecordEntry for RemoveAfter {
    const KIND: u16 = Kind::RemoveAfter as u16;
    type Id = ();
}

/// A vote to remove a peer (the entry's key) that the publishing router cannot reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemovalVote {
    /// Whether the publishing router proposes the removal, rather than supporting another router's
    /// proposal.
    pub is_proposal: bool,
    /// The incarnation in the peer's record; `None` if the publishing router has no record of the
    /// peer. Only votes on the proposer's incarnation of the peer count towards its majority.
    pub incarnation: Option<Incarnation>,
    /// The publishing router has not reached the peer for at least this long.
    pub silence: Duration,
}

impl RecordEntry for RemovalVote {
    const KIND: u16 = Kind::RemovalVote as u16;
    type Id = PeerName;
}

/// The software that a router runs.
#[derive(Debug)]
pub struct Software {
    /// The version of Weft, such as `0.1.0`.
    pub version: String,
}

impl Software {
    /// Returns the version in a record, cut and escaped for display.
    pub(crate) fn version_of(record: &Record) -> Option<String> {
        let software: Self = record.entries.get(&()).readable()?;
        let truncated = format!("{:.32}", software.version);
        Some(truncated.escape_debug().to_string())
    }

    /// Reports a peer that is more than one minor version from this router. Such versions may
    /// exchange traffic, but nothing says that they enforce the same rules.
    pub(crate) fn skew(record: &Record) -> Option<Problem> {
        let version = Self::version_of(record)?;
        let theirs = series(&version)?;
        let ours = series(env!("CARGO_PKG_VERSION"))?;
        if theirs.0 == ours.0 && theirs.1.abs_diff(ours.1) <= 1 {
            return None;
        }
        let nickname = &record.nickname;
        let text = format!(
            "{nickname} runs Weft {version}, which is too far from this host's version: policies \
             and private networks may not hold between them"
        );
        let older = if theirs < ours { nickname } else { "this host" };
        let remedy = format!("upgrade {older}, by one minor version at a time");
        Some(Problem::error(Code::VersionMismatch, nickname, text, remedy).about([record.name]))
    }
}

/// Returns the major and the minor number of a version.
fn series(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse::<u32>);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

impl RecordEntry for Software {
    const KIND: u16 = Kind::Software as u16;
    type Id = ();
}

/// The codes of a host's own problems, causes first. A router that is still starting has no such
/// entry.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct HostProblems {
    /// The codes of the errors.
    pub errors: Vec<String>,
    /// The codes of the warnings.
    pub warnings: Vec<String>,
}

impl HostProblems {
    /// The most codes that are read from a record.
    const LIMIT: usize = 32;
    /// The most bytes in a code.
    const CODE_LIMIT: usize = 40;

    /// Returns the problems in a record. A code that this version does not know is passed on if it
    /// is well-formed. Any other text from the peer becomes `Code::Unknown`.
    pub(crate) fn of(record: &Record) -> Vec<PeerProblem> {
        let Self { errors, warnings } = record.entries.get(&()).readable().unwrap_or_default();
        let errors = errors.into_iter().map(|code| (code, Severity::Error));
        let warnings = warnings.into_iter().map(|code| (code, Severity::Warning));
        let mut problems = Vec::new();
        for (mut code, severity) in errors.chain(warnings).take(Self::LIMIT) {
            if !Self::is_code(&code) {
                code = Code::Unknown.to_string();
            }
            problems.push(PeerProblem { code, severity });
        }
        problems
    }

    fn is_code(text: &str) -> bool {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
        (1..=Self::CODE_LIMIT).contains(&text.len()) && text.bytes().all(is_allowed)
    }
}

impl RecordEntry for HostProblems {
    const KIND: u16 = Kind::HostProblems as u16;
    type Id = ();
}
