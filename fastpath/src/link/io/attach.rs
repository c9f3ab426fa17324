//! Attaches a container to the bridge, and rolls back on failure.
//!
//! ```text
//! 1  check that both descriptors belong to one network namespace, and not to the host's
//! 2  check that our bridge exists, and that the name of the host veth is free or ours
//! 3  one batch on the host: create the veth pair and set the host veth up. The host veth starts
//!    as a bridge port, and the other end starts in the container with its final name, MAC address
//!    and MTU
//! 4  one batch in the container: addresses, up, routes
//! 5  wait until the bridge port is forwarding, then send gratuitous ARP
//! ```
//!
//! If one of the steps 3 to 5 fails, or the future is dropped, the new pair is deleted. A link that
//! existed before is never deleted because of a failure, but the changes to its host veth are
//! rolled back. If it lacked nothing but routes, it is not announced again: every port of the
//! bridge gets a copy of each gratuitous ARP.
//!
//! The container's end is configured through a netlink socket in the container's namespace. That
//! needs no `setns`, so `CAP_NET_ADMIN` is enough. The exceptions are the sysctls `accept_ra=0`
//! and, for a container with IPv6 addresses, `disable_ipv6=0`. A thread enters the namespace to
//! write them; if that is not permitted, the attach still succeeds.
//!
//! **Gratuitous ARP without a packet socket.** Setting the broadcast address of an interface with
//! `arp_notify`, even to its current value, makes the kernel announce all its IPv4 addresses. Both
//! settings go over netlink. (A packet socket would have to be opened in the container, which needs
//! `setns` and thus `CAP_SYS_ADMIN`. A frame sent on the host veth goes *to* the container, and one
//! sent on the bridge would make it learn the wrong port.) `arp_notify` stays on, so the container
//! also announces itself whenever its link comes up again.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::thread;
use std::time::Duration;

use caps::{CapSet, Capability};
use ipnet::{IpNet, Ipv4Net};
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::RouteNetlinkMessage::{DelAddress, NewAddress, NewLink, NewRoute};
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use netlink_packet_route::neighbour::{NeighbourFlags, NeighbourState};
use netlink_packet_route::route::{RouteMessage, RouteScope};
use nix::sched::{CloneFlags, setns};
use nix::sys::stat::fstat;
use rtnetlink::NeighbourMessageBuilder;
use rtnetlink::RouteMessageBuilder;
use tokio::sync::oneshot;

use super::apply::{self, ARP_NOTIFY, apply};
use super::observe::{self, Observed, mac_of, marked};
use crate::error::Error;
use crate::io::batch::{Batches, Step};
use crate::io::netlink::{Kernel, all, ask, named};
use crate::io::settings::devconf;
use crate::io::{routes, sys};
use crate::link::change::Change;
use crate::link::container::{ContainerLink, ContainerRoute};
use crate::link::desired::ContainerPort;
use crate::link::{Kind, Link, plan};
use crate::names::{BridgeName, Mark, PortId, Role};

/// The delay before the gratuitous ARP is repeated, in case the first was lost.
const REPEAT_AFTER: Duration = Duration::from_secs(1);
/// The timeout for the thread that enters the container's namespace.
const ENTER_TIMEOUT: Duration = Duration::from_secs(2);
/// The backoff at which polling for a bridge port's forwarding state gives up. The total wait is
/// about one second.
const MAX_BACKOFF: Duration = Duration::from_millis(600);

const NAME_IS_TAKEN: &str =
    "the container already has an interface with that name; choose another name with --ifname";

/// The attributes that give each end of a veth pair a single queue. By default the kernel allocates
/// a queue per CPU and then frees all but one (`veth_init_queues`), which takes longer than the
/// rest of the attach.
const ONE_QUEUE: [LinkAttribute; 2] =
    [LinkAttribute::NumTxQueues(1), LinkAttribute::NumRxQueues(1)];

/// The multicast and broadcast routes. Without them, a container that has no default route could
/// not send multicast or broadcast packets.
const GROUP_ROUTES: [(&str, Ipv4Net); 2] = [
    (
        "multicast route",
        Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 4),
    ),
    (
        "broadcast route",
        Ipv4Net::new_assert(Ipv4Addr::BROADCAST, 32),
    ),
];

/// The host's side of an attachment: the bridge, and the netlink sockets of its namespace.
#[derive(Clone, Copy)]
pub(crate) struct Host<'a> {
    pub(crate) bridge: &'a BridgeName,
    pub(crate) kernel: &'a Kernel,
    pub(crate) batches: &'a Batches,
}

