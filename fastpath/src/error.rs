//! The error type of this crate. Its variants distinguish invalid requests, conflicts with other
//! programs, and kernel failures.
//!
//! Each message names the object, the operation and the cause. Kernel errors also keep their errno.

/// Transient errno values: the same call may succeed when it is retried.
pub(crate) const TEMPORARY: [i32; 3] = [libc::EINTR, libc::ENOBUFS, libc::ENOMEM];

/// A failure of an operation of this crate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request is invalid, or a precondition is not met. Nothing was changed.
    #[error("{object}: {cause}")]
    Refused {
        /// The object of the request.
        object: String,
        /// Why the request was rejected.
        cause: String,
    },
    /// A kernel object of another program has a name that Weft needs. Weft left that object
    /// unchanged.
    #[error("{object} exists and is not ours ({found}); remove it or choose another name")]
    Conflict {
        /// The object that Weft needs.
        object: String,
        /// A description of the existing object.
        found: String,
    },
    /// The kernel returned an error.
    #[error("cannot {operation} {object}: {cause}")]
    Kernel {
        /// The object of the operation.
        object: String,
        /// The operation, as a verb.
        operation: &'static str,
        /// The errno, if the kernel returned one.
        errno: Option<i32>,
        /// A readable cause.
        cause: String,
    },
    /// The kernel did not reply in time. The operation may or may not have taken effect.
    #[error("cannot {operation} {object}: no reply from the kernel within {seconds} s")]
    Timeout {
        /// The object of the operation.
        object: String,
        /// The operation, as a verb.
        operation: &'static str,
        /// The timeout, in seconds.
        seconds: u64,
    },
    /// The state does not converge, because another program keeps reverting the changes.
    #[error(
        "another program keeps reverting Weft's changes; still pending after {rounds} attempts: \
         {first}"
    )]
    NotConverged {
        /// The number of observe-and-apply rounds.
        rounds: usize,
        /// The first change that was still pending.
        first: String,
    },
}

impl Error {
    /// Creates the error for an invalid request.
    pub(crate) fn refused(object: impl Into<String>, cause: impl Into<String>) -> Self {
        Self::Refused {
            object: object.into(),
            cause: cause.into(),
        }
    }

    /// Creates the error for a failed system call or netlink request.
    pub(crate) fn kernel(
        object: impl Into<String>,
        operation: &'static str,
        error: &std::io::Error,
    ) -> Self {
        let errno = error.raw_os_error();
        let cause = errno
            .and_then(describe_errno)
            .map_or_else(|| error.to_string(), str::to_owned);
        Self::Kernel {
            object: object.into(),
            operation,
            errno,
            cause,
        }
    }

    /// Replaces the error's cause with the more specific `reason`.
    pub(crate) fn because(mut self, reason: &str) -> Self {
        if let Self::Kernel { cause, .. } | Self::Refused { cause, .. } = &mut self {
            reason.clone_into(cause);
        }
        self
    }

    /// Returns what the failed operation concerns.
    pub(crate) fn object(&self) -> &str {
        match self {
            Self::Refused { object, .. }
            | Self::Conflict { object, .. }
            | Self::Kernel { object, .. }
            | Self::Timeout { object, .. }
            | Self::NotConverged { first: object, .. } => object,
        }
    }

    /// Returns the advice that `weft status` shows with this error. It assumes that the router
    /// keeps retrying the operation.
    pub(crate) fn remedy(&self) -> &'static str {
        match self {
            Self::Conflict { .. } => {
                "find the program that has made it, and remove it there; the router keeps trying"
            }
            Self::NotConverged { .. } => {
                "tell that program, often a network manager, to leave Weft's interfaces and rules \
                 alone"
            }
            Self::Refused { .. } | Self::Kernel { .. } | Self::Timeout { .. } => {
                "remove that cause; the router keeps trying, and `weft doctor --plan` shows what \
                 is missing"
            }
        }
    }

    /// Returns the errno, if there is one.
    pub fn errno(&self) -> Option<i32> {
        match self {
            Self::Kernel { errno, .. } => *errno,
            Self::Refused { .. }
            | Self::Conflict { .. }
            | Self::Timeout { .. }
            | Self::NotConverged { .. } => None,
        }
    }

    /// Whether the errno indicates that the interface no longer exists or is down.
    pub fn is_gone(&self) -> bool {
        self.is(&[libc::ENODEV, libc::ENXIO, libc::ENETDOWN])
    }

    /// Whether the errno is one of `numbers`.
    pub(crate) fn is(&self, numbers: &[i32]) -> bool {
        self.errno().is_some_and(|errno| numbers.contains(&errno))
    }
}

impl From<weft_nftables::Error> for Error {
    fn from(error: weft_nftables::Error) -> Self {
        match error {
            weft_nftables::Error::Kernel {
                object,
                operation,
                errno,
                cause,
            } => Self::Kernel {
                object,
                operation,
                errno,
                cause,
            },
            weft_nftables::Error::NotConverged { rounds, first } => {
                Self::NotConverged { rounds, first }
            }
        }
    }
}

/// Describes the errno values for which `strerror` is too vague.
fn describe_errno(errno: i32) -> Option<&'static str> {
    Some(match errno {
        libc::EPERM | libc::EACCES => "not permitted (CAP_NET_ADMIN is needed)",
        libc::EEXIST => "it already exists",
        libc::EADDRINUSE => "its UDP port is in use on this host",
        libc::ENODEV => "no such interface",
        libc::EOPNOTSUPP => "the operation is not supported by this kernel",
        libc::EROFS => "the file system is read-only",
        libc::EAFNOSUPPORT => "the address family is disabled on this host",
        libc::ENETUNREACH => "the gateway cannot be reached through this interface",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_names_object_operation_and_cause() {
        let error = Error::kernel(
            "bridge weft",
            "create",
            &std::io::Error::from_raw_os_error(libc::EPERM),
        );
        assert_eq!(
            error.to_string(),
            "cannot create bridge weft: not permitted (CAP_NET_ADMIN is needed)"
        );
        assert_eq!(error.errno(), Some(libc::EPERM));
    }

    #[test]
    fn an_unknown_errno_keeps_the_system_message() {
        let error = Error::kernel(
            "weft",
            "set up",
            &std::io::Error::from_raw_os_error(libc::ENOBUFS),
        );
        assert!(error.to_string().contains("No buffer space"), "{error}");
    }
}
