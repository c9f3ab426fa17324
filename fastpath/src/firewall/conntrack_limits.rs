//! Per-source limits on the conntrack table, which the host shares with all its containers.
//!
//! The limits apply only above 50 % occupancy. Then each address behind the bridge, local or
//! remote, may use only a fraction of the remaining entries. Of the usual 262,144 entries, that is
//! 8,192 open connections, and 546 new ones a second.
//!
//! A client of a published port counts with its own address. The SNAT addresses and the stand-in
//! have no limit, because each stands for many clients.
//!
//! Only the first packet of a connection can be dropped, so a dropped connection takes no entry.
//! The rate is limited as well, because `ct count` ignores closed connections, whose entries remain
//! for two minutes in TIME_WAIT.
//!
//! **Why not always apply the limits?** The rules would enable conntrack on hosts that do not need
//! it, and would throttle a busy proxy although the conntrack table has free entries.

use weft_nftables::{Chain, IpVersion, Limit, Rule, Set, Table, status};
use weft_problem::DropReason;
use weft_problem::{Code, Command, Problem, Remedy};

use super::host_rules::HostRules;
use crate::drops::{Blame, DropExt as _, with_counters};
use crate::names::BridgeName;
use crate::pipeline;

const PER_SOURCE: &str = "per_source";
/// How long conntrack keeps a closed TCP connection, in seconds.
const TIME_WAIT: u32 = 120;
/// The highest per-source connection limit that is ever applied. The cap keeps `ct count` cheap: it
/// scans all of a source's connections each time that source opens a new one.
const OPEN_LIMIT: u32 = 8192;
/// The maximum number of source addresses that are tracked.
const ADDRESSES: u32 = Set::GROWING;

/// The per-container limits that apply while the conntrack table is filling up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConntrackLimits {
    /// The size of the conntrack table (`nf_conntrack_max`).
    entries: u32,
}

/// Returns the warning about a conntrack table that is too small with this many `entries`.
pub(crate) fn conntrack_problem(entries: u64, message: String) -> Problem {
    let name = "net.netfilter.nf_conntrack_max";
    let text =
        "unless `conntrack -L` shows a flood, enlarge the table, and persist that in /etc/sysctl.d";
    let enlarge = Command::local(["sysctl", "-w", &format!("{name}={}", entries * 4)]);
    Problem::warning(Code::Sysctl, name, message, Remedy::new(text).with(enlarge))
}

impl ConntrackLimits {
    /// Returns the limits to apply, or `None` if none are needed. `entries` is the size of the
    /// conntrack table, and `used` is its occupancy. Limiting starts when the table is half full,
    /// and stops when it is less than 3/8 full.
    pub(crate) fn needed(before: Option<Self>, used: u32, entries: u32) -> Option<Self> {
        let eighths = if before.is_some() { 3 } else { 4 };
        (entries > 0 && used >= entries / 8 * eighths).then_some(Self { entries })
    }

    /// Returns how many additional connections one address may keep open.
    fn open(self) -> u32 {
        (self.entries / 32).clamp(1, OPEN_LIMIT)
    }

    /// Returns how many connections one source address may open per second. The rate is chosen so
    /// that one source's TIME_WAIT entries fill at most a quarter of the conntrack table.
    fn per_second(self) -> u32 {
        (self.entries / 4 / TIME_WAIT).max(1)
    }

    /// Returns the warning that the limits are in effect.
    pub fn warning(self) -> Problem {
        let message = format!(
            "the conntrack table is filling up: each container is limited to {} more connections \
             and {} new connections per second",
            self.open(),
            self.per_second()
        );
        conntrack_problem(self.entries.into(), message)
    }

    pub(super) fn table(self, bridge: &BridgeName, rules: &HostRules) -> Table {
        let first_packet =
            || Rule::new("new connection from a container").ct_status_not(status::CONFIRMED);
        let limit = Limit::per_second(self.per_second(), self.open());

        let mut table = Table::default();
        let mut prerouting = vec![first_packet().iifname(bridge.as_str()).goto(PER_SOURCE)];
        let mut per_source = Vec::new();
        for (ip, digit) in [(IpVersion::V4, 4), (IpVersion::V6, 6)] {
            let others = format!("others{digit}");
            let shared = format!("shared{digit}");
            let rate = format!("rate{digit}");
            let open = format!("open{digit}");
            prerouting.push(
                first_packet()
                    .nfproto(ip)
                    .ip_saddr_in(ip, &others)
                    .goto(PER_SOURCE),
            );
            per_source.extend([
                Rule::new("stands for many clients")
                    .nfproto(ip)
                    .ip_saddr_in(ip, &shared)
                    .return_(),
                Rule::new(DropReason::ConnectionRateLimit)
                    .nfproto(ip)
                    .rate_over(&rate, ip.source(), limit)
                    .drop_counted(Blame::Source),
                Rule::new(DropReason::ConnectionLimit)
                    .nfproto(ip)
                    .ct_count_over(&open, ip.source(), self.open())
                    .drop_counted(Blame::Source),
            ]);
            table.add_set(others, Set::addresses(ip, &rules.other_addresses));
            table.add_set(
                shared,
                Set::addresses(ip, &rules.vips.return_path.shared_sources),
            );
            table.add_set(rate, Set::dynamic(ip.key(), TIME_WAIT.into(), ADDRESSES));
            table.add_set(open, Set::counting(ip.key(), ADDRESSES));
        }
        pipeline::CONNTRACK_LIMITS.add_to(&mut table, prerouting);
        table.add_chain(PER_SOURCE, Chain::regular(per_source));
        with_counters(table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_begin_at_half_of_the_table_and_end_well_below() {
        let mut conntrack_limits = None;
        let limited = [399, 400, 300, 299, 399].map(|used| {
            conntrack_limits = ConntrackLimits::needed(conntrack_limits, used, 800);
            conntrack_limits.is_some()
        });
        assert_eq!(limited, [false, true, true, false, false]);
        assert_eq!(
            ConntrackLimits::needed(None, 5, 0),
            None,
            "a table without a limit"
        );
    }
}
