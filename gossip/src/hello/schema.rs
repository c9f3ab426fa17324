//! Converts the introduction and the refusal to and from their messages.

use super::{Introduction, PathView};
use crate::addresses::Cost;
use crate::error::{Party, Refusal};
use crate::membership::TokenRefusal;
use crate::peer::BootId;
use crate::schema::{Schema, Unreadable, messages as wire, required};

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
            authorizations: self.authorizations.to_wire(),
            credentials: Some(self.credentials.to_wire()),
            cluster_id: self.cluster_id.to_wire(),
            nickname: self.nickname.clone(),
            is_alone: self.is_alone,
            local: self.path.local.to_wire(),
            observed: self.path.observed.to_wire(),
            observed_port: self.path.observed_port.to_wire(),
            cost: self.path.cost.to_wire(),
            replaces_broken: self.path.replaces_broken,
            is_named: self.path.is_named,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            signing_key: Schema::from_wire(wire.signing_key)?,
            signature: Schema::from_wire(wire.signature)?,
            boot: BootId(wire.boot),
            listen_port: Schema::from_wire(wire.listen_port)?,
            site: wire.site,
            gateway: Schema::from_wire(wire.gateway)?,
            authorizations: Schema::from_wire(wire.authorizations)?,
            credentials: required(wire.credentials)?,
            cluster_id: Schema::from_wire(wire.cluster_id)?,
            nickname: wire.nickname,
            is_alone: wire.is_alone,
            path: PathView {
                local: Schema::from_wire(wire.local)?,
                observed: Schema::from_wire(wire.observed)?,
                observed_port: Schema::from_wire(wire.observed_port)?,
                cost: Cost::from_wire(wire.cost),
                replaces_broken: wire.replaces_broken,
                is_named: wire.is_named,
            },
        })
    }
}

impl Schema for Refusal {
    type Wire = wire::SessionRefusal;

    fn to_wire(&self) -> Self::Wire {
        let reason = match self {
            Self::Ourselves => Some(wire::Reason::Ourselves(())),
            Self::Clone(name) => Some(wire::Reason::Clone(name.to_wire())),
            Self::OtherSite(refusing, refused) => Some(wire::Reason::OtherSite(wire::Sites {
                refusing: refusing.clone(),
                refused: refused.clone(),
            })),
            Self::OtherCluster(one, two) => Some(wire::Reason::OtherCluster(wire::Parties {
                one: Some(one.to_wire()),
                two: Some(two.to_wire()),
            })),
            Self::NotAuthorized(name) => Some(wire::Reason::NotAuthorized(name.to_wire())),
            Self::Revoked(name, _) => Some(wire::Reason::Revoked(name.to_wire())),
            Self::Token(TokenRefusal::Expired { seconds }) => {
                Some(wire::Reason::TokenExpired(*seconds))
            }
            Self::Token(TokenRefusal::NotYetValid { seconds }) => {
                Some(wire::Reason::TokenNotYetValid(*seconds))
            }
            Self::Token(TokenRefusal::Used { by }) => Some(wire::Reason::TokenUsed(by.clone())),
            Self::Token(TokenRefusal::Revoked) => Some(wire::Reason::TokenRevoked(())),
            Self::Unknown(_) => None,
        };
        let proof = if let Self::Revoked(_, proof) = self {
            proof.clone()
        } else {
            Vec::new()
        };
        Self::Wire {
            text: self.to_string(),
            reason,
            proof,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let reason = match wire.reason {
            Some(wire::Reason::Ourselves(())) => Self::Ourselves,
            Some(wire::Reason::Clone(name)) => Self::Clone(Schema::from_wire(name)?),
            Some(wire::Reason::OtherSite(sites)) => Self::OtherSite(sites.refusing, sites.refused),
            Some(wire::Reason::OtherCluster(parties)) => {
                Self::OtherCluster(required(parties.one)?, required(parties.two)?)
            }
            Some(wire::Reason::NotAuthorized(name)) => {
                Self::NotAuthorized(Schema::from_wire(name)?)
            }
            Some(wire::Reason::Revoked(name)) => {
                Self::Revoked(Schema::from_wire(name)?, wire.proof)
            }
            Some(wire::Reason::TokenExpired(seconds)) => {
                Self::Token(TokenRefusal::Expired { seconds })
            }
            Some(wire::Reason::TokenNotYetValid(seconds)) => {
                Self::Token(TokenRefusal::NotYetValid { seconds })
            }
            Some(wire::Reason::TokenUsed(by)) => Self::Token(TokenRefusal::Used { by }),
            Some(wire::Reason::TokenRevoked(())) => Self::Token(TokenRefusal::Revoked),
            None => Self::Unknown(wire.text),
        };
        Ok(reason)
    }
}

impl Schema for Party {
    type Wire = wire::Party;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            nickname: self.nickname.clone(),
            name: self.name.to_wire(),
            is_alone: self.is_alone,
        }
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        Ok(Self {
            nickname: wire.nickname,
            name: Schema::from_wire(wire.name)?,
            is_alone: wire.is_alone,
        })
    }
}
