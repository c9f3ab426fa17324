//! A netlink connection to the kernel of one namespace. Every request has a timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, ready};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{Stream, StreamExt, TryStreamExt};
use libc::NETLINK_ROUTE;
use netlink_packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{LinkExtMask, LinkMessage};
use netlink_sys::AsyncSocket as _;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use rtnetlink::proto::NetlinkProtoError;
use rtnetlink::{Handle, LinkMessageBuilder, LinkUnspec};

use super::removal::Removal;
use super::retrying::Retrying;
use crate::error::Error;

/// The timeout for one netlink request. The kernel replies at once unless the RTNL lock is held.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// How many times a netlink dump is retried while the socket is busy with another dump, and the
/// delay between retries.
const ATTEMPTS: usize = 100;
const PAUSE: Duration = Duration::from_millis(5);
/// The errno of a dump during which the table changed (`NLM_F_DUMP_INTR`). It may have skipped rows
/// that existed all along.
pub(super) const INTERRUPTED: i32 = libc::EINTR;
/// How often a dump is made before its interruption counts as a failure.
pub(super) const DUMPS: usize = 10;
/// How often the interfaces are dumped before interrupted dumps must do. While containers come and
/// go, the kernel may interrupt every one.
const LINK_DUMPS: usize = 3;

/// A netlink connection to one network namespace. Cheap to clone; its background task ends when the
/// last clone is dropped.
#[derive(Clone)]
pub(crate) struct Kernel {
    /// The rtnetlink handle for requests.
    pub(crate) handle: Handle,
    /// A socket in the same namespace, for ioctls. `None` for a container's namespace, where we
    /// have only netlink, and for a `strict` connection.
    socket: Option<Arc<OwnedFd>>,
    /// The socket for deleting interfaces. `None` for a container's namespace, in which Weft never
    /// deletes interfaces.
    pub(crate) removal: Option<Arc<Removal>>,
}

impl Kernel {
    /// Connects to the namespace of the calling thread.
    pub(crate) fn open() -> Result<Self, Error> {
        let failed = |error: io::Error| Error::kernel("netlink socket", "open", &error);
        let (connection, handle, _) =
            rtnetlink::from_socket(Retrying::new(NETLINK_ROUTE).map_err(failed)?);
        let ioctl = socket(
            AddressFamily::Inet,
            SockType::Datagram,
            SockFlag::SOCK_CLOEXEC,
            None,
        )
        .map_err(|errno| failed(errno.into()))?;
        tokio::spawn(connection);
        let removal = Removal::open().map_err(failed)?;
        Ok(Self {
            handle,
            socket: Some(Arc::new(ioctl)),
            removal: Some(Arc::new(removal)),
        })
    }

    /// Opens a connection with strict checking (`NETLINK_GET_STRICT_CHK`) in the namespace of the
    /// calling thread. Without strict checking, the kernel ignores the filter attributes of dump
    /// requests.
    pub(crate) fn strict() -> Result<Self, Error> {
        let failed = |error: io::Error| Error::kernel("netlink socket", "open", &error);
        let socket = Retrying::new(NETLINK_ROUTE).map_err(failed)?;
        let (connection, handle, _) =
            rtnetlink::from_socket_with_strict_check(socket).map_err(failed)?;
        tokio::spawn(connection);
        Ok(Self {
            handle,
            socket: None,
            removal: None,
        })
    }

    /// Connects through a duplicate of a netlink socket that another process opened in a
    /// container's namespace. Requests then act on that namespace, without `setns`.
    pub(crate) fn through(netlink: &OwnedFd) -> Result<Self, Error> {
        let copy = netlink
            .try_clone()
            .map_err(|error| Error::kernel("container's netlink socket", "use", &error))?;
        let failed =
            |error: io::Error| Error::kernel("netlink socket of the container", "use", &error);
        let socket = Retrying::from_socket(copy.into()).map_err(failed)?;
        let (connection, handle, _) = rtnetlink::from_socket(socket);
        tokio::spawn(connection);
        Ok(Self {
            handle,
            socket: None,
            removal: None,
        })
    }

