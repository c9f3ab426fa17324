//! Makes a container link, step by step. Each step can be undone.
//!
//! ```text
//! 1  check that both descriptors belong to one network namespace, and not to the host's
//! 2  check that our bridge exists, and that the name of the host end is free or ours
//! 3  make the pair in one request. One end is a port of the bridge from the start. The other is in the container, with its final
//!    name, MAC and MTU
//! 4  host end: set the alias, no IPv6 addresses, hairpin, up
//! 5  container: add addresses, up, routes (see `inside`)
//! 6  wait until the bridge forwards, then announce the container
//! ```
//!
//! When a step from 4 to 6 fails, or the call is dropped, the pair from step 3 is removed with everything on it. A link that
//! existed before is never removed because of a failure. What was changed on its host end is changed back.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use std::time::Duration;

use netlink_packet_route::link::LinkAttribute;
use nix::sys::stat::fstat;
use rtnetlink::LinkUnspec;

use super::apply::{self, apply};
use super::inside;
use super::kernel::{Kernel, ask};
use super::observe::{self, Observed};
use super::sys;
use crate::change::Change;
use crate::container::{Attached, ContainerLink};
use crate::desired::ContainerPort;
use crate::error::Error;
use crate::link::{Kind, Link};
use crate::names::BridgeName;
use crate::plan;

/// The longest pause while waiting for a port to forward. All pauses together are about a second.
const FORWARDING: Duration = Duration::from_millis(600);

/// One queue for each end of a pair. Without this, the kernel makes a queue for each processor and then removes all but
/// one, which takes longer than everything else (`veth_init_queues`).
const ONE_QUEUE: [LinkAttribute; 2] = [LinkAttribute::NumTxQueues(1), LinkAttribute::NumRxQueues(1)];

/// Makes the link, or completes one that exists.
pub(super) async fn attach(
    kernel: &Kernel,
    bridge: &BridgeName,
    link: &ContainerLink,
    namespace: BorrowedFd<'_>,
    netlink: OwnedFd,
) -> Result<Attached, Error> {
    let port = link.port()?;
    verify(kernel, namespace, netlink.as_fd())?;
    let inside = Kernel::through(netlink)?;

    let host_end = bridge.host_end(&port);
    let wanted = ContainerPort { mtu: link.mtu, up: true, hairpin: link.hairpin }.link(bridge, &port);
    let wanted = Link { mac: link.host_mac(), ..wanted };
    let observed = observe::pair(kernel, bridge, &host_end).await?;
    bridge_stands(&observed, bridge)?;
    plan::check(&host_end, &wanted, &observed.actual)?;

    let mut undo = Undo { kernel, done: Vec::new() };
    let made = make(kernel, &inside, (bridge, &host_end), link, namespace, &observed, &mut undo).await;
    let wired = match made {
        Ok(created) => {
            wire(kernel, &inside, bridge, link, namespace, (&host_end, &wanted), created, &mut undo).await
        }
        Err(error) => Err(error),
    };
    match wired {
        Ok(attached) => {
            undo.keep();
            Ok(attached)
        }
        Err(error) => {
            undo.now().await;
            Err(error)
        }
    }
}

/// Checks both descriptors before anything is changed.
fn verify(kernel: &Kernel, namespace: BorrowedFd<'_>, netlink: BorrowedFd<'_>) -> Result<(), Error> {
    if !sys::is_network_namespace(namespace) {
        return Err(Error::refused("container's namespace", "the descriptor is not a network namespace"));
    }
    if !sys::is_route_netlink(netlink) {
        return Err(Error::refused("container's netlink", "the descriptor is not a route netlink socket"));
    }
    let failed = |error: io::Error| Error::kernel("container's namespace", "look up", &error);
    let identity = |descriptor: BorrowedFd<'_>| {
        fstat(descriptor).map(|stat| (stat.st_dev, stat.st_ino)).map_err(|errno| failed(errno.into()))
    };
    let theirs = identity(namespace)?;
    if identity(sys::namespace_of(netlink).map_err(failed)?.as_fd())? != theirs {
        let cause = "it was not opened in the namespace that came with it";
        return Err(Error::refused("container's netlink", cause));
    }
    if identity(sys::namespace_of(kernel.socket()?).map_err(failed)?.as_fd())? == theirs {
        return Err(Error::refused("container's namespace", "it is the host's own network namespace"));
    }
    Ok(())
}

fn bridge_stands(observed: &Observed, bridge: &BridgeName) -> Result<(), Error> {
    match observed.actual.links.get(bridge.as_str()) {
        Some(link) if link.kind == Kind::Bridge && link.owner.is_of(bridge) => Ok(()),
        Some(link) => {
            Err(Error::Conflict { object: format!("interface {bridge}"), found: link.kind.to_string() })
        }
        None => Err(Error::refused(format!("bridge {bridge}"), "it does not exist (yet)")),
    }
}

