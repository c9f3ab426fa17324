//! API errors. Each error code is also an exit code of the `weft` command.

use serde::{Deserialize, Serialize};

/// The kind of an error; its number is the exit code of `weft`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// The request is malformed.
    Usage = 2,
    /// No router is listening on the socket.
    NoRouter = 3,
    /// A temporary failure (no addresses yet, or waiting for a peer); the same request may succeed
    /// later.
    NotNow = 4,
    /// The request failed or was rejected. A code of a later version is read as this one.
    #[serde(other)]
    Failed = 1,
}

/// An error with a machine-readable code and a human-readable message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// The kind of error.
    pub code: ErrorCode,
    /// One line that says what failed and why.
    pub message: String,
}

impl ApiError {
    /// A permanent failure: retrying will not help.
    pub fn failed(message: impl Into<String>) -> Self {
        Self {
            code: ErrorCode::Failed,
            message: message.into(),
        }
    }

    /// Creates the error for a malformed request.
    pub fn usage(message: impl Into<String>) -> Self {
        Self {
            code: ErrorCode::Usage,
            message: message.into(),
        }
    }

    /// Creates the error for a request that the router cannot decode.
    pub fn undecodable(cause: impl std::fmt::Display) -> Self {
        Self::usage(format!(
            "malformed request: {cause}; if the client is newer than the router, upgrade the router"
        ))
    }

    /// Creates the error for a socket on which no router is listening.
    pub fn no_router(message: impl Into<String>) -> Self {
        Self {
            code: ErrorCode::NoRouter,
            message: message.into(),
        }
    }

    /// A temporary failure: the same request may succeed later.
    pub fn not_now(message: impl Into<String>) -> Self {
        Self {
            code: ErrorCode::NotNow,
            message: message.into(),
        }
    }
}
