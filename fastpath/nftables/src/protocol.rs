//! IP protocol numbers.

/// `IPPROTO_ICMP`.
pub const ICMP: u8 = 1;
/// `IPPROTO_IGMP`.
pub const IGMP: u8 = 2;
/// `IPPROTO_TCP`.
pub const TCP: u8 = 6;
/// `IPPROTO_UDP`.
pub const UDP: u8 = 17;
/// `IPPROTO_ICMPV6`.
pub const ICMPV6: u8 = 58;