/// Makes the pair unless it exists between this bridge and this container; returns whether it did. A pair that leads to
/// another namespace belonged to an earlier container with the same id, and is removed.
async fn make(
    kernel: &Kernel,
    inside: &Kernel,
    (bridge, host_end): (&BridgeName, &str),
    link: &ContainerLink,
    namespace: BorrowedFd<'_>,
    observed: &Observed,
    undo: &mut Undo<'_>,
) -> Result<bool, Error> {
    if let Some(near) = observed.seen.get(host_end) {
        let far = inside.link(&link.ifname).await?.filter(observe::is_veth).map(|far| observe::seen(&far));
        let paired = |far: observe::Seen| {
            near.namespace.is_some()
                && far.namespace.is_some()
                && near.below == Some(far.index)
                && far.below == Some(near.index)
        };
        if far.is_some_and(paired) {
            return Ok(false);
        }
        apply(kernel, &Change::Delete { link: host_end.to_owned() }).await?;
    }
    let mut far = LinkUnspec::new_with_name(&link.ifname)
        .address(link.mac.octets().to_vec())
        .mtu(link.mtu)
        .setns_by_fd(namespace.as_raw_fd())
        .build();
    far.attributes.extend(ONE_QUEUE);
    let mut near = apply::pair(host_end, far);
    near.attributes.extend(ONE_QUEUE);
    near.attributes.push(LinkAttribute::Mtu(link.mtu));
    // If the router crashes now, the bridge tells whose link it is: the alias can only be written afterwards.
    near.attributes
        .extend(observed.seen.get(bridge.as_str()).map(|seen| LinkAttribute::Controller(seen.index)));
    near.attributes.extend(link.host_mac().map(|mac| LinkAttribute::Address(mac.octets().to_vec())));
    // Noted before the request, so that it is undone even if the call is dropped while the kernel works.
    undo.done.push(Change::CreatePair { link: host_end.to_owned(), peer: link.ifname.clone() });
    let object = format!("container link {} and {} inside", host_end, link.ifname);
    match ask(&object, "create", kernel.handle.link().add(near).execute()).await {
        Ok(()) => Ok(true),
        Err(error @ Error::Timeout { .. }) => Err(error), // it may yet happen
        Err(error) => {
            undo.done.pop();
            Err(taken(error, &link.ifname))
        }
    }
}

/// Explains "exists already": it must be the name in the container, because the one on the host was free.
fn taken(error: Error, ifname: &str) -> Error {
    if error.is(&[libc::EEXIST]) {
        let cause = "the container has an interface of that name already; choose another name with --ifname";
        return Error::refused(format!("interface `{ifname}`"), cause);
    }
    error
}

#[expect(clippy::too_many_arguments, reason = "one step of one function, cut out for its length")]
async fn wire(
    kernel: &Kernel,
    inside: &Kernel,
    bridge: &BridgeName,
    link: &ContainerLink,
    namespace: BorrowedFd<'_>,
    (host_end, wanted): (&str, &Link),
    created: bool,
    undo: &mut Undo<'_>,
) -> Result<Attached, Error> {
    let observed = observe::pair(kernel, bridge, host_end).await?;
    let changes = plan::refine(host_end, wanted, &observed.actual)?;
    if created {
        // If something fails, the link is removed, so single changes need not be undone.
        apply::at_once(kernel, host_end, &changes).await?;
    } else {
        for change in changes {
            apply(kernel, &change).await?;
            undo.done.push(change);
        }
    }
    let gone = || Error::kernel(host_end, "look up", &io::Error::from_raw_os_error(libc::ENODEV));
    let ifindex = observed.seen.get(host_end).ok_or_else(gone)?.index;
    let unmet = inside::configure(inside, link, namespace, created).await?;
    forwarding(kernel, host_end).await;
    inside::announce(inside, link).await?;
    tracing::debug!(host_end, ifindex, created, "attached");
    Ok(Attached { host_end: host_end.to_owned(), ifindex, created, unmet })
}

/// Waits until the bridge forwards what comes in by this port. It begins to do so when the kernel has noticed, mostly
/// within a millisecond, that both ends are up. Frames that come earlier are lost, and with them an announcement.
pub(super) async fn forwarding(kernel: &Kernel, port: &str) {
    let mut pause = Duration::from_millis(1);
    while pause < FORWARDING {
        let link = kernel.link(port).await.ok().flatten();
        if link.is_none_or(|link| observe::is_forwarding(&link)) {
            return;
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
    tracing::debug!(port, "the bridge does not forward from this port yet");
}

/// What has been done on the host so far, to be undone in reverse order.
struct Undo<'a> {
    kernel: &'a Kernel,
    done: Vec<Change>,
}

impl Undo<'_> {
    /// Keeps everything.
    fn keep(mut self) {
        self.done.clear();
    }

    /// Undoes everything, also after errors.
    async fn now(mut self) {
        undo_all(self.kernel.clone(), std::mem::take(&mut self.done)).await;
    }
}

/// The call was dropped halfway: another task undoes the rest.
impl Drop for Undo<'_> {
    fn drop(&mut self) {
        if let (false, Ok(runtime)) = (self.done.is_empty(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(undo_all(self.kernel.clone(), std::mem::take(&mut self.done)));
        }
    }
}

async fn undo_all(kernel: Kernel, mut done: Vec<Change>) {
    // Removing the interface undoes all changes of its properties.
    if let Some(at) = done.iter().position(|change| matches!(change, Change::CreatePair { .. })) {
        done.truncate(at + 1);
        done.drain(..at);
    }
    for change in done.iter().rev().filter_map(Change::inverse) {
        if let Err(error) = apply(&kernel, &change).await {
            tracing::warn!(%change, %error, "cannot undo");
        }
    }
}
