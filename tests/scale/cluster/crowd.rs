//! The scripted hosts and their gossip sessions. A host dials once to join; after that, the real
//! routers dial it.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use weft_api::Token;
use weft_gossip::{ClusterKey, DEFAULT_PORT, Keyring, PeerName, ScriptedSession};
use weft_testbed::{Host, Netns};

use crate::api_server::ApiServer;
use crate::record::HostRecord;
use crate::runtime_in;
use crate::sleeve::{self, Routers, Sleeve};
use crate::workload::{APPS, Replica};

const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// A container on a scripted host.
pub(crate) struct Remote {
    host: u32,
    replica: Replica,
    address: Ipv4Addr,
}

pub(crate) struct Crowd {
    hosts: Vec<Arc<Member>>,
    api: Option<ApiServer>,
    gossip: Runtime,
    /// As on a real host, heartbeats do not wait for gossip.
    data_plane: Runtime,
    sleeves: Vec<sleeve::Handle>,
    routers: watch::Sender<Routers>,
}

impl Crowd {
    pub(crate) fn new(netns: &Netns, api: Option<ApiServer>) -> Result<Self> {
        Ok(Self {
            hosts: Vec::new(),
            api,
            gossip: runtime_in(netns)?,
            data_plane: runtime_in(netns)?,
            sleeves: Vec::new(),
            routers: Default::default(),
        })
    }

    /// Makes all hosts answer the sleeve handshakes of a real router.
    pub(crate) fn admit(&self, router: &Host) -> Result<()> {
        let name: PeerName = router.peer_name()?.parse()?;
        self.routers
            .send_modify(|routers| routers.extend([(router.address().into(), name)]));
        Ok(())
    }

    pub(crate) fn sleeve(&self, host: usize) -> &sleeve::Handle {
        &self.sleeves[host]
    }

    /// Joins hosts to `router`, one after the other.
    pub(crate) fn join(&mut self, router: &Host, hosts: u32, containers: u32) -> Result<()> {
        let cluster = router.status()?["cluster_id"]
            .as_str()
            .context("there is no cluster")?
            .parse()?;
        let followed = router.peer_name()?.parse()?;
        self.admit(router)?;
        for number in 0..hosts {
            let secret = ClusterKey::Secret(Token::Secret.read_key(&router.secret())?);
            let mut record = HostRecord::new(number, cluster, Keyring::new(secret));
            if let Some(api) = &self.api {
                let own = record.gossip.record();
                api.put_node(&own.nickname, record.address, &own.name.to_string());
            }
            for index in number * containers..(number + 1) * containers {
                self.run(&mut record, &Replica::new(index % APPS));
            }
            let (identity, psk) = record.gossip.keys();
            let (sleeve, handle) = Sleeve::new(identity, psk, self.routers.subscribe());
            self.data_plane.spawn(sleeve.run(record.address));
            self.sleeves.push(handle);
            let host = Arc::new(Member {
                record: watch::Sender::new(record),
                followed,
                lost: 0.into(),
            });
            let joined = self.gossip.spawn(Arc::clone(&host).join(router.address()));
            self.gossip
                .block_on(joined)?
                .with_context(|| format!("host {number} cannot join"))?;
            self.hosts.push(host);
        }
        Ok(())
    }

    fn run(&self, record: &mut HostRecord, replica: &Replica) -> Ipv4Addr {
        let address = record.start(replica, self.api.is_some());
        if let Some(api) = &self.api {
            api.put_pod(replica, &record.gossip.record().nickname, Some(address));
        }
        address
    }

    /// The address that the next container of a host gets.
    pub(crate) fn next_container(&self, host: u32) -> Ipv4Addr {
        self.hosts[host as usize].record.borrow().free[0]
    }

    pub(crate) fn start(&self, host: u32, app: u32) -> Remote {
        let replica = Replica::new(app);
        let address = self.hosts[host as usize].change(|record| {
            if let Some(api) = &self.api {
                api.put_pod(&replica, &record.gossip.record().nickname, None);
            }
            self.run(record, &replica)
        });
        Remote {
            host,
            replica,
            address,
        }
    }

    pub(crate) fn stop(&self, container: &Remote) {
        self.hosts[container.host as usize].change(|record| record.stop(container.address));
        if let Some(api) = &self.api {
            api.delete_pod(&container.replica);
        }
    }

    /// Makes all hosts candidates for the VIPs.
    pub(crate) fn vote(&self) {
        self.hosts
            .iter()
            .for_each(|host| host.change(|record| record.is_voting = true));
    }

    /// The number of sessions that have ended so far.
    pub(crate) fn sessions_lost(&self) -> u32 {
        self.hosts
            .iter()
            .map(|host| host.lost.load(Ordering::Relaxed))
            .sum()
    }
}

/// One scripted host, shared by the tasks of its sessions.
struct Member {
    record: watch::Sender<HostRecord>,
    /// The real router with which this host agrees.
    followed: PeerName,
    lost: AtomicU32,
}

impl Member {
    /// Changes the record, and wakes the sessions if there is a delta to send.
    fn change<T>(&self, edit: impl FnOnce(&mut HostRecord) -> T) -> T {
        let mut result = None;
        self.record.send_if_modified(|record| {
            result = Some(edit(record));
            record.publish()
        });
        result.expect("the closure has run")
    }

    async fn join(self: Arc<Self>, router: Ipv4Addr) -> Result<()> {
        let address = self.record.borrow().address;
        let listener = TcpListener::bind((address, DEFAULT_PORT)).await?;
        let socket = TcpSocket::new_v4()?;
        socket.bind((address, 0).into())?;
        let mut link = self.link(socket.connect((router, DEFAULT_PORT).into()).await?, true);
        while !link.session.is_established() {
            tokio::time::timeout(JOIN_TIMEOUT, link.exchange()).await??;
        }
        tokio::spawn(link.serve());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(self.link(stream, false).serve());
            }
        });
        Ok(())
    }

    fn link(self: &Arc<Self>, stream: TcpStream, has_dialled: bool) -> Link {
        let _ = stream.set_nodelay(true);
        let session = self.change(|record| record.gossip.session(has_dialled));
        Link {
            host: Arc::clone(self),
            record: self.record.subscribe(),
            stream,
            session,
        }
    }
}

/// A connection to a real router.
struct Link {
    host: Arc<Member>,
    record: watch::Receiver<HostRecord>,
    stream: TcpStream,
    session: ScriptedSession,
}

impl Link {
    async fn serve(mut self) {
        while self.exchange().await.is_ok() {}
        self.host
            .lost
            .fetch_add(self.session.is_established().into(), Ordering::Relaxed);
    }

    /// Writes what is pending, and then waits for input or for a change of the record.
    async fn exchange(&mut self) -> Result<()> {
        let output = self
            .session
            .take_output(&self.record.borrow_and_update().gossip);
        self.stream.write_all(&output.unwrap_or_default()).await?;
        let mut input = Vec::with_capacity(64 << 10);
        tokio::select! {
            changed = self.record.changed() => return Ok(changed?),
            length = self.stream.read_buf(&mut input) => {
                ensure!(length? > 0, "the router has closed the session");
            }
        }
        self.host.change(|record| {
            self.session.receive(&input, |owner, entry| {
                if owner == self.host.followed {
                    record.follow(entry);
                }
            });
        });
        Ok(())
    }
}