    /// The socket for ioctls.
    pub(crate) fn socket(&self) -> Result<BorrowedFd<'_>, Error> {
        let none = || Error::refused("ioctl", "no ioctl socket is available in this namespace");
        self.socket.as_deref().map(AsFd::as_fd).ok_or_else(none)
    }

    /// Sends a raw request that `rtnetlink` has no builder for, and returns the replies. ACKs are
    /// not included, so an empty `Ok` means success.
    pub(crate) async fn send(
        &self,
        message: RouteNetlinkMessage,
        flags: u16,
    ) -> Result<Vec<RouteNetlinkMessage>, rtnetlink::Error> {
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | flags;
        let mut answers = pin!(readable(self.handle.request(request)?));
        let mut found = Vec::new();
        while let Some(answer) = answers.try_next().await? {
            if let NetlinkPayload::Error(error) = answer.payload {
                return Err(rtnetlink::Error::NetlinkError(error));
            }
            if let NetlinkPayload::InnerMessage(inner) = answer.payload {
                found.push(inner);
            }
        }
        Ok(found)
    }

    /// Lists all interfaces. If every dump is interrupted, it looks up those that the last one
    /// lacks and an earlier one had.
    pub(crate) async fn links(&self) -> Result<Vec<LinkMessage>, Error> {
        let mut earlier = BTreeSet::new();
        let mut links = BTreeMap::new();
        for _ in 0..LINK_DUMPS {
            earlier.extend(links.into_keys());
            let is_complete;
            (links, is_complete) =
                retry_while_busy("interfaces", "list", || self.dump_links()).await?;
            if is_complete {
                return Ok(links.into_values().collect());
            }
        }

        earlier.retain(|index| !links.contains_key(index));
        let mut links: Vec<LinkMessage> = links.into_values().collect();
        for index in earlier {
            links.extend(self.link_at(index).await?);
        }
        Ok(links)
    }

    /// Returns the interfaces of one dump by their index, and whether it ran without interruption.
    async fn dump_links(&self) -> Result<(BTreeMap<u32, LinkMessage>, bool), rtnetlink::Error> {
        let mut links = BTreeMap::new();
        let family = netlink_packet_route::AddressFamily::Unspec;
        let request = self
            .handle
            .link()
            .dump()
            .set_filter_mask(family, LinkExtMask::SkipStats);
        let mut rows = pin!(readable(request.execute()));
        while let Some(row) = rows.next().await {
            if matches!(row, Err(rtnetlink::Error::IncompleteDump)) {
                return Ok((links, false));
            }
            let link = row?;
            links.insert(link.header.index, link);
        }
        Ok((links, true))
    }

    /// Looks up an interface by its index; None if there is none.
    pub(crate) async fn link_at(&self, index: u32) -> Result<Option<LinkMessage>, Error> {
        let request = || self.handle.link().dump().match_ifindex(index).execute();
        link_if_present(all(&format!("interface {index}"), "look up", request).await)
    }

    /// Looks up an interface by its name; None if there is none.
    pub(crate) async fn link(&self, name: &str) -> Result<Option<LinkMessage>, Error> {
        let request = || self.handle.link().dump().match_name(name).execute();
        link_if_present(all(name, "look up", request).await)
    }
}

/// Converts the result of looking up one link, for which `ENODEV` is not an error.
fn link_if_present(found: Result<Vec<LinkMessage>, Error>) -> Result<Option<LinkMessage>, Error> {
    match found {
        Err(error) if error.is(&[libc::ENODEV]) => Ok(None),
        found => found.map(first),
    }
}

/// Awaits a netlink request, with a timeout.
pub(crate) async fn ask<T>(
    object: &str,
    operation: &'static str,
    request: impl Future<Output = Result<T, rtnetlink::Error>>,
) -> Result<T, Error> {
    match tokio::time::timeout(REPLY_TIMEOUT, request).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(error)) => Err(Error::kernel(object, operation, &reason(error))),
        Err(_) => Err(Error::Timeout {
            object: object.to_owned(),
            operation,
            seconds: REPLY_TIMEOUT.as_secs(),
        }),
    }
}

/// Collects the results of a netlink dump. A socket can run only one dump at a time, so the request
/// is retried while the kernel returns `EBUSY`. That can happen when an earlier caller was
/// cancelled in the middle of its dump.
pub(crate) async fn all<T, S: Stream<Item = Result<T, rtnetlink::Error>>>(
    object: &str,
    operation: &'static str,
    dump: impl Fn() -> S,
) -> Result<Vec<T>, Error> {
    retry_while_busy(object, operation, || readable(dump()).try_collect()).await
}

