//! Join tokens, and the credentials with which a router proves that it belongs to a cluster.
//!
//! ```text
//!  CA ── signs ──► a token's key and terms ── signs ──► a router's key       a ticket
//!  CA ── signs ───────────────────────────────────────► a router's key       an admin's proof
//! ```

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::cluster_id::ClusterId;
use crate::codec;
use crate::identity::{Identity, Scheme};
use crate::keyring::{Authority, PublicKey};
use crate::record::{Record, Signature};
use crate::record_entries::RecordEntry;
use crate::schema::{Schema, Unreadable, messages as wire};

/// How far a router's clock may be behind that of a token's issuer, in seconds.
const CLOCK_SKEW: u64 = 300;
/// The most credentials of one router: a proof and a ticket for each key of a rotation.
const CREDENTIAL_LIMIT: usize = 4;

/// Identifies a token. It is no secret, and is written as `5f1c09a2b7e4-3`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenId {
    /// Random for each run of an admin.
    pub(crate) series: [u8; 6],
    /// Counts the tokens of a series, so that one range can stand for all that are spent.
    pub(crate) serial: u32,
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", hex::encode(self.series), self.serial)
    }
}

/// The error for a string that is not a token's ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected the ID of a token, such as 5f1c09a2b7e4-3")]
pub struct TokenIdError;

impl FromStr for TokenId {
    type Err = TokenIdError;

    fn from_str(text: &str) -> Result<Self, TokenIdError> {
        let (digits, serial) = text.split_once('-').ok_or(TokenIdError)?;
        let mut series = [0; 6];
        hex::decode_to_slice(digits, &mut series).map_err(|_| TokenIdError)?;
        Ok(Self {
            series,
            serial: serial.parse().map_err(|_| TokenIdError)?,
        })
    }
}

/// What a token allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenTerms {
    /// The token.
    pub id: TokenId,
    /// When it was issued, in seconds since the Unix epoch.
    pub issued: u64,
    /// When it expires, in the same unit.
    pub expires: u64,
    /// Whether it admits more than one host.
    pub is_reusable: bool,
    /// Whether it was handed over together with the secret.
    pub is_admin: bool,
}

impl TokenTerms {
    /// Checks the terms against a clock, in seconds since the Unix epoch.
    ///
    /// # Errors
    /// The token has expired, or the clock is far behind the issuer's.
    pub fn check(&self, clock: u64) -> Result<(), TokenRefusal> {
        if clock >= self.expires {
            return Err(TokenRefusal::Expired {
                seconds: clock - self.expires,
            });
        }
        match self.issued.saturating_sub(clock) {
            0..=CLOCK_SKEW => Ok(()),
            seconds => Err(TokenRefusal::NotYetValid { seconds }),
        }
    }
}

/// Why a token admits no host, as the refusing router sees it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "each variant's doc comment covers its field")]
pub enum TokenRefusal {
    /// It has expired this long ago.
    #[error("the token expired {} ago", span(*seconds))]
    Expired { seconds: u64 },
    /// It will be issued in this time, so a clock is wrong.
    #[error("a clock is wrong: the token was issued {} in the future", span(*seconds))]
    NotYetValid { seconds: u64 },
    /// It admits one host, and the host with this nickname has used it.
    #[error("the token was already used by {by:.255}")]
    Used { by: String },
    /// An admin has closed it.
    #[error("the token was revoked")]
    Revoked,
}

/// Describes a number of seconds in the largest unit that gives at least 2: "90 s", but "2 min".
pub fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// The CA's signature on the terms and the public key of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Certificate {
    pub(crate) ca: PublicKey,
    pub(crate) cluster: ClusterId,
    pub(crate) terms: TokenTerms,
    signature: Signature,
}

fn token_bytes(cluster: ClusterId, terms: &TokenTerms, key: &PublicKey) -> Vec<u8> {
    codec::encode(&("weft token", cluster, terms, key))
}

/// The private key of a token, with its certificate by one CA key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenKey {
    secret: [u8; 32],
    certificate: Certificate,
}

crate::schema::frozen!(TokenKey, Credential, Ticket, TokenId);

impl TokenKey {
    /// Certifies the token whose private key is `secret`.
    pub fn new(ca: &Identity, cluster: ClusterId, terms: TokenTerms, secret: [u8; 32]) -> Self {
        let key = *ca.scheme().identity(secret).signing_key();
        let signature = Signature::new(ca, &token_bytes(cluster, &terms, &key));
        Self {
            secret,
            certificate: Certificate {
                ca: *ca.signing_key(),
                cluster,
                terms,
                signature,
            },
        }
    }

