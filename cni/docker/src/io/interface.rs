//! Creates a veth pair with one end on the router's bridge and the other in the host's namespace.
//!
//! The router attaches namespaces, but Docker expects an interface on the host and moves it into
//! the container itself. So the plugin attaches a temporary namespace and then moves the interface
//! out of it:
//!
//! ```text
//! router's bridge ── veth ── eth0             in a temporary namespace
//!                             ▼ the plugin moves it
//!                            wd0123456789ab   on the host
//!                             ▼ Docker moves it
//!                            eth0             in the container
//! ```
//!
//! The router also announces the IP address from the temporary namespace, so that other containers
//! replace their stale ARP entries.

use std::fmt::Display;
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::thread;

use ipnet::IpNet;
use nix::net::if_::if_nametoindex;
use nix::sched::{CloneFlags, unshare};
use rtnetlink::LinkUnspec;
use rtnetlink::packet_route::RouteNetlinkMessage::SetLink;
use weft_api::{ApiError, Client, DockerAttach, Namespace, Request, Response};

use super::netlink::Netlink;

/// Attaches a new interface, moves it into the namespace of this process and renames it to `name`.
/// Returns its addresses.
pub(super) fn connect(
    client: &Client,
    attach: &DockerAttach,
    name: &str,
) -> Result<Vec<IpNet>, ApiError> {
    let host = File::open("/proc/self/ns/net").map_err(failed)?;
    // `unshare` moves only the calling thread, so a new thread leaves all others on the host.
    thread::scope(|scope| {
        let worker = thread::Builder::new()
            .name("interface".to_owned())
            .spawn_scoped(scope, || {
                attach_in_new_namespace(client, attach, &host, name)
            })
            .map_err(failed)?;
        worker
            .join()
            .unwrap_or_else(|_| Err(ApiError::failed("the interface setup thread panicked")))
    })
}

fn attach_in_new_namespace(
    client: &Client,
    attach: &DockerAttach,
    host: &File,
    name: &str,
) -> Result<Vec<IpNet>, ApiError> {
    unshare(CloneFlags::CLONE_NEWNET).map_err(failed)?;
    let descriptors = Namespace::open("/proc/thread-self/ns/net")?.into_descriptors()?;
    let response = client.call_with(&Request::DockerAttach(attach.clone()), &descriptors)?;
    move_out(host, DockerAttach::INTERFACE, name).map_err(failed)?;
    let Response::Addresses(addresses) = response else {
        return Err(ApiError::failed("unexpected response to an attach request"));
    };
    let parsed = addresses.iter().map(|address| address.parse::<IpNet>());
    parsed.collect::<Result<_, _>>().map_err(failed)
}

fn failed(error: impl Display) -> ApiError {
    ApiError::failed(format!("cannot create an interface for Docker: {error}"))
}

/// Moves an interface from the namespace of this thread into the host's, and renames it.
fn move_out(host: &File, from: &str, to: &str) -> anyhow::Result<()> {
    let link = LinkUnspec::new_with_ifindex(if_nametoindex(from)?)
        .name(to)
        .setns_by_fd(host.as_raw_fd());
    Ok(Netlink::open()?.change(SetLink(link.build()), 0)?)
}
