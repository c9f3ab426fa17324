//! The responses of the router.

use serde::{Deserialize, Serialize};

use crate::{
    ApiError, CniAttached, DoctorLine, Endpoint, Judgement, Metrics, PolicyView, Pong, RefusedConnection,
    Report, Status,
};

/// The result of a successful request. [`crate::Request`] says which variant answers which request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", content = "body", rename_all = "snake_case")]
pub enum Response {
    /// Done, with messages for people, if any.
    Done(Vec<String>),
    /// Addresses with their prefix lengths.
    Addresses(Vec<String>),
    /// The status document.
    Status(Box<Status>),
    /// The report.
    Report(Box<Report>),
    /// Status and counters.
    Metrics(Box<Metrics>),
    /// The results of all checks.
    Doctor(Vec<DoctorLine>),
    /// The changes to the kernel in the order in which the router would make them.
    Plan(Vec<String>),
    /// A peer has answered.
    Pong(Pong),
    /// Every MAC address of the container network.
    Endpoints(Vec<Endpoint>),
    /// All network policies.
    Policies(Vec<PolicyView>),
    /// Whether a connection is allowed.
    Judgement(Judgement),
    /// The last connections that policies have refused, oldest first.
    Refused(Vec<RefusedConnection>),
    /// A pod was connected.
    CniAttached(Box<CniAttached>),
}

/// The message that either socket returns.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// The request succeeded.
    Done(Response),
    /// The request was refused.
    Refused(ApiError),
}

impl From<Result<Response, ApiError>> for Answer {
    fn from(result: Result<Response, ApiError>) -> Self {
        match result {
            Ok(response) => Self::Done(response),
            Err(error) => Self::Refused(error),
        }
    }
}

impl From<Answer> for Result<Response, ApiError> {
    fn from(answer: Answer) -> Self {
        match answer {
            Answer::Done(response) => Ok(response),
            Answer::Refused(error) => Err(error),
        }
    }
}