/// Leaves out the replies that cannot be decoded, so that one odd object of another program does
/// not fail a whole dump.
fn readable<T, S: Stream<Item = Result<T, rtnetlink::Error>>>(
    replies: S,
) -> impl Stream<Item = S::Item> {
    use rtnetlink::Error::NetlinkProtoError as Protocol;
    replies.filter(|reply| {
        let Err(Protocol(NetlinkProtoError::MalformedMessage { error, .. })) = reply else {
            return ready(true);
        };
        tracing::debug!(%error, "skipping an unreadable netlink message");
        ready(false)
    })
}

/// Retries a request while the kernel returns `EBUSY`, and repeats a dump that it has interrupted.
pub(crate) async fn retry_while_busy<T, F: Future<Output = Result<T, rtnetlink::Error>>>(
    object: &str,
    operation: &'static str,
    request: impl Fn() -> F,
) -> Result<T, Error> {
    let mut dumps = 1;
    for _ in 0..ATTEMPTS {
        match ask(object, operation, request()).await {
            Err(error) if error.is(&[libc::EBUSY]) => {}
            Err(error) if error.is(&[INTERRUPTED]) && dumps < DUMPS => dumps += 1,
            answer => return answer,
        }
        tokio::time::sleep(PAUSE).await;
    }
    ask(object, operation, request()).await
}

/// Returns the first item of a dump.
pub(crate) fn first<T>(list: Vec<T>) -> Option<T> {
    list.into_iter().next()
}

/// Converts an `rtnetlink` error, keeping its errno if it has one.
#[expect(clippy::wildcard_enum_match_arm, reason = "no other has an errno")]
fn reason(error: rtnetlink::Error) -> io::Error {
    match &error {
        rtnetlink::Error::NetlinkError(message) => message.to_io(),
        rtnetlink::Error::RequestFailed => io::Error::other("the netlink socket is closed"),
        rtnetlink::Error::IncompleteDump => io::Error::from_raw_os_error(INTERRUPTED),
        _ => io::Error::other(error),
    }
}

/// Starts a link message for the interface with this name.
pub(crate) fn named(name: &str) -> LinkMessageBuilder<LinkUnspec> {
    LinkUnspec::new_with_name(name)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::process::Command;

    use futures_util::{FutureExt as _, stream};
    use netlink_packet_core::{DecodeError, NetlinkHeader};
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    fn add_bridges(count: usize) {
        let script = format!("for n in $(seq {count}); do ip link add type bridge || exit; done");
        let status = Command::new("sh").args(["-c", &script]).status();
        assert!(status.unwrap().success());
    }

    #[tokio::test]
    async fn an_interrupted_dump_of_links_is_read_to_its_end() {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        // Enough for several parts.
        add_bridges(200);
        let kernel = Kernel::open().unwrap();
        let mut dump = pin!(kernel.dump_links());
        let (links, is_complete) = loop {
            if let Some(result) = dump.as_mut().now_or_never() {
                break result.unwrap();
            }
            tokio::task::yield_now().await;
            add_bridges(1);
        };
        assert!(!is_complete && links.len() > 200);
        assert!(kernel.dump_links().await.unwrap().1);
    }

    #[tokio::test]
    async fn an_interrupted_dump_is_repeated_a_limited_number_of_times() {
        for interruptions in [0, 1, DUMPS - 1, DUMPS, usize::MAX] {
            let made = Cell::new(0);
            let dump = || {
                let number = made.replace(made.get() + 1);
                let end = (number < interruptions).then_some(Err(rtnetlink::Error::IncompleteDump));
                stream::iter([Ok(number)].into_iter().chain(end))
            };
            let rows = all("rows", "list", dump).await.ok();
            assert_eq!(rows, (interruptions < DUMPS).then(|| vec![interruptions]));
            assert!(made.get() <= DUMPS);
        }
    }

    #[tokio::test]
    async fn an_unreadable_row_does_not_fail_its_dump() {
        let dump = || {
            let unreadable = NetlinkProtoError::MalformedMessage {
                header: NetlinkHeader::default(),
                source: netlink_sys::SocketAddr::new(0, 0),
                error: DecodeError::from("odd"),
            };
            stream::iter([
                Ok(1),
                Err(rtnetlink::Error::NetlinkProtoError(unreadable)),
                Ok(2),
            ])
        };
        assert_eq!(all("rows", "list", dump).await.unwrap(), [1, 2]);
    }
}
