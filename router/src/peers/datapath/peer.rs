//! The probes and paths of one peer, and the decision table that selects its datapath.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use weft_fastpath::{Hop, MacAddr, ProbeDatapath, Remote, Underlay, Uplink};
use weft_gossip::PeerName;
use weft_sleeve::dataplane::Command;
use weft_sleeve::path::Path;
use weft_sleeve::suite::Suite;

use super::paths::{Paths, Quality};
use super::probe::{Probe, State};
use super::profile::{Allowed, LocalHost};
use super::{Choice, Datapath, DatapathConfig, DatapathOutput, Plaintext, Profile, Reason};

/// How long to wait for a first sleeve heartbeat reply before a peer without a datapath counts as
/// cut off.
const SEARCH_TIME: Duration = Duration::from_secs(1);
/// How long a sleeve session is kept on standby after fastpath recovers, so that a relapse needs no
/// handshake.
const KEEP_SLEEVE: Duration = Duration::from_secs(30);

/// The datapath state of one peer.
#[derive(Clone, Debug)]
pub struct Peer {
    name: PeerName,
    pub(super) profile: Profile,
    allowed: Allowed,
    /// Probes of the VXLAN path, while fastpath is allowed.
    pub(super) probe: Option<Probe>,
    /// Probes of native routing, while it is allowed.
    pub(super) native_probe: Option<Probe>,
    /// When a probe sent by the peer last arrived. `hears_probes` is true if that was within
    /// `RECENT_PROBE`.
    pub(super) heard_at: Option<Instant>,
    pub(super) hears_probes: bool,
    /// The sleeve paths to the peer; `None` while sleeve is not needed.
    pub(super) paths: Option<Paths>,
    /// The path in the last `Command::Use` sent to the data plane.
    pub(super) path_in_use: Option<Path>,
    /// When to end the sleeve session, which is kept for `KEEP_SLEEVE` after fastpath recovers.
    keep_until: Option<Instant>,
    pub(super) choice: Choice,
}

impl Peer {
    pub(super) fn new(name: PeerName, local: &LocalHost) -> Self {
        Self {
            name,
            profile: Profile::default(),
            allowed: local.allows(&Profile::default()),
            probe: None,
            native_probe: None,
            heard_at: None,
            hears_probes: false,
            paths: None,
            path_in_use: None,
            keep_until: None,
            choice: Choice {
                datapath: None,
                reason: Reason::NoOffer,
            },
        }
    }

    /// Recomputes the allowed datapaths. Fastpath and native routing are probed only while they are
    /// allowed.
    pub(super) fn start_allowed_probes(&mut self, local: &LocalHost, now: Instant) {
        self.allowed = local.allows(&self.profile);
        if self.allowed.fastpath.is_err() {
            self.probe = None;
        } else if self.probe.is_none() {
            self.probe = Some(Probe::new(ProbeDatapath::Vxlan, now));
        }
        if self.allowed.native.is_err() {
            self.native_probe = None;
        } else if self.native_probe.is_none() {
            self.native_probe = Some(Probe::new(ProbeDatapath::Native, now));
        }
    }

    /// Starts sleeve if VXLAN is not allowed or is failing. Ends sleeve once it has been unneeded
    /// for `KEEP_SLEEVE`.
    pub(super) fn start_or_end_sleeve(
        &mut self,
        outputs: &mut VecDeque<DatapathOutput>,
        now: Instant,
    ) {
        if self.probe.as_ref().is_none_or(Probe::is_failing) && self.allowed.sleeve.is_ok() {
            self.keep_until = None;
            let direct = self.profile.address.is_some();
            // The search also starts again when the peer gains or loses its direct path.
            if self.paths.as_ref().map(Paths::has_direct) != Some(direct) {
                self.paths = Some(Paths::new(direct, now));
                outputs.extend(self.measure());
            }
        } else if self.paths.is_some() && self.keep_until.is_none() {
            self.keep_until = Some(now + KEEP_SLEEVE);
        } else if self.keep_until.is_some_and(|until| now >= until) {
            self.paths = None;
            self.keep_until = None;
            outputs.extend([
                DatapathOutput::SleeveEnded { peer: self.name },
                DatapathOutput::Changed { peer: self.name },
            ]);
        }
    }

    /// Returns the command that starts heartbeats on every sleeve path to this peer; `None` while
    /// sleeve is not needed.
    pub(super) fn measure(&self) -> Option<DatapathOutput> {
        let paths = self.paths.as_ref()?.all();
        Some(DatapathOutput::Data(Command::Measure {
            peer: self.name,
            paths,
            other_site: self.profile.other_site,
        }))
    }

