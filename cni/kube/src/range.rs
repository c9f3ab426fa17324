//! Chooses the pod range (pod CIDR) of a new cluster, and detects conflicts with the range in use.
//!
//! The whole range is on-link for a pod, so a pod cannot reach a service whose cluster IP is in it.
//! And if kube-proxy has a `clusterCIDR`, it masquerades every client outside that range.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde_json::Value;
use weft_api::{Code, Problem};

/// The prefix length of candidate pod ranges. Before Kubernetes 1.33, a /12 is also the largest
/// allowed service CIDR.
const PREFIX: u8 = 12;
/// The prefix lengths that the router accepts for its range.
const ROUTER_PREFIXES: RangeInclusive<u8> = 8..=29;
/// The length of an IPv6 prefix for pods, which an IPv4 address completes.
const IPV6_PREFIX: u8 = 96;
/// `fc00::/7` (RFC 4193).
const UNIQUE_LOCAL: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0), 7);

/// What is known about the service CIDR.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceCidr {
    /// The ranges in the `ServiceCIDR` objects.
    Ranges(Vec<IpNet>),
    /// Before Kubernetes 1.33, only the first address is known: the cluster IP of the `kubernetes`
    /// service.
    First(Ipv4Addr),
}

/// The cluster's existing address ranges, which constrain the choice of the pod range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Networks {
    /// The service CIDR.
    pub services: ServiceCidr,
    /// kube-proxy's `clusterCIDR`, if set.
    pub proxy: Option<Ipv4Net>,
    /// Its IPv6 `clusterCIDR`, if set.
    pub proxy6: Option<Ipv6Net>,
}

impl Networks {
    /// Chooses the range of a new cluster: kube-proxy's `clusterCIDR`, else 10.32.0.0/12 or another
    /// /12. `taken` holds the networks on this node's links and the addresses of all nodes. Only
    /// `clusterCIDR` may lie within one of the node's `routes`. `None` if every candidate has a
    /// conflict.
    pub fn choose(&self, taken: &[Ipv4Net], routes: &[Ipv4Net]) -> Option<Ipv4Net> {
        // A merely possible overlap with services does not rule out `clusterCIDR`: outside it,
        // kube-proxy would masquerade the pods.
        if let Some(range) = self.proxy
            && ROUTER_PREFIXES.contains(&range.prefix_len())
            && is_free(range, &self.certain())
            && is_free(range, taken)
            && !routes
                .iter()
                .any(|route| *route != range && range.contains(route))
        {
            return Some(range);
        }
        let avoided = [&ipv4(&self.possible()), taken, routes].concat();
        candidates().find(|range| is_free(*range, &avoided))
    }

    /// Chooses the pods' IPv6 prefix: the start of kube-proxy's `clusterCIDR`, else fd00:32::/96 or
    /// the next that no service has. `None` unless the cluster is dual-stack.
    pub fn choose_ipv6(&self) -> Option<Ipv6Net> {
        let services = match &self.services {
            ServiceCidr::Ranges(ranges) => ranges.as_slice(),
            ServiceCidr::First(_) => &[],
        };
        if self.proxy6.is_none() && ipv4(services).len() == services.len() {
            return None;
        }
        let of_proxy = self
            .proxy6
            .filter(|range| range.prefix_len() <= IPV6_PREFIX)
            .map(|range| range.network());
        let defaults = (0x32..=0xff).map(|second| Ipv6Addr::new(0xfd00, second, 0, 0, 0, 0, 0, 0));
        let starts = of_proxy.into_iter().chain(defaults);
        let mut prefixes = starts.map(|start| Ipv6Net::new_assert(start, IPV6_PREFIX));
        prefixes.find(|prefix| {
            let prefix = IpNet::V6(*prefix);
            !services
                .iter()
                .any(|range| range.contains(&prefix) || prefix.contains(range))
        })
    }

    /// Whether a former network plugin has left this address on the node: it is in `clusterCIDR`,
    /// and none of the node's `routes` leads to its network.
    pub fn is_leftover(&self, address: Ipv4Net, routes: &[Ipv4Net]) -> bool {
        self.proxy.is_some_and(|pods| pods.contains(&address)) && !routes.contains(&address.trunc())
    }

