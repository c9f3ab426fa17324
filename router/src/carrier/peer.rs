//! One peer: what it offers, what was measured, and the one function that chooses its carrier.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use weft_fastpath::{Hop, MacAddr, Remote, Underlay, Uplink};

use super::offer::{self, ClearText, Offer};
use super::paths::{Paths, Quality};
use super::probe::{Probe, State};
use super::reason::Reason;
use super::{Config, Here};
use crate::sleeve::path::Path;

/// A path that works is found within this time.
const SEARCH_TIME: Duration = Duration::from_secs(1);

/// How long sleeve stays ready after fastpath works again.
const KEEP_SLEEVE: Duration = Duration::from_secs(30);

/// What has become of the paths of sleeve.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SleeveChange {
    Started,
    Ended,
    Nothing,
}

/// What takes frames to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Carrier {
    /// The kernel's VXLAN device, and the network itself for IPv4 packets: they need no tunnel.
    Direct,
    /// The kernel's VXLAN device.
    Fastpath,
    /// Encrypted datagrams of the router, on this path.
    Sleeve(Path),
}

/// The carrier for frames to a peer, and why it and no better one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// What takes the frames; `None` while nothing works.
    pub carrier: Option<Carrier>,
    /// Why not a better one.
    pub reason: Reason,
}

/// Where a peer is and what it offers, as its record and its session say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Profile {
    /// The address of the peer on the underlay. `None` for a peer of another site, unless both are gateways: its address
    /// may belong to somebody else here, so nothing is ever sent there.
    pub address: Option<IpAddr>,
    /// Whether the peer is in another site.
    pub other_site: bool,
    /// Whether its range of addresses was divided separately from ours, so that no frames are exchanged with it.
    pub other_cluster: bool,
    /// Whether the peer's signed record names this address. Otherwise somebody in between may have put it there, and
    /// frames travel unencrypted only if no secret is set.
    pub confirmed: bool,
    /// Our own address as the peer sees it; `None` while there is no session.
    pub our_address: Option<IpAddr>,
    /// What the peer can carry; `None` if its record does not say so in a way that this version understands.
    pub offer: Option<Offer>,
}

/// Everything known of one peer.
#[derive(Clone, Debug)]
pub struct Peer {
    pub(super) profile: Profile,
    /// Probes of the VXLAN path, while fastpath is permitted.
    pub(super) probe: Option<Probe>,
    /// Probes without a tunnel, while both ends could do without.
    pub(super) direct_probe: Option<Probe>,
    /// When the last probe of the peer's own arrived here, and whether that was lately.
    pub(super) heard_at: Option<Instant>,
    pub(super) hears_probes: bool,
    /// The paths of sleeve, while it is needed.
    pub(super) paths: Option<Paths>,
    /// The path that the data half was last told to use.
    pub(super) path_in_use: Option<Path>,
    /// Until when sleeve is kept ready although it is not needed.
    keep_until: Option<Instant>,
    pub(super) choice: Choice,
}

impl Peer {
    pub(super) fn new(profile: Profile) -> Self {
        Self {
            profile,
            probe: None,
            direct_probe: None,
            heard_at: None,
            hears_probes: false,
            paths: None,
            path_in_use: None,
            keep_until: None,
            choice: Choice { carrier: None, reason: Reason::NoOffer },
        }
    }

    /// Probes the carriers of the kernel that both ends permit, and no others.
    pub(super) fn update_probes(&mut self, here: &Here, now: Instant) {
        let keep_or_start = |probe: Option<Probe>| probe.unwrap_or_else(|| Probe::new(now));
        self.probe = self.permitted(here).is_ok().then_some(keep_or_start(self.probe.take()));
        self.direct_probe = self.neighbour(here).is_ok().then_some(keep_or_start(self.direct_probe.take()));
    }

    /// Starts sleeve when it is needed, and ends it when it has not been needed for a while.
    pub(super) fn update_sleeve(&mut self, here: &Here, now: Instant) -> SleeveChange {
        let straight = self.profile.address.is_some();
        if self.needs_sleeve(here) {
            self.keep_until = None;
            if self.paths.as_ref().is_none_or(|paths| paths.has_straight() != straight) {
                self.paths = Some(Paths::new(straight, now));
                return SleeveChange::Started;
            }
        } else if self.paths.is_some() && now >= *self.keep_until.get_or_insert(now + KEEP_SLEEVE) {
            (self.paths, self.keep_until) = (None, None);
            return SleeveChange::Ended;
        }
        SleeveChange::Nothing
    }

