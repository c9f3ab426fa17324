//! The actions that a test pod runs, and their results. Both are passed as JSON through
//! `kubectl exec`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// One network probe.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub(crate) enum Action {
    /// Request a test server's identity over TCP.
    Tcp { to: SocketAddr },
    /// Request a test server's identity with a UDP payload of `size` bytes. The response is padded
    /// to the same size.
    Udp { to: SocketAddr, size: u16 },
    /// Send an ICMP echo request.
    Ping { to: IpAddr },
    /// Open and close a TCP connection to a server that is not a test server.
    Connect { to: SocketAddr },
    /// Request a test server's identity `times` times, each on a new TCP connection.
    Many { to: SocketAddr, times: u16 },
    /// Send `bytes` bytes to a test server over TCP and read back the echo.
    Stream { to: SocketAddr, bytes: u32 },
    /// Find the path MTU: the size of the largest packet that reaches the server with the DF bit
    /// set.
    PathMtu { to: SocketAddr },
    /// Send a datagram to a multicast group, and wait for `answers` responses.
    Multicast { to: SocketAddr, answers: usize },
    /// Resolve a DNS name.
    Resolve { name: String },
    /// Repeatedly send requests that contain the string `marker`, for `seconds` seconds.
    SendMarker {
        to: SocketAddr,
        marker: String,
        seconds: u8,
    },
    /// Capture packets for `seconds` seconds on the interface whose address is `at`. Count the
    /// packets that contain the string `secret` and, separately, those that contain the string
    /// `control`. The first is sent through the overlay and must not be readable; the second
    /// bypasses it, and proves that the capture works.
    Capture {
        at: IpAddr,
        secret: String,
        control: String,
        seconds: u8,
    },
}

/// The result of an action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ActionResult {
    /// The responses of the test servers.
    Answers(Vec<Answer>),
    /// The number of successful connections per server, the number of failed connections, and the
    /// first error.
    Many {
        answered: BTreeMap<String, u32>,
        failed: u32,
        why: Option<ActionError>,
    },
    /// The action succeeded and has no data to report.
    Done,
    /// The result of a path MTU probe. `mtu` is the path MTU that the sender's kernel reports, and
    /// `arrived` is the largest packet delivered, both in bytes. `refused_beyond` is true if
    /// sending `mtu + 1` bytes failed.
    PathMtu {
        mtu: u16,
        arrived: u16,
        refused_beyond: bool,
    },
    /// The addresses that the name resolved to.
    Addresses(Vec<IpAddr>),
    /// Packet counts: all captured packets, those with the secret marker, and those with the
    /// control marker.
    Captured {
        packets: u64,
        secret: u64,
        control: u64,
    },
    /// The action failed; `after` is the elapsed time in milliseconds.
    Failed { why: ActionError, after: u32 },
}

/// The response of a test server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Answer {
    /// The name of the server's pod.
    pub(crate) pod: String,
    /// The source address of the request, as the server saw it.
    pub(crate) source: IpAddr,
}

/// Why an action failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ActionError {
    /// The request timed out.
    Timeout,
    /// The server or a firewall refused the connection.
    Refused,
    /// The host or network is unreachable.
    Unreachable,
    /// The response was corrupt or truncated.
    Corrupt,
    /// The name does not exist.
    NoSuchName,
    /// The container lacks the permission for this action.
    NotPermitted,
    /// Any other error, as a message.
    Other(String),
}

impl fmt::Display for ActionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Timeout => "no answer",
            Self::Refused => "refused",
            Self::Unreachable => "unreachable",
            Self::Corrupt => "corrupt response",
            Self::NoSuchName => "the name does not exist",
            Self::NotPermitted => "not permitted in this container",
            Self::Other(text) => text,
        })
    }
}
