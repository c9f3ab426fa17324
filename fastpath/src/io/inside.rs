//! The far end of a container link, configured through the container's own netlink socket.
//!
//! Netlink needs no `setns`, so the capability `NET_ADMIN` is enough. The exceptions are `accept_ra=0` and, for a container
//! with IPv6 addresses, `disable_ipv6=0`, which are files of that namespace. A thread enters the namespace and tries to write
//! them; where that is not permitted, the attachment reports it as unmet.
//!
//! **Gratuitous ARP without a packet socket.** When the MAC address of an interface with `arp_notify` is set, the kernel
//! announces each of its IPv4 addresses, even if the MAC address is the same as before. Both settings go over netlink. (A
//! packet socket would have to be opened in the container, which needs `setns` and so `SYS_ADMIN`. What is sent on the host
//! end goes *to* the container, and what is sent on the bridge would make it learn a wrong port.) `arp_notify` stays on, so
//! the container also announces itself when its link comes up again later.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::thread;
use std::time::Duration;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::RouteNetlinkMessage::{DelAddress, NewAddress, NewLink, NewRoute};
use netlink_packet_route::route::{RouteMessage, RouteScope};
use nix::sched::{CloneFlags, setns};
use rtnetlink::RouteMessageBuilder;
use tokio::sync::oneshot;

use super::apply::{self, ARP_NOTIFY, devconf, named};
use super::batch::{Batches, Step};
use super::kernel::{Kernel, ask};
use super::observe::{mac_of, marked};
use super::{routes, sys};
use crate::container::{ContainerLink, DefaultRoute};
use crate::error::Error;

/// The pause before the announcement is repeated, in case the first was lost.
const REPEAT_AFTER: Duration = Duration::from_secs(1);
/// The longest time that the thread in the namespace may take.
const ENTER_TIMEOUT: Duration = Duration::from_secs(2);

/// Configures the far end, with one batch of requests. A link that was just made (`new`) has no addresses yet. Returns what was
/// not possible but is not worth failing for.
pub(super) async fn configure(
    (inside, netlink): (&Kernel, OwnedFd),
    link: &ContainerLink,
    namespace: BorrowedFd<'_>,
    new: bool,
) -> Result<Vec<Error>, Error> {
    let name = link.ifname.as_str();
    let failed = |error: io::Error| Error::kernel(inner(name), "look up", &error);
    let index = sys::index(netlink.as_fd(), name).map_err(failed)?;
    // IPv6 must be set up before the interface is up.
    let (unmet, defaults) = tokio::join!(set_up_ipv6(link, namespace), default_routes(inside, link, index));
    let found = if new { BTreeSet::new() } else { marked(inside, index).await? };

    let settings = named(name).address(link.mac.octets().to_vec()).mtu(link.mtu);
    let settings = settings.append_extra_attribute(devconf(ARP_NOTIFY, 1)).build();
    let mut steps =
        vec![Step::new(inner(name), "set the MAC address and the MTU of", (NewLink(settings), 0))];
    steps.extend(addresses(link, index, &found));
    steps.extend(
        [name, "lo"].map(|name| Step::new(inner(name), "set up", (NewLink(named(name).up().build()), 0))),
    );
    steps.extend(other_routes(link, index));
    steps.extend(defaults?);
    Batches::through(netlink).map_err(failed)?.carry_out(steps).await.map_err(apply::explain_address)?;
    Ok(unmet.err().into_iter().collect())
}

/// Adds the wanted addresses and removes those that an earlier attachment left. Addresses of others stay.
fn addresses(link: &ContainerLink, index: u32, found: &BTreeSet<IpNet>) -> Vec<Step> {
    let object = |address: &IpNet| format!("address {address} on {}", inner(&link.ifname));
    let mut steps = Vec::new();
    for address in found.iter().filter(|address| !link.addresses.contains(address)) {
        steps.push(Step::new(
            object(address),
            "remove",
            (DelAddress(apply::plain_address(index, *address)), 0),
        ));
    }
    for address in link.addresses.iter().filter(|address| !found.contains(address)) {
        let message = NewAddress(apply::marked_address(index, *address));
        steps.push(Step::new(object(address), "add", (message, NLM_F_CREATE | NLM_F_REPLACE)));
    }
    steps
}

/// Adds all routes but the default ones.
fn other_routes(link: &ContainerLink, index: u32) -> Vec<Step> {
    let mut steps = Vec::new();
    if link.addresses.iter().any(|address| address.addr().is_ipv4()) {
        // Everybody on the Ethernet, and those who want to hear. Without a default route, nothing else leads to them.
        for (what, to, length) in [
            ("multicast route", Ipv4Addr::new(224, 0, 0, 0), 4),
            ("broadcast route", Ipv4Addr::BROADCAST, 32),
        ] {
            let route = named_route(index, IpNet::new_assert(to.into(), length), None);
            steps.push(add_route(what, route, NLM_F_EXCL).tolerating(libc::EEXIST));
        }
    }
    for (net, by) in &link.routes {
        steps.push(add_route(&format!("route to {net}"), named_route(index, *net, *by), NLM_F_REPLACE));
    }
    steps
}

/// Adds the default routes, unless the container has one of that family on another interface.
async fn default_routes(inside: &Kernel, link: &ContainerLink, index: u32) -> Result<Vec<Step>, Error> {
    let four = match link.gateway {
        DefaultRoute::None => None,
        DefaultRoute::OnLink => Some((AddressFamily::Inet, None)),
        DefaultRoute::Via(gateway) => Some((AddressFamily::Inet, Some(gateway.into()))),
    };
    let six = link.gateway6.map(|gateway| (AddressFamily::Inet6, Some(gateway.into())));
    let mut steps = Vec::new();
    for (family, gateway) in four.into_iter().chain(six) {
        let found = routes::dump(inside, family).await?;
        if !found.iter().any(|route| routes::is_default(route) && routes::interface(route) != Some(index)) {
            steps.push(add_route("default route", default_route(index, gateway), NLM_F_REPLACE));
        }
    }
    Ok(steps)
}

