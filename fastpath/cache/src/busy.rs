//! Finds the interfaces that carry enough packets to be worth the programs.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// How often the counters are read.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);
/// An interface with this many packets in one interval is busy.
const THRESHOLD: u64 = 400;
/// For this many intervals it still counts as busy.
const MEMORY: u32 = 300;

/// The recent traffic of all interfaces, by name.
#[derive(Debug, Default)]
pub(crate) struct Activity(Option<BTreeMap<String, Interface>>);

#[derive(Debug, Default, Clone, Copy)]
struct Interface {
    packets: u64,
    /// The sum of the packets of all intervals, each of which counts an eighth less than the next.
    load: u64,
    /// For how many more intervals it counts as busy.
    busy_for: u32,
}

impl Activity {
    /// Takes the packet counters of all interfaces, once in each [`INTERVAL`].
    pub(crate) fn observe<'a>(&mut self, counters: impl Iterator<Item = (&'a str, u64)>) {
        let known = self.0.take();
        let observed = counters.map(|(name, packets)| {
            let before = match &known {
                Some(known) => known.get(name).copied().unwrap_or_default(),
                None => Interface {
                    packets,
                    ..Interface::default()
                },
            };
            let new = packets.saturating_sub(before.packets);
            let busy_for = if new >= THRESHOLD {
                MEMORY
            } else {
                before.busy_for.saturating_sub(1)
            };
            let load = before.load - before.load.div_ceil(8) + new;
            let now = Interface {
                packets,
                load,
                busy_for,
            };
            (name.to_owned(), now)
        });
        self.0 = Some(observed.collect());
    }

    /// Returns the `limit` busiest interfaces that `wanted` accepts, by name. One of those in
    /// `chosen` gives way only to one with twice its load.
    pub(crate) fn busiest(
        &self,
        limit: usize,
        chosen: &[String],
        wanted: impl Fn(&str) -> bool,
    ) -> Vec<String> {
        let all = self.0.iter().flatten();
        let mut busy = Vec::from_iter(all.filter(|(name, one)| one.busy_for > 0 && wanted(name)));
        busy.sort_by_cached_key(|(name, one)| {
            let is_chosen = chosen.contains(name);
            Reverse((one.load << u8::from(is_chosen), is_chosen))
        });
        let mut names = Vec::from_iter(busy.iter().take(limit).map(|(name, _)| (*name).clone()));
        names.sort();
        names
    }
}

/// Returns the received and sent packets of each interface in the text of `/proc/net/dev`.
pub(crate) fn packet_counters(text: &str) -> impl Iterator<Item = (&str, u64)> {
    text.lines().filter_map(|line| {
        let (name, numbers) = line.split_once(':')?;
        let mut numbers = numbers.split_ascii_whitespace();
        let received: u64 = numbers.nth(1)?.parse().ok()?;
        let sent: u64 = numbers.nth(7)?.parse().ok()?;
        Some((name.trim(), received + sent))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interface_is_busy_from_a_burst_until_minutes_later() {
        let mut activity = Activity::default();
        let mut busy_at = |packets: u64| {
            let text = format!("face |bytes\n  a: 9 {packets} 0 0 0 0 0 0 9 {packets} 0 0 0 0 0 0");
            activity.observe(packet_counters(&text));
            activity.busiest(1, &[], |_| true) == ["a"]
        };
        assert!(!busy_at(5000), "that was before the router started");
        assert!(!busy_at(5199));
        assert!((0..MEMORY).all(|_| busy_at(5399)));
        assert!(!busy_at(5399));
    }

    #[test]
    fn a_chosen_interface_gives_way_only_to_a_much_busier_one() {
        let chosen = ["old".to_owned()];
        for (packets, expected) in [(1900, "old"), (2100, "new")] {
            let mut activity = Activity::default();
            activity.observe([].into_iter());
            activity.observe([("old", 1000), ("new", packets), ("other", 9000)].into_iter());
            let found = activity.busiest(1, &chosen, |name| name != "other");
            assert_eq!(found, [expected]);
        }
    }
}
