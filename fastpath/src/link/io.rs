//! Reads and changes interfaces and FDB entries over netlink, and attaches containers.

pub(crate) mod apply;
pub(crate) mod attach;
pub(crate) mod bridge_netfilter;
#[expect(clippy::wildcard_enum_match_arm, reason = "newer kernels send more")]
pub(crate) mod fdb;
#[expect(clippy::wildcard_enum_match_arm, reason = "newer kernels send more")]
pub(crate) mod observe;
pub(crate) mod offload;
