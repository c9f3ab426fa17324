//! Traffic counters of the kernel's VXLAN devices, read on demand. The kernel does not count per
//! peer.

use serde::Serialize;
use weft_api::{Counter, Status};
use weft_fastpath::{BridgeName, Underlay};

use crate::status::counters::traffic;

/// Fastpath traffic, summed over all peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct VxlanTraffic {
    sent_bytes: u64,
    received_bytes: u64,
    sent_frames: u64,
    received_frames: u64,
}

/// Reads the counters, and adds what the flow cache has carried past the devices; `None` if procfs
/// cannot be read.
pub fn carried(bridge: &BridgeName, status: &Status) -> Option<VxlanTraffic> {
    let text = std::fs::read_to_string("/proc/thread-self/net/dev").ok()?;
    let mut carried = sum(&text, bridge);
    if let Some(cache) = &status.flow_cache {
        carried.sent_bytes += cache.sent_bytes;
        carried.received_bytes += cache.received_bytes;
        carried.sent_frames += cache.sent_frames;
        carried.received_frames += cache.received_frames;
    }
    Some(carried)
}

/// Sums the VXLAN devices in the text of `/proc/net/dev`. Each line has the name, a colon, eight
/// receive columns that start with bytes and packets, and then the transmit columns in the same
/// order.
fn sum(text: &str, bridge: &BridgeName) -> VxlanTraffic {
    let names = Underlay::ALL.map(|underlay| bridge.vxlan(underlay));
    let mut carried = VxlanTraffic::default();
    for line in text.lines() {
        let Some((name, numbers)) = line.split_once(':') else {
            continue;
        };
        if names.iter().any(|device| device == name.trim()) {
            let numbers: Vec<u64> = numbers
                .split_whitespace()
                .filter_map(|word| word.parse().ok())
                .collect();
            let number = |column: usize| numbers.get(column).copied().unwrap_or_default();
            carried.received_bytes += number(0);
            carried.received_frames += number(1);
            carried.sent_bytes += number(8);
            carried.sent_frames += number(9);
        }
    }
    carried
}

/// Returns the fastpath traffic as counters for `/metrics`.
pub(super) fn counters(bridge: &BridgeName, status: &Status) -> Vec<Counter> {
    let Some(carried) = carried(bridge, status) else {
        return Vec::new();
    };
    let sent = traffic("fastpath", "sent", carried.sent_frames, carried.sent_bytes);
    let received = traffic(
        "fastpath",
        "received",
        carried.received_frames,
        carried.received_bytes,
    );
    [sent, received].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_vxlan_devices_of_this_bridge_count() {
        let text = "Inter-|   Receive                            |  Transmit
 face |bytes    packets errs drop fifo frame compressed multicast\
|bytes    packets errs drop fifo colls carrier compressed
  eth0: 900 9 0 0 0 0 0 0 900 9 0 0 0 0 0 0
weft-vx: 1000 10 0 0 0 0 0 0 2000 20 0 0 0 0 0 0
weft-v6: 1 1 0 0 0 0 0 0 2 2 0 0 0 0 0 0
other-vx: 70 7 0 0 0 0 0 0 70 7 0 0 0 0 0 0
";
        let expected = VxlanTraffic {
            sent_bytes: 2002,
            received_bytes: 1001,
            sent_frames: 22,
            received_frames: 11,
        };
        assert_eq!(sum(text, &BridgeName::default()), expected);
    }
}