    /// Selects the datapath for frames to this peer. The peer takes no part in the choice: it
    /// accepts frames on every datapath that its record offers.
    pub(super) fn choose(&self, local: &LocalHost) -> Choice {
        let (datapath, reason) = match (self.fastpath(local), self.sleeve()) {
            (Ok(reason), _) if local.native.is_none() => (Some(Datapath::Fastpath), reason),
            (Ok(reason), _) => match self.native() {
                Ok(()) => (Some(Datapath::Native), reason),
                Err(reason) => (Some(Datapath::Fastpath), reason),
            },
            (Err(reason), Ok(path)) => (Some(Datapath::Sleeve(path)), reason),
            // Sleeve is unusable, so use VXLAN even though it carries only small packets.
            (Err(reason @ Reason::PathTooSmall { .. }), Err(_)) => {
                (Some(Datapath::Fastpath), reason)
            }
            // These rule out both datapaths, so they are reported only once.
            (Err(reason @ (Reason::NoOffer | Reason::OtherCluster)), Err(_)) => (None, reason),
            (Err(fastpath), Err(sleeve)) => {
                (None, Reason::Neither(Box::new(sleeve), Box::new(fastpath)))
            }
        };
        Choice { datapath, reason }
    }

    /// Checks whether fastpath works. `Ok` says why plaintext is allowed; `Err` says why fastpath
    /// is unusable.
    fn fastpath(&self, local: &LocalHost) -> Result<Reason, Reason> {
        let their_port = self.allowed.fastpath.clone()?;
        let port = local.config.fastpath.unwrap_or(their_port);
        match self.probe.as_ref().map_or(State::Untried, Probe::state) {
            State::Works if local.config.plaintext == Plaintext::Everywhere => {
                Ok(Reason::Plaintext)
            }
            State::Works => Ok(Reason::Trusted),
            State::Untried => Err(Reason::FastpathUntried),
            State::Recovering => Err(Reason::FastpathRecovering),
            State::TooSmall => Err(Reason::PathTooSmall {
                needs: self.largest_packet(&local.config),
            }),
            State::Silent => Err(match self.profile.untrusted_interface.clone() {
                Some(interface) => Reason::UntrustedRoute(interface),
                None if self.hears_probes => Reason::FastpathBlockedThere { port: their_port },
                None => Reason::FastpathBlocked { port },
            }),
        }
    }

    /// Returns the sleeve path in use, or the reason why sleeve is unusable.
    fn sleeve(&self) -> Result<Path, Reason> {
        self.allowed.sleeve.clone()?;
        let paths = self.paths.as_ref().ok_or(Reason::SleeveUntried)?;
        paths.used().ok_or_else(|| paths.failure_reason())
    }

    /// Returns `Ok` if native routing works, or the reason why it is unusable.
    fn native(&self) -> Result<(), Reason> {
        self.allowed.native.clone()?;
        let probe = self.native_probe.as_ref();
        match probe.map_or(State::Untried, Probe::state) {
            State::Works => Ok(()),
            State::Untried => Err(Reason::NativeUntried),
            State::Recovering => Err(Reason::NativeRecovering),
            State::Silent | State::TooSmall => Err(Reason::NativeBlocked),
        }
    }

