//! Converts the introduction and the refusal to and from their messages.

use super::{Introduction, SessionRefusal};
use crate::cluster_entries::ClusterEntry;
use crate::codec;
use crate::error::{Party, Refusal};
use crate::peer::BootId;
use crate::schema::{Schema, Unreadable, messages as wire, required};

/// Memory limit for decoding one authorization, in bytes.
const AUTHORIZATION_LIMIT: usize = 16 << 10;

impl Schema for Introduction {
    type Wire = wire::Introduction;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            signing_key: self.signing_key.to_wire(),
            signature: self.signature.to_wire(),
            boot: self.boot.0,
            listen_port: self.listen_port.to_wire(),
            site: self.site.clone(),
            gateway: self.gateway.to_wire(),
            authorizations: self.authorizations.iter().map(codec::encode).collect(),
            cluster_id: self.cluster_id.to_wire(),
            nickname: self.nickname.clone(),
            is_alone: self.is_alone,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let authorization = |bytes: &Vec<u8>| {
            codec::decode::<ClusterEntry, AUTHORIZATION_LIMIT>(bytes).map_err(|_| Unreadable)
        };
        Ok(Self {
            signing_key: Schema::from_wire(wire.signing_key)?,
            signature: Schema::from_wire(wire.signature)?,
            boot: BootId(wire.boot),
            listen_port: Schema::from_wire(wire.listen_port)?,
            site: wire.site,
            gateway: Schema::from_wire(wire.gateway)?,
            authorizations: wire.authorizations.iter().map(authorization).collect::<Result<_, _>>()?,
            cluster_id: Schema::from_wire(wire.cluster_id)?,
            nickname: wire.nickname,
            is_alone: wire.is_alone,
        })
    }
}

impl Schema for SessionRefusal {
    type Wire = wire::SessionRefusal;

    fn to_wire(&self) -> Self::Wire {
        let reason = match &self.reason {
            Refusal::Ourselves => Some(wire::Reason::Ourselves(())),
            Refusal::Clone(name) => Some(wire::Reason::Clone(name.to_wire())),
            Refusal::OtherSite(refusing, refused) => Some(wire::Reason::OtherSite(wire::Sites {
                refusing: refusing.clone(),
                refused: refused.clone(),
            })),
            Refusal::OtherCluster(one, two) => Some(wire::Reason::OtherCluster(wire::Parties {
                one: Some(one.to_wire()),
                two: Some(two.to_wire()),
            })),
            Refusal::NotAuthorized(key) => Some(wire::Reason::NotAuthorized(key.to_wire())),
            Refusal::Revoked(name) => Some(wire::Reason::Revoked(name.to_wire())),
            Refusal::Unknown(_) => None,
        };
        Self::Wire { cluster_id: self.cluster_id.to_wire(), text: self.reason.to_string(), reason }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let reason = match wire.reason {
            Some(wire::Reason::Ourselves(())) => Refusal::Ourselves,
            Some(wire::Reason::Clone(name)) => Refusal::Clone(Schema::from_wire(name)?),
            Some(wire::Reason::OtherSite(sites)) => Refusal::OtherSite(sites.refusing, sites.refused),
            Some(wire::Reason::OtherCluster(parties)) => {
                Refusal::OtherCluster(required(parties.one)?, required(parties.two)?)
            }
            Some(wire::Reason::NotAuthorized(key)) => Refusal::NotAuthorized(Schema::from_wire(key)?),
            Some(wire::Reason::Revoked(name)) => Refusal::Revoked(Schema::from_wire(name)?),
            None => Refusal::Unknown(wire.text),
        };
        Ok(Self { reason, cluster_id: Schema::from_wire(wire.cluster_id)? })
    }
}

impl Schema for Party {
    type Wire = wire::Party;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire { nickname: self.nickname.clone(), name: self.name.to_wire(), is_alone: self.is_alone }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self { nickname: wire.nickname, name: Schema::from_wire(wire.name)?, is_alone: wire.is_alone })
    }
}
