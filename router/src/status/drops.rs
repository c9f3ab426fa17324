//! Dropped frames by reason and by container, and the problems that they show.
//!
//! What network policies drop is intended, so it appears only in the metrics.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_api::{Code, ContainerDrops, Counter, DropReason, Host, Installation, Problem};
use weft_fastpath::drops::{Dropped, Subject};
use weft_fastpath::{MacAddr, SecondaryInterface, SecondaryInterfaces};
use weft_sleeve::drop_reason::DropReason as SleeveReason;

use super::counters::{self, Observations};
use crate::config::Settings;
use crate::containers::Containers;
use crate::containers::attachments::LinkKey;

/// How long a warning outlasts the last drop.
const RECENT: Duration = Duration::from_secs(300);
/// How long the error of the leak filter outlasts its last drop.
const LEAKING: Duration = Duration::from_secs(30);
/// The maximum number of containers that one warning names.
const NAMED: usize = 3;

/// Numbers of dropped frames, each with the time of the last drop.
type Tallies<K> = BTreeMap<K, (u64, Instant)>;

fn tally<K: Ord>(tallies: &mut Tallies<K>, key: K, (more, at): (u64, Instant)) {
    let (frames, last) = tallies.entry(key).or_insert((0, at));
    *frames = frames.saturating_add(more);
    *last = at.max(*last);
}

/// What the kernel's rules and the DNS server have dropped, by reason.
#[derive(Debug, Default)]
pub(crate) struct ReportedDrops {
    totals: BTreeMap<DropReason, u64>,
    by_link: BTreeMap<LinkKey, Tallies<DropReason>>,
    /// The last destination in a remote subnet for which a routed packet was dropped, and when.
    not_routed: Option<(IpAddr, Instant)>,
    /// The last untrusted interface on which a peer's VXLAN has arrived, and when.
    untrusted: Option<(String, Instant)>,
    /// When the leak filter last dropped a packet that no route's error explains.
    pub(crate) leaked: Option<Instant>,
}

impl ReportedDrops {
    /// Adds a report. Drops that concern none of the [`subjects`] count only in the totals.
    pub(crate) fn add(
        &mut self,
        more: Dropped,
        subjects: &BTreeMap<Subject, &LinkKey>,
        now: Instant,
    ) {
        for (reason, frames) in more.totals {
            *self.totals.entry(reason).or_default() += frames;
        }
        for ((subject, reason), frames) in more.by_subject {
            if let Some(&link) = subjects.get(&subject) {
                let tallies = self.by_link.entry(link.clone()).or_default();
                tally(tallies, reason, (frames, now));
            } else if let (Subject::Port(name), DropReason::UntrustedArrival) = (subject, reason) {
                self.untrusted = Some((name, now));
            }
        }
    }

    /// Records the destination of a dropped packet that was routed to a remote subnet.
    pub(crate) fn note_not_routed(&mut self, more: &Dropped, settings: &Settings, now: Instant) {
        let ranges = settings.with_ipv6(settings.range.as_slice());
        for key in more.by_subject.keys() {
            if let (Subject::Address(to), DropReason::InboundNotRouted) = key
                && !ranges.iter().any(|range| range.contains(to))
            {
                self.not_routed = Some((*to, now));
            }
        }
    }

    /// Returns a warning while this host is the router of machines that may not use the overlay,
    /// such as the clients of a VPN after their destination has become a routed subnet.
    pub(super) fn problem(&self, host: &Host, now: Instant) -> Option<Problem> {
        let (to, _) = self.not_routed.filter(|(_, at)| now < *at + RECENT)?;
        let reason = DropReason::InboundNotRouted.meaning();
        let message = format!("packets routed through this host to {to} were dropped: {reason}");
        let remedy = format!(
            "if the sender should reach it, add the sender's subnet to {}",
            host.setting("routed-subnets")
        );
        Some(Problem::warning(
            Code::FramesForbidden,
            &host.nickname,
            message,
            remedy,
        ))
    }

