//! The IGMP and MLD messages by which the router learns which multicast groups its containers have
//! joined.
//!
//! The router parses them itself, because it cannot rely on the kernel for this. Listing the groups
//! of another namespace takes `CAP_SYS_ADMIN` before Linux 6.14. The bridge's own snooping is
//! optional, changes delivery within a site, and turns itself off when its table is full.

pub mod io;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use weft_nftables::ether_type::{IPV4, IPV6};
use weft_nftables::protocol::{ICMPV6, IGMP};

use crate::MacAddr;
use crate::checksum::checksum;

/// The protocol number of the IPv6 header for hop-by-hop options.
const HOP_BY_HOP: u8 = 0;

/// The types of IGMP messages (RFC 3376, section 4).
pub(crate) const IGMP_QUERY: u8 = 0x11;
pub(crate) const IGMP_V1_REPORT: u8 = 0x12;
pub(crate) const IGMP_V2_REPORT: u8 = 0x16;
const IGMP_LEAVE: u8 = 0x17;
const IGMP_V3_REPORT: u8 = 0x22;
/// The types of MLD messages (RFC 3810, section 5).
pub(crate) const MLD_QUERY: u8 = 130;
const MLD_V1_REPORT: u8 = 131;
const MLD_DONE: u8 = 132;
const MLD_V2_REPORT: u8 = 143;

/// The types of group records, which IGMPv3 and MLDv2 share.
const MODE_IS_INCLUDE: u8 = 1;
const MODE_IS_EXCLUDE: u8 = 2;
const CHANGE_TO_INCLUDE: u8 = 3;
const CHANGE_TO_EXCLUDE: u8 = 4;
const ALLOW_NEW_SOURCES: u8 = 5;
const BLOCK_OLD_SOURCES: u8 = 6;

/// The time within which a query must be answered, in tenths of a second. Members spread their
/// reports over it, so a shorter time gives faster answers in a denser burst.
const RESPONSE_TIME: u8 = 5;

/// What a report says about one group. Sources are ignored: a receiver of one source counts as a
/// member of the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interest {
    /// The sender has joined. Before IGMPv3 and MLDv2, the answer to a query looks the same.
    Joined,
    /// The sender answers a query: it is a member.
    Confirmed,
    /// The sender has left the group, or one of its sources.
    Left,
}

/// An IGMP or MLD report of any version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The source of the frame.
    pub sender: MacAddr,
    /// The groups that it names.
    pub groups: Vec<(IpAddr, Interest)>,
}

impl Report {
    /// Parses an Ethernet frame. Returns `None` unless it is a report. A truncated report yields
    /// its first groups.
    pub fn read(frame: &[u8]) -> Option<Self> {
        let sender = MacAddr::from_slice(frame.get(6..12)?)?;
        let (ethertype, packet) = frame.get(12..)?.split_first_chunk()?;
        let mut groups = match u16::from_be_bytes(*ethertype) {
            IPV4 => read_igmp(igmp_message(packet)?)?,
            IPV6 => read_mld(mld_message(packet)?)?,
            _ => return None,
        };
        groups.retain(|(group, _)| group.is_multicast());
        Some(Self { sender, groups })
    }
}

/// Returns the payload of an IPv4 packet, if it is IGMP.
fn igmp_message(packet: &[u8]) -> Option<&[u8]> {
    let protocol = *packet.get(9)?;
    if protocol != IGMP {
        return None;
    }
    let header_words = usize::from(packet.first()? & 0x0f);
    packet.get(header_words * 4..)
}

/// Returns the ICMPv6 message behind the hop-by-hop options, which every MLD packet has.
fn mld_message(packet: &[u8]) -> Option<&[u8]> {
    let (header, options) = packet.split_first_chunk::<40>()?;
    let next_header = header[6];
    let &[protocol, length] = options.first_chunk::<2>()?;
    if next_header != HOP_BY_HOP || protocol != ICMPV6 {
        return None;
    }
    // The length is in units of 8 bytes, and does not count the first.
    options.get((usize::from(length) + 1) * 8..)
}

fn read_igmp(message: &[u8]) -> Option<Vec<(IpAddr, Interest)>> {
    let interest = match *message.first()? {
        IGMP_V1_REPORT | IGMP_V2_REPORT => Interest::Joined,
        IGMP_LEAVE => Interest::Left,
        IGMP_V3_REPORT => return read_records::<4>(message),
        _ => return None,
    };
    let group = *message.get(4..)?.first_chunk::<4>()?;
    Some(vec![(group.into(), interest)])
}

fn read_mld(message: &[u8]) -> Option<Vec<(IpAddr, Interest)>> {
    let interest = match *message.first()? {
        MLD_V1_REPORT => Interest::Joined,
        MLD_DONE => Interest::Left,
        MLD_V2_REPORT => return read_records::<16>(message),
        _ => return None,
    };
    let group = *message.get(8..)?.first_chunk::<16>()?;
    Some(vec![(group.into(), interest)])
}

