//! The parts of [`weft_api::Response`] that the plugin reads. Decoders for the rest would double
//! the size of the binary.

use std::net::Ipv4Addr;

use serde::Deserialize;
use weft_api::CniAttached;

#[derive(Debug, PartialEq, Deserialize)]
#[serde(tag = "kind", content = "body", rename_all = "snake_case")]
pub(crate) enum Response {
    Done(Vec<String>),
    Addresses(Vec<String>),
    CniAttached(Box<CniAttached>),
    Status(Status),
}

/// See [`weft_api::Status`].
#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct Status {
    #[serde(default)]
    pub(crate) attachments: Vec<Attachment>,
    pub(crate) dns: Option<Ipv4Addr>,
}

/// See [`weft_api::Attachment`].
#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct Attachment {
    pub(crate) id: String,
    pub(crate) interface: String,
}