fn default_route(index: u32, gateway: Option<IpAddr>) -> RouteMessage {
    let four = RouteMessageBuilder::<Ipv4Addr>::new().output_interface(index);
    match gateway {
        None => four.scope(RouteScope::Link).build(),
        Some(IpAddr::V4(gateway)) => four.gateway(gateway).build(),
        Some(IpAddr::V6(gateway)) => {
            RouteMessageBuilder::<Ipv6Addr>::new().output_interface(index).gateway(gateway).build()
        }
    }
}

/// A route to a network. A gateway of the other address family is ignored, and the network then counts as on the link.
fn named_route(index: u32, net: IpNet, by: Option<IpAddr>) -> RouteMessage {
    match (net, by) {
        (IpNet::V4(net), Some(IpAddr::V4(by))) => RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(net.network(), net.prefix_len())
            .output_interface(index)
            .gateway(by)
            .build(),
        (IpNet::V4(net), None | Some(IpAddr::V6(_))) => RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(net.network(), net.prefix_len())
            .output_interface(index)
            .scope(RouteScope::Link)
            .build(),
        (IpNet::V6(net), Some(IpAddr::V6(by))) => RouteMessageBuilder::<Ipv6Addr>::new()
            .destination_prefix(net.network(), net.prefix_len())
            .output_interface(index)
            .gateway(by)
            .build(),
        (IpNet::V6(net), None | Some(IpAddr::V4(_))) => RouteMessageBuilder::<Ipv6Addr>::new()
            .destination_prefix(net.network(), net.prefix_len())
            .output_interface(index)
            .build(),
    }
}

fn add_route(what: &str, route: RouteMessage, flags: u16) -> Step {
    Step::new(inner(what), "add", (NewRoute(route), NLM_F_CREATE | flags))
}

/// Has the kernel send gratuitous ARP, now and once more after a second. The repetition runs in its own task, and does
/// nothing if the container is gone by then.
pub(super) async fn announce(inside: &Kernel, link: &ContainerLink) -> Result<(), Error> {
    announce_once(inside, link).await?;
    let (inside, link) = (inside.clone(), link.clone());
    tokio::spawn(async move {
        tokio::time::sleep(REPEAT_AFTER).await;
        // Somebody may have given the interface another MAC address meanwhile, which must stay.
        if !matches!(inside.link(&link.ifname).await, Ok(Some(found)) if mac_of(&found) == Some(link.mac)) {
            return;
        }
        if let Err(error) = announce_once(&inside, &link).await {
            tracing::debug!(id = link.id, %error, "not announced again");
        }
    });
    Ok(())
}

/// Sets the MAC address that the interface already has.
async fn announce_once(inside: &Kernel, link: &ContainerLink) -> Result<(), Error> {
    let same = named(&link.ifname).address(link.mac.octets().to_vec()).build();
    let request = inside.handle.link().add(same).set_flags(NLM_F_REQUEST | NLM_F_ACK);
    ask(&inner(&link.ifname), "announce", request.execute()).await
}

/// Makes the container ignore router advertisements, because any other container could send one. Switches IPv6 on if it is to
/// have addresses: some runtimes make containers without.
async fn set_up_ipv6(link: &ContainerLink, namespace: BorrowedFd<'_>) -> Result<(), Error> {
    let (ifname, operation) = (link.ifname.as_str(), "set IPv6 router advertisements of");
    let failed = |error: &io::Error| Error::kernel(inner(ifname), operation, error);
    let namespace = namespace.try_clone_to_owned().map_err(|error| failed(&error))?;
    let used = link.addresses.iter().any(|address| address.addr().is_ipv6());
    let settings: &[&str] = if used { &["accept_ra", "disable_ipv6"] } else { &["accept_ra"] };
    let file = |setting| format!("/proc/sys/net/ipv6/conf/{ifname}/{setting}");
    let files: Vec<String> = settings.iter().map(file).collect();
    let (tell, told) = oneshot::channel();
    thread::Builder::new()
        .name("weft-inside".to_owned())
        .spawn(move || {
            // If nobody receives the result any more, the caller has given up.
            let _ = tell.send(clear_inside(&namespace, &files));
        })
        .map_err(|error| failed(&error))?;
    match tokio::time::timeout(ENTER_TIMEOUT, told).await {
        Ok(Ok(Ok(()))) => Ok(()),
        Ok(Ok(Err(error))) if error.raw_os_error() == Some(libc::ENOENT) => Ok(()), // no IPv6 in there at all
        Ok(Ok(Err(error))) => Err(failed(&error)),
        Ok(Err(_)) => Err(failed(&io::Error::other("the helper thread ended early"))),
        Err(_) => Err(Error::Timeout { object: inner(ifname), operation, seconds: ENTER_TIMEOUT.as_secs() }),
    }
}

/// Sets these settings to 0. Runs on a thread of its own, which stays in the namespace until it ends.
fn clear_inside(namespace: &OwnedFd, files: &[String]) -> io::Result<()> {
    setns(namespace, CloneFlags::CLONE_NEWNET)?;
    files.iter().try_for_each(|file| std::fs::write(file, "0"))
}

fn inner(object: &str) -> String {
    format!("{object} in the container")
}
