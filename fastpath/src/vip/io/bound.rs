//! Finds the ports of this host on which other machines reach a program's socket.
//!
//! The router's own UDP sockets do not count. It knows the ports on which it listens, and the
//! others only send, or get replies, which no DNAT rule sees.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};

use weft_policy::DNS_ADDRESS;

use crate::nat::Protocol;
use crate::vip::Frontend;

/// The states of a listening TCP socket and of an unconnected UDP socket, as `/proc/net` has them.
const LISTENING: &str = "0A";
const UNCONNECTED: &str = "07";

/// Returns for each probe the lowest of its ports that a socket has, in either IP version. A probe
/// is left out if the sockets cannot be listed.
pub fn bound_ports(probes: &BTreeMap<u64, Frontend>) -> BTreeMap<u64, Option<u16>> {
    let mut listed = BTreeMap::new();
    let answer = |(number, frontend): (&u64, &Frontend)| {
        let bound = listed
            .entry(frontend.protocol)
            .or_insert_with(|| ports(frontend.protocol));
        let mut among = bound.as_ref().ok()?.range(frontend.first..=frontend.last);
        Some((*number, among.next().copied()))
    };
    probes.iter().filter_map(answer).collect()
}

fn ports(protocol: Protocol) -> io::Result<BTreeSet<u16>> {
    let files = match protocol {
        Protocol::Tcp => ["tcp", "tcp6"].as_slice(),
        Protocol::Udp => &["udp", "udp6"],
        Protocol::Sctp => &["sctp/eps"],
    };
    let own = match protocol {
        Protocol::Udp => own_sockets()?,
        Protocol::Tcp | Protocol::Sctp => BTreeSet::new(),
    };
    let mut ports = BTreeSet::new();
    for name in files {
        let file = match File::open(format!("/proc/thread-self/net/{name}")) {
            // The kernel lacks IPv6 or SCTP.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        for line in BufReader::new(file).lines().skip(1) {
            let line = line?;
            match (protocol, Vec::from_iter(line.split_whitespace()).as_slice()) {
                (Protocol::Udp, [_, _, _, _, _, _, _, _, _, inode, ..]) if own.contains(*inode) => {
                }
                (Protocol::Tcp, [_, local, _, LISTENING, ..])
                | (Protocol::Udp, [_, local, _, UNCONNECTED, ..]) => {
                    ports.extend(address(local).filter(is_reachable).map(|at| at.port()));
                }
                // The listeners come first, and a busy host has very many connections.
                (Protocol::Tcp, _) => break,
                (Protocol::Sctp, [_, _, _, _, _, port, ..]) => ports.extend(port.parse::<u16>()),
                (Protocol::Udp | Protocol::Sctp, _) => {}
            }
        }
    }
    Ok(ports)
}

/// Returns the inode numbers of this process's sockets.
fn own_sockets() -> io::Result<BTreeSet<String>> {
    let inode = |entry: fs::DirEntry| {
        let target = fs::read_link(entry.path()).ok()?;
        let number = target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']');
        number.map(str::to_owned)
    };
    Ok(fs::read_dir("/proc/self/fd")?
        .flatten()
        .filter_map(inode)
        .collect())
}

/// Parses `ADDRESS:PORT` in hexadecimal. The kernel prints each four bytes of the address as a
/// native integer.
fn address(text: &str) -> Option<SocketAddr> {
    let (digits, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..digits.len()).step_by(8) {
        let word = u32::from_str_radix(digits.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(bytes) {
        Ok(four) => IpAddr::from(four),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    let port = u16::from_str_radix(port, 16).ok()?;
    Some(SocketAddr::new(address, port))
}

fn is_reachable(address: &SocketAddr) -> bool {
    !address.ip().is_loopback() && address.ip() != DNS_ADDRESS
}
