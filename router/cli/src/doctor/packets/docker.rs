//! Checks the external access of Docker containers. They leave through Docker's bridge and its NAT,
//! which the temporary container does not, so the pings are sent from the network namespace of a
//! running one.

use std::fs::File;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::thread;

use nix::sched::{CloneFlags, setns};
use weft_api::{Attachment, Client, Code, Finding, Request, Response, Status};

use super::{OUTSIDE, is_denied, join};
use crate::io::probe;
use crate::io::temp_container::Pinger;

/// The most containers that are tried. One failure proves little, because that container may have a
/// firewall of its own.
const CONTAINER_LIMIT: usize = 3;

/// Pings `target` from a Docker container. Returns `None` if there is none, or if the host gets no
/// reply either.
pub(super) fn outside(client: &Client, status: &Status, target: Ipv4Addr) -> Option<Finding> {
    if !status.attachments.iter().any(Attachment::is_docker) {
        return None;
    }
    let Ok(Some(_)) = Pinger::new().ok()?.first_to_reply(&[target]) else {
        return None;
    };
    let Ok(Response::DockerNamespaces(namespaces)) = client.call(&Request::DockerNamespaces) else {
        return None;
    };

    // An egress VIP does not use Docker's NAT.
    let has_egress_vip = |attachment: &Attachment| {
        status
            .egress
            .iter()
            .any(|vip| attachment.names.contains(&vip.name))
    };
    let pingers = status.attachments.iter().filter_map(|attachment| {
        let paths = namespaces.get(&attachment.id)?;
        if has_egress_vip(attachment) || is_denied(client, &attachment.id, target.into(), "icmp") {
            return None;
        }
        let pinger = paths
            .iter()
            .find_map(|path| open_inside(path, attachment, target))?;
        Some((attachment.names.first().unwrap_or(&attachment.id), pinger))
    });

    let mut finding = Finding::skipped(
        OUTSIDE,
        format!(
            "Docker's NAT is untested: found no Docker container without an egress that may ping \
             {target}"
        ),
    );
    for (name, mut pinger) in pingers.take(CONTAINER_LIMIT) {
        if let Ok(Some(_)) = pinger.first_to_reply(&[target]) {
            return Some(Finding::passed(
                OUTSIDE,
                format!("the Docker container {name} can ping {target}"),
            ));
        }
        finding = Finding::error(
            Code::TestPacketsLost,
            "Docker",
            format!("this host can ping {target}, but the Docker container {name} cannot"),
            "if a firewall reload has removed Docker's NAT rules, restart Docker; otherwise look \
             for a rule that drops the packets in `nft list ruleset`",
        );
    }
    Some(finding)
}

/// Opens a socket in the network namespace at `path`, if that is the attachment's and has a route
/// to `target`.
fn open_inside(path: &Path, attachment: &Attachment, target: Ipv4Addr) -> Option<Pinger> {
    inside(path, attachment, |socket| {
        // Connecting a UDP socket sends nothing, but fails without a route.
        socket.connect((target, probe::PORT)).ok()?;
        Pinger::new().ok()
    })
}

/// Runs `work` in the network namespace at `path`, with a socket at the attachment's address.
/// Returns `None` if the namespace lacks that address, as when the path has a reused PID.
pub(super) fn inside<T: Send>(
    path: &Path,
    attachment: &Attachment,
    work: impl FnOnce(UdpSocket) -> Option<T> + Send,
) -> Option<T> {
    let enter = || {
        setns(File::open(path).ok()?, CloneFlags::CLONE_NEWNET).ok()?;
        let address = attachment.addresses.first()?.addr();
        work(UdpSocket::bind((address, 0)).ok()?)
    };
    // `setns` moves only the calling thread, so a new one leaves the caller where it is.
    thread::scope(|scope| join(scope.spawn(enter)))
}
