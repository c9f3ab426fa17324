//! The sysctls that Weft depends on. Linux documents them in
//! `Documentation/networking/ip-sysctl.rst`.

use std::collections::BTreeSet;

use weft_problem::{Code, Command, Installation, Problem, Remedy, Severity};

use super::Needs;
use crate::subnets::forwarding::Forwarding;

/// The kernel takes every `src_valid_mark` but 0 as "on". This value, Weft's port number, shows
/// that Weft has set it, so that a teardown leaves an administrator's 1 alone.
pub(super) const MARK_IS_VALID: i32 = 6783;
/// The same for a loose `rp_filter`, which is every value above 1. The kernel uses the larger of an
/// interface's value and that of `all`.
pub(super) const LOOSE: i32 = 6783;

/// An integer sysctl and its acceptable values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Setting {
    /// Its path, such as `net/ipv4/ip_forward`.
    pub(crate) path: String,
    /// The values with which Weft works. The first is the value that Weft sets or recommends.
    pub(crate) good: &'static [i32],
    /// The consequence of an unacceptable value, as shown to the user.
    harm: &'static str,
    /// What must be considered before the value is changed; empty, or the start of a sentence.
    condition: &'static str,
    /// Whether the router corrects an unacceptable value itself, instead of only reporting it.
    pub(crate) is_managed: bool,
    /// Whether an unacceptable value is an error, although the router only reports it.
    is_required: bool,
}

impl Setting {
    fn managed(path: impl Into<String>, good: &'static [i32], harm: &'static str) -> Self {
        Self {
            path: path.into(),
            good,
            harm,
            condition: "",
            is_managed: true,
            is_required: false,
        }
    }

    fn reported(path: impl Into<String>, good: &'static [i32], harm: &'static str) -> Self {
        Self {
            is_managed: false,
            ..Self::managed(path, good, harm)
        }
    }

    /// Returns the name to pass to `sysctl`. The separator is normally a dot, but is a slash if an
    /// interface name in the path contains a dot.
    pub(crate) fn name(&self) -> String {
        if self.path.contains('.') {
            self.path.clone()
        } else {
            self.path.replace('/', ".")
        }
    }

    /// Returns the problem to report when the sysctl has the unacceptable `value`.
    pub(crate) fn problem(&self, value: i32) -> Problem {
        let name = self.name();
        let severity = if self.is_managed || self.is_required {
            Severity::Error
        } else {
            Severity::Warning
        };
        let mut remedy = remedy(&name, self.good[0]);
        remedy.text.insert_str(0, self.condition);
        let text = format!("{name} is {value}: {}", self.harm);
        Problem {
            severity,
            ..Problem::error(Code::Sysctl, &name, text, remedy)
        }
    }
}

/// Returns the remedy that sets a sysctl.
pub(crate) fn remedy(name: &str, value: impl std::fmt::Display) -> Remedy {
    let command = Command::local(["sysctl", "-w", &format!("{name}={value}")]);
    Remedy::new("change the sysctl, and persist it in /etc/sysctl.d").with(command)
}

/// The host's interfaces that Weft did not create.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Nics {
    /// The interfaces that have an IPv4 address.
    pub(crate) addressed: BTreeSet<String>,
    /// The interfaces that have an IPv4 default route.
    pub(crate) outward: BTreeSet<String>,
    /// Whether there is any IPv4 default route, also one with several paths or in another table.
    pub(crate) has_default_route: bool,
    /// Whether the whole host forwards IPv4, and IPv6.
    pub(crate) is_router: bool,
    pub(crate) is_router6: bool,
    /// The interfaces whose strict `rp_filter` would refuse packets from a remote subnet.
    pub(crate) strict: BTreeSet<String>,
    /// Those of [`Needs::asymmetric`] that have a strict `rp_filter`.
    pub(crate) strict_bridges: BTreeSet<String>,
    /// The interfaces on which Weft has enabled forwarding, and which its filter
    /// (`subnets/forwarding.rs`) keeps from routing other traffic.
    pub(crate) filtered: BTreeSet<Forwarding>,
}

/// Returns the path of an interface's IPv4 sysctl.
fn ipv4(interface: &str, name: &str) -> String {
    format!("net/ipv4/conf/{interface}/{name}")
}

