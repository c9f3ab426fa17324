//! What to do about a datapath that does not work. A port is blamed only if packets were sent to it and got no answer.

use super::SAME_SECRET;
use crate::peers::SPLIT_ADVICE;
use crate::peers::datapath::{DatapathConfig, Fastpath, Profile, Reason};

/// The placeholder for the nicknames of the peers that share a line.
pub(super) const HOSTS: &str = "{hosts}";
const ASK_GATEWAYS: &str = "run `weft doctor` on the gateways of both sites, which relay these frames";

/// The two ends of a datapath.
pub(super) struct Advice<'a> {
    pub(super) config: &'a DatapathConfig,
    pub(super) peer: &'a Profile,
}

impl Advice<'_> {
    /// Returns the remedy; `None` if the reason is the user's choice, or passes by itself.
    pub(super) fn about(&self, reason: &Reason) -> Option<String> {
        let advice = match reason {
            Reason::Neither(sleeve, fastpath) => {
                let advice = self.about(sleeve).or_else(|| self.about(fastpath));
                return advice.or_else(|| Some("launch both routers without --no-sleeve".to_owned()));
            }
            Reason::SleeveUntried | Reason::SleeveSilent => return Some(self.open_sleeve(true)),
            Reason::FastpathBlocked { .. } | Reason::FastpathBlockedThere { .. } if !self.peer.confirmed => {
                "the peer is behind NAT, which VXLAN does not traverse; launch its router with --no-fastpath"
            }
            Reason::FastpathBlocked { port } => {
                let Fastpath::Port(theirs) = self.peer.offer.as_ref()?.fastpath else { return None };
                return Some(open_udp(theirs, Some(*port)));
            }
            Reason::FastpathBlockedThere { port } => return Some(open_udp(*port, None)),
            Reason::PathTooSmall { .. } => {
                "raise the MTU of the network between the hosts, or launch all routers with a smaller --mtu"
            }
            Reason::FastpathImpossibleHere(_) => {
                "see `weft doctor` for details, or disable fastpath with --no-fastpath"
            }
            Reason::FastpathImpossibleThere(_) => "run `weft doctor` on that host",
            Reason::NativeBlocked => {
                "allow source addresses from the container range in the underlay, or remove --native-routing"
            }
            Reason::NativeImpossible(_) => "pass another interface to --native-routing, or remove the flag",
            Reason::OtherVni { .. } => "launch all routers with the same --vni",
            Reason::NoCommonCipher { .. } => "launch both routers with the same --cipher",
            Reason::NoOffer => "if this lasts, run the same version of Weft on both hosts",
            Reason::NoGateway => ASK_GATEWAYS,
            Reason::OtherCluster => SPLIT_ADVICE,
            Reason::OtherSecret => SAME_SECRET,
            Reason::OtherSite
            | Reason::Plaintext
            | Reason::Trusted
            | Reason::NotTrustedHere
            | Reason::NotTrustedThere
            | Reason::FastpathOffHere
            | Reason::FastpathOffThere
            | Reason::FastpathUntried
            | Reason::FastpathRecovering
            | Reason::NativeOffThere
            | Reason::NativeElsewhere
            | Reason::NativeUntried
            | Reason::NativeRecovering
            | Reason::SleeveOffHere
            | Reason::SleeveOffThere => return None,
        };
        Some(advice.to_owned())
    }

    /// Returns the remedy for unanswered heartbeats. `is_mutual` says that inbound datagrams may be lost too.
    pub(super) fn open_sleeve(&self, is_mutual: bool) -> String {
        match self.peer.sleeve {
            None => ASK_GATEWAYS.to_owned(),
            // The port may be one that a NAT has chosen.
            Some(address) if self.peer.other_site => {
                format!("check that UDP passes between this gateway and {address}")
            }
            Some(address) => open_udp(address.port(), self.config.sleeve.filter(|_| is_mutual)),
        }
    }
}

fn open_udp(there: u16, here: Option<u16>) -> String {
    match here {
        None => format!("open UDP {there} from this host to {HOSTS}"),
        Some(here) if here == there => {
            format!("open UDP {there} between this host and {HOSTS}, in both directions")
        }
        Some(here) => {
            format!("open UDP {there} from this host to {HOSTS}, and UDP {here} in the other direction")
        }
    }
}
