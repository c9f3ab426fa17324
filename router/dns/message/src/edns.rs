//! EDNS options are for one hop (RFC 6891, section 6.1.1).
//!
//! A client that has seen a resolver's cookie, as c-ares has after one outside lookup, discards
//! each later response without one as forged. Weft's own responses have none.

use std::borrow::Cow;

use domain::base::{Message, Rtype};

/// The options that their RFCs have a forwarder pass on: the DNSSEC algorithms that a client
/// understands (RFC 6975), its subnet (RFC 7871), and extended errors (RFC 8914).
const END_TO_END: [u16; 5] = [5, 6, 7, 8, 15];

/// Returns a query or a response without the options of the hop over which it came. A message that
/// is malformed stays as it is, and so does one with a signature, which covers the options.
pub fn for_next_hop(message: &[u8]) -> Cow<'_, [u8]> {
    without_options(message).map_or(Cow::Borrowed(message), Cow::Owned)
}

fn without_options(message: &[u8]) -> Option<Vec<u8>> {
    let parsed = Message::from_octets(message).ok()?;
    let mut section = parsed.additional().ok()?;
    let mut last = None;
    while let Some(record) = section.next() {
        let record = record.ok()?;
        last = Some((record.rtype(), record.rdlen(), section.pos()));
    }
    // A signature is the last record. Removing bytes before any other would break its compression.
    let (_, length, end) = last.filter(|(kind, length, _)| *kind == Rtype::OPT && *length > 0)?;
    let (before, mut options) = message.get(..end)?.split_at(end - usize::from(length));

    let mut kept = Vec::new();
    while let Some(&[code_high, code_low, high, low]) = options.first_chunk() {
        let size = 4 + usize::from(u16::from_be_bytes([high, low]));
        let (option, rest) = options.split_at_checked(size)?;
        if END_TO_END.contains(&u16::from_be_bytes([code_high, code_low])) {
            kept.extend(option);
        }
        options = rest;
    }
    let (before, _) = before.split_last_chunk::<2>()?;
    let length = u16::try_from(kept.len()).ok()?.to_be_bytes();
    Some([before, &length, &kept].concat())
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const QUESTION: &[u8] = b"\x02db\x04shop\0\0\x01\0\x01";

    fn message<'a>(options: impl Iterator<Item = &'a (u16, Vec<u8>)>, after: &[u8]) -> Vec<u8> {
        let length = |bytes: &[u8]| u16::try_from(bytes.len()).unwrap().to_be_bytes();
        let options = options
            .flat_map(|(code, data)| [&code.to_be_bytes()[..], &length(data), data].concat());
        let options = Vec::from_iter(options);
        let count = 1 + u8::from(!after.is_empty());
        let header = [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, count];
        let opt = b"\0\0\x29\x04\xd0\0\0\x80\0";
        [&header, QUESTION, opt, &length(&options), &options, after].concat()
    }

    proptest! {
        #[test]
        fn only_the_end_to_end_options_travel_unless_the_message_is_signed(
            options in vec((0..20_u16, vec(any::<u8>(), 0..30)), 0..5),
        ) {
            let kept = options.iter().filter(|(code, _)| matches!(code, 5..=8 | 15));
            let whole = message(options.iter(), b"");
            prop_assert_eq!(for_next_hop(&whole), message(kept, b""));
            let signed = message(options.iter(), b"\0\0\xfa\0\xff\0\0\0\0\0\x01x");
            prop_assert_eq!(for_next_hop(&signed), &signed[..]);
        }

        #[test]
        fn a_damaged_message_does_not_grow(at in 0..50_usize, byte: u8, length in 0..60_usize) {
            let mut damaged = message([(10, vec![1; 8]), (8, vec![2; 4])].iter(), b"");
            damaged[at] = byte;
            damaged.truncate(length);
            prop_assert!(for_next_hop(&damaged).len() <= damaged.len());
        }
    }
}
