//! Runs the [`Querier`] on a thread of its own, so that a flood of IGMP or MLD reports cannot delay
//! the control plane.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;
use weft_fastpath::multicast::io::ReportSocket;
use weft_fastpath::{BridgeName, MacAddr};
use weft_gossip::io::supervisor::supervise;

use crate::containers::querier::Querier;
use crate::containers::receivers::Receivers;
use crate::io::{clock, or_never};

/// The delay before the socket is opened again after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The groups that this host wants; `None` for all.
type Wanted = Option<BTreeSet<IpAddr>>;

/// The handle of the thread. The thread starts with the first receivers, and ends when the handle
/// is dropped.
#[derive(Debug, Default)]
pub(crate) struct Snooper {
    thread: Option<(watch::Sender<Receivers>, watch::Receiver<Wanted>)>,
}

impl Snooper {
    /// Replaces the receivers.
    pub(crate) fn follow(&mut self, receivers: Receivers) {
        if let Some((sender, _)) = &self.thread {
            sender.send_replace(receivers);
        } else {
            let (sender, inbox) = watch::channel(receivers);
            let (outbox, wanted) = watch::channel(None);
            match spawn(inbox, outbox) {
                Ok(()) => self.thread = Some((sender, wanted)),
                Err(error) => warn(&error),
            }
        }
    }

    /// Waits until the wanted groups change, and returns them. Cancel-safe.
    pub(crate) async fn changed(&mut self) -> Wanted {
        let result = or_never(self.thread.as_mut().map(|(_, wanted)| wanted.changed())).await;
        if result.is_err() {
            // The thread has ended, so this host wants all groups.
            self.thread = None;
        }
        let (_, wanted) = self.thread.as_mut()?;
        wanted.borrow_and_update().clone()
    }
}

fn spawn(mut inbox: watch::Receiver<Receivers>, outbox: watch::Sender<Wanted>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let work = async move {
        let mut failures = 0_u32;
        while let Err(error) = snoop(&mut inbox, &outbox).await {
            // Without reports, this host wants all groups.
            let previous = outbox.send_replace(None);
            let has_worked = previous.is_some();
            failures = if has_worked {
                1
            } else {
                failures.saturating_add(1)
            };
            // One failure is normal: after a boot, the bridge does not exist yet.
            if failures == 2 {
                warn(&error);
            }
            // Wait before the retry, but wake at once if the handle is dropped.
            let _ = tokio::time::timeout(RETRY_INTERVAL, outbox.closed()).await;
        }
    };
    tokio::task::spawn_blocking(move || runtime.block_on(supervise("the multicast querier", work)));
    Ok(())
}

fn warn(error: &io::Error) {
    tracing::warn!(
        %error,
        "cannot follow IGMP and MLD, so other sites send this host all multicast"
    );
}

/// Follows the receivers until the handle is dropped, or the socket fails.
async fn snoop(
    inbox: &mut watch::Receiver<Receivers>,
    outbox: &watch::Sender<Wanted>,
) -> io::Result<()> {
    if outbox.is_closed() {
        return Ok(());
    }
    let receivers = inbox.borrow_and_update().clone();
    let mut session = Session::open(&receivers.bridge, receivers.host)?;
    session.set_receivers(receivers);
    loop {
        // Queued reports come first, so that a late timer does not take them for missing.
        tokio::select! {
            biased;
            changed = inbox.changed() => match changed {
                Ok(()) => session.set_receivers(inbox.borrow_and_update().clone()),
                Err(_) => return Ok(()),
            },
            reports = session.socket.receive() => {
                for report in &reports? {
                    session.querier.handle_report(report, clock::now());
                }
            }
            () = clock::sleep_until(session.querier.poll_timeout()) => {}
        }

        if session.socket.has_lost_reports()? {
            session.querier.handle_loss(clock::now());
        }
        let due = session.querier.poll_timeout();
        if due.is_some_and(|due| due <= clock::now()) {
            session.query()?;
            let wanted = session.querier.wanted();
            if *outbox.borrow() != wanted {
                outbox.send_replace(wanted);
            }
        }
    }
}

/// A socket, and what has been learned since it was opened.
struct Session {
    socket: ReportSocket,
    querier: Querier,
    host_veths: BTreeMap<MacAddr, String>,
}

impl Session {
    fn open(bridge: &BridgeName, host: MacAddr) -> io::Result<Self> {
        let socket = ReportSocket::open(bridge, host)?;
        Ok(Self {
            socket,
            querier: Querier::new(clock::now()),
            host_veths: BTreeMap::new(),
        })
    }

    fn set_receivers(&mut self, receivers: Receivers) {
        let macs = receivers
            .containers
            .keys()
            .copied()
            .chain([receivers.host])
            .collect();
        self.querier.set_ports(&macs, clock::now());
        self.host_veths = receivers.containers;
    }

    /// Sends the queries that are due. The host needs none, because its kernel lists its groups.
    fn query(&mut self) -> io::Result<()> {
        for mac in self.querier.handle_timeout(clock::now()) {
            let Some(host_veth) = self.host_veths.get(&mac) else {
                self.querier
                    .handle_report(&self.socket.own_report()?, clock::now());
                continue;
            };
            if let Err(error) = self.socket.query(host_veth) {
                tracing::debug!(
                    %error,
                    host_veth,
                    "cannot ask a container for its multicast groups"
                );
            }
        }
        Ok(())
    }
}
