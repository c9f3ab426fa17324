//! Answers `weft-docker`, which receives the queries of Docker's containers and passes foreign
//! names to Docker's resolver. No verdict waits for anything, so one connection serves all
//! containers in order. Over a second one, the plugin follows which names exist.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::broadcast;
use tokio::time::Instant;
use weft_api::{DNS_FRAME_LIMIT, DnsQuestion, DnsVerdict};

use super::serve::{awaits_names, reply};
use super::{PAUSE, Shared, upstream};
use crate::{Reply, Transport};

/// How long the host's resolvers are remembered. Docker reads them only when a container starts.
const RESOLVERS_LIFETIME: Duration = Duration::from_secs(1);
/// How many reports of new names may wait. A plugin that lags further connects again.
const REPORTS: usize = 1024;
/// How many names of the greatest length fit into one verdict.
const NAMES_PER_FRAME: usize = 256;

/// Passes the names of new containers and machines to the plugin, if it follows them.
#[derive(Debug)]
pub(super) struct NewNames(broadcast::Sender<BTreeSet<String>>);

impl Default for NewNames {
    fn default() -> Self {
        Self(broadcast::Sender::new(REPORTS))
    }
}

impl NewNames {
    /// The caller must hold the zone's lock until that has the names, or a list could miss them.
    pub(super) fn report(&self, names: impl FnOnce() -> BTreeSet<String>) {
        let names = (self.0.receiver_count() > 0).then(names);
        if let Some(names) = names.filter(|names| !names.is_empty()) {
            // The plugin may have gone meanwhile.
            let _ = self.0.send(names);
        }
    }
}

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
        if question == DnsQuestion::NAMES {
            return send_names(stream, &shared).await;
        }
        if read_at.elapsed() > RESOLVERS_LIFETIME {
            resolvers = upstream::resolvers();
            read_at = Instant::now();
        }
        let verdict = judge(&shared, &question, &resolvers);
        stream.write_all(&verdict.encode()).await?;
    }
}

/// Sends all names, and then the new ones, until the plugin closes the connection.
async fn send_names(mut stream: BufReader<UnixStream>, shared: &Shared) -> io::Result<()> {
    let (mut reports, mut names) = {
        let zone = shared.zone();
        (shared.new_names.0.subscribe(), zone.all_names())
    };
    // Even a router without names says that it is there.
    stream
        .write_all(&DnsVerdict::Names(Vec::new()).encode())
        .await?;
    loop {
        let all = Vec::from_iter(names);
        for chunk in all.chunks(NAMES_PER_FRAME) {
            let verdict = DnsVerdict::Names(chunk.to_vec());
            stream.write_all(&verdict.encode()).await?;
        }
        drop(all);
        names = tokio::select! {
            report = reports.recv() => report.map_err(io::Error::other)?,
            _ = stream.read_u8() => return Ok(()),
        };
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