    /// The public key of the CA.
    pub fn ca(&self) -> PublicKey {
        self.certificate.ca
    }

    /// What the token allows.
    pub fn terms(&self) -> TokenTerms {
        self.certificate.terms
    }

    pub(crate) fn ticket(&self, scheme: Scheme, router: &PublicKey) -> Ticket {
        let token = scheme.identity(self.secret);
        let signature = Signature::new(&token, &ticket_bytes(router));
        Ticket {
            certificate: self.certificate.clone(),
            token_key: *token.signing_key(),
            signature,
        }
    }
}

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TokenKey({})", self.terms().id)
    }
}

/// A token's signature on a router's key. It admits only that router, so it is safe to gossip. It
/// counts until the token expires, by when an admin must have authorized the router.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ticket {
    pub(crate) certificate: Certificate,
    token_key: PublicKey,
    signature: Signature,
}

fn ticket_bytes(router: &PublicKey) -> Vec<u8> {
    codec::encode(&("weft ticket", router))
}

impl Ticket {
    pub(crate) fn is_genuine(&self, scheme: Scheme, router: &PublicKey) -> bool {
        let Certificate {
            ca,
            cluster,
            terms,
            signature,
        } = &self.certificate;
        signature.verifies(scheme, ca, &token_bytes(*cluster, terms, &self.token_key))
            && self
                .signature
                .verifies(scheme, &self.token_key, &ticket_bytes(router))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Credential {
    /// Proves that the router has the secret.
    Admin {
        ca: PublicKey,
        signature: Signature,
    },
    Ticket(Ticket),
}

fn admin_bytes(router: &PublicKey) -> Vec<u8> {
    codec::encode(&("weft admin", router))
}

/// A router's credentials, as its introduction and its record carry them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Credentials(Vec<Credential>);

impl RecordEntry for Credentials {
    const KIND: u16 = 0xff04;
    type Id = ();
}

impl Schema for Credentials {
    type Wire = wire::Credentials;

    fn to_wire(&self) -> Self::Wire {
        Self::Wire {
            credentials: self.0.to_wire(),
        }
    }

    /// A credential of a later version proves nothing here, and leaves the others valid.
    fn from_wire(wire: Self::Wire) -> Result<Self, Unreadable> {
        let known = wire
            .credentials
            .into_iter()
            .filter_map(|bytes| Credential::from_wire(bytes).ok());
        Ok(Self(known.take(CREDENTIAL_LIMIT).collect()))
    }
}

impl Credentials {
    /// Returns the credentials of a router that has these keys and tickets.
    pub(crate) fn new(router: &PublicKey, authorities: &[Authority], tickets: &[Ticket]) -> Self {
        let mut all = Vec::new();
        for Authority { key, signer } in authorities {
            if let Some(signer) = signer {
                all.push(Credential::Admin {
                    ca: *key,
                    signature: Signature::new(signer, &admin_bytes(router)),
                });
            }
            if let Some(ticket) = tickets.iter().find(|ticket| ticket.certificate.ca == *key) {
                all.push(Credential::Ticket(ticket.clone()));
            }
        }
        Self(all)
    }

    /// Reads a record's credentials without verifying them. Unreadable ones count as none.
    pub(crate) fn of(record: &Record) -> Self {
        record.entries.get(&()).readable().unwrap_or_default()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Verifies all signatures. It does not check that their CA is trusted.
    pub(crate) fn are_genuine(&self, scheme: Scheme, router: &PublicKey) -> bool {
        self.0.iter().all(|credential| match credential {
            Credential::Admin { ca, signature } => {
                signature.verifies(scheme, ca, &admin_bytes(router))
            }
            Credential::Ticket(ticket) => ticket.is_genuine(scheme, router),
        })
    }

    /// Returns the CA keys whose secret the router has, its current one first.
    pub(crate) fn secrets(&self) -> impl Iterator<Item = &PublicKey> {
        self.0.iter().filter_map(|credential| match credential {
            Credential::Admin { ca, .. } => Some(ca),
            Credential::Ticket(_) => None,
        })
    }

    pub(crate) fn tickets(&self) -> impl Iterator<Item = &Certificate> {
        self.0.iter().filter_map(|credential| match credential {
            Credential::Admin { .. } => None,
            Credential::Ticket(ticket) => Some(&ticket.certificate),
        })
    }

    /// Returns the terms of the router's ticket for this CA key and cluster.
    pub(crate) fn ticket(&self, ca: &PublicKey, cluster: Option<ClusterId>) -> Option<TokenTerms> {
        let ticket = self
            .tickets()
            .find(|ticket| ticket.ca == *ca && Some(ticket.cluster) == cluster)?;
        Some(ticket.terms)
    }
}