/// Reads the group records of a report whose addresses have `N` bytes.
fn read_records<const N: usize>(message: &[u8]) -> Option<Vec<(IpAddr, Interest)>>
where
    IpAddr: From<[u8; N]>,
{
    let (&[.., high, low], mut rest) = message.split_first_chunk::<8>()?;
    let count = u16::from_be_bytes([high, low]);
    let mut groups = Vec::new();
    for _ in 0..count {
        let Some((&[kind, extra_words, high, low], body)) = rest.split_first_chunk::<4>() else {
            break;
        };
        let Some((group, tail)) = body.split_first_chunk::<N>() else {
            break;
        };
        let sources = usize::from(u16::from_be_bytes([high, low]));
        let Some(next) = tail.get(sources * N + usize::from(extra_words) * 4..) else {
            break;
        };
        rest = next;

        let interest = match (kind, sources) {
            // Including no source is how these versions leave a group.
            (MODE_IS_INCLUDE | CHANGE_TO_INCLUDE, 0) | (BLOCK_OLD_SOURCES, _) => Interest::Left,
            (MODE_IS_INCLUDE | MODE_IS_EXCLUDE, _) => Interest::Confirmed,
            (CHANGE_TO_INCLUDE | CHANGE_TO_EXCLUDE | ALLOW_NEW_SOURCES, _) => Interest::Joined,
            _ => continue,
        };
        groups.push((IpAddr::from(*group), interest));
    }
    Some(groups)
}

/// Builds an IGMPv3 general query, which older versions answer too. Its source is 0.0.0.0 (RFC
/// 4541, section 2.1.1).
fn igmp_query(from: MacAddr) -> Vec<u8> {
    let mut query = [IGMP_QUERY, RESPONSE_TIME, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let sum = checksum(&query);
    query[2..4].copy_from_slice(&sum);

    let router_alert = [0x94, 4, 0, 0];
    // A header of 24 bytes in a packet of 36, with the precedence "internetwork control", DF and a
    // TTL of 1, to all systems (RFC 3376, section 4).
    let mut header = [
        &[0x46, 0xc0, 0, 36, 0, 0, 0x40, 0, 1, IGMP, 0, 0][..],
        &[0; 4],
        &[224, 0, 0, 1],
        &router_alert,
    ]
    .concat();
    let sum = checksum(&header);
    header[10..12].copy_from_slice(&sum);
    [
        &[1, 0, 0x5e, 0, 0, 1][..],
        &from.octets(),
        &IPV4.to_be_bytes(),
        &header,
        &query,
    ]
    .concat()
}

/// Builds an MLDv2 general query, which MLDv1 answers too.
fn mld_query(from: MacAddr) -> Vec<u8> {
    let milliseconds = u16::from(RESPONSE_TIME) * 100;
    let mut query = [
        &[MLD_QUERY, 0, 0, 0][..],
        &milliseconds.to_be_bytes(),
        &[0; 22],
    ]
    .concat();
    let ends = [
        from.link_local().octets(),
        Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1).octets(),
    ]
    .concat();
    // The pseudo-header has the addresses, the query's length and the protocol.
    let sum = checksum(&[&ends[..], &[0, 28, 0, ICMPV6], &query].concat());
    query[2..4].copy_from_slice(&sum);

    let router_alert = [ICMPV6, 0, 5, 2, 0, 0, 1, 0];
    // A payload of 36 bytes, with a hop limit of 1 (RFC 3810, section 5).
    let header = [
        &[0x60, 0, 0, 0, 0, 36, HOP_BY_HOP, 1][..],
        &ends,
        &router_alert,
    ]
    .concat();
    [
        &[0x33, 0x33, 0, 0, 0, 1][..],
        &from.octets(),
        &IPV6.to_be_bytes(),
        &header,
        &query,
    ]
    .concat()
}