    /// Returns an error if the service CIDR overlaps this range.
    pub fn collision(&self, range: Ipv4Net) -> Option<Problem> {
        let services = self
            .certain()
            .into_iter()
            .find(|services| overlap(range, *services))?;
        let text = format!(
            "the pod range {range} overlaps the service CIDR ({services}): pods cannot reach those \
             services"
        );
        let example = self
            .choose(&[], &[])
            .map(|free| format!(", such as {free}"))
            .unwrap_or_default();
        let advice = format!(
            "set another WEFT_RANGE in the DaemonSet{example}, and follow \"Change the pod CIDR\" \
             in docs/kubernetes.md"
        );
        Some(Problem::error(
            Code::ServiceCidrOverlap,
            range,
            text,
            advice,
        ))
    }

    /// Returns a warning if kube-proxy's `clusterCIDR` does not cover this range.
    pub fn outside_cluster_cidr(&self, range: Ipv4Net) -> Option<Problem> {
        let proxy = self.proxy.filter(|proxy| !proxy.contains(&range))?;
        let text = format!(
            "kube-proxy's clusterCIDR is {proxy}, so it masquerades other pods: service backends \
             and their policies see a node's address instead of the client's"
        );
        Some(Problem::warning(
            Code::OutsideClusterCidr,
            range,
            text,
            format!(
                "set clusterCIDR of kube-proxy to {range}, and restart kube-proxy; while pods \
                 still use {proxy}, widen it instead, as docs/migration.md shows"
            ),
        ))
    }

    /// Returns the ranges that are known to be part of the service CIDR.
    fn certain(&self) -> Vec<Ipv4Net> {
        match &self.services {
            ServiceCidr::Ranges(ranges) => ipv4(ranges),
            ServiceCidr::First(address) => vec![Ipv4Net::from(*address)],
        }
    }

    /// Returns the ranges that may be part of the service CIDR. If only its first address is known,
    /// the largest possible range is assumed, which is a /12, and for IPv6 all unique local
    /// addresses.
    pub fn possible(&self) -> Vec<IpNet> {
        match &self.services {
            ServiceCidr::Ranges(ranges) => ranges.clone(),
            ServiceCidr::First(address) => {
                vec![
                    Ipv4Net::new_assert(*address, PREFIX).trunc().into(),
                    UNIQUE_LOCAL.into(),
                ]
            }
        }
    }
}

/// The default ranges in order of preference: 10.32.0.0/12 to 10.240.0.0/12, 172.16.0.0/12, and
/// 100.80.0.0/12 in the shared address space (RFC 6598).
fn candidates() -> impl Iterator<Item = Ipv4Net> {
    let tens = (32..=240).step_by(16).map(|second| [10, second]);
    tens.chain([[172, 16], [100, 80]])
        .map(|[first, second]| Ipv4Net::new_assert([first, second, 0, 0].into(), PREFIX))
}

fn is_free(range: Ipv4Net, taken: &[Ipv4Net]) -> bool {
    !taken.iter().any(|other| overlap(range, *other))
}

fn ipv4(ranges: &[IpNet]) -> Vec<Ipv4Net> {
    ranges
        .iter()
        .filter_map(|range| match range {
            IpNet::V4(range) => Some(*range),
            IpNet::V6(_) => None,
        })
        .collect()
}

/// Returns a warning if new nodes would get another range than this one. `recorded` is in the
/// ConfigMap `weft-range`.
pub fn differs_from_record(range: &str, recorded: &str) -> Option<Problem> {
    if range == recorded {
        return None;
    }
    let text = format!("this node uses the pod range {range}, but a new node would get {recorded}");
    let remedy = format!(
        "if the other nodes use {range} too, delete the ConfigMap weft-range, which Weft then \
         recreates; otherwise set WEFT_RANGE in the DaemonSet to their range"
    );
    Some(Problem::warning(
        Code::RecordedRangeDiffers,
        recorded,
        text,
        remedy,
    ))
}

fn overlap(one: Ipv4Net, other: Ipv4Net) -> bool {
    one.contains(&other.network()) || other.contains(&one.network())
}

