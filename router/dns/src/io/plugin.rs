//! Answers `weft-docker`, which receives the queries of Docker's containers and passes foreign
//! names to Docker's resolver. No verdict waits for anything, so one connection serves all
//! containers in order.

use std::cmp::Reverse;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::Instant;
use weft_api::{DNS_FRAME_LIMIT, DnsQuestion, DnsVerdict};

use super::serve::{awaits_names, reply};
use super::{PAUSE, Shared, upstream};
use crate::{Reply, Transport};

/// How long the host's resolvers are remembered. Docker reads them only when a container starts.
const RESOLVERS_LIFETIME: Duration = Duration::from_secs(1);

/// Serves the plugin's connections. Never returns.
pub(super) async fn serve(listener: &UnixListener, shared: &Arc<Shared>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(serve_connection(stream, Arc::clone(shared)))),
            // After `EMFILE` the listener stays readable, so an immediate retry would spin.
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

async fn serve_connection(stream: UnixStream, shared: Arc<Shared>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut resolvers = upstream::resolvers();
    let mut read_at = Instant::now();
    loop {
        let length = stream.read_u32().await?;
        if length > DNS_FRAME_LIMIT {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut frame = vec![0; length as usize];
        stream.read_exact(&mut frame).await?;
        let question = DnsQuestion::decode(&frame).ok_or(io::ErrorKind::InvalidData)?;
        if read_at.elapsed() > RESOLVERS_LIFETIME {
            resolvers = upstream::resolvers();
            read_at = Instant::now();
        }
        let verdict = judge(&shared, &question, &resolvers);
        stream.write_all(&verdict.encode()).await?;
    }
}

fn judge(shared: &Shared, question: &DnsQuestion<'_>, resolvers: &[SocketAddr]) -> DnsVerdict {
    // Until Docker has described a container, only the endpoint that joined last has all networks.
    let addresses = question.addresses.iter().copied().map(IpAddr::V4);
    let known = addresses.filter_map(|address| {
        let networks = shared.clients().get(address)?.networks.len();
        Some((address, networks))
    });
    let Some((sender, _)) = known.min_by_key(|(_, networks)| Reverse(*networks)) else {
        // The container has left its last Weft network.
        return DnsVerdict::Foreign;
    };
    if question.may_wait && awaits_names(shared, sender) {
        return DnsVerdict::NotYet;
    }

    let transport = if question.by_tcp {
        Transport::Tcp
    } else {
        Transport::Udp
    };
    match reply(shared, sender, question.query, transport) {
        Reply::Answer(response) => DnsVerdict::Answer(response),
        // Docker's resolver might forward what this server cannot read.
        Reply::Ignore => DnsVerdict::Restricted,
        Reply::Forward => {
            let is_allowed = |resolver| shared.clients().may_forward(sender, resolver, transport);
            if resolvers.iter().copied().all(is_allowed) {
                DnsVerdict::Foreign
            } else {
                DnsVerdict::Restricted
            }
        }
    }
}
