//! Makes a container link, step by step. Each step can be undone.
//!
//! ```text
//! 1  check that both descriptors belong to one network namespace, and not to the host's
//! 2  check that our bridge exists, and that the name of the host end is free or ours
//! 3  one batch on the host: make the pair, and set its host end up. That is a port of the bridge from the start. The other end is in
//!    the container, with its final name, MAC and MTU
//! 4  one batch in the container: addresses, up, routes (see `inside`)
//! 5  wait until the bridge forwards, then announce the container
//! ```
//!
//! When a step from 3 to 5 fails, or the call is dropped, the new pair is removed with everything on it. A link that
//! existed before is never removed because of a failure. What was changed on its host end is changed back.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use std::time::Duration;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage::NewLink;
use netlink_packet_route::link::{InfoPortKind, LinkAttribute, LinkMessage};
use nix::sys::stat::fstat;
use rtnetlink::{LinkBridgePort, LinkMessageBuilder};

use super::apply::{self, apply, named};
use super::batch::{Batches, Step};
use super::inside;
use super::kernel::Kernel;
use super::observe::{self, Observed};
use super::sys;
use crate::change::Change;
use crate::container::{Attached, ContainerLink};
use crate::desired::ContainerPort;
use crate::error::Error;
use crate::link::{Kind, Link};
use crate::names::{BridgeName, Mark, Role};
use crate::plan;

/// The longest pause while waiting for a port to forward. All pauses together are about a second.
const FORWARDING: Duration = Duration::from_millis(600);

/// One queue for each end of a pair. Without this, the kernel makes a queue for each processor and then removes all but
/// one, which takes longer than everything else (`veth_init_queues`).
const ONE_QUEUE: [LinkAttribute; 2] = [LinkAttribute::NumTxQueues(1), LinkAttribute::NumRxQueues(1)];

