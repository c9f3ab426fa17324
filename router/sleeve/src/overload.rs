//! Protects the capture from floods that arrive faster than a worker can read them.
//!
//! With segmentation offload, sending a frame costs a container less than reading it costs the
//! worker. The kernel's buffer then overflows and drops frames of all containers, before flow
//! queueing sees them. So while that buffer is congested, the worker samples what it reads, and the
//! capture filter drops the dominant flows for a moment.
//!
//! TCP is spared until the buffer is nearly full. On a long line it sends bursts of many megabytes,
//! and slows down after one loss. The filter would drop most of a window.

use crate::{
    ip::{IpHeader, TCP, UDP},
    queue::cost,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};
use weft_mac::MacAddr;

/// A flood is dominant if it makes up at least `1 / DOMINANT` of a sample.
const DOMINANT: usize = 8;
/// The maximum number of floods in a capture filter.
const MAX_FLOODS: usize = 32;
/// How long floods are filtered at most: about the time that it takes to forward the frames that
/// are already queued.
const HOLD: Duration = Duration::from_millis(50);

/// How much of the kernel's buffer for a capture is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backlog {
    Harmless,
    /// A flood would soon overflow it.
    Congested,
    NearlyFull,
}

impl Backlog {
    /// Rates `used` of `size`, in a buffer that is congested above `harmless`.
    pub(crate) fn new(used: u32, harmless: u32, size: u32) -> Self {
        if used > size / 4 * 3 {
            Self::NearlyFull
        } else if used > harmless {
            Self::Congested
        } else {
            Self::Harmless
        }
    }
}

/// A flow, in terms that a capture filter can match. "Flood" means excessive traffic here, not a
/// bridge's flooding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Flood {
    pub source: MacAddr,
    /// The source and destination ports. `None` matches all frames of the source.
    pub ports: Option<[u16; 2]>,
}

/// The floods that one capture filters.
#[derive(Default)]
pub(crate) struct Overload {
    /// The cost of each flow since the last update, with whether it is TCP; `None` unless the
    /// capture is congested.
    sample: Option<BTreeMap<(Flood, bool), usize>>,
    floods: BTreeSet<Flood>,
    until: Option<Instant>,
}

impl Overload {
    pub(crate) fn floods(&self) -> &BTreeSet<Flood> {
        &self.floods
    }

    /// Adds a captured frame to the sample, if one is being taken.
    pub(crate) fn observe(&mut self, frame: &[u8]) {
        if let Some(sample) = &mut self.sample
            && let Some(source) = frame.get(6..).and_then(<[u8]>::first_chunk)
        {
            let flow = Flood {
                source: MacAddr::new(*source),
                ports: ports(frame),
            };
            let is_tcp = IpHeader::parse(frame).is_some_and(|ip| ip.protocol == TCP);
            *sample.entry((flow, is_tcp)).or_default() += cost(frame.len());
        }
    }

    /// Ends a sample, and starts the next one if the capture is congested. Returns the number of
    /// new floods.
    pub(crate) fn update(&mut self, backlog: Backlog, now: Instant) -> usize {
        let is_congested = backlog != Backlog::Harmless;
        let sample = std::mem::replace(&mut self.sample, is_congested.then(BTreeMap::new));
        let Some(sample) = sample.filter(|_| is_congested) else {
            return 0;
        };
        let threshold = sample.values().sum::<usize>() / DOMINANT;
        // The smaller flows of a source count together, so that changing ports does not hide a
        // flood.
        let mut costs = BTreeMap::<Flood, usize>::new();
        for ((flow, is_tcp), cost) in sample {
            if is_tcp && backlog != Backlog::NearlyFull {
                continue;
            }
            let ports = if cost >= threshold { flow.ports } else { None };
            *costs.entry(Flood { ports, ..flow }).or_default() += cost;
        }
        let known = self.floods.len();
        let dominant = costs.into_iter().filter(|(_, cost)| *cost >= threshold);
        self.floods
            .extend(dominant.map(|(flood, _)| flood).take(MAX_FLOODS - known));
        if !self.floods.is_empty() {
            self.until.get_or_insert(now + HOLD);
        }
        self.floods.len() - known
    }

    /// Forgets the floods once the worker is idle or [`HOLD`] has passed. Returns whether it did.
    pub(crate) fn expire(&mut self, is_idle: bool, now: Instant) -> bool {
        let has_expired = self.until.is_some_and(|until| is_idle || now >= until);
        if has_expired {
            self.until = None;
            self.floods.clear();
        }
        has_expired
    }
}

fn ports(frame: &[u8]) -> Option<[u16; 2]> {
    let ip = IpHeader::parse(frame)
        .filter(|ip| matches!(ip.protocol, TCP | UDP) && ip.fragment.is_none())?;
    // libpcap's port filters do not look behind VLAN tags.
    if ip.network != 14 {
        return None;
    }
    let [a, b, c, d] = *frame.get(ip.transport..)?.first_chunk()?;
    Some([u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d])])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{io::dataplane::now, ip::tests::datagram, segment::tests::packet};
    use Backlog::{Congested, Harmless, NearlyFull};

    #[test]
    fn a_burst_of_tcp_is_filtered_only_when_the_buffer_is_nearly_full() {
        let (mut overload, now) = (Overload::default(), now());
        let (bulk, _) = packet(false, false, false, &[7; 60_000]);
        let (sparse, _) = datagram(false, 7, b"data");
        for (backlog, found) in [(Congested, 0), (Congested, 0), (NearlyFull, 1)] {
            (0..30).for_each(|_| overload.observe(&bulk));
            overload.observe(&sparse);
            assert_eq!(overload.update(backlog, now), found);
        }
    }

    #[test]
    fn only_dominant_flows_and_sources_are_filtered_and_only_for_a_moment() {
        let (mut overload, now) = (Overload::default(), now());
        let one_flow = std::iter::repeat_n((1, 7), 500);
        let many_flows = (0..500).map(|port| (2, port));
        let frames = one_flow
            .chain(many_flows)
            .chain([(1, 8), (3, 7)].repeat(20));
        let backlogs = [Congested, Harmless, Congested, Congested, Congested];
        for (backlog, found) in backlogs.into_iter().zip([0, 0, 0, 2, 0]) {
            for (container, port) in frames.clone() {
                let (mut frame, _) = datagram(false, port, b"data");
                frame[11] = container;
                overload.observe(&frame);
            }
            assert_eq!(overload.update(backlog, now), found);
        }
        let floods: Vec<_> = overload
            .floods()
            .iter()
            .map(|flood| (flood.source.octets()[5], flood.ports))
            .collect();
        assert_eq!(floods, [(1, Some([7, 2])), (2, None)]);
        assert!(!overload.expire(false, now));
        assert!(overload.expire(false, now + HOLD) && overload.floods().is_empty());
    }
}
