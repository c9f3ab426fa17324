//! Reads and sets the transmit offloads (checksum and segmentation) of a device.
//!
//! Of the bridge's ports, only the sleeve port is changed, whose frames the router reads itself.
//! Containers keep their offloads, because they would otherwise lose two thirds of their
//! throughput, even on one host. Features are set by name, because the legacy per-offload ioctls do
//! not cover the newer ones (UDP, SCTP, tunnels).

use std::io;
use std::os::fd::BorrowedFd;

use crate::io::sys;

/// The offloads that Weft enables on the sleeve port. The list is limited to what a virtio-net
/// header can describe on every supported kernel, because the receiving host may run an older
/// kernel. The kernel does the rest in software:
/// - The header cannot describe SCTP GSO, or UDP GSO before Linux 6.2, so reading these frames
///   fails.
/// - It describes tunnelled TCP as plain TCP, and SCTP's CRC as an Internet checksum, which
///   corrupts the packets.
const SUPPORTED: [&str; 5] = [
    "tx-checksum-ip-generic",
    "tx-tcp-segmentation",
    "tx-tcp6-segmentation",
    "tx-tcp-ecn-segmentation",
    "tx-tcp-mangleid-segmentation",
];

/// Whether a feature is a transmit checksum or segmentation offload.
fn is_offload(name: &str) -> bool {
    name.starts_with("tx-checksum-")
        || name.starts_with("tx-gso-")
        || (name.starts_with("tx-") && name.ends_with("-segmentation"))
}

/// Returns the index and the desired value of each offload that the device can change.
fn wanted(names: &[String], features: &sys::Features, on: bool) -> Vec<(usize, bool)> {
    let offloads = names
        .iter()
        .enumerate()
        .filter(|(at, name)| is_offload(name) && features.available.get(*at));
    offloads
        .map(|(at, name)| (at, on && SUPPORTED.contains(&name.as_str())))
        .collect()
}

/// Reads the offload state of a device. Returns `Some(true)` if exactly the [`SUPPORTED`] offloads
/// are on, and `Some(false)` if all offloads are off. Returns `None` for any other combination, or
/// on error, which makes the planner set the offloads again.
pub(crate) fn read(socket: BorrowedFd<'_>, device: &str) -> Option<bool> {
    let names = sys::feature_names(socket, device).ok()?;
    let features = sys::features(socket, device, names.len()).ok()?;
    // The kernel may leave a requested feature inactive, and requesting it again would not help.
    let is_right = |(at, on)| {
        if on {
            features.requested.get(at)
        } else {
            !features.active.get(at)
        }
    };
    [false, true]
        .into_iter()
        .find(|on| wanted(&names, &features, *on).into_iter().all(is_right))
}

/// Enables or disables the [`SUPPORTED`] offloads, and disables all others.
pub(crate) fn write(socket: BorrowedFd<'_>, device: &str, on: bool) -> io::Result<()> {
    let names = sys::feature_names(socket, device)?;
    let features = sys::features(socket, device, names.len())?;
    sys::set_features(socket, device, names.len(), &wanted(&names, &features, on))
}

#[cfg(test)]
mod tests {
    use super::is_offload;

    #[test]
    fn only_transmit_checksum_and_segmentation_features_are_offloads() {
        for name in [
            "tx-checksum-ip-generic",
            "tx-tcp6-segmentation",
            "tx-udp-segmentation",
            "tx-gso-list",
        ] {
            assert!(is_offload(name), "{name}");
        }
        for name in [
            "tx-scatter-gather",
            "rx-checksum",
            "tx-vlan-hw-insert",
            "rx-gro",
            "highdma",
        ] {
            assert!(!is_offload(name), "{name}");
        }
    }
}
