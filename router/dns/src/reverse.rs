//! Reverse DNS names: `7.0.32.10.in-addr.arpa` for 10.32.0.7, and `ip6.arpa` with one label per hex
//! digit.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// How the reverse names of one address family are written.
#[derive(PartialEq, Eq)]
struct Family {
    label_bits: usize,
    radix: u32,
    address_bits: usize,
}

const V4: Family = Family {
    label_bits: 8,
    radix: 10,
    address_bits: 32,
};
const V6: Family = Family {
    label_bits: 4,
    radix: 16,
    address_bits: 128,
};

impl Family {
    fn parse_label(&self, label: &str) -> Option<u128> {
        // Accept only canonical numbers. `from_str_radix` would also take `07` and `+7`.
        if label != "0" && label.starts_with(['0', '+']) {
            return None;
        }
        let number = u128::from_str_radix(label, self.radix).ok()?;
        (number >> self.label_bits == 0).then_some(number)
    }
}

/// Parses a lowercase reverse name into an address, or into a network if the name has fewer labels.
pub(super) fn network(name: &str) -> Option<IpNet> {
    let (labels, family) = match name.strip_suffix(".in-addr.arpa") {
        Some(labels) => (labels, V4),
        None => (name.strip_suffix(".ip6.arpa")?, V6),
    };

    let mut bits = 0_u128;
    let mut length = 0;
    for label in labels.rsplit('.') {
        length += family.label_bits;
        if length > family.address_bits {
            return None;
        }
        bits = bits << family.label_bits | family.parse_label(label)?;
    }
    bits <<= family.address_bits - length;

    let address = if family == V4 {
        Ipv4Addr::from(u32::try_from(bits).ok()?).into()
    } else {
        Ipv6Addr::from(bits).into()
    };
    IpNet::new(address, u8::try_from(length).ok()?).ok()
}

/// Returns the reverse zone that contains `name`. The zone is the network prefix of `range`,
/// rounded up to whole labels.
pub(super) fn zone(name: &str, range: IpNet) -> &str {
    let family = if range.addr().is_ipv4() { V4 } else { V6 };
    // `in-addr.arpa` and `ip6.arpa` add two labels.
    let labels = usize::from(range.prefix_len()).div_ceil(family.label_bits) + 2;
    match name.rmatch_indices('.').nth(labels - 1) {
        Some((dot, _)) => &name[dot + 1..],
        None => name,
    }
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