/// Returns the groups of one interface, given the texts of `/proc/net/igmp` and `/proc/net/igmp6`.
fn listed_groups(ifindex: u32, igmp: &str, igmp6: &str) -> Vec<IpAddr> {
    let ifindex = ifindex.to_string();
    let is_ours = |line: &&str| line.split_whitespace().next() == Some(ifindex.as_str());

    // `igmp` has a line for each interface, followed by an indented line for each of its groups.
    // It prints the big-endian addresses as if they were native integers.
    let is_group = |line: &&str| line.starts_with('\t');
    let block = igmp
        .lines()
        .skip_while(|line| is_group(line) || !is_ours(line))
        .skip(1)
        .take_while(is_group);
    let ipv4 = block.filter_map(|line| {
        let bits = u32::from_str_radix(line.split_whitespace().next()?, 16).ok()?;
        Some(IpAddr::V4(Ipv4Addr::from(bits.to_ne_bytes())))
    });

    // Each line of `igmp6` begins with the ifindex, the interface's name and the group.
    let ipv6 = igmp6.lines().filter(is_ours).filter_map(|line| {
        let bits = u128::from_str_radix(line.split_whitespace().nth(2)?, 16).ok()?;
        Some(IpAddr::V6(Ipv6Addr::from_bits(bits)))
    });
    ipv4.chain(ipv6).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MAC: MacAddr = MacAddr::new([2, 0, 0, 0, 0, 7]);

    /// Returns the headers of a query, followed by another message.
    fn igmp(message: &[u8]) -> Vec<u8> {
        [&igmp_query(MAC)[..38], message].concat()
    }

    fn mld(message: &[u8]) -> Vec<u8> {
        [&mld_query(MAC)[..62], message].concat()
    }

    #[test]
    fn group_records_are_read_past_their_sources_and_unknown_types() {
        let message = [
            &[IGMP_V3_REPORT, 0, 0, 0, 0, 0, 0, 6][..],
            &[ALLOW_NEW_SOURCES, 1, 0, 2, 232, 0, 0, 1],
            &[9; 12],
            &[77, 0, 0, 0, 239, 0, 0, 2],
            &[MODE_IS_EXCLUDE, 0, 0, 0, 239, 0, 0, 3],
            &[CHANGE_TO_EXCLUDE, 0, 0, 0, 10, 0, 0, 4],
            &[CHANGE_TO_INCLUDE, 0, 0, 0, 239, 0, 0, 5],
            &[CHANGE_TO_EXCLUDE, 0, 0],
        ];
        let groups = vec![
            (IpAddr::from([232, 0, 0, 1]), Interest::Joined),
            (IpAddr::from([239, 0, 0, 3]), Interest::Confirmed),
            (IpAddr::from([239, 0, 0, 5]), Interest::Left),
        ];
        assert_eq!(
            Report::read(&igmp(&message.concat())),
            Some(Report {
                sender: MAC,
                groups
            })
        );
    }

    #[test]
    fn older_versions_join_and_leave_and_a_query_is_no_report() {
        let groups = |frame: Vec<u8>| Report::read(&frame).map(|report| report.groups);
        let four = IpAddr::from([239, 0, 0, 1]);
        assert_eq!(
            groups(igmp(&[IGMP_V1_REPORT, 0, 0, 0, 239, 0, 0, 1])),
            Some(vec![(four, Interest::Joined)])
        );
        assert_eq!(
            groups(igmp(&[IGMP_LEAVE, 0, 0, 0, 239, 0, 0, 1])),
            Some(vec![(four, Interest::Left)])
        );
        let six: Ipv6Addr = "ff05::7".parse().unwrap();
        for (kind, interest) in [
            (MLD_V1_REPORT, Interest::Joined),
            (MLD_DONE, Interest::Left),
        ] {
            let message = [&[kind, 0, 0, 0, 0, 0, 0, 0][..], &six.octets()].concat();
            assert_eq!(
                groups(mld(&message)),
                Some(vec![(IpAddr::V6(six), interest)])
            );
        }
        assert_eq!(
            [groups(igmp_query(MAC)), groups(mld_query(MAC))],
            [None, None]
        );
    }

    #[test]
    fn the_groups_of_other_interfaces_are_not_listed() {
        let line = |last| {
            format!(
                "\t\t\t\t{:08X}     1 0:00000000\t\t0\n",
                u32::from_ne_bytes([239, 0, 0, last])
            )
        };
        let igmp = format!(
            "Idx\tDevice    : Count Querier\n1\tlo : 1 V3\n{}4\tweft : 1 V3\n{}41\teth0 : 1 V3\n{}",
            line(1),
            line(2),
            line(3)
        );
        let igmp6 = "4 weft ff050000000000000000000000000007 1 00000004 0\n\
                     41 eth0 ff050000000000000000000000000008 1 00000004 0\n";
        assert_eq!(
            listed_groups(4, &igmp, igmp6),
            ["239.0.0.2", "ff05::7"].map(|text| text.parse::<IpAddr>().unwrap())
        );
    }

    proptest! {
        #[test]
        fn no_report_causes_a_panic(
            body in prop::collection::vec(0..8_u8, 0..200),
            length in 0..300_usize,
        ) {
            for mut frame in [igmp(&[IGMP_V3_REPORT]), mld(&[MLD_V2_REPORT])] {
                frame.extend(&body);
                frame.truncate(length);
                let groups = Report::read(&frame).map(|report| report.groups).unwrap_or_default();
                prop_assert!(groups.is_empty(), "no address in the body is a group");
            }
        }
    }
}
