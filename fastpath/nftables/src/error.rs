//! The error type of this crate.

use std::io;

use nix::errno::Errno;

use crate::table::{Family, TableId};

/// A failure to read or change nftables.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The kernel rejected a request. The failed transaction changed nothing.
    #[error("cannot {operation} {object}: {cause}")]
    Kernel {
        /// The table and, if known, the chain, set or rule that the request referred to.
        object: String,
        /// The failed operation, as a verb.
        operation: &'static str,
        /// The errno, if there is one.
        errno: Option<i32>,
        /// The human-readable reason.
        cause: String,
    },
    /// Another process keeps reverting the changes.
    #[error(
        "another process keeps changing the table; still pending after {rounds} attempts: {first}"
    )]
    NotConverged {
        /// The number of read-and-apply rounds.
        rounds: usize,
        /// The first change that was still pending.
        first: String,
    },
}

impl Error {
    /// Wraps a netlink error. `part` names the chain, set or rule, or is empty for the whole table.
    pub(crate) fn new(
        table_id: &TableId,
        part: &str,
        operation: &'static str,
        error: &io::Error,
    ) -> Self {
        let TableId { family, name, what } = table_id;
        let object = match part {
            "" => format!("{what} {name}"),
            part => format!("{what} {name} ({part})"),
        };
        let (errno, cause) = match error.raw_os_error() {
            Some(libc::EOPNOTSUPP | libc::EPROTONOSUPPORT | libc::EAFNOSUPPORT) => {
                let cause = format!(
                    "this kernel has no nf_tables for {family} ({})",
                    kernel_option(*family)
                );
                // All three become one errno, which callers test for missing kernel support.
                (Some(libc::EOPNOTSUPP), cause)
            }
            Some(errno @ (libc::EPERM | libc::EACCES)) => (
                Some(errno),
                "not permitted (CAP_NET_ADMIN is needed)".to_owned(),
            ),
            errno => (errno, error.to_string()),
        };
        Self::Kernel {
            object,
            operation,
            errno,
            cause,
        }
    }

    /// The errno, if there is one.
    pub fn errno(&self) -> Option<i32> {
        match self {
            Self::Kernel { errno, .. } => *errno,
            Self::NotConverged { .. } => None,
        }
    }

    pub(crate) fn is(&self, numbers: &[i32]) -> bool {
        self.errno().is_some_and(|errno| numbers.contains(&errno))
    }

    /// Whether a retry may succeed: the call was interrupted, or the kernel was short of memory.
    pub(crate) fn is_temporary(&self) -> bool {
        self.is(&[libc::EINTR, libc::ENOBUFS, libc::ENOMEM])
    }
}

impl From<&Error> for io::Error {
    fn from(error: &Error) -> Self {
        error.errno().map_or_else(
            || Self::other(error.to_string()),
            |errno| Errno::from_raw(errno).into(),
        )
    }
}

/// Returns the kernel config option and module that nftables needs for this address family.
fn kernel_option(family: Family) -> &'static str {
    match family {
        Family::Inet => "CONFIG_NF_TABLES_INET, module nf_tables",
        Family::Ipv4 => "CONFIG_NF_TABLES_IPV4, module nf_tables",
        Family::Ipv6 => "CONFIG_NF_TABLES_IPV6, module nf_tables",
        Family::Bridge => "CONFIG_NF_TABLES_BRIDGE, module nf_tables",
        Family::Device => "CONFIG_NF_TABLES_NETDEV, module nf_tables",
        Family::Arp => "CONFIG_NF_TABLES_ARP, module nf_tables",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kernel_without_nf_tables_is_reported_in_the_same_words_whatever_its_error_number() {
        let table_id = TableId {
            family: Family::Inet,
            name: "weft-weft".to_owned(),
            what: "source filter",
        };
        for errno in [libc::EOPNOTSUPP, libc::EPROTONOSUPPORT, libc::EAFNOSUPPORT] {
            let error = Error::new(
                &table_id,
                "set ours",
                "write",
                &io::Error::from_raw_os_error(errno),
            );
            assert!(error.is(&[libc::EOPNOTSUPP]));
            assert_eq!(
                error.to_string(),
                "cannot write source filter weft-weft (set ours): this kernel has no nf_tables for \
                 inet (CONFIG_NF_TABLES_INET, module nf_tables)"
            );
        }
    }
}
