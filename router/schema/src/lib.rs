//! The formats that routers of different versions share, as Protocol Buffers messages.
//!
//! This crate has no logic. Each message is named after its *working type*, the one that the code
//! computes with. That type documents the fields, and converts them in its `impl Schema`.
//! `weft_gossip::schema` says how addresses and durations are encoded.
//!
//! A format only grows: a number is never changed or reused, so a gap in the numbers means
//! nothing. "Changing a format" in `docs/protocol.md` says how to add a field or a kind.

#![expect(missing_docs, reason = "the working types document the fields")]

pub mod discovery;
pub mod ipam;
mod kind;
pub mod record;
pub mod state;
pub mod token;

pub use kind::Kind;
