//! Parses and rewrites headers. The eBPF programs include this file, so it uses only `core`.
//!
//! Headers are held as 32-bit words in network byte order. Two bytes of padding precede the
//! Ethernet header, which aligns the IP header:
//!
//! ```text
//! word   0  1  2  3 | 4  5  6  7  8 | 9 … 13             IPv4, then TCP or UDP
//!        Ethernet   | 4 … 13             | 14 … 18       IPv6, then TCP or UDP
//! ```

/// The padding before the Ethernet header, in bytes.
pub const PADDING: usize = 2;
/// The length of an Ethernet header.
pub const ETHERNET: u32 = 14;
/// The length of the headers that VXLAN over IPv4 puts before a frame.
pub const OUTER: u32 = 50;
/// The most bytes of a frame that are parsed: Ethernet, IPv6, and TCP without options.
pub const HEADERS: u32 = 74;
/// The protocol number of TCP.
pub const TCP: u32 = 6;
/// The protocol number of UDP.
pub const UDP: u32 = 17;

const IPV4: u32 = 0x0800;
const IPV6: u32 = 0x86dd;
/// In the first word of a frame, the bit of a multicast destination.
const GROUP_BIT: u32 = 0x0100;
const DONT_FRAGMENT: u32 = 0x4000;
/// The bits of a traffic class that signal congestion.
const ECN: u32 = 3;
/// The first word of a VXLAN header (RFC 7348).
const VXLAN_FLAGS: u32 = 0x0800_0000;
/// TCP's flags, in the word that they share with the window.
const FIN_SYN_RST: u32 = 0x07 << 16;
const RST: u32 = 0x04 << 16;
const ACK: u32 = 0x10 << 16;
const URG: u32 = 0x20 << 16;

/// The first [`HEADERS`] bytes of a frame, behind [`PADDING`].
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Frame(pub [u32; 19]);

/// The addresses of a packet, which are all that the path may rewrite.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Ends {
    /// The Ethernet header, behind [`PADDING`].
    pub ethernet: [u32; 4],
    /// The source and the destination. IPv4 uses two words, and the others are zero.
    pub addresses: [u32; 8],
    /// The source and the destination port.
    pub ports: u32,
    /// [`TCP`] or [`UDP`], in host byte order.
    pub protocol: u32,
}

/// The Ethernet, IPv4, UDP and VXLAN headers of a tunnelled frame, behind [`PADDING`].
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Outer(pub [u32; 13]);

/// All that the path has judged of a packet, and that the others of its flow have too.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Key {
    /// The index of the interface on which it has arrived.
    pub interface: u32,
    /// The traffic class with ECN, the flow label or the DF bit, and the TTL.
    pub class: [u32; 2],
    /// Its addresses.
    pub ends: Ends,
}

/// A parsed TCP or UDP packet.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Packet {
    /// What it shares with its flow.
    pub key: Key,
    /// What it does not share: its length, IP identification, sequence numbers, flags and window.
    pub own: [u32; 5],
    /// Its length on the wire.
    pub size: Size,
}

/// The length of an IP packet, or the greatest ones of several. The kernel does not check both
/// kinds against the same MTUs, so one says nothing about the other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Size {
    /// The length of a packet without segmentation offload.
    pub whole: u32,
    /// The length of each segment of a packet with it.
    pub segment: u32,
}

/// What a packet means for its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It continues it.
    Data,
    /// It has SYN, FIN or RST.
    Boundary,
}

impl Packet {
    /// Parses a frame of `length` bytes. `gso_size` is 0 without segmentation offload. Returns
    /// `None` for all but well-formed unicast TCP and UDP without IP options, and for fragments.
    #[inline(always)]
    pub fn parse(&mut self, frame: &Frame, length: u32, gso_size: u32) -> Option<Kind> {
        let words = &frame.0;
        let word = |at: usize| u32::from_be(words[at]);
        if length < ETHERNET || word(0) & GROUP_BIT != 0 {
            return None;
        }
        let length = length - ETHERNET;
        let ends = &mut self.key.ends;
        copy(&mut ends.ethernet, words, 0);
        self.own[0] = length;

        match word(3) & 0xffff {
            IPV4 if is_plain_ipv4(words, length) => {
                ends.addresses = [words[7], words[8], 0, 0, 0, 0, 0, 0];
                ends.protocol = word(6) >> 16 & 0xff;
                self.key.class = [word(4) >> 16, word(5) << 16 | word(6) >> 16];
                self.own[1] = words[5];
                self.parse_transport::<9>(frame, gso_size)
            }
            IPV6 if word(4) >> 28 == 6 && (word(5) >> 16) + 40 == length => {
                copy(&mut ends.addresses, words, 6);
                ends.protocol = word(5) >> 8 & 0xff;
                self.key.class = [word(4), word(5) & 0xffff];
                self.own[1] = 0;
                self.parse_transport::<14>(frame, gso_size)
            }
            _ => None,
        }
    }

