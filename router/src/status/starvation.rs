//! The warning that sleeve gets too little CPU time for its traffic.

use std::time::{Duration, Instant};

use weft_api::{Code, Host, Installation, Problem};

/// The percentages of time in a run queue at which the warning begins, and below which it ends.
/// They are far apart, because each change is gossiped to all hosts.
const BEGINS: u8 = 60;
const ENDS: u8 = 30;
/// How long the warning outlasts the traffic.
const SHOWN_FOR: Duration = Duration::from_secs(60);

/// The last percentage that was too high, and when it was measured.
#[derive(Debug, Default)]
pub(crate) struct Starvation(Option<(u8, Instant)>);

impl Starvation {
    /// Handles the percentage of the last seconds that a worker has waited for a CPU.
    pub(crate) fn handle_wait(&mut self, percent: u8, now: Instant) {
        if percent >= BEGINS {
            self.0 = Some((percent, now));
        } else if percent < ENDS {
            self.0 = None;
        }
    }

    pub(super) fn problem(&self, host: &Host, now: Instant) -> Option<Problem> {
        let (percent, _) = self.0.filter(|(_, at)| now < *at + SHOWN_FOR)?;
        let text = format!(
            "sleeve waits for a CPU {percent} % of the time, which slows encrypted traffic"
        );
        let remedy = match host.installation {
            Installation::Service => "raise CPUWeight of weft.service, for example to 10000",
            Installation::DaemonSet { .. } => {
                "raise resources.requests.cpu of the container `weft` in the DaemonSet"
            }
            Installation::Manual { .. } => {
                "raise the CPU weight of the router's cgroup (CPUWeight in systemd), or lower its \
                 nice value"
            }
        };
        Some(Problem::warning(
            Code::CpuStarved,
            &host.nickname,
            text,
            remedy,
        ))
    }
}
