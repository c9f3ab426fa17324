//! The traffic that runs through all steps: connections that must last or succeed, and
//! connections and datagrams that must never pass.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::traffic::{Background, ECHO_PORT, Stream, TcpFlow};
use weft_tests::{Container, Netns, deadline, ensure_in_time};

use crate::SOON;
use crate::checks::wait_denied;
use crate::cluster::{Cluster, EAST1, EAST2, LASTING_PORT, VIP};

/// The time between two writes of a lasting connection, and between two new connections.
const TCP_INTERVAL: Duration = Duration::from_millis(250);
const DATAGRAM_INTERVAL: Duration = Duration::from_millis(20);
/// Sleeve pauses while a router restarts, so TCP may have to retransmit several times.
const TIMEOUT: Duration = Duration::from_secs(70);

/// Each flow is listed with a description of its ends.
#[derive(Default)]
pub(crate) struct Traffic {
    lasting: Vec<(String, TcpFlow)>,
    /// Each returns the number of connections that it has made.
    new: Vec<(String, Background<usize>)>,
    denied: Vec<(String, Stream)>,
    /// Each returns the number of its attempts, and fails if one has succeeded.
    refused: Vec<(String, Background<usize>)>,
    on_fastpath: Option<Stream>,
    /// Both ends of connections from outside through the VIP.
    through_vip: Vec<[TcpStream; 2]>,
}

impl Traffic {
    pub(crate) fn start(cluster: &Cluster<'_>) -> Result<Self> {
        let mut traffic = Self {
            through_vip: connect_through_vip(cluster)?,
            ..Self::default()
        };
        for member in &cluster.members {
            wait_denied(cluster, &member.stranger)?;
        }
        for (from, to) in cluster.pairs() {
            let ends = |source: &Container| format!("from {} to {}", source.name(), to.web.name());
            traffic.lasting.push((
                ends(&from.client),
                TcpFlow::start(&from.client, &to.web, TCP_INTERVAL)?,
            ));
            traffic.new.push((
                ends(&from.client),
                keep_connecting(from.client.netns(), to.web.address()),
            ));
            traffic.denied.push((
                ends(&from.stranger),
                Stream::start(&from.stranger, &to.web, DATAGRAM_INTERVAL)?,
            ));
        }
        traffic.new.push((
            "to the VIP".to_owned(),
            keep_connecting(cluster.outside.netns(), VIP),
        ));
        // The backends' hosts exempt what the owner of the VIP forwards. They must exempt neither
        // that host's own programs, nor a client that it has failed to judge.
        for (host, to) in cluster.hosts_and_remote_members() {
            traffic.refused.push((
                format!("from a program of {} to {}", host.name(), to.web.name()),
                keep_failing(host.netns(), to.web.address()),
            ));
        }
        traffic.refused.push((
            "from banned to the VIP".to_owned(),
            keep_failing(cluster.banned.netns(), VIP),
        ));
        if cluster.datapath_in_east == "fastpath" {
            let client = &cluster.members[EAST1].client;
            traffic.on_fastpath = Some(Stream::start(
                client,
                &cluster.members[EAST2].web,
                DATAGRAM_INTERVAL,
            )?);
        }
        Ok(traffic)
    }

    /// Sends a byte in each direction of every connection through the VIP.
    pub(crate) fn check_vip_connections(&mut self) -> Result<()> {
        for ends in &mut self.through_vip {
            for (from, to) in [(0, 1), (1, 0)] {
                let sent = ends[from].write_all(&[1]);
                sent.and_then(|()| ends[to].read_exact(&mut [0]))
                    .context("a connection through the VIP broke")?;
            }
        }
        Ok(())
    }

    /// Ends all flows, and fails if one has not behaved.
    pub(crate) fn finish(self) -> Result<()> {
        for (ends, flow) in self.lasting {
            let report = flow
                .finish()
                .with_context(|| format!("the connection {ends}"))?;
            ensure!(report.bytes > 0, "the connection {ends} carried nothing");
        }
        for (ends, connector) in self.new {
            let count = connector
                .finish()
                .with_context(|| format!("a new connection {ends}"))?;
            ensure!(count > 0, "no connection was made {ends}");
        }
        for (ends, connector) in self.refused {
            let count = connector.finish().with_context(|| ends.clone())?;
            ensure!(count > 0, "no connection was tried {ends}");
        }
        for (ends, stream) in self.denied {
            let log = stream.finish()?;
            let passed = log.sent() - log.lost();
            ensure!(
                log.sent() > 0 && passed == 0,
                "{passed} of {} denied datagrams passed {ends}",
                log.sent()
            );
        }
        if let Some(stream) = self.on_fastpath {
            // A starved router misses probes and falls back to sleeve, which pauses during a
            // restart.
            let log = stream.finish()?;
            ensure_in_time!(
                log.lost() == 0,
                "fastpath lost {} of {} datagrams",
                log.lost(),
                log.sent()
            );
        }
        Ok(())
    }
}

/// Connects to an echo server again and again, and ends at the first failure.
fn keep_connecting(from: &Netns, to: Ipv4Addr) -> Background<usize> {
    Background::start(|stop| {
        from.spawn(move || {
            let mut count = 0;
            while !stop.load(Ordering::Relaxed) {
                TcpStream::connect_timeout(&(to, ECHO_PORT).into(), TIMEOUT)?;
                count += 1;
                deadline::pause(TCP_INTERVAL);
            }
            Ok(count)
        })
    })
}

/// Tries to connect to an echo server again and again, and ends at the first success.
fn keep_failing(from: &Netns, to: Ipv4Addr) -> Background<usize> {
    Background::start(|stop| {
        from.spawn(move || {
            let mut count = 0;
            while !stop.load(Ordering::Relaxed) {
                let end = deadline::now() + TCP_INTERVAL;
                let result = TcpStream::connect_timeout(&(to, ECHO_PORT).into(), TCP_INTERVAL);
                ensure!(result.is_err(), "a forbidden connection was made");
                count += 1;
                deadline::pause(end.saturating_duration_since(deadline::now()));
            }
            Ok(count)
        })
    })
}

/// Makes as many connections as the VIP has backends, which it takes in turn.
fn connect_through_vip(cluster: &Cluster<'_>) -> Result<Vec<[TcpStream; 2]>> {
    let mut listeners = Vec::new();
    for member in &cluster.members {
        let listener = member
            .web
            .netns()
            .run(|| Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, LASTING_PORT))?))?;
        listener.set_nonblocking(true)?;
        listeners.push(listener);
    }
    let connect = || {
        Ok(TcpStream::connect_timeout(
            &(VIP, LASTING_PORT).into(),
            TIMEOUT,
        )?)
    };
    let accept = || Ok(listeners.iter().find_map(|listener| listener.accept().ok()));
    let mut connections = Vec::new();
    for _ in &listeners {
        let client = cluster
            .outside
            .netns()
            .run(connect)
            .context("a connection to the VIP")?;
        let ((server, _), _) = deadline::until("a backend of the VIP accepts", SOON, accept)?;
        client.set_read_timeout(Some(TIMEOUT))?;
        server.set_read_timeout(Some(TIMEOUT))?;
        connections.push([client, server]);
    }
    Ok(connections)
}
