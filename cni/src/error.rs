//! Errors with the codes of the CNI specification (section 5).

use serde::{Deserialize, Serialize};
use weft_api::{ApiError, ErrorCode};

use crate::version::Version;

/// A CNI error: a numeric code and a human-readable message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Error {
    /// Codes below 100 are defined by the specification; 100 and above are plugin-specific.
    pub(crate) code: u32,
    /// One line that says what failed and why.
    pub(crate) msg: String,
    /// Further details, if any.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) details: String,
}

/// The specification's code for "try again later".
const TRY_AGAIN: u32 = 11;
/// The plugin-specific error code for an operation that the router or the kernel rejected. The
/// specification defines no code for this case.
const REJECTED: u32 = 100;

impl Error {
    fn new(code: u32, msg: impl Into<String>) -> Self {
        Self {
            code,
            msg: msg.into(),
            details: String::new(),
        }
    }

    /// Error code 1: the plugin does not support the requested version of the specification.
    pub(crate) fn incompatible(msg: impl Into<String>) -> Self {
        Self::new(1, msg)
    }

    /// Error code 4: an environment variable is missing or invalid. The message names the variable.
    pub(crate) fn environment(msg: impl Into<String>) -> Self {
        Self::new(4, msg)
    }

    /// Error code 5: the network configuration could not be read.
    pub(crate) fn unreadable(msg: impl Into<String>) -> Self {
        Self::new(5, msg)
    }

    /// Error code 6: the network configuration could not be decoded.
    pub(crate) fn undecodable(error: &serde_json::Error) -> Self {
        Self::new(
            6,
            format!("the network configuration cannot be decoded: {error}"),
        )
    }

    /// Error code 7: the network configuration is invalid.
    pub(crate) fn configuration(msg: impl Into<String>) -> Self {
        Self::new(7, msg)
    }

    /// Error code 11: a transient condition; the runtime should retry later.
    pub(crate) fn try_again(msg: impl Into<String>) -> Self {
        Self::new(TRY_AGAIN, msg)
    }

    /// Whether the error has the code of [`Self::try_again`].
    pub(crate) fn is_transient(&self) -> bool {
        self.code == TRY_AGAIN
    }

    /// Error code 50: the plugin is not available and cannot serve ADD.
    pub(crate) fn unavailable(msg: impl Into<String>) -> Self {
        Self::new(50, msg)
    }

    /// Error code 100: the router or the kernel rejected the operation.
    pub(crate) fn rejected(msg: impl Into<String>) -> Self {
        Self::new(REJECTED, msg)
    }

    /// Sets the `details` field of the error.
    pub(crate) fn with_details(self, details: impl Into<String>) -> Self {
        Self {
            details: details.into(),
            ..self
        }
    }

    /// Serializes the error as the JSON document that the runtime expects.
    pub(crate) fn document(&self, version: Version) -> String {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Document<'a> {
            cni_version: &'a str,
            #[serde(flatten)]
            error: &'a Error,
        }
        crate::result::json(&Document {
            cni_version: version.as_str(),
            error: self,
        })
    }
}

/// Truncates and quotes a value for an error message.
pub(crate) fn shown(value: &str) -> String {
    format!("{:?}", value.chars().take(60).collect::<String>())
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Self {
        match error.code {
            ErrorCode::Failed => Self::rejected(error.message),
            ErrorCode::Usage => Self::configuration(error.message),
            // An unreachable router may just be restarting, so ask the runtime to retry.
            ErrorCode::NoRouter | ErrorCode::NotNow => Self::try_again(error.message),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_one_document_of_the_asked_version() {
        let error = Error::try_again("no addresses yet");
        assert_eq!(
            error.document(Version::V0_4_0),
            r#"{"cniVersion":"0.4.0","code":11,"msg":"no addresses yet"}"#
        );
        let error = error.with_details("more");
        assert_eq!(
            error.document(Version::V1_1_0),
            r#"{"cniVersion":"1.1.0","code":11,"msg":"no addresses yet","details":"more"}"#
        );
    }

    #[test]
    fn a_router_that_is_down_or_not_ready_means_try_again() {
        assert_eq!(Error::from(ApiError::no_router("x")).code, 11);
        assert_eq!(Error::from(ApiError::not_now("x")).code, 11);
        assert_eq!(Error::from(ApiError::usage("x")).code, 7);
        assert_eq!(Error::from(ApiError::failed("x")).code, 100);
    }
}
