//! Calls that cannot be carried out yet. They are repeated whenever something has happened, until they succeed or their time is up.
//!
//! A call that fails leaves nothing behind, so no part of the router has to remember what it was doing.

use std::time::{Duration, Instant};

use weft_api::{ApiError, Request};

use super::{CallId, Output};

/// The longest time between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Most calls that wait at the same time.
const CALL_LIMIT: usize = 4096;

/// Why a call was not carried out.
#[derive(Debug)]
pub(super) enum Failure {
    /// It may succeed in a moment. The text says what is missing.
    NotYet(String),
    /// The range has not been divided, for this reason.
    Undivided(String),
    /// No address is left.
    Exhausted(String),
    Refused(ApiError),
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self::Refused(error)
    }
}

/// A call, and when it came.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) id: CallId,
    pub(super) request: Request,
    pub(super) since: Instant,
}

/// The calls that wait, oldest first.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    calls: Vec<Call>,
    retry_at: Option<Instant>,
}

impl Waiting {
    /// Keeps a call for another attempt, unless its time is up. Returns whether it was kept.
    pub(super) fn keep(&mut self, call: Call, now: Instant) -> bool {
        let deadline = call.since + call.request.timeout();
        if deadline <= now || self.calls.len() >= CALL_LIMIT {
            return false;
        }
        let retry_at = deadline.min(now + RETRY_INTERVAL);
        self.retry_at = Some(self.retry_at.map_or(retry_at, |at| at.min(retry_at)));
        self.calls.push(call);
        true
    }

    /// Returns all calls for another attempt.
    pub(super) fn take(&mut self) -> Vec<Call> {
        std::mem::take(self).calls
    }

    /// Refuses the calls whose effect this request takes back. Nobody would release an address that they still got.
    pub(super) fn cancel_undone_by(&mut self, request: &Request) -> Vec<Output> {
        let is_undone = |call: &mut Call| match (request, &call.request) {
            (Request::Detach { id: Some(id), .. }, Request::Attach(attach)) => *id == attach.id(),
            (Request::Detach { netns, netns_inode, .. }, Request::Attach(attach)) => {
                *netns == attach.netns || *netns_inode == Some(attach.netns_inode)
            }
            (Request::CniDel(name), Request::CniAdd(add)) => *name == add.name,
            (Request::CniRelease(name), Request::CniLease(lease)) => *name == lease.name,
            (
                Request::IpamRelease { id: released, .. },
                Request::IpamAllocate { id, .. } | Request::IpamClaim { id, .. },
            ) => released == id,
            _ => false,
        };
        let refusal = || ApiError::not_now("it was detached or released while this call waited");
        self.calls.extract_if(.., is_undone).map(|call| Output::Reply(call.id, Err(refusal()))).collect()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.retry_at
    }
}