/// Attaches a container. Returns the ID of its namespace (nsid) on the host.
pub(crate) async fn attach(
    host: Host<'_>,
    link: &ContainerLink,
    namespace: BorrowedFd<'_>,
    netlink: OwnedFd,
) -> Result<Option<i32>, Error> {
    let port = link.port()?;
    verify(host.kernel, namespace, netlink.as_fd())?;
    let mut pair = Pair {
        host,
        link,
        host_veth: host.bridge.host_veth(&port),
        port,
        namespace,
        done: Vec::new(),
    };
    let made = pair.take_steps(netlink).await;
    let done = pair.into_changes();
    if made.is_err() {
        undo(host.kernel.clone(), done).await;
    }
    Ok(observe::seen(&made?).namespace)
}

/// The state of a container attachment in progress.
struct Pair<'a> {
    host: Host<'a>,
    link: &'a ContainerLink,
    port: PortId,
    /// The name of the host veth.
    host_veth: String,
    /// The container's namespace.
    namespace: BorrowedFd<'a>,
    /// The changes made on the host so far, for rollback.
    done: Vec<Change>,
}

impl Pair<'_> {
    /// Creates or reuses the veth pair, configures the container's end and sends gratuitous ARP
    /// (steps 2 to 5 in the module documentation). Returns the host veth.
    async fn take_steps(&mut self, netlink: OwnedFd) -> Result<LinkMessage, Error> {
        let host = self.host;
        let inside = Kernel::through(&netlink)?;
        let before = observe::pair(host.kernel, host.bridge, &self.host_veth).await?;
        let bridge_index = bridge_index(&before, host.bridge)?;
        let existing = self.reuse_existing(&before, &inside).await?;
        let created = existing.is_none();
        if created {
            self.create(bridge_index).await?;
        }
        let is_known = self.configure_inside(&inside, netlink, existing).await?;

        let host_veth = &self.host_veth;
        let Some(port) = wait_until_forwarding(host.kernel, host_veth).await? else {
            let gone = io::Error::from_raw_os_error(libc::ENODEV);
            return Err(Error::kernel(host_veth, "look up", &gone));
        };
        if is_known {
            exempt_next_hops(&inside, self.link).await;
        } else {
            announce(&inside, self.link).await?;
            tokio::spawn(announce_again(inside, self.link.clone()));
        }
        tracing::debug!(
            host_veth,
            ifindex = port.header.index,
            created,
            "attached a container"
        );
        Ok(port)
    }

    /// Reuses an existing veth pair to this container, and converges its host veth. Returns the
    /// container's end of a reused pair. A pair that leads to another namespace is deleted, because
    /// it was left by an earlier container with the same ID. Fails if a foreign interface has the
    /// name of the host veth.
    async fn reuse_existing(
        &mut self,
        before: &Observed,
        inside: &Kernel,
    ) -> Result<Option<LinkMessage>, Error> {
        let host = self.host;
        let link = self.link;
        let host_veth = &self.host_veth;
        // `near` is the host's end of the pair, and `far` the container's.
        let Some(near) = before.seen.get(host_veth) else {
            return Ok(None);
        };
        let port = ContainerPort {
            mtu: link.mtu,
            up: true,
            hairpin: link.hairpin,
        };
        let wanted = Link {
            mac: link.host_mac(),
            ..port.link(host.bridge, &self.port)
        };
        // Plan first: that fails for a foreign interface, which must not be deleted below.
        let changes = plan::refine(host_veth, &wanted, &before.actual)?;

        let far = inside.link(&link.ifname).await?.filter(observe::is_veth);
        // An ifindex is unique only within its namespace, so each end must name the other.
        let is_paired = far.as_ref().map(observe::seen).is_some_and(|far| {
            near.namespace.is_some()
                && far.namespace.is_some()
                && near.below == Some(far.index)
                && far.below == Some(near.index)
        });
        if !is_paired {
            let link = host_veth.clone();
            apply(host.kernel, &Change::Delete { link }).await?;
            return Ok(None);
        }
        for change in changes {
            apply(host.kernel, &change).await?;
            self.done.push(change);
        }
        Ok(far)
    }

    /// Creates the veth pair, and configures the host veth to match [`ContainerPort::link`].
    async fn create(&mut self, bridge_index: u32) -> Result<(), Error> {
        let link = self.link;
        let host_veth = self.host_veth.as_str();
        let mark = Mark {
            bridge: self.host.bridge.clone(),
            role: Role::Container(self.port.clone()),
        };
        let no_addresses = named(host_veth)
            .append_attribute(apply::address_generation(false))
            .build();
        let port = apply::bridge_port(host_veth)
            .alias(mark.dated(link.leased_at))
            .hairpin(link.hairpin)
            .up()
            .build();
        let both = format!(
            "veth pair {host_veth} (host) and {} (container)",
            link.ifname
        );
        let pair = NewLink(self.new_pair(bridge_index));
        let steps = vec![
            Step::new(both, "create", (pair, NLM_F_CREATE | NLM_F_EXCL)),
            // This precedes `up`, which would generate a link-local address. IPv6 may be disabled.
            Step::new(host_veth, "set up", (NewLink(no_addresses), 0))
                .tolerating(libc::EAFNOSUPPORT),
            Step::new(host_veth, "set up", (NewLink(port), 0)),
        ];

        // Record the pair beforehand, so that it is rolled back if the future is dropped.
        self.done.push(Change::CreatePair {
            link: host_veth.to_owned(),
            peer: link.ifname.clone(),
        });
        match self.host.batches.execute(steps).await {
            // The host veth's name is known to be free, so `EEXIST` refers to the interface name in
            // the container.
            Err(error) if error.is(&[libc::EEXIST]) => {
                self.done.pop();
                Err(Error::refused(
                    format!("interface `{}`", link.ifname),
                    NAME_IS_TAKEN,
                ))
            }
            made => made,
        }
    }

    /// Returns the message that creates the veth pair.
    fn new_pair(&self, bridge_index: u32) -> LinkMessage {
        let link = self.link;
        let far = named(&link.ifname)
            .address(link.mac.octets().to_vec())
            .mtu(link.mtu);
        let mut far = far.setns_by_fd(self.namespace.as_raw_fd()).build();
        far.attributes.extend(ONE_QUEUE);
        let mut near = apply::pair(&self.host_veth, far);
        near.attributes.extend(ONE_QUEUE);
        // Attach the veth to the bridge at creation. If the router crashes before it sets the
        // alias, bridge membership still shows which router owns the link.
        near.attributes.extend([
            LinkAttribute::Mtu(link.mtu),
            LinkAttribute::Controller(bridge_index),
        ]);
        if let Some(mac) = link.host_mac() {
            let address = LinkAttribute::Address(mac.octets().to_vec());
            near.attributes.push(address);
        }
        near
    }

    /// Configures the container's end of the veth pair in one netlink batch. `existing` is that
    /// end, unless it was just created. Returns whether it was working with these addresses.
    async fn configure_inside(
        &self,
        inside: &Kernel,
        netlink: OwnedFd,
        existing: Option<LinkMessage>,
    ) -> Result<bool, Error> {
        let link = self.link;
        let name = link.ifname.as_str();
        let failed = |error: io::Error| Error::kernel(inner(name), "look up", &error);
        let index = sys::index(netlink.as_fd(), name).map_err(failed)?;
        let mut found = BTreeSet::new();
        if existing.is_some() {
            found = marked(inside, index).await?;
        }
        let is_known = self.done.is_empty()
            && link.addresses.iter().all(|net| found.contains(net))
            && existing
                .is_some_and(|far| mac_of(&far) == Some(link.mac) && observe::seen(&far).carrier);

        // The IPv6 sysctls must be set before the interface is up. A failure to set them is not
        // fatal.
        let sysctls = async {
            if !is_known && let Err(error) = set_up_ipv6(link, self.namespace).await {
                // This is normal if the kernel lacks IPv6, or if `/proc/sys` is read-only.
                tracing::debug!(id = link.id, %error, "cannot set the container's IPv6 sysctls");
            }
        };
        let ((), routes) = tokio::join!(sysctls, route_steps(inside, link, index));

        let mut settings = named(name).mtu(link.mtu);
        if !is_known {
            // This sends gratuitous ARP even if the address stays the same.
            settings = settings.address(link.mac.octets().to_vec());
        }
        let mut steps = vec![Step::new(
            inner(name),
            "set the MAC address and the MTU of",
            (NewLink(settings.build()), 0),
        )];
        steps.extend(old_address_steps(link, index, &found));
        steps.extend(address_steps(link, index, &found));
        steps.extend([set_up(name), set_up("lo")]);
        // Before `up`, this would cost one more broadcast than `announce` needs.
        let notify = named(name).append_attribute(devconf(ARP_NOTIFY, 1));
        let notify = (NewLink(notify.build()), 0);
        steps.push(Step::new(inner(name), "set arp_notify on", notify));
        // The kernel accepts routes only on an interface that is up.
        steps.extend(routes?);
        Batches::through(netlink)
            .map_err(failed)?
            .execute(steps)
            .await
            .map_err(apply::explain_address)?;
        Ok(is_known)
    }

    /// Returns the changes made so far, and disables the rollback on drop. The caller must keep or
    /// undo the changes.
    fn into_changes(mut self) -> Vec<Change> {
        std::mem::take(&mut self.done)
    }
}