/// Makes the link, or completes one that exists.
pub(super) async fn attach(
    (kernel, batches): (&Kernel, &Batches),
    bridge: &BridgeName,
    link: &ContainerLink,
    namespace: BorrowedFd<'_>,
    netlink: OwnedFd,
) -> Result<Attached, Error> {
    let port = link.port()?;
    verify(kernel, namespace, netlink.as_fd())?;
    let copy = netlink.try_clone().map_err(|error| Error::kernel("container's netlink", "use", &error))?;
    let inside = Kernel::through(copy)?;

    let host_end = bridge.host_end(&port);
    let wanted = ContainerPort { mtu: link.mtu, up: true, hairpin: link.hairpin }.link(bridge, &port);
    let wanted = Link { mac: link.host_mac(), ..wanted };
    let observed = observe::pair(kernel, bridge, &host_end).await?;
    let bridge_index = bridge_index(&observed, bridge)?;
    plan::check(&host_end, &wanted, &observed.actual)?;

    let mut undo = Undo { kernel, done: Vec::new() };
    let wired = async {
        let created = !leads_there(kernel, &inside, &host_end, link, &observed).await?;
        if created {
            let mark = Mark { bridge: bridge.clone(), role: Role::Container(port) };
            make(
                batches,
                new_pair(&host_end, bridge_index, link, namespace),
                &host_end,
                &mark,
                link,
                &mut undo,
            )
            .await?;
        } else {
            for change in plan::refine(&host_end, &wanted, &observed.actual)? {
                apply(kernel, &change).await?;
                undo.done.push(change);
            }
        }
        let unmet = inside::configure((&inside, netlink), link, namespace, created).await?;
        let gone = || Error::kernel(&host_end, "look up", &io::Error::from_raw_os_error(libc::ENODEV));
        let seen = observe::seen(&forwarding(kernel, &host_end).await?.ok_or_else(gone)?);
        inside::announce(&inside, link).await?;
        tracing::debug!(host_end, ifindex = seen.index, created, "attached");
        Ok(Attached {
            host_end: host_end.clone(),
            ifindex: seen.index,
            namespace: seen.namespace,
            created,
            unmet,
        })
    };
    match wired.await {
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

fn bridge_index(observed: &Observed, bridge: &BridgeName) -> Result<u32, Error> {
    match observed.actual.links.get(bridge.as_str()) {
        Some(link) if link.kind == Kind::Bridge && link.owner.is_of(bridge) => {
            Ok(observed.seen[bridge.as_str()].index)
        }
        Some(link) => {
            Err(Error::Conflict { object: format!("interface {bridge}"), found: link.kind.to_string() })
        }
        None => Err(Error::refused(format!("bridge {bridge}"), "it does not exist (yet)")),
    }
}

/// Whether the pair exists between the host and this container. One that leads to another namespace belonged to an earlier
/// container with the same id, and is removed.
async fn leads_there(
    kernel: &Kernel,
    inside: &Kernel,
    host_end: &str,
    link: &ContainerLink,
    observed: &Observed,
) -> Result<bool, Error> {
    let Some(near) = observed.seen.get(host_end) else { return Ok(false) };
    let far = inside.link(&link.ifname).await?.filter(observe::is_veth).map(|far| observe::seen(&far));
    let is_paired = far.is_some_and(|far| {
        near.namespace.is_some()
            && far.namespace.is_some()
            && near.below == Some(far.index)
            && far.below == Some(near.index)
    });
    if !is_paired {
        apply(kernel, &Change::Delete { link: host_end.to_owned() }).await?;
    }
    Ok(is_paired)
}

/// The message that makes the pair.
fn new_pair(host_end: &str, bridge: u32, link: &ContainerLink, namespace: BorrowedFd<'_>) -> LinkMessage {
    let far = named(&link.ifname).address(link.mac.octets().to_vec()).mtu(link.mtu);
    let mut far = far.setns_by_fd(namespace.as_raw_fd()).build();
    far.attributes.extend(ONE_QUEUE);
    let mut near = apply::pair(host_end, far);
    near.attributes.extend(ONE_QUEUE);
    // If the router crashes now, the bridge tells whose link it is: the alias can only be written afterwards.
    near.attributes.extend([LinkAttribute::Mtu(link.mtu), LinkAttribute::Controller(bridge)]);
    near.attributes.extend(link.host_mac().map(|mac| LinkAttribute::Address(mac.octets().to_vec())));
    near
}

/// Makes the pair, and sets its host end up as [`ContainerPort::link`] wants it.
async fn make(
    batches: &Batches,
    pair: LinkMessage,
    host_end: &str,
    mark: &Mark,
    link: &ContainerLink,
    undo: &mut Undo<'_>,
) -> Result<(), Error> {
    let no_addresses = named(host_end).append_extra_attribute(apply::address_generation(false)).build();
    let port =
        LinkMessageBuilder::<LinkBridgePort>::default().name(host_end).set_port_kind(InfoPortKind::Bridge);
    let port = port.alias(mark.to_string()).hairpin(link.hairpin).up().build();
    let both = format!("container link {host_end} and {} inside", link.ifname);
    let steps = vec![
        Step::new(both, "create", (NewLink(pair), NLM_F_CREATE | NLM_F_EXCL)),
        Step::new(host_end, "set up", (NewLink(no_addresses), 0)).tolerating(libc::EAFNOSUPPORT),
        Step::new(host_end, "set up", (NewLink(port), 0)),
    ];
    undo.done.push(Change::CreatePair { link: host_end.to_owned(), peer: link.ifname.clone() });
    match batches.carry_out(steps).await {
        // It must be the name in the container, because the one on the host was free.
        Err(error) if error.is(&[libc::EEXIST]) => {
            undo.done.pop();
            let cause =
                "the container has an interface of that name already; choose another name with --ifname";
            Err(Error::refused(format!("interface `{}`", link.ifname), cause))
        }
        made => made,
    }
}

/// Waits until the bridge forwards what comes in by this port, and returns the port if it exists. The bridge begins to do so when
/// the kernel has noticed, mostly within a millisecond, that both ends are up. Frames that come earlier are lost, and with them an
/// announcement.
pub(super) async fn forwarding(kernel: &Kernel, port: &str) -> Result<Option<LinkMessage>, Error> {
    let mut pause = Duration::from_millis(1);
    loop {
        let link = kernel.link(port).await?;
        if pause >= FORWARDING || link.as_ref().is_none_or(observe::is_forwarding) {
            return Ok(link);
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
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
