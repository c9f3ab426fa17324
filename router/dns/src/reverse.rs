//! Reverse DNS names: `7.0.32.10.in-addr.arpa` for 10.32.0.7, and `ip6.arpa` with one label per hex
//! digit.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// For each address family: the bits per label, the radix of a label, and the bits per address.
const V4: (usize, u32, usize) = (8, 10, 32);
const V6: (usize, u32, usize) = (4, 16, 128);

/// Parses a lowercase reverse name into an address, or into a network if the name has fewer labels.
pub(super) fn network(name: &str) -> Option<IpNet> {
    let four = name
        .strip_suffix(".in-addr.arpa")
        .map(|labels| (labels, V4));
    let (labels, (bits, base, all)) =
        four.or_else(|| Some((name.strip_suffix(".ip6.arpa")?, V6)))?;
    let mut address = 0_u128;
    let mut length = 0;
    for label in labels.rsplit('.') {
        let number = u128::from_str_radix(label, base).ok()?;
        // Accept only canonical numbers: reject forms such as `07` and `+7`.
        let usual = label == "0"
            || label.starts_with(|first: char| first.is_ascii_alphanumeric() && first != '0');
        length += bits;
        if length > all || number >> bits != 0 || !usual {
            return None;
        }
        address = address << bits | number;
    }
    let address = address << (all - length);
    let prefix = u8::try_from(length).ok()?;
    match u32::try_from(address) {
        Ok(four) if all == V4.2 => IpNet::new(Ipv4Addr::from(four).into(), prefix).ok(),
        _ => IpNet::new(Ipv6Addr::from(address).into(), prefix).ok(),
    }
}

/// Returns the reverse zone that contains `name`. The zone is the network prefix of `range`,
/// rounded up to whole labels.
pub(super) fn zone(name: &str, range: IpNet) -> &str {
    let bits = if range.addr().is_ipv4() { V4.0 } else { V6.0 };
    let labels = usize::from(range.prefix_len()).div_ceil(bits) + 2; // `in-addr.arpa` adds two labels.
    let dots: Vec<usize> = name.rmatch_indices('.').map(|(at, _)| at).collect();
    dots.get(labels.saturating_sub(1))
        .map_or(name, |dot| &name[dot + 1..])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> Option<IpNet> {
        Some(text.parse().unwrap())
    }

    #[test]
    fn a_name_stands_for_an_address_or_for_a_network() {
        assert_eq!(network("7.0.32.10.in-addr.arpa"), net("10.32.0.7/32"));
        assert_eq!(network("32.10.in-addr.arpa"), net("10.32.0.0/16"));
        let zeros = "0.".repeat(15);
        let six = format!("1.0.0.0.0.2.a.0.{zeros}0.2.3.0.0.0.0.d.f.ip6.arpa");
        assert_eq!(network(&six), net("fd00:32:0:0:0:0:a20:1/128"));
        assert_eq!(network("0.0.d.f.ip6.arpa"), net("fd00::/16"));
        for other in [
            "in-addr.arpa",
            "1.2.3.4.5.in-addr.arpa",
            "256.in-addr.arpa",
            "07.in-addr.arpa",
            "+7.in-addr.arpa",
            "x.in-addr.arpa",
            "..in-addr.arpa",
            "10.ip6.arpa",
            "web.weft.internal",
        ] {
            assert_eq!(network(other), None, "{other}");
        }
    }

    #[test]
    fn a_zone_lies_within_the_range() {
        let range = "10.32.0.0/12".parse().unwrap();
        assert_eq!(zone("7.0.33.10.in-addr.arpa", range), "33.10.in-addr.arpa");
        assert_eq!(zone("33.10.in-addr.arpa", range), "33.10.in-addr.arpa");
        assert_eq!(
            zone("7.0.32.10.in-addr.arpa", "10.32.0.0/24".parse().unwrap()),
            "0.32.10.in-addr.arpa"
        );
    }
}