/// Rolls back in a background task if the attach was cancelled.
impl Drop for Pair<'_> {
    fn drop(&mut self) {
        if !self.done.is_empty()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let done = std::mem::take(&mut self.done);
            runtime.spawn(undo(self.host.kernel.clone(), done));
        }
    }
}

/// Checks that `netlink` is a route netlink socket in this namespace, and that the namespace is not
/// the host's.
fn verify(
    kernel: &Kernel,
    namespace: BorrowedFd<'_>,
    netlink: BorrowedFd<'_>,
) -> Result<(), Error> {
    if !sys::is_route_netlink(netlink) {
        return Err(Error::refused(
            "container's netlink socket",
            "the descriptor is not a route netlink socket",
        ));
    }
    let failed = |error: io::Error| Error::kernel("container's namespace", "look up", &error);
    // Two descriptors refer to one namespace if device and inode are equal (namespaces(7)).
    let identity = |descriptor: BorrowedFd<'_>| {
        fstat(descriptor)
            .map(|stat| (stat.st_dev, stat.st_ino))
            .map_err(|errno| failed(errno.into()))
    };
    let theirs = identity(namespace)?;
    if identity(sys::namespace_of(netlink).map_err(failed)?.as_fd())? != theirs {
        let cause = "it was not opened in the namespace that came with it";
        return Err(Error::refused("container's netlink socket", cause));
    }
    if identity(sys::namespace_of(kernel.socket()?).map_err(failed)?.as_fd())? == theirs {
        return Err(Error::refused(
            "container's namespace",
            "it is the host's own network namespace",
        ));
    }
    Ok(())
}