    /// Parses the TCP or UDP header, which begins at the word `AT`.
    #[inline(always)]
    fn parse_transport<const AT: u8>(&mut self, frame: &Frame, gso_size: u32) -> Option<Kind> {
        let word = |at: u8| u32::from_be(frame.0[usize::from(AT + at)]);
        let ip_header = (u32::from(AT) - 4) * 4;
        let length = self.own[0];
        self.key.ends.ports = word(0).to_be();

        let mut kind = Kind::Data;
        let headers = match self.key.ends.protocol {
            TCP if word(3) >> 28 >= 5 => {
                if word(3) & FIN_SYN_RST != 0 {
                    kind = Kind::Boundary;
                } else if word(3) & (ACK | URG) != ACK {
                    return None;
                }
                [self.own[2], self.own[3], self.own[4]] = [word(1), word(2), word(3)];
                ip_header + (word(3) >> 28) * 4
            }
            UDP if gso_size != 0 || ip_header + (word(1) >> 16) == length => {
                [self.own[2], self.own[3], self.own[4]] = [0; 3];
                ip_header + 8
            }
            _ => return None,
        };
        self.size.whole = if gso_size == 0 { length } else { 0 };
        self.size.segment = if gso_size == 0 { 0 } else { headers + gso_size };
        (headers <= length).then_some(kind)
    }

    /// Returns the length of its frame.
    #[inline(always)]
    pub fn frame_length(&self) -> u32 {
        ETHERNET + self.own[0]
    }

    /// Returns its DSCP and ECN bits.
    #[inline(always)]
    pub fn traffic_class(&self) -> u32 {
        let shift = if self.key.ends.is_ipv6() { 20 } else { 0 };
        self.key.class[0] >> shift & 0xff
    }

    /// Whether it has TCP's flag RST.
    #[inline(always)]
    pub fn is_reset(&self) -> bool {
        self.own[4] & RST != 0
    }

    /// Whether the two differ at most in their addresses and ports.
    #[inline(always)]
    pub fn is_like(&self, other: &Self) -> bool {
        same(&self.own, &other.own)
            && same(&self.key.class, &other.key.class)
            && self.size == other.size
            && self.key.ends.is_ipv6() == other.key.ends.is_ipv6()
    }
}

impl Key {
    /// Whether the two belong to one flow.
    #[inline(always)]
    pub fn is(&self, other: &Self) -> bool {
        self.interface == other.interface
            && same(&self.class, &other.class)
            && self.ends.is(&other.ends)
    }
}

impl Ends {
    /// Whether the two are equal.
    #[inline(always)]
    pub fn is(&self, other: &Self) -> bool {
        same(&self.ethernet, &other.ethernet) && !self.is_translated_to(other)
    }

    /// Whether more than the MAC addresses differ.
    #[inline(always)]
    pub fn is_translated_to(&self, other: &Self) -> bool {
        self.ports != other.ports
            || self.protocol != other.protocol
            || !same(&self.addresses, &other.addresses)
    }

    /// Whether the two have the same Ethernet header.
    #[inline(always)]
    pub fn has_ethernet_of(&self, other: &Self) -> bool {
        same(&self.ethernet, &other.ethernet)
    }

    /// Swaps each source with its destination.
    #[inline(always)]
    pub fn reverse(&mut self) {
        let word = |at: usize| u32::from_be(self.ethernet[at]);
        self.ethernet = [
            (word(2) >> 16).to_be(),
            (word(2) << 16 | word(3) >> 16).to_be(),
            (word(0) << 16 | word(1) >> 16).to_be(),
            (word(1) << 16 | word(3) & 0xffff).to_be(),
        ];
        if self.is_ipv6() {
            for at in 0..4 {
                self.addresses.swap(at, at + 4);
            }
        } else {
            self.addresses.swap(0, 1);
        }
        self.ports = self.ports.rotate_left(16);
    }

    /// Whether the addresses are those of IPv6.
    #[inline(always)]
    pub fn is_ipv6(&self) -> bool {
        u32::from_be(self.ethernet[3]) & 0xffff == IPV6
    }

    /// Returns what the IP addresses of `other` add to a checksum, in place of these (RFC 1624).
    #[inline(always)]
    pub fn checksum_change(&self, other: &Self) -> u32 {
        let mut sum = 0;
        for at in 0..self.addresses.len() {
            sum += u64::from(!self.addresses[at]) + u64::from(other.addresses[at]);
        }
        fold(sum)
    }
}

