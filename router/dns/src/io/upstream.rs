//! Forwards queries to the host's resolvers. Responses are not cached.
//!
//! `lookup.rs` decides which resolver to ask when. A resolver is "silent" from when a later one
//! answers ahead of it until it responds again.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::net::if_::if_nametoindex;
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;
use weft_dns_message::for_next_hop;
use weft_dns_message::io::{read, write};

use crate::Transport;
use crate::answer::{is_answer, is_conclusive, is_truncated, truncate};
use crate::lookup::{Lookup, Silent, Step};

const CONFIGURATION: &str = "/etc/resolv.conf";
/// The timeout for each resolver, which is the C library's default (`RES_TIMEOUT`).
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a truncated response is held back while its records are fetched over TCP.
const REFILL_TIMEOUT: Duration = Duration::from_secs(1);
/// How many answered queries may go on waiting for silent resolvers, to notice their recovery.
const MAX_LINGERING: usize = 16;

/// Returns the host's resolvers. `/etc/resolv.conf` is small and can change at any time, so it is
/// read for each query.
pub(super) fn resolvers() -> Vec<SocketAddr> {
    crate::resolvers::resolvers(&configuration(), |interface| if_nametoindex(interface).ok())
}

/// Returns the `resolv.conf` for a container of this host: Weft's server and domain, and the host's
/// search domains.
#[must_use]
pub fn container_resolv_conf() -> String {
    let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    crate::resolvers::for_container(&configuration(), hostname.trim())
}

/// An unreadable file counts as empty, which makes localhost the resolver.
fn configuration() -> String {
    String::from_utf8_lossy(&std::fs::read(CONFIGURATION).unwrap_or_default()).into_owned()
}

/// A resolver and its response, if any.
type Attempt = (SocketAddr, Option<Vec<u8>>);

/// Forwards queries, and remembers which resolvers are silent.
#[derive(Debug)]
pub(super) struct Forwarder {
    silent: Mutex<Silent>,
    lingering: Arc<Semaphore>,
}

impl Default for Forwarder {
    fn default() -> Self {
        Self {
            silent: Mutex::default(),
            lingering: Arc::new(Semaphore::new(MAX_LINGERING)),
        }
    }
}

impl Forwarder {
    /// Returns the first conclusive response, or else the last error response; `None` if no
    /// resolver responds.
    pub(super) async fn ask(
        self: &Arc<Self>,
        resolvers: &[SocketAddr],
        query: &[u8],
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let query = for_next_hop(query);
        let mut lookup = Lookup::new(resolvers);
        let mut attempts = JoinSet::new();
        loop {
            let step = lookup.poll_step(&self.silent());
            let wait = match step {
                Step::Ask(resolver, head_start) => {
                    attempts.spawn(Arc::clone(self).attempt(resolver, query.to_vec(), transport));
                    head_start
                }
                Step::Wait => ANSWER_TIMEOUT,
                Step::Done(response) => {
                    self.linger(attempts);
                    return response;
                }
            };
            if let Ok(finished) = timeout(wait, attempts.join_next()).await {
                let (resolver, response) = finished?.ok()?;
                lookup.handle_result(resolver, response, &mut self.silent());
            }
        }
    }

    async fn attempt(
        self: Arc<Self>,
        resolver: SocketAddr,
        query: Vec<u8>,
        transport: Transport,
    ) -> Attempt {
        let Ok(Ok(response)) = timeout(ANSWER_TIMEOUT, exchange(resolver, &query, transport)).await
        else {
            return (resolver, None);
        };
        // The resolver has recovered. `Lookup` cannot note that, because the attempt may have
        // outlived its lookup.
        self.silent().remove(&resolver);
        (resolver, Some(for_next_hop(&response).into_owned()))
    }

    /// Lets the remaining attempts of a finished lookup run on, or aborts them at
    /// [`MAX_LINGERING`].
    fn linger(&self, attempts: JoinSet<Attempt>) {
        if attempts.is_empty() {
            return;
        }
        if let Ok(permit) = Arc::clone(&self.lingering).try_acquire_owned() {
            tokio::spawn(async move {
                attempts.join_all().await;
                drop(permit);
            });
        }
    }

    fn silent(&self) -> MutexGuard<'_, Silent> {
        self.silent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Queries one resolver. Many resolvers leave a truncated response empty, which is useless to a
/// client that cannot retry over TCP. So the records are fetched over TCP, and as many as fit are
/// returned.
async fn exchange(resolver: SocketAddr, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
    if transport == Transport::Tcp {
        return query_tcp(resolver, query).await;
    }
    let response = query_udp(resolver, query).await?;
    if !is_truncated(&response) {
        return Ok(response);
    }
    match timeout(REFILL_TIMEOUT, query_tcp(resolver, query)).await {
        Ok(Ok(whole)) if is_conclusive(&whole) => Ok(truncate(&whole, query).unwrap_or(response)),
        // The resolver may refuse TCP, and a truncated response is better than an error.
        Ok(_) | Err(_) => Ok(response),
    }
}

async fn query_udp(resolver: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any = if resolver.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    // A new socket gives each query a random source port, which makes responses hard to spoof
    // (RFC 5452).
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(resolver).await?;
    socket.send(query).await?;
    let mut answer = vec![0; usize::from(u16::MAX)];
    loop {
        let length = socket.recv(&mut answer).await?;
        if is_answer(&answer[..length], query) {
            answer.truncate(length);
            return Ok(answer);
        }
    }
}

async fn query_tcp(resolver: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(resolver).await?;
    write(&mut stream, query).await?;
    read(&mut stream).await
}

#[cfg(test)]
mod tests;
