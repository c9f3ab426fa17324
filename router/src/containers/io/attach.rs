//! The attach socket: a client sends one packet with a request and two descriptors, and receives
//! one with the answer.
//!
//! This socket is separate from the HTTP API because HTTP cannot carry file descriptors. The first
//! descriptor must be a network namespace other than the router's own, and the second must be a
//! netlink socket.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::socket::{MsgFlags, NetlinkAddr, SockType, getsockname, sendmsg};
use tokio::io::Interest;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weft_api::{Answer, ApiError, Descriptors, Request, Response, attach_socket, netns, receive};

use super::spool::Spool;
use crate::api::io::server::{IncomingCall, ask};
use crate::api::io::socket::{SocketError, SocketFile, bind_private};

/// The maximum number of concurrent connections; further clients wait in the listen backlog.
/// Concurrent calls share one write of the state file.
const CONNECTIONS: usize = 64;
/// How long a client may take to send its packet or to receive the answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The attach socket, bound and ready for [`Self::serve`].
#[derive(Debug)]
pub struct AttachSocket {
    listener: UnixListener,
    file: SocketFile,
    api: PathBuf,
}

impl AttachSocket {
    /// Listens on the path derived from the API socket `api`. Must be called within the tokio
    /// runtime.
    ///
    /// # Errors
    ///
    /// Returns `Live` if another router is already listening on that path.
    pub fn bind(api: &Path) -> Result<Self, SocketError> {
        let path = attach_socket(api);
        let (listener, file) = bind_private(&path, SockType::SeqPacket)?;
        let listener = UnixListener::from_std(listener)
            .map_err(|reason| SocketError::Refused { path, reason })?;
        Ok(Self {
            listener,
            file,
            api: api.to_owned(),
        })
    }

    /// Serves clients until the receiver of `calls` is dropped, then finishes the replies in
    /// progress and removes the socket. The caller must apply its own timeout to this shutdown.
    pub async fn serve(mut self, calls: mpsc::Sender<IncomingCall>) {
        self.file.keep_directories();
        let mut spool = Spool::of(&self.api);
        // Requests that were spooled while the router was down precede every new attach.
        spool.process(&calls).await;
        let mut connections = JoinSet::new();
        loop {
            let has_room = connections.len() < CONNECTIONS;
            tokio::select! {
                biased;
                () = calls.closed() => break,
                () = spool.next_scan() => spool.process(&calls).await,
                Some(_) = connections.join_next() => {}
                accepted = self.listener.accept(), if has_room => match accepted {
                    Ok((stream, _)) => drop(connections.spawn(serve_one(stream, calls.clone()))),
                    Err(error) => pause_after(error).await,
                },
            }
        }
        connections.join_all().await;
    }
}

/// Backs off after a failed `accept`. If the process is out of descriptors, an immediate retry
/// would spin.
async fn pause_after(error: io::Error) {
    tracing::warn!(%error, "failed to accept a connection on the attach socket");
    sleep(Duration::from_millis(100)).await;
}

/// Receives one packet and answers it. If the client goes away, the call is dropped.
async fn serve_one(stream: UnixStream, calls: mpsc::Sender<IncomingCall>) {
    let first = tokio::select! {
        biased;
        () = calls.closed() => return,
        first = timeout(REQUEST_TIMEOUT, packet(&stream)) => first,
    };
    let result = match first {
        Ok(Ok((body, descriptors))) => tokio::select! {
            biased;
            // The client has closed the connection, or has sent a second packet, which is not
            // allowed.
            _ = packet(&stream) => return,
            result = pass_on(&body, descriptors, &calls) => result,
        },
        Ok(Err(error)) if error.kind() != io::ErrorKind::UnexpectedEof => Err(unreadable(&error)),
        // The client has gone, or has sent nothing in time.
        Ok(Err(_)) | Err(_) => return,
    };
    let _ = timeout(REQUEST_TIMEOUT, send(&stream, result)).await;
}

/// Returns the error to send to a client whose packet could not be received.
fn unreadable(error: &io::Error) -> ApiError {
    // The kernel could not hand over the descriptors that came with the packet.
    if error.raw_os_error() == Some(libc::ENOBUFS) {
        return ApiError::not_now(
            "the router has reached its limit of open files (`ulimit -n`); try again",
        );
    }
    ApiError::usage(format!("malformed packet: {error}"))
}

/// Waits for a packet and its descriptors.
async fn packet(stream: &UnixStream) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
    stream
        .async_io(Interest::READABLE, || receive(stream.as_fd()))
        .await
}

/// Validates a packet and forwards the request to the event loop.
async fn pass_on(
    body: &[u8],
    fds: Vec<OwnedFd>,
    calls: &mpsc::Sender<IncomingCall>,
) -> Result<Response, ApiError> {
    ask(calls, decode(body)?, Some(checked(fds)?)).await
}

/// Decodes a request, which must be an attach request.
fn decode(body: &[u8]) -> Result<Request, ApiError> {
    match Request::from_json(body) {
        Ok(request) if request.needs_descriptors() => Ok(request),
        Ok(_) => Err(ApiError::usage(
            "only requests to attach a container can be sent to the attach socket",
        )),
        Err(error) => Err(error),
    }
}

/// Checks that the client sent exactly two descriptors: a network namespace and a netlink socket.
fn checked(descriptors: Vec<OwnedFd>) -> Result<Descriptors, ApiError> {
    let [netns, netlink] = <[OwnedFd; 2]>::try_from(descriptors).map_err(|descriptors| {
        ApiError::usage(format!(
            "a request to attach has two descriptors, not {}",
            descriptors.len()
        ))
    })?;
    let broken = |error: io::Error| {
        ApiError::failed(format!("cannot inspect the network namespace: {error}"))
    };
    if !netns::is_network_namespace(&netns).map_err(broken)? {
        return Err(ApiError::usage(
            "the first descriptor is not a network namespace",
        ));
    }
    if netns::is_own(&netns).map_err(broken)? {
        return Err(ApiError::failed(
            "that is the network namespace of the router itself",
        ));
    }
    if getsockname::<NetlinkAddr>(netlink.as_raw_fd()).is_err() {
        return Err(ApiError::usage(
            "the second descriptor is not a netlink socket",
        ));
    }
    Ok(Descriptors { netns, netlink })
}

async fn send(stream: &UnixStream, result: Result<Response, ApiError>) -> io::Result<usize> {
    let body = Answer::from(result).to_json()?;
    let parts = [IoSlice::new(&body)];
    let send = || {
        let flags = MsgFlags::MSG_NOSIGNAL;
        Ok(sendmsg::<()>(stream.as_raw_fd(), &parts, &[], flags, None)?)
    };
    stream.async_io(Interest::WRITABLE, send).await
}

#[cfg(test)]
mod tests;
