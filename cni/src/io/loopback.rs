//! The `loopback` plugin, which containerd runs for every pod. It sets `lo` up itself, because the
//! pod may be on another network, and the router may be down.

use std::fs::File;
use std::io::{self, Read, Write};

use nix::libc::{IFF_UP, NLM_F_ACK, NLM_F_REQUEST, RTM_SETLINK};
use weft_api::{LOOPBACK_SIGNATURE, Namespace};

use super::inspect;
use crate::call::{CniCall, NetConf, Verb};
use crate::error::Error;
use crate::result::{CniResult, Interface, Ip};

/// The name and the index of the loopback interface, in every namespace.
const NAME: &str = "lo";
const INDEX: u32 = 1;

/// Runs a verb of `loopback`.
pub(crate) fn run(call: &CniCall, conf: &NetConf) -> Result<Option<CniResult>, Error> {
    let failed = |error| Error::rejected(format!("{LOOPBACK_SIGNATURE} has failed: {error}"));
    match call.verb {
        Verb::Add => {
            let previous = conf.previous()?;
            set_up(&call.netns).map_err(failed)?;
            Ok(Some(previous.unwrap_or_else(|| result(&call.netns))))
        }
        Verb::Check => check(&call.netns).map(|()| None).map_err(failed),
        Verb::Del | Verb::Gc | Verb::Status => Ok(None),
    }
}

fn result(netns: &str) -> CniResult {
    CniResult {
        interfaces: vec![Interface {
            name: NAME.to_owned(),
            sandbox: netns.to_owned(),
            ..Interface::default()
        }],
        ips: vec![Ip::new("127.0.0.1/8".to_owned(), None, Some(0))],
        ..CniResult::default()
    }
}

/// Sends one request of rtnetlink(7), which is not worth a library in so small a binary.
fn set_up(netns: &str) -> io::Result<()> {
    let descriptors = Namespace::open(netns).and_then(Namespace::into_descriptors);
    let mut netlink = File::from(descriptors.map_err(io::Error::other)?.netlink);
    let flags = u16::try_from(NLM_F_REQUEST | NLM_F_ACK).map_err(io::Error::other)?;
    let request: [&[u8]; 8] = [
        &32_u32.to_ne_bytes(),      // nlmsg_len
        &RTM_SETLINK.to_ne_bytes(), // nlmsg_type
        &flags.to_ne_bytes(),       // nlmsg_flags
        &[0; 8],                    // nlmsg_seq, nlmsg_pid
        &[0; 4],                    // ifi_family, ifi_type
        &INDEX.to_ne_bytes(),       // ifi_index
        &IFF_UP.to_ne_bytes(),      // ifi_flags
        &IFF_UP.to_ne_bytes(),      // ifi_change
    ];
    netlink.write_all(&request.concat())?;

    // A header of 16 bytes, and the negated errno.
    let mut ack = [0; 20];
    netlink.read_exact(&mut ack)?;
    let [.., a, b, c, d] = ack;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(-error)),
    }
}

fn check(netns: &str) -> io::Result<()> {
    let namespace = Namespace::open(netns).map_err(io::Error::other)?;
    match inspect::enter(&namespace, NAME)? {
        Some(state) if state.up => Ok(()),
        _ => Err(io::Error::other("lo is down")),
    }
}
