//! Drops the capabilities that the router does not need; see capabilities(7).
//!
//! The systemd unit and the DaemonSet grant only those that it needs. A router that root starts by
//! hand begins with all of them.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use caps::errors::CapsError;
use caps::{CapSet, Capability, CapsHashSet};

/// For links, addresses and nftables; for capturing and injecting frames; and for DNS on port 53.
const NETWORK: [Capability; 3] = [
    Capability::CAP_NET_ADMIN,
    Capability::CAP_NET_RAW,
    Capability::CAP_NET_BIND_SERVICE,
];

/// For opening and entering a container's network namespace. These are effective only while the
/// router does that.
const NAMESPACES: [Capability; 2] = [Capability::CAP_SYS_PTRACE, Capability::CAP_SYS_ADMIN];

/// Restricts the calling thread, its future threads and its child processes. `paths` lists the
/// paths that the router opens later; it keeps `CAP_DAC_OVERRIDE` if one of them is below a
/// directory that root does not own.
///
/// # Errors
/// Fails if the kernel refuses to read or change the capabilities.
pub(crate) fn restrict(paths: &[&Path]) -> anyhow::Result<()> {
    let held = caps::read(None, CapSet::Permitted)?;
    let mut effective = CapsHashSet::from(NETWORK);
    // For `SCHED_RR` while sleeve is starved.
    effective.insert(Capability::CAP_SYS_NICE);
    if paths.iter().any(|path| is_below_foreign_directory(path)) {
        effective.insert(Capability::CAP_DAC_OVERRIDE);
    }

    // Only a thread with `CAP_SETPCAP` may shrink its bounding set.
    if caps::has_cap(None, CapSet::Effective, Capability::CAP_SETPCAP)? {
        for unused in caps::runtime::thread_all_supported().difference(&effective) {
            caps::drop(None, CapSet::Bounding, *unused)?;
        }
    }

    // For loading the flow cache, whose start drops them.
    effective.extend([Capability::CAP_BPF, Capability::CAP_PERFMON]);
    let permitted = &effective | &CapsHashSet::from(NAMESPACES);
    // The effective set must stay within the permitted one, so it shrinks first.
    caps::set(None, CapSet::Effective, &(&effective & &held))?;
    caps::set(None, CapSet::Permitted, &(&permitted & &held))?;
    Ok(nix::sys::prctl::set_no_new_privs()?)
}

/// Runs `enter` with the capabilities for network namespaces, as far as the router has them.
///
/// # Errors
/// Fails if the kernel refuses to read or change the capabilities.
pub(crate) fn with_namespace_access<T>(enter: impl FnOnce() -> T) -> Result<T, CapsError> {
    let before = caps::read(None, CapSet::Effective)?;
    let permitted = caps::read(None, CapSet::Permitted)?;
    caps::set(None, CapSet::Effective, &permitted)?;
    let result = enter();
    caps::set(None, CapSet::Effective, &before)?;
    Ok(result)
}

fn is_below_foreign_directory(path: &Path) -> bool {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    path.ancestors()
        .any(|directory| directory.metadata().is_ok_and(|found| found.uid() != 0))
}
