//! What users see during a task, and after it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_api::TokenState;
use weft_tests::traffic::{
    Background, ECHO_PORT, POLL_TIMEOUT, Pinger, udp_round_trip, unanswered_addresses,
};
use weft_tests::{deadline, dns};

use super::fleet::{Fleet, VIP};

/// The longest pause of a failover. A VIP outlasts its router by some seconds.
pub(super) const PAUSE: Duration = Duration::from_secs(10);

/// Traffic between the hosts that a task does not name, and from the visitor to the VIP.
pub(super) struct Watch {
    pingers: Vec<Pinger>,
    visitor: Background<Duration>,
}

impl Watch {
    pub(super) fn start(fleet: &mut Fleet, named: Option<usize>) -> Result<Self> {
        let bystanders = Vec::from_iter(fleet.members().filter(|at| Some(*at) != named));
        if bystanders.iter().all(|at| fleet.servers[*at].web.is_none()) {
            fleet.serve(*bystanders.last().context("there is no other host")?)?;
        }
        let apps = Vec::from_iter(
            bystanders
                .iter()
                .filter_map(|at| fleet.servers[*at].app.as_ref()),
        );
        let ping = |pair: &[&super::fleet::Attached]| {
            Pinger::start(&pair[0].netns, pair[1].address, 4 * POLL_TIMEOUT)
        };
        let pingers = apps.windows(2).map(ping).collect::<Result<_>>()?;
        let visitor = Background::start(|stop| {
            fleet.visitor.netns().spawn(move || {
                let mut answered = deadline::now();
                let mut longest = Duration::ZERO;
                while !stop.load(Ordering::Relaxed) {
                    // Each socket is a new client, which may get another backend.
                    let socket = std::net::UdpSocket::bind("0.0.0.0:0")?;
                    socket.set_read_timeout(Some(10 * POLL_TIMEOUT))?;
                    let reply = socket
                        .send_to(b"hello", (VIP, ECHO_PORT))
                        .and_then(|_| socket.recv(&mut [0; 8]));
                    longest = longest.max(answered.elapsed());
                    if reply.is_ok() {
                        answered = deadline::now();
                    }
                    deadline::pause(2 * POLL_TIMEOUT);
                }
                Ok(longest)
            })
        });
        Ok(Self { pingers, visitor })
    }

    pub(super) fn finish(self) -> Result<()> {
        let pause = self.visitor.finish()?;
        ensure!(pause < PAUSE, "the VIP has paused for {pause:?}");
        for pinger in self.pingers {
            let pause = pinger.finish()?.longest_gap();
            ensure!(
                pause < PAUSE,
                "traffic between other hosts has paused for {pause:?}"
            );
        }
        Ok(())
    }
}

/// Checks the traffic and the names of all containers, the VIP, the roles and the fleet's token.
pub(super) fn check_all_works(fleet: &Fleet) -> Result<()> {
    let apps = Vec::from_iter(
        fleet
            .members()
            .filter_map(|at| fleet.servers[at].app.as_ref()),
    );
    let addresses = Vec::from_iter(apps.iter().map(|app| app.address));
    for from in &apps {
        let silent = unanswered_addresses(&from.netns, &addresses, PAUSE)?;
        ensure!(silent.is_empty(), "{} does not reach {silent:?}", from.name);
        for to in &apps {
            let resolves = || Ok(dns::resolve(&from.netns, &to.name)? == Some(to.address));
            deadline::until_true(
                &format!("{} resolves {}", from.name, to.name),
                PAUSE,
                resolves,
            )?;
        }
    }
    // Each backend has its turn.
    let all_answer = || {
        let answers = fleet
            .members()
            .map(|_| udp_round_trip(fleet.visitor.netns(), VIP, b"hello"));
        Ok(!answers.collect::<Result<Vec<_>>>()?.contains(&false))
    };
    deadline::until_true("the VIP answers", PAUSE, all_answer)?;
    for at in fleet.members() {
        let role = fleet.status(at)?.peer.role;
        ensure!(
            Some(role) == fleet.servers[at].role,
            "host{} is now {role}",
            at + 1
        );
    }
    let tokens = fleet.tokens(fleet.admin_besides(None)?)?;
    let is_open = tokens
        .iter()
        .any(|token| token.id == fleet.token_id && token.state == TokenState::Open);
    ensure!(is_open, "the fleet's token is not open: {tokens:?}");
    Ok(())
}
