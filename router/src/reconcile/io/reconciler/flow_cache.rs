//! What the reconciler tells the flow cache, and what it reports about it.

use std::net::{IpAddr, Ipv4Addr};

use weft_api::{Code, Problem};
use weft_cache::{Cache, Unavailable};
use weft_fastpath::{Remote, Uplink};

use crate::reconcile::{Changed, DesiredKernel};

/// Returns the warning for a kernel that has rejected the programs.
pub(super) fn problem(cache: &Cache) -> Option<Problem> {
    let failure @ Unavailable::Failed(_) = cache.unavailable()? else {
        return None;
    };
    let message = format!("the flow cache is off, so traffic takes more CPU time: {failure}");
    let remedy = "start the router with CAP_PERFMON beside CAP_BPF, as Weft's unit and DaemonSet \
                  do; if it has both, report this with the kernel's version, and set flow-cache \
                  to false";
    Some(Problem::warning(
        Code::KernelFailed,
        "flow cache",
        message,
        remedy,
    ))
}

/// Whether the hosts to which the VXLAN device sends have changed.
pub(super) fn has_other_peers(changed: &Changed) -> bool {
    let mut peers = changed.peers.values();
    peers.any(|(before, after)| before.as_ref().and_then(vtep) != after.as_ref().and_then(vtep))
}

/// Tells the cache about those hosts.
pub(super) fn set_peers(cache: &Cache, desired: &DesiredKernel) {
    cache.set_peers(desired.remotes.peers().values().filter_map(vtep).collect());
}

fn vtep(peer: &Remote) -> Option<Ipv4Addr> {
    let IpAddr::V4(address) = peer.address.to_canonical() else {
        return None;
    };
    (peer.uplink == Some(Uplink::Fastpath)).then_some(address)
}