impl Outer {
    /// Checks that these are the headers of VXLAN without a UDP checksum, in a frame of `length`
    /// bytes. Then clears the fields that differ within a flow.
    #[inline(always)]
    pub fn generalise(&mut self, length: u32) -> bool {
        let words = &mut self.0;
        let word = |at: usize| u32::from_be(words[at]);
        let is_vxlan = word(11) == VXLAN_FLAGS
            && length > OUTER
            && word(3) & 0xffff == IPV4
            && word(6) >> 16 & 0xff == UDP
            && word(5) & DONT_FRAGMENT != 0
            && word(10) == (length - ETHERNET - 20) << 16
            && is_plain_ipv4(words, length - ETHERNET);
        words[4] &= 0xffff_0000_u32.to_be();
        words[5] &= 0x0000_ffff_u32.to_be();
        words[6] &= 0xffff_0000_u32.to_be();
        words[10] = 0;
        is_vxlan
    }

    /// Fills the cleared fields in, for an inner frame of `length` bytes that [`Self::fits`].
    #[inline(always)]
    pub fn complete(&mut self, length: u32, identification: u32) {
        let words = &mut self.0;
        words[4] |= (length + OUTER - ETHERNET).to_be();
        words[5] |= (identification << 16).to_be();
        words[6] |= (!ipv4_sum(words) & 0xffff).to_be();
        words[10] = ((length + 16) << 16).to_be();
    }

    /// Returns the UDP destination port.
    #[inline(always)]
    pub fn port(&self) -> u32 {
        u32::from_be(self.0[9]) & 0xffff
    }

    /// Whether decapsulation leaves the ECN bits of the inner packet as they are (RFC 6040).
    #[inline(always)]
    pub fn keeps_ecn(&self, inner: &Packet) -> bool {
        let outer = u32::from_be(self.0[4]) >> 16 & ECN;
        outer == 0 || outer == inner.traffic_class() & ECN
    }

    /// Whether the length field of the outer packet can describe an inner frame of this length.
    #[inline(always)]
    pub fn fits(length: u32) -> bool {
        length <= 0xffff + ETHERNET - OUTER
    }

    /// Whether the two are equal.
    #[inline(always)]
    pub fn is(&self, other: &Self) -> bool {
        same(&self.0, &other.0)
    }
}

impl Size {
    /// Whether a packet of this size passes where those of `other` have passed.
    #[inline(always)]
    pub fn is_within(self, other: Self) -> bool {
        self.whole <= other.whole && self.segment <= other.segment
    }

    /// Grows, so that `other` is within it.
    #[inline(always)]
    pub fn include(&mut self, other: Self) {
        self.whole = self.whole.max(other.whole);
        self.segment = self.segment.max(other.segment);
    }
}

/// Whether a frame has an intact IPv4 header without options, of a whole packet of this length.
#[inline(always)]
fn is_plain_ipv4<const N: usize>(words: &[u32; N], length: u32) -> bool {
    let first = u32::from_be(words[4]);
    first >> 24 == 0x45
        && first & 0xffff == length
        && u32::from_be(words[5]) & 0xffff & !DONT_FRAGMENT == 0
        && ipv4_sum(words) == 0xffff
}

/// Returns the one's complement sum of a frame's IPv4 header.
#[inline(always)]
fn ipv4_sum<const N: usize>(words: &[u32; N]) -> u32 {
    let word = |at: usize| u64::from(u32::from_be(words[at]));
    fold(word(4) + word(5) + word(6) + word(7) + word(8))
}

/// Folds a sum of a few words into 16 bits.
#[inline(always)]
fn fold(sum: u64) -> u32 {
    let once = |sum: u64| (sum & 0xffff) + (sum >> 16);
    (once(once(once(once(sum)))) & 0xffff) as u32
}

/// Compares by words. `==` would call `memcmp`, which the programs lack.
#[inline(always)]
pub(crate) fn same<const N: usize>(one: &[u32; N], other: &[u32; N]) -> bool {
    let pairs = one.iter().zip(other);
    pairs.fold(0, |bits, (one, other)| bits | one ^ other) == 0
}

/// Assigns a large value. `=` would call `memmove`, which the programs lack.
#[inline(always)]
pub fn assign<T: Copy>(to: &mut T, from: &T) {
    core::slice::from_mut(to).copy_from_slice(core::slice::from_ref(from));
}

#[inline(always)]
fn copy<const N: usize>(to: &mut [u32; N], words: &[u32; 19], from: usize) {
    to.copy_from_slice(&words[from..from + N]);
}

#[cfg(test)]
#[path = "packet/tests.rs"]
mod tests;
