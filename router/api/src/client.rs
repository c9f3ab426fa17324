//! The blocking client: each request has its own connection and one deadline.
//!
//! Most requests go by HTTP to the API socket. Those that pass file descriptors go as one packet to
//! the *attach socket*. The crate documentation describes both.

use std::{
    io::{self, IoSlice},
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::net::UnixStream,
    },
    path::{Path, PathBuf},
    time::Duration,
};

use nix::{
    errno::Errno,
    sys::{
        socket::{
            AddressFamily, ControlMessage, MsgFlags, SockFlag, SockType, UnixAddr, connect,
            sendmsg, setsockopt, socket, sockopt,
        },
        time::TimeVal,
    },
};
use serde::de::DeserializeOwned;

use crate::{Answer, ApiError, Descriptors, Request, Response, deadline::Deadline, http, sys};

/// The HTTP path of every request.
pub const CALL_PATH: &str = "/v1/call";

/// The maximum packet size on the attach socket in either direction, in bytes.
pub(crate) const LARGEST_PACKET: usize = 64 << 10;

/// Extra time added to the client's timeout, so that the router times out first and can report the
/// cause. It comes on top of the margin in `Request::client_timeout`.
const EXTRA_TIMEOUT: Duration = Duration::from_secs(2);

/// Derives the attach socket's path from the API socket's path: `weft.sock` becomes
/// `weft-attach.sock`.
pub fn attach_socket(socket: &Path) -> PathBuf {
    socket_beside(socket, "-attach")
}

pub(crate) fn socket_beside(socket: &Path, suffix: &str) -> PathBuf {
    let mut name = socket.file_stem().unwrap_or_default().to_owned();
    name.push(suffix);
    if let Some(extension) = socket.extension() {
        name.push(".");
        name.push(extension);
    }
    socket.with_file_name(name)
}

/// A client for the router's Unix sockets. It opens a new connection for every request.
#[derive(Clone, Debug)]
pub struct Client {
    socket: PathBuf,
    /// The overall deadline for all requests.
    deadline: Option<Deadline>,
}

impl Client {
    /// Creates a client for the API socket at this path.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: socket.into(),
            deadline: None,
        }
    }

    /// Sets an overall deadline for all further requests.
    #[must_use]
    pub fn within(self, timeout: Duration) -> Self {
        Self {
            deadline: Some(Deadline::after(timeout)),
            ..self
        }
    }

    /// Whether the deadline set by [`Client::within`] is still in the future.
    pub fn has_time(&self) -> bool {
        self.deadline.is_none_or(|deadline| deadline.left().is_ok())
    }

    fn deadline(&self, request: &Request) -> Deadline {
        let deadline = Deadline::after(request.client_timeout() + EXTRA_TIMEOUT);
        self.deadline.map_or(deadline, |limit| limit.min(deadline))
    }

    /// Sends a request and waits for the response.
    ///
    /// # Errors
    ///
    /// The router's error; `NoRouter` if no router is listening; `NotNow` if it does not respond in
    /// time.
    pub fn call(&self, request: &Request) -> Result<Response, ApiError> {
        self.call_as(request)
    }

    /// Like [`Self::call`], for a type that reads only a part of [`Response`].
    ///
    /// # Errors
    ///
    /// Also fails if the response does not fit `T`.
    pub fn call_as<T: DeserializeOwned>(&self, request: &Request) -> Result<T, ApiError> {
        let deadline = self.deadline(request);
        let body = encode(request)?;
        let stream = open(&self.socket, SockType::Stream, deadline)
            .map_err(|error| not_connected(&self.socket, &error))?;
        let answer = http::post(&mut UnixStream::from(stream), CALL_PATH, &body, deadline);
        decode(&answer.map_err(|error| self.lost(&error))?)
    }

    /// Sends a request together with the descriptors of a network namespace.
    ///
    /// # Errors
    ///
    /// The router's error; `NoRouter` if no router is listening; `NotNow` if it does not respond in
    /// time.
    pub fn call_with(
        &self,
        request: &Request,
        descriptors: &Descriptors,
    ) -> Result<Response, ApiError> {
        self.call_with_as(request, descriptors)
    }

    /// Like [`Self::call_with`], for a type that reads only a part of [`Response`].
    ///
    /// # Errors
    ///
    /// Also fails if the response does not fit `T`.
    pub fn call_with_as<T: DeserializeOwned>(
        &self,
        request: &Request,
        descriptors: &Descriptors,
    ) -> Result<T, ApiError> {
        let deadline = self.deadline(request);
        let body = encode_packet(request)?;
        let path = attach_socket(&self.socket);
        let socket = open(&path, SockType::SeqPacket, deadline)
            .map_err(|error| not_connected(&path, &error))?;
        let answer = exchange(&socket, &body, descriptors, deadline);
        decode(&answer.map_err(|error| self.lost(&error))?)
    }

    /// Waits for the router to exit. Returns false if it is still running after the timeout.
    ///
    /// The client holds a connection to the attach socket, which the kernel closes when the router
    /// exits.
    pub fn wait_for_end(&self, timeout: Duration) -> bool {
        let deadline = Deadline::after(timeout);
        loop {
            let Ok(socket) = open(&attach_socket(&self.socket), SockType::SeqPacket, deadline)
            else {
                return deadline.left().is_ok();
            };
            // However this read ends, the next `open` shows whether the router still listens.
            let read = set_timeout(&socket, deadline).and_then(|()| sys::receive(socket.as_fd()));
            if read.is_err() && deadline.left().is_err() {
                return false;
            }
        }
    }

    /// Converts an I/O error on an established connection into an API error.
    fn lost(&self, error: &io::Error) -> ApiError {
        let socket = self.socket.display();
        let kind = error.kind();
        if matches!(kind, io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock) {
            ApiError::not_now(format!("the router on {socket} did not respond in time"))
        } else if matches!(
            kind,
            io::ErrorKind::UnexpectedEof
                | io::ErrorKind::BrokenPipe
                | io::ErrorKind::ConnectionReset
        ) {
            ApiError::no_router(format!("the router on {socket} exited before responding"))
        } else {
            ApiError::failed(format!("request to the router on {socket} failed: {error}"))
        }
    }
}

