//! The messages of the join token, which `weft token` prints and `weft join` reads, perhaps in
//! another version.
//!
//! The messages that can hold a secret have `skip_debug`, so that they cannot be logged.

use prost::{Message, Oneof};

#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct JoinToken {
    #[prost(bytes, tag = "1")]
    pub cluster: Vec<u8>,
    /// The CA keys, the current one first. They are public keys, unless the token is for an admin.
    #[prost(message, repeated, tag = "2")]
    pub secrets: Vec<Secret>,
    /// The token's private key, as one encoded `weft_gossip::TokenKey` per secret of the issuer.
    #[prost(bytes, repeated, tag = "3")]
    pub keys: Vec<Vec<u8>>,
    #[prost(message, repeated, tag = "4")]
    pub settings: Vec<Setting>,
    #[prost(message, repeated, tag = "5")]
    pub peers: Vec<Peer>,
}

/// A line of the secret file.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct Secret {
    #[prost(oneof = "SecretKind", tags = "1, 2, 3")]
    pub kind: Option<SecretKind>,
}

/// "No secret" is a case of its own, so that an unknown kind of secret never turns encryption off.
#[derive(Clone, PartialEq, Oneof)]
#[prost(skip_debug)]
pub enum SecretKind {
    #[prost(bytes, tag = "1")]
    Key(Vec<u8>),
    #[prost(message, tag = "2")]
    Open(()),
    #[prost(bytes, tag = "3")]
    Public(Vec<u8>),
}

/// A key of the config file, with the words of its value.
#[derive(Clone, PartialEq, Message)]
pub struct Setting {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(string, repeated, tag = "2")]
    pub words: Vec<String>,
    /// Whether every host must have this value. A version that does not know such a key refuses the
    /// token.
    #[prost(bool, tag = "3")]
    pub is_fixed: bool,
}

/// A router to dial.
#[derive(Clone, PartialEq, Message)]
pub struct Peer {
    #[prost(bytes, tag = "1")]
    pub address: Vec<u8>,
    #[prost(bool, tag = "2")]
    pub is_gateway: bool,
    /// Empty for the site of the issuer.
    #[prost(string, tag = "3")]
    pub site: String,
}