    /// Returns a warning while peers lose fastpath because their VXLAN takes the wrong interface.
    pub(super) fn arrival_problem(&self, host: &Host, now: Instant) -> Option<Problem> {
        let (interface, _) = self
            .untrusted
            .as_ref()
            .filter(|(_, at)| now < *at + RECENT)?;
        let message = format!(
            "VXLAN of a peer has arrived on {interface}, which has no trusted address, and was \
             dropped"
        );
        let remedy = format!(
            "if {interface} is on the same switch as the trusted interface, it answers ARP for \
             that: set the sysctl net.ipv4.conf.all.arp_ignore to 1; if its own network is \
             trusted too, add that to {}",
            host.setting("trusted-subnets")
        );
        Some(Problem::warning(
            Code::FramesForbidden,
            interface,
            message,
            remedy,
        ))
    }

    /// Returns an error while the leak filter drops packets, as for a routing rule that selects
    /// them by their source.
    pub(super) fn leak_problem(&self, host: &Host, now: Instant) -> Option<Problem> {
        self.leaked.filter(|at| now < *at + LEAKING)?;
        let message = "packets for containers are dropped: this host routes them to another \
                       interface than the bridge";
        let remedy = "find the cause with `ip rule` and `ip route show table all`, and remove it, \
                      or add a `throw` route for the container range to its table; if there is \
                      none, a program has bound its socket to a NIC, as `ping -I` does";
        Some(Problem::error(
            Code::RouteOverlap,
            &host.nickname,
            message,
            remedy,
        ))
    }

    /// Forgets a container that was detached. Its drops stay in the totals.
    pub(crate) fn forget(&mut self, link: &LinkKey) {
        self.by_link.remove(link);
    }
}

/// Converts the DNS server's counts of refused queries, by container address.
pub(crate) fn refused_queries(queries: Vec<(Option<IpAddr>, u64)>) -> Dropped {
    let mut dropped = Dropped::default();
    let reason = DropReason::DnsPendingLimit;
    for (sender, count) in queries {
        *dropped.totals.entry(reason).or_default() += count;
        if let Some(sender) = sender {
            let subject = Subject::Address(sender);
            *dropped.by_subject.entry((subject, reason)).or_default() += count;
        }
    }
    dropped
}

/// Maps the ports and addresses of the local containers, also those on other bridges, to their
/// links.
pub(crate) fn subjects<'a>(
    containers: &'a Containers,
    others: &SecondaryInterfaces,
    settings: &Settings,
) -> BTreeMap<Subject, &'a LinkKey> {
    let mut subjects = BTreeMap::new();
    for attachment in containers.iter() {
        let Some(host_veth) = attachment.key.host_veth(settings) else {
            continue;
        };
        let mut addresses = containers.all_addresses(attachment);
        for interface in others.containers.get(&host_veth).into_iter().flatten() {
            if let SecondaryInterface::Bridged(port) = interface {
                subjects.insert(Subject::Port(port.host_veth.clone()), &attachment.key);
                addresses.extend(&port.addresses);
            }
        }
        subjects.insert(Subject::Port(host_veth), &attachment.key);
        for address in addresses {
            subjects.insert(Subject::Address(address), &attachment.key);
        }
    }
    subjects
}

/// Returns the drops of the data plane and of the kernel's rules, by reason, without those of
/// network policies.
pub(super) fn unintended(observed: &Observations) -> BTreeMap<DropReason, u64> {
    let sleeve = observed
        .data
        .drops
        .iter()
        .map(|(reason, frames)| (of_sleeve(*reason), *frames));
    sleeve
        .chain(observed.drops.totals.clone())
        .filter(|(reason, _)| !reason.is_by_policy())
        .collect()
}

/// Returns the drops of network policies, by reason.
pub(super) fn by_policies(observed: &Observations) -> BTreeMap<DropReason, u64> {
    let mut totals = observed.drops.totals.clone();
    totals.retain(|reason, _| reason.is_by_policy());
    totals
}

