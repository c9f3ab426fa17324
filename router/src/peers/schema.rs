//! Converts the entries about routers, datapaths and endpoints to and from their messages.

use weft_fastpath::MacAddr;
use weft_gossip::Incarnation;
use weft_gossip::schema::{Schema, Unreadable};
use weft_schema::record as wire;
use weft_sleeve::rate::Rate;
use weft_sleeve::suite::Suites;

use super::datapath::{Fastpath, Offer, Plaintext};
use super::entries::{
    Endpoint, HostProblems, LinkQuality, LinkRates, MulticastGroups, RelayedPeer, RemovalVote,
    RemoveAfter, Software, VxlanSource,
};

weft_gossip::empty_schema!(RelayedPeer);

impl Schema for Software {
    type Wire = wire::Software;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            version: self.version.clone(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            version: wire.version,
        })
    }
}

impl Schema for HostProblems {
    type Wire = wire::HostProblems;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            errors: self.errors.clone(),
            warnings: self.warnings.clone(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            errors: wire.errors,
            warnings: wire.warnings,
        })
    }
}

impl Schema for Offer {
    type Wire = wire::Offer;

    fn to_wire(&self) -> Self::Wire {
        let fastpath = match &self.fastpath {
            Fastpath::Port(port) => wire::Fastpath::Port(port.to_wire()),
            Fastpath::SwitchedOff => wire::Fastpath::SwitchedOff(()),
            Fastpath::Impossible(why) => wire::Fastpath::Impossible(why.clone()),
        };
        let plaintext = match &self.plaintext {
            Plaintext::Everywhere => wire::Plaintext::Everywhere(()),
            Plaintext::Within(subnets) => wire::Plaintext::Within(wire::Subnets {
                subnets: subnets.to_wire(),
            }),
        };
        Self::Wire {
            sleeve: self.sleeve.to_wire(),
            fastpath: Some(fastpath),
            vni: self.vni,
            plaintext: Some(plaintext),
            native: self.native.map(MacAddr::octets).to_wire(),
            suites: self.suites.bits().into(),
            lowest_sleeve_version: (*self.sleeve_versions.start()).into(),
            highest_sleeve_version: (*self.sleeve_versions.end()).into(),
        }
    }

    /// A `oneof` variant from a later version decodes as `None`. It is read as forbidding the
    /// unencrypted datapaths, so that the peer stays reachable over sleeve.
    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let fastpath = match wire.fastpath {
            Some(wire::Fastpath::Port(port)) => Fastpath::Port(Schema::from_wire(port)?),
            Some(wire::Fastpath::SwitchedOff(())) => Fastpath::SwitchedOff,
            Some(wire::Fastpath::Impossible(why)) => Fastpath::Impossible(why),
            None => Fastpath::Impossible("it needs a later version of Weft".to_owned()),
        };
        let plaintext = match wire.plaintext {
            Some(wire::Plaintext::Everywhere(())) => Plaintext::Everywhere,
            Some(wire::Plaintext::Within(within)) => {
                Plaintext::Within(Schema::from_wire(within.subnets)?)
            }
            None => Plaintext::Within(Vec::new()),
        };
        let version = |number: u32| u8::try_from(number).unwrap_or(u8::MAX);

        // This version knows only suites of the lowest byte.
        let [known_suites, ..] = wire.suites.to_le_bytes();
        Ok(Self {
            sleeve: Schema::from_wire(wire.sleeve)?,
            fastpath,
            vni: wire.vni,
            plaintext,
            native: Option::from_wire(wire.native)?.map(MacAddr::new),
            suites: Suites::from_bits(known_suites),
            sleeve_versions: version(wire.lowest_sleeve_version)
                ..=version(wire.highest_sleeve_version),
        })
    }
}

impl Schema for MulticastGroups {
    type Wire = wire::MulticastGroups;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            groups: self.0.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Schema::from_wire(wire.groups).map(Self)
    }
}

impl Schema for Endpoint {
    type Wire = wire::Endpoint;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            addresses: self.addresses.to_wire(),
            moves: self.moves,
            attached: self.attached,
            is_pinned: self.is_pinned,
            is_exposed: self.is_exposed,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            addresses: Schema::from_wire(wire.addresses)?,
            moves: wire.moves,
            attached: wire.attached,
            is_pinned: wire.is_pinned,
            is_exposed: wire.is_exposed,
        })
    }
}

impl Schema for LinkQuality {
    type Wire = wire::LinkQuality;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            round_trip: self.round_trip.to_wire(),
            loss: self.loss.to_wire(),
            is_full: self.is_full,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            round_trip: Schema::from_wire(wire.round_trip)?,
            loss: Schema::from_wire(wire.loss)?,
            is_full: wire.is_full,
        })
    }
}

impl Schema for LinkRates {
    type Wire = wire::LinkRates;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            uplink: self.uplink.map(Rate::bits_per_second),
            downlink: self.downlink.map(Rate::bits_per_second),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let rate = |bits| Rate::from_bits_per_second(bits).ok_or(Unreadable);
        Ok(Self {
            uplink: wire.uplink.map(rate).transpose()?,
            downlink: wire.downlink.map(rate).transpose()?,
        })
    }
}

impl Schema for VxlanSource {
    type Wire = wire::VxlanSource;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            address: self.0.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Schema::from_wire(wire.address).map(Self)
    }
}

impl Schema for RemoveAfter {
    type Wire = wire::RemoveAfter;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            duration: self.0.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Schema::from_wire(wire.duration).map(Self)
    }
}

impl Schema for RemovalVote {
    type Wire = wire::RemovalVote;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            is_proposal: self.is_proposal,
            incarnation: self.incarnation.map(|incarnation| incarnation.0),
            silence: self.silence.to_wire(),
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            is_proposal: wire.is_proposal,
            incarnation: wire.incarnation.map(Incarnation),
            silence: Schema::from_wire(wire.silence)?,
        })
    }
}