/// Extracts the `clusterCIDR` of one family from kube-proxy's `/configz` response, trying all
/// three names that the field has had.
pub fn proxy_range<Net: FromStr>(answer: &Value) -> Option<Net> {
    let config = &answer["kubeproxy.config.k8s.io"];
    let list = config["DetectLocal"]["ClusterCIDRs"]
        .as_array()
        .into_iter()
        .flatten();
    let texts = list
        .chain([&config["ClusterCIDR"], &config["clusterCIDR"]])
        .filter_map(Value::as_str);
    texts
        .flat_map(|text| text.split(','))
        .filter_map(|range| range.parse::<IpNet>().ok())
        .find_map(|range| range.trunc().to_string().parse().ok())
}

/// Parses the destinations in `/proc/net/route`. Skips routes via our own bridge, default routes,
/// and the two /1 routes with which VPNs override the default route.
pub fn routes(table: &str, bridge: &str) -> Vec<Ipv4Net> {
    table
        .lines()
        .filter_map(|line| foreign_route(line, bridge))
        .filter(|route| route.prefix_len() > 1)
        .collect()
}

/// Parses the destination in one line; `None` for the header and for Weft's own routes.
fn foreign_route(line: &str, bridge: &str) -> Option<Ipv4Net> {
    /// The first byte of the metric of the `unreachable` route that a router keeps for its range.
    /// That route is not via the bridge, and would make our own range look taken.
    const GUARD_METRIC: u32 = 0x76;

    let words: Vec<&str> = line.split_whitespace().collect();
    let [device, destination, _, _, _, _, metric, mask, ..] = words[..] else {
        return None;
    };
    let is_guard = metric
        .parse::<u32>()
        .is_ok_and(|metric| metric >> 24 == GUARD_METRIC);
    if device == bridge || is_guard {
        return None;
    }
    Ipv4Net::with_netmask(hex_address(destination)?, hex_address(mask)?).ok()
}

