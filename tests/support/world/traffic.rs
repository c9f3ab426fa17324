//! Tracks the messages between containers. None may arrive too often or at the wrong container, and
//! none may be lost in a healthy cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use super::frame::Message;

/// The most copies of a message that one container may receive during faults. The network may
/// duplicate it, and both datapaths may briefly deliver a broadcast. More copies mean a loop.
const MOST_COPIES: u32 = 4;
/// How long a message is remembered.
const REMEMBERED: Duration = Duration::from_secs(30);

#[derive(Debug)]
struct Exchange {
    request: Message,
    sent: Duration,
    /// How often the request or its reply has arrived at each container.
    arrived: BTreeMap<(usize, bool), u32>,
    answered: bool,
}

/// The recent messages.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    exchanges: BTreeMap<u64, Exchange>,
    count: u64,
    /// When the cluster converged. Later messages must not be lost or duplicated.
    pub(super) well_since: Option<Duration>,
    /// How many messages arrived more than once.
    pub(super) doubled: u64,
    /// How many messages were routed natively.
    pub(super) native: u64,
    /// Whether every third exchange uses IPv6.
    pub(super) has_ipv6: bool,
}

impl Traffic {
    /// Starts an exchange: a request to one container, or a broadcast.
    pub(super) fn begin(
        &mut self,
        from: usize,
        to: Option<usize>,
        size: usize,
        now: Duration,
    ) -> Message {
        while let Some(oldest) = self.exchanges.first_entry()
            && oldest.get().sent + REMEMBERED < now
        {
            oldest.remove();
        }
        self.count += 1;
        let is_ipv6 = self.has_ipv6 && self.count.is_multiple_of(3);
        let request = Message {
            number: self.count,
            from,
            to,
            is_request: true,
            is_ipv6,
            size,
        };
        let exchange = Exchange {
            request,
            sent: now,
            arrived: BTreeMap::new(),
            answered: false,
        };
        self.exchanges.insert(self.count, exchange);
        request
    }

    /// Records the arrival of a message at a container. Returns whether the container should reply.
    pub(super) fn arrived(&mut self, message: Message, at: usize) -> Result<bool, String> {
        let Some(exchange) = self.exchanges.get_mut(&message.number) else {
            return Ok(false);
        };
        let times = exchange
            .arrived
            .entry((at, message.is_request))
            .or_default();
        *times += 1;
        self.doubled += u64::from(*times > 1);
        // During a datapath switch, a broadcast may arrive over both.
        let well = self.well_since.is_some_and(|since| exchange.sent >= since);
        let most = if !well {
            MOST_COPIES
        } else if message.to.is_some() {
            1
        } else {
            2
        };
        if *times > most {
            return Err(format!("{message:?} has arrived {times} times at c{at}"));
        }
        exchange.answered |= !message.is_request;
        Ok(message.is_request && message.to == Some(at) && *times == 1)
    }

    /// The requests sent in this interval that got no reply, with their send times.
    pub(super) fn unanswered(&self, sent: std::ops::Range<Duration>) -> Vec<(Duration, Message)> {
        let unanswered = |exchange: &&Exchange| {
            exchange.request.to.is_some() && !exchange.answered && sent.contains(&exchange.sent)
        };
        let unanswered = self.exchanges.values().filter(unanswered);
        unanswered
            .map(|exchange| (exchange.sent, exchange.request))
            .collect()
    }
}
