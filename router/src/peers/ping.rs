//! `weft ping`: tests the datapath to a peer.
//!
//! On a kernel datapath, the peer's kernel answers a probe. On sleeve, its router answers a
//! heartbeat. A reply therefore proves that frames arrive, not only that the router is alive.

use std::time::{Duration, Instant};

use weft_api::{ApiError, Pong, Response};
use weft_fastpath::{MacAddr, ProbeDatapath, ProbeEvent};
use weft_gossip::PeerName;
use weft_sleeve::dataplane::Command;

use super::Output;
use super::datapath::{Datapath, Size};
use super::network::Network;
use super::network::status::{Reach, microseconds};
use crate::api::{CallId, Reply};

/// An API call that is waiting for a peer's reply.
#[derive(Debug)]
struct Ping {
    call: CallId,
    peer: PeerName,
    sent: Instant,
    deadline: Instant,
}

/// The outstanding pings.
#[derive(Debug, Default)]
pub(crate) struct Pings(Vec<Ping>);

impl Pings {
    /// Registers a ping, and returns the probe or heartbeat to send.
    pub(crate) fn begin(
        &mut self,
        call: CallId,
        peer: PeerName,
        network: &Network,
        timeout: Duration,
        now: Instant,
    ) -> Result<Output, ApiError> {
        let choice = network
            .forwarding
            .datapaths
            .peer(peer)
            .map(|peer| peer.choice().clone());
        let probe = |datapath| Output::Probe {
            mac: MacAddr::vxlan_of(peer.as_u64()),
            size: Size::Full,
            datapath,
        };
        let request = match choice.as_ref().and_then(|choice| choice.datapath.as_ref()) {
            Some(Datapath::Native) => probe(ProbeDatapath::Native),
            Some(Datapath::Fastpath) => probe(ProbeDatapath::Vxlan),
            Some(Datapath::Sleeve(_)) => Output::Data(Command::Ping { peer }),
            None => {
                let reason = choice.map_or_else(
                    || "the peer is unreachable".to_owned(),
                    |choice| choice.reason.to_string(),
                );
                let text = format!(
                    "no working datapath to {}: {reason}",
                    network.nickname(peer)
                );
                return Err(ApiError::failed(text));
            }
        };
        self.0.push(Ping {
            call,
            peer,
            sent: now,
            deadline: now + timeout,
        });
        Ok(request)
    }

    /// Handles a probe reply. Returns the API replies for the pings of that peer.
    ///
    /// A reply has no sequence number. One to a periodic probe, on either kernel datapath, ends
    /// the ping too, and the RTT is too low if that probe was already in flight.
    pub(crate) fn handle_probe(
        &mut self,
        probe: ProbeEvent,
        network: &Network,
        now: Instant,
    ) -> Vec<Reply> {
        let (ProbeEvent::Reply(device) | ProbeEvent::Reflected(device)) = probe else {
            return Vec::new();
        };
        let answered = self
            .0
            .extract_if(.., |ping| MacAddr::vxlan_of(ping.peer.as_u64()) == device);
        answered
            .map(|ping| pong(&ping, now.saturating_duration_since(ping.sent), network))
            .collect()
    }

    /// Handles a heartbeat reply. Returns the API replies for the pings of that peer.
    pub(crate) fn heartbeat_answered(
        &mut self,
        peer: PeerName,
        round_trip: Duration,
        network: &Network,
    ) -> Vec<Reply> {
        let answered = self.0.extract_if(.., |ping| ping.peer == peer);
        answered
            .map(|ping| pong(&ping, round_trip, network))
            .collect()
    }

    /// Returns error replies for the pings that have timed out.
    pub(crate) fn expired(&mut self, network: &Network, now: Instant) -> Vec<Reply> {
        let late = self.0.extract_if(.., |ping| ping.deadline <= now);
        let refusal = |ping: Ping| {
            let text = format!("{} does not answer", network.nickname(ping.peer));
            (ping.call, Err(ApiError::not_now(text)))
        };
        late.map(refusal).collect()
    }

    /// Returns when the next ping times out.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.0.iter().map(|ping| ping.deadline).min()
    }
}

fn pong(ping: &Ping, round_trip: Duration, network: &Network) -> Reply {
    let reach = Reach::of(ping.peer, &network.forwarding.datapaths);
    let Some(datapath) = reach.datapath else {
        let error = ApiError::not_now("the datapath to the peer failed during the ping");
        return (ping.call, Err(error));
    };
    let pong = Pong {
        nickname: network.nickname(ping.peer),
        datapath,
        path: reach
            .path
            .iter()
            .map(|relay| network.nickname(*relay))
            .collect(),
        rtt_us: microseconds(round_trip),
    };
    (ping.call, Ok(Response::Pong(pong)))
}
