//! Tries whether the kernel has an option.
//!
//! Each request is invalid, so it creates nothing. The kernel first looks up its kind, and loads
//! the module as for a real one. So it answers `EINVAL` if it has the option, and otherwise
//! `ENOENT` or `EOPNOTSUPP`.

use std::io;
use std::os::fd::OwnedFd;

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{InfoData, InfoKind, InfoVeth};
use netlink_packet_route::tc::{
    TcAction, TcActionAttribute, TcActionMessage, TcActionMessageAttribute,
};
use nix::sched::{CloneFlags, unshare};
use rtnetlink::{LinkMessageBuilder, LinkUnspec};

use crate::error::Error;
use crate::host::support::Trial;
use crate::io::netlink::{Kernel, ask};
use crate::io::tc::{Device, Filter, Hook, Program};

const OPERATION: &str = "test kernel support for";
const INVALID_NAME: &str = ".";

/// Whether the kernel has what `trial` asks for.
pub(super) async fn passes(kernel: &Kernel, trial: Trial) -> Result<bool, Error> {
    let answer = match trial {
        Trial::Expression(family, name) => return Ok(weft_nftables::has_expression(family, name)?),
        Trial::Link(kind) => add_link(kernel, kind).await,
        Trial::Action(kind) => add_action(kernel, kind).await,
        Trial::Filter => add_filter().await,
    };
    match answer {
        Err(error) if error.is(&[libc::ENOENT, libc::EOPNOTSUPP]) => Ok(false),
        Err(error) if !error.is(&[libc::EINVAL]) => Err(error),
        Ok(()) | Err(_) => Ok(true),
    }
}

async fn add_link(kernel: &Kernel, kind: &str) -> Result<(), Error> {
    let info = InfoKind::Other(kind.to_owned());
    let mut link = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(info).name(INVALID_NAME);
    if kind == "veth" {
        let peer = LinkUnspec::new_with_name(INVALID_NAME).build();
        link = link.set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]));
    }
    ask(
        kind,
        OPERATION,
        kernel.handle.link().add(link.build()).execute(),
    )
    .await
}

async fn add_action(kernel: &Kernel, kind: &str) -> Result<(), Error> {
    let mut action = TcAction::default();
    action.attributes = vec![TcActionAttribute::Kind(kind.to_owned())];
    let mut message = TcActionMessage::default();
    message.attributes = vec![TcActionMessageAttribute::Actions(vec![action])];
    let request = kernel.send(
        RouteNetlinkMessage::NewAction(message),
        NLM_F_CREATE | NLM_F_ACK,
    );
    ask(kind, OPERATION, request).await.map(drop)
}

/// A filter needs a real qdisc, so this takes a namespace of its own. A process that may not create
/// one tries nothing; the router then reports the filters that it cannot add.
async fn add_filter() -> Result<(), Error> {
    let create = || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        io::Result::Ok(OwnedFd::from(netlink_sys::Socket::new(
            libc::NETLINK_ROUTE,
        )?))
    };
    let Ok(Ok(socket)) = std::thread::spawn(create).join() else {
        return Ok(());
    };
    let loopback = Device {
        kernel: &Kernel::through(&socket)?,
        name: "lo",
        index: 1,
    };
    loopback.add_clsact().await?;
    let empty = Filter {
        hook: Hook::Ingress,
        priority: 1,
        handle: 1,
        program: Program::Classic(&[]),
        redirect: None,
    };
    loopback.write(empty).await
}

#[cfg(test)]
mod tests {
    use weft_nftables::Family;

    use super::*;

    #[tokio::test]
    async fn a_trial_tells_a_missing_option_from_a_present_one_and_creates_nothing() {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let kernel = Kernel::open().unwrap();
        let links = kernel.links().await.unwrap().len();
        for (trial, expected) in [
            (Trial::Link("veth"), true),
            (Trial::Link("nonesuch"), false),
            (Trial::Action("mirred"), true),
            (Trial::Action("nonesuch"), false),
            (Trial::Expression(Family::Inet, "fib"), true),
            (Trial::Expression(Family::Bridge, "counter"), true),
            (Trial::Expression(Family::Inet, "nonesuch"), false),
            (Trial::Expression(Family::Inet, "fwd"), false),
            (Trial::Expression(Family::Device, "fwd"), true),
            (Trial::Filter, true),
        ] {
            assert_eq!(passes(&kernel, trial).await.unwrap(), expected, "{trial:?}");
        }
        assert_eq!(kernel.links().await.unwrap().len(), links);
    }
}
