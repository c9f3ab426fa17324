//! Starts the data plane. After a restart, it forwards before the rest of the router has started.

use std::time::Duration;

use anyhow::Context as _;
use tokio::sync::mpsc;
use weft_gossip::Identity;
use weft_sleeve::dataplane::{Command, Event};
use weft_sleeve::io::dataplane::{self, DataplaneConfig, DataplaneHandle};

use super::resources::HostResources;
use super::settings::capture_mode;
use crate::config::Config;
use crate::io::clock;
use crate::node::Node;

/// How long [`resume`] may take for each peer: about as long as it takes to index its containers.
const TIME_PER_PEER: Duration = Duration::from_millis(4);
/// The silence after which [`resume`] starts more handshakes, although many are unanswered. If all
/// started at once, they would queue up, and their retries would overtake the responses.
const LULL: Duration = Duration::from_millis(3);
/// The silence after which [`resume`] leaves the remaining peers to the control loop.
const SILENCE: Duration = Duration::from_millis(250);

/// Starts the threads of the data plane. Returns `None` if sleeve is disabled.
pub(super) fn spawn(
    config: &Config,
    resources: &mut HostResources,
    node: &Node,
    identity: &Identity,
    events: mpsc::Sender<Event>,
) -> anyhow::Result<Option<DataplaneHandle>> {
    let Some(mut sockets) = resources.udp.take() else {
        return Ok(None);
    };
    if config.gateway {
        sockets
            .start_quic(&mut resources.transport, identity)
            .context("cannot start QUIC")?;
    }
    let settings = DataplaneConfig {
        me: identity.name(),
        noise_key: *identity.noise_key(),
        psk: node.psk().clone(),
        interface: resources.fastpath.bridge().capture(),
        mtu: node.mtu(),
        capture: capture_mode(config),
        threads: config
            .threads
            .unwrap_or_else(|| dataplane::suitable_threads(config.gateway)),
    };
    let data = dataplane::spawn(settings, sockets, events).context("cannot start sleeve")?;
    if let Some(rate) = config.uplink_rate {
        data.send(Command::UplinkRate(rate))?;
    }
    data.send(Command::DownlinkRate {
        peer: identity.name(),
        rate: config.downlink_rate,
    })?;
    Ok(Some(data))
}

/// Makes the handshakes with the saved peers, until all have a path or the time is up.
///
/// The previous run has left everything else that frames need in the kernel. In a large cluster,
/// names, policies and gossip would otherwise keep this thread from the handshakes for seconds.
pub(super) async fn resume(
    node: &mut Node,
    data: &DataplaneHandle,
    events: &mut mpsc::Receiver<Event>,
) -> anyhow::Result<()> {
    let mut last_event = clock::now();
    let limit = last_event + TIME_PER_PEER * u32::try_from(node.peers_to_resume().count())?;
    loop {
        for command in node.resume_sleeve(clock::now()) {
            data.send(command)?;
        }
        let end = limit.min(last_event + SILENCE);
        // The last peers get their handshakes last, so this search is short.
        if node.peers_to_resume().next_back().is_none() || clock::now() >= end {
            return Ok(());
        }

        let mut batch = Vec::new();
        // A timeout leaves the batch empty.
        let _ = tokio::time::timeout(LULL, events.recv_many(&mut batch, usize::MAX)).await;
        let is_lull = batch.is_empty();
        for event in batch {
            last_event = clock::now();
            node.handle_data(event, last_event);
        }
        // A response that is still queued must not be outdated by a retry.
        if is_lull || (events.is_empty() && node.has_room_for_handshakes(clock::now())) {
            node.start_handshakes(clock::now());
        }
    }
}