    /// Returns the earliest deadline of the probes and paths.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let probes = self
            .probe
            .iter()
            .chain(&self.native_probe)
            .map(Probe::deadline);
        probes
            .chain(self.paths.as_ref().and_then(Paths::deadline))
            .chain(self.keep_until)
            .min()
    }

    /// Returns the desired kernel state for this peer and its endpoints; `None` if it belongs to
    /// another cluster.
    #[must_use]
    pub fn remote(&self, endpoints: BTreeMap<MacAddr, Vec<IpAddr>>) -> Option<Remote> {
        if self.profile.other_cluster {
            return None;
        }
        // An unused hop is listed too, so that the kernel accepts what the peer routes natively.
        let used = self.choice.datapath == Some(Datapath::Native);
        let nic = self.allowed.native.as_ref().ok();
        Some(Remote {
            // A peer that is reached only through gateways has no address, and one without fastpath
            // has no port. Neither is sent VXLAN, so zeros stand in.
            address: self.profile.address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
            source: self.profile.source,
            port: self.allowed.fastpath.clone().unwrap_or_default(),
            allows_fastpath: self.is_probed(),
            uplink: self.uplink(),
            native: nic.map(|&mac| Hop { mac, used }),
            endpoints,
            hidden: None,
        })
    }

    /// Returns the bridge port for frames to this peer. While no datapath is known to work, VXLAN
    /// is used in three cases: before the first probe result, because it nearly always works,
    /// during its hold-down, and when sleeve is not allowed.
    fn uplink(&self) -> Option<Uplink> {
        let is_recovering = self.probe.as_ref().map(Probe::state) == Some(State::Recovering);
        match self.choice.datapath {
            Some(Datapath::Native | Datapath::Fastpath) => Some(Uplink::Fastpath),
            Some(Datapath::Sleeve(_)) => Some(Uplink::Sleeve),
            None if self.is_untried() || is_recovering => Some(Uplink::Fastpath),
            None if self.is_probed() && self.allowed.sleeve.is_err() => Some(Uplink::Fastpath),
            None => None,
        }
    }

    /// Whether this peer is being probed over VXLAN, which is the case whenever fastpath is
    /// allowed.
    #[must_use]
    pub fn is_probed(&self) -> bool {
        self.probe.is_some()
    }

    /// Whether the first VXLAN probes are still outstanding.
    fn is_untried(&self) -> bool {
        self.probe
            .as_ref()
            .is_some_and(|probe| probe.state() == State::Untried)
    }

    /// Whether all datapaths have been tried and none works.
    pub(super) fn is_unreached(&self) -> bool {
        let untried = self.is_untried() || self.paths.as_ref().is_some_and(Paths::is_untried);
        self.choice.datapath.is_none() && !untried
    }

    /// Whether the peer is relayed because its preferred direct path is down.
    pub(crate) fn is_relayed(&self) -> bool {
        matches!(self.choice.datapath, Some(Datapath::Sleeve(_)))
            && self.paths.as_ref().is_some_and(Paths::is_relayed)
    }

    /// Whether the peer may be down: no datapath works, or VXLAN probes are lost in both
    /// directions.
    #[must_use]
    pub fn may_be_gone(&self) -> bool {
        self.choice.datapath.is_none()
            || matches!(self.choice.reason, Reason::FastpathBlocked { .. })
    }

    /// Whether the peer has been without a datapath for longer than a path search takes.
    #[must_use]
    pub fn is_cut_off(&self, now: Instant) -> bool {
        // Limit the wait to `SEARCH_TIME`: if the sleeve handshake never completes, the paths stay
        // untried forever.
        let tried =
            |paths: &Paths| !paths.is_untried() || now >= paths.silent_since() + SEARCH_TIME;
        self.choice.datapath.is_none()
            && !self.is_untried()
            && self.paths.as_ref().is_none_or(tried)
    }

    /// Whether the direct path may just be slow under load, in which case relaying would only add
    /// load. `extra_timeout` is the time by which the mesh extends its timeouts under load, usually
    /// zero. It is allowed twice: once for the handshake reply and once for the first heartbeat
    /// reply.
    #[must_use]
    pub fn may_be_late(&self, extra_timeout: Duration, now: Instant) -> bool {
        self.paths.as_ref().is_some_and(|paths| {
            paths.has_direct() && now < paths.silent_since() + 2 * extra_timeout
        })
    }

    /// Returns the inputs of the datapath selection as JSON, for `weft report`.
    #[must_use]
    pub fn report(&self) -> serde_json::Value {
        serde_json::json!({
            "address": self.profile.address,
            "address_is_confirmed": self.profile.confirmed,
            "our_address": self.profile.our_address,
            "source": self.profile.source,
            "our_source": self.profile.our_source,
            "offer": self.profile.offer,
            "fastpath_probes": self.probe.as_ref().map(Probe::state),
            "native_probes": self.native_probe.as_ref().map(Probe::state),
            "its_probes_arrive": self.hears_probes,
            "reason": self.choice().reason.to_string(),
        })
    }

    /// Returns the size in bytes of a full-size container packet after VXLAN encapsulation.
    fn largest_packet(&self, local: &DatapathConfig) -> u16 {
        let underlay = self.profile.address.map_or(Underlay::V4, Underlay::of);
        local.mtu.saturating_add(underlay.overhead())
    }

    /// Returns the peer's address and offer.
    #[must_use]
    pub fn profile(&self) -> &Profile {
        &self.profile
    }

    /// Whether sleeve is active for this peer, either in use or on standby while frames take
    /// fastpath.
    #[must_use]
    pub fn has_sleeve(&self) -> bool {
        self.paths.is_some()
    }

    /// Returns the selected datapath and the reason for it.
    #[must_use]
    pub fn choice(&self) -> &Choice {
        &self.choice
    }

    /// Returns the RTT of the datapath in use, once measured.
    #[must_use]
    pub fn round_trip(&self) -> Option<Duration> {
        match &self.choice.datapath {
            Some(Datapath::Native) => self.native_probe.as_ref().and_then(Probe::round_trip),
            Some(Datapath::Fastpath) => self.probe.as_ref().and_then(Probe::round_trip),
            Some(Datapath::Sleeve(_)) => self.quality().map(|quality| quality.round_trip),
            None => None,
        }
    }

    /// Returns the path MTU of the datapath in use, in bytes.
    #[must_use]
    pub fn mtu(&self, local: &DatapathConfig) -> Option<u16> {
        match &self.choice.datapath {
            Some(Datapath::Native) => Some(local.mtu),
            Some(Datapath::Fastpath) => Some(self.largest_packet(local)),
            Some(Datapath::Sleeve(_)) => self.quality().map(|quality| quality.mtu),
            None => None,
        }
    }

    /// Returns the recent heartbeat loss in per cent; `None` unless sleeve is in use, as only
    /// sleeve has heartbeats.
    #[must_use]
    pub fn loss(&self) -> Option<u8> {
        let Some(Datapath::Sleeve(_)) = self.choice.datapath else {
            return None;
        };
        self.quality().map(|quality| quality.loss)
    }

    /// Returns the cipher suite that encrypts frames to this peer; `None` unless they use sleeve.
    #[must_use]
    pub fn suite(&self) -> Option<Suite> {
        let Some(Datapath::Sleeve(_)) = self.choice.datapath else {
            return None;
        };
        self.allowed.sleeve.as_ref().ok().copied()
    }

    fn quality(&self) -> Option<Quality> {
        self.paths.as_ref().and_then(Paths::quality)
    }
}
