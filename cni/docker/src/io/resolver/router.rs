//! The connections to the router's DNS socket, which all stubs share.

use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use weft_api::{DNS_FRAME_LIMIT, DnsQuestion, DnsVerdict, dns_socket};

use super::super::docker::Docker;
use super::super::store::lock;
use crate::dns::Names;

/// How long a lookup waits for a router that restarts, or for the names of its own container. The
/// C library waits five seconds for a response.
const WAIT: Duration = Duration::from_secs(2);
/// How long the attempt after that wait may take.
const LAST_ATTEMPT: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The pause between two attempts to follow the names.
const NAMES_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How often all names are read again, so that those which the router has forgotten go.
const RELIST_INTERVAL: Duration = Duration::from_secs(3600);

type Connection = BufReader<UnixStream>;

pub(super) struct Router {
    socket: PathBuf,
    docker: Docker,
    /// The lock is fair, so queries take turns.
    connection: tokio::sync::Mutex<Option<Connection>>,
    /// Since when no heartbeat has found a router.
    away_since: Mutex<Option<Instant>>,
    pub(super) names: Mutex<Names>,
}

impl Router {
    pub(super) fn new(api_socket: &Path, docker: Docker) -> Self {
        Self {
            socket: dns_socket(api_socket),
            docker,
            connection: tokio::sync::Mutex::default(),
            away_since: Mutex::default(),
            names: Mutex::default(),
        }
    }

    pub(super) fn set_up(&self, is_up: bool) {
        let mut since = lock(&self.away_since);
        *since = (!is_up).then(|| since.unwrap_or_else(Instant::now));
    }

    /// Keeps [`Self::names`] current. Never returns.
    pub(super) async fn follow_names(&self) {
        loop {
            let listed_at = Instant::now().into_std();
            if timeout(RELIST_INTERVAL, self.read_names()).await.is_err() {
                lock(&self.names).forget_before(listed_at);
            } else {
                sleep(NAMES_RETRY_INTERVAL).await;
            }
        }
    }

    /// Reads names until the connection ends.
    async fn read_names(&self) -> io::Result<()> {
        let mut connection = BufReader::new(UnixStream::connect(&self.socket).await?);
        connection.write_all(&DnsQuestion::NAMES.encode()).await?;
        let mut has_begun = false;
        while let Ok(DnsVerdict::Names(names)) = read_verdict(&mut connection).await {
            has_begun = true;
            lock(&self.names).handle_reported(names, Instant::now().into_std());
        }
        if has_begun {
            lock(&self.names).handle_away(Instant::now().into_std());
        }
        Ok(())
    }

    /// Returns the verdict on a query of the container with these addresses; `None` if the router
    /// is away. A lookup waits for it unless it `has_fallback`, or the router has been away for
    /// [`WAIT`]. The container's queries share `turn`, so that a flood of them has only one place
    /// in the queue.
    pub(super) async fn ask(
        &self,
        addresses: Vec<Ipv4Addr>,
        query: &[u8],
        by_tcp: bool,
        has_fallback: bool,
        turn: &tokio::sync::Mutex<()>,
    ) -> Option<DnsVerdict> {
        let asked_at = Instant::now();
        let mut question = DnsQuestion {
            addresses,
            by_tcp,
            may_wait: false,
            query,
        };
        loop {
            let away_since = lock(&self.away_since).unwrap_or(asked_at);
            let has_time = asked_at.min(away_since).elapsed() < WAIT;
            // No names arrive while Docker starts its containers after a reboot.
            question.may_wait = has_time && self.docker.is_serving();
            let deadline = asked_at + WAIT + LAST_ATTEMPT;
            let exchange = async {
                let _turn = turn.lock().await;
                self.exchange(&question).await
            };
            let result = timeout_at(deadline, exchange).await.ok()?;
            match result {
                Err(_) if has_fallback => return None,
                Ok(DnsVerdict::NotYet) | Err(_) if has_time => sleep(RETRY_INTERVAL).await,
                result => return result.ok(),
            }
        }
    }

    async fn exchange(&self, question: &DnsQuestion<'_>) -> io::Result<DnsVerdict> {
        let mut kept = self.connection.lock().await;
        // The connection is put back only if the exchange has neither failed nor been cancelled.
        // One that has ended with the router's last run says nothing of this one.
        let is_open = |kept: &Connection| kept.get_ref().try_read(&mut [0]).is_err();
        let mut connection = match kept.take().filter(is_open) {
            Some(connection) => connection,
            None => BufReader::new(UnixStream::connect(&self.socket).await?),
        };
        connection.write_all(&question.encode()).await?;
        let verdict = read_verdict(&mut connection).await?;
        *kept = Some(connection);
        Ok(verdict)
    }
}

async fn read_verdict(connection: &mut Connection) -> io::Result<DnsVerdict> {
    let length = connection.read_u32().await?;
    if length > DNS_FRAME_LIMIT {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut frame = vec![0; length as usize];
    connection.read_exact(&mut frame).await?;
    Ok(DnsVerdict::decode(&frame))
}
