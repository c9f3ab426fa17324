//! The kernel interfaces that all features share: netlink sockets, routes, `/proc/sys`, socket
//! filters, traffic control and ioctls.

#[expect(clippy::wildcard_enum_match_arm, reason = "newer kernels send more")]
pub(crate) mod batch;
pub(crate) mod bpf;
mod interrupted;
pub(crate) mod netlink;
pub(crate) mod release;
pub(crate) mod removal;
mod retrying;
#[expect(clippy::wildcard_enum_match_arm, reason = "newer kernels send more")]
pub(crate) mod routes;
pub(crate) mod settings;
#[expect(
    unsafe_code,
    reason = "ioctl and adopting a descriptor; nothing else in this crate is unsafe"
)]
pub(crate) mod sys;
#[expect(clippy::wildcard_enum_match_arm, reason = "newer kernels send more")]
pub(crate) mod tc;

use crate::error::Error;

/// The number of observe-and-apply rounds after which convergence is reported as failed. Normally
/// one round applies the changes and the next finds none. The rest allow for races with other
/// programs.
pub(crate) const ROUNDS: usize = 4;

/// The result of a teardown.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Teardown {
    /// A description of each removed interface, nftables table and FORWARD rule.
    pub removed: Vec<String>,
    /// The error for each object that could not be removed.
    pub errors: Vec<Error>,
}
