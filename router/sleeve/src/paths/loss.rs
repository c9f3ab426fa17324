//! Measures the loss of an inter-site link with a bounded number of extra heartbeats. On a thin
//! line, unbounded ones would cause the loss that they measure.
//!
//! Significant loss gets one *burst*, and beyond that each frame pays for one heartbeat. Traffic
//! leaves a lossy link, which then has too few heartbeats for a full sample. So its loss is *held*
//! at a moving average, until that falls or a long run of acks shows a recovery.

use std::time::Duration;

use crate::heartbeat_history::{LONGEST_RUN, SAMPLE, Summary};

/// The intervals of extra heartbeats, with and without traffic.
const BUSY_INTERVAL: Duration = Duration::from_millis(20);
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
/// The longest heartbeat interval while a percentage is held.
const HELD_INTERVAL: Duration = Duration::from_secs(1);
/// The loss percentage from which a link counts as lossy.
const LOSING: u8 = 7;
/// This many recent losses are significant, however good the link was before.
const SIGNIFICANT_LOSSES: usize = 4;
/// The moving average follows about this many heartbeats.
const AVERAGED: u32 = 128;
/// One per cent, in the unit of that average.
const PER_CENT: u32 = 1000;
/// The runs of acks that suggest a recovery, and that prove it. At 15 % loss, one run in 30,000 is
/// that long.
const PROMISING_RUN: usize = 8;
const RECOVERED_RUN: usize = 64;

/// The budget of extra heartbeats on one link, and what they have measured.
#[derive(Default)]
pub(super) struct LossMeter {
    /// The heartbeats that frames have paid for. They can replace a sample after a transfer.
    credit: u8,
    average: u32,
    lost_in_a_row: usize,
    /// How much of the burst of [`SAMPLE`] heartbeats is used up.
    spent: usize,
    /// The held percentage; `None` unless the link is lossy.
    pub(super) held: Option<u8>,
}

impl LossMeter {
    pub(super) fn record_frame(&mut self) {
        self.credit = self.credit.saturating_add(1);
    }

    pub(super) fn record_outcome(&mut self, is_lost: bool) {
        self.lost_in_a_row = if is_lost { self.lost_in_a_row + 1 } else { 0 };
        if self.lost_in_a_row <= LONGEST_RUN {
            let sample = u32::from(is_lost) * 100 * PER_CENT;
            self.average = (self.average * (AVERAGED - 1) + sample) / AVERAGED;
        }
    }

    /// Takes the statistics at a heartbeat. `loss` is a lower bound, unless the sample is full.
    pub(super) fn update(&mut self, summary: Summary, loss: u8) {
        let has_recovered = summary.clean_run >= RECOVERED_RUN;
        if has_recovered {
            self.average = 0;
        } else if summary.resolved >= SAMPLE {
            self.average = self.average.min(u32::from(loss) * PER_CENT);
        }
        let average = u8::try_from(self.average / PER_CENT).unwrap_or(100);
        self.held = (average >= LOSING).then_some(average);
        if has_recovered || summary.lost == 0 {
            self.spent = self.spent.saturating_sub(1);
        }
    }

    /// Pays for the next heartbeat and returns its delay, if the measurement needs one.
    pub(super) fn next_interval(&mut self, summary: Summary, is_busy: bool) -> Option<Duration> {
        let is_losing =
            summary.lost > 1 && summary.lost * 100 >= summary.resolved * usize::from(LOSING);
        let is_significant = is_losing || summary.lost_recently >= SIGNIFICANT_LOSSES;
        if is_busy && self.credit > 0 && (is_significant || summary.lost_recently > 0) {
            self.credit -= 1;
            Some(BUSY_INTERVAL)
        } else if is_significant && summary.lost_recently > 0 && self.spent < SAMPLE {
            self.spent += 1;
            Some(if is_busy {
                BUSY_INTERVAL
            } else {
                IDLE_INTERVAL
            })
        } else if summary.clean_run >= PROMISING_RUN {
            self.held.map(|_| IDLE_INTERVAL)
        } else {
            self.held.map(|_| HELD_INTERVAL)
        }
    }
}
