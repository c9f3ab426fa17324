//! Has conntrack remember a half-closed TCP connection for an hour, as kube-proxy does.
//!
//! With the kernel's 60 seconds, a later answer would be neither translated nor taken for a reply.
//! The former timeout is kept in the sysctl `tag` of `lo`. Like the timeout itself, that outlives
//! the router and its state, but not a reboot.

use crate::error::Error;
use crate::io::netlink::Kernel;
use crate::io::settings;

const TIMEOUT: &str = "net/netfilter/nf_conntrack_tcp_timeout_close_wait";
const HOUR: i32 = 3600;

const TAG: &str = "net/ipv4/conf/lo/tag";
/// Says that the lower bits of the tag are the former timeout, in seconds.
const IS_RAISED: i32 = 1 << 28;

/// Raises a shorter timeout. A kernel that has not loaded conntrack has none.
pub(super) async fn raise(kernel: &Kernel) -> Result<(), Error> {
    let Some(former) = settings::read(TIMEOUT).filter(|seconds: &i32| *seconds < HOUR) else {
        return Ok(());
    };
    settings::write(kernel, TIMEOUT, HOUR).await?;
    tracing::debug!(
        setting = TIMEOUT,
        from = former,
        to = HOUR,
        "changed a sysctl"
    );
    settings::write(kernel, TAG, IS_RAISED | former).await
}

/// Restores the timeout that [`raise`] has replaced, unless it was changed since.
pub(super) async fn restore(kernel: &Kernel) -> Result<(), Error> {
    let Some(tag) = settings::read(TAG).filter(|tag: &i32| tag & IS_RAISED != 0) else {
        return Ok(());
    };
    if settings::read(TIMEOUT) == Some(HOUR) {
        settings::write(kernel, TIMEOUT, tag & !IS_RAISED).await?;
    }
    settings::write(kernel, TAG, 0).await
}