/// Connects to a socket. The send timeout also applies to `connect`, which can block if the router
/// stops accepting.
fn open(path: &Path, kind: SockType, deadline: Deadline) -> io::Result<OwnedFd> {
    let socket = socket(AddressFamily::Unix, kind, SockFlag::SOCK_CLOEXEC, None)?;
    setsockopt(&socket, sockopt::SendTimeout, &time_value(deadline.left()?))?;
    connect(socket.as_raw_fd(), &UnixAddr::new(path)?)?;
    Ok(socket)
}

/// Converts an I/O error from connecting to the socket into an API error.
fn not_connected(path: &Path, error: &io::Error) -> ApiError {
    let shown = path.display();
    if UnixAddr::new(path).is_err() {
        return ApiError::usage(format!("the socket path {shown} is longer than 107 bytes"));
    }
    match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::ENOENT | Errno::ECONNREFUSED | Errno::ENOTDIR) => {
            ApiError::no_router(format!("no router answers on {shown}"))
        }
        Some(Errno::EACCES | Errno::EPERM) => ApiError::failed(format!(
            "permission denied for {shown}; run this command as root"
        )),
        // The listen backlog has stayed full until the send timeout.
        Some(Errno::EAGAIN) => {
            ApiError::not_now(format!("the router on {shown} did not respond in time"))
        }
        None if error.kind() == io::ErrorKind::TimedOut => ApiError::not_now(format!(
            "timed out before connecting to the router on {shown}"
        )),
        _ => ApiError::failed(format!("cannot connect to {shown}: {error}")),
    }
}

/// Sends one packet with the descriptors (`SCM_RIGHTS`) and receives the reply.
fn exchange(
    socket: &OwnedFd,
    body: &[u8],
    fds: &Descriptors,
    deadline: Deadline,
) -> io::Result<Vec<u8>> {
    let raw = [fds.netns.as_raw_fd(), fds.netlink.as_raw_fd()];
    let rights = [ControlMessage::ScmRights(&raw)];
    sendmsg::<UnixAddr>(
        socket.as_raw_fd(),
        &[IoSlice::new(body)],
        &rights,
        MsgFlags::MSG_NOSIGNAL,
        None,
    )?;
    set_timeout(socket, deadline)?;
    let (answer, _) = sys::receive(socket.as_fd())?;
    Ok(answer)
}

fn set_timeout(socket: &OwnedFd, deadline: Deadline) -> io::Result<()> {
    let timeout = time_value(deadline.left()?);
    Ok(setsockopt(socket, sockopt::ReceiveTimeout, &timeout)?)
}

fn time_value(duration: Duration) -> TimeVal {
    // The width of `time_t` differs between targets.
    let seconds = duration.as_secs().try_into().unwrap_or(i32::MAX.into());
    TimeVal::new(seconds, duration.subsec_micros().into())
}

fn encode(request: &Request) -> Result<Vec<u8>, ApiError> {
    serde_json::to_vec(request)
        .map_err(|error| ApiError::usage(format!("cannot encode the request: {error}")))
}

/// Encodes a request that has to fit into one packet.
fn encode_packet(request: &Request) -> Result<Vec<u8>, ApiError> {
    let body = encode(request)?;
    if body.len() > LARGEST_PACKET {
        return Err(ApiError::usage(format!(
            "request size of {} bytes exceeds the limit of {LARGEST_PACKET} bytes",
            body.len()
        )));
    }
    Ok(body)
}

fn decode<T: DeserializeOwned>(answer: &[u8]) -> Result<T, ApiError> {
    match serde_json::from_slice::<Answer<T>>(answer) {
        Ok(answer) => answer.into(),
        Err(error) => Err(ApiError::failed(format!(
            "cannot decode the router's response; check that client and router have the same \
             version: {error}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorCode;

    #[test]
    fn the_attach_socket_is_in_the_directory_of_the_api_socket() {
        for (socket, attach) in [
            ("/run/weft/weft.sock", "/run/weft/weft-attach.sock"),
            ("/x/foo.sock", "/x/foo-attach.sock"),
            ("/x/foo", "/x/foo-attach"),
            ("weft.sock", "weft-attach.sock"),
        ] {
            assert_eq!(attach_socket(Path::new(socket)), Path::new(attach));
        }
    }

    #[test]
    fn a_router_that_does_not_answer_in_time_means_not_now() {
        let directory = std::env::temp_dir().join(format!("weft-client-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let path = directory.join("weft.sock");
        let _listening = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let client = Client::new(&path).within(Duration::from_millis(50));
        for time_is_left in [true, false] {
            assert_eq!(client.has_time(), time_is_left);
            let error = client.call(&Request::Status).unwrap_err();
            assert_eq!(error.code, ErrorCode::NotNow, "{error}");
        }
        std::fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn a_socket_without_a_listener_means_no_router() {
        for path in ["/no/such/dir/weft.sock", "/dev/null", "/dev/null/weft.sock"] {
            let error = Client::new(path).call(&Request::Status).unwrap_err();
            assert_eq!(error.code, ErrorCode::NoRouter, "{error}");
        }
        let error = Client::new("x".repeat(200))
            .call(&Request::Status)
            .unwrap_err();
        assert_eq!(error.code, ErrorCode::Usage);
    }
}