/// The kernel prints the four bytes of an address as one number in the host's byte order.
fn hex_address(word: &str) -> Option<Ipv4Addr> {
    let number = u32::from_str_radix(word, 16).ok()?;
    Some(number.to_ne_bytes().into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_testbed::assert_problem;

    use super::*;

    fn net(text: &str) -> Ipv4Net {
        text.parse().unwrap()
    }

    /// `services` is a CIDR, or the first service address on an old cluster. `proxy` may be empty.
    fn networks(services: &str, proxy: &str) -> Networks {
        let services = services.parse().map_or_else(
            |_| ServiceCidr::Ranges(vec![net(services).into()]),
            ServiceCidr::First,
        );
        Networks {
            services,
            proxy: proxy.parse().ok(),
            proxy6: proxy.parse().ok(),
        }
    }

    #[test]
    fn a_new_cluster_gets_the_range_of_kube_proxy_or_the_first_free_one() {
        for (services, proxy, taken, chosen) in [
            ("10.96.0.0/12", "", "192.168.0.0/24", "10.32.0.0/12"),
            (
                "10.43.0.0/16",
                "10.42.0.0/16",
                "192.168.0.0/24",
                "10.42.0.0/16",
            ),
            (
                "10.43.0.1",
                "10.42.0.0/16",
                "192.168.0.0/24",
                "10.42.0.0/16",
            ),
            ("10.43.0.0/16", "", "192.168.0.0/24", "10.48.0.0/12"),
            ("10.43.0.1", "", "10.50.0.7/32", "10.64.0.0/12"),
            (
                "10.43.0.0/16",
                "10.42.0.0/16",
                "10.42.1.0/24",
                "10.48.0.0/12",
            ), // Flannel still runs
            (
                "10.96.0.0/12",
                "10.0.0.0/8",
                "192.168.0.0/24",
                "10.32.0.0/12",
            ),
            ("10.96.0.0/12", "", "10.0.0.0/8", "172.16.0.0/12"),
            ("172.20.0.0/16", "", "10.0.0.0/8", "100.80.0.0/12"),
        ] {
            assert_eq!(
                networks(services, proxy).choose(&[], &[net(taken)]),
                Some(net(chosen)),
                "{services} {proxy} {taken}"
            );
        }
        assert_eq!(
            networks("172.20.0.0/16", "").choose(&[], &[net("10.0.0.0/8"), net("100.64.0.0/10")]),
            None
        );
    }

    #[test]
    fn the_range_of_kube_proxy_may_lie_within_a_route_but_not_on_a_link() {
        let cluster = networks("10.96.0.0/12", "10.244.0.0/16");
        for covering in ["10.0.0.0/8", "10.244.0.0/16"].map(net) {
            assert_eq!(cluster.choose(&[], &[covering]), cluster.proxy);
            assert_ne!(cluster.choose(&[covering], &[covering]), cluster.proxy);
        }
    }

    #[test]
    fn only_a_dual_stack_cluster_gets_an_ipv6_prefix_and_not_that_of_its_services() {
        for (services, proxy, chosen) in [
            ("10.96.0.0/12", "", ""),
            ("fd00:96::/112", "", "fd00:32::/96"),
            ("fd00:32::/112", "", "fd00:33::/96"),
            ("fd00:96::/112", "2001:db8:42::/56", "2001:db8:42::/96"),
            ("10.96.0.0/12", "fd00:1::/112", "fd00:32::/96"),
        ] {
            let cluster = Networks {
                services: ServiceCidr::Ranges(vec![services.parse().unwrap()]),
                ..networks("10.96.0.1", proxy)
            };
            assert_eq!(cluster.choose_ipv6(), chosen.parse().ok(), "{services}");
        }
    }

    #[test]
    fn only_an_unrouted_address_in_the_range_of_kube_proxy_is_a_leftover() {
        let cluster = networks("10.96.0.0/12", "10.244.0.0/16");
        let routes = [net("10.244.1.0/24")];
        assert!(cluster.is_leftover(net("10.244.2.0/32"), &routes));
        assert!(!cluster.is_leftover(net("10.244.1.1/24"), &routes));
        assert!(!cluster.is_leftover(net("10.33.0.1/32"), &routes));
    }

    #[track_caller]
    #[test]
    fn a_record_of_another_range_is_reported() {
        assert_problem(
            differs_from_record("10.32.0.0/12", "10.48.0.0/12"),
            Code::RecordedRangeDiffers,
        );
        assert_eq!(differs_from_record("10.32.0.0/12", "10.32.0.0/12"), None);
    }

    #[test]
    fn only_certain_conflicts_are_reported() {
        for services in ["10.43.0.0/16", "10.43.0.1"] {
            let k3s = networks(services, "10.42.0.0/16");
            let collision =
                assert_problem(k3s.collision(net("10.32.0.0/12")), Code::ServiceCidrOverlap);
            assert!(collision.is_error() && collision.remedy.text.contains("10.42.0.0/16"));
            assert_problem(
                k3s.outside_cluster_cidr(net("10.32.0.0/12")),
                Code::OutsideClusterCidr,
            );
            assert_eq!(
                (
                    k3s.collision(net("10.42.0.0/17")),
                    k3s.outside_cluster_cidr(net("10.42.0.0/17"))
                ),
                (None, None)
            );
        }
    }

    #[test]
    fn the_range_of_kube_proxy_is_read_in_every_form() {
        let read = |config| proxy_range(&json!({"kubeproxy.config.k8s.io": config}));
        let pods = Some(net("10.42.0.0/16"));
        assert_eq!(
            read(json!({"DetectLocal": {"ClusterCIDRs": ["fd00::/56", "10.42.0.0/16"]}})),
            pods
        );
        assert_eq!(
            read(json!({"DetectLocal": {}, "ClusterCIDR": "fd00::/56,10.42.0.0/16"})),
            pods
        );
        assert_eq!(read(json!({"clusterCIDR": "10.42.0.0/16"})), pods);
        assert_eq!(read(json!({"DetectLocal": {"ClusterCIDRs": null}})), None);
    }

    #[test]
    fn routes_are_read_without_the_default_and_our_own() {
        let table = "Iface\tDestination\tGateway \
                     \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
                     eth0\t00000000\t01071FAC\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
                     *\t0000200A\t00000000\t0201\t0\t0\t1979711489\t0000F0FF\t0\t0\t0\n\
                     weft\t0000200A\t00000000\t0001\t0\t0\t0\t0000F0FF\t0\t0\t0\n\
                     eth0\t00071FAC\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n";
        assert_eq!(routes(table, "weft"), [net("172.31.7.0/24")]);
    }
}