    /// When a probe or a path needs attention next.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let probes = self.probe.iter().chain(&self.direct_probe).map(Probe::deadline);
        probes.chain(self.paths.as_ref().and_then(Paths::deadline)).chain(self.keep_until).min()
    }

    /// Chooses the carrier for frames from here to this peer. Nobody else takes part in the choice: a peer accepts
    /// frames from every carrier that its own record offers.
    pub(super) fn choose(&self, here: &Here) -> Choice {
        if self.profile.other_cluster {
            return Choice { carrier: None, reason: Reason::OtherCluster };
        }
        let fastpath = self.fastpath(here);
        let sleeve = self.sleeve(&here.config);
        let (carrier, reason) = match (fastpath, sleeve) {
            (Ok(reason), _) if here.direct.is_none() => (Some(Carrier::Fastpath), reason),
            (Ok(reason), _) => match self.direct(here) {
                Ok(()) => (Some(Carrier::Direct), reason),
                Err(reason) => (Some(Carrier::Fastpath), reason),
            },
            (Err(reason), Ok(path)) => (Some(Carrier::Sleeve(path)), reason),
            // A path for small packets is better than none.
            (Err(reason @ Reason::PathTooSmall { .. }), Err(_)) => (Some(Carrier::Fastpath), reason),
            (Err(Reason::NoOffer), Err(_)) => (None, Reason::NoOffer),
            (Err(fastpath), Err(sleeve)) => (None, Reason::Neither(Box::new(sleeve), Box::new(fastpath))),
        };
        Choice { carrier, reason }
    }

    /// Whether fastpath works, or why not.
    fn fastpath(&self, here: &Here) -> Result<Reason, Reason> {
        let their_port = self.permitted(here)?;
        let port = here.config.fastpath.unwrap_or(their_port);
        match self.probe.as_ref().map_or(State::Untried, Probe::state) {
            State::Works if here.config.clear_text == ClearText::Everywhere => Ok(Reason::ClearText),
            State::Works => Ok(Reason::Trusted),
            State::Untried => Err(Reason::FastpathUntried),
            State::Recovering => Err(Reason::FastpathRecovering),
            State::TooSmall => Err(Reason::PathTooSmall { needs: self.largest_packet(&here.config) }),
            State::Silent if self.hears_probes => Err(Reason::FastpathBlockedThere { port: their_port }),
            State::Silent => Err(Reason::FastpathBlocked { port }),
        }
    }

    /// Whether IPv4 packets get there without a tunnel, or why not.
    fn direct(&self, here: &Here) -> Result<(), Reason> {
        self.neighbour(here)?;
        match self.direct_probe.as_ref().map_or(State::Untried, Probe::state) {
            State::Works => Ok(()),
            State::Untried => Err(Reason::DirectUntried),
            State::Recovering => Err(Reason::DirectRecovering),
            State::Silent | State::TooSmall => Err(Reason::DirectBlocked),
        }
    }

    /// The network card of the peer if it is in our subnet and both ends can do without a tunnel, or what stands in the way.
    fn neighbour(&self, here: &Here) -> Result<MacAddr, Reason> {
        self.permitted(here)?;
        let card = match &here.direct {
            Some(Ok(card)) => card,
            Some(Err(why)) => return Err(Reason::DirectImpossible(why.clone())),
            None => return Err(Reason::DirectImpossible("--direct is not set".to_owned())),
        };
        let offered = self.profile.offer.as_ref().and_then(|offer| offer.direct);
        let offered = offered.ok_or(Reason::DirectOffThere)?;
        let near = match self.profile.address.map(|address| address.to_canonical()) {
            Some(IpAddr::V4(address)) => card.subnets.iter().any(|subnet| subnet.contains(&address)),
            Some(IpAddr::V6(_)) | None => false,
        };
        if near { Ok(offered) } else { Err(Reason::DirectElsewhere) }
    }

    /// How the kernel sends to this peer, and what it accepts from there.
    pub(super) fn remote(&self, here: &Here) -> Remote {
        let port = self.permitted(here).ok();
        let used = self.choice.carrier == Some(Carrier::Direct);
        Remote {
            address: self.profile.address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
            port: port.unwrap_or_default(),
            probed: port.is_some(),
            carrier: self.uplink(here),
            direct: self.neighbour(here).ok().map(|mac| Hop { mac, used }),
            endpoints: BTreeMap::new(),
        }
    }

    /// The peer's VXLAN port if both ends permit fastpath and can do it, or what stands in the way.
    fn permitted(&self, here: &Here) -> Result<u16, Reason> {
        if self.profile.other_cluster {
            return Err(Reason::OtherCluster);
        }
        if self.profile.other_site {
            return Err(Reason::OtherSite);
        }
        if here.config.fastpath.is_none() {
            return Err(Reason::FastpathOffHere);
        }
        let allows = |address| here.config.clear_text.allows(address);
        let trusted = self.profile.confirmed && self.profile.address.is_some_and(allows);
        if here.config.clear_text != ClearText::Everywhere && !trusted {
            return Err(Reason::NotTrustedHere);
        }
        match &here.kernel {
            None => return Err(Reason::KernelNotReady),
            Some(Err(why)) => return Err(Reason::FastpathImpossibleHere(why.clone())),
            Some(Ok(())) => {}
        }
        let offer = self.profile.offer.as_ref().ok_or(Reason::NoOffer)?;
        let port = match &offer.fastpath {
            offer::Fastpath::SwitchedOff => return Err(Reason::FastpathOffThere),
            offer::Fastpath::Impossible(why) => return Err(Reason::FastpathImpossibleThere(why.clone())),
            offer::Fastpath::Port(port) => *port,
        };
        let allowed = match (self.profile.our_address, &offer.clear_text) {
            (_, ClearText::Everywhere) => true,
            (Some(address), within) => within.allows(address),
            (None, ClearText::Within(_)) => false,
        };
        if allowed { Ok(port) } else { Err(Reason::NotTrustedThere) }
    }

    /// The path that sleeve uses, or why it does not work.
    fn sleeve(&self, here: &Config) -> Result<Path, Reason> {
        self.sleeve_port(here)?;
        let paths = self.paths.as_ref().ok_or(Reason::SleeveUntried)?;
        match paths.used() {
            Some(path) => Ok(path),
            None if paths.all().is_empty() => Err(Reason::NoGateway),
            None if paths.is_untried() => Err(Reason::SleeveUntried),
            None => Err(Reason::SleeveSilent),
        }
    }

    /// Whether nothing gets to it, although everything was tried.
    pub(super) fn is_unreached(&self) -> bool {
        let untried = self.probe.as_ref().is_some_and(|probe| probe.state() == State::Untried)
            || self.paths.as_ref().is_some_and(Paths::is_untried);
        self.choice.carrier.is_none() && !untried
    }

    /// Whether nothing gets to it, or its kernel has fallen silent. An idle sleeve notices that much later.
    #[must_use]
    pub fn may_be_gone(&self) -> bool {
        self.choice.carrier.is_none() || matches!(self.choice.reason, Reason::FastpathBlocked { .. })
    }

    /// Whether frames have had no way to it for so long that something must be wrong.
    #[must_use]
    pub fn is_cut_off(&self, now: Instant) -> bool {
        let untried = self.probe.as_ref().is_some_and(|probe| probe.state() == State::Untried);
        // Without an answer to its handshake, sleeve has nothing to send heartbeats with.
        let tried = |paths: &Paths| !paths.is_untried() || now >= paths.silent_since() + SEARCH_TIME;
        self.choice.carrier.is_none() && !untried && self.paths.as_ref().is_none_or(tried)
    }

    /// Whether its straight path has been silent for so short a time that load explains it. Relays would only add to that. A path
    /// needs two answers, one for its keys and one for a heartbeat, and each may be late by `patience`.
    #[must_use]
    pub fn may_be_late(&self, patience: Duration, now: Instant) -> bool {
        self.paths
            .as_ref()
            .is_some_and(|paths| paths.has_straight() && now < paths.silent_since() + 2 * patience)
    }

    /// What the choice of the carrier rests on, for a bug report. The status has the choice itself.
    #[must_use]
    pub fn report(&self) -> serde_json::Value {
        serde_json::json!({
            "address": self.profile.address,
            "address_is_confirmed": self.profile.confirmed,
            "our_address": self.profile.our_address,
            "offer": self.profile.offer,
            "fastpath_probes": self.probe.as_ref().map(Probe::state),
            "direct_probes": self.direct_probe.as_ref().map(Probe::state),
            "its_probes_arrive": self.hears_probes,
            "reason": self.choice().reason.to_string(),
        })
    }

    /// The UDP port of the peer's sleeve if both ends have one, or what stands in the way.
    pub(super) fn sleeve_port(&self, here: &Config) -> Result<u16, Reason> {
        if self.profile.other_cluster {
            return Err(Reason::OtherCluster);
        }
        if here.sleeve.is_none() {
            return Err(Reason::SleeveOffHere);
        }
        let offer = self.profile.offer.as_ref().ok_or(Reason::NoOffer)?;
        offer.sleeve.ok_or(Reason::SleeveOffThere)
    }

    /// Whether sleeve has to be ready: fastpath is not permitted, or two probes in a row were not answered.
    fn needs_sleeve(&self, here: &Here) -> bool {
        self.sleeve_port(&here.config).is_ok()
            && match &self.probe {
                Some(probe) => !matches!(probe.state(), State::Works | State::Untried) || probe.misses() > 1,
                None => !matches!(self.permitted(here), Err(Reason::KernelNotReady)),
            }
    }

    /// Bytes of the largest IP packet that VXLAN makes of a container's.
    fn largest_packet(&self, here: &Config) -> u16 {
        here.mtu.saturating_add(self.profile.address.map_or(Underlay::V4, Underlay::of).overhead())
    }

    /// The port of the bridge by which frames to this peer leave; `None` while nothing could take them.
    fn uplink(&self, here: &Here) -> Option<Uplink> {
        let untried = self.probe.as_ref().is_some_and(|probe| probe.state() == State::Untried);
        match self.choice.carrier {
            Some(Carrier::Direct | Carrier::Fastpath) => Some(Uplink::Fastpath),
            Some(Carrier::Sleeve(_)) => Some(Uplink::Sleeve),
            // VXLAN nearly always works, and without sleeve there is nothing else to try.
            None if self.permitted(here).is_ok() && (untried || self.sleeve_port(&here.config).is_err()) => {
                Some(Uplink::Fastpath)
            }
            None => None,
        }
    }

    /// Where the peer is and what it offers.
    #[must_use]
    pub fn profile(&self) -> &Profile {
        &self.profile
    }

    /// Whether sleeve is ready for this peer, also while frames take fastpath.
    #[must_use]
    pub fn has_sleeve(&self) -> bool {
        self.paths.is_some()
    }

    /// The carrier and its reason.
    #[must_use]
    pub fn choice(&self) -> &Choice {
        &self.choice
    }

    /// The round trip of the carrier in use, once known.
    #[must_use]
    pub fn round_trip(&self) -> Option<Duration> {
        match &self.choice.carrier {
            Some(Carrier::Direct) => self.direct_probe.as_ref().and_then(Probe::round_trip),
            Some(Carrier::Fastpath) => self.probe.as_ref().and_then(Probe::round_trip),
            Some(Carrier::Sleeve(_)) => self.quality().map(|quality| quality.round_trip),
            None => None,
        }
    }

    /// Bytes of the largest IP packet that is known to pass on the carrier in use.
    #[must_use]
    pub fn mtu(&self, here: &Config) -> Option<u16> {
        match &self.choice.carrier {
            Some(Carrier::Direct) => Some(here.mtu),
            Some(Carrier::Fastpath) => Some(self.largest_packet(here)),
            Some(Carrier::Sleeve(_)) => self.quality().map(|quality| quality.mtu),
            None => None,
        }
    }

    /// Per cent of the last heartbeats that were lost; `None` where the kernel carries them, which sends none.
    #[must_use]
    pub fn loss(&self) -> Option<u8> {
        matches!(self.choice.carrier, Some(Carrier::Sleeve(_)))
            .then(|| self.quality())
            .flatten()
            .map(|quality| quality.loss)
    }

    fn quality(&self) -> Option<Quality> {
        self.paths.as_ref().and_then(Paths::quality)
    }
}
