//! Roles and join tokens.
//!
//! "The secret" is the cluster secret: the private key of the cluster's CA, which signs tokens and
//! members. See `docs/security.md`.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// What a host may do in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// It has the secret: it issues tokens, locks hosts out, and changes policies and VIPs.
    Admin,
    /// It has only its own key. A role of a later version reads as this.
    #[serde(other)]
    Member,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Admin => "admin",
            Self::Member => "member",
        })
    }
}

/// Key material as text, which `Debug` does not print.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sensitive(pub String);

impl fmt::Debug for Sensitive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sensitive(..)")
    }
}

/// The parts of a new join token that only the router has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedToken {
    /// The text for a member's secret file. It has only the public keys of the cluster secrets.
    pub keyring: Sensitive,
    /// The token's key with a certificate, in hex: one for each secret of the issuer, which has two
    /// during a rotation.
    pub keys: Vec<Sensitive>,
    /// Addresses of routers in the other sites, each with the name of its site.
    pub other_sites: Vec<(String, SocketAddr)>,
    /// Addresses of the issuer and of other routers in its site, each with whether that is a
    /// gateway.
    #[serde(default)]
    pub this_site: Vec<(SocketAddr, bool)>,
}

/// A join token that the cluster knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedToken {
    /// The ID, which is no secret.
    pub id: String,
    /// Whether it still admits a host.
    pub state: TokenState,
    /// When it expires, in seconds since the Unix epoch.
    pub expires: u64,
    /// Whether it admits more than one host.
    pub reusable: bool,
    /// The role that it gives.
    pub role: Role,
    /// The hosts that have joined with it, and are not locked out.
    pub hosts: Vec<JoinedHost>,
}

/// Whether a token still admits a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TokenState {
    /// It does.
    Open,
    /// Its one host has joined.
    Used,
    /// Its time is over.
    Expired,
    /// An admin has closed it. A state of a later version reads as this.
    #[serde(other)]
    Revoked,
}

/// A host that has joined with a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinedHost {
    /// Its peer name.
    pub name: String,
    /// Its nickname when it joined.
    pub nickname: String,
}

/// The result of `weft found`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founded {
    /// The ID of the cluster.
    pub cluster_id: String,
    /// The role of this host.
    pub role: Role,
    /// Whether the call has founded the cluster, or taken addresses that had no owner.
    pub changed: bool,
    /// Lines for the user that describe the result.
    pub messages: Vec<String>,
}

/// A host that `weft peer remove` has removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedPeer {
    /// Its peer name.
    pub name: String,
    /// Its nickname.
    pub nickname: String,
    /// Whether it needs a new token to come back. Otherwise, only its addresses were reclaimed.
    pub locked_out: bool,
}
