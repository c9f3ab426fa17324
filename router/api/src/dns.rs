//! What `weft-docker` asks on the router's DNS socket, for each query of a container.
//!
//! The socket is a stream. A [`DnsQuestion`] is answered at once by a [`DnsVerdict`], and each is
//! preceded by its length in four bytes, in network byte order.
//!
//! ```text
//! question   flags 1 | count 1 | count × IPv4 address 4 | the DNS query
//! verdict    kind 1 | the DNS response, or names with spaces between them, if any
//! ```
//!
//! After [`DnsQuestion::NAMES`], a connection carries only [`DnsVerdict::Names`].

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use crate::client::socket_beside;

/// The length of the longest question or verdict, in bytes.
pub const DNS_FRAME_LIMIT: u32 = 1 << 17;

const BY_TCP: u8 = 1;
const MAY_WAIT: u8 = 2;

/// Derives the DNS socket's path from the API socket's path: `weft.sock` becomes `weft-dns.sock`.
pub fn dns_socket(socket: &Path) -> PathBuf {
    socket_beside(socket, "-dns")
}

/// A container's DNS query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsQuestion<'a> {
    /// The container's addresses on its Weft networks. At most 255 are sent.
    pub addresses: Vec<Ipv4Addr>,
    /// Whether the query has arrived over TCP, so that the response may be long.
    pub by_tcp: bool,
    /// Whether the verdict may be [`DnsVerdict::NotYet`].
    pub may_wait: bool,
    /// The query in wire format.
    pub query: &'a [u8],
}

impl<'a> DnsQuestion<'a> {
    /// Asks for all names that Weft has or has lately had, and from then on for each new one.
    pub const NAMES: Self = Self {
        addresses: Vec::new(),
        by_tcp: false,
        may_wait: false,
        query: &[],
    };

    /// Returns the question with its length.
    pub fn encode(&self) -> Vec<u8> {
        let flags = (u8::from(self.by_tcp) * BY_TCP) | (u8::from(self.may_wait) * MAY_WAIT);
        let count = u8::try_from(self.addresses.len()).unwrap_or(u8::MAX);
        let addresses = self.addresses.iter().take(count.into());
        let addresses = Vec::from_iter(addresses.flat_map(Ipv4Addr::octets));
        frame(&[&[flags, count], &addresses, self.query])
    }

    /// Reads a question without its length.
    pub fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (&[flags, count], rest) = bytes.split_first_chunk()?;
        let (addresses, query) = rest.split_at_checked(usize::from(count) * 4)?;
        let (addresses, _) = addresses.as_chunks::<4>();
        Some(Self {
            addresses: addresses.iter().copied().map(Ipv4Addr::from).collect(),
            by_tcp: flags & BY_TCP != 0,
            may_wait: flags & MAY_WAIT != 0,
            query,
        })
    }
}

/// What the router says of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DnsVerdict {
    /// The name is Weft's, and this is the response.
    Answer(Vec<u8>),
    /// The name is not Weft's, and the container may ask all resolvers of the host.
    Foreign,
    /// The name is not Weft's, and a policy or an internal network keeps the container from at
    /// least one resolver of the host.
    Restricted,
    /// The container's namespace is not known yet. Ask again.
    NotYet,
    /// Some names of containers and machines, also wildcards.
    Names(Vec<String>),
}

impl DnsVerdict {
    /// Returns the verdict with its length.
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Answer(response) => frame(&[&[0], response]),
            Self::Foreign => frame(&[&[1]]),
            Self::Restricted => frame(&[&[2]]),
            Self::NotYet => frame(&[&[3]]),
            Self::Names(names) => frame(&[&[4], names.join(" ").as_bytes()]),
        }
    }

    /// Reads a verdict without its length. One of a later version passes nothing on.
    pub fn decode(bytes: &[u8]) -> Self {
        match bytes {
            [0, response @ ..] => Self::Answer(response.to_vec()),
            [1] => Self::Foreign,
            [3] => Self::NotYet,
            [4, names @ ..] => {
                let names = String::from_utf8_lossy(names);
                Self::Names(names.split_whitespace().map(str::to_owned).collect())
            }
            _ => Self::Restricted,
        }
    }
}

fn frame(parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes(), &*body].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_stay_as_other_versions_read_them() {
        let question = DnsQuestion {
            addresses: vec![Ipv4Addr::new(10, 32, 0, 7)],
            by_tcp: false,
            may_wait: true,
            query: b"q",
        };
        let bytes = [0, 0, 0, 7, 2, 1, 10, 32, 0, 7, b'q'];
        assert_eq!(question.encode(), bytes);
        assert_eq!(DnsQuestion::decode(&bytes[4..]), Some(question));
        assert_eq!(DnsQuestion::decode(&bytes[4..9]), None);

        for (verdict, bytes) in [
            (DnsVerdict::Answer(vec![9]), &[0, 0, 0, 2, 0, 9][..]),
            (DnsVerdict::Foreign, &[0, 0, 0, 1, 1]),
            (DnsVerdict::Restricted, &[0, 0, 0, 1, 2]),
            (DnsVerdict::NotYet, &[0, 0, 0, 1, 3]),
            (
                DnsVerdict::Names(vec!["a".into(), "b".into()]),
                b"\0\0\0\x04\x04a b",
            ),
        ] {
            assert_eq!(verdict.encode(), bytes);
            assert_eq!(DnsVerdict::decode(&bytes[4..]), verdict);
        }
    }
}