fn of_sleeve(reason: SleeveReason) -> DropReason {
    match reason {
        SleeveReason::Malformed => DropReason::Malformed,
        SleeveReason::Oversized => DropReason::Oversized,
        SleeveReason::BadSource => DropReason::BadSource,
        SleeveReason::LinkLocal => DropReason::LinkLocal,
        SleeveReason::BadOffload => DropReason::BadOffload,
        SleeveReason::NoPath => DropReason::NoPath,
        SleeveReason::NoKey => DropReason::NoKey,
        SleeveReason::SiteLimit => DropReason::SiteLimit,
        SleeveReason::Congestion => DropReason::Congestion,
        SleeveReason::QueueFull => DropReason::QueueFull,
        SleeveReason::InjectFailed => DropReason::InjectFailed,
        SleeveReason::PolicyPending => DropReason::PolicyPending,
    }
}

/// Returns the problem code of a drop reason, and the advice that stops such drops on `host`;
/// `None` if the user cannot configure the rule behind them.
#[expect(clippy::wildcard_enum_match_arm, reason = "most rules have no setting")]
fn remedy(reason: DropReason, host: &Host) -> Option<(Code, String)> {
    let limit = |text: String| (Code::LimitExceeded, text);
    let rule = |text: String| (Code::FramesForbidden, text);
    let raise = |key| format!("raise {} and restart the router", host.setting(key));
    Some(match reason {
        DropReason::BroadcastLimit => limit(format!(
            "look for a loop, or {}; a storm pauses multicast too",
            raise("broadcast-limit")
        )),
        DropReason::MulticastLimit => limit(raise("multicast-limit")),
        DropReason::ArpLimit => limit(format!(
            "look for a loop or a scan, or {}",
            raise("arp-limit")
        )),
        DropReason::MacLimit => limit(raise("mac-limit")),
        DropReason::DnsLimit => limit(raise("dns-limit")),
        DropReason::DnsPendingLimit => limit(format!(
            "check the host's resolvers, or {}",
            raise("dns-pending-limit")
        )),
        DropReason::SiteLimit => limit(format!(
            "the link to other sites is full: slow the sender down; or, if the link is faster, {}, \
             or raise downlink-rate on the receiving gateway",
            raise("uplink-rate")
        )),
        DropReason::QueueFull => limit(format!(
            "sleeve cannot keep up: slow the sender down; or, if CPUs are idle, {}",
            raise("threads")
        )),
        DropReason::ConnectionRateLimit | DropReason::ConnectionLimit => {
            limit("raise the sysctl net.netfilter.nf_conntrack_max".to_owned())
        }
        DropReason::SpoofedMac
        | DropReason::SpoofedIpv4
        | DropReason::SpoofedIpv6
        | DropReason::SpoofedArp
        | DropReason::SpoofedNdp
        | DropReason::NotIp
        | DropReason::RogueDhcp
        | DropReason::RogueDhcpv6
        | DropReason::RogueRouter
        | DropReason::RogueQuerier
        | DropReason::IcmpRedirect => {
            let advice = if matches!(host.installation, Installation::DaemonSet { .. }) {
                "a pod that routes must masquerade to its own address"
            } else {
                "only a container that `weft attach --no-spoof-check` has attached may bridge, \
                 route, serve DHCP or take other addresses"
            };
            rule(format!("stop it from sending them; {advice}"))
        }
        DropReason::FromVxlanMac => {
            rule("use a MAC address that does not begin with 06:77".to_owned())
        }
        DropReason::InboundNotRouted => rule(format!(
            "if the sender should reach it, publish its port, or add the sender's subnet to {}",
            host.setting("routed-subnets")
        )),
        DropReason::MeshPort | DropReason::RemoteMeshPort => rule(format!(
            "containers never reach the routers' ports: use another port, or change {} and {} on \
             all hosts",
            host.setting("port"),
            host.setting("vxlan-port")
        )),
        _ => return None,
    })
}

