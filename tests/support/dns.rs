//! A DNS client for containers, and a fake upstream resolver for hosts.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::{Fabric, Host, Netns};

/// The DNS server that containers use.
pub const NAME_SERVER: SocketAddrV4 = SocketAddrV4::new(weft_api::DNS_ADDRESS, 53);
const TIMEOUT: Duration = Duration::from_secs(10);

/// The response code of an answer (RFC 1035).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Code(u8);

impl Code {
    /// NOERROR.
    pub const FOUND: Self = Self(0);
    /// REFUSED.
    pub const REFUSED: Self = Self(5);

    fn of(header: [u8; 4]) -> Self {
        Self(header[3] & 0xf)
    }
}

/// Builds an A query for a name.
pub fn query(name: &str) -> Vec<u8> {
    let mut message = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        message.push(u8::try_from(label.len()).unwrap_or(u8::MAX));
        message.extend(label.bytes());
    }
    message.extend([0, 0, 1, 0, 1]);
    message
}

/// Sends one query over UDP.
///
/// # Errors
/// When no answer comes.
pub fn ask(from: &Netns, name: &str) -> Result<Code> {
    Ok(Code::of(
        *exchange(from, NAME_SERVER, name)?
            .first_chunk()
            .context("the answer has no header")?,
    ))
}

/// Sends one query over UDP, and returns the address if the answer has exactly one record.
///
/// # Errors
/// When no answer comes.
pub fn resolve(from: &Netns, name: &str) -> Result<Option<Ipv4Addr>> {
    let answer = exchange(from, NAME_SERVER, name)?;
    // The numbers of answer, authority and additional records.
    let has_one_record = answer.get(6..12) == Some(&[0, 1, 0, 0, 0, 0]);
    Ok(answer
        .last_chunk::<4>()
        .filter(|_| has_one_record)
        .map(|octets| Ipv4Addr::from(*octets)))
}

/// Sends one query to Docker's resolver in a container, and returns the addresses in the answer.
///
/// # Errors
/// When no answer comes.
pub fn ask_docker(from: &Netns, name: &str) -> Result<Vec<Ipv4Addr>> {
    let docker = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 53);
    addresses_from(from, docker, name)
}

/// Sends one query to the router, and returns the addresses in the answer.
///
/// # Errors
/// When no answer comes.
pub fn addresses(from: &Netns, name: &str) -> Result<Vec<Ipv4Addr>> {
    addresses_from(from, NAME_SERVER, name)
}

fn addresses_from(from: &Netns, server: SocketAddrV4, name: &str) -> Result<Vec<Ipv4Addr>> {
    let answer = exchange(from, server, name)?;
    let records = answer
        .get(query(name).len()..)
        .context("the answer has no question")?;
    // The type A, the class IN, a TTL, and four bytes of data.
    let address = |bytes: &[u8]| match *bytes {
        [0, 1, 0, 1, _, _, _, _, 0, 4, a, b, c, d] => Some(Ipv4Addr::new(a, b, c, d)),
        _ => None,
    };
    Ok(records.windows(14).filter_map(address).collect())
}

fn exchange(from: &Netns, server: SocketAddrV4, name: &str) -> Result<Vec<u8>> {
    let socket = from.run(|| Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send_to(&query(name), server)?;
    let mut answer = [0; 512];
    let length = socket
        .recv(&mut answer)
        .with_context(|| format!("no answer about {name}"))?;
    Ok(answer[..length].to_vec())
}

/// Connects to the DNS server.
///
/// # Errors
/// When it does not accept.
pub fn connect(from: &Netns) -> Result<TcpStream> {
    from.run(|| {
        Ok(TcpStream::connect_timeout(
            &SocketAddr::V4(NAME_SERVER),
            TIMEOUT,
        )?)
    })
}

/// Sends one query over TCP.
///
/// # Errors
/// When no answer comes.
pub fn ask_by_tcp(from: &Netns, name: &str) -> Result<Code> {
    let (mut stream, query) = (connect(from)?, query(name));
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(&[&u16::try_from(query.len())?.to_be_bytes(), &query[..]].concat())?;
    let mut start = [0; 6];
    stream
        .read_exact(&mut start)
        .with_context(|| format!("no answer about {name}"))?;
    let [_, _, header @ ..] = start;
    Ok(Code::of(header))
}

/// Gives later routers of a host their own `/etc/resolv.conf`, which names 127.0.0.1. Returns the
/// file.
///
/// # Errors
/// When it cannot be written.
pub fn use_local_resolver(fabric: &Fabric, host: &mut Host) -> Result<PathBuf> {
    let settings = fabric.home().join(format!("{}-resolv.conf", host.name()));
    std::fs::write(&settings, "nameserver 127.0.0.1\n")?;
    let mount = format!(
        "mount --bind {} /etc/resolv.conf && exec \"$@\"",
        settings.display()
    );
    host.set_under(&["unshare", "--mount", "sh", "-c", &mount, "sh"]);
    Ok(settings)
}

/// A resolver that gives one address for every name, and no answer for names with `silent` in them.
#[derive(Debug)]
pub struct Resolver {
    heard: Arc<Mutex<String>>,
}

impl Resolver {
    /// Starts the resolver on the host's address `at`. It answers every query with `knows`.
    ///
    /// # Errors
    /// When the port is taken.
    pub fn start(host: &Host, at: Ipv4Addr, knows: Ipv4Addr) -> Result<Self> {
        let socket = host.netns().run(|| Ok(UdpSocket::bind((at, 53))?))?;
        let heard = Arc::<Mutex<String>>::default();
        let resolver = Self {
            heard: Arc::clone(&heard),
        };
        std::thread::spawn(move || {
            let mut query = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut query) {
                let text = String::from_utf8_lossy(&query[..length]);
                heard
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .push_str(&text);
                if text.contains("silent") {
                    continue;
                }
                let name = query[12..length]
                    .iter()
                    .position(|byte| *byte == 0)
                    .unwrap_or_default();
                let mut answer = query[..(12 + name + 5).min(length)].to_vec();
                // A response with recursion available and one record: a pointer to the name at byte
                // 12, type A, TTL 60 s.
                answer[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0]);
                answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4]);
                answer.extend(knows.octets());
                let _ = socket.send_to(&answer, from);
            }
        });
        Ok(resolver)
    }

    /// Returns how many queries contained this label.
    pub fn heard(&self, label: &str) -> usize {
        self.heard
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .matches(label)
            .count()
    }
}