/// Lists the required sysctls, in the order in which they are set.
pub(crate) fn needed(needs: &Needs, nics: &Nics) -> Vec<Setting> {
    let bridge = needs.bridge.as_str();
    let no_arp = "this host does not answer all ARP requests from containers and peers, so DNS or \
                  fastpath may fail";
    // The kernel uses the larger of the bridge's `arp_ignore` and that of `all`. The value 2
    // ignores senders from other subnets, and 8 all senders.
    let mut settings = vec![
        Setting::managed(ipv4(bridge, "arp_ignore"), &[0, 1, 3], no_arp),
        Setting::reported(ipv4("all", "arp_ignore"), &[1, 0, 3], no_arp),
    ];

    // Even the loose check (2) needs some route back to the source.
    let not_strict: &[i32] = if nics.has_default_route {
        &[2, 0]
    } else {
        &[0]
    };
    let rp_filter = |harm| Setting::reported(ipv4("all", "rp_filter"), not_strict, harm);
    if needs.answers_without_route {
        let harm = "containers get no DNS replies, unless `weft expose` gives this host an address \
                    in their network";
        settings.push(rp_filter(harm));
    }
    if needs.has_egress && (needs.has_routes || !nics.has_default_route) {
        let harm = "packets that other hosts forward from external networks are dropped";
        settings.push(rp_filter(harm));
    }
    for bridge in &nics.strict_bridges {
        let harm = "rp_filter drops the replies of backends, and those to an egress's containers";
        let path = ipv4(bridge, "rp_filter");
        settings.push(Setting::managed(path, &[LOOSE], harm));
    }
    for nic in &nics.strict {
        let harm =
            "rp_filter drops the connections that come from a routed subnet by this interface";
        let path = ipv4(nic, "src_valid_mark");
        settings.push(Setting::managed(path, &[MARK_IS_VALID, 1], harm));
    }

    if needs.addresses.iter().any(|net| net.addr().is_ipv6()) {
        let harm = "this host and its containers cannot reach each other over IPv6";
        let path = format!("net/ipv6/conf/{bridge}/disable_ipv6");
        settings.push(Setting::managed(path, &[0], harm));
    }
    settings.extend(redirects(needs, nics));
    settings.extend(forwarding(needs, nics));
    settings
}

/// Lists the sysctls that stop ICMP redirects. Rules drop those too, but a reload of the ruleset
/// removes the rules for a moment, and the receiver of a redirect obeys it for five minutes.
fn redirects(needs: &Needs, nics: &Nics) -> Vec<Setting> {
    let off =
        |interface: &str, harm| Setting::managed(ipv4(interface, "send_redirects"), &[0], harm);
    let mut settings = Vec::new();
    if needs.is_next_hop && nics.is_router {
        let harm = "while Weft is not running, machines are told to bypass this host, and then send \
            unencrypted";
        settings.extend(nics.outward.iter().map(|nic| off(nic, harm)));
    }

    // A pod has `/proc/sys` read-only, and netlink cannot change `all`.
    let is_pod = matches!(needs.host.installation, Installation::DaemonSet { .. });
    if needs.has_routes && !is_pod {
        let harm = "after a reload of the firewall, containers may miss the failover of a route";
        settings.push(off(needs.bridge.as_str(), harm));
    }

    // The kernel sends redirects if either the interface or `all` enables them.
    if let Some(first) = settings.first() {
        settings.push(off("all", first.harm));
    }
    settings
}

/// Lists the sysctls for IP forwarding.
fn forwarding(needs: &Needs, nics: &Nics) -> Vec<Setting> {
    let bridge = needs.bridge.as_str();
    let mut settings = Vec::new();
    let of_nic = |interface: &String, is_ipv6: bool, harm| {
        let nic = Forwarding {
            interface: interface.clone(),
            is_ipv6,
        };
        // Unless the host is a router anyway, forwarding is enabled only behind the filter.
        let is_managed = (nics.is_router && !is_ipv6) || nics.filtered.contains(&nic);
        Setting {
            is_managed,
            ..Setting::reported(nic.path(), &[1], harm)
        }
    };
    if needs.forwards {
        let harm = "IP forwarding is off, so containers cannot reach external networks";
        settings.push(Setting::managed(ipv4(bridge, "forwarding"), &[1], harm));
        settings.extend(nics.outward.iter().map(|nic| of_nic(nic, false, harm)));
        // On interfaces without a default route, the administrator may have disabled forwarding on
        // purpose, so report it but do not change it.
        for nic in nics.addressed.difference(&nics.outward) {
            let harm = "containers get no replies from the networks behind this interface";
            let condition = "unless containers must stay out of these networks, ";
            settings.push(Setting {
                condition,
                is_managed: false,
                ..of_nic(nic, false, harm)
            });
        }
    } else if needs.has_backends {
        let harm = "IP forwarding is off, so backends cannot answer the clients of other hosts";
        settings.push(Setting::managed(ipv4(bridge, "forwarding"), &[1], harm));
    } else if nics.filtered.iter().any(|nic| !nic.is_ipv6) {
        // The NICs still forward from an earlier configuration, so the bridge must not.
        let harm = "containers can send to external networks, although this host is not exposed";
        settings.push(Setting::managed(ipv4(bridge, "forwarding"), &[0], harm));
    }

    if !nics.is_router6 {
        for nic in &needs.forwarding6 {
            settings.push(of_nic(nic, true, "IPv6 VIPs forward nothing"));
        }
    }
    if needs.forwards6 {
        let is_required = matches!(needs.host.installation, Installation::DaemonSet { .. });
        let harm = if is_required {
            "without IPv6 forwarding, pods cannot reach IPv6 services or external IPv6 networks"
        } else {
            "without IPv6 forwarding, containers cannot reach external IPv6 networks"
        };
        let condition = "if this host relies on router advertisements, first set accept_ra=2 on \
                         that interface; then ";
        settings.push(Setting {
            condition,
            is_required,
            ..Setting::reported("net/ipv6/conf/all/forwarding", &[1, 2], harm)
        });
    }
    settings
}