/// The drops of the local containers, by container name and reason.
pub(super) struct ByContainer(Tallies<(String, DropReason)>);

impl ByContainer {
    pub(super) fn new(
        observed: &Observations,
        containers: &Containers,
        settings: &Settings,
    ) -> Self {
        let mut all = Tallies::new();
        for attachment in containers.iter() {
            let Some(tallies) = observed.drops.by_link.get(&attachment.key) else {
                continue;
            };
            let name = attachment.shown(settings).display_name();
            for (reason, count) in tallies {
                tally(&mut all, (name.clone(), *reason), *count);
            }
        }

        // Sleeve knows containers only by their MAC addresses.
        for ((mac, reason), count) in &observed.data.local_drops {
            let name = match containers.iter().find(|attachment| attachment.mac == *mac) {
                Some(attachment) => attachment.shown(settings).display_name(),
                // The container was detached.
                None if mac.octets().starts_with(&MacAddr::CONTAINER_PREFIX) => continue,
                None if *mac == settings.bridge_mac() => settings.nickname.clone(),
                None => mac.to_string(),
            };
            tally(&mut all, (name, of_sleeve(*reason)), *count);
        }
        Self(all)
    }

    /// Lists the drops, without those of network policies.
    pub(super) fn list(self) -> Vec<ContainerDrops> {
        let entry = |((container, reason), (frames, _))| ContainerDrops {
            container,
            reason,
            frames,
        };
        self.0
            .into_iter()
            .filter(|((_, reason), _)| !reason.is_by_policy())
            .map(entry)
            .collect()
    }

    pub(super) fn counters(&self) -> impl Iterator<Item = Counter> {
        self.0
            .iter()
            .map(|((name, reason), (frames, _))| counters::container_drops(name, *reason, *frames))
    }

    /// Returns a warning for each limit or rule that has recently dropped a container's frames, if
    /// it can be lifted.
    pub(super) fn problems(&self, host: &Host, now: Instant) -> impl Iterator<Item = Problem> {
        let mut recent: BTreeMap<DropReason, Vec<&str>> = BTreeMap::new();
        for ((name, reason), (_, last)) in &self.0 {
            if now < *last + RECENT {
                recent.entry(*reason).or_default().push(name);
            }
        }

        recent.into_iter().filter_map(|(reason, names)| {
            let (code, remedy) = remedy(reason, host)?;
            let shown = match names.len().saturating_sub(NAMED) {
                0 => names.join(", "),
                more => format!("{} and {more} more", names[..NAMED].join(", ")),
            };
            let message = format!("frames of {shown} were dropped: {}", reason.meaning());
            Some(Problem::warning(code, names.join(", "), message, remedy))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_of_the_leak_filter_ends_after_its_drops() {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let start = Instant::now();
        let drops = ReportedDrops {
            leaked: Some(start),
            ..ReportedDrops::default()
        };
        let host = Host::default();
        assert!(drops.leak_problem(&host, start).unwrap().is_error());
        assert_eq!(drops.leak_problem(&host, start + LEAKING), None);
    }

    #[test]
    fn one_warning_covers_all_containers_and_ends_after_the_drops() {
        #[expect(clippy::disallowed_methods, reason = "virtual time starts somewhere")]
        let start = Instant::now();
        let spoofed = |name: char| ((name.to_string(), DropReason::SpoofedArp), (1, start));
        let drops = ByContainer(('a'..='e').map(spoofed).collect());
        let host = Host::default();
        let problems: Vec<_> = drops
            .problems(&host, start)
            .map(|one| (one.code, one.subject))
            .collect();
        assert_eq!(
            problems,
            [(Code::FramesForbidden, "a, b, c, d, e".to_owned())]
        );
        assert_eq!(drops.problems(&host, start + RECENT).count(), 0);
    }
}
