//! Why a dial, a handshake or a session has ended. The texts state facts; the application adds
//! advice.

use crate::hello::HelloError;
use crate::membership::TokenRefusal;
use crate::peer::PeerName;

/// Why a dial or a handshake has failed, or a session has ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionError {
    /// The target's host name has no address. Holds the resolver's error, with the name.
    #[error("{0}")]
    Unresolved(String),
    /// The gateway returns small datagrams, but none of the size that QUIC needs. Holds that size
    /// as an IP packet, in bytes.
    #[error("the gateway answers, but the path MTU is below the {0} bytes that QUIC needs")]
    PathTooSmall(u16),
    /// A gateway has answered a probe, but the QUIC handshake has failed.
    #[error("the gateway answers small UDP packets, but no QUIC handshake")]
    OnlyProbesPass,
    /// The target needs QUIC, which only gateways speak.
    #[error("cannot dial over QUIC: this router is not a gateway")]
    NotGateway,
    /// The dial was not sent, so that the provider of a public address sees no private one.
    #[error("not dialled: only the public default route leads to this private address")]
    Withheld,
    /// The two sides have no protocol version in common.
    #[error(transparent)]
    Hello(#[from] HelloError),
    /// The handshake could not be decrypted.
    #[error("the cluster secrets differ, or a message was corrupt")]
    Secret,
    /// One router has refused the other, although their handshake has succeeded.
    #[error("refused: {0}")]
    Refused(Refusal),
    /// The other side has closed the connection.
    #[error("closed by the other side")]
    Closed,
    /// The peer has left the mesh, or was removed.
    #[error("removed from the mesh")]
    Removed,
    /// A timeout, an error of the network, or a protocol violation.
    #[error("{0}")]
    Other(String),
}

impl From<String> for ConnectionError {
    fn from(text: String) -> Self {
        Self::Other(text)
    }
}

impl From<&str> for ConnectionError {
    fn from(text: &str) -> Self {
        Self::Other(text.to_owned())
    }
}

/// Why a router refuses another after their handshake. Both routers get the same value, and the
/// remote one may have chosen its strings, so the messages truncate them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The router has dialled its own address.
    #[error("the target is this router itself")]
    Ourselves,
    /// Two machines use this identity.
    #[error("cloned machine: the identity {0} is in use by a running router")]
    Clone(PeerName),
    /// The routers are in these two sites, and at least one of them is not a gateway.
    #[error("the sites \"{0:.255}\" and \"{1:.255}\" are joined only by gateways")]
    OtherSite(String, String),
    /// These two routers belong to different clusters. They are sorted by nickname.
    #[error("{0} and {1} belong to different clusters, which cannot be joined")]
    OtherCluster(Party, Party),
    /// The named router has no proof of membership: neither the secret, nor an admin's
    /// authorization, nor a join token's signature (`membership.rs`).
    #[error("the router {0} is not a member of the cluster")]
    NotAuthorized(PeerName),
    /// An admin has revoked the named router. The bytes are the signed decision, or empty.
    #[error("the router {0} was removed from the cluster")]
    Revoked(PeerName, Vec<u8>),
    /// The router's token does not admit it.
    #[error("{0}")]
    Token(TokenRefusal),
    /// A reason of a later version of Weft, in that version's words.
    #[error("{0:.255}")]
    Unknown(String),
}

impl Refusal {
    pub(crate) fn is_of_clone(&self) -> bool {
        matches!(self, Self::Clone(_))
    }

    pub(crate) fn error(&self) -> ConnectionError {
        ConnectionError::Refused(self.clone())
    }
}

/// One of two routers that belong to different clusters.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Party {
    /// Its nickname.
    pub nickname: String,
    /// Its name.
    pub name: PeerName,
    /// Whether it has no session with any router. If so, it is likely the one in the wrong cluster.
    pub is_alone: bool,
}

impl std::fmt::Display for Party {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.255}", self.nickname)
    }
}
