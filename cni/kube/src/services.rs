//! Assigns VIPs from a pool to `LoadBalancer` services.
//!
//! There is no leader election. Every node computes the same assignment from the same objects, and
//! the first node to patch a service's status wins. If two services still end up with the same VIP,
//! the older one keeps it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv6AddrRange};
use weft_program::value;

/// The `loadBalancerClass` of Weft.
const CLASS: &str = "weft.dev/lan";
/// The annotation with which a service requests specific addresses, as a comma-separated list.
pub const ANNOTATION: &str = "weft.dev/addresses";
/// Maximum number of addresses in a pool, per IP family.
const POOL_LIMIT: usize = 256;

/// The addresses available to services, in allocation order.
#[derive(Clone, Debug, Default)]
pub struct Pool(Vec<IpAddr>);

/// Why a text is not a [`Pool`].
#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    /// This part of the list is malformed.
    #[error(
        "'{0}' is not a range (192.0.2.50-192.0.2.59), a CIDR (2001:db8::50/124) or an IP address"
    )]
    Malformed(String),
    /// It has too many addresses.
    #[error("a pool can have at most {POOL_LIMIT} addresses per IP family")]
    TooLarge,
}

impl FromStr for Pool {
    type Err = PoolError;

    /// Parses a comma-separated list of CIDRs, single addresses and IPv4 `FIRST-LAST` ranges. An
    /// admission policy in `examples/daemonset/weft.yaml` reads the pool too, and must accept the
    /// same syntax.
    fn from_str(text: &str) -> Result<Self, PoolError> {
        let mut pool = Vec::new();
        for part in value::items(text) {
            let range = parse_range(part).ok_or_else(|| PoolError::Malformed(part.to_owned()))?;
            // One too many is enough for the check below, and an IPv6 prefix can be huge.
            pool.extend(range.take(POOL_LIMIT + 1));
        }
        let ipv4 = pool.iter().filter(|address| address.is_ipv4()).count();
        let ipv6 = pool.len() - ipv4;
        if ipv4 > POOL_LIMIT || ipv6 > POOL_LIMIT {
            return Err(PoolError::TooLarge);
        }
        Ok(Self(pool))
    }
}

impl Pool {
    /// Whether the pool has no addresses. If so, Weft ignores all services.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Parses one item of a pool. A CIDR includes its network and broadcast addresses.
fn parse_range(text: &str) -> Option<IpAddrRange> {
    if let Some((first, last)) = text.split_once('-') {
        let first: Ipv4Addr = first.parse().ok()?;
        let last: Ipv4Addr = last.parse().ok()?;
        return (first <= last).then(|| Ipv4AddrRange::new(first, last).into());
    }
    let net = match text.parse::<IpAddr>() {
        Ok(address) => IpNet::from(address),
        Err(_) => text.parse().ok()?,
    };
    Some(match net {
        IpNet::V4(net) => Ipv4AddrRange::new(net.network(), net.broadcast()).into(),
        IpNet::V6(net) => Ipv6AddrRange::new(net.network(), net.broadcast()).into(),
    })
}

/// An IP family of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// IPv4.
    Ipv4,
    /// IPv6.
    Ipv6,
}

impl Family {
    fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::Ipv4,
            IpAddr::V6(_) => Self::Ipv6,
        }
    }
}

/// The part of a service's status that Weft writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignment {
    /// The VIPs assigned to the service.
    pub addresses: Vec<IpAddr>,
    /// The VIP assignment error. It is empty after a success, and `None` if Weft has never handled
    /// the service.
    pub problem: Option<String>,
}

/// A service of the type `LoadBalancer`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Service {
    /// The service's creation time, in seconds since the Unix epoch.
    pub created: i64,
    /// The service's `loadBalancerClass`.
    pub class: Option<String>,
    /// The service's `ipFamilies`. It gets one VIP of each.
    pub families: Vec<Family>,
    /// The requested addresses, comma-separated.
    pub requested: String,
    /// The assignment currently recorded in the service's status.
    pub recorded: Assignment,
}

impl Service {
    /// Returns the first requested address of a family, or why the request is malformed.
    fn request(&self, family: Family) -> Result<Option<IpAddr>, String> {
        for text in value::items(&self.requested) {
            let address = text
                .parse()
                .map_err(|_| format!("'{text:.60}' is not an IP address"))?;
            if Family::of(address) == family {
                return Ok(Some(address));
            }
        }
        Ok(None)
    }
}

