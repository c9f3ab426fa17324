//! Resolves a target on every dial, and tries its addresses in sequence.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::timeout;

use crate::error::ConnectionError;
use crate::target::{Target, TransportKind};

/// DNS timeout. It is shorter than the dial timeout, so that a slow name server is reported as a
/// DNS error.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(4);

/// Tries a target's addresses in sequence and returns the first connection. The timeout `limit` is
/// divided equally among the addresses, because an unreachable address may never respond.
pub(super) async fn try_addresses<C, F>(
    target: &Target,
    limit: Duration,
    connect: impl Fn(SocketAddr) -> F,
) -> Result<C, ConnectionError>
where
    F: Future<Output = Result<C, ConnectionError>>,
{
    let addresses = resolve(target).await.map_err(ConnectionError::Unresolved)?;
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
    Err(last_error.expect("a resolved target has an address"))
}

/// Resolves a target. IPv4 addresses come first: frames use the same underlay as the session, and
/// VXLAN over IPv6 leaves containers a smaller MTU.
///
/// # Errors
/// A message that includes the host name.
async fn resolve(target: &Target) -> Result<Vec<SocketAddr>, String> {
    let name = target.host();
    let lookup = tokio::net::lookup_host((name, target.port()));
    let answer = timeout(RESOLVE_TIMEOUT, lookup)
        .await
        .map_err(|_| format!("the name {name} cannot be resolved: the DNS query timed out"))?;
    let mut addresses: Vec<SocketAddr> = answer
        .map_err(|error| format!("the name {name} cannot be resolved ({error})"))?
        .collect();

    addresses.sort_by_key(SocketAddr::is_ipv6);
    if addresses.is_empty() {
        Err(format!("host name {name} has no IP address"))
    } else {
        Ok(addresses)
    }
}
