//! A resource limit. All `unsafe` code of this crate is here.

use nix::libc::{RLIMIT_NOFILE, getrlimit, rlimit, setrlimit};

/// Raises the limit of open files as far as allowed. Each container's stub resolver has five, and
/// one for each pending query.
pub(crate) fn raise_file_limit() {
    let mut limit = rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: `limit` outlives the call.
    if unsafe { getrlimit(RLIMIT_NOFILE, &raw mut limit) } == 0 {
        limit.rlim_cur = limit.rlim_max;
        // SAFETY: as above.
        unsafe { setrlimit(RLIMIT_NOFILE, &raw const limit) };
    }
}
