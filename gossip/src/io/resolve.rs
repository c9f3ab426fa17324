//! Resolves a target on every dial, and tries its addresses in sequence.
//!
//! `getaddrinfo` cannot be cancelled, and waits 5 s for each silent name server. So a lookup may
//! outlive its dial, and its answer then serves the next. A name has one lookup at a time.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::Duration;
use std::{io, thread};

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::error::ConnectionError;
use crate::target::{Target, TransportKind};

/// How long a dial waits for a lookup.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a late answer is kept. It exceeds the longest pause between two dials.
const KEEP_FOR: Duration = Duration::from_secs(10 * 60);

/// The state of a name.
#[derive(Default)]
struct Lookup {
    is_running: bool,
    /// The last result.
    answer: Option<io::Result<Vec<SocketAddr>>>,
    /// Set if that answer has addresses, and took so long that dials do not wait for the next.
    valid_until: Option<Instant>,
}

/// The DNS lookups of a transport.
pub(super) struct Resolver {
    names: BTreeMap<String, watch::Sender<Lookup>>,
    look_up: fn(&str) -> io::Result<Vec<SocketAddr>>,
    timeout: Duration,
}

impl Resolver {
    pub(super) fn new() -> Self {
        Self {
            names: BTreeMap::new(),
            look_up: |name| Ok((name, 0).to_socket_addrs()?.collect()),
            timeout: RESOLVE_TIMEOUT,
        }
    }

    /// Resolves a target. IPv4 addresses come first: frames use the same underlay as the session,
    /// and VXLAN over IPv6 leaves containers a smaller MTU.
    ///
    /// # Errors
    /// [`ConnectionError::Unresolved`], with the host name.
    pub(super) fn resolve(
        &mut self,
        target: Target,
    ) -> impl Future<Output = Result<Vec<SocketAddr>, ConnectionError>> + use<> {
        let lookup = target
            .address()
            .is_none()
            .then(|| self.start(target.host()));
        let limit = self.timeout;
        async move {
            let Some(mut lookup) = lookup else {
                return Ok(Vec::from_iter(target.address()));
            };
            let is_ready = |lookup: &Lookup| !lookup.is_running || lookup.valid_until.is_some();
            let _ = timeout(limit, lookup.wait_for(is_ready)).await;
            let unresolved = |reason: &str| {
                let name = target.host();
                ConnectionError::Unresolved(format!("the name {name} cannot be resolved{reason}"))
            };
            let mut addresses = match &lookup.borrow().answer {
                Some(Ok(addresses)) => addresses.clone(),
                Some(Err(error)) => return Err(unresolved(&format!(" ({error})"))),
                None => return Err(unresolved(": the DNS query timed out")),
            };
            for address in &mut addresses {
                address.set_port(target.port());
            }
            addresses.sort_by_key(SocketAddr::is_ipv6);
            Ok(addresses)
        }
    }

    /// Starts a lookup unless one is running. Unlike a blocking task, its thread does not delay the
    /// shutdown of the runtime.
    fn start(&mut self, name: &str) -> watch::Receiver<Lookup> {
        let start = Instant::now();
        self.names.retain(|_, lookup| {
            let lookup = lookup.borrow();
            lookup.is_running || lookup.valid_until > Some(start)
        });
        let lookup = self.names.entry(name.to_owned()).or_default();
        if lookup.borrow().is_running {
            return lookup.subscribe();
        }

        lookup.send_modify(|lookup| lookup.is_running = true);
        let Self {
            look_up, timeout, ..
        } = *self;
        let sender = lookup.clone();
        let name = name.to_owned();
        let finish = move |answer: io::Result<_>| {
            let is_late = answer.is_ok() && start.elapsed() > timeout / 2;
            Lookup {
                is_running: false,
                answer: Some(answer),
                valid_until: is_late.then_some(start + KEEP_FOR),
            }
        };
        let spawned = thread::Builder::new()
            .name("weft-resolve".to_owned())
            .spawn(move || sender.send_replace(finish(look_up(&name))));
        if let Err(error) = spawned {
            lookup.send_replace(finish(Err(error)));
        }
        lookup.subscribe()
    }
}

/// Tries a target's addresses in sequence and returns the first connection. The timeout `limit` is
/// divided equally among the addresses, because an unreachable address may never respond.
pub(super) async fn try_addresses<C, F>(
    target: &Target,
    addresses: Vec<SocketAddr>,
    limit: Duration,
    connect: impl Fn(SocketAddr) -> F,
) -> Result<C, ConnectionError>
where
    F: Future<Output = Result<C, ConnectionError>>,
{
    let share = limit / u32::try_from(addresses.len()).unwrap_or(u32::MAX).max(1);
    let over = if target.transport() == TransportKind::Quic {
        " over QUIC"
    } else {
        ""
    };

    let mut last_error = None;
    for address in addresses {
        match timeout(share, connect(address)).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => last_error = Some(error),
            Err(_) if last_error.is_some() => {} // A timeout says no more than an earlier error.
            Err(_) => last_error = Some(format!("connection to {address}{over} timed out").into()),
        }
    }
    let name = target.host();
    let no_address = || ConnectionError::Unresolved(format!("host name {name} has no IP address"));
    Err(last_error.unwrap_or_else(no_address))
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn dials_share_one_slow_lookup_and_follow_its_late_answers() {
        static ANSWER: Barrier = Barrier::new(2);
        static LOOKUPS: AtomicU8 = AtomicU8::new(0);
        let mut resolver = Resolver {
            look_up: |_| {
                let number = LOOKUPS.fetch_add(1, Ordering::Relaxed);
                ANSWER.wait();
                Ok(vec![([192, 0, 2, number], 0).into()])
            },
            timeout: Duration::ZERO,
            ..Resolver::new()
        };
        let mut expected = None;
        for number in 0..3 {
            for _ in 0..5 {
                let found = resolver.resolve("hub:7".parse().unwrap()).await;
                assert_eq!(found.ok(), expected);
            }
            let mut lookup = resolver.start("hub");
            ANSWER.wait();
            lookup.wait_for(|lookup| !lookup.is_running).await.unwrap();
            expected = Some(vec![([192, 0, 2, number], 7).into()]);
        }
        assert_eq!(LOOKUPS.load(Ordering::Relaxed), 3);
    }
}