fn bridge_index(observed: &Observed, bridge: &BridgeName) -> Result<u32, Error> {
    match observed.actual.links.get(bridge.as_str()) {
        Some(link) if link.kind == Kind::Bridge && link.owner.is_of(bridge) => {
            Ok(observed.seen[bridge.as_str()].index)
        }
        Some(link) => Err(Error::Conflict {
            object: format!("interface {bridge}"),
            found: link.kind.to_string(),
        }),
        None => Err(Error::refused(
            format!("bridge {bridge}"),
            "it does not exist (yet)",
        )),
    }
}

/// Waits until a bridge port is in the forwarding state, and returns its link message, or `None` if
/// it does not exist. The port enters that state when the kernel notices that both ends are up,
/// usually within a millisecond. Frames sent before then are lost, including gratuitous ARP. After
/// about a second, the link is returned even if it does not forward.
pub(crate) async fn wait_until_forwarding(
    kernel: &Kernel,
    port: &str,
) -> Result<Option<LinkMessage>, Error> {
    let mut pause = Duration::from_millis(1);
    loop {
        let link = kernel.link(port).await?;
        if pause >= MAX_BACKOFF || link.as_ref().is_none_or(observe::is_forwarding) {
            return Ok(link);
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
}

/// Returns the steps that remove stale addresses of an earlier attachment. Foreign addresses are
/// kept.
fn old_address_steps(link: &ContainerLink, index: u32, found: &BTreeSet<IpNet>) -> Vec<Step> {
    let remove = |address: &IpNet| {
        let object = format!("address {address} on {}", inner(&link.ifname));
        let message = DelAddress(apply::plain_address(index, *address));
        Step::new(object, "remove", (message, 0))
    };
    found
        .iter()
        .filter(|address| !link.addresses.contains(address))
        .map(remove)
        .collect()
}

/// Returns the steps that add the missing addresses.
fn address_steps(link: &ContainerLink, index: u32, found: &BTreeSet<IpNet>) -> Vec<Step> {
    let add = |address: &IpNet| {
        let object = format!("address {address} on {}", inner(&link.ifname));
        let message = NewAddress(apply::marked_address(index, *address));
        Step::new(object, "add", (message, NLM_F_CREATE | NLM_F_REPLACE))
    };
    link.addresses
        .iter()
        .filter(|address| !found.contains(address))
        .map(add)
        .collect()
}

fn set_up(name: &str) -> Step {
    let message = NewLink(named(name).up().build());
    Step::new(inner(name), "set up", (message, 0))
}

/// Returns the steps that add all routes. The default ones come last, because their gateway may be
/// reachable only by one of the others.
async fn route_steps(
    inside: &Kernel,
    link: &ContainerLink,
    index: u32,
) -> Result<Vec<Step>, Error> {
    let mut steps = Vec::new();
    if link.addresses.iter().any(|net| net.addr().is_ipv4()) {
        for (what, net) in GROUP_ROUTES {
            // Another interface of the container may have the route already, and keeps it.
            let step = add_route(what, index, (net.into(), None), NLM_F_EXCL);
            steps.push(step.tolerating(libc::EEXIST));
        }
    }
    for &(net, via) in &link.routes {
        let what = format!("route to {net}");
        steps.push(add_route(&what, index, (net, via), NLM_F_REPLACE));
    }
    for &(net, via) in &link.default_routes {
        if !has_other_default(inside, net, index).await? {
            steps.push(add_route("default route", index, (net, via), NLM_F_REPLACE));
        }
    }
    Ok(steps)
}

/// Whether the container has a default route in the family of `net` on an interface other than
/// `index`.
async fn has_other_default(inside: &Kernel, net: IpNet, index: u32) -> Result<bool, Error> {
    let family = if net.addr().is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    let found = routes::dump(inside, family).await?;
    Ok(found
        .iter()
        .any(|route| routes::is_default(route) && routes::interface(route) != Some(index)))
}

fn add_route(what: &str, index: u32, (net, via): ContainerRoute, flags: u16) -> Step {
    let message = NewRoute(route_to(index, net, via));
    Step::new(inner(what), "add", (message, NLM_F_CREATE | flags))
}

/// Builds a route. A gateway of the other address family is ignored, which makes the route on-link.
fn route_to(index: u32, net: IpNet, via: Option<IpAddr>) -> RouteMessage {
    match net {
        IpNet::V4(net) => {
            let route = RouteMessageBuilder::<Ipv4Addr>::new_static().output_interface(index);
            let route = route.destination_prefix(net.network(), net.prefix_len());
            match via {
                Some(IpAddr::V4(via)) => route.gateway(via).build(),
                _ => route.scope(RouteScope::Link).build(),
            }
        }
        IpNet::V6(net) => {
            let route = RouteMessageBuilder::<Ipv6Addr>::new_static().output_interface(index);
            let route = route.destination_prefix(net.network(), net.prefix_len());
            match via {
                Some(IpAddr::V6(via)) => route.gateway(via).build(),
                _ => route.build(),
            }
        }
    }
}

/// Triggers gratuitous ARP by setting the broadcast address to its current value. Setting the MAC
/// address would trigger it too, but could overwrite a concurrent change by a process in the
/// container.
async fn announce(inside: &Kernel, link: &ContainerLink) -> Result<(), Error> {
    let same = named(&link.ifname)
        .append_attribute(LinkAttribute::Broadcast(vec![0xff; 6]))
        .build();
    let request = inside
        .handle
        .link()
        .add(same)
        .set_flags(NLM_F_REQUEST | NLM_F_ACK);
    ask(
        &inner(&link.ifname),
        "send gratuitous ARP from",
        request.execute(),
    )
    .await?;
    // The request has also flushed the neighbour entries of the interface, so ours must be created
    // after every announcement.
    exempt_next_hops(inside, link).await;
    Ok(())
}

/// Creates the container's neighbour entries for its gateways and the DNS server. `NTF_EXT_LEARNED`
/// exempts them from `gc_thresh3`, which all namespaces share. Unlike permanent entries, they still
/// follow ARP and NDP.
async fn exempt_next_hops(inside: &Kernel, link: &ContainerLink) {
    if let Err(error) = add_next_hops(inside, link).await {
        tracing::debug!(id = link.id, %error, "the container's next hops count against gc_thresh3");
    }
}

async fn add_next_hops(inside: &Kernel, link: &ContainerLink) -> Result<(), Error> {
    let Some(interface) = inside.link(&link.ifname).await? else {
        return Ok(());
    };
    let next_hop = |(net, via): &ContainerRoute| {
        // The destination of an on-link host route, such as the DNS server, is its own next hop.
        let is_host_route = net.prefix_len() == net.max_prefix_len();
        via.or(is_host_route.then(|| net.addr()))
    };
    let hops: BTreeSet<IpAddr> = link
        .routes
        .iter()
        .chain(&link.default_routes)
        .filter_map(next_hop)
        .collect();
    for hop in hops {
        let entry = NeighbourMessageBuilder::new()
            .ifindex(interface.header.index)
            .destination(hop)
            .state(NeighbourState::None)
            .flags(NeighbourFlags::ExtLearned);
        let entry = inside.handle.neighbour().replace(entry.build());
        ask(&inner(&format!("neighbour {hop}")), "add", entry.execute()).await?;
    }
    Ok(())
}

/// Waits for `REPEAT_AFTER`, and then until no packet of the container is queued for ARP or NDP,
/// because [`announce`] would discard it. Returns `false` if that takes longer than the kernel
/// needs to give up on a neighbour.
async fn wait_for_resolution(inside: &Kernel) -> bool {
    const ATTEMPTS: usize = 5;
    for _ in 0..ATTEMPTS {
        tokio::time::sleep(REPEAT_AFTER).await;
        let entries = all(&inner("neighbours"), "list", || {
            inside.handle.neighbour().dump().execute()
        })
        .await;
        if entries
            .iter()
            .flatten()
            .all(|entry| entry.header.state != NeighbourState::Incomplete)
        {
            return true;
        }
    }
    false
}

/// Repeats the gratuitous ARP after a delay, unless the container has exited or changed its MAC
/// address by then.
async fn announce_again(inside: Kernel, link: ContainerLink) {
    if !wait_for_resolution(&inside).await {
        return;
    }
    let Ok(Some(found)) = inside.link(&link.ifname).await else {
        return;
    };
    if mac_of(&found) != Some(link.mac) {
        return;
    }
    if let Err(error) = announce(&inside, &link).await {
        tracing::debug!(id = link.id, %error, "cannot repeat the gratuitous ARP");
    }
}

/// Makes the container ignore router advertisements, because any other container could send them.
/// Also enables IPv6 if the container gets IPv6 addresses, because some runtimes disable it.
async fn set_up_ipv6(link: &ContainerLink, namespace: BorrowedFd<'_>) -> io::Result<()> {
    let namespace = namespace.try_clone_to_owned()?;
    let has_ipv6 = link.addresses.iter().any(|net| net.addr().is_ipv6());
    let settings: &[&str] = if has_ipv6 {
        &["accept_ra", "disable_ipv6"]
    } else {
        &["accept_ra"]
    };
    let file = |setting| format!("/proc/sys/net/ipv6/conf/{}/{setting}", link.ifname);
    let files: Vec<String> = settings.iter().map(file).collect();
    let (sender, receiver) = oneshot::channel();
    let thread = thread::Builder::new().name("weft-inside".to_owned());
    thread.spawn(move || drop(sender.send(clear_inside(&namespace, &files))))?;
    tokio::time::timeout(ENTER_TIMEOUT, receiver)
        .await?
        .map_err(io::Error::other)?
}

/// Enters `namespace` and writes 0 to the sysctl `files`. Must run on a dedicated thread, because
/// the thread never leaves the namespace.
fn clear_inside(namespace: &OwnedFd, files: &[String]) -> io::Result<()> {
    caps::raise(None, CapSet::Effective, Capability::CAP_SYS_ADMIN)
        .map_err(|error| io::Error::new(io::ErrorKind::PermissionDenied, error))?;
    setns(namespace, CloneFlags::CLONE_NEWNET)?;
    for file in files {
        std::fs::write(file, "0")?;
    }
    Ok(())
}

/// Names an object of the container for an error message.
fn inner(object: &str) -> String {
    format!("{object} in the container")
}

/// Undoes the changes in reverse order.
async fn undo(kernel: Kernel, done: Vec<Change>) {
    for change in done.iter().rev().filter_map(Change::inverse) {
        if let Err(error) = apply(&kernel, &change).await {
            tracing::warn!(%change, %error, "cannot roll back a change of an incomplete attach");
        }
    }
}
