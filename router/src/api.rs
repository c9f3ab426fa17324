//! Calls of the local API. The node retries a pending call after every event, until it succeeds or
//! times out.
//!
//! Attempts are idempotent: a retry runs the whole call again and reuses whatever earlier attempts
//! have created. The router therefore does not track the progress of a call.

pub mod io;

use std::time::{Duration, Instant};

use weft_api::{ApiError, Request, Response};

/// The longest time between two attempts to complete a pending API call.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of pending calls. Beyond it, a call that would have to wait fails at once.
pub(crate) const CALL_LIMIT: usize = 4096;

/// Identifies a call to the local API. The daemon assigns the IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(pub u64);

/// A call and its result.
pub(crate) type Reply = (CallId, Result<Response, ApiError>);

/// The reply to a call that has succeeded and returns nothing.
pub(crate) fn done() -> Response {
    Response::Done(Vec::new())
}

/// Why an attempt did not complete a call. The node retries only `NotYet` and `IpamNotReady`.
#[derive(Debug)]
pub(crate) enum Failure {
    /// A retry may succeed. The text says what the call is waiting for.
    NotYet(String),
    /// IPAM has no ring or no quorum yet.
    IpamNotReady(weft_ipam::Obstacle),
    /// The address is leased to this other ID on this host.
    InUseHere(std::net::Ipv4Addr, String),
    /// IPAM has no free address left.
    Exhausted(String),
    /// The call has failed, and the router does not retry it.
    Refused(ApiError),
}

impl Failure {
    /// The call must wait until the router has caught up with its peers.
    pub(crate) fn not_synced() -> Self {
        Self::NotYet("the router has not synced with the cluster yet".to_owned())
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self::Refused(error)
    }
}

/// A request and its arrival time.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) id: CallId,
    pub(crate) request: Request,
    pub(crate) since: Instant,
}

/// Calls of which none depends on what the host derives from the others, so that they can share
/// one recomputation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Group {
    /// The steps by which containers start.
    Starts,
    /// Those by which they stop. They must not overtake the link of a start.
    Stops,
}

impl Call {
    /// Returns the group of the call, if it has one.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "any other call waits for the effects of earlier ones"
    )]
    pub(crate) fn group(&self) -> Option<Group> {
        match self.request {
            Request::IpamStopped { .. }
            | Request::IpamAllocate { .. }
            | Request::IpamClaim { .. }
            | Request::Attach(_)
            | Request::CniAdd(_)
            | Request::DockerAttach(_)
            | Request::DockerHost
            | Request::DockerAttachments
            | Request::DockerEndpoints { .. }
            | Request::Register { .. }
            | Request::SetNames { .. }
            | Request::SetListing { .. }
            | Request::Batch { .. } => Some(Group::Starts),
            Request::Detach { .. } | Request::CniDel(_) | Request::IpamRelease { .. } => {
                Some(Group::Stops)
            }
            _ => None,
        }
    }

    /// Whether the call asks for an address, with or without a container link.
    pub(crate) fn takes_an_address(&self) -> bool {
        matches!(
            self.request,
            Request::Attach(_)
                | Request::CniAdd(_)
                | Request::DockerAttach(_)
                | Request::CniLease(_)
                | Request::IpamAllocate { .. }
                | Request::IpamClaim { .. }
        )
    }

    /// Whether the call changes nothing. Probes and scrapers repeat some of these all the time.
    pub(crate) fn only_reads(&self) -> bool {
        matches!(
            self.request,
            Request::Status
                | Request::Endpoints
                | Request::Metrics
                | Request::Health
                | Request::DockerHost
                | Request::DockerMembers { .. }
                | Request::DockerAttachments
                | Request::DockerEndpoints { .. }
                | Request::DockerNamespaces
                | Request::DockerPorts
                | Request::CniCheck(_)
                | Request::IpamLookup { .. }
                | Request::IpamStopped { .. }
                | Request::PolicyDrops
                | Request::PolicyShow
        )
    }

    /// Whether the call waits for a change of the containers, and so needs no timer for a retry.
    pub(crate) fn is_watch(&self) -> bool {
        matches!(self.request, Request::DockerMembers { .. })
    }

    /// Whether the later `request` undoes this call, as a detach undoes an attach.
    pub(crate) fn is_undone_by(&self, request: &Request) -> bool {
        match (request, &self.request) {
            (Request::Detach { id: Some(id), .. }, Request::Attach(attach)) => *id == attach.id(),
            (
                Request::Detach {
                    netns, netns_inode, ..
                },
                Request::Attach(attach),
            ) => *netns == attach.netns || *netns_inode == Some(attach.netns_inode),
            (Request::Detach { id, netns, .. }, Request::DockerAttach(attach)) => {
                id.as_ref() == Some(&attach.id) || *netns == attach.netns()
            }
            (Request::CniDel(name), Request::CniAdd(add)) => *name == add.name,
            (Request::CniRelease(name), Request::CniLease(lease)) => *name == lease.name,
            (
                Request::IpamRelease { id: released, .. },
                Request::IpamAllocate { id, .. } | Request::IpamClaim { id, .. },
            ) => released == id,
            _ => false,
        }
    }
}
