//! The responses of the router.

use serde::{Deserialize, Serialize};

use crate::{
    ApiError, CniAttached, DeniedConnection, Diagnosis, Endpoint, Metrics, PolicyVerdict,
    PolicyView, Pong, Report, Status,
};

/// The result of a successful request. Each variant of [`crate::Request`] documents its response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", content = "body", rename_all = "snake_case")]
pub enum Response {
    /// Success, with optional messages for people. A client shows them, and never parses them.
    Done(Vec<String>),
    /// Addresses with their prefix lengths.
    Addresses(Vec<String>),
    /// The stopped containers whose former addresses are still free.
    Stopped(Vec<crate::StoppedContainer>),
    /// The status document.
    Status(Box<Status>),
    /// The diagnostic data for a bug report.
    Report(Box<Report>),
    /// Status and counters.
    Metrics(Box<Metrics>),
    /// How the router was launched.
    Settings(crate::LaunchSettings),
    /// The results of all `weft doctor` checks.
    Doctor(Diagnosis),
    /// The pending kernel changes, in the order in which the router would apply them.
    Plan(Vec<String>),
    /// A peer's reply to a ping.
    Pong(Pong),
    /// Every MAC address of the container network.
    Endpoints(Vec<Endpoint>),
    /// All network policies.
    Policies(Vec<PolicyView>),
    /// The policies from `weft policy apply`.
    AppliedPolicies {
        /// Each policy by `NAMESPACE/NAME`; `None` if the router cannot read it.
        policies: std::collections::BTreeMap<String, Option<weft_policy::Object>>,
        /// Whether `policies` may be incomplete: the router has enforced policies before, but no
        /// host has their cluster entries any more.
        are_lost: bool,
    },
    /// The submitted cluster entries are in effect.
    Written {
        /// Whether the router had to write any of them.
        changed: bool,
        /// Hints for the user.
        messages: Vec<String>,
    },
    /// What the router would say to a change of cluster entries.
    Checked {
        /// The name of the entry that it would refuse, and the reason.
        refusal: Option<(String, String)>,
        /// Hints for the user.
        messages: Vec<String>,
    },
    /// Whether a connection is allowed.
    PolicyVerdict(PolicyVerdict),
    /// The connections most recently denied by policy, in their `Ord` order, which is oldest first.
    Denied(Vec<DeniedConnection>),
    /// The cluster entries.
    ClusterEntries(crate::EntryState),
    /// A new join token.
    Token(crate::IssuedToken),
    /// The join tokens, oldest first.
    Tokens(Vec<crate::ListedToken>),
    /// The router has a valid token.
    Joined {
        /// Whether an admin has authorized the router, so that it stays after the token has
        /// expired.
        authorized: bool,
    },
    /// The router belongs to a cluster.
    Founded(crate::Founded),
    /// A peer was removed.
    Removed {
        /// The peer, and what became of it.
        peer: crate::RemovedPeer,
        /// Lines for the user that describe the removal, and what is left to do.
        messages: Vec<String>,
    },
    /// The hosts that were authorized.
    Authorized(Vec<crate::JoinedHost>),
    /// A peer name.
    PeerName(String),
    /// The result of a CNI `ADD`.
    CniAttached(Box<CniAttached>),
    /// For each sequence of a batch, the error at which it has stopped, if any.
    Batch(Vec<Option<ApiError>>),
    /// What the Docker plugin needs to know of the router.
    DockerHost(crate::DockerHost),
    /// Who is on the networks of this host's containers.
    DockerMembers(crate::DockerMembers),
    /// Some of this host's attachments.
    Attachments(Vec<crate::Attachment>),
    /// The ids of the Docker attachments whose DNS queries a policy restricts.
    RestrictedDns(std::collections::BTreeSet<String>),
    /// See [`DockerHeartbeat::namespaces`](crate::DockerHeartbeat::namespaces).
    DockerNamespaces(std::collections::BTreeMap<String, Vec<std::path::PathBuf>>),
    /// See [`DockerHeartbeat::ports`](crate::DockerHeartbeat::ports).
    DockerPorts(std::collections::BTreeMap<String, Vec<String>>),
}

/// The reply envelope on the API socket and the attach socket: a response or an error.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer<T = Response> {
    /// The request succeeded.
    Done(T),
    /// The request failed.
    Refused(ApiError),
}

impl Answer {
    /// Encodes the answer. This is not generic, so only this crate compiles the large serializers.
    ///
    /// # Errors
    /// If a path is not UTF-8.
    pub fn to_json(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(self)
    }

    /// Encodes a status, a report or an error without its envelope.
    ///
    /// # Errors
    /// If a path is not UTF-8.
    pub fn to_document(&self) -> serde_json::Result<Vec<u8>> {
        match self {
            Self::Done(Response::Status(status)) => serde_json::to_vec(status),
            Self::Done(Response::Report(report)) => serde_json::to_vec(report),
            Self::Done(other) => serde_json::to_vec(other),
            Self::Refused(error) => serde_json::to_vec(error),
        }
    }
}

impl From<Result<Response, ApiError>> for Answer {
    fn from(result: Result<Response, ApiError>) -> Self {
        match result {
            Ok(response) => Self::Done(response),
            Err(error) => Self::Refused(error),
        }
    }
}

impl<T> From<Answer<T>> for Result<T, ApiError> {
    fn from(answer: Answer<T>) -> Self {
        match answer {
            Answer::Done(response) => Ok(response),
            Answer::Refused(error) => Err(error),
        }
    }
}