/// Decides which service has which addresses.
#[derive(Debug)]
pub struct Assigner {
    /// The addresses to assign.
    pub pool: Pool,
    /// Whether services without a class are left to another load balancer.
    pub needs_class: bool,
}

impl Assigner {
    /// Whether Weft handles a service. A classless service that another load balancer already
    /// serves is left alone.
    fn serves(&self, service: &Service) -> bool {
        let is_foreign =
            service.recorded.problem.is_none() && !service.recorded.addresses.is_empty();
        match &service.class {
            Some(class) => class == CLASS,
            None => !self.needs_class && !is_foreign,
        }
    }

    /// Computes the desired assignment for each of Weft's services, given all services by name.
    pub fn assign<'a>(
        &self,
        services: impl Iterator<Item = (&'a str, &'a Service)>,
    ) -> BTreeMap<&'a str, Assignment> {
        let (mut ours, others): (Vec<_>, Vec<_>) =
            services.partition(|(_, service)| self.serves(service));
        ours.sort_by_key(|(name, service)| (service.created, *name));

        // Of the services that have the same VIP, another load balancer's wins, then the oldest.
        let mut owners = BTreeMap::new();
        let mut requested = BTreeSet::new();
        for (name, service) in others.iter().chain(&ours) {
            for address in &service.recorded.addresses {
                owners.entry(*address).or_insert(*name);
            }
            for family in &service.families {
                requested.extend(service.request(*family).unwrap_or_default());
            }
        }

        let mut assigned = BTreeMap::new();
        for (name, service) in ours {
            let mut addresses = Vec::new();
            let mut problems = Vec::new();
            for family in &service.families {
                match self.choose(name, service, *family, &owners, &requested) {
                    Ok(address) => addresses.push(address),
                    Err(problem) => problems.push(problem),
                }
            }
            owners.extend(addresses.iter().map(|address| (*address, name)));
            // A malformed request fails alike for both families.
            problems.dedup();
            let problem = Some(problems.join("; "));
            assigned.insert(name, Assignment { addresses, problem });
        }
        assigned
    }

    /// Chooses a VIP for a service: the requested address, else its current address, else the first
    /// free one that no service has `requested`.
    fn choose(
        &self,
        name: &str,
        service: &Service,
        family: Family,
        owners: &BTreeMap<IpAddr, &str>,
        requested: &BTreeSet<IpAddr>,
    ) -> Result<IpAddr, String> {
        let is_free = |address: &IpAddr| owners.get(address).is_none_or(|owner| *owner == name);
        if let Some(address) = service.request(family)? {
            if !self.pool.0.contains(&address) {
                return Err(format!(
                    "{address} is not in WEFT_SERVICE_POOL of the ConfigMap weft"
                ));
            }
            return if is_free(&address) {
                Ok(address)
            } else {
                Err(format!("another service has {address}"))
            };
        }

        let kept = service
            .recorded
            .addresses
            .iter()
            .filter(|address| self.pool.0.contains(address));
        let unrequested = self.pool.0.iter().filter(|one| !requested.contains(*one));
        let found = kept
            .chain(unrequested)
            .find(|address| Family::of(**address) == family && is_free(address));
        let version = match family {
            Family::Ipv4 => "IPv4",
            Family::Ipv6 => "IPv6",
        };
        found.copied().ok_or_else(|| {
            format!("WEFT_SERVICE_POOL of the ConfigMap weft has no free {version} address")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(created: i64, requested: &str, has: &[&str]) -> Service {
        let addresses: Vec<IpAddr> = has.iter().map(|text| text.parse().unwrap()).collect();
        let has = Assignment {
            addresses,
            problem: Some(String::new()),
        };
        Service {
            created,
            class: None,
            families: vec![Family::Ipv4],
            requested: requested.into(),
            recorded: has,
        }
    }

    /// Returns a line for each service that Weft handles. The services are named a, b, c and so on.
    fn assign(needs_class: bool, services: &[Service]) -> Vec<String> {
        let pool = "192.0.2.1-192.0.2.2, 192.0.2.7, 2001:db8::/127"
            .parse()
            .unwrap();
        let named = ["a", "b", "c", "d", "e"].into_iter().zip(services);
        let line = |(name, it): (&str, Assignment)| {
            format!("{name} {:?}{}", it.addresses, it.problem.unwrap())
        };
        Assigner { pool, needs_class }
            .assign(named)
            .into_iter()
            .map(line)
            .collect()
    }

    #[test]
    fn a_service_keeps_its_address_and_new_ones_get_the_rest_by_age() {
        let services = [
            service(3, "", &[]),
            service(2, "", &[]),
            service(9, "", &["192.0.2.1"]),
            service(4, "", &[]),
        ];
        let none = "d []WEFT_SERVICE_POOL of the ConfigMap weft has no free IPv4 address";
        assert_eq!(
            assign(false, &services),
            ["a [192.0.2.7]", "b [192.0.2.2]", "c [192.0.2.1]", none]
        );
    }

    #[test]
    fn an_address_that_is_given_twice_or_has_left_the_pool_is_replaced() {
        let services = [
            service(2, "", &["192.0.2.2"]),
            service(1, "", &["192.0.2.2"]),
            service(3, "", &["192.0.2.9"]),
        ];
        assert_eq!(
            assign(false, &services),
            ["a [192.0.2.1]", "b [192.0.2.2]", "c [192.0.2.7]"]
        );
    }

    #[test]
    fn a_request_is_met_or_answered_with_the_reason() {
        let dual = Service {
            families: vec![Family::Ipv6, Family::Ipv4],
            ..service(2, "192.0.2.7", &["192.0.2.2"])
        };
        let services = [
            service(1, "192.0.2.1", &[]),
            dual,
            service(3, "", &["192.0.2.1"]),
            service(4, "10.0.0.1", &[]),
            service(5, "x", &[]),
        ];
        let outside = "d []10.0.0.1 is not in WEFT_SERVICE_POOL of the ConfigMap weft";
        assert_eq!(
            assign(false, &services),
            [
                "a []another service has 192.0.2.1",
                "b [2001:db8::, 192.0.2.7]",
                "c [192.0.2.1]",
                outside,
                "e []'x' is not an IP address"
            ]
        );
    }

    #[test]
    fn pending_services_of_any_age_get_what_they_request_and_the_others_get_the_rest() {
        let requests = ["", "192.0.2.1", "192.0.2.2", "192.0.2.7"];
        for draw in 0..256 {
            let drawn = [0, 2, 4, 6].map(|shift| requests[(draw >> shift) % 4]);
            let lines = assign(false, &drawn.map(|request| service(1, request, &[])));
            let mut indifferent = (0..4).filter(|at| drawn[*at].is_empty());
            for address in &requests[1..] {
                let requester = drawn.iter().position(|request| request == address);
                let assigned = format!("[{address}]");
                let owner = lines.iter().position(|line| line.contains(&assigned));
                assert_eq!(owner, requester.or_else(|| indifferent.next()), "{drawn:?}");
            }
        }
    }

    #[test]
    fn a_service_reserves_only_one_address_of_each_of_its_families() {
        let dual = Service {
            families: vec![Family::Ipv4, Family::Ipv6],
            ..service(1, "", &[])
        };
        let greedy = service(2, "2001:db8::, 192.0.2.1, 192.0.2.2, 192.0.2.7", &[]);
        assert_eq!(
            assign(false, &[dual, greedy]),
            ["a [192.0.2.2, 2001:db8::]", "b [192.0.2.1]"]
        );
    }

    #[test]
    fn services_of_another_load_balancer_are_left_alone_and_so_are_their_addresses() {
        let of_class = |class: &str| Service {
            class: Some(class.into()),
            ..service(1, "", &[])
        };
        let mut foreign = service(1, "", &["192.0.2.1"]);
        foreign.recorded.problem = None;
        let services = [
            foreign,
            of_class("metallb"),
            of_class(CLASS),
            service(2, "", &[]),
        ];
        assert_eq!(assign(false, &services), ["c [192.0.2.2]", "d [192.0.2.7]"]);
        assert_eq!(assign(true, &services), ["c [192.0.2.2]"]);
    }

    #[test]
    fn an_invalid_pool_is_rejected() {
        for text in [
            "192.0.2.9-192.0.2.1",
            "192.0.2.1-2001:db8::1",
            "192.0.2.1-9",
            "2001:db8::/64",
            "10.0.0.0/23",
        ] {
            assert!(text.parse::<Pool>().is_err(), "{text}");
        }
    }
}
