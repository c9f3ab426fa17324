//! A netlink socket that survives temporary errors.
//!
//! `netlink-proto` treats any failed system call as fatal, and fails all later requests. But under
//! memory pressure the kernel may fail one call and accept the next, so this wrapper retries
//! transient errors. If they persist, the request is dropped like a lost datagram, and the caller
//! retries after its timeout.

use std::cell::RefCell;
use std::io;
use std::task::{Context, Poll, ready};

use netlink_sys::{AsyncSocket, Socket, SocketAddr, TokioSocket};

use super::interrupted::Interruptions;
use crate::error::TEMPORARY;

/// The maximum number of attempts for one system call.
const ATTEMPTS: usize = 8;

/// An async netlink socket that retries transient errors.
pub(super) struct Retrying {
    socket: TokioSocket,
    interruptions: RefCell<Interruptions>,
}

/// Whether an error is transient, so that retrying the call may succeed.
fn is_temporary(error: &io::Error) -> bool {
    error
        .raw_os_error()
        .is_some_and(|errno| TEMPORARY.contains(&errno))
}

/// Retries a call until it succeeds or fails permanently. Returns `None` if every attempt failed
/// transiently.
fn until_done<T>(mut call: impl FnMut() -> Poll<io::Result<T>>) -> Poll<Option<io::Result<T>>> {
    for _ in 0..ATTEMPTS {
        match ready!(call()) {
            Err(error) if is_temporary(&error) => {
                tracing::debug!(%error, "retrying a netlink call")
            }
            done => return Poll::Ready(Some(done)),
        }
    }
    Poll::Ready(None)
}

/// Retries a synchronous call after transient errors, and returns the last error if all attempts
/// fail.
pub(super) fn retry<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    match until_done(|| Poll::Ready(call())) {
        Poll::Ready(Some(done)) => done,
        Poll::Ready(None) | Poll::Pending => call(),
    }
}

impl AsyncSocket for Retrying {
    fn socket_ref(&self) -> &Socket {
        self.socket.socket_ref()
    }

    fn from_socket(socket: Socket) -> io::Result<Self> {
        Ok(Self {
            socket: TokioSocket::from_socket(socket)?,
            interruptions: RefCell::default(),
        })
    }

    fn poll_send(&self, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        // A request that cannot be sent counts as sent, because an error would end the connection.
        until_done(|| self.socket.poll_send(cx, buf)).map(|sent| sent.unwrap_or(Ok(buf.len())))
    }

    fn poll_send_to(
        &self,
        cx: &mut Context<'_>,
        buf: &[u8],
        addr: &SocketAddr,
    ) -> Poll<io::Result<usize>> {
        until_done(|| self.socket.poll_send_to(cx, buf, addr))
            .map(|sent| sent.unwrap_or(Ok(buf.len())))
    }

    fn poll_recv(&self, cx: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
        until_done(|| self.socket.poll_recv(cx, buf))
            .map(|read| read.unwrap_or_else(|| Err(overrun())))
    }

    fn poll_recv_from(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        until_done(|| self.socket.poll_recv_from(cx, buf))
            .map(|read| read.unwrap_or_else(|| Err(overrun())))
    }

    fn poll_recv_from_full(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Vec<u8>, SocketAddr)>> {
        // This is the method with which `netlink-proto` reads.
        let read = ready!(until_done(|| self.socket.poll_recv_from_full(cx)));
        let (mut datagram, sender) = read.unwrap_or_else(|| Err(overrun()))?;
        self.interruptions.borrow_mut().defer(&mut datagram);
        Poll::Ready(Ok((datagram, sender)))
    }
}

/// Returns an `ENOBUFS` error, which signals lost messages. `netlink-proto` treats every other
/// receive error as fatal.
fn overrun() -> io::Error {
    io::Error::from_raw_os_error(libc::ENOBUFS)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates calls that return these errno values (0 is success). Returns the result and the
    /// number of calls.
    fn made(outcomes: &[i32]) -> (Poll<Option<io::Result<usize>>>, usize) {
        let mut calls = 0;
        let end = until_done(|| {
            let outcome = outcomes.get(calls).copied().unwrap_or_default();
            calls += 1;
            Poll::Ready(if outcome == 0 {
                Ok(7)
            } else {
                Err(io::Error::from_raw_os_error(outcome))
            })
        });
        (end, calls)
    }

    #[test]
    fn a_temporary_error_is_followed_by_another_attempt() {
        let (end, calls) = made(&[libc::ENOBUFS, libc::EINTR, libc::ENOMEM]);
        assert!(matches!(end, Poll::Ready(Some(Ok(7)))), "{end:?}");
        assert_eq!(calls, 4);
    }

    #[test]
    fn a_lasting_error_ends_it_at_once() {
        let (end, calls) = made(&[libc::EBADF]);
        assert!(matches!(end, Poll::Ready(Some(Err(_)))), "{end:?}");
        assert_eq!(calls, 1);
    }

    #[test]
    fn it_gives_up_when_the_errors_do_not_end() {
        let (end, calls) = made(&[libc::ENOBUFS; 100]);
        assert!(matches!(end, Poll::Ready(None)), "{end:?}");
        assert_eq!(calls, ATTEMPTS);
    }

    #[test]
    fn an_empty_socket_is_no_error() {
        let waiting: Poll<Option<io::Result<()>>> = until_done(|| Poll::Pending);
        assert!(waiting.is_pending());
    }
}
