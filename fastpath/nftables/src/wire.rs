//! Framing of nfnetlink messages and attributes.
//!
//! ```text
//! length 4 | type 2 | flags 2 | sequence 4 | port 4      struct nlmsghdr
//! family 1 | version 1 | resource 2                      struct nfgenmsg
//! { length 2 | type 2 | value, padded to 4 } ...         attributes
//! ```
//!
//! The resource and the integers in attribute values are in network byte order. All other fields
//! are in host byte order.

/// The sizes of `nlmsghdr`, `nfgenmsg` and `nlattr`, in bytes.
const HEADER: usize = 16;
const FAMILY: usize = 4;
const ATTRIBUTE: usize = 4;
/// `NLA_TYPE_MASK`: clears the `NLA_F_NESTED` and `NLA_F_NET_BYTEORDER` flags from an attribute
/// type.
const TYPE: u16 = 0x3fff;

/// Messages to be sent.
#[derive(Default)]
pub(crate) struct Writer {
    bytes: Vec<u8>,
    /// The offset of the last message.
    last: usize,
}

/// The header fields of one message.
pub(crate) struct Head {
    pub(crate) kind: u16,
    pub(crate) flags: u16,
    pub(crate) family: u8,
    pub(crate) resource: u16,
}

impl Writer {
    /// Appends a message. Its sequence number is assigned later, by [`Self::renumber`].
    pub(crate) fn message(&mut self, head: &Head, fill: impl FnOnce(&mut Attributes<'_>)) {
        let start = self.bytes.len();
        self.last = start;
        self.bytes.extend([0; 4]);
        self.bytes.extend(head.kind.to_ne_bytes());
        self.bytes.extend(head.flags.to_ne_bytes());
        self.bytes.extend([0; 8]);
        self.bytes.extend([head.family, 0]);
        self.bytes.extend(head.resource.to_be_bytes());
        fill(&mut Attributes(&mut self.bytes));
        let length = u32::try_from(self.bytes.len() - start).expect("messages are far below 4 GiB");
        self.bytes[start..start + 4].copy_from_slice(&length.to_ne_bytes());
    }

    /// ORs `flags` into the header of the last message.
    pub(crate) fn flag_last(&mut self, flags: u16) {
        let Some(field) = self.bytes.get_mut(self.last + 6..self.last + 8) else {
            return;
        };
        for (byte, more) in field.iter_mut().zip(flags.to_ne_bytes()) {
            *byte |= more;
        }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Assigns sequence numbers starting at `first`, and returns the next unused one.
    pub(crate) fn renumber(&mut self, first: u32) -> u32 {
        let lengths: Vec<usize> = messages(&self.bytes)
            .map(|message| HEADER + message.payload.len())
            .collect();
        let mut at = 0;
        let mut sequence = first;
        for length in lengths {
            self.bytes[at + 8..at + 12].copy_from_slice(&sequence.to_ne_bytes());
            at += length;
            sequence = sequence.wrapping_add(1);
        }
        sequence
    }
}

/// The attributes of the message that is being written.
pub(crate) struct Attributes<'a>(&'a mut Vec<u8>);

impl Attributes<'_> {
    pub(crate) fn put(&mut self, kind: u16, value: &[u8]) {
        self.nest(kind, |inside| inside.0.extend(value));
    }

    /// Appends a NUL-terminated string.
    pub(crate) fn text(&mut self, kind: u16, value: &str) {
        self.nest(kind, |inside| {
            inside.0.extend(value.as_bytes());
            inside.0.push(0);
        });
    }

    pub(crate) fn number(&mut self, kind: u16, value: u32) {
        self.put(kind, &value.to_be_bytes());
    }

    pub(crate) fn nest(&mut self, kind: u16, fill: impl FnOnce(&mut Attributes<'_>)) {
        let start = self.0.len();
        self.0.extend([0; 2]);
        self.0.extend(kind.to_ne_bytes());
        fill(&mut Attributes(self.0));
        let length =
            u16::try_from(self.0.len() - start).expect("elements come in chunks far below 64 KiB");
        self.0[start..start + 2].copy_from_slice(&length.to_ne_bytes());
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }
}

/// A message that was received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Message<'a> {
    pub(crate) kind: u16,
    pub(crate) flags: u16,
    pub(crate) sequence: u32,
    /// The bytes after `nlmsghdr`.
    pub(crate) payload: &'a [u8],
}

