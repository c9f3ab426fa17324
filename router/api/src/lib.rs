//! Types and a blocking client for the router's local API.
//!
//! The router listens on two Unix sockets with mode 0600. Each connection carries one request.
//!
//! - The API socket (`weft.sock`) speaks HTTP/1.1 with JSON: `POST /v1/call` with a [`Request`]
//!   returns an [`Answer`] ([`Client::call`]).
//! - The attach socket (`weft-attach.sock`) is of type `SOCK_SEQPACKET`: a packet with a
//!   [`Request`] in JSON and two file descriptors ([`Descriptors`]) is answered by a packet with an
//!   [`Answer`] ([`Client::call_with`]).
//!
//! A third socket (`weft-dns.sock`) takes the DNS queries of Docker's containers ([`DnsQuestion`]).
//!
//! The crate needs no async runtime, because the CNI plugin that uses it runs only for
//! milliseconds.
//!
//! # Across versions
//!
//! During an upgrade or a rollback, the router and its clients differ in version.
//! `tests/golden/*/api` pins these rules:
//!
//! - **A request is honoured or refused.** The router refuses an unknown verb, field or value, and
//!   names it. So a new field has `#[serde(default, skip_serializing_if = …)]`, and a client that
//!   does not use it still works with an older router. Only what is merely displayed may have
//!   unknown fields: [`Problem`], [`PodName`] and [`DockerHeartbeat`].
//! - **A response is read as far as it is understood.** Unknown fields are skipped, and a new field
//!   has `#[serde(default)]`. An unknown enum value is read as `Unknown`, [`ErrorCode::Failed`] or
//!   [`Severity::Error`].
//! - A verb keeps its variant of [`Response`]. Policies and routes are never read in part, because
//!   clients act on them.
//!
//! # Example
//!
//! A client distinguishes a stopped router from a failed request.
//!
//! ```
//! use weft_api::{Client, ErrorCode, Request, Response};
//!
//! match Client::new("/nonexistent/weft.sock").call(&Request::Status) {
//!     Ok(Response::Status(status)) => println!("{} peers", status.peers.len()),
//!     Ok(other) => panic!("unexpected response: {other:?}"),
//!     Err(error) => assert_eq!(error.code, ErrorCode::NoRouter),
//! }
//! ```

mod answer;
mod client;
mod cni;
mod deadline;
mod dns;
mod docker;
mod entries;
mod error;
mod http;
mod lan;
mod listing;
mod membership;
mod names;
pub mod netns;
mod policy;
mod reach;
mod report;
mod request;
mod runtime;
mod settings;
mod sibling;
mod status;
mod sys;
mod token;

pub use answer::{Answer, Response};
pub use client::{CALL_PATH, Client, attach_socket};
pub use cni::{
    CniAdd, CniAttached, CniLease, CniName, CniRoute, LOOPBACK_SIGNATURE, PendingOperation,
    PodName, install_error_file, pending_directory,
};
pub use dns::{DNS_FRAME_LIMIT, DnsQuestion, DnsVerdict, dns_socket};
pub use docker::{
    DOCKER_ID, DOCKER_NETNS, DockerAttach, DockerContainer, DockerHeartbeat, DockerHost,
    DockerMembers, DockerNetwork, IgnoredOption, NetworkMembers, ReplyRoute, StoppedContainer,
};
pub use entries::{EntryState, ListedEntry};
pub use error::{ApiError, ErrorCode};
pub use lan::{
    Egress, FixedAddress, IdleBackend, PodAddresses, PodEgress, Published, Route, ServiceAddress,
    Vips,
};
pub use listing::{DISCOVER_LABEL, Listing, discovery_socket};
pub use membership::{
    Founded, IssuedToken, JoinedHost, ListedToken, RemovedPeer, Role, Sensitive, TokenState,
};
pub use names::{
    DNS_ADDRESS, DNS_DOMAIN, NAMES_LIMIT, Registration, RuntimeNames, alias_name, best_name_first,
    container_name, default_name, dns_name, full_name, is_short_id, machine_name, network_name,
    parse_full_name, project_namespace, split_name,
};
pub use netns::{Descriptors, Namespace, NetnsError};
pub use policy::{
    DeniedConnection, PolicyStatus, PolicyUpdate, PolicyVerdict, PolicyView, SentPolicies,
};
pub use reach::{Endpoint, OutOfRotation, Pong};
pub use report::{CallTimes, Counter, Metrics, Report};
pub use request::{Attach, Request, attachment_id};
pub use runtime::{DOCKER_NETWORK, PODMAN_NETWORK, Runtime};
pub use settings::LaunchSettings;
pub use sibling::sibling_program;
pub use status::{
    Attachment, AttachmentState, BadLink, Connection, ConnectionState, ContainerDrops, Datapath,
    DialError, Direction, Duplicate, FlowCache, Health, Ipam, IpamState, Owner, Peer, PeerProblem,
    Settlement, Status, ThisPeer, Transport,
};
pub use sys::receive;
pub use token::{Token, TokenError};
pub use weft_policy::{ContainerLabels, selectable_labels};
pub use weft_problem::{
    Check, Code, Command, Diagnosis, DropReason, Finding, Host, Installation, Problem, Remedy,
    Severity,
};

/// The path of the router's API socket, unless it is configured.
pub const DEFAULT_SOCKET: &str = "/run/weft/weft.sock";
