//! Removes interfaces without blocking other requests.
//!
//! `RTM_DELLINK` returns only when all references to the interface are gone. That takes about
//! 20 ms, mostly spent waiting, so the request runs on its own thread. Interfaces that are deleted
//! together share one wait: they are moved into a temporary link group, and the group is deleted.
//! Deleting two hundred interfaces then takes as long as deleting two.
//!
//! ```text
//! move each into a new group  ─►  list: is anything else in it?  ─ no ─►  remove the group
//!                                                                ─ yes ─► remove one after another
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Mutex, PoisonError};

use futures_util::future::join_all;
use libc::NETLINK_ROUTE;
use netlink_packet_core::{NLM_F_ACK, NetlinkPayload};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use netlink_sys::Socket;
use rtnetlink::LinkUnspec;
use tokio::sync::oneshot;

use super::batch;
use super::netlink::{Kernel, REPLY_TIMEOUT, ask};
use crate::error::Error;

/// The minimum number of interfaces to delete as a link group. Fewer interfaces are deleted
/// individually.
const MIN_GROUP_SIZE: usize = 2;

/// The bit that marks a link group ID as temporary. The remaining bits hold the ifindex of one of
/// the interfaces being deleted, which makes the ID unique.
const REMOVAL_GROUP: u32 = 1 << 31;

const OPERATION: &str = "remove";

/// A blocking netlink socket for deleting interfaces, and its last sequence number.
pub(crate) struct Removal(Mutex<(Socket, u32)>);

impl Removal {
    pub(crate) fn open() -> io::Result<Self> {
        Socket::new(NETLINK_ROUTE).map(|socket| Self(Mutex::new((socket, 0))))
    }

    /// Sends `RTM_DELLINK` and blocks until the kernel replies.
    fn ask(&self, which: LinkMessage) -> io::Result<()> {
        let mut guard = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (socket, number) = &mut *guard;
        *number = number.wrapping_add(1);
        let request = (RouteNetlinkMessage::DelLink(which), NLM_F_ACK);
        batch::send(socket, request, *number)?;

        loop {
            let mut datagram = [0; batch::REPLY];
            let length = socket.recv(&mut datagram, 0)?;
            let answer = batch::read(&datagram[..length])?;
            // Other sequence numbers are replies to earlier requests, left in the socket after a
            // failed read.
            if answer.header.sequence_number == *number {
                if let NetlinkPayload::Error(error) = answer.payload
                    && !error.is_ack()
                {
                    return Err(error.to_io());
                }
                return Ok(());
            }
        }
    }
}

/// Removes one interface. If it does not exist, that is an error (`ENODEV`).
pub(crate) async fn one(kernel: &Kernel, name: &str) -> Result<(), Error> {
    remove(kernel, name, LinkUnspec::new_with_name(name).build()).await
}

/// Removes the interfaces in `links`, a map from name to ifindex. Returns the error for each
/// interface that could not be removed.
pub(crate) async fn many(
    kernel: &Kernel,
    links: &BTreeMap<String, u32>,
) -> BTreeMap<String, Error> {
    let mut failed = BTreeMap::new();
    if links.len() >= MIN_GROUP_SIZE {
        let are_removed = remove_group(kernel, links).await;
        if are_removed {
            return failed;
        }
    }
    for (name, index) in links {
        if let Err(error) = remove(kernel, name, LinkUnspec::new_with_ifindex(*index).build()).await
            && !error.is(&[libc::ENODEV])
        {
            failed.insert(name.clone(), error);
        }
    }
    failed
}

/// Moves the interfaces into a temporary link group and deletes the group. Returns false if that
/// failed, or if the group also contains other interfaces.
async fn remove_group(kernel: &Kernel, links: &BTreeMap<String, u32>) -> bool {
    let Some(group) = links.values().min().map(|index| REMOVAL_GROUP | index) else {
        return true;
    };
    let regroup = links.iter().map(|(name, index)| async move {
        let message = LinkUnspec::new_with_ifindex(*index)
            .link_group(group)
            .build();
        let request = kernel.handle.link().change(message).execute();
        ask(name, "set the link group of", request).await
    });
    let moved: Vec<Result<(), Error>> = join_all(regroup).await;
    if moved
        .iter()
        .any(|moved| matches!(moved, Err(error) if !error.is(&[libc::ENODEV])))
    {
        return false;
    }
    if moved.iter().all(Result::is_err) {
        // All errors are `ENODEV`, so nothing is left to delete.
        return true;
    }

    // Deleting a group deletes all its members, whoever has put them there.
    let ours: BTreeSet<u32> = links.values().copied().collect();
    let Ok(existing) = kernel.links().await else {
        return false;
    };
    let has_foreign_member = existing.iter().any(|link| {
        link.attributes.contains(&LinkAttribute::Group(group)) && !ours.contains(&link.header.index)
    });
    if has_foreign_member {
        return false;
    }

    let mut message = LinkMessage::default();
    message.attributes.push(LinkAttribute::Group(group));
    match remove(kernel, "container links", message).await {
        Ok(()) => true,
        // `ENODEV` means that all the interfaces have already been deleted.
        Err(error) => error.is(&[libc::ENODEV]),
    }
}

async fn remove(kernel: &Kernel, object: &str, which: LinkMessage) -> Result<(), Error> {
    let Some(removal) = kernel.removal.clone() else {
        return Err(Error::refused(
            object,
            "interface removal is not supported in this namespace",
        ));
    };
    let (reply, asked) = oneshot::channel();
    // Use a plain thread, because `spawn_blocking` panics if the system cannot create a thread.
    let thread = std::thread::Builder::new().name("weft-remove".to_owned());
    if let Err(error) = thread.spawn(move || reply.send(removal.ask(which))) {
        let error = io::Error::other(format!("cannot start a thread: {error}"));
        return Err(Error::kernel(object, OPERATION, &error));
    }
    match tokio::time::timeout(REPLY_TIMEOUT, asked).await {
        Ok(Ok(done)) => done.map_err(|error| Error::kernel(object, OPERATION, &error)),
        Ok(Err(_)) => Err(Error::kernel(
            object,
            OPERATION,
            &io::Error::other("the removal thread exited early"),
        )),
        Err(_) => {
            let seconds = REPLY_TIMEOUT.as_secs();
            Err(Error::Timeout {
                object: object.to_owned(),
                operation: OPERATION,
                seconds,
            })
        }
    }
}
