//! Decides which announcements this router follows. Every router decides for itself, and trusts no
//! announcer.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// The most subnets of one router.
pub(super) const LIMIT: usize = 64;
/// The shortest prefixes. With them and [`LIMIT`], a router cannot assemble a default route from
/// pieces.
const SHORTEST_V4: u8 = 8;
const SHORTEST_V6: u8 = 16;
/// The networks that are never routed: unspecified, loopback, link-local, multicast and reserved
/// addresses.
const SPECIAL: [IpNet; 7] = [
    v4(0, 0, 8),
    v4(127, 0, 8),
    v4(169, 254, 16),
    v4(224, 0, 3),
    v6(0, 16),
    v6(0xfe80, 10),
    v6(0xff00, 8),
];

const fn v4(first: u8, second: u8, length: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(first, second, 0, 0)), length)
}

const fn v6(first: u16, length: u8) -> IpNet {
    IpNet::new_assert(
        IpAddr::V6(Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, 0)),
        length,
    )
}

/// Why an announcement is not followed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Objection {
    #[error("it is the default route, or a large part of it")]
    TooWide,
    #[error("it overlaps the special addresses {0}")]
    Special(IpNet),
    #[error("it overlaps the container range {0}")]
    Range(IpNet),
    #[error("containers have no addresses of its IP version here")]
    OtherVersion,
    #[error("a host can announce at most {LIMIT} subnets")]
    TooMany,
    #[error("no admin has approved it")]
    Unapproved,
    #[error("an admin has withdrawn it")]
    Withdrawn,
    #[error("its link to that subnet is down, or it has no route there")]
    CutOff,
}

/// Checks a subnet against the container `ranges`.
pub(super) fn check(subnet: IpNet, ranges: &[IpNet]) -> Result<(), Objection> {
    let overlaps = |other: &&IpNet| subnet.contains(*other) || other.contains(&subnet);
    let is_ipv4 = subnet.addr().is_ipv4();
    let shortest = if is_ipv4 { SHORTEST_V4 } else { SHORTEST_V6 };

    if subnet.prefix_len() < shortest {
        Err(Objection::TooWide)
    } else if let Some(special) = SPECIAL.iter().find(overlaps) {
        Err(Objection::Special(*special))
    } else if let Some(range) = ranges.iter().find(overlaps) {
        Err(Objection::Range(*range))
    } else if ranges.iter().all(|range| range.addr().is_ipv4() != is_ipv4) {
        Err(Objection::OtherVersion)
    } else {
        Ok(())
    }
}

/// Checks the subnets that a host is to announce, as every router will.
///
/// # Errors
/// The first subnet that no router would follow, with the reason.
pub fn check_announced(subnets: &[IpNet], ranges: &[IpNet]) -> Result<(), String> {
    for (index, subnet) in BTreeSet::from_iter(subnets).into_iter().enumerate() {
        let verdict = if index < LIMIT {
            check(*subnet, ranges)
        } else {
            Err(Objection::TooMany)
        };
        match verdict {
            // Without IPAM, the addresses that containers will be given decide.
            Err(Objection::OtherVersion) if ranges.is_empty() => {}
            Err(objection) => return Err(format!("{subnet} cannot be routed: {objection}")),
            Ok(()) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ordinary_subnet_beside_the_range_is_admitted() {
        let range = v4(10, 32, 12);
        for (subnet, verdict) in [
            ("192.168.2.0/24", Ok(())),
            ("2001:db8::/64", Err(Objection::OtherVersion)),
            ("0.0.0.0/0", Err(Objection::TooWide)),
            ("128.0.0.0/2", Err(Objection::TooWide)),
            ("2000::/3", Err(Objection::TooWide)),
            (
                "169.254.169.254/32",
                Err(Objection::Special(v4(169, 254, 16))),
            ),
            ("10.0.0.0/8", Err(Objection::Range(range))),
            ("10.33.0.9/32", Err(Objection::Range(range))),
        ] {
            assert_eq!(
                check(subnet.parse().unwrap(), &[range]),
                verdict,
                "{subnet}"
            );
        }
    }
}