impl<'a> Message<'a> {
    /// The bytes after `nfgenmsg`.
    pub(crate) fn attributes(&self) -> &'a [u8] {
        self.payload.get(FAMILY..).unwrap_or_default()
    }

    /// The status code of an `NLMSG_ERROR` or `NLMSG_DONE` message: 0 or a negative errno.
    pub(crate) fn status(&self) -> i32 {
        self.payload
            .first_chunk()
            .map_or(0, |bytes| i32::from_ne_bytes(*bytes))
    }
}

/// Reads the messages of one datagram, up to the first incomplete one.
pub(crate) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let length = usize::try_from(u32::from_ne_bytes(*bytes.first_chunk()?)).ok()?;
        let message = bytes
            .get(..length)
            .filter(|message| message.len() >= HEADER)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Message {
            kind: u16::from_ne_bytes(*message.get(4..)?.first_chunk()?),
            flags: u16::from_ne_bytes(*message.get(6..)?.first_chunk()?),
            sequence: u32::from_ne_bytes(*message.get(8..)?.first_chunk()?),
            payload: message.get(HEADER..)?,
        })
    })
}

/// Reads a list of attributes, up to the first incomplete one.
pub(crate) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(*bytes.first_chunk()?));
        let kind = u16::from_ne_bytes(*bytes.get(2..)?.first_chunk()?) & TYPE;
        let value = bytes.get(ATTRIBUTE..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, value))
    })
}

/// The first attribute of this type.
pub(crate) fn attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes)
        .find(|(kind, _)| *kind == wanted)
        .map(|(_, value)| value)
}

/// The first attribute of this type, as a big-endian `u32`.
pub(crate) fn number(bytes: &[u8], wanted: u16) -> Option<u32> {
    Some(u32::from_be_bytes(
        attribute(bytes, wanted)?.try_into().ok()?,
    ))
}

/// The first attribute of this type, as a big-endian `u64`.
pub(crate) fn long(bytes: &[u8], wanted: u16) -> Option<u64> {
    Some(u64::from_be_bytes(
        attribute(bytes, wanted)?.try_into().ok()?,
    ))
}

/// The first attribute of this type, as a string.
pub(crate) fn text(bytes: &[u8], wanted: u16) -> Option<String> {
    attribute(bytes, wanted).map(until_zero)
}

/// Decodes a string up to the first NUL.
pub(crate) fn until_zero(bytes: &[u8]) -> String {
    let end = bytes
        .iter()
        .position(|byte| *byte == 0)
        .unwrap_or(bytes.len());
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HEAD: Head = Head {
        kind: 0x0a06,
        flags: 5,
        family: 1,
        resource: 10,
    };

    #[test]
    fn what_is_written_is_read_back() {
        let mut writer = Writer::default();
        writer.message(&HEAD, |attributes| {
            attributes.text(1, "weft");
            attributes.nest(2, |inside| inside.number(3, 0xdead_beef));
        });
        writer.message(&HEAD, |_| {});
        let found: Vec<Message<'_>> = messages(writer.bytes()).collect();
        assert_eq!(found.len(), 2);
        assert_eq!((found[0].kind, found[0].flags), (0x0a06, 5));
        assert_eq!(found[0].payload[..4], [1, 0, 0, 10]);
        assert_eq!(text(found[0].attributes(), 1).as_deref(), Some("weft"));
        assert_eq!(
            number(attribute(found[0].attributes(), 2).unwrap(), 3),
            Some(0xdead_beef)
        );
        assert_eq!(found[1].attributes(), []);
        writer.flag_last(0x100);
        let flags: Vec<u16> = messages(writer.bytes())
            .map(|message| message.flags)
            .collect();
        assert_eq!(flags, [5, 0x105]);
        assert_eq!(writer.renumber(u32::MAX), 1);
        let numbers: Vec<u32> = messages(writer.bytes())
            .map(|message| message.sequence)
            .collect();
        assert_eq!(numbers, [u32::MAX, 0]);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_cause_no_panic_or_endless_loop(
            bytes in proptest::collection::vec(any::<u8>(), 0..200),
        ) {
            for message in messages(&bytes) {
                prop_assert!(attributes(message.attributes()).count() <= bytes.len() / ATTRIBUTE);
                let _ = message.status();
            }
            prop_assert!(messages(&bytes).count() <= bytes.len() / HEADER);
        }
    }
}
