//! ICMP through the `ping` program.

use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, anyhow};

use crate::deadline;
use crate::netns::Netns;

const INTERVAL: Duration = Duration::from_millis(200);

/// How many echo requests went out and how many answers came back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pings {
    /// Requests sent.
    pub sent: u32,
    /// Answers received.
    pub received: u32,
}

/// Sends `count` echo requests with `size` bytes of payload, five a second. Each has a second for
/// its answer.
///
/// # Errors
/// When `ping` cannot run; lost answers are a result, not an error.
pub fn ping(from: &Netns, to: impl Into<IpAddr>, count: u32, size: usize) -> Result<Pings> {
    let to = to.into();
    // One `ping` for all requests would wait only 200 ms for the last answer, which is too short on
    // a busy machine.
    let answered = |number: u32| {
        deadline::pause(INTERVAL * number);
        let mut ping = Command::new("ping");
        ping.args([
            "-n",
            "-q",
            "-W",
            "1",
            "-c",
            "1",
            "-s",
            &size.to_string(),
            &to.to_string(),
        ]);
        anyhow::Ok(
            from.execute(&mut ping, "", Duration::from_secs(11))?
                .stdout
                .contains(" 1 received"),
        )
    };
    std::thread::scope(|scope| {
        let requests: Vec<_> = (0..count)
            .map(|number| scope.spawn(move || answered(number)))
            .collect();
        let mut received = 0;
        for request in requests {
            received += u32::from(
                request
                    .join()
                    .map_err(|_| anyhow!("the thread of a ping panicked"))??,
            );
        }
        Ok(Pings {
            sent: count,
            received,
        })
    })
}

/// Whether one ping is answered within a second.
///
/// # Errors
/// When `ping` cannot run.
pub fn reaches(from: &Netns, to: impl Into<IpAddr>) -> Result<bool> {
    Ok(ping(from, to, 1, 56)?.received == 1)
}

/// Pings until it is answered and returns how long that took.
///
/// # Errors
/// When `limit` passes without an answer.
pub fn wait_reaches(from: &Netns, to: impl Into<IpAddr>, limit: Duration) -> Result<Duration> {
    let to = to.into();
    deadline::until_true(&format!("{} reaches {to}", from.name()), limit, || {
        reaches(from, to)
    })
}
